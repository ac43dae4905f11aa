//! The flags with which a command finds and overrides the server's configuration.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::{Arg, ArgAction, Args};
use skald_secret::Secret;
use skald_server_config::{self as config, Config, Flag, LoadedConfig, Sources};

/// Flags that determine the configuration.
#[derive(Clone, Debug, Default, Args)]
#[command(args_override_self = true)]
pub(crate) struct ConfigArgs {
    /// The HTTP listen address, or only its port.
    #[arg(long, alias = "port", value_name = "ADDRESS:PORT")]
    listen: Option<String>,
    /// The directory for the write-ahead log and, unless other storage is configured, for the tables.
    #[arg(long, value_name = "DIR")]
    pub(super) data: Option<PathBuf>,
    /// The roles to run: all, or a comma-separated list.
    #[arg(long)]
    target: Option<String>,
    /// A Slack-compatible or plain webhook that is told when an alert fires.
    #[arg(long, value_name = "URL")]
    notify_url: Option<Secret>,
    /// The configuration file. Given a comma-separated list, the first existing file is used.
    #[arg(long = "config.file", value_name = "FILE")]
    config_file: Option<String>,
    /// Expand ${NAME} and ${NAME:-default} in the file using environment variables.
    #[arg(long = "config.expand-env", go_bool())]
    expand_env: bool,
    /// Set a configuration key, such as server.log_level=debug. Loki's flags are translated to this form.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub(super) set: Vec<String>,
}

/// Adds a method for `#[arg(…)]`.
pub(super) trait ArgExt {
    /// Parses a boolean as Go does: `--flag`, `--flag=true` or `--flag=false`.
    fn go_bool(self) -> Self;
}

impl ArgExt for Arg {
    fn go_bool(self) -> Self {
        self.action(ArgAction::Set)
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .default_value("false")
    }
}

impl ConfigArgs {
    /// Loads the configuration.
    ///
    /// # Errors
    /// Fails if a flag or the configuration is invalid.
    pub(super) fn load(&self) -> Result<LoadedConfig> {
        Config::load(&self.sources()?)
    }

    /// Returns the configuration sources: files, environment and flags.
    ///
    /// # Errors
    /// Fails if `--set`, `--listen` or `--data` has an invalid value.
    pub(crate) fn sources(&self) -> Result<Sources> {
        let files = self.config_file.as_deref().unwrap_or_default().split(',');
        Ok(Sources {
            files: files.filter(|file| !file.is_empty()).map(PathBuf::from).collect(),
            expand_env: self.expand_env,
            environment: skald_runtime::environment(),
            cgroup_limit: config::cgroup_limit(),
            flags: self.flags()?,
        })
    }

    /// Returns the flags that set keys, in increasing precedence.
    fn flags(&self) -> Result<Vec<Flag>> {
        let mut flags = Vec::new();
        for assignment in &self.set {
            flags.push(parse_assignment(assignment)?);
        }

        if let Some(listen) = &self.listen {
            let (address, port) = split_listen(listen)?;
            if let Some(address) = address {
                flags.push(Flag::for_key("--listen", "server.http_listen_address", address));
            }
            flags.push(Flag::for_key("--listen", "server.http_listen_port", port));
        }

        if let Some(data) = &self.data {
            let data = data.to_str().context("--data is not valid UTF-8")?;
            flags.push(Flag::for_key("--data", "common.path_prefix", data));
        }
        if let Some(target) = &self.target {
            flags.push(Flag::for_key("--target", "target", target));
        }
        if let Some(url) = &self.notify_url {
            flags.push(Flag::for_key("--notify-url", "ruler.notify_url", url.expose()));
        }
        Ok(flags)
    }
}

/// Parses the value of `--set`.
fn parse_assignment(assignment: &str) -> Result<Flag> {
    // The error quotes only the key, because whatever follows it may be a secret, even if the `=` is missing.
    let name_len = assignment.find(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c));
    let (name, rest) = assignment.split_at(name_len.unwrap_or(assignment.len()));
    let value = rest.strip_prefix('=').with_context(|| format!("--set {name}: expected KEY=VALUE"))?;

    // Loki's flags keep their leading dash (see `normalize_args`) and are mapped to keys later.
    let key = if name.starts_with('-') { None } else { Some(name.to_owned()) };
    Ok(Flag { name: name.into(), key, value: value.into() })
}

/// Splits `address:port`, `:port` (all interfaces) or a bare port.
fn split_listen(listen: &str) -> Result<(Option<&str>, &str)> {
    let (address, port) = match listen.rsplit_once(':') {
        Some(("", port)) => (Some("0.0.0.0"), port),
        Some((address, port)) => (Some(address), port),
        None => (None, listen),
    };
    ensure!(
        port.parse::<u16>().is_ok(),
        "--listen {listen}: expected ADDRESS:PORT, for example 127.0.0.1:3100"
    );
    Ok((address, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_listen_address() {
        assert_eq!(split_listen("127.0.0.1:3100").unwrap(), (Some("127.0.0.1"), "3100"));
        assert_eq!(split_listen("[::1]:3100").unwrap(), (Some("[::1]"), "3100"));
        assert_eq!(split_listen("3100").unwrap(), (None, "3100"));
        assert!(split_listen("localhost").is_err() && split_listen("a:99999").is_err());
    }
}
