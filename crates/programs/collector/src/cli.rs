//! Command-line parsing with the syntax of Go's `flag` package: `-x`, `--x`, `-x=v` and `-x v`.
//! The error messages are that package's, too.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};
use skald_config::flags::{Flag, parse_bool};
use skald_secret::SecretUrl;

use crate::config::{Overrides, Period};

/// Parsed command-line arguments.
#[derive(Clone, Debug, Default)]
pub(crate) struct Arguments {
    pub(crate) config_files: Vec<String>,
    pub(crate) expand_env: bool,
    pub(crate) version: bool,
    pub(crate) help: bool,
    pub(crate) check_syntax: bool,
    pub(crate) dry_run: bool,
    pub(crate) stdin: bool,
    pub(crate) inspect: bool,
    pub(crate) print_config: bool,
    pub(crate) log_config: bool,
    pub(crate) overrides: Overrides,
}

/// The type of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FlagType {
    String,
    Bool,
    Number,
    Duration,
    LogLevel,
    LogFormat,
}

/// Flags that override a setting: flag name, value type, and the setting's path in the configuration.
const CONFIG_FLAGS: &[(&str, FlagType, &[&str])] = &[
    ("log.level", FlagType::LogLevel, &["server", "log_level"]),
    ("log.format", FlagType::LogFormat, &["server", "log_format"]),
    ("server.disable", FlagType::Bool, &["server", "disable"]),
    ("server.http-listen-address", FlagType::String, &["server", "http_listen_address"]),
    ("server.http-listen-port", FlagType::Number, &["server", "http_listen_port"]),
    ("server.grpc-listen-address", FlagType::String, &["server", "grpc_listen_address"]),
    ("server.grpc-listen-port", FlagType::Number, &["server", "grpc_listen_port"]),
    ("server.path-prefix", FlagType::String, &["server", "http_path_prefix"]),
    ("server.register-instrumentation", FlagType::Bool, &["server", "register_instrumentation"]),
    ("server.graceful-shutdown-timeout", FlagType::Duration, &["server", "graceful_shutdown_timeout"]),
    ("server.profiling-enabled", FlagType::Bool, &["server", "profiling_enabled"]),
    ("server.enable-runtime-reload", FlagType::Bool, &["server", "enable_runtime_reload"]),
    ("server.health-check-target", FlagType::Bool, &["server", "health_check_target"]),
    ("positions.file", FlagType::String, &["positions", "filename"]),
    ("positions.sync-period", FlagType::Duration, &["positions", "sync_period"]),
    ("positions.ignore-invalid-yaml", FlagType::Bool, &["positions", "ignore_invalid_yaml"]),
    ("target.sync-period", FlagType::Duration, &["target_config", "sync_period"]),
    ("client.url", FlagType::String, &["client", "url"]),
    ("client.tenant-id", FlagType::String, &["client", "tenant_id"]),
    ("client.batch-wait", FlagType::Duration, &["client", "batchwait"]),
    ("client.batch-size-bytes", FlagType::Number, &["client", "batchsize"]),
    ("client.timeout", FlagType::Duration, &["client", "timeout"]),
    ("client.min-backoff", FlagType::Duration, &["client", "backoff_config", "min_period"]),
    ("client.max-backoff", FlagType::Duration, &["client", "backoff_config", "max_period"]),
    ("client.max-retries", FlagType::Number, &["client", "backoff_config", "max_retries"]),
    ("client.drop-rate-limited-batches", FlagType::Bool, &["client", "drop_rate_limited_batches"]),
    ("limit.enabled", FlagType::Bool, &["limits_config", "readline_rate_enabled"]),
    ("limit.readline-rate", FlagType::Number, &["limits_config", "readline_rate"]),
    ("limit.readline-burst", FlagType::Number, &["limits_config", "readline_burst"]),
    ("limit.readline-drop", FlagType::Bool, &["limits_config", "readline_rate_drop"]),
    ("max-streams", FlagType::Number, &["limits_config", "max_streams"]),
];

/// The remaining flags and their help texts. All except the first and the last are boolean.
const OTHER_FLAGS: &[(&str, &str)] = &[
    ("config.file", "comma-separated YAML files; the first one that exists is loaded"),
    ("config.expand-env", "expands ${var} in the configuration from environment variables"),
    ("check-syntax", "validates the configuration and exits"),
    ("dry-run", "prints entries instead of sending them, and does not save positions"),
    ("inspect", "prints each stage's changes to each entry to standard error"),
    ("stdin", "reads lines from standard input"),
    ("print-config-stderr", "prints the full configuration to standard error at startup"),
    ("log-config-reverse-order", "logs the full configuration at startup, last line first"),
    ("version", "prints the version and exits"),
    ("help", "prints this help"),
    ("client.external-labels", "labels to add to all entries, as a=b,c=d"),
];

impl Arguments {
    /// Parses `arguments`, which must not include the binary name.
    pub(crate) fn parse(arguments: impl IntoIterator<Item = String>) -> Result<Self> {
        let mut parsed = Self::default();
        let mut arguments = arguments.into_iter();
        while let Some(argument) = arguments.next() {
            let Some(flag) = Flag::parse(&argument) else {
                bail!("unexpected argument {:?}", SecretUrl::new(argument.as_str()));
            };
            // `--` ends the flags.
            if flag.name.is_empty() {
                break;
            }

            let value = match flag.value {
                Some(value) => value.to_owned(),
                None if needs_value(flag.name) => {
                    arguments.next().with_context(|| format!("flag needs an argument: -{}", flag.name))?
                }
                None => "true".to_owned(),
            };
            parsed.set_flag(flag.name, &value)?;
        }

        if parsed.config_files.is_empty() {
            parsed.config_files = vec!["config.yaml".into(), "config/config.yaml".into()];
        }
        Ok(parsed)
    }

    fn set_flag(&mut self, name: &str, value: &str) -> Result<()> {
        let invalid = || format!("invalid value {value:?} for flag -{name}");

        if name == "config.file" {
            self.config_files = value.split(',').map(str::to_owned).collect();
        } else if name == "client.external-labels" {
            self.overrides.external_labels =
                parse_labels(value).context("expected a=b,c=d").with_context(invalid)?;
        } else if let Some((_, flag_type, path)) = CONFIG_FLAGS.iter().find(|(flag, ..)| *flag == name) {
            validate(*flag_type, value).with_context(invalid)?;
            self.overrides.values.push((*path, value.to_owned()));
        } else if let Some(switch) = self.switch(name) {
            *switch = parse_bool(value).context("parse error").with_context(invalid)?;
        } else {
            bail!("flag provided but not defined: -{name}");
        }
        Ok(())
    }

    /// Returns the field that a boolean flag sets.
    fn switch(&mut self, name: &str) -> Option<&mut bool> {
        let switch = match name {
            "config.expand-env" => &mut self.expand_env,
            "check-syntax" => &mut self.check_syntax,
            "dry-run" => &mut self.dry_run,
            "inspect" => &mut self.inspect,
            "stdin" => &mut self.stdin,
            "print-config-stderr" => &mut self.print_config,
            "log-config-reverse-order" => &mut self.log_config,
            "version" => &mut self.version,
            "help" | "h" => &mut self.help,
            _ => return None,
        };
        Some(switch)
    }
}

/// Returns `true` if a flag without `=` takes the next argument as its value.
fn needs_value(name: &str) -> bool {
    matches!(name, "config.file" | "client.external-labels")
        || CONFIG_FLAGS.iter().any(|(flag, flag_type, _)| *flag == name && *flag_type != FlagType::Bool)
}

fn validate(flag_type: FlagType, value: &str) -> Result<()> {
    match flag_type {
        FlagType::Bool if parse_bool(value).is_none() => bail!("parse error"),
        FlagType::Number if value.parse::<f64>().is_err() => bail!("parse error"),
        FlagType::LogLevel if !matches!(value, "debug" | "info" | "warn" | "error") => {
            bail!("unrecognized log level {value:?}")
        }
        FlagType::LogFormat if !matches!(value, "logfmt" | "json") => {
            bail!("unrecognized log format {value:?}")
        }
        FlagType::Duration => {
            Period::parse(value)?;
            Ok(())
        }
        _ => Ok(()),
    }
}

fn parse_labels(input: &str) -> Option<BTreeMap<String, String>> {
    let pairs = input.split(',').filter(|pair| !pair.is_empty());
    pairs.map(|pair| pair.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()))).collect()
}

/// Returns the `-help` output.
pub(crate) fn usage() -> String {
    let mut out = "Usage of skald-collector:\n".to_owned();

    for (name, help) in OTHER_FLAGS {
        out.push_str(&format!("  -{name}\n    \t{help}\n"));
    }
    for (name, _, path) in CONFIG_FLAGS {
        out.push_str(&format!("  -{name}\n    \tsets {}\n", path.join(".")));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(arguments: &[&str]) -> Result<Arguments, String> {
        Arguments::parse(arguments.iter().map(|a| (*a).to_owned())).map_err(|e| format!("{e:#}"))
    }

    #[test]
    fn parses_all_flag_syntaxes() {
        for spelling in
            [&["-config.file=a"][..], &["--config.file", "a"], &["-config.file", "a", "--stdin=false"]]
        {
            let arguments = parse(spelling).unwrap();
            assert_eq!((arguments.config_files, arguments.stdin), (vec!["a".to_owned()], false));
        }
        let arguments =
            parse(&["-server.http-listen-port", "1", "--client.external-labels=a=b,c=d"]).unwrap();
        assert_eq!(arguments.overrides.values, [(&["server", "http_listen_port"][..], "1".to_owned())]);
        assert_eq!(arguments.overrides.external_labels.len(), 2);
    }

    #[test]
    fn reports_invalid_flags() {
        for (flag, expected) in [
            ("-no-such-flag", "not defined: -no-such-flag"),
            ("-log.level=loud", "unrecognized log level"),
            ("-stdin=maybe", "invalid value"),
            ("-config.file", "needs an argument"),
            ("file.yaml", "unexpected argument"),
        ] {
            let error = parse(&[flag]).unwrap_err();
            assert!(error.contains(expected), "{flag}: {error}");
        }
    }
}
