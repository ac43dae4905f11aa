//! The collector's configuration file. Its schema, defaults and error messages follow Promtail.

mod client;
mod defaults;
mod discovery;
mod foreign;
mod http;
mod ignored;
mod scrape;
mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};
use skald_config::expand::{Reference, find_references};
use skald_config::yaml::{self, Options};
use skald_scraper::PositionsConfig;

use defaults::with_defaults;
use ignored::Ignored;

pub(crate) use client::ClientConfig;
pub(crate) use discovery::{
    ConsulDiscovery, DnsDiscovery, DockerDiscovery, KubernetesDiscovery, KubernetesEvents, KubernetesRole,
};
pub(crate) use foreign::explain_foreign_file;
pub(crate) use http::{HttpConfig, TlsConfig};
pub(crate) use scrape::{FileDiscovery, Gelf, Journal, PushApi, ScrapeConfig, Slurm, Syslog};
pub(crate) use server::ServerConfig;
pub(crate) use skald_config::units::{Period, Size};

/// The root of the configuration file.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Config {
    pub(crate) global: GlobalConfig,
    pub(crate) server: ServerConfig,
    /// Promtail's deprecated single-client form. [`Config::parse`] moves it to the front of `clients`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) client: Option<ClientConfig>,
    pub(crate) clients: Vec<ClientConfig>,
    pub(crate) positions: PositionsConfig,
    pub(crate) scrape_configs: Vec<ScrapeConfig>,
    pub(crate) target_config: TargetConfig,
    pub(crate) limits_config: LimitsConfig,
    pub(crate) options: OptionsConfig,
    pub(crate) spool: SpoolConfig,
    /// Accepted for compatibility and ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    tracing: Option<Ignored>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) wal: Option<WalConfig>,
}

with_defaults! {
    /// Settings that apply to all file targets.
    pub(crate) struct GlobalConfig {
        file_watch_config: FileWatchConfig = FileWatchConfig::default(),
    }
}

with_defaults! {
    /// Polling intervals for tailed files.
    pub(crate) struct FileWatchConfig {
        /// The interval for a file that is growing.
        min_poll_frequency: Period = Period::millis(250),
        /// The interval for a file that has been idle for a long time.
        max_poll_frequency: Period = Period::millis(250),
    }
}

with_defaults! {
    /// The rescan interval for file targets, and whether to read from stdin.
    pub(crate) struct TargetConfig {
        sync_period: Period = Period::seconds(10),
        stdin: bool = false,
    }
}

with_defaults! {
    /// Limits on line rate, line size and stream count.
    pub(crate) struct LimitsConfig {
        /// Lines per second, over all jobs.
        readline_rate: f64 = 10_000.0,
        readline_burst: u32 = 10_000,
        readline_rate_enabled: bool = false,
        /// Whether lines above the rate are dropped. Otherwise reading is throttled.
        readline_rate_drop: bool = true,
        /// The maximum number of streams per job; 0 means unlimited.
        max_streams: u32 = 0,
        /// Longer lines are dropped, or truncated if `max_line_size_truncate` is set; 0 means unlimited.
        max_line_size: Size = Size(0),
        max_line_size_truncate: bool = false,
    }
}

with_defaults! {
    /// Settings for the disk spool, which buffers lines that cannot be sent now and must not wait. Promtail has
    /// no such section.
    pub(crate) struct SpoolConfig {
        /// The spool directory. Defaults to `<positions file>.spool` if empty.
        directory: String = String::new(),
        /// The maximum size of each client's spool, and of each job's spool of received lines. If 0, lines are
        /// buffered in memory only.
        max_size: Size = Size(256 << 20),
    }
}

with_defaults! {
    /// Promtail's deprecated `options` section.
    pub(crate) struct OptionsConfig {
        stream_lag_labels: String = String::new(),
    }
}

/// Promtail's write-ahead log settings, accepted for compatibility. The collector has no WAL: it rereads
/// unsent lines from the log files or the spool.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct WalConfig {
    pub(crate) enabled: bool,
    dir: Option<Ignored>,
    max_segment_age: Option<Ignored>,
    cleaner: Option<Ignored>,
    watcher: Option<Ignored>,
    drain_timeout: Option<Ignored>,
}

/// Settings from command-line flags.
#[derive(Clone, Debug, Default)]
pub(crate) struct Overrides {
    /// Key paths and their unparsed values. These take precedence over the file.
    pub(crate) values: Vec<(&'static [&'static str], String)>,
    /// External labels for every client. A label of the same name in the file takes precedence.
    pub(crate) external_labels: BTreeMap<String, String>,
}

impl Config {
    /// Returns the spool directory.
    pub(crate) fn spool_dir(&self) -> PathBuf {
        match self.spool.directory.as_str() {
            "" => format!("{}.spool", self.positions.filename).into(),
            dir => dir.into(),
        }
    }

    /// Parses a YAML configuration and applies `overrides`.
    pub(crate) fn parse(text: &str, overrides: &Overrides) -> Result<Self> {
        let mut node = yaml::parse_first(text, Options::default())?;
        for (path, value) in &overrides.values {
            node.set(path, value);
        }

        let mut config = Config::deserialize(&node)?;
        if let Some(client) = config.client.take() {
            config.clients.insert(0, client);
        }

        for client in &mut config.clients {
            // In YAML, `{name:secret}` is a name without a value. Refuse it before anything can print it.
            if client.headers.keys().any(|name| ::http::HeaderName::try_from(name).is_err()) {
                bail!("client headers: invalid header name; is a space missing after a colon?");
            }
            for (name, value) in &overrides.external_labels {
                client.external_labels.entry(name.clone()).or_insert_with(|| value.clone());
            }
        }
        Ok(config)
    }

    /// Validates the scrape configs. Pipeline stages are validated further when they are compiled.
    pub(crate) fn validate(&self) -> Result<()> {
        let mut names = BTreeSet::new();
        for scrape in &self.scrape_configs {
            let name = &scrape.job_name;
            if name.is_empty() {
                bail!("scrape config is missing job_name");
            }
            if !names.insert(name) {
                bail!("found multiple scrape configs with job name {name:?}");
            }
            scrape.validate()?;
        }
        Ok(())
    }

    /// Returns warnings about settings that are accepted, but do not do what they ask for.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = vec![];
        for (client, number) in self.clients.iter().zip(1..) {
            for setting in client.ignored_settings() {
                warnings.push(format!("client {number}: {setting} has no effect"));
            }
        }

        for scrape in &self.scrape_configs {
            let job = &scrape.job_name;
            for setting in scrape.ignored_settings() {
                warnings.push(format!("job {job:?}: {setting} has no effect"));
            }
            let mistakes = skald_scraper::find_mistakes(&scrape.pipeline_stages);
            for mistake in mistakes.iter().filter(|mistake| !mistake.is_fatal) {
                warnings.push(format!("job {job:?}: {}", mistake.message));
            }
            if scrape.has_receivers() && scrape.has_file_targets() {
                warnings.push(format!(
                    "job {job:?}: file targets are ignored because the job has another source; move them to a \
                     separate job"
                ));
            }
        }
        warnings
    }

    /// Serializes the configuration as YAML, with secrets redacted.
    pub(crate) fn to_yaml(&self) -> String {
        yaml::to_string(self).unwrap_or_else(|e| format!("# failed to serialize config: {e}\n"))
    }
}

/// Returns a warning for each value that refers to an environment variable, in a file that is not expanded.
pub(crate) fn unexpanded_warnings(text: &str) -> Vec<String> {
    let root = yaml::parse_first(text, Options::default()).unwrap_or_default();
    let warnings = find_references(&root).into_iter().map(|Reference { name, line }| {
        format!("line {line}: ${{{name}}} is only expanded with -config.expand-env=true")
    });
    warnings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_and_validate(text: &str) -> Result<Config, String> {
        let config = Config::parse(text, &Overrides::default()).map_err(|e| format!("{e:#}"))?;
        config.validate().map(|()| config).map_err(|e| format!("{e:#}"))
    }

    #[test]
    fn merges_legacy_client_and_external_label_flags() {
        let labels = [("a", "flag"), ("b", "flag")].map(|(k, v)| (k.to_owned(), v.to_owned()));
        let overrides = Overrides { external_labels: labels.into(), ..Overrides::default() };
        let text = "client: {url: x, external_labels: {a: file}}\nclients: [{url: y}]";
        let config = Config::parse(text, &overrides).unwrap();
        assert_eq!(config.clients.iter().map(|c| c.url.expose()).collect::<Vec<_>>(), ["x", "y"]);
        let expected = [("a".into(), "file".into()), ("b".into(), "flag".into())];
        assert_eq!(config.clients[0].external_labels, expected.into());
    }

    #[test]
    fn refuses_invalid_header_name_without_printing_it() {
        let parse = |text| Config::parse(text, &Overrides::default()).map(drop).map_err(|e| format!("{e:#}"));
        assert_eq!(parse("clients: [{headers: {X-Key: hush}}]"), Ok(()));
        for text in ["clients: [{headers: {X-Key:hush}}]", "client: {headers: {X-Key:hush}}"] {
            let error = parse(text).unwrap_err();
            assert!(error.contains("invalid header name") && !error.contains("hush"), "{error}");
        }
    }

    #[test]
    fn flags_override_file() {
        let path: &'static [&'static str] = &["server", "http_listen_port"];
        let overrides = Overrides { values: vec![(path, "1234".into())], ..Overrides::default() };
        let config = Config::parse("server: {http_listen_port: 80}", &overrides).unwrap();
        assert_eq!(config.server.http_listen_port, 1234);
    }

    #[test]
    fn errors_name_invalid_setting() {
        for (text, expected) in [
            ("scrape_configs: [{job_name: a}, {job_name: a}]", "\"a\""),
            ("scrape_configs: [{static_configs: []}]", "job_name"),
            ("scrape_configs: [{job_name: a, nope: 1}]", "nope"),
            ("scrape_configs: [{job_name: a, relabel_configs: [{action: copy}]}]", "action"),
            ("scrape_configs: [{job_name: a, file_sd_configs: [{files: [x.txt]}]}]", "x.txt"),
            ("scrape_configs: [{job_name: a, pipeline_stages: [drop: {source: a, valeu: b}]}]", "valeu"),
            ("clients: [{url: x, batchwait: soon}]", "soon"),
        ] {
            let error = parse_and_validate(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn warns_about_ignored_http_settings() {
        let text = "clients: [{url: x, follow_redirects: true}, {url: z, follow_redirects: false}]\n\
                    scrape_configs: [{job_name: a, consul_sd_configs: [{no_proxy: localhost}]}]";
        let expected = ["client 2: follow_redirects has no effect", "job \"a\": no_proxy has no effect"];
        assert_eq!(parse_and_validate(text).unwrap().warnings(), expected);
    }

    #[test]
    fn warns_about_file_targets_beside_receiver() {
        let text = "scrape_configs:
          - {job_name: files, static_configs: [{targets: [localhost]}]}
          - {job_name: journal, journal: {path: /j}}
          - {job_name: both, journal: {path: /j}, static_configs: [{targets: [localhost]}]}";
        let warnings = parse_and_validate(text).unwrap().warnings();
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].starts_with("job \"both\": file targets are ignored"), "{warnings:?}");
    }

    #[test]
    fn to_yaml_redacts_secrets() {
        let yaml = parse_and_validate("clients: [{url: x, basic_auth: {username: me, password: hush}}]")
            .unwrap()
            .to_yaml();
        assert!(yaml.contains("password: <secret>") && !yaml.contains("hush"), "{yaml}");
        assert!(yaml.contains("sync_period: 10s"), "{yaml}");
    }
}
