//! Simulates jobs and services whose fate is known, and checks the [guarantees of the monitor](skald_monitor#guarantees) and of subscriptions.
//!
//! # The invariant of incidents
//! **Once all reports and lines have arrived, the incidents are the same for any order of arrival and any fault.** Each is told once, and
//! one that later reports withdraw is corrected. A cause that arrives after the message gets one follow-up. A repeat after a crash has the
//! same ID, and further incidents of one run and cause may be counted in a digest. An import is never told.
//!
//! Scripts test this: sequences, trials, retries, crash loops and sweeps of commands, in up to three tenants. Their entries may arrive
//! minutes or hours late, shuffled and repeated, even in a seed without faults.
//!
//! # The invariant of messages
//! **Every acknowledged kind of error and every failed run reaches every healthy receiver.** A receiver is *healthy* unless it is dead for the
//! whole seed. The channel `default` hears of failed runs from the built-in rule, whatever other rules the tenant has. There are three exceptions:
//!
//! - Of the failures of a schedule, only the first is told by itself. A digest or the next success counts the others.
//! - Lines that arrive more than 26 hours after their timestamp may be told as a summary. That has the label `late="true"`, and its link
//!   covers those lines, or the last lines of their runs.
//! - If more than 1,000 notifications wait for a receiver, further ones are only counted.
//!
//! # Faults
//! One to three rulers run at a time. Any seed may have alerting and recording rules on events, and a subscription on `default` that is
//! restricted, muted or rarely evaluated.
//! A *calm* seed has no faults, so each incident must also be told in time, and each receiver must hear of it only once. The others have these:
//!
//! - Agents are late, and the clocks of programs are seconds or hours ahead or behind.
//! - Collectors restart, and so repeat, delay and reorder state reports.
//! - Receivers, the Alertmanager among them, are slow, down for a while, or dead.
//! - Rulers stop cleanly or crash, hand over, or are down for hours or days.
//! - Ingesters crash or are paused, alone, as one of two without replication, or as one of three replicas.
//! - The network and the store fail, lines of runs or of other apps are deleted, and the limits of queries are tight.
//! - In a few seeds, many jobs fail at once, services log over 1,000 kinds of error, or long lines exceed the memory of a query.

mod agent;
mod check;
mod deletes;
mod events;
mod faults;
#[cfg(test)]
mod forms;
mod messages;
mod program;
mod receivers;
mod rulers;
mod rules;
mod script;

use std::time::Duration;

use futures::future::join_all;
use skald_model::time::MINUTE;
use skald_model::{Limits, TenantId, Timestamp};
use skald_rpc::memory::QueryMemoryConfig;
use tokio::time::sleep;

use self::check::Verdict;
use self::program::{LONG_LINE_BYTES, LONG_LINES, Program};
use self::receivers::Receivers;
use self::rulers::Rulers;
use self::script::Script;
use crate::run::Outcome;
use crate::trace::trace_event;
use crate::{Cluster, ClusterConfig, rng, simulate};

/// The time after the last fault and the last step by which everything must have been told.
const SETTLING: Duration = Duration::from_mins(18);

/// Runs the simulation for `seed`. If `print_events` is set, prints the trace to standard error.
pub fn run(seed: u64, print_events: bool) -> Outcome {
    simulate(seed, || async move {
        // Some runs cross midnight.
        let start = ClusterConfig::default().start - rng::below(60) as i64 * MINUTE;
        let is_calm = rng::chance(0.3);
        let programs = Program::generate(start, is_calm);
        let config = ClusterConfig { print_events, ..cluster_config(start, &programs) };
        let cluster = Box::pin(Cluster::start(config)).await;
        let tenants = tenants(&cluster);
        let scripts = Script::generate(start, &tenants, cluster.0.config.query_memory.max_query_bytes);
        for program in &programs {
            trace_event!(cluster.0.trace, "{program}");
        }
        for script in &scripts {
            trace_event!(cluster.0.trace, "{script}");
        }

        let receivers = Receivers::generate(&cluster, &programs, is_calm);
        let rules = rules::generate(&cluster, &receivers, &programs).await;
        let rulers = Rulers::new(&cluster, receivers, rules, rng::pick(&[1, 1, 2, 3]));
        rulers.start_all();
        let scenario = async {
            // A subscription begins with its first evaluation.
            sleep(Duration::from_secs(25)).await;
            let agents = join_all(programs.iter().map(|program| agent::send_output(&cluster, program)));
            let restarts =
                join_all(programs.iter().map(|program| agent::restart_collector(&cluster, program)));
            let spools = join_all(scripts.iter().map(|script| script.spool.send(&cluster, &script.tenant)));
            let faults = faults::inject(&cluster, &rulers, &programs, &scripts, is_calm);
            let (.., conditions) = tokio::join!(agents, restarts, spools, faults);

            sleep(SETTLING).await;
            let verdict = Verdict {
                cluster: &cluster,
                rulers: &rulers,
                tenants: &tenants,
                programs: &programs,
                scripts: &scripts,
                conditions,
            };
            verdict.violations().await
        };
        let background = async {
            let schedulers =
                join_all(programs.iter().map(|program| agent::repeat_reports(&cluster, program)));
            tokio::join!(schedulers, rulers.gossip());
        };
        let violations = tokio::select! {
            biased;
            violations = Box::pin(scenario) => violations,
            () = Box::pin(background) => unreachable!("gossip never ends"),
        };

        rulers.kill_all().await;
        for name in cluster.running() {
            cluster.crash(&name).await;
        }

        let lines = programs.iter().map(|program| program.lines.len());
        Outcome {
            violations,
            trace_digest: cluster.0.trace.digest(),
            trace_tail: cluster.0.trace.tail(),
            acknowledged: lines.chain(scripts.iter().map(|script| script.spool.entry_count())).sum(),
            queries: cluster.query_counts(),
        }
    })
}

/// The first has the programs and the rules. The others have only scripts and the built-in rule.
fn tenants(cluster: &Cluster) -> Vec<TenantId> {
    let others = ["u", "v"].into_iter().take(rng::pick(&[0, 0, 1, 2]));
    let others = others.map(|name| TenantId::new(name).expect("the name is valid"));
    [cluster.0.tenant.clone()].into_iter().chain(others).collect()
}

fn cluster_config(start: Timestamp, programs: &[Program]) -> ClusterConfig {
    let defaults = ClusterConfig::default();
    let ingesters = match rng::below(100) {
        0..12 => 3,
        12..32 => 2,
        _ => 1,
    };

    let mut limits = Limits { creation_grace_period: Duration::from_hours(24), ..Limits::default() };
    if rng::chance(0.3) {
        limits.max_query_length = Duration::from_hours(4);
        limits.max_entries_limit_per_query = 10;
        limits.max_query_series = 2;
    }

    let mut query_memory = QueryMemoryConfig::default();
    if programs.iter().any(|program| program.has_long_lines) {
        query_memory.max_query_bytes = (LONG_LINES * LONG_LINE_BYTES) as u64;
    }

    ClusterConfig {
        start,
        ingesters: defaults.ingesters[..ingesters].to_vec(),
        replication_factor: if ingesters == 3 { 3 } else { 1 },
        memory_budget: 32 << 20,
        query_memory,
        ingester: skald_ingester::Config {
            flush_interval: Duration::from_mins(10),
            max_flush_delay: Duration::from_mins(10),
            ..Default::default()
        },
        limits,
        ..defaults
    }
}
