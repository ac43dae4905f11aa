//! Guesses passwords.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use anyhow::{Context, Result, bail};

use super::Attack;
use super::target::Target;

/// The attacks of this module.
pub(super) const ATTACKS: &[Attack] = &[Attack { name: "wrong-passwords", config: "", run: flood }];

/// Users with the password `right`.
const USERS: &str = "
users:
- {name: grafana, password: 'HASH', tenants: [t], rights: [read]}
- {name: other, password: 'HASH', tenants: [t], rights: [read]}
";
const HASH: &str =
    "$argon2id$v=19$m=19456,t=2,p=1$xAX2k5Vnhz44LtbAi9lsSA$YShXVFPgjax1aYFl+0IjQRAllYKKZH5OUHrJfyfQhU4";

/// Sends wrong passwords from all sides at once. Those who have the right one must get in.
fn flood(target: &Target) -> Result<()> {
    const THREADS: usize = 64;
    const TRIES: usize = 8;
    let setup = target.further("")?;
    let file = setup.directory.join("users.yaml");
    std::fs::write(&file, USERS.replace("HASH", HASH)).context("failed to write the users")?;
    std::fs::write(
        setup.directory.join("config.yaml"),
        format!("auth: {{file: {:?}}}", file.display().to_string()),
    )
    .context("failed to write the configuration")?;
    let server = setup.start()?;
    let client = setup.client();
    let (stop, number) = (AtomicBool::new(false), AtomicU64::new(0));
    let ask = |user: &str, password: &str| -> Result<u16> {
        Ok(client.get_with_password(user, password, "/loki/api/v1/labels")?.status)
    };
    let outcome = thread::scope(|scope| {
        for thread in 0..THREADS {
            let (ask, stop, number) = (&ask, &stop, &number);
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let guess = number.fetch_add(1, Ordering::Relaxed);
                    let user = if thread % 2 == 0 { "grafana".to_owned() } else { format!("user {guess}") };
                    // Whether a guess is answered is no concern of this test.
                    let _ = ask(&user, &format!("wrong {guess}"));
                }
            });
        }
        let outcome = (0..TRIES).try_for_each(|_| {
            for user in ["other", "grafana"] {
                let status = ask(user, "right").with_context(|| format!("{user} with the right password"))?;
                if status != 200 {
                    bail!("{user} got status {status} with the right password");
                }
            }
            Ok(())
        });
        stop.store(true, Ordering::Relaxed);
        outcome
    });
    server.stop()?;
    outcome
}
