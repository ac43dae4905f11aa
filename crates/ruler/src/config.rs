//! Settings of the ruler. The names are Loki's where Loki has them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::relabel::{RelabelConfig, Relabeling};
use skald_push::settings::{Authorization, BasicAuth, OAuth2, Secret, TlsConfig};
use url::Url;

/// `ruler`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// Serves the paths for rules and alerts.
    pub enable_api: bool,
    /// The beginning of the names of groups in metrics. Loki keeps files there; Skald does not.
    pub rule_path: PathBuf,
    /// The time between evaluations of groups that do not name one.
    #[serde(with = "skald_runtime::units::duration")]
    pub evaluation_interval: Duration,
    /// The time between looks for changed rules. Changes through the API count at once.
    #[serde(with = "skald_runtime::units::duration")]
    pub poll_interval: Duration,
    /// Most queries of rules at a time. More evaluates many groups in less time, and takes more from other queries.
    pub max_concurrent: usize,
    /// The longest time for which missed evaluations are made up, after a restart for example. Older ones are left out.
    #[serde(with = "skald_runtime::units::duration")]
    pub for_outage_tolerance: Duration,
    /// An alerting rule that is new, and whose `for` is at least this long, looks back: the time for which there was a result
    /// already counts.
    #[serde(with = "skald_runtime::units::duration")]
    pub for_grace_period: Duration,
    /// The least time between two posts of the same alert.
    #[serde(with = "skald_runtime::units::duration")]
    pub resend_delay: Duration,
    /// Only rules of these tenants are evaluated, separated by commas; empty means all.
    pub enabled_tenants: String,
    /// Rules of these tenants are not evaluated.
    pub disabled_tenants: String,
    /// The address of Grafana, or of Skald itself, for links in alerts.
    pub external_url: String,
    /// The data source in Grafana that links open.
    pub datasource_uid: String,
    /// Labels that alerts get when they are sent, unless they have them.
    pub external_labels: BTreeMap<String, String>,
    /// Adds so many of the newest lines behind an alert as its annotation `lines`; 0 adds none.
    pub alert_lines: usize,
    /// The receivers of alerts.
    #[serde(flatten)]
    pub alertmanager: AlertmanagerConfig,
    /// Rules in objects of Kubernetes.
    pub kubernetes: KubernetesConfig,
    /// The log on disk through which series go to their receivers.
    pub wal: LogConfig,
    /// The receivers of series.
    pub remote_write: RemoteWriteConfig,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            enable_api: true,
            rule_path: "/rules".into(),
            evaluation_interval: Duration::from_secs(60),
            poll_interval: Duration::from_secs(60),
            max_concurrent: 8,
            for_outage_tolerance: Duration::from_secs(3600),
            for_grace_period: Duration::from_secs(600),
            resend_delay: Duration::from_secs(60),
            enabled_tenants: String::new(),
            disabled_tenants: String::new(),
            external_url: String::new(),
            datasource_uid: String::new(),
            external_labels: BTreeMap::new(),
            alert_lines: 0,
            alertmanager: AlertmanagerConfig::default(),
            kubernetes: KubernetesConfig::default(),
            wal: LogConfig::default(),
            remote_write: RemoteWriteConfig::default(),
        }
    }
}

impl Config {
    /// Checks what types do not express, without looking at files.
    ///
    /// # Errors
    /// Names the setting that is wrong.
    pub fn validate(&self) -> Result<(), String> {
        let wrong = |key: &str, error: &dyn std::fmt::Display| Err(format!("ruler.{key}: {error}"));
        if self.evaluation_interval.is_zero() || self.poll_interval.is_zero() {
            return Err("ruler.evaluation_interval and ruler.poll_interval must be longer than 0".into());
        }
        if self.max_concurrent == 0 {
            return Err("ruler.max_concurrent is 0; no rule could be evaluated".into());
        }
        if let Err(error) = Relabeling::compile(&self.alertmanager.alert_relabel_configs) {
            return wrong("alert_relabel_configs", &error);
        }
        for url in self.alertmanager.alertmanager_url.split(',').map(str::trim).filter(|url| !url.is_empty())
        {
            if let Err(error) = Url::parse(url) {
                return wrong("alertmanager_url", &error);
            }
        }
        for (name, client) in &self.remote_write.clients {
            let key = format!("remote_write.clients.{name}");
            if let Err(error) = Url::parse(&client.url) {
                return wrong(&format!("{key}.url"), &error);
            }
            if let Err(error) = Relabeling::compile(&client.write_relabel_configs) {
                return wrong(&format!("{key}.write_relabel_configs"), &error);
            }
        }
        Ok(())
    }
}

/// The receivers of alerts: keys of `ruler`, and of a tenant's `ruler_alertmanager_config`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertmanagerConfig {
    /// The addresses, separated by commas. Each gets every alert, at its path and `/api/v2/alerts`.
    pub alertmanager_url: String,
    /// Sends to every host that DNS gives for the name in an address, not only to one. For a name like `_http._tcp.alertmanager`
    /// these are the hosts and ports of a service (SRV).
    pub enable_alertmanager_discovery: bool,
    /// The time between questions to DNS.
    #[serde(with = "skald_runtime::units::duration")]
    pub alertmanager_refresh_interval: Duration,
    /// Rules by which alerts are changed or dropped when they are sent.
    pub alert_relabel_configs: Vec<RelabelConfig>,
    /// Most alerts that wait for a receiver. Of more the oldest are dropped.
    pub notification_queue_capacity: usize,
    /// The longest time for a post.
    #[serde(with = "skald_runtime::units::duration")]
    pub notification_timeout: Duration,
    /// Certificates and credentials for the receivers.
    pub alertmanager_client: AlertmanagerClient,
}

impl Default for AlertmanagerConfig {
    fn default() -> Self {
        Self {
            alertmanager_url: String::new(),
            enable_alertmanager_discovery: false,
            alertmanager_refresh_interval: Duration::from_secs(60),
            alert_relabel_configs: Vec::new(),
            notification_queue_capacity: 10_000,
            notification_timeout: Duration::from_secs(10),
            alertmanager_client: AlertmanagerClient::default(),
        }
    }
}

/// `ruler.alertmanager_client`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertmanagerClient {
    /// A file with the certificate that the ruler shows.
    pub tls_cert_path: PathBuf,
    /// A file with the key of the certificate.
    pub tls_key_path: PathBuf,
    /// A file with the authorities that the ruler trusts. Without it those of the system count.
    pub tls_ca_path: PathBuf,
    /// The name that the certificate of a receiver must have. Without it it must have the name in the address.
    pub tls_server_name: String,
    /// Accepts any certificate.
    pub tls_insecure_skip_verify: bool,
    /// The user, unless the address has one.
    pub basic_auth_username: String,
    /// The password of the user.
    pub basic_auth_password: Secret,
    /// The first word of the header `Authorization`, if there is no user.
    #[serde(rename = "type")]
    pub kind: String,
    /// The rest of the header.
    pub credentials: Secret,
    /// A file with the rest of the header.
    pub credentials_file: PathBuf,
}

/// `ruler.kubernetes`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct KubernetesConfig {
    /// Takes rules from the objects `PrometheusRule`, `AlertingRule` and `RecordingRule` of the cluster.
    pub enabled: bool,
    /// A selector for the labels of the objects. If it is empty, all objects count.
    pub rule_selector: String,
    /// The tenant of objects that do not name one; without it, the tenant of servers without tenants.
    pub tenant: String,
    /// A file that says where the API server is. Without it the ruler uses what each pod has.
    pub kubeconfig: PathBuf,
}

impl Default for KubernetesConfig {
    fn default() -> Self {
        Self {
            enabled: false,
            rule_selector: String::new(),
            tenant: String::new(),
            kubeconfig: PathBuf::new(),
        }
    }
}

/// `ruler.wal`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogConfig {
    /// The directory of the log. If it is empty, it is `ruler-wal` below `common.path_prefix`.
    pub dir: PathBuf,
    /// The longest time for which samples wait for a receiver. Older ones are dropped.
    #[serde(with = "skald_runtime::units::duration")]
    pub max_age: Duration,
    /// Most bytes of samples of a tenant that wait. Of more the oldest are dropped.
    #[serde(with = "skald_runtime::units::bytes")]
    pub max_size: u64,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { dir: PathBuf::new(), max_age: Duration::from_secs(4 * 3600), max_size: 256 << 20 }
    }
}

/// `ruler.remote_write`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RemoteWriteConfig {
    /// Writes the series of rules.
    pub enabled: bool,
    /// The receivers by names of your choice. Each gets every series.
    pub clients: BTreeMap<String, WriteClientConfig>,
    /// Names the tenant in the header `X-Scope-OrgID`.
    pub add_org_id_header: bool,
}

impl Default for RemoteWriteConfig {
    fn default() -> Self {
        Self { enabled: false, clients: BTreeMap::new(), add_org_id_header: true }
    }
}

/// A receiver of series, with the keys of Prometheus' `remote_write`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WriteClientConfig {
    /// The address.
    pub url: String,
    /// The name in metrics; without it, that of the entry.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The longest time for a request.
    #[serde(with = "skald_runtime::units::duration")]
    pub remote_timeout: Duration,
    /// Headers of every request.
    pub headers: BTreeMap<String, String>,
    /// Rules by which series are changed or dropped.
    pub write_relabel_configs: Vec<RelabelConfig>,
    /// A user and a password.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub basic_auth: Option<BasicAuth>,
    /// Other credentials.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authorization: Option<Authorization>,
    /// Tokens that a server gives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oauth2: Option<OAuth2>,
    /// Certificates.
    #[serde(skip_serializing_if = "TlsConfig::is_default")]
    pub tls_config: TlsConfig,
    /// The proxy for the requests.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub proxy_url: String,
    /// Without effect: redirects are followed.
    pub follow_redirects: bool,
    /// Without effect: HTTP/2 is used where the receiver has it.
    pub enable_http2: bool,
    /// The size of requests, and the pauses between tries.
    pub queue_config: QueueConfig,
}

impl Default for WriteClientConfig {
    fn default() -> Self {
        Self {
            url: String::new(),
            name: String::new(),
            remote_timeout: Duration::from_secs(30),
            headers: BTreeMap::new(),
            write_relabel_configs: Vec::new(),
            basic_auth: None,
            authorization: None,
            oauth2: None,
            tls_config: TlsConfig::default(),
            proxy_url: String::new(),
            follow_redirects: true,
            enable_http2: true,
            queue_config: QueueConfig::default(),
        }
    }
}

/// `queue_config` of a receiver of series.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct QueueConfig {
    /// Most samples of a request.
    pub max_samples_per_send: usize,
    /// The longest time for which samples wait for others.
    #[serde(with = "skald_runtime::units::duration")]
    pub batch_send_deadline: Duration,
    /// The first pause before a request is repeated.
    #[serde(with = "skald_runtime::units::duration")]
    pub min_backoff: Duration,
    /// The longest pause.
    #[serde(with = "skald_runtime::units::duration")]
    pub max_backoff: Duration,
    /// Repeats requests that the receiver refuses with 429. Without it they are dropped, as by Loki.
    pub retry_on_http_429: bool,
    /// Without effect: samples wait on disk.
    pub capacity: usize,
    /// Without effect: one request at a time keeps the order.
    pub min_shards: usize,
    /// Without effect: one request at a time keeps the order.
    pub max_shards: usize,
}

impl Default for QueueConfig {
    fn default() -> Self {
        Self {
            max_samples_per_send: 2000,
            batch_send_deadline: Duration::from_secs(5),
            min_backoff: Duration::from_millis(30),
            max_backoff: Duration::from_secs(5),
            retry_on_http_429: false,
            capacity: 10_000,
            min_shards: 1,
            max_shards: 50,
        }
    }
}
