//! The command line, with Loki's forms of flags.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use crate::config::{Flag, Sources, is_flag};
use crate::rules::RulesCommand;

/// Search, follow and send logs, or store them: with Skald itself, or with any server that speaks Loki's API.
#[derive(Debug, Parser)]
#[command(name = "skald", version = crate::build_info::VERSION, about, arg_required_else_help = true, args_override_self = true, after_help = FIRST_STEPS)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The end of the help: what most people want first.
const FIRST_STEPS: &str = "\
First steps:
  skald demo                                    a server with example logs, at http://127.0.0.1:3100
  skald serve --data ./data                     a server that keeps your logs
  skald query '{app=\"checkout\"} |= \"failed\"'   the newest lines that have a text
  skald import --from http://loki:3100          your logs from Loki

`skald COMMAND --help` explains a command.";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    Client(Box<skald_client::Command>),
    /// Start the server.
    Serve(ServeArgs),
    /// Start a server with the logs of an example, which go on while it runs. Without --data, nothing is kept.
    Demo(ServeArgs),
    /// Read logs where they are written and push them, as Promtail's configuration says.
    #[command(disable_help_flag = true)]
    Collect {
        /// Promtail's flags, which `skald collect --help` lists, or `status` to see how far a running collector is.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAG")]
        arguments: Vec<String>,
    },
    /// Look at the configuration.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Look at blocks.
    #[command(subcommand)]
    Block(BlockCommand),
    /// Look at what retention does.
    #[command(subcommand)]
    Retention(RetentionCommand),

    /// Check, repair and copy tables. Works on the store directly, with the configuration of the server.
    #[command(subcommand)]
    Table(TableCommand),
    /// Copy tables, delete requests and rules to another directory or bucket. Incremental, verified, and safe while servers run.
    Backup(BackupArgs),
    /// Copy a backup into the configured storage and verify it. Existing tables are never overwritten.
    Restore(RestoreArgs),
    /// Check and test rules, compare them with those of a server, and try them on the past.
    #[command(subcommand)]
    Rules(Box<RulesCommand>),
    /// Make entries for the file of users (auth.file).
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Ask a running server whether it is ready; exit code 0 if it is.
    Health {
        /// The address that the server listens on.
        #[arg(long, default_value = "http://127.0.0.1:3100/ready", alias = "health.url")]
        url: String,
        #[command(flatten)]
        tls: skald_client::TlsFlags,
    },
    /// Print the version.
    Version,
    /// Print the completions of this program for a shell, for example: skald completions bash > /etc/bash_completion.d/skald
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write the manual pages of all commands to a directory.
    Man {
        /// The directory; it is made if it is not there.
        directory: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Read a configuration file and say what is wrong with it.
    Check {
        /// The file.
        file: PathBuf,
        /// Replace ${NAME} and ${NAME:-default} in the file from the environment.
        #[arg(long = "config.expand-env", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", default_value = "false", require_equals = true)]
        expand_env: bool,
    },
    /// Print the configuration in effect as YAML, secrets masked.
    Show(ServeArgs),
}

#[derive(Debug, Subcommand)]
pub(crate) enum BlockCommand {
    /// Describe what is in a block: rows, streams, sizes, filters.
    Inspect {
        /// A Parquet file of a table.
        file: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum RetentionCommand {
    /// Say what retention would remove now, by tenant and rule, and how much that is. Nothing is changed.
    Plan {
        /// Only of this tenant; may be repeated.
        #[arg(long = "tenant", value_name = "NAME")]
        tenants: Vec<String>,
        #[command(flatten)]
        args: ServeArgs,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum TableCommand {
    /// Verify the Delta log, the delete requests and the checksum of every block; exit code 1 if there is a problem.
    Check {
        #[command(flatten)]
        tables: TableArgs,
        #[command(flatten)]
        depth: DepthArgs,
    },
    /// Show which fields of JSON and logfmt lines have columns, so that queries about them read no lines, and their cost.
    Fields(TableArgs),
    /// List the Parquet files of the newest version, for engines that cannot read a Delta log.
    Files(TableArgs),
    /// Fix what `check` finds. A block that cannot be recovered is quarantined, and its streams and time range are reported.
    #[command(aliases = ["mend", "rebuild"])]
    Repair {
        #[command(flatten)]
        tables: TableArgs,
        #[command(flatten)]
        depth: DepthArgs,
        /// Print the plan and change nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// Take back compactions, retention and deletions that were committed after a version. What was flushed since stays.
    /// Delete requests and retention rules that are still in effect apply again.
    Restore {
        #[command(flatten)]
        table: TableArgs,
        /// The last version that stays as it was.
        #[arg(long)]
        version: i64,
    },
    /// Copy a time range to another directory or bucket, as a Delta table of its own.
    Export {
        #[command(flatten)]
        table: TableArgs,
        /// The first time, inclusive, as RFC 3339; the first of all if not given.
        #[arg(long, value_name = "TIME")]
        from: Option<String>,
        /// The time after the last, as RFC 3339; everything up to the newest if not given.
        #[arg(long, value_name = "TIME")]
        to: Option<String>,
        /// The directory or bucket URL to copy to; the table lies there in a folder of the tenant's name.
        #[arg(
            long,
            value_name = "DIR",
            required_unless_present = "into_config",
            conflicts_with = "into_config"
        )]
        into: Option<String>,
        /// A configuration file whose common.storage names the bucket to copy to.
        #[arg(long, value_name = "FILE")]
        into_config: Option<PathBuf>,
    },
}

/// How much of each block is read.
#[derive(Debug, Args)]
pub(crate) struct DepthArgs {
    /// Also decode every row, and compare it with the digests and with its field columns.
    #[arg(long)]
    pub(crate) rows: bool,
    /// Read only the footers of blocks. This misses corruption inside a block.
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
    /// Only this tenant; may be repeated.
    #[arg(long = "tenant", value_name = "NAME")]
    pub(crate) tenants: Vec<String>,
    /// Also verify the blocks that earlier runs copied, and replace corrupt ones.
    #[arg(long)]
    pub(crate) verify: bool,
    #[command(flatten)]
    pub(crate) config: ServeArgs,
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
    /// Only this tenant; may be repeated.
    #[arg(long = "tenant", value_name = "NAME")]
    pub(crate) tenants: Vec<String>,
    #[command(flatten)]
    pub(crate) config: ServeArgs,
}

/// Which tables.
#[derive(Debug, Args)]
pub(crate) struct TableArgs {
    /// The tenant. The default is all tenants for `check` and `repair`, and otherwise the one used without authentication.
    #[arg(long)]
    pub(crate) tenant: Option<String>,
    #[command(flatten)]
    pub(crate) config: ServeArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AuthCommand {
    /// Read a password (or a token) from standard input and print its hash.
    Hash {
        /// It is a bearer token, not a password.
        #[arg(long)]
        token: bool,
    },
}

/// The flags that decide the configuration.
#[derive(Clone, Debug, Default, Args)]
#[command(args_override_self = true)]
pub(crate) struct ServeArgs {
    /// The address that HTTP listens on.
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<String>,
    /// The folder of the write-ahead log and (unless configured otherwise) of the tables.
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// The roles of this process: all, or a list with commas.
    #[arg(long)]
    target: Option<String>,
    /// The configuration file; of several with commas, the first that exists.
    #[arg(long = "config.file", value_name = "FILE", visible_alias = "config-file")]
    config_file: Option<String>,
    /// Replace ${NAME} and ${NAME:-default} in the file from the environment.
    #[arg(long = "config.expand-env", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", default_value = "false", require_equals = true)]
    expand_env: bool,
    /// Check the configuration and end.
    #[arg(long = "verify-config", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", default_value = "false", require_equals = true)]
    pub(crate) verify_config: bool,
    /// Print the configuration in effect to standard error before starting.
    #[arg(long = "print-config-stderr", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", default_value = "false", require_equals = true)]
    pub(crate) print_config: bool,
    /// Print the names that --target takes and end.
    #[arg(long = "list-targets", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", default_value = "false", require_equals = true)]
    pub(crate) list_targets: bool,
    /// Taken for Loki's sake, without effect.
    #[arg(long = "log-config-reverse-order", hide = true, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", default_value = "false", require_equals = true)]
    log_config_reverse_order: bool,
    /// Set one key of the configuration, such as server.log_level=debug. Loki's flags are turned into this.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
}

impl ServeArgs {
    /// Returns the places that the configuration comes from.
    ///
    /// # Errors
    /// Fails if a flag is not understood.
    pub(crate) fn sources(&self) -> Result<Sources, String> {
        let Self { listen, data, target, config_file, expand_env, set, .. } = self;
        let mut flags = Vec::new();
        let mut flag = |name: &str, key: &str, value: &str| {
            // Loki's flags keep their dash; see `normalise`.
            let key = (!key.starts_with('-')).then(|| key.to_owned());
            flags.push(Flag { name: name.into(), key, value: value.into() });
        };
        for text in set {
            let (name, value) =
                text.split_once('=').ok_or_else(|| format!("--set {text}: expected KEY=VALUE"))?;
            flag(name, name, value);
        }
        if let Some(listen) = listen {
            let (address, port) = split_listen(listen)?;
            if let Some(address) = address {
                flag("--listen", "server.http_listen_address", address);
            }
            flag("--listen", "server.http_listen_port", port);
        }
        if let Some(data) = data {
            let data = data.to_str().ok_or("--data is not valid UTF-8")?;
            flag("--data", "common.path_prefix", data);
        }
        if let Some(target) = target {
            flag("--target", "target", target);
        }
        let files = config_file.iter().flat_map(|f| f.split(',')).filter(|f| !f.is_empty());
        Ok(Sources {
            files: files.map(PathBuf::from).collect(),
            expand_env: *expand_env,
            environment: crate::config::environment(),
            cgroup_limit: crate::config::cgroup_limit(),
            flags,
        })
    }
}

/// Splits `address:port`, `:port` (every interface) or a port alone.
fn split_listen(listen: &str) -> Result<(Option<&str>, &str), String> {
    let (address, port) = match listen.rsplit_once(':') {
        Some(("", port)) => (Some("0.0.0.0"), port),
        Some((address, port)) => (Some(address), port),
        None => (None, listen),
    };
    match port.parse::<u16>() {
        Ok(_) => Ok((address, port)),
        Err(_) => Err(format!("--listen {listen}: expected ADDRESS:PORT, for example 127.0.0.1:3100")),
    }
}

/// The flags with a dot that belong to this program itself. All others with a dot are Loki's, and set keys.
const OWN_FLAGS: [&str; 3] = ["config.file", "config.expand-env", "health.url"];

/// Brings the arguments into the form that the parser knows: `-flag` becomes `--flag`, Loki's flags for keys become `--set`,
/// `-version` becomes a command, and a call without a command, as for Loki, becomes `serve`.
pub(crate) fn normalise(arguments: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut arguments = arguments.into_iter().peekable();
    let mut out: Vec<String> = arguments.next().into_iter().collect();
    let first = arguments.peek().cloned().unwrap_or_default();
    if skald_client::Command::has_subcommand(&first) || first == "collect" {
        // Loki's server does not have these commands, a query may begin with a dash, and the collector reads its flags itself.
        out.extend(arguments);
        return out;
    }
    match first.trim_start_matches('-') {
        "version" if first.starts_with('-') => return with_command(out, "version"),
        "health" if first.starts_with('-') => {
            arguments.next();
            out = with_command(out, "health");
        }
        "h" | "help" | "V" | "" => {}
        _ if first.starts_with('-') => out = with_command(out, "serve"),
        _ => {}
    }
    while let Some(argument) = arguments.next() {
        let Some(flag) = argument.strip_prefix('-').map(|f| f.trim_start_matches('-')) else {
            out.push(argument);
            continue;
        };
        let name = flag.split('=').next().unwrap_or_default();
        if flag.len() < 2 || !is_flag(name) || OWN_FLAGS.contains(&name) {
            let dashes = if flag.len() < 2 { "-" } else { "--" };
            out.push(format!("{dashes}{flag}"));
            continue;
        }
        // In Go a flag without a value is a switch that is turned on.
        let value = match flag.split_once('=') {
            Some((_, value)) => value.to_owned(),
            None => arguments.next_if(|next| !next.starts_with('-')).unwrap_or_else(|| "true".into()),
        };
        out.push("--set".into());
        out.push(format!("-{name}={value}"));
    }
    // The parser would take `--set -server.log-level=debug` for a flag of its own.
    join_set(out)
}

fn join_set(arguments: Vec<String>) -> Vec<String> {
    let mut out = Vec::with_capacity(arguments.len());
    let mut rest = arguments.into_iter();
    while let Some(argument) = rest.next() {
        match (argument.as_str(), argument == "--set") {
            (_, true) => out.push(format!("--set={}", rest.next().unwrap_or_default())),
            _ => out.push(argument),
        }
    }
    out
}

fn with_command(mut program: Vec<String>, command: &str) -> Vec<String> {
    program.push(command.into());
    program
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(given: &str, expected: &str) {
        let given = format!("skald {given}");
        let normalised = normalise(given.split_whitespace().map(String::from));
        assert_eq!(normalised[1..].join(" "), expected);
        assert!(Cli::try_parse_from(normalised).is_ok(), "{expected}");
    }

    #[test]
    fn flags_of_loki_become_ours() {
        check("serve --listen 127.0.0.1:0 --data d", "serve --listen 127.0.0.1:0 --data d");
        check("-config.file=loki.yaml -target=all", "serve --config.file=loki.yaml --target=all");
        check("--config.file loki.yaml", "serve --config.file loki.yaml");
        check(
            "-config.expand-env=true -config.expand-env",
            "serve --config.expand-env=true --config.expand-env",
        );
        check("-config.file=f -verify-config", "serve --config.file=f --verify-config");
        check(
            "-list-targets -log-config-reverse-order=true",
            "serve --list-targets --log-config-reverse-order=true",
        );
        check("-version", "version");
        check("-log.level=debug", "serve --set=-log.level=debug");
        check(
            "-server.http-listen-port 3101 -auth.enabled",
            "serve --set=-server.http-listen-port=3101 --set=-auth.enabled=true",
        );
        check("-legacy-read-mode=false -target=read", "serve --set=-legacy-read-mode=false --target=read");
        check("-health -health.url=http://x/ready", "health --health.url=http://x/ready");
        check("config check f.yaml", "config check f.yaml");
        check("serve --set server.log_level=warn", "serve --set=server.log_level=warn");
        check("query -n 5 --since 1h -- -1", "query -n 5 --since 1h -- -1");
        check("push -l app=x -", "push -l app=x -");
        check("collect -config.file=f -dry-run --help", "collect -config.file=f -dry-run --help");
    }

    #[test]
    fn sources_name_the_keys() {
        let normalised = normalise(
            ["skald", "serve", "--listen", ":80", "-log.level=debug", "-server.http-listen-port=1"]
                .map(String::from),
        );
        let Command::Serve(args) = Cli::try_parse_from(normalised).unwrap().command else { panic!() };
        let keys: Vec<_> =
            args.sources().unwrap().flags.into_iter().map(|f| (f.name, f.key, f.value)).collect();
        let expected = [
            ("-log.level", None, "debug"),
            ("-server.http-listen-port", None, "1"),
            ("--listen", Some("server.http_listen_address"), "0.0.0.0"),
            ("--listen", Some("server.http_listen_port"), "80"),
        ];
        assert_eq!(keys, expected.map(|(n, k, v)| (n.to_owned(), k.map(str::to_owned), v.to_owned())));
    }

    #[test]
    fn listen_is_an_address_with_a_port() {
        assert_eq!(split_listen("127.0.0.1:3100"), Ok((Some("127.0.0.1"), "3100")));
        assert_eq!(split_listen("[::1]:3100"), Ok((Some("[::1]"), "3100")));
        assert_eq!(split_listen("3100"), Ok((None, "3100")));
        assert!(split_listen("localhost").is_err() && split_listen("a:99999").is_err());
    }
}
