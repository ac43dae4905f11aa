//! Simulates jobs and services whose fate is known, and checks the [guarantees of the monitor](skald_monitor#guarantees) and of subscriptions.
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
//! Any seed may have alerting and recording rules on events, and a subscription on `default` that is restricted, muted or rarely evaluated.
//! A *calm* seed has no faults, so each incident must also be told in time, and each receiver must hear of it only once. The others have these:
//!
//! - Agents are late, and the clocks of programs are seconds or hours ahead or behind.
//! - Collectors restart, and so repeat, delay and reorder state reports.
//! - Receivers, the Alertmanager among them, are slow, down for a while, or dead.
//! - Rulers restart, hand over, or are down for hours or days.
//! - Ingesters crash or are paused, alone, as one of two without replication, or as one of three replicas.
//! - The network and the store fail, lines are deleted, and the limits of queries are tight.
//! - In a few seeds, many jobs fail at once, services log over 1,000 kinds of error, or long lines exceed the memory of a query.

mod agent;
mod check;
#[cfg(test)]
mod forms;
mod messages;
mod program;
mod receivers;
mod rulers;
mod rules;

use std::time::Duration;

use futures::future::join_all;
use skald_model::time::{MINUTE, TimestampExt as _};
use skald_model::{Limits, Timestamp};
use skald_rpc::memory::QueryMemoryConfig;
use tokio::time::sleep;

use self::program::{Fate, LONG_LINE_BYTES, LONG_LINES, Program};
use self::receivers::Receivers;
use self::rulers::Rulers;
use crate::run::Outcome;
use crate::trace::trace_event;
use crate::{Cluster, ClusterConfig, NetworkFaults, rng, simulate};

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
        for program in &programs {
            trace_event!(cluster.0.trace, "{program}");
        }

        let receivers = Receivers::generate(&cluster, &programs, is_calm);
        let rules = rules::generate(&cluster, &receivers, &programs).await;
        let rulers = Rulers::new(&cluster, receivers, rules);
        rulers.start();
        let scenario = async {
            // A subscription begins with its first evaluation.
            sleep(Duration::from_secs(25)).await;
            let agents = join_all(programs.iter().map(|program| agent::send_output(&cluster, program)));
            let restarts =
                join_all(programs.iter().map(|program| agent::restart_collector(&cluster, program)));
            tokio::join!(
                agents,
                restarts,
                inject_faults(&cluster, &rulers, &programs, if is_calm { 0 } else { 1 + rng::below(6) })
            );
            sleep(SETTLING).await;
            check::all(&cluster, &rulers, &programs, is_calm).await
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

        rulers.stop_all().await;
        for name in cluster.running() {
            cluster.crash(&name).await;
        }
        Outcome {
            violations,
            trace_digest: cluster.0.trace.digest(),
            trace_tail: cluster.0.trace.tail(),
            acknowledged: programs.iter().map(|program| program.lines.len()).sum(),
            queries: cluster.query_counts(),
        }
    })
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

/// Injects `count` faults, one after the other.
async fn inject_faults(cluster: &Cluster, rulers: &Rulers, programs: &[Program], count: u64) {
    let pause = || sleep(rng::millis_between(0, 90_000));

    // Each attempt to send a flood takes long to simulate.
    let has_flood = programs.iter().any(|program| program.fate == Fate::Floods);
    let outage = || match rng::below(100) {
        _ if has_flood => pause(),
        0 => sleep(Duration::from_hours(24)),
        // The ingesters remember arrivals for an hour.
        1..15 => sleep(Duration::from_mins(90)),
        _ => pause(),
    };

    for _ in 0..count {
        pause().await;
        match rng::below(10) {
            // Only here does one ingester have lines that the rulers cannot get, while the cluster takes more.
            _ if cluster.0.config.ingesters.len() == 2 && rng::chance(0.3) => {
                pause_ingester(cluster, &programs[0]).await;
            }
            0 if rng::chance(0.15) => black_out(cluster, rulers).await,
            0 | 1 => {
                rulers.stop_all().await;
                outage().await;
                rulers.start();
            }
            2 => {
                rulers.start();
                pause().await;
                rulers.stop_oldest().await;
            }
            3 => {
                let name = rng::pick(&cluster.0.config.ingesters);
                cluster.crash(name).await;
                pause().await;
                cluster.restart(name).await;
            }
            4 => {
                cluster.set_store_faults(true);
                cluster.set_network_faults(NetworkFaults {
                    request_loss: 0.1,
                    response_loss: 0.1,
                    slow_calls: 0.3,
                });
                pause().await;
                cluster.set_store_faults(false);
                cluster.heal();
            }
            5 => {
                rulers.receivers.begin_outage();
                outage().await;
                if rng::chance(0.5) {
                    delete(cluster, rulers).await;
                }
                pause().await;
                rulers.receivers.end_outage();
            }
            6 | 7 => pause_ingester(cluster, &programs[0]).await,
            _ => delete(cluster, rulers).await,
        }
    }
}

/// Freezes an ingester. The others soon list it as absent, and then it returns with its memory.
async fn pause_ingester(cluster: &Cluster, service: &Program) {
    // At the worst moment, it has acknowledged an error that no ruler has seen.
    if let Some((time, _)) = service.errors.iter().find(|(time, _)| *time > cluster.now()) {
        sleep(time.since(cluster.now()) + agent::BATCH_WAIT + rng::millis_between(0, 3000)).await;
    }

    let name = rng::pick(&cluster.0.config.ingesters);
    cluster.freeze(name, true);
    sleep(rng::millis_between(1000, 15_000)).await;

    cluster.split(&[name]);
    sleep(rng::millis_between(10_000, 90_000)).await;
    cluster.heal();
}

/// Stops all of Skald for so long that what the agents hold back arrives late.
async fn black_out(cluster: &Cluster, rulers: &Rulers) {
    rulers.stop_all().await;
    for name in &cluster.0.config.ingesters {
        cluster.crash(name).await;
    }
    sleep(Duration::from_hours(30)).await;

    join_all(cluster.0.config.ingesters.iter().map(|name| cluster.restart(name))).await;
    rulers.start();
}

/// Erases some lines of the service, and with them the events of all runs.
async fn delete(cluster: &Cluster, rulers: &Rulers) {
    // The trace has each failure.
    while cluster.delete(&format!(r#"{{service_name=~".+"}} |= "{}""#, messages::SECRET)).await.is_err() {
        sleep(Duration::from_secs(5)).await;
    }
    rulers.receivers.deleted_at.lock().get_or_insert(cluster.now());
}
