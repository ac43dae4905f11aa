//! Process lifecycle: argument handling, configuration loading and reloading, signals and exit codes.
//!
//! The futures that start a service hold whole configurations. They are wrapped in `Box::pin` so that their
//! size does not add up in every caller.
//!
//! Errors are only printed, with their contexts (`{:#}`). Their messages follow Promtail.

use std::collections::BTreeMap;
use std::fs;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use prometheus::Registry;
use skald_config::expand::{Dialect, Expanded, expand};
use skald_runtime::http::{ConnectionLimits, Server, ServerMetrics};
use skald_runtime::telemetry::{Format, LogConfig, Telemetry, TracingConfig};
use skald_runtime::{CancellationToken, Tasks};
use skald_scraper::Pipeline;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::cli::{Arguments, usage};
use crate::clients::Clients;
use crate::config::{Config, ServerConfig, explain_foreign_file, unexpanded_warnings};
use crate::http_server::{ActiveConfig, ReloadRequest, StatusPages, router};
use crate::listeners::{SERVER_SHUTDOWN_TIMEOUT, load_server_tls};
use crate::metrics::Metrics;
use crate::service::{ProcessContext, RunOptions, Service, ServicePlan};

/// Short, because some blocking tasks never return, such as a read of standard input.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

/// Looks up an environment variable by name. Returns `None` if it is not set.
pub type EnvLookup = fn(&str) -> Option<String>;

/// Runs the collector until it receives `SIGTERM` or `SIGINT` or, with `-stdin`, until the input ends.
///
/// `arguments` are the command-line arguments without the binary name. The function blocks and starts its own
/// Tokio runtime. The exit code is 0 on success, 2 for invalid arguments, and 1 for other errors.
#[expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "command output, on the same streams as Promtail"
)]
pub fn run(arguments: impl IntoIterator<Item = String>, environment: EnvLookup) -> ExitCode {
    let arguments = match Arguments::parse(arguments) {
        Ok(arguments) => arguments,
        Err(error) => {
            eprintln!("{error:#}\n{}", usage());
            return ExitCode::from(2);
        }
    };

    if arguments.help {
        println!("{}", usage());
        return ExitCode::SUCCESS;
    }
    if arguments.version {
        println!("skald-collector, {}", skald_build_info::DESCRIPTION);
        return ExitCode::SUCCESS;
    }

    App { arguments, environment }.run()
}

/// Validates the clients and pipelines, which a normal start does while it creates them.
fn validate_components(config: &Config) -> Result<()> {
    for client in &config.clients {
        client.validate()?;
    }

    let metrics = Metrics::new()?;
    let inspect = false;
    for scrape in &config.scrape_configs {
        Pipeline::compile(&scrape.pipeline_stages, &metrics.jobs, inspect)
            .with_context(|| format!("pipeline_stages of job {:?}", scrape.job_name))?;
    }
    Ok(())
}

struct App {
    arguments: Arguments,
    environment: EnvLookup,
}

struct LoadedConfig {
    config: Config,
    /// The raw text of the file, by which a reload detects changes.
    text: String,
}

impl App {
    #[expect(clippy::print_stdout, clippy::print_stderr, reason = "the same streams as Promtail")]
    fn run(&self) -> ExitCode {
        let loaded = match self.load_config() {
            Ok(loaded) => loaded,
            Err(error) => {
                println!("{error:#}");
                return ExitCode::FAILURE;
            }
        };
        if self.arguments.print_config {
            eprintln!("---\n# Loki Config\n{}", loaded.config.to_yaml());
        }

        if let Err(error) = self.validate(&loaded.config) {
            println!("Unable to parse config: {}: {error:#}", self.arguments.config_files.join(","));
            return ExitCode::FAILURE;
        }
        if self.arguments.check_syntax {
            println!("Valid config file! No syntax issues found");
            return ExitCode::SUCCESS;
        }

        if let Err(error) = self.serve_blocking(loaded) {
            eprintln!("error creating promtail: {error:#}");
            return ExitCode::FAILURE;
        }
        ExitCode::SUCCESS
    }

    /// Loads the first configuration file that exists.
    fn load_config(&self) -> Result<LoadedConfig> {
        let files = &self.arguments.config_files;
        let Some(file) = files.iter().find(|file| fs::metadata(file).is_ok()) else {
            bail!("{} does not exist, set config.file for custom config path", files.join(","));
        };
        self.read_config(file).with_context(|| format!("Unable to parse config: {file}"))
    }

    fn read_config(&self, file: &str) -> Result<LoadedConfig> {
        let config_text = fs::read_to_string(file)?;
        if let Some(explanation) = explain_foreign_file(&config_text) {
            bail!(explanation);
        }

        let (text, warnings) = if self.arguments.expand_env {
            let Expanded { text, warnings, .. } =
                expand(&config_text, Dialect::Collector, &self.environment)?;
            (text, warnings)
        } else {
            (config_text.clone(), unexpanded_warnings(&config_text))
        };
        // The log is not set up before the configuration is known, and a warning may explain the error that
        // follows.
        for warning in warnings {
            eprintln!("warning: {file}: {warning}");
        }

        let config = Config::parse(&text, &self.arguments.overrides)?;
        for warning in config.warnings() {
            eprintln!("warning: {file}: {warning}");
        }
        Ok(LoadedConfig { config, text: config_text })
    }

    fn validate(&self, config: &Config) -> Result<()> {
        config.validate()?;
        if self.arguments.check_syntax {
            validate_components(config)?;
        }
        Ok(())
    }

    fn serve_blocking(&self, loaded: LoadedConfig) -> Result<()> {
        // Every tailed file stays open.
        skald_runtime::fd_limit::raise_limit();
        let runtime = skald_runtime::threads::runtime(1)
            .and_then(|mut builder| builder.build())
            .context("failed to start the runtime")?;

        let result = runtime.block_on(self.serve(loaded));
        runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
        result
    }

    /// Runs until a shutdown signal arrives or standard input ends.
    async fn serve(&self, loaded: LoadedConfig) -> Result<()> {
        let config = &loaded.config;
        let registry = Registry::new();
        let format = if config.server.log_format == "json" { Format::Json } else { Format::Logfmt };
        let log = LogConfig { level: config.server.log_level.clone(), format };
        let _telemetry = Telemetry::start(&log, &TracingConfig::default(), &registry)?;
        if let Some(notice) = skald_build_info::OPTIMIZATION_NOTICE {
            tracing::info!("{notice}");
        }
        if self.arguments.log_config {
            // Log the lines in reverse, so that they read in order in a viewer that shows the newest first.
            for line in config.to_yaml().lines().rev() {
                tracing::info!(line, "configuration");
            }
        }

        let metrics = Metrics::new()?;
        let clients = self.build_clients(config, &metrics)?;
        let host_name = skald_runtime::host_name();
        if self.arguments.stdin || config.target_config.stdin {
            return Box::pin(self.serve_stdin(loaded.config, clients, &metrics, host_name)).await;
        }

        let server_metrics = ServerMetrics::new(&registry)?;
        // As in Promtail, `HOSTNAME` overrides the host name. In Kubernetes it is set to the node name.
        let name = (self.environment)("HOSTNAME").filter(|name| !name.is_empty()).unwrap_or(host_name);
        let process = ProcessContext { metrics, server_metrics, host_name: name };
        Box::pin(self.serve_jobs(loaded, clients, process)).await
    }

    fn build_clients(&self, config: &Config, metrics: &Metrics) -> Result<Clients> {
        if self.arguments.dry_run {
            Clients::dry_run(&config.clients)
        } else {
            Clients::new(&config.clients, &metrics.clients)
        }
    }

    /// Ships standard input through the pipeline of the first job.
    async fn serve_stdin(
        &self,
        mut config: Config,
        clients: Clients,
        metrics: &Metrics,
        host_name: String,
    ) -> Result<()> {
        config.scrape_configs.truncate(1);
        let options = RunOptions { keep_internal_labels: true, inspect: self.arguments.inspect };
        let labels = match config.scrape_configs.first() {
            Some(scrape) => scrape.static_configs.iter().flat_map(|group| group.labels.clone()).collect(),
            None => BTreeMap::from([("job".into(), "stdin".into()), ("hostname".into(), host_name)]),
        };

        let plan = ServicePlan::new(config, clients, metrics, options)?;
        Box::pin(plan.run_stdin(labels.into_iter().collect())).await
    }

    async fn serve_jobs(
        &self,
        loaded: LoadedConfig,
        clients: Clients,
        process: ProcessContext,
    ) -> Result<()> {
        let listen = |kind| signal(kind).context("failed to install signal handler");
        let mut terminate = listen(SignalKind::terminate())?;
        let mut interrupt = listen(SignalKind::interrupt())?;
        let mut hang_up = listen(SignalKind::hangup())?;

        let server = loaded.config.server.clone();
        let (reloads, mut reload_requests) = mpsc::channel::<ReloadRequest>(1);
        let pages = Arc::new(StatusPages::new(&server, process.metrics.clone(), reloads));
        let listener = bind_server(&server).await?;

        let config = loaded.config.clone();
        let mut supervisor = Supervisor { app: self, process, pages: pages.clone(), loaded, service: None };
        Box::pin(supervisor.start(config, clients)).await?;

        let tasks = Tasks::new();
        tasks
            .spawn_every("allocator", skald_allocator::PURGE_INTERVAL, || async { skald_allocator::purge() });
        if let Some(listener) = listener {
            let routes = router(&pages, &server);
            let metrics = supervisor.process.server_metrics.clone();
            tracing::info!(address = %listener.address(), "server listening");
            tasks.spawn("http server", move |stop: CancellationToken| async move {
                let limits = ConnectionLimits::default();
                listener.serve(routes, limits, metrics, stop, SERVER_SHUTDOWN_TIMEOUT).await;
            });
        }

        loop {
            // `SIGHUP` and an HTTP request both trigger a reload. Only the request has a channel for the
            // result.
            let reply = tokio::select! {
                _ = terminate.recv() => break,
                _ = interrupt.recv() => break,
                _ = hang_up.recv() => None,
                Some(reply) = reload_requests.recv() => Some(reply),
            };
            let result = Box::pin(supervisor.reload()).await;
            if let Some(reply) = reply {
                // The client may have disconnected.
                let _ = reply.send(result);
            }
        }

        tracing::info!("stopping");
        if let Some(service) = supervisor.service.take() {
            service.stop().await;
        }
        tasks.shutdown(SERVER_SHUTDOWN_TIMEOUT).await;
        Ok(())
    }
}

/// Binds the collector's own HTTP server, unless it is disabled.
async fn bind_server(config: &ServerConfig) -> Result<Option<Server>> {
    if config.disable {
        return Ok(None);
    }

    let address = &config.http_listen_address;
    let server = Server::bind("http", address, config.http_listen_port, "server.http_listen_port").await?;
    let tls =
        load_server_tls("server.http_tls_config", config.http_tls_config.as_ref(), config.tls_min_version)?;
    Ok(Some(server.with_tls(tls)))
}

/// Owns the running [`Service`] and replaces it on a configuration reload.
struct Supervisor<'a> {
    app: &'a App,
    process: ProcessContext,
    pages: Arc<StatusPages>,
    /// The last configuration that started successfully.
    loaded: LoadedConfig,
    service: Option<Service>,
}

impl Supervisor<'_> {
    async fn start(&mut self, config: Config, clients: Clients) -> Result<()> {
        let yaml = config.to_yaml();
        let options = RunOptions { inspect: self.app.arguments.inspect, ..RunOptions::default() };
        let plan = ServicePlan::new(config, clients, &self.process.metrics, options)?;

        // Stop the old service first: two services must not tail the same files.
        if let Some(previous) = self.service.take() {
            previous.stop().await;
        }
        let service = Box::pin(plan.start(&self.process)).await?;

        let registries = service.registries.clone();
        let has_receivers = service.has_receivers;
        *self.pages.active_config.lock() = ActiveConfig { yaml, registries, has_receivers };
        self.service = Some(service);
        Ok(())
    }

    /// Reloads the configuration. If the new one is invalid or fails to start, the old one stays active.
    async fn reload(&mut self) -> Result<()> {
        let result = Box::pin(self.try_reload()).await;
        match &result {
            Ok(()) => {
                self.process.metrics.config.reloads.inc();
                tracing::info!("configuration reloaded");
            }
            Err(error) => {
                self.process.metrics.config.reload_failures.inc();
                tracing::error!(error = format!("{error:#}"), "failed to reload configuration");
            }
        }
        result
    }

    async fn try_reload(&mut self) -> Result<()> {
        let loaded = self.app.load_config()?;
        if loaded.text == self.loaded.text && self.service.is_some() {
            bail!("config has not changed");
        }

        loaded.config.validate()?;
        let clients = self.app.build_clients(&loaded.config, &self.process.metrics)?;
        if let Err(error) = Box::pin(self.start(loaded.config.clone(), clients)).await {
            // Some errors, such as a port in use, show only after the old service has stopped.
            if self.service.is_none()
                && let Err(restore) = Box::pin(self.restore()).await
            {
                bail!("{error:#}; failed to restore the previous configuration: {restore:#}");
            }
            return Err(error);
        }

        self.loaded = loaded;
        Ok(())
    }

    async fn restore(&mut self) -> Result<()> {
        let clients = self.app.build_clients(&self.loaded.config, &self.process.metrics)?;
        Box::pin(self.start(self.loaded.config.clone(), clients)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn restores_previous_config_if_new_one_fails_to_start() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().display();
        let file = dir.path().join("config.yaml");
        let write_config = |job: String| {
            let common = format!(
                "positions: {{filename: '{root}/positions.yaml'}}, clients: [{{url: 'http://127.0.0.1:1/push'}}]"
            );
            fs::write(&file, format!("{{{common}, scrape_configs: [{job}]}}")).unwrap();
        };
        write_config(format!(
            "{{job_name: old, static_configs: [{{labels: {{__path__: '{root}/*.log'}}}}]}}"
        ));
        let arguments = Arguments { config_files: vec![file.display().to_string()], ..Arguments::default() };
        let app = App { arguments, environment: |_| None };
        let loaded = app.load_config().unwrap();
        let config = loaded.config.clone();
        let metrics = Metrics::new().unwrap();
        let clients = app.build_clients(&config, &metrics).unwrap();
        let pages = Arc::new(StatusPages {
            active_config: parking_lot::Mutex::default(),
            metrics: metrics.clone(),
            reloads: mpsc::channel(1).0,
            prefix: String::new(),
            health_check_target: true,
        });
        let server_metrics = ServerMetrics::new(&Registry::new()).unwrap();
        let process = ProcessContext { metrics, server_metrics, host_name: "one".into() };
        let mut supervisor = Supervisor { app: &app, process, pages, loaded, service: None };
        Box::pin(supervisor.start(config, clients)).await.unwrap();

        let occupied = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = occupied.local_addr().unwrap().port();
        let server = format!("{{http_listen_address: 127.0.0.1, http_listen_port: {port}}}");
        write_config(format!("{{job_name: new, loki_push_api: {{server: {server}}}}}"));
        let error = Box::pin(supervisor.reload()).await.unwrap_err();
        assert!(error.to_string().starts_with(r#"job "new""#), "{error}");
        let service = supervisor.service.take().unwrap();
        assert_eq!(service.registries[0].0, "old");
        service.stop().await;
    }
}
