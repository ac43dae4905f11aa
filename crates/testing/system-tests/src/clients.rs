//! Compatibility test with third-party client libraries.
//!
//! Each client is installed from its package registry and sends logs to Skald. Queries must return each line
//! exactly once, with its labels and structured metadata, both from memory and after a flush.
//!
//! The scripts and package versions are in `crates/testing/system-tests/clients`. Packages are installed under the
//! target directory. Clients whose language runtime is missing are skipped with a message.

mod otlp;
mod storm;
mod training;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use skald_harness::server::{Client as Server, Setup};
use skald_harness::{python, response, workspace};

/// Options of `clients`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only clients whose name contains this string.
    #[arg(long)]
    only: Option<String>,
    /// Number of lines that each client sends.
    #[arg(long, default_value_t = 200)]
    lines: usize,
    /// Fail if the packages of a language cannot be installed.
    #[arg(long)]
    strict: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Language {
    Python,
    Node,
}

/// A client script, and the labels and metadata that its entries must have.
struct ClientCase {
    name: &'static str,
    language: Language,
    script: &'static str,
    /// Extra arguments, passed after the server address and the line count.
    arguments: &'static [&'static str],
    selector: &'static str,
    /// Required stream labels. Additional labels are allowed.
    labels: &'static [(&'static str, &'static str)],
    /// Required structured metadata. `#` is a placeholder for the line number.
    metadata: &'static [(&'static str, &'static str)],
}

const CLIENTS: [ClientCase; 8] = [
    ClientCase {
        name: "python-logging-loki (JSON)",
        language: Language::Python,
        script: "python_logging_loki.py",
        arguments: &[],
        selector: r#"{app="python-logging-loki"}"#,
        labels: &[("severity", "warning"), ("logger", "clients"), ("team", "a b")],
        metadata: &[],
    },
    ClientCase {
        name: "Elasticsearch client for Python (bulk, documents, gzip)",
        language: Language::Python,
        script: "elasticsearch_bulk.py",
        arguments: &[],
        selector: r#"{index="elasticsearch-python"}"#,
        labels: &[],
        metadata: &[],
    },
    ClientCase {
        name: "loki-logger-handler (JSON, gzip, metadata)",
        language: Language::Python,
        script: "loki_logger_handler_metadata.py",
        arguments: &[],
        selector: r#"{app="loki-logger-handler"}"#,
        labels: &[],
        metadata: &[("cluster_node", "n1"), ("request", "r#")],
    },
    ClientCase {
        name: "OpenTelemetry SDK for Python (OTLP protobuf, gzip)",
        language: Language::Python,
        script: "opentelemetry_http.py",
        arguments: &[],
        selector: r#"{service_name="opentelemetry-python"}"#,
        labels: &[("deployment_environment", "test")],
        metadata: &[
            ("host_name", "h1"),
            ("user_id", "u7"),
            ("scope_name", "clients"),
            ("severity_number", "13"),
        ],
    },
    ClientCase {
        name: "winston-loki (snappy protobuf)",
        language: Language::Node,
        script: "winston-loki.js",
        arguments: &["protobuf"],
        selector: r#"{app="winston-loki-protobuf"}"#,
        labels: &[("level", "warn"), ("team", "a b")],
        metadata: &[],
    },
    ClientCase {
        name: "winston-loki (JSON)",
        language: Language::Node,
        script: "winston-loki.js",
        arguments: &["json"],
        selector: r#"{app="winston-loki-json"}"#,
        labels: &[("level", "warn"), ("team", "a b")],
        metadata: &[],
    },
    ClientCase {
        name: "pino-loki (JSON, metadata)",
        language: Language::Node,
        script: "pino-loki.js",
        arguments: &[],
        selector: r#"{app="pino-loki"}"#,
        labels: &[("level", "warning")],
        metadata: &[("request", "r#")],
    },
    ClientCase {
        name: "OpenTelemetry SDK for Node (OTLP JSON)",
        language: Language::Node,
        script: "opentelemetry.js",
        arguments: &[],
        selector: r#"{service_name="opentelemetry-node"}"#,
        labels: &[],
        metadata: &[
            ("host_name", "h1"),
            ("user_id", "u7"),
            ("scope_name", "clients"),
            ("scope_version", "1.2"),
            ("severity_text", "WARN"),
        ],
    },
];

/// Runs every client that can be installed. Returns `true` if all their lines were found.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let only = args.only.as_deref().unwrap_or_default();
    let selected: Vec<&ClientCase> = CLIENTS.iter().filter(|case| case.name.contains(only)).collect();
    let has_otlp = otlp::NAME.contains(only);
    let has_training = training::NAME.contains(only);
    let has_storm = storm::NAME.contains(only);
    ensure!(
        has_otlp || has_storm || has_training || !selected.is_empty(),
        "no client name contains {only:?}"
    );

    let binary = workspace::release_binary(args.binary.as_deref())?;
    let mut languages: Vec<_> = selected.iter().map(|case| case.language).collect();
    if has_otlp || has_training {
        languages.push(Language::Python);
    }
    if has_storm {
        languages.push(Language::Node);
    }
    let runtimes = install_runtimes(&languages, args)?;

    let directory = crate::temp_dir("skald-clients-")?;
    let setup = Setup::new(&binary, directory.path(), "")?;
    let server = setup.start()?;
    let client = setup.client();

    let mut failed = Vec::new();
    let mut sent = Vec::new();
    for case in selected {
        let Some(runtime) = runtimes.get(&case.language) else { continue };
        let outcome = case
            .send_lines(runtime, &setup.base_url(), args.lines)
            .and_then(|()| case.await_lines(&client, args.lines));
        match outcome {
            Ok(()) => sent.push(case),
            Err(error) => failed.push(format!("{}: {error:#}", case.name)),
        }
    }

    client.flush()?;
    for case in &sent {
        match case.check(&client, args.lines) {
            Ok(()) => println!("clients: {}: {} lines found", case.name, args.lines),
            Err(error) => failed.push(format!("{}, after a flush: {error:#}", case.name)),
        }
    }

    if has_training
        && let Some(python) = runtimes.get(&Language::Python)
        && let Err(error) = training::run(python, &setup)
    {
        failed.push(format!("{}: {error:#}", training::NAME));
    }
    if has_storm
        && let Some(node) = runtimes.get(&Language::Node)
        && let Err(error) = storm::run(node, &binary, &setup)
    {
        failed.push(format!("{}: {error:#}", storm::NAME));
    }
    server.stop()?;
    if has_otlp
        && let Some(python) = runtimes.get(&Language::Python)
        && let Err(error) = otlp::run(python, &binary)
    {
        failed.push(format!("{}: {error:#}", otlp::NAME));
    }

    for failure in &failed {
        println!("clients FAILED: {failure}");
    }
    if failed.is_empty() {
        println!("clients: {} of {} clients passed", sent.len(), CLIENTS.len());
    }
    Ok(failed.is_empty())
}

/// Installs the runtimes of the `needed` languages. Without `--strict`, skips those that fail to install.
fn install_runtimes(needed: &[Language], args: &Args) -> Result<HashMap<Language, Runtime>> {
    let mut runtimes = HashMap::new();
    for language in [Language::Python, Language::Node] {
        if !needed.contains(&language) {
            continue;
        }
        match Runtime::install(language) {
            Ok(runtime) => {
                runtimes.insert(language, runtime);
            }
            Err(error) if args.strict => return Err(error),
            Err(error) => println!("clients: skipping {} clients: {error:#}", language.name()),
        }
    }
    Ok(runtimes)
}

impl Language {
    fn name(self) -> &'static str {
        match self {
            Self::Python => "python",
            Self::Node => "node",
        }
    }
}

/// An interpreter with the packages that the clients need.
struct Runtime {
    interpreter: PathBuf,
    /// The directory that contains the scripts.
    scripts: PathBuf,
}

impl Runtime {
    /// Installs the packages. Fails if the interpreter is missing or the package registry is unreachable.
    fn install(language: Language) -> Result<Self> {
        let sources = workspace::root().join("crates/testing/system-tests/clients").join(language.name());
        let target = workspace::target_dir().join("clients").join(language.name());
        workspace::create_dir(&target)?;
        match language {
            Language::Python => Self::install_python(sources, &target),
            Language::Node => Self::install_node(&sources, target),
        }
    }

    fn install_python(scripts: PathBuf, target: &Path) -> Result<Self> {
        if let Some(reason) = python::import_error(&["venv"]) {
            bail!(reason);
        }

        let interpreter = target.join("bin/python");
        if !interpreter.exists() {
            workspace::run(python::command().args(["-m", "venv"]).arg(target))?;
        }

        let requirements = scripts.join("requirements.txt");
        let mut pip = Command::new(&interpreter);
        pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "-r"]).arg(requirements);
        workspace::run(&mut pip)?;
        Ok(Self { interpreter, scripts })
    }

    /// Installs the npm packages and copies the scripts next to them, where Node resolves packages.
    fn install_node(sources: &Path, target: PathBuf) -> Result<Self> {
        for program in ["node", "npm"] {
            let version = Command::new(program).arg("--version").output();
            version.with_context(|| format!("failed to start {program}"))?;
        }

        for entry in std::fs::read_dir(sources).context("failed to list the scripts")? {
            let path = entry.context("failed to list the scripts")?.path();
            let name = path.file_name().context("script path has no file name")?;
            std::fs::copy(&path, target.join(name))
                .with_context(|| format!("failed to copy {}", path.display()))?;
        }

        let mut npm = Command::new("npm");
        npm.args(["install", "--no-audit", "--no-fund", "--loglevel=error"]).current_dir(&target);
        workspace::run(&mut npm)?;
        Ok(Self { interpreter: "node".into(), scripts: target })
    }
}

impl ClientCase {
    fn send_lines(&self, runtime: &Runtime, base: &str, lines: usize) -> Result<()> {
        let mut command = Command::new(&runtime.interpreter);
        command.arg(runtime.scripts.join(self.script)).arg(base).arg(lines.to_string()).args(self.arguments);
        workspace::output(&mut command).map(drop)
    }

    /// Polls until all lines are queryable, because a client may exit before its last request completes.
    fn await_lines(&self, server: &Server, lines: usize) -> Result<()> {
        const TIMEOUT: Duration = Duration::from_secs(20);
        let start = Instant::now();
        loop {
            match self.check(server, lines) {
                Err(_) if start.elapsed() < TIMEOUT => std::thread::sleep(Duration::from_millis(100)),
                outcome => return outcome,
            }
        }
    }

    /// Fails unless each line is returned exactly once, with its labels and metadata.
    fn check(&self, server: &Server, lines: usize) -> Result<()> {
        let parameters = [("query", self.selector), ("since", "1h"), ("limit", "5000")];
        let found = server.get("/loki/api/v1/query_range", &parameters)?.json()?;
        let found = response::entries(&found)?;

        for number in 0..lines {
            let needle = format!("line {number:04}");
            let matching: Vec<_> = found.iter().filter(|(_, entry)| entry.line.contains(&needle)).collect();
            let [(labels, entry)] = matching[..] else {
                bail!("expected {needle:?} exactly once among {} lines", found.len());
            };

            for (name, expected) in self.labels {
                if labels[name] != *expected {
                    bail!("{needle:?}: expected label {name}={expected}, got {labels}");
                }
            }
            for (name, expected) in self.metadata {
                let expected = expected.replace('#', &number.to_string());
                if !entry.metadata.iter().any(|(n, value)| n == name && *value == expected) {
                    bail!("{needle:?}: expected metadata {name}={expected}, got {:?}", entry.metadata);
                }
            }
        }

        ensure!(found.len() == lines, "expected {lines} entries, got {}", found.len());
        Ok(())
    }
}
