//! Scrape configs: log sources, relabeling and pipeline stages.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skald_relabel::{RelabelConfig, Relabeling};
use skald_scraper::{Decompression, TargetGroup};

use super::defaults::with_defaults;
use super::discovery::{
    ConsulDiscovery, DnsDiscovery, DockerDiscovery, KubernetesDiscovery, KubernetesEvents,
};
use super::server::ServerConfig;
use super::{Ignored, Period, Size};

const USE_OTEL: &str = "the OpenTelemetry Collector, which sends to Skald over OTLP, has a receiver for it";
const USE_WINDOWS_AGENT: &str = "Grafana Alloy or Fluent Bit can send Windows events to Skald";
const USE_FILE_SD: &str = "write its targets to files and use file_sd_configs";

/// Declares `ScrapeConfig`. The arguments are Promtail's settings that are parsed only so that they can be refused by name.
macro_rules! scrape_config {
    (unsupported_sources { $($source:ident: $alternative:ident,)* } unsupported_discoveries { $($discovery:ident,)* }) => {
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
            #[serde(skip_serializing_if = "Vec::is_empty")]
            pub(crate) kubernetes_sd_configs: Vec<KubernetesDiscovery>,
            #[serde(skip_serializing_if = "Vec::is_empty")]
            pub(crate) docker_sd_configs: Vec<DockerDiscovery>,
            #[serde(skip_serializing_if = "Vec::is_empty")]
            pub(crate) consul_sd_configs: Vec<ConsulDiscovery>,
            #[serde(skip_serializing_if = "Vec::is_empty")]
            pub(crate) dns_sd_configs: Vec<DnsDiscovery>,
            $(#[serde(skip_serializing_if = "Option::is_none")] $source: Option<Ignored>,)*
            $(#[serde(skip_serializing_if = "Vec::is_empty")] $discovery: Vec<Ignored>,)*
        }

        impl ScrapeConfig {
            /// Returns the configured but unsupported sources and service discoveries, each with an alternative.
            pub(crate) fn unsupported(&self) -> impl Iterator<Item = Unsupported> {
                let settings = [
                    $((stringify!($source), self.$source.is_some(), $alternative),)*
                    $((stringify!($discovery), !self.$discovery.is_empty(), USE_FILE_SD),)*
                ];
                let configured = settings.into_iter().filter(|(_, is_configured, _)| *is_configured);
                configured.map(|(setting, _, alternative)| Unsupported { setting, alternative })
            }
        }
    };
}

scrape_config! {
    unsupported_sources {
        kafka: USE_OTEL,
        gcplog: USE_OTEL,
        azure_event_hubs: USE_OTEL,
        cloudflare: USE_OTEL,
        heroku_drain: USE_OTEL,
        windows_events: USE_WINDOWS_AGENT,
    }
    unsupported_discoveries {
        consulagent_sd_configs,
        dockerswarm_sd_configs,
        marathon_sd_configs,
        ec2_sd_configs,
        gce_sd_configs,
        azure_sd_configs,
        openstack_sd_configs,
        digitalocean_sd_configs,
        triton_sd_configs,
        nerve_sd_configs,
        serverset_sd_configs,
    }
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

        let mistakes = skald_scraper::find_mistakes(&self.pipeline_stages);
        if let Some(mistake) = mistakes.iter().find(|mistake| mistake.is_fatal) {
            bail!("pipeline_stages of job {job:?}: {}", mistake.message);
        }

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
}

with_defaults! {
    /// File-based service discovery (`file_sd_configs`).
    pub(crate) struct FileDiscovery {
        files: Vec<String> = vec![],
        refresh_interval: Period = Period::seconds(300),
    }
}

with_defaults! {
    /// A receiver for the Loki push API (`loki_push_api`).
    pub(crate) struct PushApi {
        server: ServerConfig = ServerConfig::default(),
        labels: BTreeMap<String, String> = BTreeMap::new(),
        use_incoming_timestamp: bool = false,
    }
}

with_defaults! {
    /// A syslog receiver.
    pub(crate) struct Syslog {
        listen_address: String = String::new(),
        listen_protocol: String = "tcp".into(),
        /// Has no effect, because the format of each message is detected.
        syslog_format: String = "rfc5424".into(),
        /// If unset, idle connections are closed only while there are many.
        idle_timeout: Option<Period> = None,
        label_structured_data: bool = false,
        labels: BTreeMap<String, String> = BTreeMap::new(),
        use_incoming_timestamp: bool = false,
        /// Sends the severity as the structured metadata `detected_level`.
        use_incoming_severity: bool = true,
        use_rfc5424_message: bool = false,
        /// Longer messages are split. 0 means the server's default `max_line_size`.
        max_message_length: Size = Size(0),
        tls_config: Option<SyslogTls> = None,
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

with_defaults! {
    /// A systemd journal source.
    pub(crate) struct Journal {
        /// Entries older than this are skipped.
        max_age: Period = Period::seconds(7 * 3600),
        /// Whether the line is the entire entry as JSON instead of its `MESSAGE` field.
        json: bool = false,
        labels: BTreeMap<String, String> = BTreeMap::new(),
        /// The journal directory. Defaults to the system's journal directories if empty.
        path: String = String::new(),
        /// `FIELD=value` filters that entries must match. Filters on the same field are alternatives.
        matches: String = String::new(),
    }
}

with_defaults! {
    /// A receiver for GELF messages over UDP.
    pub(crate) struct Gelf {
        listen_address: String = "0.0.0.0:12201".into(),
        labels: BTreeMap<String, String> = BTreeMap::new(),
        use_incoming_timestamp: bool = false,
    }
}

with_defaults! {
    /// The batch jobs of a Slurm cluster.
    pub(crate) struct Slurm {
        /// How often `squeue` is asked.
        refresh_interval: Period = Period::seconds(15),
        labels: BTreeMap<String, String> = BTreeMap::new(),
    }
}
