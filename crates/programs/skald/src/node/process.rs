//! Process state for the readiness and status endpoints.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use skald_api::Node;
use skald_api::status::ConfigView;
use skald_ingester::Ingester;
use skald_model::TenantId;
use skald_runtime::metrics::BuildInfo;
use skald_runtime::telemetry::LogLevel;
use skald_server_config::{Config, LimitsView, Overrides};

use super::cluster::Cluster;
use crate::build_info;

/// The lifecycle phase of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Starting,
    Running,
    Stopping,
}

/// The state that the readiness and status endpoints report.
pub(super) struct ProcessStatus {
    phase: Mutex<Phase>,
    /// The dependency that is blocking startup, if any.
    waiting_for: Mutex<Option<String>>,
    level: LogLevel,
    config: Config,
    ingester: OnceLock<Arc<Ingester>>,
    cluster: OnceLock<Arc<Cluster>>,
    limits: OnceLock<Arc<Overrides>>,
}

impl ProcessStatus {
    pub(super) fn new(config: &Config, level: LogLevel) -> Self {
        Self {
            phase: Mutex::new(Phase::Starting),
            waiting_for: Mutex::new(None),
            level,
            config: config.clone(),
            ingester: OnceLock::new(),
            cluster: OnceLock::new(),
            limits: OnceLock::new(),
        }
    }

    pub(super) fn set_phase(&self, phase: Phase) {
        *self.phase.lock() = phase;
    }

    /// Records the dependency that is blocking startup, or clears it with `None`.
    pub(super) fn set_waiting_for(&self, waiting_for: Option<String>) {
        *self.waiting_for.lock() = waiting_for;
    }

    /// Records the components that readiness depends on, once the roles have started.
    pub(super) fn set_running(&self, cluster: Option<Arc<Cluster>>, ingester: Option<Arc<Ingester>>) {
        if let Some(cluster) = cluster {
            self.cluster.get_or_init(|| cluster);
        }
        if let Some(ingester) = ingester {
            self.ingester.get_or_init(|| ingester);
        }
    }

    pub(super) fn set_limits(&self, limits: Arc<Overrides>) {
        self.limits.get_or_init(|| limits);
    }
}

impl Node for ProcessStatus {
    fn not_ready_reason(&self) -> Option<String> {
        match *self.phase.lock() {
            Phase::Starting => Some(match &*self.waiting_for.lock() {
                Some(waiting_for) => format!("starting: waiting for {waiting_for}"),
                None => "starting: replaying the write-ahead log".into(),
            }),
            Phase::Stopping => Some("stopping".into()),
            Phase::Running => {
                let ingester_reason = self.ingester.get().and_then(|ingester| ingester.rejection_reason());
                ingester_reason.or_else(|| self.cluster.get()?.not_ready_reason())
            }
        }
    }

    fn services(&self) -> Vec<(String, String)> {
        let state = match *self.phase.lock() {
            Phase::Starting => "Starting",
            Phase::Running => "Running",
            Phase::Stopping => "Stopping",
        };
        self.config.target.split(',').map(|target| (target.trim().to_owned(), state.to_owned())).collect()
    }

    fn config(&self, view: ConfigView) -> String {
        match view {
            ConfigView::Effective => self.config.to_yaml(),
            ConfigView::Defaults => Config::default().to_yaml(),
            ConfigView::Diff => self.config.diff_to_yaml(),
        }
    }

    fn tenant_limits(&self, tenant: &TenantId) -> String {
        self.limits.get().map_or_default(|limits| limits.limits_to_yaml(tenant))
    }

    fn runtime_config(&self, diff_only: bool) -> String {
        let view = if diff_only { LimitsView::Diff } else { LimitsView::All };
        self.limits.get().map_or_default(|limits| limits.to_yaml(view))
    }

    fn log_level(&self) -> String {
        self.level.get().to_owned()
    }

    fn set_log_level(&self, level: &str) -> skald_model::Result<()> {
        let before = self.level.get();
        self.level.set(level).map_err(|e| skald_model::Error::invalid(e.to_string()))?;
        tracing::warn!(before, after = self.level.get(), "changed log level on request");
        Ok(())
    }

    fn build_info(&self) -> BuildInfo {
        build_info::INFO
    }
}
