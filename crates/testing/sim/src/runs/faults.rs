//! The faults of a seed, and what they allow.

use std::time::Duration;

use futures::future::join_all;
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use tokio::time::sleep;

use super::program::{Fate, Program};
use super::rulers::Rulers;
use super::script::Script;
use super::{agent, deletes};
use crate::{Cluster, NetworkFaults, rng};

/// What has happened to the cluster in a seed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Conditions {
    /// Whether it had no faults.
    pub(super) is_calm: bool,
    /// Whether a ruler may not know what was written or told: after a crash, a lost response, or a fault of the store.
    pub(super) may_repeat: bool,
    /// Whether two rulers may have owned a tenant at once. Both then write its events, but only one sends each message.
    pub(super) has_handover: bool,
    /// When the lines with the secret were first deleted.
    pub(super) deleted_at: Option<Timestamp>,
}

struct Injector<'a> {
    cluster: &'a Cluster,
    rulers: &'a Rulers,
    programs: &'a [Program],
    scripts: &'a [Script],
    conditions: Conditions,
}

/// Injects a few faults, one after the other, unless the seed `is_calm`.
pub(super) async fn inject(
    cluster: &Cluster,
    rulers: &Rulers,
    programs: &[Program],
    scripts: &[Script],
    is_calm: bool,
) -> Conditions {
    let conditions = Conditions { is_calm, ..Conditions::default() };
    let mut injector = Injector { cluster, rulers, programs, scripts, conditions };
    // In a gentle seed, nothing excuses a repeat.
    let is_gentle = rng::chance(0.25);
    for _ in 0..if is_calm { 0 } else { 1 + rng::below(6) } {
        pause().await;
        if is_gentle || rng::chance(0.25) {
            injector.inject_gentle_fault().await;
        } else {
            injector.conditions.may_repeat = true;
            injector.inject_harsh_fault().await;
        }
    }
    injector.conditions
}

impl Injector<'_> {
    async fn inject_gentle_fault(&mut self) {
        match rng::below(9) {
            6..9 => self.restart_rulers_in_turn().await,
            0 | 1 => {
                self.rulers.stop_all().await;
                self.outage().await;
                self.rulers.start_all();
            }
            2 | 3 => self.restart_around_a_push().await,
            4 => deletes::erase_unrelated_app(self.cluster).await,
            _ => self.erase_secret().await,
        }
    }

    async fn inject_harsh_fault(&mut self) {
        let Self { cluster, rulers, .. } = *self;
        match rng::below(10) {
            // Only here does one ingester have lines that the rulers cannot get, while the cluster takes more.
            _ if cluster.0.config.ingesters.len() == 2 && rng::chance(0.3) => self.pause_ingester().await,
            0 if rng::chance(0.15) => self.black_out().await,
            0 | 1 => {
                rulers.kill_all().await;
                self.outage().await;
                rulers.start_all();
            }
            2 => {
                rulers.start();
                pause().await;
                rulers.kill_oldest().await;
            }
            3 => self.restart_rulers_in_turn().await,
            4 => {
                let name = rng::pick(&cluster.0.config.ingesters);
                cluster.crash(name).await;
                pause().await;
                cluster.restart(name).await;
            }
            5 => {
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
            6 => {
                rulers.receivers.begin_outage();
                self.outage().await;
                if rng::chance(0.5) {
                    self.erase_secret().await;
                }
                pause().await;
                rulers.receivers.end_outage();
            }
            7 | 8 => self.pause_ingester().await,
            _ => self.erase_secret().await,
        }
    }

    /// Has entries of a script arrive while no ruler runs, and restarts the ingesters before one does. An import comes first.
    async fn restart_around_a_push(&self) {
        let Self { cluster, rulers, scripts, .. } = *self;
        let import = scripts.iter().find(|script| script.spool.is_import());
        let script = import.unwrap_or(&scripts[rng::index(scripts.len())]);
        let wait = script.spool.time_to_some_push(cluster.now()).unwrap_or_default();

        sleep(wait.saturating_sub(Duration::from_secs(3))).await;
        rulers.stop_all().await;
        sleep(Duration::from_secs(10)).await;

        for name in &cluster.0.config.ingesters {
            // An ingester may flush when it stops. If it does not, or that fails, it has its WAL.
            if rng::chance(0.5) {
                let _ = cluster.flush(name).await;
            }
            cluster.crash(name).await;
        }
        self.restart_ingesters().await;
        rulers.start_all();
    }

    async fn restart_rulers_in_turn(&mut self) {
        self.conditions.has_handover = true;
        for _ in 0..self.rulers.count {
            self.rulers.stop_oldest().await;
            sleep(rng::millis_between(1000, 20_000)).await;
            self.rulers.start();
            sleep(rng::millis_between(1000, 20_000)).await;
        }
    }

    /// Freezes an ingester. The others soon list it as absent, and then it returns with its memory.
    async fn pause_ingester(&self) {
        let cluster = self.cluster;
        // At the worst moment, it has acknowledged an error that no ruler has seen.
        if let Some((time, _)) = self.programs[0].errors.iter().find(|(time, _)| *time > cluster.now()) {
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
    async fn black_out(&self) {
        self.rulers.kill_all().await;
        for name in &self.cluster.0.config.ingesters {
            self.cluster.crash(name).await;
        }
        sleep(Duration::from_hours(30)).await;

        self.restart_ingesters().await;
        self.rulers.start_all();
    }

    async fn restart_ingesters(&self) {
        join_all(self.cluster.0.config.ingesters.iter().map(|name| self.cluster.restart(name))).await;
    }

    async fn erase_secret(&mut self) {
        deletes::erase_secret(self.cluster).await;
        self.conditions.deleted_at.get_or_insert(self.cluster.now());
    }

    async fn outage(&self) {
        // Each attempt to send a flood takes long to simulate.
        let has_flood = self.programs.iter().any(|program| program.fate == Fate::Floods);
        match rng::below(100) {
            _ if has_flood => pause().await,
            0 => sleep(Duration::from_hours(24)).await,
            // The ingesters remember arrivals for an hour.
            1..15 => sleep(Duration::from_mins(90)).await,
            _ => pause().await,
        }
    }
}

async fn pause() {
    sleep(rng::millis_between(0, 90_000)).await;
}
