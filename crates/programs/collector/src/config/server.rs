//! HTTP server configuration.

use skald_runtime::tls::{MinVersion, ServerTlsConfig};

use super::defaults::with_defaults;
use super::{Ignored, Period};

/// Declares `ServerConfig`. The arguments are the Promtail settings that are accepted but ignored.
macro_rules! server_config {
    ($($unused:ident)*) => {
        with_defaults! {
            /// Settings of an HTTP server.
            pub(crate) struct ServerConfig {
                disable: bool = false,
                http_listen_address: String = String::new(),
                http_listen_port: u16 = 9080,
                http_path_prefix: String = String::new(),
                /// Enables the `/metrics` endpoint.
                register_instrumentation: bool = true,
                graceful_shutdown_timeout: Period = Period::seconds(30),
                log_level: String = "info".into(),
                log_format: String = "logfmt".into(),
                /// Whether `/ready` requires at least one active target.
                health_check_target: Option<bool> = None,
                /// Enables the `/reload` endpoint.
                enable_runtime_reload: bool = false,
                #[serde(skip_serializing_if = "Option::is_none")]
                http_tls_config: Option<ServerTlsConfig> = None,
                tls_min_version: MinVersion = MinVersion::default(),
                $(#[serde(skip_serializing_if = "Option::is_none")] $unused: Option<Ignored> = None,)*
            }
        }
    };
}

server_config! {
    external_url
    profiling_enabled
    http_listen_network
    http_listen_conn_limit
    http_server_read_timeout
    http_server_read_header_timeout
    http_server_write_timeout
    http_server_idle_timeout
    http_log_closed_connections_without_response_enabled
    grpc_listen_network
    grpc_listen_address
    grpc_listen_port
    grpc_listen_conn_limit
    grpc_tls_config
    tls_cipher_suites
    grpc_server_max_recv_msg_size
    grpc_server_max_send_msg_size
    grpc_server_max_concurrent_streams
    grpc_server_max_connection_idle
    grpc_server_max_connection_age
    grpc_server_max_connection_age_grace
    grpc_server_keepalive_time
    grpc_server_keepalive_timeout
    grpc_server_min_time_between_pings
    grpc_server_ping_without_stream_allowed
    grpc_server_num_workers
    log_source_ips_enabled
    log_source_ips_full
    log_source_ips_header
    log_source_ips_regex
    log_request_headers
    log_request_at_info_level_enabled
    log_request_exclude_headers_list
    proxy_protocol_enabled
    reload
}
