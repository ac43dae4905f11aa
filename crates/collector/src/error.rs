//! The reasons for which the collector fails to start or to reload. The messages follow Promtail.

use std::io;

use skald_relabel::RelabelError;
use skald_runtime::http::BindError;
use skald_runtime::telemetry;
use skald_runtime::tls::TlsError;
use tokio::task::JoinError;

use crate::config::{ClientConfigError, ConfigError, Unsupported};
use crate::discovery::DiscoveryError;
use crate::files::{FileFormatError, PositionsError};
use crate::kubernetes::ApiServerError;
use crate::pipeline::PipelineError;
use crate::sources::docker::DockerError;
use crate::sources::gelf::GelfBindError;
use crate::sources::spool::OrphanError;
use crate::sources::syslog::SyslogError;

/// A configuration cannot be put into service.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{} does not exist, set config.file for custom config path", .0.join(","))]
    NoConfigFile(Vec<String>),
    #[error("Unable to parse config: {file}: {error}")]
    ConfigFile { file: String, error: Box<ConfigError> },
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Client(#[from] ClientConfigError),

    #[error("no valid target scrape config defined for {job:?}")]
    NoSource { job: String },
    #[error("failed to create job {job:?}: {error}")]
    CreateJob { job: String, error: Box<JobError> },
    #[error("job {job:?}: {error}")]
    StartJob { job: String, error: Box<JobError> },
    #[error(transparent)]
    Pipeline(#[from] PipelineError),
    #[error(transparent)]
    FileFormat(#[from] FileFormatError),

    #[error(transparent)]
    Positions(#[from] PositionsError),
    #[error("failed to open the spool: {0}")]
    OpenSpool(JoinError),
    #[error(transparent)]
    Orphan(#[from] OrphanError),
    #[error("failed to read standard input: {0}")]
    Stdin(io::Error),

    #[error("failed to start the runtime: {0}")]
    Runtime(io::Error),
    #[error("failed to install signal handler: {0}")]
    SignalHandler(io::Error),
    #[error(transparent)]
    Task(#[from] JoinError),
    #[error(transparent)]
    Telemetry(#[from] telemetry::Error),
    #[error(transparent)]
    Metrics(#[from] prometheus::Error),
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(transparent)]
    Tls(#[from] TlsError),

    #[error("config has not changed")]
    ConfigUnchanged,
    /// A reload has stopped the previous service, and neither configuration starts.
    #[error("{reload}; failed to restore the previous configuration: {restore}")]
    RestoreFailed { reload: Box<Self>, restore: Box<Self> },
}

impl Error {
    pub(crate) fn create_job(job: &str, error: impl Into<JobError>) -> Self {
        Self::CreateJob { job: job.to_owned(), error: Box::new(error.into()) }
    }

    pub(crate) fn start_job(job: &str, error: impl Into<JobError>) -> Self {
        Self::StartJob { job: job.to_owned(), error: Box::new(error.into()) }
    }
}

/// The part of a job that has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JobError {
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    #[error(transparent)]
    Relabeling(#[from] RelabelError),
    #[error(transparent)]
    Pipeline(#[from] PipelineError),
    #[error(transparent)]
    Discovery(#[from] DiscoveryError),
    #[error(transparent)]
    PushServer(#[from] BindError),
    #[error(transparent)]
    Syslog(#[from] SyslogError),
    #[error(transparent)]
    Gelf(#[from] GelfBindError),
    #[error(transparent)]
    Docker(#[from] DockerError),
    #[error("kubernetes_events: {0}")]
    KubernetesEvents(ApiServerError),
}
