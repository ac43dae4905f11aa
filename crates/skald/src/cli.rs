//! Command-line definition, and translation of Loki's Go-style flags.

mod help;

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::{Arg, ArgAction, Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use skald_config::flags;
use skald_secret::SecretUrl;

use crate::commands::rules::RulesCommand;
use crate::config::{Flag, Sources, is_flag};

/// Query, tail, push and store logs. The client commands work with Skald or any Loki-compatible server.
#[derive(Debug, Parser)]
#[command(name = "skald", version = skald_build_info::VERSION, about, after_help = QUICK_START)]
#[command(arg_required_else_help = true, args_override_self = true)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Parses the arguments of this process. Exits after printing the help, the version or a usage error.
    pub(crate) fn from_process() -> Self {
        let arguments = normalize_args(std::env::args_os());
        let matches = help::with_grouped_commands(Self::command()).get_matches_from(arguments);
        Self::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
    }
}

/// The most common commands, shown at the end of `--help`.
const QUICK_START: &str = "\
Quick start:
  skald demo                                    start a server with sample logs at http://127.0.0.1:3100
  skald serve --data ./data                     start a server that stores logs in ./data
  skald query '{app=\"checkout\"} |= \"failed\"'    show the newest lines that contain a string
  skald import --from http://loki:3100          import logs from Loki

Run `skald COMMAND --help` for details on a command.";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    Client(Box<skald_cli::Command>),
    /// Start the server.
    Serve(ServeArgs),
    /// Start a server that continuously generates sample logs.
    ///
    /// Without --data, they are discarded on exit.
    Demo(ConfigArgs),
    /// Collect logs and push them to a server, using a Promtail configuration.
    #[command(disable_help_flag = true)]
    Collect {
        /// Promtail flags (see `skald collect --help`), or `status` to show the progress of a running
        /// collector.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAG")]
        arguments: Vec<String>,
    },
    /// Validate or print the configuration.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Inspect blocks.
    #[command(subcommand)]
    Block(BlockCommand),
    /// Preview the effect of retention.
    #[command(subcommand)]
    Retention(RetentionCommand),
    /// Check, repair, roll back and export tables.
    ///
    /// Accesses the store directly, using the server's configuration.
    #[command(subcommand)]
    Table(TableCommand),
    /// Copy tables, delete requests and rules to another directory or bucket.
    ///
    /// Incremental, verified, and safe while servers run.
    Backup(BackupArgs),
    /// Copy a backup into the configured storage and verify it.
    ///
    /// Existing tables are never overwritten.
    Restore(RestoreArgs),
    /// Lint, test, sync and backfill alerting and recording rules.
    #[command(subcommand)]
    Rules(Box<RulesCommand>),
    /// Generate credentials for the auth file (auth.file).
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Check whether a running server is ready. Exits with 0 if it is.
    Health(HealthArgs),
    /// Print the version.
    Version,
    /// Print shell completions.
    ///
    /// For example: skald completions bash > /etc/bash_completion.d/skald
    Completions {
        /// The shell to generate completions for.
        shell: clap_complete::Shell,
    },
    /// Write man pages for all commands to a directory.
    Man {
        /// The output directory; created if missing.
        directory: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// Server URL, including any path prefix but without /ready. SKALD_ADDR does not apply.
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:3100")]
    pub(crate) addr: SecretUrl,
    /// Loki's flag, which takes the URL of the readiness endpoint itself.
    #[arg(long = "health.url", hide = true)]
    pub(crate) readiness_url: Option<SecretUrl>,
    #[command(flatten)]
    pub(crate) tls: skald_cli::TlsFlags,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Validate a configuration file.
    Check {
        /// The configuration file.
        file: PathBuf,
        /// Expand ${NAME} and ${NAME:-default} in the file using environment variables.
        #[arg(long = "config.expand-env", go_bool())]
        expand_env: bool,
    },
    /// Print the effective configuration as YAML, with secrets redacted.
    Show(ConfigArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum BlockCommand {
    /// Print a block's metadata: rows, streams, sizes and filters.
    Inspect {
        /// The Parquet files of the blocks.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum RetentionCommand {
    /// Show how much data retention would remove now, by tenant and rule. Changes nothing.
    Plan {
        /// Restrict to this tenant; may be repeated.
        #[arg(long = "tenant", value_name = "NAME")]
        tenants: Vec<String>,
        #[command(flatten)]
        args: ConfigArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum TableCommand {
    /// Verify the Delta log, the delete requests and every block's checksum. Exits with 1 if there is a
    /// problem.
    Check {
        #[command(flatten)]
        tables: TableArgs,
        #[command(flatten)]
        depth: DepthArgs,
    },
    /// List the JSON and logfmt fields that have field columns, with their query usage and storage cost.
    /// Queries on these fields do not need to read lines.
    Fields(TableArgs),
    /// List the Parquet files of the latest version, for engines that cannot read a Delta log.
    Files(TableArgs),
    /// Fix the problems that `check` finds. Unrecoverable blocks are quarantined, and their streams and time
    /// ranges are reported.
    Repair {
        #[command(flatten)]
        tables: TableArgs,
        #[command(flatten)]
        depth: DepthArgs,
        /// Print the repair plan without applying it.
        #[arg(long)]
        dry_run: bool,
    },
    /// Roll back the compactions, retention and deletions committed after a version. Entries flushed since
    /// then are kept. Delete requests and retention rules that are still in effect are applied again.
    Rollback {
        #[command(flatten)]
        table: TableArgs,
        /// The version to roll back to.
        #[arg(long)]
        version: i64,
    },
    /// Copy a time range to another directory or bucket, as a standalone Delta table.
    Export {
        #[command(flatten)]
        table: TableArgs,
        /// Start of the range (inclusive), as for `query`. Unbounded by default.
        #[arg(long, value_name = "TIME")]
        from: Option<String>,
        /// End of the range (exclusive), as for `query`. Unbounded by default.
        #[arg(long, value_name = "TIME")]
        to: Option<String>,
        /// The destination directory or bucket URL. The table is written to a subdirectory named after the
        /// tenant.
        #[arg(
            long,
            value_name = "DIR",
            required_unless_present = "into_config",
            conflicts_with = "into_config"
        )]
        into: Option<String>,
        /// A configuration file whose common.storage is the destination.
        #[arg(long, value_name = "FILE")]
        into_config: Option<PathBuf>,
    },
}

/// Flags that control how thoroughly blocks are verified.
#[derive(Debug, Args)]
pub(crate) struct DepthArgs {
    /// Also decode every row and verify it against the digests and field columns.
    #[arg(long)]
    pub(crate) rows: bool,
    /// Read only block footers. Does not detect corruption in the rest of a block.
    #[arg(long, conflicts_with = "rows")]
    pub(crate) quick: bool,
}

#[derive(Debug, Args)]
pub(crate) struct BackupArgs {
    /// The location of the backup: a directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
    #[arg(
        long,
        value_name = "LOCATION",
        required_unless_present = "to_config",
        conflicts_with = "to_config"
    )]
    pub(crate) to: Option<String>,
    /// A configuration file whose common.storage is the location of the backup.
    #[arg(long, value_name = "FILE")]
    pub(crate) to_config: Option<PathBuf>,
    /// Restrict to this tenant; may be repeated.
    #[arg(long = "tenant", value_name = "NAME")]
    pub(crate) tenants: Vec<String>,
    /// Also verify the blocks that earlier runs copied, and replace corrupt ones.
    #[arg(long)]
    pub(crate) verify: bool,
    /// Succeed even if the servers cannot be flushed, so that the backup lacks their newest entries.
    #[arg(long)]
    pub(crate) allow_unflushed: bool,
    /// Update the backup of a table that has lost half of its rows or more since the last run.
    #[arg(long)]
    pub(crate) allow_shrink: bool,
    #[command(flatten)]
    pub(crate) config: ConfigArgs,
    #[command(flatten, next_help_heading = "Credentials for flushing the server")]
    pub(crate) credentials: skald_cli::CredentialFlags,
    #[command(flatten)]
    pub(crate) tls: skald_cli::TlsFlags,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The location of the backup: a directory, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
    #[arg(
        long,
        value_name = "LOCATION",
        required_unless_present = "from_config",
        conflicts_with = "from_config"
    )]
    pub(crate) from: Option<String>,
    /// A configuration file whose common.storage is the location of the backup.
    #[arg(long, value_name = "FILE")]
    pub(crate) from_config: Option<PathBuf>,
    /// Restrict to this tenant; may be repeated.
    #[arg(long = "tenant", value_name = "NAME")]
    pub(crate) tenants: Vec<String>,
    #[command(flatten)]
    pub(crate) config: ConfigArgs,
}

/// Flags that select tables.
#[derive(Debug, Args)]
pub(crate) struct TableArgs {
    /// The tenant. Defaults to all tenants for `check` and `repair`, and to no_auth_tenant for other
    /// commands.
    #[arg(long, value_name = "NAME")]
    pub(crate) tenant: Option<String>,
    #[command(flatten)]
    pub(crate) config: ConfigArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AuthCommand {
    /// Read a password (or a token) from standard input and print its hash.
    Hash {
        /// Hash a bearer token instead of a password.
        #[arg(long)]
        token: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    #[command(flatten)]
    pub(crate) config: ConfigArgs,
    /// Validate the configuration and exit.
    #[arg(long = "verify-config", go_bool())]
    pub(crate) verify_config: bool,
    /// Print the effective configuration to standard error before starting.
    #[arg(long = "print-config-stderr", go_bool())]
    pub(crate) print_config: bool,
    /// List the valid values of --target and exit.
    #[arg(long = "list-targets", go_bool())]
    pub(crate) list_targets: bool,
    /// Accepted for Loki compatibility; has no effect.
    #[arg(long = "log-config-reverse-order", hide = true, go_bool())]
    log_config_reverse_order: bool,
}

/// Flags that determine the configuration.
#[derive(Clone, Debug, Default, Args)]
#[command(args_override_self = true)]
pub(crate) struct ConfigArgs {
    /// The HTTP listen address.
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<String>,
    /// The directory for the write-ahead log and, unless other storage is configured, for the tables.
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// The roles to run: all, or a comma-separated list.
    #[arg(long)]
    target: Option<String>,
    /// The configuration file. Given a comma-separated list, the first existing file is used.
    #[arg(long = "config.file", value_name = "FILE")]
    config_file: Option<String>,
    /// Expand ${NAME} and ${NAME:-default} in the file using environment variables.
    #[arg(long = "config.expand-env", go_bool())]
    expand_env: bool,
    /// Set a configuration key, such as server.log_level=debug. Loki's flags are translated to this form.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
}

/// Adds a method for `#[arg(…)]`.
trait ArgExt {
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
    /// Returns the configuration sources: files, environment and flags.
    ///
    /// # Errors
    /// Fails if `--set`, `--listen` or `--data` has an invalid value.
    pub(crate) fn sources(&self) -> Result<Sources> {
        let files = self.config_file.as_deref().unwrap_or_default().split(',');
        Ok(Sources {
            files: files.filter(|file| !file.is_empty()).map(PathBuf::from).collect(),
            expand_env: self.expand_env,
            environment: crate::config::environment(),
            cgroup_limit: crate::config::cgroup_limit(),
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

/// Flags that clap parses directly although they contain a dot. All other dotted flags are Loki's and set
/// configuration keys.
const NATIVE_FLAGS: [&str; 3] = ["config.file", "config.expand-env", "health.url"];

/// Rewrites Loki-style arguments into the form that clap expects.
///
/// `-flag` becomes `--flag`, Loki's configuration flags become `--set`, and `-version` and `-health` become
/// subcommands. Flags without a subcommand imply `serve`.
fn normalize_args(arguments: impl IntoIterator<Item = impl Into<OsString>>) -> Vec<OsString> {
    let mut arguments = arguments.into_iter().map(Into::<OsString>::into).peekable();
    // The first argument is the name of the program.
    let mut out: Vec<OsString> = arguments.next().into_iter().collect();

    let first = arguments.peek().map(|first| first.to_string_lossy().into_owned()).unwrap_or_default();
    if skald_cli::Command::has_subcommand(&first) || first == "collect" {
        // Pass these through unchanged: Loki's server has no such commands, a query may start with a dash,
        // and the collector parses its own flags.
        out.extend(arguments);
        return out;
    }

    match first.trim_start_matches('-') {
        "version" if first.starts_with('-') => return [out, vec!["version".into()]].concat(),
        "health" if first.starts_with('-') => {
            arguments.next();
            out.push("health".into());
        }
        "h" | "help" | "V" | "" => {}
        _ if first.starts_with('-') => out.push("serve".into()),
        _ => {}
    }

    out.extend(normalize_flags(arguments));
    // In `--set -server.log-level=debug`, clap would parse the value as a separate flag.
    join_set_flags(out)
}

/// Gives long flags two dashes, and turns Loki's configuration flags into `--set`.
fn normalize_flags(arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut arguments = arguments.peekable();
    let mut out = Vec::new();

    while let Some(argument) = arguments.next() {
        // Pass on everything but flags unchanged. That includes arguments that are not UTF-8, which may be paths.
        let Some(flags::Flag { name, value }) = argument.to_str().and_then(flags::Flag::parse) else {
            out.push(argument);
            continue;
        };

        let sets_config_key = is_flag(name) && !NATIVE_FLAGS.contains(&name);
        if !sets_config_key {
            let dashes = if name.len() < 2 { "-" } else { "--" };
            let value = value.map(|value| format!("={value}")).unwrap_or_default();
            out.push(format!("{dashes}{name}{value}").into());
            continue;
        }

        // In Go, a flag without a value is a boolean set to true.
        let value = match value {
            Some(value) => value.into(),
            None => arguments
                .next_if(|next| !next.as_encoded_bytes().starts_with(b"-"))
                .unwrap_or_else(|| "true".into()),
        };
        out.push("--set".into());
        out.push(OsString::from_iter([format!("-{name}=").into(), value]));
    }
    out
}

/// Rewrites `--set VALUE` as `--set=VALUE`.
fn join_set_flags(arguments: Vec<OsString>) -> Vec<OsString> {
    let mut out = Vec::with_capacity(arguments.len());
    let mut rest = arguments.into_iter();
    while let Some(argument) = rest.next() {
        if argument == "--set" {
            out.push(OsString::from_iter(["--set=".into(), rest.next().unwrap_or_default()]));
        } else {
            out.push(argument);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_normalized(input: &str, expected: &str) {
        let input = format!("skald {input}");
        let normalized = normalize_args(input.split_whitespace().map(String::from));
        assert_eq!(normalized[1..].join(" ".as_ref()), expected);
        assert!(Cli::try_parse_from(normalized).is_ok(), "{expected}");
    }

    #[test]
    fn normalizes_loki_flags() {
        assert_normalized("serve --listen 127.0.0.1:0 --data d", "serve --listen 127.0.0.1:0 --data d");
        assert_normalized("-config.file=loki.yaml -target=all", "serve --config.file=loki.yaml --target=all");
        assert_normalized("--config.file loki.yaml", "serve --config.file loki.yaml");
        assert_normalized(
            "-config.expand-env=true -config.expand-env",
            "serve --config.expand-env=true --config.expand-env",
        );
        assert_normalized("-config.file=f -verify-config", "serve --config.file=f --verify-config");
        assert_normalized(
            "-list-targets -log-config-reverse-order=true",
            "serve --list-targets --log-config-reverse-order=true",
        );
        assert_normalized("-version", "version");
        assert_normalized("-log.level=debug", "serve --set=-log.level=debug");
        assert_normalized(
            "-server.http-listen-port 3101 -auth.enabled",
            "serve --set=-server.http-listen-port=3101 --set=-auth.enabled=true",
        );
        assert_normalized(
            "-legacy-read-mode=false -target=read",
            "serve --set=-legacy-read-mode=false --target=read",
        );
        assert_normalized("-health -health.url=http://x/ready", "health --health.url=http://x/ready");
        assert_normalized("health --addr http://x", "health --addr http://x");
        assert_normalized("config check f.yaml", "config check f.yaml");
        assert_normalized("serve --set server.log_level=warn", "serve --set=server.log_level=warn");
        assert_normalized("query -n 5 --since 1h -- -1", "query -n 5 --since 1h -- -1");
        assert_normalized("push -l app=x -", "push -l app=x -");
        assert_normalized("collect -config.file=f -dry-run --help", "collect -config.file=f -dry-run --help");
    }

    #[test]
    fn maps_flags_to_config_keys() {
        let normalized = normalize_args(
            ["skald", "serve", "--listen", ":80", "-log.level=debug", "-server.http-listen-port=1"]
                .map(String::from),
        );
        let Command::Serve(args) = Cli::try_parse_from(normalized).unwrap().command else { panic!() };
        let keys: Vec<_> =
            args.config.sources().unwrap().flags.into_iter().map(|f| (f.name, f.key, f.value)).collect();
        let expected = [
            ("-log.level", None, "debug"),
            ("-server.http-listen-port", None, "1"),
            ("--listen", Some("server.http_listen_address"), "0.0.0.0"),
            ("--listen", Some("server.http_listen_port"), "80"),
        ];
        assert_eq!(keys, expected.map(|(n, k, v)| (n.to_owned(), k.map(str::to_owned), v.to_owned())));
    }

    #[test]
    fn parses_listen_address() {
        assert_eq!(split_listen("127.0.0.1:3100").unwrap(), (Some("127.0.0.1"), "3100"));
        assert_eq!(split_listen("[::1]:3100").unwrap(), (Some("[::1]"), "3100"));
        assert_eq!(split_listen("3100").unwrap(), (None, "3100"));
        assert!(split_listen("localhost").is_err() && split_listen("a:99999").is_err());
    }

    #[test]
    fn only_serve_takes_the_flags_that_exit_without_acting() {
        for flag in ["--verify-config", "--list-targets"] {
            assert!(Cli::try_parse_from(["skald", "serve", flag]).is_ok());
            assert!(Cli::try_parse_from(["skald", "restore", "--from=backup", flag]).is_err());
        }
    }
}
