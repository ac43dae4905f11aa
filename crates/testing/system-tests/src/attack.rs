//! Abuse and denial-of-service tests, by a malicious tenant or an unauthenticated client.
//!
//! Each attack runs against its own server with small memory budgets. Meanwhile another tenant pushes and
//! queries, and a probe polls `/ready`. [`monitor`] defines the pass criteria.

mod browsers;
mod connections;
mod corruption;
mod deletes;
mod gossip;
mod monitor;
mod passwords;
mod pushes;
mod queries;
mod target;
mod tenants;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use skald_harness::server::{Setup, free_port};
use skald_harness::workspace;

use self::monitor::{Monitor, Observations};
use self::target::Target;
use crate::budgets;

const ATTACKS: &[&[Attack]] = &[
    browsers::ATTACKS,
    connections::ATTACKS,
    gossip::ATTACKS,
    passwords::ATTACKS,
    pushes::ATTACKS,
    queries::ATTACKS,
    deletes::ATTACKS,
    tenants::ATTACKS,
];

/// One attack scenario.
pub(crate) struct Attack {
    /// The name used by `--only` and in the report.
    name: &'static str,
    /// Extra YAML configuration; must not repeat keys of [`CONFIG`] or [`budgets::config`]. `{gossip}` and
    /// `{grpc}` are replaced with free ports, and `{directory}` with the server's directory, which contains
    /// `gossip.key`.
    config: &'static str,
    /// Runs the attack and fails on an unexpected response. [`monitor`] measures the impact on others.
    run: fn(&Target) -> Result<()>,
}

/// Enables multi-tenancy, so that the attacker and the bystander are separate tenants.
const CONFIG: &str = "
auth_enabled: true
";

/// Maximum time from SIGTERM to process exit, regardless of in-flight work.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(35);

/// Maximum time from process start to `/ready`, regardless of what the attacker has stored.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Options of `attack`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only attacks whose name contains this string.
    #[arg(long)]
    only: Option<String>,
    /// Keep the temporary directory after the run.
    #[arg(long)]
    keep: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Runs the attacks sequentially. Returns `true` if the server withstood all of them.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let directory = crate::temp_dir("skald-attack-")?;
    let binary = binary.as_path();
    let only = args.only.as_deref().unwrap_or_default();

    let attacks = ATTACKS.iter().copied().flatten().map(|attack| {
        let scenario: Scenario<'_> = Box::new(move |directory| run_attack(attack, binary, directory));
        (attack.name, scenario)
    });
    let corruptions = corruption::CASES.iter().map(|case| {
        let scenario: Scenario<'_> = Box::new(move |directory| corruption::run_case(case, binary, directory));
        (case.name, scenario)
    });

    let mut total = 0;
    let mut passed = 0;
    for (name, scenario) in attacks.chain(corruptions).filter(|(name, _)| name.contains(only)) {
        total += 1;
        let start = Instant::now();
        let findings =
            scenario(&directory.path().join(name)).unwrap_or_else(|error| vec![format!("{error:#}")]);
        let seconds = start.elapsed().as_secs_f64();

        println!("attack {name}: {} ({seconds:.1} s)", if findings.is_empty() { "ok" } else { "FAILED" });
        for finding in &findings {
            println!("  {}", finding.replace('\n', "\n    "));
        }
        if findings.is_empty() {
            passed += 1;
        }
    }

    println!("attack: {passed} of {total} passed");
    if args.keep {
        println!("test artifacts are in {}", directory.keep().display());
    }
    Ok(total > 0 && passed == total)
}

/// Runs one attack or corruption case in the given directory and returns its findings.
type Scenario<'a> = Box<dyn Fn(&Path) -> Result<Vec<String>> + 'a>;

/// Runs one attack against a fresh server and returns its findings.
fn run_attack(attack: &Attack, binary: &Path, directory: &Path) -> Result<Vec<String>> {
    let gossip = free_port()?;
    let extra_config = attack
        .config
        .replace("{gossip}", &gossip.to_string())
        .replace("{grpc}", &free_port()?.to_string())
        .replace("{directory}", &directory.display().to_string());
    let setup = Setup::new(binary, directory, &format!("{CONFIG}{}{extra_config}", budgets::config()))?;
    std::fs::write(directory.join("gossip.key"), "a gossip key that the attacker lacks")
        .context("failed to write the key")?;

    let server = setup.start()?;
    let monitor = Monitor::start(&setup, &server)?;
    let target = Target::new(&setup, gossip);
    let outcome = (attack.run)(&target).context("unexpected result for the attacker");
    let Observations { mut findings, bystander } = monitor.finish(&server);
    findings.extend(outcome.err().map(|error| format!("{error:#}")));
    if let Err(error) = server.stop_within(SHUTDOWN_TIMEOUT) {
        findings.push(format!("{error:#}"));
    }

    // The data that the attacker stored must not block a restart or hide another tenant's entries.
    let mut server = setup.spawn()?;
    setup.wait_ready(&mut server, STARTUP_TIMEOUT).context("after a restart")?;
    findings.extend(bystander.verify_count(&setup.client())?);
    server.kill()?;

    let log = setup.log()?;
    let panics = log.lines().filter(|line| line.contains("panicked"));
    findings.extend(panics.map(|line| format!("panic in the server log: {line}")));
    Ok(findings)
}
