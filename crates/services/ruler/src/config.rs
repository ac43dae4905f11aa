//! Ruler configuration. Setting names follow Loki where an equivalent exists.

mod tenancy;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{anyhow, bail};
use serde::{Deserialize, Serialize};
use skald_http_client::settings::{Authorization, BasicAuth, OAuth2, TlsConfig, parse_url};
use skald_notifications::{ChannelConfig, DEFAULT_CHANNEL, validate_channels};
use skald_relabel::{RelabelConfig, Relabeling};
use skald_secret::{Secret, SecretUrl};

pub(crate) use self::tenancy::Tenancy;

skald_config::with_defaults! {
    /// The `ruler` section.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct Config {
        /// Enable the rule and alert endpoints.
        pub enable_api: bool = true,
        /// Prefix of rule group names in metrics, as in Loki. Skald stores no files there.
        pub rule_path: PathBuf = "/rules".into(),
        /// Evaluation interval of rule groups that do not set one.
        #[serde(with = "skald_config::units::duration")]
        pub evaluation_interval: Duration = Duration::from_secs(60),
        /// How often rule storage is polled for changes. Changes made through the API reach all rulers within seconds.
        #[serde(with = "skald_config::units::duration")]
        pub poll_interval: Duration = Duration::from_secs(60),
        /// Maximum concurrent rule queries. A higher value evaluates many groups faster, but leaves less capacity for other
        /// queries. A tenant with no running query may exceed it by one, up to twice the limit in total. Skald only.
        pub max_concurrent: usize = 8,
        /// Memory for the rule groups, alerts, recorded series and outgoing queues of all tenants; see [rule
        /// limits](limits.md#rules). Skald only.
        #[serde(with = "skald_config::units::bytes")]
        pub memory_budget: u64 = 256 << 20,
        /// How often the monitor looks for changes in the state of runs. `0s` turns it off.
        #[serde(with = "skald_config::units::duration")]
        pub run_monitor_interval: Duration = Duration::from_secs(10),
        /// Maximum age of missed evaluations that are backfilled, for example after a restart.
        #[serde(with = "skald_config::units::duration")]
        pub for_outage_tolerance: Duration = Duration::from_secs(3600),
        /// A new alerting rule whose `for` is at least this long is evaluated retroactively, so time during which its
        /// condition already held counts toward `for`.
        #[serde(with = "skald_config::units::duration")]
        pub for_grace_period: Duration = Duration::from_secs(600),
        /// Minimum interval before an alert is sent again.
        #[serde(with = "skald_config::units::duration")]
        pub resend_delay: Duration = Duration::from_secs(60),
        /// Comma-separated tenants whose rules are evaluated.
        ///
        /// Default: all.
        pub enabled_tenants: String = String::new(),
        /// Tenants whose rules are not evaluated.
        pub disabled_tenants: String = String::new(),
        /// URL of Grafana or Skald, used for links in alerts and in templates, without its user information, query and
        /// fragment. A URL with `@` after the host is ignored; write `%40`.
        pub external_url: SecretUrl = SecretUrl::default(),
        /// UID of the Grafana data source that these links open.
        pub datasource_uid: String = String::new(),
        /// Labels added to outgoing alerts, as `name: value`.
        pub external_labels: BTreeMap<String, String> = BTreeMap::new(),
        /// Number of the most recent matching lines attached to an alert as the annotation `lines`. Skald only.
        pub alert_lines: usize = 0,
        /// URL of a webhook, which becomes the [channel](alerting.md#channels) `default`. The flag
        /// `--notify-url` sets it. Skald only.
        pub notify_url: Secret = Secret::default(),
        /// Tell the channel `default` of each run that fails, diverges, stalls or is lost, without any rule. Skald only.
        pub notify_runs: bool = true,
        /// Further [channels](alerting.md#channels), as `name: {url: …}`. Skald only.
        pub channels: BTreeMap<String, ChannelConfig> = BTreeMap::new(),
        /// URL of Skald's web UI, for the links in the messages to channels. Skald only.
        ///
        /// Default: `external_url` unless `datasource_uid` is set, or else the ruler's own address.
        pub ui_url: SecretUrl = SecretUrl::default(),
        /// Notifier settings.
        #[serde(flatten, deserialize_with = "skald_config::yaml::flattened")]
        pub alertmanager: AlertmanagerConfig = AlertmanagerConfig::default(),
        /// Discovery of rules in Kubernetes custom resources.
        pub kubernetes: KubernetesConfig = KubernetesConfig::default(),
        /// The WAL that buffers samples for remote write.
        pub wal: WalConfig = WalConfig::default(),
        /// Remote write settings.
        pub remote_write: RemoteWriteConfig = RemoteWriteConfig::default(),
    }
}

impl Config {
    /// Validates constraints that the types cannot express. Does not access the file system.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn validate(&self) -> anyhow::Result<()> {
        if self.evaluation_interval.is_zero() || self.poll_interval.is_zero() {
            bail!("ruler.evaluation_interval and ruler.poll_interval must be greater than 0");
        }
        if self.max_concurrent == 0 || self.memory_budget == 0 {
            bail!("ruler.max_concurrent and ruler.memory_budget must be greater than 0");
        }

        Tenancy::validate(&self.kubernetes.namespaces)?;

        let AlertmanagerConfig { alert_relabel_configs, alertmanager_url, .. } = &self.alertmanager;
        validate_relabeling("alert_relabel_configs", alert_relabel_configs)?;
        for url in alertmanager_url.split_list() {
            parse_url("ruler.alertmanager_url", &url)?;
        }

        if !self.notify_url.is_empty() && self.channels.contains_key(DEFAULT_CHANNEL) {
            bail!("set either ruler.notify_url or ruler.channels.{DEFAULT_CHANNEL}");
        }
        validate_channels(&self.all_channels())
            .map_err(|cause| anyhow!("ruler.notify_url and ruler.channels: {cause}"))?;
        if !self.ui_url.is_empty() {
            parse_url("ruler.ui_url", &self.ui_url)?;
        }

        for (name, client) in &self.remote_write.clients {
            let key = format!("remote_write.clients.{name}");
            parse_url(&format!("ruler.{key}.url"), &client.url)?;
            validate_relabeling(&format!("{key}.write_relabel_configs"), &client.write_relabel_configs)?;
        }
        Ok(())
    }

    /// Returns `channels` and that of `notify_url`.
    pub(crate) fn all_channels(&self) -> BTreeMap<String, ChannelConfig> {
        let mut channels = self.channels.clone();
        if !self.notify_url.is_empty() {
            let channel = ChannelConfig { url: self.notify_url.clone(), ..ChannelConfig::default() };
            channels.insert(DEFAULT_CHANNEL.to_owned(), channel);
        }
        channels
    }

    /// Returns `true` if messages to channels link to the ruler's own process.
    pub fn links_to_own_process(&self) -> bool {
        self.configured_ui_url().is_none() && !self.all_channels().is_empty()
    }

    /// Returns the URL of the web UI if the configuration tells it.
    pub(crate) fn configured_ui_url(&self) -> Option<&SecretUrl> {
        let external_url = self.datasource_uid.is_empty().then_some(&self.external_url);
        [Some(&self.ui_url), external_url].into_iter().flatten().find(|url| !url.is_empty())
    }
}

fn validate_relabeling(key: &str, rules: &[RelabelConfig]) -> anyhow::Result<()> {
    Relabeling::compile(rules).map_err(|cause| anyhow!("ruler.{key}: {cause}"))?;
    Ok(())
}

skald_config::with_defaults! {
    /// Notifier settings. The keys appear directly under `ruler` and in a tenant's `ruler_alertmanager_config`.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct AlertmanagerConfig {
        /// Comma-separated Alertmanager URLs. Every alert is sent to all of them.
        pub alertmanager_url: SecretUrl = SecretUrl::default(),
        /// Resolve the URL's host name or SRV record (`http://_web._tcp.alertmanager`) and send alerts to every resulting
        /// host.
        pub enable_alertmanager_discovery: bool = false,
        /// Interval between these DNS lookups.
        #[serde(with = "skald_config::units::duration")]
        pub alertmanager_refresh_interval: Duration = Duration::from_secs(60),
        /// Relabeling rules that modify or drop outgoing alerts.
        pub alert_relabel_configs: Vec<RelabelConfig> = Vec::new(),
        /// Maximum queued alerts per Alertmanager.
        pub notification_queue_capacity: usize = 10_000,
        /// Timeout for a request to Alertmanager.
        #[serde(with = "skald_config::units::duration")]
        pub notification_timeout: Duration = Duration::from_secs(10),
        /// TLS and authentication settings.
        pub alertmanager_client: AlertmanagerClient = AlertmanagerClient::default(),
    }
}

/// The `ruler.alertmanager_client` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertmanagerClient {
    /// Path to the client certificate.
    pub tls_cert_path: PathBuf,
    /// Path to the client certificate's private key.
    pub tls_key_path: PathBuf,
    /// CA certificates for verifying Alertmanager.
    ///
    /// Default: system roots.
    pub tls_ca_path: PathBuf,
    /// Name expected in Alertmanager's certificate.
    ///
    /// Default: the host in the URL.
    pub tls_server_name: String,
    /// Skip certificate verification.
    pub tls_insecure_skip_verify: bool,
    /// Basic auth username. It takes precedence over credentials in the URL.
    pub basic_auth_username: String,
    /// Basic auth password.
    pub basic_auth_password: Secret,
    /// Scheme of the `Authorization` header when basic auth is not used. Defaults to `Bearer`.
    #[serde(rename = "type")]
    pub kind: String,
    /// Credentials for the `Authorization` header.
    pub credentials: Secret,
    /// Path to a file that contains those credentials.
    pub credentials_file: PathBuf,
}

/// The `ruler.kubernetes` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct KubernetesConfig {
    /// Also load rules from Kubernetes resources; see [rule sources](ruler.md#where-rules-come-from). Skald only.
    pub enabled: bool,
    /// Label selector that filters these resources.
    pub rule_selector: String,
    /// Tenant of resources that do not specify one.
    ///
    /// Default: same as `no_auth_tenant`.
    pub tenant: String,
    /// For each tenant, the Kubernetes namespaces (regular expressions) whose resources may run in it. Those under `"*"`
    /// may name any tenant.
    ///
    /// Default: only `tenant`, for all namespaces, or for the ruler's own if the server has accounts.
    pub namespaces: BTreeMap<String, Vec<String>>,
    /// Kubeconfig file for connecting to the API server. Not needed in a pod. Supports `exec` credential plugins, as
    /// used by EKS and GKE.
    pub kubeconfig: PathBuf,
}

skald_config::with_defaults! {
    /// The `ruler.wal` section.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct WalConfig {
        /// Directory that buffers samples for remote write.
        ///
        /// Default: `ruler-wal` under `common.path_prefix`.
        pub dir: PathBuf = PathBuf::new(),
        /// Maximum age of buffered samples. Older samples are dropped.
        #[serde(with = "skald_config::units::duration")]
        pub max_age: Duration = Duration::from_hours(4),
        /// Maximum size of buffered samples per tenant. Skald only.
        #[serde(with = "skald_config::units::bytes")]
        pub max_size: u64 = 256 << 20,
    }
}

skald_config::with_defaults! {
    /// The `ruler.remote_write` section.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct RemoteWriteConfig {
        /// Send the series that rules produce to remote write endpoints.
        pub enabled: bool = false,
        /// Endpoints, as `name: {url: …}` with the keys of Prometheus's `remote_write`.
        pub clients: BTreeMap<String, WriteClientConfig> = BTreeMap::new(),
        /// Send the tenant in the `X-Scope-OrgID` header.
        pub add_org_id_header: bool = true,
    }
}

skald_config::with_defaults! {
    /// Settings of one remote write client. The keys match Prometheus' `remote_write`.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct WriteClientConfig {
        /// URL of the remote write endpoint.
        pub url: SecretUrl = SecretUrl::default(),
        /// Name used in metrics. Defaults to the client's key in `clients`.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub name: String = String::new(),
        /// Request timeout.
        #[serde(with = "skald_config::units::duration")]
        pub remote_timeout: Duration = Duration::from_secs(30),
        /// Extra headers sent with every request.
        pub headers: BTreeMap<String, Secret> = BTreeMap::new(),
        /// Relabeling rules applied to outgoing series.
        pub write_relabel_configs: Vec<RelabelConfig> = Vec::new(),
        /// Basic auth credentials.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub basic_auth: Option<BasicAuth> = None,
        /// A custom `Authorization` header.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub authorization: Option<Authorization> = None,
        /// OAuth 2.0 client credentials.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub oauth2: Option<OAuth2> = None,
        /// TLS settings.
        #[serde(skip_serializing_if = "TlsConfig::is_default")]
        pub tls_config: TlsConfig = TlsConfig::default(),
        /// Proxy URL.
        #[serde(skip_serializing_if = "SecretUrl::is_empty")]
        pub proxy_url: SecretUrl = SecretUrl::default(),
        /// Ignored: redirects are always followed.
        pub follow_redirects: bool = true,
        /// Ignored: HTTP/2 is used whenever the endpoint supports it.
        pub enable_http2: bool = true,
        /// Batching and retry settings.
        pub queue_config: QueueConfig = QueueConfig::default(),
    }
}

skald_config::with_defaults! {
    /// The `queue_config` of a remote write client.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct QueueConfig {
        /// Maximum number of samples per request.
        pub max_samples_per_send: usize = 2000,
        /// Maximum time that samples wait to be batched.
        #[serde(with = "skald_config::units::duration")]
        pub batch_send_deadline: Duration = Duration::from_secs(5),
        /// Initial retry backoff.
        #[serde(with = "skald_config::units::duration")]
        pub min_backoff: Duration = Duration::from_millis(30),
        /// Maximum retry backoff.
        #[serde(with = "skald_config::units::duration")]
        pub max_backoff: Duration = Duration::from_secs(5),
        /// Retries requests rejected with HTTP 429. Otherwise their samples are dropped, as in Loki.
        pub retry_on_http_429: bool = false,
        /// Ignored: samples are buffered in the WAL.
        pub capacity: usize = 10_000,
        /// Ignored: requests are sent one at a time to preserve sample order.
        pub min_shards: usize = 1,
        /// Ignored: requests are sent one at a time to preserve sample order.
        pub max_shards: usize = 50,
    }
}
