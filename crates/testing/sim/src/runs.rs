//! Simulates jobs and services whose fate is known, and checks the [guarantees of the monitor](skald_monitor#guarantees) and of subscriptions.
//!
//! A *calm* seed has no faults, so each incident must also be told in time, and only once. The others have late agents, skewed clocks,
//! restarts and handovers of rulers, outages of hours or days, crashes of ingesters, faults of the network and the store, deletes, tight limits
//! and bursts of failures.

mod agent;
mod check;
mod messages;
mod program;
mod rulers;

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use skald_model::Limits;
use skald_model::time::MINUTE;
use tokio::time::sleep;

use self::program::Program;
use self::rulers::Rulers;
use crate::run::Outcome;
use crate::trace::trace_event;
use crate::{Cluster, ClusterConfig, NetworkFaults, rng, simulate};

/// The time after the last fault and the last step by which everything must have been told.
const SETTLING: Duration = Duration::from_mins(18);

/// Runs the simulation for `seed`. If `print_events` is set, prints the trace to standard error.
pub fn run(seed: u64, print_events: bool) -> Outcome {
    simulate(seed, || async move {
        let cluster = Box::pin(Cluster::start(cluster_config(print_events))).await;
        let is_calm = rng::chance(0.3);
        let programs = Program::generate(cluster.now(), is_calm);
        for program in &programs {
            trace_event!(cluster.0.trace, "{program}");
        }

        let rulers = Rulers::new(&cluster);
        rulers.receiver.subscribe(&cluster).await;
        rulers.start();
        let scenario = async {
            // A subscription begins with its first evaluation.
            sleep(Duration::from_secs(25)).await;
            let agents = join_all(programs.iter().map(|program| agent::send_output(&cluster, program)));
            tokio::join!(
                agents,
                inject_faults(&cluster, &rulers, &programs, if is_calm { 0 } else { 1 + rng::below(6) })
            );
            sleep(SETTLING).await;
            check::all(&cluster, &rulers, &programs, is_calm).await
        };
        let background = async {
            let schedulers = join_all(programs.iter().map(|program| agent::repeat_facts(&cluster, program)));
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

fn cluster_config(print_events: bool) -> ClusterConfig {
    let defaults = ClusterConfig::default();
    let replication_factor = if rng::chance(0.15) { 3 } else { 1 };
    let tight = Limits {
        max_query_length: Duration::from_hours(4),
        max_entries_limit_per_query: 10,
        max_query_series: 2,
        ..Limits::default()
    };

    ClusterConfig {
        // Some runs cross midnight.
        start: defaults.start - rng::below(60) as i64 * MINUTE,
        ingesters: defaults.ingesters[..replication_factor].to_vec(),
        replication_factor,
        ingester: skald_ingester::Config {
            flush_interval: Duration::from_mins(10),
            max_flush_delay: Duration::from_mins(10),
            ..Default::default()
        },
        limits: if rng::chance(0.3) { tight } else { Limits::default() },
        print_events,
        ..defaults
    }
}

/// Injects `count` faults, one after the other.
async fn inject_faults(cluster: &Cluster, rulers: &Rulers, programs: &[Program], count: u64) {
    let pause = || sleep(rng::millis_between(0, 90_000));

    let outage = || match rng::below(100) {
        0 => sleep(Duration::from_hours(24)),
        // The ingesters remember arrivals for an hour.
        1..15 => sleep(Duration::from_mins(90)),
        _ => pause(),
    };

    for _ in 0..count {
        pause().await;
        match rng::below(8) {
            0 if rng::chance(0.15) => black_out(cluster, rulers, programs).await,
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
                rulers.receiver.is_down.store(true, Ordering::Relaxed);
                outage().await;
                if rng::chance(0.5) {
                    delete(cluster, rulers).await;
                }
                pause().await;
                rulers.receiver.is_down.store(false, Ordering::Relaxed);
            }
            _ => delete(cluster, rulers).await,
        }
    }
}

/// Stops all of Skald for so long that what the agents hold back is as old as an import.
async fn black_out(cluster: &Cluster, rulers: &Rulers, programs: &[Program]) {
    // The past of a tenant that no monitor has seen is an import.
    while programs.iter().all(|program| program.delivered_at.lock().is_empty()) {
        sleep(Duration::from_secs(5)).await;
    }
    sleep(Duration::from_secs(40)).await;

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
    rulers.receiver.deleted_at.lock().get_or_insert(cluster.now());
}
