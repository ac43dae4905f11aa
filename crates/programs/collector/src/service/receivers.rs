//! Starts a job's sources other than files: the push, syslog and GELF servers, and the journal, Docker and
//! Kubernetes event readers.

use std::future::Future;

use anyhow::{Context as _, Result};
use skald_runtime::CancellationToken;
use skald_runtime::http::{ConnectionLimits, Server};

use super::{ProcessContext, Service};
use crate::config::{DockerDiscovery, Gelf, Journal, KubernetesEvents, PushApi, ScrapeConfig, Syslog};
use crate::listeners::{SERVER_SHUTDOWN_TIMEOUT, load_server_tls};
use crate::sources::SourceContext;
use crate::sources::docker::DockerSource;
use crate::sources::gelf::GelfServer;
use crate::sources::journal::JournalSource;
use crate::sources::kubernetes_events::EventSource;
use crate::sources::push::PushServer;
use crate::sources::syslog::{Socket, SyslogServer};

/// State shared by the receivers of one job.
pub(super) struct Receivers<'s> {
    pub(super) service: &'s Service,
    pub(super) process: &'s ProcessContext,
    pub(super) job_name: &'s str,
    pub(super) context: SourceContext,
}

impl Receivers<'_> {
    /// Starts every receiver that `scrape` configures.
    pub(super) async fn start(self, scrape: ScrapeConfig) -> Result<()> {
        if let Some(api) = scrape.loki_push_api {
            self.start_push(api).await?;
        }
        if let Some(syslog) = scrape.syslog {
            self.start_syslog(syslog).await?;
        }
        if let Some(config) = scrape.gelf {
            self.start_gelf(config).await?;
        }

        if let Some(config) = scrape.journal {
            self.start_journal(config);
        }
        for (index, config) in scrape.docker_sd_configs.into_iter().enumerate() {
            self.start_docker(index, config)?;
        }
        if let Some(config) = scrape.kubernetes_events {
            self.start_kubernetes_events(config)?;
        }
        Ok(())
    }

    async fn start_push(&self, api: PushApi) -> Result<()> {
        let address = api.server.http_listen_address.clone();
        let port = api.server.http_listen_port;
        let server = Server::bind("http", &address, port, "loki_push_api.server.http_listen_port").await;
        let tls = load_server_tls(
            "loki_push_api.server.http_tls_config",
            api.server.http_tls_config.as_ref(),
            api.server.tls_min_version,
        );
        let server = server.with_context(|| self.job())?.with_tls(tls?);

        let router = PushServer { config: api, context: self.context.clone() }.router();
        let metrics = self.process.server_metrics.clone();
        self.spawn("push server", move |stop| async move {
            server.serve(router, ConnectionLimits::default(), metrics, stop, SERVER_SHUTDOWN_TIMEOUT).await;
        });
        Ok(())
    }

    async fn start_syslog(&self, config: Syslog) -> Result<()> {
        let socket = Socket::bind(&config).await.with_context(|| self.job())?;
        let server = SyslogServer::new(config, self.context.clone());
        self.spawn("syslog server", move |stop| server.serve(socket, stop));
        Ok(())
    }

    async fn start_gelf(&self, config: Gelf) -> Result<()> {
        let server = GelfServer { config, context: self.context.clone() };
        let socket = server.bind().await.with_context(|| self.job())?;

        self.spawn("gelf server", move |stop| server.serve(socket, stop));
        Ok(())
    }

    fn start_journal(&self, config: Journal) {
        let journal = JournalSource::new(self.job_name, config, self.context.clone());
        let outbox = self.context.outbox.clone();
        self.spawn("journal", move |stop| journal.run(outbox, stop));
    }

    fn start_docker(&self, index: usize, config: DockerDiscovery) -> Result<()> {
        let name = format!("{}-{index}", self.job_name);
        let docker = DockerSource::new(&name, config, self.context.clone()).with_context(|| self.job())?;
        self.spawn("containers", move |stop| docker.run(stop));
        Ok(())
    }

    fn start_kubernetes_events(&self, config: KubernetesEvents) -> Result<()> {
        let node = self.process.host_name.clone();
        let events = EventSource::new(self.job_name, config, node, self.context.clone());
        let events = events.context("kubernetes_events").with_context(|| self.job())?;
        self.spawn("events", move |stop| events.run(stop));
        Ok(())
    }

    fn spawn<F, Fut>(&self, kind: &str, task: F)
    where
        F: FnOnce(CancellationToken) -> Fut,
        Fut: Future<Output = ()> + Send + 'static,
    {
        self.service.tasks.spawn(format!("{kind} for {}", self.job_name), task);
    }

    /// Names the job in an error message.
    fn job(&self) -> String {
        format!("job {:?}", self.job_name)
    }
}
