//! Attacks a server as strangers may: with its rights, and with nothing but a connection.
//!
//! Each attack has a server of its own with small budgets. While it runs, others push, query, and ask whether the
//! server is ready. Afterwards the server must have held: see [`watch`].

mod browsers;
mod connections;
mod damage;
mod members;
mod passwords;
mod pushes;
mod queries;
mod stored;
mod target;
mod tenants;
mod watch;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use skald_harness::server::{Setup, free_port};
use skald_harness::workspace;

use self::target::Target;
use self::watch::Watch;
use crate::budgets;

/// All attacks.
const ATTACKS: &[&[Attack]] = &[
    browsers::ATTACKS,
    connections::ATTACKS,
    members::ATTACKS,
    passwords::ATTACKS,
    pushes::ATTACKS,
    queries::ATTACKS,
    stored::ATTACKS,
    tenants::ATTACKS,
];

/// An attack by one stranger.
pub(crate) struct Attack {
    /// A name for `--only`, and for the report.
    name: &'static str,
    /// Further lines of the configuration, with keys that [`CONFIG`] and [`budgets::config`] do not have. `{gossip}` and
    /// `{grpc}` stand for free ports, and `{directory}` for the directory of the server, which has the file `gossip.key`.
    config: &'static str,
    /// Attacks, and fails if an answer is not as it should be. Who is hurt, [`watch`] finds out.
    run: fn(&Target) -> Result<()>,
}

/// Tenants are told apart by their header, so that an attacker and a bystander can be two of them.
const CONFIG: &str = "
auth_enabled: true
limits_config: {ingestion_rate_mb: 1000, ingestion_burst_size_mb: 1000}
";

/// Longest time between SIGTERM and the end of the process, whatever it was doing.
const SHUTDOWN_MAX: Duration = Duration::from_secs(35);

/// Longest time from the start to `/ready`, whatever the attacker has left behind.
const START_MAX: Duration = Duration::from_secs(20);

/// Options of `attack`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only attacks whose name contains this text.
    #[arg(long)]
    only: Option<String>,
    /// Keep the directory of the run.
    #[arg(long)]
    keep: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Runs the attacks, one after the other. Returns true if the server held against all.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let directory =
        tempfile::Builder::new().prefix("skald-attack-").tempdir().context("no temporary directory")?;
    let (binary, only) = (binary.as_path(), args.only.as_deref().unwrap_or_default());
    let attacks = ATTACKS.iter().copied().flatten().map(|attack| {
        let attempt: Attempt<'_> = Box::new(move |directory| try_attack(attack, binary, directory));
        (attack.name, attempt)
    });
    let damages = damage::DAMAGES.iter().map(|damage| {
        let attempt: Attempt<'_> = Box::new(move |directory| damage::try_damage(damage, binary, directory));
        (damage.name, attempt)
    });
    let (mut tried, mut held) = (0, 0);
    for (name, attempt) in attacks.chain(damages).filter(|(name, _)| name.contains(only)) {
        tried += 1;
        let start = Instant::now();
        let findings =
            attempt(&directory.path().join(name)).unwrap_or_else(|error| vec![format!("{error:#}")]);
        let seconds = start.elapsed().as_secs_f64();
        println!("attack {name}: {} ({seconds:.1} s)", if findings.is_empty() { "held" } else { "FAILED" });
        for finding in &findings {
            println!("  {}", finding.replace('\n', "\n    "));
        }
        held += usize::from(findings.is_empty());
    }
    println!("attack: held against {held} of {tried}");
    if args.keep {
        println!("everything of this run is kept in {}", directory.keep().display());
    }
    Ok(tried > 0 && held == tried)
}

/// Runs one attack in a directory of its own. Returns what went wrong.
type Attempt<'a> = Box<dyn Fn(&Path) -> Result<Vec<String>> + 'a>;

/// Runs one attack against a server of its own. Returns what went wrong.
fn try_attack(attack: &Attack, binary: &Path, directory: &Path) -> Result<Vec<String>> {
    let gossip = free_port()?;
    let further = attack
        .config
        .replace("{gossip}", &gossip.to_string())
        .replace("{grpc}", &free_port()?.to_string())
        .replace("{directory}", &directory.display().to_string());
    let setup = Setup::new(binary, directory, &format!("{CONFIG}{}{further}", budgets::config()))?;
    std::fs::write(directory.join("gossip.key"), "a key that strangers do not know")
        .context("failed to write the key")?;
    let server = setup.start()?;
    let watch = Watch::start(&setup, &server)?;
    let target = Target::new(&setup, gossip);
    let outcome = (attack.run)(&target).context("the attacker saw");
    let (mut findings, bystander) = watch.end(&server);
    findings.extend(outcome.err().map(|error| format!("{error:#}")));
    if let Err(error) = server.stop_within(SHUTDOWN_MAX) {
        findings.push(format!("{error:#}"));
    }
    // The attacker's entries and requests must not hinder the next start, nor hide the entries of others.
    let mut server = setup.spawn()?;
    setup.wait_ready(&mut server, START_MAX).context("after a restart")?;
    findings.extend(bystander.missing(&setup.client())?);
    server.kill()?;
    let log = std::fs::read_to_string(directory.join("server.log")).context("failed to read the log")?;
    findings.extend(
        log.lines().filter(|line| line.contains("panicked")).map(|line| format!("in the log: {line}")),
    );
    Ok(findings)
}
