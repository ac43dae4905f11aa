//! Scrape configs: log sources, relabeling and pipeline stages.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skald_relabel::{RelabelConfig, Relabeling};
use skald_scraper::{Decompression, TargetGroup};

use super::discovery::{
    ConsulDiscovery, DnsDiscovery, DockerDiscovery, KubernetesDiscovery, KubernetesEvents,
};
use super::server::ServerConfig;
use super::{Ignored, Period, Size};

/// One element of `scrape_configs`: a job's targets and the pipeline that processes their lines.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ScrapeConfig {
    pub(crate) job_name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) encoding: String,
    /// The stages as raw YAML. They are compiled when the job is created.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) pipeline_stages: Vec<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) relabel_configs: Vec<RelabelConfig>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) static_configs: Vec<TargetGroup>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) file_sd_configs: Vec<FileDiscovery>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) decompression: Option<Decompression>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) loki_push_api: Option<PushApi>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) syslog: Option<Syslog>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kubernetes_events: Option<KubernetesEvents>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) journal: Option<Journal>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) gelf: Option<Gelf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) slurm: Option<Slurm>,
    // Fields of type `Ignored` below are parsed only so that `unsupported` can report them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kafka: Option<Ignored>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) windows_events: Option<Ignored>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) gcplog: Option<Ignored>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) azure_event_hubs: Option<Ignored>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cloudflare: Option<Ignored>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) heroku_drain: Option<Ignored>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) kubernetes_sd_configs: Vec<KubernetesDiscovery>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) docker_sd_configs: Vec<DockerDiscovery>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) consul_sd_configs: Vec<ConsulDiscovery>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) dns_sd_configs: Vec<DnsDiscovery>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) consulagent_sd_configs: Vec<Ignored>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) dockerswarm_sd_configs: Vec<Ignored>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) marathon_sd_configs: Vec<Ignored>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) ec2_sd_configs: Vec<Ignored>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) gce_sd_configs: Vec<Ignored>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) azure_sd_configs: Vec<Ignored>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) openstack_sd_configs: Vec<Ignored>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) digitalocean_sd_configs: Vec<Ignored>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) triton_sd_configs: Vec<Ignored>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) nerve_sd_configs: Vec<Ignored>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) serverset_sd_configs: Vec<Ignored>,
}

/// A source or service discovery of Promtail that the collector lacks.
#[derive(Debug, thiserror::Error)]
#[error("{setting} is not supported; {alternative}")]
pub(crate) struct Unsupported {
    setting: &'static str,
    alternative: &'static str,
}

impl ScrapeConfig {
    /// Validates the relabeling rules and the service discoveries.
    pub(super) fn validate(&self) -> Result<()> {
        let job = &self.job_name;
        Relabeling::compile(&self.relabel_configs)
            .with_context(|| format!("relabel_configs of job {job:?}"))?;

        for dns in &self.dns_sd_configs {
            dns.validate().with_context(|| format!("dns_sd_configs of job {job:?}"))?;
        }
        for kubernetes in &self.kubernetes_sd_configs {
            kubernetes.validate().with_context(|| format!("kubernetes_sd_configs of job {job:?}"))?;
        }
        for file in self.file_sd_configs.iter().flat_map(|discovery| &discovery.files) {
            if ![".json", ".yml", ".yaml"].iter().any(|extension| file.ends_with(extension)) {
                bail!("path name {file:?} is not valid for file discovery");
            }
        }
        Ok(())
    }

    /// Returns the HTTP settings of the job's sources that have no effect.
    pub(super) fn ignored_settings(&self) -> BTreeSet<&'static str> {
        let mut settings = BTreeSet::new();
        settings.extend(self.kubernetes_sd_configs.iter().flat_map(KubernetesDiscovery::ignored_settings));
        settings.extend(self.kubernetes_events.iter().flat_map(KubernetesEvents::ignored_settings));
        settings.extend(self.docker_sd_configs.iter().flat_map(DockerDiscovery::ignored_settings));
        settings.extend(self.consul_sd_configs.iter().flat_map(ConsulDiscovery::ignored_settings));
        settings
    }

    /// Returns `true` if any source or service discovery is configured.
    pub(crate) fn has_source(&self) -> bool {
        self.has_file_targets() || self.has_receivers() || self.unsupported().next().is_some()
    }

    /// Returns `true` if the job lists or discovers files.
    pub(super) fn has_file_targets(&self) -> bool {
        !self.static_configs.is_empty()
            || !self.file_sd_configs.is_empty()
            || !self.kubernetes_sd_configs.is_empty()
            || !self.consul_sd_configs.is_empty()
            || !self.dns_sd_configs.is_empty()
            || self.slurm.is_some()
    }

    /// Returns `true` if the job has a *receiver*: any source other than files.
    pub(crate) fn has_receivers(&self) -> bool {
        !self.docker_sd_configs.is_empty()
            || self.loki_push_api.is_some()
            || self.syslog.is_some()
            || self.kubernetes_events.is_some()
            || self.journal.is_some()
            || self.gelf.is_some()
    }

    /// Returns `true` if the job receives lines that cannot be read again, and therefore spools them.
    pub(crate) fn has_push_sources(&self) -> bool {
        self.loki_push_api.is_some() || self.syslog.is_some() || self.gelf.is_some() || self.slurm.is_some()
    }

    /// Returns the configured but unsupported sources and service discoveries, each with an alternative.
    pub(crate) fn unsupported(&self) -> impl Iterator<Item = Unsupported> {
        const USE_OTEL: &str =
            "the OpenTelemetry Collector, which sends to Skald over OTLP, has a receiver for it";
        const USE_WINDOWS_AGENT: &str = "Grafana Alloy or Fluent Bit can send Windows events to Skald";
        const USE_FILE_SD: &str = "write its targets to files and use file_sd_configs";

        [
            ("kafka", self.kafka.is_some(), USE_OTEL),
            ("gcplog", self.gcplog.is_some(), USE_OTEL),
            ("azure_event_hubs", self.azure_event_hubs.is_some(), USE_OTEL),
            ("cloudflare", self.cloudflare.is_some(), USE_OTEL),
            ("heroku_drain", self.heroku_drain.is_some(), USE_OTEL),
            ("windows_events", self.windows_events.is_some(), USE_WINDOWS_AGENT),
            ("consulagent_sd_configs", !self.consulagent_sd_configs.is_empty(), USE_FILE_SD),
            ("dockerswarm_sd_configs", !self.dockerswarm_sd_configs.is_empty(), USE_FILE_SD),
            ("marathon_sd_configs", !self.marathon_sd_configs.is_empty(), USE_FILE_SD),
            ("ec2_sd_configs", !self.ec2_sd_configs.is_empty(), USE_FILE_SD),
            ("gce_sd_configs", !self.gce_sd_configs.is_empty(), USE_FILE_SD),
            ("azure_sd_configs", !self.azure_sd_configs.is_empty(), USE_FILE_SD),
            ("openstack_sd_configs", !self.openstack_sd_configs.is_empty(), USE_FILE_SD),
            ("digitalocean_sd_configs", !self.digitalocean_sd_configs.is_empty(), USE_FILE_SD),
            ("triton_sd_configs", !self.triton_sd_configs.is_empty(), USE_FILE_SD),
            ("nerve_sd_configs", !self.nerve_sd_configs.is_empty(), USE_FILE_SD),
            ("serverset_sd_configs", !self.serverset_sd_configs.is_empty(), USE_FILE_SD),
        ]
        .into_iter()
        .filter(|(_, is_configured, _)| *is_configured)
        .map(|(setting, _, alternative)| Unsupported { setting, alternative })
    }
}

/// File-based service discovery (`file_sd_configs`).
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct FileDiscovery {
    pub(crate) files: Vec<String>,
    pub(crate) refresh_interval: Period,
}

impl Default for FileDiscovery {
    fn default() -> Self {
        Self { files: vec![], refresh_interval: Period::seconds(300) }
    }
}

/// A receiver for the Loki push API (`loki_push_api`).
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PushApi {
    pub(crate) server: ServerConfig,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) use_incoming_timestamp: bool,
}

/// A syslog receiver.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Syslog {
    pub(crate) listen_address: String,
    pub(crate) listen_protocol: String,
    /// Has no effect, because the format of each message is detected.
    syslog_format: String,
    /// If unset, idle connections are closed only while there are many.
    pub(crate) idle_timeout: Option<Period>,
    pub(crate) label_structured_data: bool,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) use_incoming_timestamp: bool,
    /// Sends the severity as the structured metadata `detected_level`.
    pub(crate) use_incoming_severity: bool,
    pub(crate) use_rfc5424_message: bool,
    /// Longer messages are split. 0 means the server's default `max_line_size`.
    pub(crate) max_message_length: Size,
    pub(crate) tls_config: Option<SyslogTls>,
}

impl Default for Syslog {
    fn default() -> Self {
        Self {
            listen_address: String::new(),
            listen_protocol: "tcp".into(),
            syslog_format: "rfc5424".into(),
            idle_timeout: None,
            label_structured_data: false,
            labels: BTreeMap::new(),
            use_incoming_timestamp: false,
            use_incoming_severity: true,
            use_rfc5424_message: false,
            max_message_length: Size(0),
            tls_config: None,
        }
    }
}

/// TLS settings of the syslog receiver.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct SyslogTls {
    pub(crate) cert_file: PathBuf,
    pub(crate) key_file: PathBuf,
    /// The CA certificates used to verify client certificates. If empty, clients need no certificate.
    pub(crate) ca_file: PathBuf,
    server_name: String,
    insecure_skip_verify: bool,
    pub(crate) min_version: String,
}

/// A systemd journal source.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Journal {
    /// Entries older than this are skipped.
    pub(crate) max_age: Period,
    /// Whether the line is the entire entry as JSON instead of its `MESSAGE` field.
    pub(crate) json: bool,
    pub(crate) labels: BTreeMap<String, String>,
    /// The journal directory. Defaults to the system's journal directories if empty.
    pub(crate) path: String,
    /// `FIELD=value` filters that entries must match. Filters on the same field are alternatives.
    pub(crate) matches: String,
}

impl Default for Journal {
    fn default() -> Self {
        Self {
            max_age: Period::seconds(7 * 3600),
            json: false,
            labels: BTreeMap::new(),
            path: String::new(),
            matches: String::new(),
        }
    }
}

/// A receiver for GELF messages over UDP.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Gelf {
    pub(crate) listen_address: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) use_incoming_timestamp: bool,
}

impl Default for Gelf {
    fn default() -> Self {
        let listen_address = "0.0.0.0:12201".into();
        Self { listen_address, labels: BTreeMap::new(), use_incoming_timestamp: false }
    }
}

/// The batch jobs of a Slurm cluster.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Slurm {
    /// How often `squeue` is asked.
    pub(crate) refresh_interval: Period,
    pub(crate) labels: BTreeMap<String, String>,
}

impl Default for Slurm {
    fn default() -> Self {
        Self { refresh_interval: Period::seconds(15), labels: BTreeMap::new() }
    }
}
