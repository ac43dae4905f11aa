//! The TLS and socket settings of the collector's HTTP, syslog and GELF listeners.

use std::time::Duration;

use skald_runtime::tls::{MinVersion, ServerTls, ServerTlsConfig, TlsError, TlsPolicy};
use tokio::net::UdpSocket;

/// How long an HTTP server waits for its open requests when it stops.
pub(crate) const SERVER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The receive buffer that a UDP socket asks for. Linux caps it at `net.core.rmem_max`.
const UDP_BUFFER_BYTES: usize = 8 << 20;

/// The largest size that a UDP datagram can have.
pub(crate) const MAX_DATAGRAM_BYTES: usize = 64 << 10;

/// Loads a server's TLS certificates, if configured. `section` names the setting in error messages.
pub(crate) fn load_server_tls(
    section: &'static str,
    config: Option<&ServerTlsConfig>,
    min_version: MinVersion,
) -> Result<Option<ServerTls>, TlsError> {
    let config = config.cloned().unwrap_or_default();
    ServerTls::load(section, &config, &TlsPolicy { min_version, ..TlsPolicy::default() })
}

/// Binds a socket with a large buffer, because the kernel drops the part of a burst that does not fit.
pub(crate) async fn bind_udp(address: &str) -> std::io::Result<UdpSocket> {
    let socket = UdpSocket::bind(address).await?;
    if let Err(error) = socket2::SockRef::from(&socket).set_recv_buffer_size(UDP_BUFFER_BYTES) {
        tracing::debug!(%error, "failed to enlarge the UDP receive buffer");
    }
    Ok(socket)
}
