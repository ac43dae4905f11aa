//! Password brute-force attack.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use anyhow::{Context, Result, ensure};
use skald_harness::server::Client;

use super::Attack;
use super::target::Target;

pub(super) const ATTACKS: &[Attack] = &[Attack { name: "wrong-passwords", config: "", run: flood }];

/// Users with the password `right`.
const USERS: &str = "
users:
- {name: grafana, password: 'HASH', tenants: [t], permissions: [read]}
- {name: other, password: 'HASH', tenants: [t], permissions: [read]}
";
const HASH: &str =
    "$argon2id$v=19$m=19456,t=2,p=1$xAX2k5Vnhz44LtbAi9lsSA$YShXVFPgjax1aYFl+0IjQRAllYKKZH5OUHrJfyfQhU4";

/// Sends wrong passwords from many threads. Users with the correct password must still be served.
fn flood(target: &Target) -> Result<()> {
    const THREADS: usize = 64;

    let setup = target.secondary_setup("")?;
    let file = setup.directory.join("users.yaml");
    std::fs::write(&file, USERS.replace("HASH", HASH)).context("failed to write the users")?;
    let config = format!("auth: {{file: {:?}}}", file.display().to_string());
    std::fs::write(setup.directory.join("config.yaml"), config)
        .context("failed to write the configuration")?;
    let server = setup.start()?;
    let client = setup.client();

    let stop = AtomicBool::new(false);
    let next_guess = AtomicU64::new(0);
    let outcome = thread::scope(|scope| {
        for thread in 0..THREADS {
            let client = &client;
            let stop = &stop;
            let next_guess = &next_guess;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let guess = next_guess.fetch_add(1, Ordering::Relaxed);
                    let user = if thread % 2 == 0 { "grafana".to_owned() } else { format!("user {guess}") };
                    // The test does not depend on the response to a guess.
                    let _ = log_in(client, &user, &format!("wrong {guess}"));
                }
            });
        }

        let outcome = check_correct_passwords(&client);
        stop.store(true, Ordering::Relaxed);
        outcome
    });

    server.stop()?;
    outcome
}

fn check_correct_passwords(client: &Client) -> Result<()> {
    const ATTEMPTS: usize = 8;

    for _ in 0..ATTEMPTS {
        for user in ["other", "grafana"] {
            let status =
                log_in(client, user, "right").with_context(|| format!("{user} with the correct password"))?;
            ensure!(status == 200, "{user} got status {status} with the correct password");
        }
    }
    Ok(())
}

/// Sends a request with basic authentication and returns its status.
fn log_in(client: &Client, user: &str, password: &str) -> Result<u16> {
    Ok(client.get_with_basic_auth(user, password, "/loki/api/v1/labels")?.status)
}
