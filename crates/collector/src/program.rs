//! The program: from arguments to the exit code.

use std::fs;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::Registry;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use skald_runtime::http::{ConnectionLimits, Server, ServerMetrics};
use skald_runtime::telemetry::{Format, LogConfig, Telemetry, TracingConfig};
use skald_runtime::tls::{ServerTls, ServerTlsConfig, TlsPolicy};
use skald_runtime::{CancellationToken, Tasks};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::cli::{Arguments, usage};
use crate::clients::Clients;
use crate::config::{Config, expand};
use crate::metrics::Metrics;
use crate::pages::{Pages, Reload, Shown, router};
use crate::pipeline::{Names, Pipeline};
use crate::service::{Host, Mode, Plan, Service};
use crate::status;

/// Returns a variable of the environment.
pub type Environment = fn(&str) -> Option<String>;

/// Runs the collector with the arguments behind the name of the program.
#[expect(clippy::print_stdout, clippy::print_stderr, reason = "commands answer there, as Promtail does")]
pub fn run(arguments: impl IntoIterator<Item = String>, environment: Environment) -> ExitCode {
    let mut arguments = arguments.into_iter().peekable();
    if arguments.next_if(|argument| argument == "status").is_some() {
        return status::run(arguments);
    }
    let arguments = match Arguments::parse(arguments) {
        Ok(arguments) => arguments,
        Err(error) => {
            eprintln!("{error}\n{}", usage());
            return ExitCode::from(2);
        }
    };
    if arguments.help {
        println!("{}", usage());
        return ExitCode::SUCCESS;
    }
    if arguments.version {
        println!("skald-collector, version {}", env!("CARGO_PKG_VERSION"));
        return ExitCode::SUCCESS;
    }
    let program = Program { arguments, environment };
    let (config, text) = match program.load() {
        Ok(loaded) => loaded,
        Err(error) => {
            println!("{error}");
            return ExitCode::FAILURE;
        }
    };
    if program.arguments.prints_config {
        eprintln!("---\n# Loki Config\n{}", config.to_yaml());
    }
    if let Err(error) = config.check() {
        println!("Unable to parse config: {}: {error}", program.arguments.config_files.join(","));
        return ExitCode::FAILURE;
    }
    if program.arguments.check_syntax {
        if let Err(error) = check_pipelines(&config) {
            println!("Unable to parse config: {}: {error}", program.arguments.config_files.join(","));
            return ExitCode::FAILURE;
        }
        println!("Valid config file! No syntax issues found");
        return ExitCode::SUCCESS;
    }
    raise_file_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let result = match runtime {
        Ok(runtime) => {
            let result = runtime.block_on(program.serve(config, text));
            runtime.shutdown_timeout(Duration::from_millis(100));
            result
        }
        Err(error) => Err(format!("failed to start the runtime: {error}")),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error creating promtail: {error}");
            ExitCode::FAILURE
        }
    }
}

fn check_pipelines(config: &Config) -> Result<(), String> {
    let metrics = Metrics::new().map_err(|e| e.to_string())?;
    for scrape in &config.scrape_configs {
        Pipeline::compile(&scrape.pipeline_stages, &Names::default(), &metrics, false)
            .map_err(|e| format!("pipeline_stages of job {:?}: {e}", scrape.job_name))?;
    }
    Ok(())
}

/// Raises the number of files that this process may have open as far as it may: each file that is read stays open.
fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::debug!(%error, "the limit of open files stays as it is");
    }
}

struct Program {
    arguments: Arguments,
    environment: Environment,
}

impl Program {
    /// Reads the configuration. Returns it with its text.
    fn load(&self) -> Result<(Config, String), String> {
        let files = &self.arguments.config_files;
        let file = files.iter().find(|file| fs::metadata(file).is_ok());
        let file = file.ok_or_else(|| {
            format!("{} does not exist, set config.file for custom config path", files.join(","))
        })?;
        let error = |e: String| format!("Unable to parse config: {file}: {e}");
        let text = fs::read_to_string(file).map_err(|e| error(e.to_string()))?;
        let expanded = match self.arguments.expand_env {
            true => expand(&text, &self.environment).map_err(error)?,
            false => text.clone(),
        };
        Ok((Config::parse(&expanded, &self.arguments.overrides).map_err(error)?, text))
    }

    /// Runs until a signal or the end of the input.
    async fn serve(&self, config: Config, text: String) -> Result<(), String> {
        let registry = Registry::new();
        let format = if config.server.log_format == "json" { Format::Json } else { Format::Logfmt };
        let log = LogConfig { level: config.server.log_level.clone(), format };
        let _telemetry =
            Telemetry::start(&log, &TracingConfig::default(), &registry).map_err(|e| e.to_string())?;
        if self.arguments.logs_config {
            config.to_yaml().lines().rev().for_each(|line| tracing::info!(line, "configuration"));
        }
        let metrics = Metrics::new().map_err(|e| e.to_string())?;
        let clients = match self.arguments.dry_run {
            true => Clients::printing(&config.clients)?,
            false => Clients::new(&config.clients, &metrics.clients)?,
        };
        let host_name = skald_runtime::host_name();
        if self.arguments.stdin || config.target_config.stdin {
            return Box::pin(self.serve_stdin(config, clients, &metrics, host_name)).await;
        }
        let server_metrics = ServerMetrics::new(&registry).map_err(|e| e.to_string())?;
        let name = (self.environment)("HOSTNAME").filter(|name| !name.is_empty()).unwrap_or(host_name);
        let host = Host { metrics, server_metrics, name, environment: self.environment };
        Box::pin(self.serve_files(config, text, clients, host)).await
    }

    async fn serve_stdin(
        &self,
        mut config: Config,
        clients: Clients,
        metrics: &Metrics,
        host: String,
    ) -> Result<(), String> {
        config.scrape_configs.truncate(1);
        let inspects = self.arguments.inspects;
        let labels = match config.scrape_configs.first() {
            Some(scrape) => scrape.static_configs.iter().flat_map(|group| group.labels.clone()).collect(),
            None => {
                std::collections::BTreeMap::from([("job".into(), "stdin".into()), ("hostname".into(), host)])
            }
        };
        let plan = Plan::new(config, clients, metrics, Mode { keeps_internal_labels: true, inspects })?;
        Box::pin(plan.run_stdin(labels.into_iter().collect())).await
    }

    async fn serve_files(
        &self,
        config: Config,
        text: String,
        clients: Clients,
        host: Host,
    ) -> Result<(), String> {
        let error = |e: std::io::Error| format!("failed to wait for signals: {e}");
        let mut terminate = signal(SignalKind::terminate()).map_err(error)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(error)?;
        let mut hang_up = signal(SignalKind::hangup()).map_err(error)?;

        let server = config.server.clone();
        let (reloads, mut asked) = mpsc::channel::<Reload>(1);
        let prefix = server.http_path_prefix.trim_matches('/');
        let pages = Arc::new(Pages {
            shown: Mutex::default(),
            metrics: host.metrics.clone(),
            reloads,
            prefix: if prefix.is_empty() { String::new() } else { format!("/{prefix}") },
            checks_targets: server.health_check_target.unwrap_or(true),
        });
        let bound = match server.disable {
            true => None,
            false => {
                let (address, port) = (&server.http_listen_address, server.http_listen_port);
                let bound = Server::bind("http", address, port, "server.http_listen_port").await;
                let bound = bound.map_err(|e| e.to_string())?;
                Some(bound.with_tls(server_tls("server.http_tls_config", server.http_tls_config.as_ref())?))
            }
        };
        let inspects = self.arguments.inspects;
        let mut running = Running { host, pages: pages.clone(), text, service: None, inspects };
        Box::pin(running.start(config, clients)).await?;
        let tasks = Tasks::new();
        tasks.spawn_every("allocator", skald_allocator::SWEEP_EVERY, || async { skald_allocator::sweep() });
        if let Some(bound) = bound {
            let (routes, metrics) = (router(&pages, &server), running.host.server_metrics.clone());
            tracing::info!(address = %bound.address(), "server listening");
            tasks.spawn("http server", move |stop: CancellationToken| async move {
                bound.serve(routes, ConnectionLimits::default(), metrics, stop, Duration::from_secs(1)).await;
            });
        }
        loop {
            tokio::select! {
                _ = terminate.recv() => break,
                _ = interrupt.recv() => break,
                _ = hang_up.recv() => drop(Box::pin(running.reload(self)).await),
                Some(answer) = asked.recv() => drop(answer.send(Box::pin(running.reload(self)).await)),
            }
        }
        tracing::info!("stopping");
        if let Some(service) = running.service.take() {
            service.stop().await;
        }
        tasks.shutdown(Duration::from_secs(1)).await;
        Ok(())
    }
}

/// Reads the certificates of a server.
pub(crate) fn server_tls(
    section: &'static str,
    config: Option<&ServerTlsConfig>,
) -> Result<Option<ServerTls>, String> {
    let config = config.cloned().unwrap_or_default();
    ServerTls::load(section, &config, &TlsPolicy::default()).map_err(|e| e.to_string())
}

/// The configuration that runs now.
struct Running {
    host: Host,
    pages: Arc<Pages>,
    /// The text of the configuration's file.
    text: String,
    service: Option<Service>,
    /// Each stage shows what it does.
    inspects: bool,
}

impl Running {
    async fn start(&mut self, config: Config, clients: Clients) -> Result<(), String> {
        let shown = config.to_yaml();
        let mode = Mode { inspects: self.inspects, ..Mode::default() };
        let plan = Plan::new(config, clients, &self.host.metrics, mode)?;
        // Two services must not read the same files.
        if let Some(before) = self.service.take() {
            before.stop().await;
        }
        let service = Box::pin(plan.start(&self.host)).await?;
        *self.pages.shown.lock() =
            Shown { config: shown, boards: service.boards.clone(), has_servers: service.has_servers };
        self.service = Some(service);
        Ok(())
    }

    /// Loads the configuration again. If it cannot be used, the old one stays.
    async fn reload(&mut self, program: &Program) -> Result<(), String> {
        let result = Box::pin(self.try_reload(program)).await;
        match &result {
            Ok(()) => {
                self.host.metrics.reloads.inc();
                tracing::info!("the configuration was loaded again");
            }
            Err(error) => {
                self.host.metrics.reloads_failed.inc();
                tracing::error!(error, "the configuration was not loaded again");
            }
        }
        result
    }

    async fn try_reload(&mut self, program: &Program) -> Result<(), String> {
        let (config, text) = program.load()?;
        if text == self.text {
            return Err("config has not changed".into());
        }
        config.check()?;
        let clients = match program.arguments.dry_run {
            true => Clients::printing(&config.clients)?,
            false => Clients::new(&config.clients, &self.host.metrics.clients)?,
        };
        Box::pin(self.start(config, clients)).await?;
        self.text = text;
        Ok(())
    }
}
