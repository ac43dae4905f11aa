//! Command-line definition, and translation of Loki's Go-style flags.

mod help;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use skald_config::flags;
use skald_server_config::is_flag;

use crate::commands::auth::AuthCommand;
use crate::commands::backup::BackupArgs;
use crate::commands::config::ConfigCommand;
use crate::commands::config_args::ConfigArgs;
use crate::commands::health::HealthArgs;
use crate::commands::restore::RestoreArgs;
use crate::commands::retention::RetentionCommand;
use crate::commands::rules::RulesCommand;
use crate::commands::serve::ServeArgs;
use crate::commands::table::TableCommand;
use crate::commands::tenant::TenantCommand;
use crate::commands::view::ViewArgs;

/// A Loki-compatible log store that tells you when a training run fails, and why.
#[derive(Debug, Parser)]
#[command(name = "skald", version = skald_build_info::VERSION, after_help = QUICK_START)]
#[command(arg_required_else_help = true, args_override_self = true)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Parses the arguments of this process. Exits after printing the help, the version or a usage error.
    pub(crate) fn from_process() -> Self {
        let arguments = normalize_args(std::env::args_os());
        let matches = help::with_grouped_commands(Self::command())
            .try_get_matches_from(&arguments)
            .unwrap_or_else(|mut error| {
                let tips = tips(&arguments, error.kind());
                if !tips.is_empty() {
                    let tips = tips.into_iter().map(Into::into).collect();
                    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
                }
                error.exit()
            });
        Self::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
    }
}

/// Returns what to use instead of invalid `arguments`. A guessed command or flag always gets a list of those that exist.
fn tips(arguments: &[OsString], kind: ErrorKind) -> Vec<String> {
    let mut tips = Vec::from_iter(tip(arguments, kind).map(str::to_owned));
    match arguments.get(1).and_then(|name| Cli::command().find_subcommand(name).cloned()) {
        None if tips.is_empty() && kind == ErrorKind::InvalidSubcommand => {
            tips.extend(TASKS.map(str::to_owned));
        }
        Some(command) if kind == ErrorKind::UnknownArgument && !command.has_subcommands() => {
            let flags = command
                .get_arguments()
                .filter(|flag| !flag.is_hide_set() && flag.get_help_heading() != Some("Connection"));
            let names: Vec<_> = flags.filter_map(|flag| Some(format!("--{}", flag.get_long()?))).collect();
            if !names.is_empty() {
                tips.push(format!("the flags of `skald {}` are {}", command.get_name(), names.join(", ")));
            }
        }
        _ => {}
    }
    tips
}

/// Returns what to use instead of invalid `arguments` that similar programs accept.
fn tip(arguments: &[OsString], kind: ErrorKind) -> Option<&'static str> {
    let has = |flag: &str| arguments.iter().any(|argument| argument == flag);
    match arguments.get(1)?.to_str()? {
        "query" | "search" | "logs" if has("-f") || has("--follow") => {
            Some("to follow new lines, use `skald tail`")
        }
        "query" | "search" | "logs" | "grep" if has("-c") || has("--count") => {
            Some("to count lines, add `--limit 0 -o raw | wc -l`, or use LogQL's count_over_time")
        }
        "volume" | "volume_range" => Some("use `skald stats --volume`"),
        "instant-query" => Some("use `skald query --instant`"),
        _ if has("--json") && kind == ErrorKind::UnknownArgument => Some("for JSON, use `-o json`"),
        "tail" if has("-f") || has("--follow") => {
            Some("`skald tail` always follows new lines, so omit that flag")
        }
        _ if has("-n") && kind == ErrorKind::ValueValidation => {
            Some("-n takes a number; to select a namespace, search for `namespace=NAME`")
        }
        "query" | "search" | "logs" | "grep" | "tail" | "errors" | "patterns" | "compare"
            if kind == ErrorKind::UnknownArgument =>
        {
            Some(
                "filters are words that ignore case, as in `app=api level=error timeout /re.ex/`; put `--` before a word such as -health",
            )
        }
        "runs" if has("--failed") => Some("use `skald runs --status failed`"),
        "run" | "exec" => Some("to run a command and store its output, use `skald push --exec COMMAND`"),
        _ => None,
    }
}

/// The tips for a command that does not exist.
const TASKS: [&str; 8] = [
    "to find lines by a word or an ID, use `skald query WORDS`, and to group errors, `skald errors`",
    "to summarize lines, use `skald patterns`, and to see what has changed, `skald compare`",
    "to learn why a job has failed, use `skald runs`, and then `skald runs ID`",
    "to list the services, use `skald labels service_name`, and for the noisiest, `skald cost`",
    "to send logs, use `skald push FILE`, and to read a file without a server, `skald view FILE`",
    "to be alerted, start the server with `--notify-url URL`, and use *Notify me* in the web UI or `skald rules`",
    "to erase lines, use `skald delete`, and to see what would expire, `skald retention plan`",
    "to check the server, use `skald status`",
];

/// The most common commands, shown at the end of `--help`.
const QUICK_START: &str = "\
Quick start:
  skald demo                                    start a server with sample logs at http://127.0.0.1:3100
  skald view logs/                              open your own log files in the web UI
  skald serve --data ./data                     start a server that stores logs in ./data
  skald push --exec python3 train.py            run a job, and store its output and how it ended
  skald runs --status failed                    list the failed jobs, each with its cause
  skald query app=checkout failed               show the newest lines that contain a word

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
    /// Open log files or folders in the web UI.
    ///
    /// Copies them into a temporary store, which is deleted on exit. Needs no server or configuration.
    View(ViewArgs),
    /// Collect logs and push them to a server, using a Promtail configuration.
    ///
    /// Runs the program skald-collector, which must be in the same directory as skald.
    #[command(disable_help_flag = true)]
    Collect {
        /// Promtail flags; see `skald collect --help`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAG")]
        arguments: Vec<OsString>,
    },
    /// Validate or print the configuration.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Check, repair, roll back, export and migrate tables.
    ///
    /// Accesses the store directly, using the server's configuration.
    #[command(subcommand)]
    Table(TableCommand),
    /// Preview what retention would remove.
    ///
    /// Accesses the store directly, using the server's configuration.
    #[command(subcommand)]
    Retention(RetentionCommand),
    /// Delete a whole tenant.
    ///
    /// Accesses the store directly, using the server's configuration.
    #[command(subcommand)]
    Tenant(TenantCommand),
    /// Copy tables, delete requests and rules to another directory or bucket.
    ///
    /// Incremental, verified, and safe while servers run.
    Backup(BackupArgs),
    /// Copy a backup into the configured storage and verify it.
    ///
    /// With --tenant, the servers may run, and the backup is added to what the tenant has. Nothing is overwritten.
    Restore(RestoreArgs),
    /// Check, test, evaluate, backfill and sync alerting and recording rules.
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

    let first = arguments.peek().map_or_default(|first| first.to_string_lossy().into_owned());
    if skald_cli::Command::has_subcommand(&first) || first == "collect" || first == "view" {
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
    out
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
            let value = value.map_or_default(|value| format!("={value}"));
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
        // It must be one argument, or clap would parse the value of `--set` as a separate flag.
        out.push(OsString::from_iter([format!("--set=-{name}=").into(), value]));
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
        assert_normalized("serve --set server.log_level=warn", "serve --set server.log_level=warn");
        assert_normalized("query -n 5 --since 1h -- -1", "query -n 5 --since 1h -- -1");
        assert_normalized("push -l app=x -", "push -l app=x -");
        assert_normalized("collect -config.file=f -dry-run --help", "collect -config.file=f -dry-run --help");
    }

    #[test]
    fn plausible_commands_work_or_get_a_tip() {
        assert_normalized("logs app=train KeyError --last 1h", "logs app=train KeyError --last 1h");
        assert_normalized("serve --port 3200", "serve --port 3200");
        for input in ["query -f error", "runs --failed", "run python3 train.py"] {
            let arguments = normalize_args(format!("skald {input}").split(' '));
            assert!(
                Cli::try_parse_from(&arguments).is_err()
                    && tip(&arguments, ErrorKind::UnknownArgument).is_some(),
                "{input}"
            );
        }
    }

    #[test]
    fn guessed_command_or_flag_gets_those_that_exist() {
        let tips_for = |input: &str| {
            let arguments = normalize_args(format!("skald {input}").split(' '));
            tips(&arguments, Cli::try_parse_from(&arguments).unwrap_err().kind()).join("\n")
        };
        assert!(tips_for("why 385078").contains("`skald runs ID`"));
        assert!(tips_for("runs --state failed").contains("--status, --category"));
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
    fn only_serve_takes_the_flags_that_exit_without_acting() {
        for flag in ["--verify-config", "--list-targets"] {
            assert!(Cli::try_parse_from(["skald", "serve", flag]).is_ok());
            assert!(Cli::try_parse_from(["skald", "restore", "--from=backup", flag]).is_err());
        }
    }
}
