//! HTTP API configuration.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::QueryBounds;

/// Header that marks a push as an import from another store: `X-Skald-Import: true`. Nobody is notified of such entries. The value
/// `live` lifts the same limits, but for entries that may be news.
pub const IMPORT_HEADER: &str = "x-skald-import";

skald_config::with_defaults! {
    /// HTTP API configuration. Settings that also exist in Loki use Loki's names.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct Config {
        /// Requires a tenant in `X-Scope-OrgID`. If `false`, the header is ignored and all data belongs to
        /// `no_auth_tenant`.
        pub auth_enabled: bool = true,
        /// The tenant used for all requests when `auth_enabled` is `false`.
        pub no_auth_tenant: String = "fake".to_owned(),
        /// Maximum size of a push body on the wire, in bytes. Larger bodies are rejected with 413. Raising it
        /// increases the memory one request can use.
        pub max_recv_msg_size: usize = 100 << 20,
        /// Maximum size of a push body after decompression, in bytes. Must be below 4 GiB. A push uses its
        /// decompressed size plus some overhead from decoding until it is flushed.
        pub max_decompressed_size: usize = 256 << 20,
        /// Memory budget for all in-flight pushes, including decoded bodies, in bytes. When it is exhausted, a
        /// push waits up to `inflight_wait` (backpressure) and is then rejected with 429. A low value rejects
        /// bursts that would have fit in memory.
        pub max_inflight_bytes: usize = 192 << 20,
        /// How long a request waits for in-flight memory.
        pub inflight_wait: Duration = Duration::from_secs(2),
        /// Which requests must have a trusted `Host`, as a protection against DNS rebinding.
        pub host_check: HostCheck = HostCheck::Off,
        /// Additional trusted host names. `*` trusts all.
        pub allowed_hosts: Vec<String> = Vec::new(),
        /// Origins allowed to make cross-origin browser requests, as `https://host:port`. `*` allows any origin.
        pub allowed_origins: Vec<String> = Vec::new(),
        /// Memory budget for the form bodies of all non-push requests, in bytes. A low value may reject `POST`
        /// queries.
        pub max_inflight_form_bytes: usize = 32 << 20,
        /// How far a client may fall behind the minimum upload rate of 1 MiB/s while sending a body.
        pub max_body_lag: Duration = Duration::from_secs(30),
        /// Allows importing entries from another store (see [`IMPORT_HEADER`]), which bypasses
        /// most tenant limits. With built-in authentication, the account also needs the `import` permission.
        pub imports_allowed: bool = false,
        /// Allows queries across several tenants, written as `a|b`.
        pub multi_tenant_queries_enabled: bool = false,
        /// Allows a request to narrow the streams that it sees with the `X-Prom-Label-Policy` header.
        pub lbac_enabled: bool = false,
        /// Whether `/metrics` is served without authentication.
        pub metrics_open: MetricsOpen = MetricsOpen::Auto,
        /// Allows clients without an account to create and cancel delete requests.
        pub deletes_open: bool = true,
        /// Allows clients without an account to use the other destructive routes.
        pub operations_open: bool = true,
        /// Allows a request to tighten its query limits with the `X-Loki-Query-Limits` header.
        pub per_request_limits_enabled: bool = false,
        /// Maximum memory of the regular expressions in the query of an analysis, in bytes.
        pub query_expression_bytes: usize = QueryBounds::default().expression_bytes,
        /// Compresses responses over 1,400 bytes with gzip if the client accepts it.
        pub compress_responses: bool = true,
        /// Advertises pattern queries to Grafana's Logs Drilldown.
        pub patterns_enabled: bool = true,
        /// Serves the web UI at `/` on processes that run a query frontend.
        pub ui_enabled: bool = true,
        /// The URL templates to which the web UI links the values of fields, by name.
        pub ui_field_links: BTreeMap<String, String> = BTreeMap::new(),
        /// The path prefix under which the caller nests the router. Empty for none.
        pub path_prefix: String = String::new(),
        /// Whether the caller serves the router over TLS.
        pub is_tls: bool = false,
    }
}

/// Which requests must have a trusted `Host`; see [`browser_guard`](crate::browser_guard).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostCheck {
    /// None.
    Off,
    /// Those of browsers. Agents and Grafana may reach the server under any name.
    Browsers,
    /// All.
    All,
}

/// Whether `/metrics` is served without authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetricsOpen {
    /// Only without accounts and label policies, because metrics name tenants, and reveal the streams that a policy hides.
    #[serde(rename = "auto")]
    Auto,
    /// Always.
    #[serde(rename = "true", alias = "yes", alias = "on")]
    Always,
    /// Never, if authentication is enabled. Otherwise the same as [`Self::Auto`].
    #[serde(rename = "false", alias = "no", alias = "off")]
    Never,
}
