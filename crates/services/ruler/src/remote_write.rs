//! Prometheus remote write for the samples that rules produce.
//!
//! Samples are appended to a per-tenant WAL, which each remote write client reads from its own position. An
//! endpoint outage or a ruler restart loses no samples as long as the WAL stays within its age and size
//! limits.

mod backfill;
mod client;
mod failures;
mod proto;
mod wal;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use prost::Message as _;
use skald_model::{TenantId, TenantLimits, Timestamp};
use skald_rpc::health::Condition;
use skald_runtime::{CancellationToken, Clock, KeyedLogThrottle, LogThrottle, Tasks, sanitize_file_name};

use crate::config::{RemoteWriteConfig, WalConfig, WriteClientConfig};
use crate::memory::Budget;
use crate::metrics::WriteMetrics;
use crate::query_client::Sample;
use crate::schedule::MILLISECOND;
pub use backfill::BackfillWriter;
use client::WriteClient;
use failures::Failures;
use proto::{TimeSeries, WriteRequest};
use wal::Wal;

/// How often obsolete WAL segments are deleted.
const TRUNCATE_INTERVAL: Duration = Duration::from_secs(60);

/// The size at which samples are split into WAL records, because a client decodes whole records.
const RECORD_BYTES: usize = 128 << 10;

const NO_DESTINATION: &str =
    "discarding the samples of a recording rule; set ruler.remote_write.enabled and add a client";

/// Appends samples to each tenant's WAL and manages the tenant's remote write clients.
pub(crate) struct RemoteWriter {
    wal_config: WalConfig,
    config: RemoteWriteConfig,
    limits: Arc<dyn TenantLimits>,
    tasks: Tasks,
    metrics: WriteMetrics,
    memory: Budget,
    tenants: Mutex<HashMap<TenantId, Arc<TenantWriter>>>,
    failures: Arc<Failures>,
    error_throttle: LogThrottle,
    discard_throttle: KeyedLogThrottle,
}

/// One tenant's WAL and remote write clients.
struct TenantWriter {
    wal: Arc<Wal>,
    clients: Vec<Arc<WriteClient>>,
    /// Why the other clients could not be created, by name.
    invalid_clients: BTreeMap<String, String>,
    /// The configuration that `clients` was built from.
    configs: ClientConfigs,
    stop: CancellationToken,
}

type ClientConfigs = BTreeMap<String, WriteClientConfig>;

impl RemoteWriter {
    pub(crate) fn new(
        wal_config: &WalConfig,
        config: &RemoteWriteConfig,
        clock: Arc<dyn Clock>,
        limits: Arc<dyn TenantLimits>,
        tasks: Tasks,
        metrics: WriteMetrics,
        memory: Budget,
    ) -> Arc<Self> {
        Arc::new(Self {
            wal_config: wal_config.clone(),
            config: config.clone(),
            limits,
            tasks,
            metrics,
            memory,
            tenants: Mutex::default(),
            failures: Failures::new(clock),
            error_throttle: LogThrottle::default(),
            discard_throttle: KeyedLogThrottle::default(),
        })
    }

    /// Resumes sending from WALs left by a previous process, and starts periodic WAL truncation.
    pub(crate) fn start(self: &Arc<Self>) {
        let entries = std::fs::read_dir(&self.wal_config.dir).into_iter().flatten().flatten();
        for tenant in entries.filter_map(|entry| TenantId::new(entry.file_name().to_str()?).ok()) {
            self.tenant_writer(&tenant);
        }

        let writer = self.clone();
        self.tasks.spawn_every("ruler-wal-truncate", TRUNCATE_INTERVAL, move || {
            let writer = writer.clone();
            async move {
                // After a panic, the next run tries again.
                let _ = skald_runtime::blocking(move || writer.truncate_wals()).await;
            }
        });
    }

    /// Appends samples with timestamp `time` and syncs them to disk. On I/O errors, logs and drops them.
    pub(crate) async fn append(self: &Arc<Self>, tenant: &TenantId, samples: Vec<Sample>, time: Timestamp) {
        let writer = self.clone();
        let tenant_id = tenant.clone();
        let result =
            skald_runtime::blocking(move || writer.append_blocking(&tenant_id, &samples, time)).await;

        match result {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                self.failures.wal(tenant).fail(&error);
                if let Some(repeats) = self.error_throttle.record() {
                    tracing::error!(%tenant, %error, repeats, "failed to append to ruler WAL, dropping samples");
                }
            }
            Err(error) => tracing::error!(%tenant, %error, "ruler WAL append task failed, dropping samples"),
        }
    }

    /// Returns a condition for each client whose last request has failed, and for each WAL that cannot be written.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        self.failures.conditions()
    }

    /// Reports a failure if the samples of the recording rule `rule` have nowhere to go.
    pub(crate) fn check_destination(&self, tenant: &TenantId, rule: &str) {
        let limits = self.limits.for_tenant(tenant);
        let has_clients = !self.config.clients.is_empty() || !limits.ruler_remote_write_config.is_empty();
        let is_sent = self.config.enabled && has_clients;
        let destination = self.failures.destination(tenant);
        if is_sent || limits.ruler_remote_write_disabled {
            destination.succeed();
            return;
        }

        destination.fail(&NO_DESTINATION);
        if self.discard_throttle.record(tenant).is_some() {
            tracing::warn!(%tenant, rule, "{NO_DESTINATION}");
        }
    }

    fn append_blocking(&self, tenant: &TenantId, samples: &[Sample], time: Timestamp) -> io::Result<()> {
        let Some(writer) = self.tenant_writer(tenant) else { return Ok(()) };
        for (name, error) in &writer.invalid_clients {
            self.failures.client(tenant, name).fail(error);
        }
        let time_ms = time.div_euclid(MILLISECOND);

        let mut record = vec![];
        for (index, sample) in samples.iter().enumerate() {
            // Concatenated protobuf messages decode as one message that has all their series.
            let series = vec![TimeSeries::new(&sample.labels, time_ms, sample.value)];
            record.extend(WriteRequest { series }.encode_to_vec());
            if record.len() >= RECORD_BYTES || index + 1 == samples.len() {
                writer.wal.append(&std::mem::take(&mut record))?;
            }
        }

        self.failures.wal(tenant).succeed();
        self.metrics.appended.with_label_values(&[tenant.as_str()]).inc_by(samples.len() as u64);
        Ok(())
    }

    /// Stops the tenant's clients, and deletes its WAL with the samples that they have not sent.
    pub(crate) async fn erase(&self, tenant: &TenantId) -> io::Result<()> {
        if let Some(writer) = self.tenants.lock().remove(tenant) {
            writer.stop.cancel();
        }
        self.failures.clear(tenant);

        let directory = self.wal_config.dir.join(tenant.as_str());
        match skald_runtime::blocking(|| std::fs::remove_dir_all(directory))
            .await
            .map_err(io::Error::other)?
        {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Updates the tenant's active series gauge.
    pub(crate) fn set_active_series(&self, tenant: &TenantId, series: usize) {
        if self.tenants.lock().contains_key(tenant) {
            self.metrics.series.with_label_values(&[tenant.as_str()]).set(series as i64);
        }
    }

    /// Returns the tenant's writer, restarting its clients if their configuration has changed. Returns `None`
    /// if the tenant has no clients or its WAL cannot be opened.
    fn tenant_writer(&self, tenant: &TenantId) -> Option<Arc<TenantWriter>> {
        let configs = self.client_configs(tenant);
        let mut tenants = self.tenants.lock();
        if let Some(existing) = tenants.get(tenant).filter(|existing| existing.configs == configs) {
            return Some(existing.clone());
        }

        let mut wal = None;
        if let Some(old) = tenants.remove(tenant) {
            old.stop.cancel();
            self.failures.clear(tenant);
            self.metrics.ready.with_label_values(&[tenant.as_str()]).set(0);
            wal = Some(old.wal.clone());
        }
        if configs.is_empty() {
            return None;
        }

        let directory = self.wal_config.dir.join(tenant.as_str());
        let wal = wal.or_else(|| self.open_wal(tenant, &directory));
        self.metrics.ready.with_label_values(&[tenant.as_str()]).set(i64::from(wal.is_some()));

        let writer = Arc::new(self.start_clients(tenant, wal?, configs, &directory));
        tenants.insert(tenant.clone(), writer.clone());
        Some(writer)
    }

    fn open_wal(&self, tenant: &TenantId, directory: &Path) -> Option<Arc<Wal>> {
        match Wal::open(directory) {
            Ok(wal) => Some(Arc::new(wal)),
            Err(error) => {
                tracing::error!(%tenant, directory = %directory.display(), %error, "failed to open ruler WAL");
                self.failures.wal(tenant).fail(&error);
                None
            }
        }
    }

    /// Spawns one task per remote write client.
    fn start_clients(
        &self,
        tenant: &TenantId,
        wal: Arc<Wal>,
        configs: ClientConfigs,
        directory: &Path,
    ) -> TenantWriter {
        let stop = CancellationToken::new();
        let mut clients = vec![];
        let mut invalid_clients = BTreeMap::new();
        for (name, config) in &configs {
            let position_file = directory.join(format!("{}.position", sanitize_file_name(name)));
            let add_org_id = self.config.add_org_id_header;
            let step = self.failures.client(tenant, name);
            match WriteClient::new(
                name,
                config,
                tenant.as_str(),
                add_org_id,
                position_file,
                step,
                &self.metrics,
            ) {
                Ok(client) => clients.push(Arc::new(client)),
                Err(error) => {
                    let error = error.to_string();
                    tracing::error!(%tenant, client = name, error, "failed to create remote write client");
                    invalid_clients.insert(name.clone(), error);
                }
            }
        }

        for client in &clients {
            let client = client.clone();
            let wal = wal.clone();
            let stop = stop.clone();
            let memory = self.memory.account("outgoing samples");
            self.tasks.spawn(format!("ruler-write {tenant}"), move |shutdown| async move {
                tokio::select! {
                    biased;
                    () = shutdown.cancelled() => {}
                    () = stop.cancelled() => {}
                    () = client.run(wal, memory) => {}
                }
            });
        }
        TenantWriter { wal, clients, invalid_clients, configs, stop }
    }

    /// Returns the global client configurations with the tenant's overrides applied.
    fn client_configs(&self, tenant: &TenantId) -> ClientConfigs {
        let limits = self.limits.for_tenant(tenant);
        if !self.config.enabled || limits.ruler_remote_write_disabled {
            return ClientConfigs::new();
        }

        let clients =
            crate::overrides::remote_write(self.config.clients.clone(), &limits.ruler_remote_write_config);
        clients.unwrap_or_else(|error| {
            tracing::error!(%tenant, %error, "ignoring invalid ruler_remote_write_config");
            self.config.clients.clone()
        })
    }

    fn truncate_wals(&self) {
        let tenants = self.tenants.lock().clone();
        #[expect(clippy::disallowed_methods, reason = "compared with file modification times")]
        let now = SystemTime::now();
        for (tenant, writer) in tenants {
            self.truncate_wal(&tenant, &writer, now);
        }
    }

    /// Deletes obsolete segments, and counts their unsent samples as dropped by the slowest clients.
    fn truncate_wal(&self, tenant: &TenantId, writer: &TenantWriter, now: SystemTime) {
        let WalConfig { max_age, max_size, .. } = self.wal_config;
        let min_position = writer.clients.iter().map(|client| client.position()).min().unwrap_or_default();

        let mut samples = 0;
        let result = writer.wal.truncate(min_position, now, max_age, max_size, |record| {
            samples += WriteRequest::decode(&record[..]).map_or(0, |request| request.series.len());
        });
        match result {
            Ok(size) => self.metrics.disk_size.with_label_values(&[tenant.as_str()]).set(size as i64),
            Err(error) => tracing::warn!(%tenant, %error, "failed to truncate ruler WAL"),
        }

        if samples > 0 {
            tracing::error!(%tenant, samples, "ruler WAL exceeded max_age or max_size, dropped unsent samples");
            for client in writer.clients.iter().filter(|client| client.position() <= min_position) {
                client.record_dropped(samples);
            }
        }
    }
}
