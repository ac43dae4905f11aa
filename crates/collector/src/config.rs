//! Promtail's configuration file: its sections, with Promtail's defaults and Promtail's errors.

mod client;
mod discovery;
mod expand;
mod http;
mod scrape;
mod server;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_yaml_ng::Value;

pub(crate) use client::ClientConfig;
pub(crate) use discovery::{
    ConsulDiscovery, DnsDiscovery, DockerDiscovery, KubernetesDiscovery, KubernetesEvents, KubernetesRole,
};
pub(crate) use expand::expand;
pub(crate) use http::{HttpConfig, Secret, TlsConfig};
pub(crate) use scrape::{
    Decompression, FileDiscovery, Gelf, Journal, PushApi, ScrapeConfig, Syslog, TargetGroup,
};
pub(crate) use server::ServerConfig;
pub(crate) use values::{Period, Size};

use crate::relabel::Relabeling;
use crate::yaml::Node;

/// A whole configuration.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Config {
    pub(crate) global: GlobalConfig,
    pub(crate) server: ServerConfig,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) client: Option<ClientConfig>,
    pub(crate) clients: Vec<ClientConfig>,
    pub(crate) positions: PositionsConfig,
    pub(crate) scrape_configs: Vec<ScrapeConfig>,
    pub(crate) target_config: TargetConfig,
    pub(crate) limits_config: LimitsConfig,
    pub(crate) options: OptionsConfig,
    pub(crate) spool: SpoolConfig,
    #[serde(skip_serializing_if = "Option::is_none")]
    tracing: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) wal: Option<WalConfig>,
}

/// Settings of all files.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct GlobalConfig {
    pub(crate) file_watch_config: FileWatchConfig,
}

/// How often files are looked at.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct FileWatchConfig {
    /// The time between two looks at a file that grows.
    pub(crate) min_poll_frequency: Period,
    /// The time between two looks at a file that has not grown for long.
    pub(crate) max_poll_frequency: Period,
}

impl Default for FileWatchConfig {
    fn default() -> Self {
        Self { min_poll_frequency: Period::millis(250), max_poll_frequency: Period::millis(250) }
    }
}

/// The file that says up to where files were read.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PositionsConfig {
    pub(crate) sync_period: Period,
    pub(crate) filename: String,
    pub(crate) ignore_invalid_yaml: bool,
}

impl Default for PositionsConfig {
    fn default() -> Self {
        let filename = "/var/log/positions.yaml".into();
        Self { sync_period: Period::seconds(10), filename, ignore_invalid_yaml: false }
    }
}

/// How often files are looked for.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct TargetConfig {
    pub(crate) sync_period: Period,
    pub(crate) stdin: bool,
}

impl Default for TargetConfig {
    fn default() -> Self {
        Self { sync_period: Period::seconds(10), stdin: false }
    }
}

/// Bounds on lines and streams.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct LimitsConfig {
    pub(crate) readline_rate: f64,
    pub(crate) readline_burst: u32,
    pub(crate) readline_rate_enabled: bool,
    pub(crate) readline_rate_drop: bool,
    pub(crate) max_streams: u32,
    pub(crate) max_line_size: Size,
    pub(crate) max_line_size_truncate: bool,
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self {
            readline_rate: 10_000.0,
            readline_burst: 10_000,
            readline_rate_enabled: false,
            readline_rate_drop: true,
            max_streams: 0,
            max_line_size: Size(0),
            max_line_size_truncate: false,
        }
    }
}

/// The files for lines whose senders keep none. Promtail has no such setting.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct SpoolConfig {
    /// The folder; one beside the positions file, if it is empty.
    pub(crate) directory: String,
    /// The size of all files of a job. If it is 0, lines are kept in memory only.
    pub(crate) max_size: Size,
}

impl Default for SpoolConfig {
    fn default() -> Self {
        Self { directory: String::new(), max_size: Size(256 << 20) }
    }
}

/// Options that Promtail has for old configurations.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct OptionsConfig {
    pub(crate) stream_lag_labels: String,
}

/// Promtail's write-ahead log. The collector needs none: the files are its buffer.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct WalConfig {
    pub(crate) enabled: bool,
    dir: Option<Value>,
    max_segment_age: Option<Value>,
    cleaner: Option<Value>,
    watcher: Option<Value>,
    drain_timeout: Option<Value>,
}

/// Settings that the command line has before the file.
#[derive(Clone, Debug, Default)]
pub(crate) struct Overrides {
    /// Paths of keys and the texts of their values.
    pub(crate) values: Vec<(&'static [&'static str], String)>,
    /// Labels for every client. Those of the file win.
    pub(crate) external_labels: BTreeMap<String, String>,
}

impl Config {
    /// Returns the folder for lines that wait on disk.
    pub(crate) fn spool_folder(&self) -> PathBuf {
        match self.spool.directory.as_str() {
            "" => format!("{}.spool", self.positions.filename).into(),
            folder => folder.into(),
        }
    }

    /// Reads a configuration.
    pub(crate) fn parse(text: &str, overrides: &Overrides) -> Result<Self, String> {
        let mut node = Node::parse(text).map_err(|e| e.to_string())?;
        for (path, value) in &overrides.values {
            node.set(path, value);
        }
        let mut config = Config::deserialize(&node).map_err(|e| e.to_string())?;
        config.clients.splice(0..0, config.client.take());
        for client in &mut config.clients {
            for (name, value) in &overrides.external_labels {
                client.external_labels.entry(name.clone()).or_insert_with(|| value.clone());
            }
        }
        Ok(config)
    }

    /// Checks everything but the pipelines, whose errors are reported when they are compiled.
    pub(crate) fn check(&self) -> Result<(), String> {
        let mut names = BTreeSet::new();
        for scrape in &self.scrape_configs {
            let name = &scrape.job_name;
            if name.is_empty() {
                return Err("a scrape config has no job_name".into());
            }
            if !names.insert(name) {
                return Err(format!("found multiple scrape configs with job name {name:?}"));
            }
            Relabeling::compile(&scrape.relabel_configs)
                .map_err(|e| format!("relabel_configs of job {name:?}: {e}"))?;
            for dns in &scrape.dns_sd_configs {
                dns.check().map_err(|e| format!("dns_sd_configs of job {name:?}: {e}"))?;
            }
            for kubernetes in &scrape.kubernetes_sd_configs {
                kubernetes.check().map_err(|e| format!("kubernetes_sd_configs of job {name:?}: {e}"))?;
            }
            for file in scrape.file_sd_configs.iter().flat_map(|discovery| &discovery.files) {
                if ![".json", ".yml", ".yaml"].iter().any(|end| file.ends_with(end)) {
                    return Err(format!("path name {file:?} is not valid for file discovery"));
                }
            }
        }
        Ok(())
    }

    /// Returns the configuration as text, without secrets.
    pub(crate) fn to_yaml(&self) -> String {
        serde_yaml_ng::to_string(self).unwrap_or_else(|e| format!("# cannot be shown: {e}\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> Result<Config, String> {
        let config = Config::parse(text, &Overrides::default())?;
        config.check().map(|()| config)
    }

    #[test]
    fn both_forms_of_clients_add_up_and_flags_give_way_to_their_labels() {
        let labels = [("a", "flag"), ("b", "flag")].map(|(k, v)| (k.to_owned(), v.to_owned()));
        let overrides = Overrides { external_labels: labels.into(), ..Overrides::default() };
        let text = "client: {url: x, external_labels: {a: file}}\nclients: [{url: y}]";
        let config = Config::parse(text, &overrides).unwrap();
        assert_eq!(config.clients.iter().map(|c| c.url.as_str()).collect::<Vec<_>>(), ["x", "y"]);
        assert_eq!(
            config.clients[0].external_labels,
            [("a".into(), "file".into()), ("b".into(), "flag".into())].into()
        );
    }

    #[test]
    fn the_command_line_wins_over_the_file() {
        let path: &'static [&'static str] = &["server", "http_listen_port"];
        let overrides = Overrides { values: vec![(path, "1234".into())], ..Overrides::default() };
        let config = Config::parse("server: {http_listen_port: 80}", &overrides).unwrap();
        assert_eq!(config.server.http_listen_port, 1234);
    }

    #[test]
    fn what_is_wrong_is_named() {
        for (text, words) in [
            ("scrape_configs: [{job_name: a}, {job_name: a}]", "\"a\""),
            ("scrape_configs: [{static_configs: []}]", "job_name"),
            ("scrape_configs: [{job_name: a, nope: 1}]", "nope"),
            ("scrape_configs: [{job_name: a, relabel_configs: [{action: copy}]}]", "action"),
            ("scrape_configs: [{job_name: a, file_sd_configs: [{files: [x.txt]}]}]", "x.txt"),
            ("clients: [{url: x, batchwait: soon}]", "soon"),
        ] {
            let error = check(text).unwrap_err();
            assert!(error.contains(words), "{text}: {error}");
        }
    }

    #[test]
    fn a_configuration_is_shown_without_its_secrets() {
        let shown =
            check("clients: [{url: x, basic_auth: {username: me, password: hush}}]").unwrap().to_yaml();
        assert!(shown.contains("password: <secret>") && !shown.contains("hush"), "{shown}");
        assert!(shown.contains("sync_period: 10s"), "{shown}");
    }
}
