//! Upgrades a cluster member by member, and rolls it back, under the workload of the chaos test and with rules.
//!
//! The members are replaced in the same order both times, so each build calls each role of the other. Unlike in
//! the chaos test, the cluster must work completely after every step, and no request of a client that follows `/ready`
//! may fail.

mod alerts;
mod incidents;
mod objects;
mod standalone;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use skald_harness::cluster::members::{Member, Members};
use skald_harness::server::Setup;
use skald_harness::workspace;

use self::alerts::Alerts;
use self::incidents::{Incidents, Runs};
use super::pusher::PusherProgress;
use super::{Faults, Options, Pace, Shared, checker, expirer};

/// How long the cluster may take to reach a state.
const TIMEOUT: Duration = Duration::from_secs(150);
const PACE: Pace = Pace {
    // About the duration of both rollouts.
    expiry: Duration::from_secs(90),
    max_delete_pause: Duration::from_secs(20),
};

/// Options of `upgrade`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The binary to start from.
    #[arg(long)]
    previous: PathBuf,
    /// Roll back to the previous binary, which must have the same format level. Otherwise the new one is restarted instead.
    #[arg(long)]
    roll_back: bool,
    /// The binary to upgrade to, instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
    #[command(flatten)]
    options: Options,
}

/// Runs the test. Returns `true` if there are no findings.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let previous = workspace::absolute(&args.previous)?;
    let next = workspace::release_binary(args.binary.as_deref())?;
    for (direction, binary) in [("from", &previous), ("to", &next)] {
        let version = workspace::output(Command::new(binary).arg("version"))?;
        println!("upgrade-test: {direction} {}", version.trim());
    }

    let way_back = if args.roll_back { &previous } else { &next };
    standalone::run(&previous, &next, way_back).context("one process")?;

    super::run_scenario(&previous, &args.options, &Faults::default(), PACE, |members, shared| {
        let client = &shared.gateways[0];
        let mut incidents = Incidents::new()?;
        restart_rulers(members, &incidents)?;
        Incidents::subscribe(client)?;
        let alerts = Alerts::create(shared.gateways.clone())?;
        objects::push_logs(client)?;
        await_compaction(members, shared)?;

        let runs = incidents.start_runs(client)?;
        crash_runs(shared, &mut incidents, runs)?;
        roll_out(&next, "upgrade", members, shared, &alerts, &mut incidents)?;

        let tables = members.tables_dir();
        let write_all = || objects::write_all(client, (!args.options.s3).then_some(&tables));
        shared.delete_rounds.exclusively(write_all)?;

        roll_out(way_back, "rollback", members, shared, &alerts, &mut incidents)?;
        incidents.finish()
    })
}

fn restart_rulers(members: &mut Members, incidents: &Incidents) -> Result<()> {
    for member in &mut members.endpoints {
        member.stop()?;
        incidents.configure(&mut member.setup);
        member.spawn()?;
        member.wait_ready()?;
    }
    Ok(())
}

fn crash_runs(shared: &Shared, incidents: &mut Incidents, runs: Runs) -> Result<()> {
    incidents.crash(&shared.gateways[0], runs)?;
    incidents.check()
}

fn roll_out(
    binary: &Path,
    name: &str,
    members: &mut Members,
    shared: &Shared,
    alerts: &Alerts,
    incidents: &mut Incidents,
) -> Result<()> {
    let mut runs = incidents.start_runs(&shared.gateways[0])?;
    for member in members.permanent_members() {
        let phase = format!("after the {name} of {}", member.name);
        // A killed ingester leaves its WAL to the other build.
        if member.name == "ingester-2" { member.kill() } else { member.stop() }?;
        binary.clone_into(&mut member.setup.binary);
        incidents.configure(&mut member.setup);
        member.spawn()?;
        member.wait_ready().context(phase.clone())?;

        check_service(shared, alerts, &phase).context(phase.clone())?;
        // The rulers are now of one build, and the ingesters of both.
        if member.name == "ingester-1" {
            crash_runs(shared, incidents, runs).context(phase)?;
            runs = incidents.start_runs(&shared.gateways[0])?;
        }
    }

    crash_runs(shared, incidents, runs).with_context(|| format!("after the {name}"))?;
    await_compaction(members, shared).with_context(|| format!("after the {name}"))?;
    members.permanent_members().try_for_each(|member| check_log(&member.setup))
}

/// Checks that rules are evaluated, pushes are acknowledged, and every gateway finds each entry once.
fn check_service(shared: &Shared, alerts: &Alerts, phase: &str) -> Result<()> {
    let sent: Vec<u64> = shared.pushers.iter().map(PusherProgress::sent).collect();
    alerts.check()?;
    eventually(|| {
        let has_progress =
            shared.pushers.iter().zip(&sent).all(|(pusher, sent)| pusher.acknowledged() > *sent);
        ensure!(has_progress, "pushes are not acknowledged");
        Ok(())
    })?;

    checker::count_all(shared, phase)?;
    shared.gateways.iter().try_for_each(objects::check_counts)?;
    ensure!(shared.findings.lock().expect("lock poisoned").is_empty(), "a push or a query went wrong");
    let failures = shared.failures.lock().expect("lock poisoned");
    ensure!(failures.is_empty(), "requests failed: {failures:#?}");
    Ok(())
}

/// Waits until the running build has merged blocks, so that the other build has to read them.
fn await_compaction(members: &Members, shared: &Shared) -> Result<()> {
    eventually(|| {
        let written: f64 = members.compactors.iter().map(compacted_bytes).sum::<Result<_>>()?;
        ensure!(written > 0.0, "no compactor has written a block");
        Ok(())
    })?;
    expirer::await_day_index(shared)
}

fn compacted_bytes(compactor: &Member) -> Result<f64> {
    compactor.setup.client().metric("skald_compactor_written_bytes_total")
}

/// Fails if a process logged an error. Replicas and fallbacks can keep an unreadable file out of the results.
fn check_log(setup: &Setup) -> Result<()> {
    let log = setup.log()?;
    let errors: Vec<_> = log.lines().filter(|line| line.contains(" level=error ")).take(5).collect();
    ensure!(errors.is_empty(), "{} logged errors:\n{}", setup.directory.display(), errors.join("\n"));
    Ok(())
}

/// Polls until `reach` succeeds. Returns its last error after [`TIMEOUT`].
fn eventually<T>(mut reach: impl FnMut() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    loop {
        match reach() {
            Err(_) if start.elapsed() < TIMEOUT => sleep(Duration::from_millis(200)),
            result => return result,
        }
    }
}
