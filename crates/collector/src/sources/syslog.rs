//! Syslog server over TCP (optionally with TLS) and UDP.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use skald_runtime::tls::{ClientAuth, MinVersion, ServerTls, ServerTlsConfig};
use skald_runtime::{CancellationToken, Clock as _, SystemClock};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::syslog_message::{SyslogMessage, parse_rfc3164, parse_rfc5424};
use super::{IncomingLine, LineBatch, Outbox};
use crate::app::load_server_tls;
use crate::config::Syslog;
use crate::metrics::Metrics;
use crate::relabel::{Relabeling, TargetLabels};

/// Maximum number of concurrent TCP connections.
const MAX_CONNECTIONS: usize = 1000;

const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Receives syslog messages and forwards them to a job.
pub(crate) struct SyslogServer {
    config: Syslog,
    relabeling: Relabeling,
    outbox: Outbox,
    metrics: Metrics,
}

/// A bound socket.
pub(crate) enum Socket {
    /// A listener, and its certificates if TLS is enabled.
    Tcp(TcpListener, Option<Arc<ServerTls>>),
    Udp(UdpSocket),
}

impl Socket {
    /// Binds the configured address and protocol.
    pub(crate) async fn bind(config: &Syslog) -> Result<Self, String> {
        let address = match config.listen_address.strip_prefix(':') {
            Some(port) => format!("0.0.0.0:{port}"),
            None => config.listen_address.clone(),
        };
        let tls = config.tls_config.as_ref().map_or_else(ServerTlsConfig::default, |tls| ServerTlsConfig {
            cert_file: tls.cert_file.clone(),
            key_file: tls.key_file.clone(),
            client_ca_file: tls.ca_file.clone(),
            client_auth_type: if tls.ca_file.as_os_str().is_empty() {
                ClientAuth::NoClientCert
            } else {
                ClientAuth::RequireAndVerifyClientCert
            },
        });
        let min_version = config.tls_config.as_ref().map_or("", |tls| &tls.min_version);
        skald_push::settings::tls_versions(min_version, "")?;
        let min_version = if min_version == "TLS13" { MinVersion::Tls13 } else { MinVersion::Tls12 };
        let tls = load_server_tls("syslog.tls_config", Some(&tls), min_version)?.map(Arc::new);
        let error = |e: std::io::Error| format!("error setting up syslog target on {address}: {e}");
        match config.listen_protocol.as_str() {
            "tcp" => {
                TcpListener::bind(&address).await.map(|listener| Self::Tcp(listener, tls)).map_err(error)
            }
            "udp" if tls.is_some() => {
                Err("syslog over UDP does not support TLS; use listen_protocol: tcp".into())
            }
            "udp" => UdpSocket::bind(&address).await.map(Self::Udp).map_err(error),
            other => Err(format!("invalid listen protocol {other:?} for syslog: use tcp or udp")),
        }
    }
}

impl SyslogServer {
    pub(crate) fn new(config: Syslog, relabeling: Relabeling, outbox: Outbox, metrics: Metrics) -> Arc<Self> {
        Arc::new(Self { config, relabeling, outbox, metrics })
    }

    /// Receives messages until `stop` is cancelled.
    pub(crate) async fn serve(self: Arc<Self>, socket: Socket, stop: CancellationToken) {
        match socket {
            Socket::Tcp(listener, tls) => self.serve_tcp(listener, tls, stop).await,
            Socket::Udp(socket) => self.serve_udp(socket, stop).await,
        }
    }

    async fn serve_udp(&self, socket: UdpSocket, stop: CancellationToken) {
        let mut buffer = vec![0; 64 << 10];
        loop {
            let received = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                received = socket.recv_from(&mut buffer) => received,
            };
            match received {
                Ok((len, from)) => {
                    for message in buffer[..len].split(|b| *b == b'\n').filter(|message| !message.is_empty())
                    {
                        self.handle_message(message, from.ip()).await;
                    }
                }
                Err(error) => tracing::warn!(%error, "failed to receive syslog message"),
            }
        }
    }

    async fn serve_tcp(
        self: Arc<Self>,
        listener: TcpListener,
        tls: Option<Arc<ServerTls>>,
        stop: CancellationToken,
    ) {
        let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let mut connections = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                _ = connections.join_next(), if !connections.is_empty() => continue,
                accepted = async {
                    let permit = permits.clone().acquire_owned().await;
                    (permit, listener.accept().await)
                } => accepted,
            };
            match accepted {
                (Ok(permit), Ok((stream, from))) => {
                    let (server, tls, stop) = (self.clone(), tls.clone(), stop.clone());
                    connections.spawn(async move {
                        let _permit = permit;
                        tokio::select! {
                            biased;
                            () = stop.cancelled() => {}
                            result = server.handle_connection(stream, tls, from.ip()) => if let Err(error) = result {
                                tracing::debug!(%error, %from, "syslog connection closed");
                            }
                        }
                    });
                }
                (_, Err(error)) => {
                    tracing::warn!(%error, "failed to accept syslog connection");
                    // Avoid a busy loop if the error persists, as when file descriptors run out.
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                (Err(_), _) => break,
            }
        }
        connections.shutdown().await;
    }

    async fn handle_connection(
        &self,
        stream: TcpStream,
        tls: Option<Arc<ServerTls>>,
        from: IpAddr,
    ) -> std::io::Result<()> {
        let Some(tls) = tls else { return self.read_messages(stream, from).await };
        let stream = tokio::time::timeout(TLS_HANDSHAKE_TIMEOUT, tls.handshake(stream)).await??;
        self.read_messages(stream, from).await
    }

    /// Reads the messages of a connection. The first byte determines the framing (RFC 6587): octet counting
    /// if it is a digit, otherwise newline-delimited.
    async fn read_messages(&self, stream: impl AsyncRead + Unpin, from: IpAddr) -> std::io::Result<()> {
        let mut stream = BufReader::new(stream);
        let idle_timeout = self.config.idle_timeout.0;
        let first_byte = tokio::time::timeout(idle_timeout, stream.fill_buf()).await??.first().copied();
        let Some(first_byte) = first_byte else { return Ok(()) };
        let max_bytes = self.config.max_message_length.0;
        let mut message = vec![];
        loop {
            message.clear();
            let next = async {
                if first_byte.is_ascii_digit() {
                    read_octet_counted(&mut stream, &mut message, max_bytes).await
                } else {
                    read_line(&mut stream, &mut message, max_bytes).await
                }
            };
            if !tokio::time::timeout(idle_timeout, next).await?? {
                return Ok(());
            }
            if !message.is_empty() {
                self.handle_message(&message, from).await;
            }
        }
    }

    async fn handle_message(&self, bytes: &[u8], from: IpAddr) {
        let text = String::from_utf8_lossy(bytes);
        let text = text.trim_end_matches(['\r', '\n', '\0']);
        let message = match self.config.syslog_format.as_str() {
            "rfc3164" => parse_rfc3164(text, SystemClock.now()),
            _ => parse_rfc5424(text),
        };
        let Some(message) = message else {
            self.metrics.syslog_errors.inc();
            tracing::warn!(%from, "failed to parse syslog message");
            return;
        };
        if message.text.is_empty() {
            self.metrics.syslog_empty.inc();
            return;
        }
        self.metrics.syslog_entries.inc();
        let labels = self.labels(&message, from);
        let line = if self.config.use_rfc5424_message { text.to_owned() } else { message.text };
        let timestamp = message.timestamp.filter(|_| self.config.use_incoming_timestamp);
        let line = IncomingLine { timestamp, text: line.into_bytes(), metadata: vec![] };
        self.outbox.send(LineBatch { labels, lines: vec![line], ..LineBatch::default() }).await;
    }

    fn labels(&self, message: &SyslogMessage, from: IpAddr) -> Vec<(String, String)> {
        let mut labels: TargetLabels = self.config.labels.clone();
        let fields = [
            ("__syslog_connection_ip_address", from.to_string()),
            ("__syslog_message_severity", message.severity.to_owned()),
            ("__syslog_message_facility", message.facility.to_owned()),
            ("__syslog_message_hostname", message.hostname.clone()),
            ("__syslog_message_app_name", message.app_name.clone()),
            ("__syslog_message_proc_id", message.proc_id.clone()),
            ("__syslog_message_msg_id", message.msg_id.clone()),
        ];
        labels.extend(
            fields.into_iter().filter(|(_, v)| !v.is_empty()).map(|(name, value)| (name.to_owned(), value)),
        );
        if self.config.label_structured_data {
            for (id, name, value) in &message.structured_data {
                let name = format!("__syslog_message_sd_{id}_{name}");
                let name = name.replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "_");
                labels.insert(name, value.clone());
            }
        }
        // As in Promtail, an entry dropped by relabeling is still sent, without labels.
        if !self.relabeling.apply(&mut labels) {
            return vec![];
        }
        labels.into_iter().filter(|(name, _)| !name.starts_with("__")).collect()
    }
}

/// Reads a length-prefixed message. Returns `false` at EOF.
async fn read_octet_counted(
    stream: &mut (impl AsyncRead + Unpin),
    message: &mut Vec<u8>,
    max_bytes: usize,
) -> std::io::Result<bool> {
    let invalid = |reason: &str| std::io::Error::new(std::io::ErrorKind::InvalidData, reason.to_owned());
    let mut len = 0usize;
    loop {
        match stream.read_u8().await {
            Ok(digit @ b'0'..=b'9') if len < 1 << 30 => len = len * 10 + usize::from(digit - b'0'),
            Ok(b' ') => break,
            Ok(b'\n' | b'\r') if len == 0 => {}
            Ok(_) => return Err(invalid("invalid message length prefix")),
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(false),
            Err(error) => return Err(error),
        }
    }
    if len > max_bytes {
        return Err(invalid("message exceeds max_message_length"));
    }
    message.resize(len, 0);
    stream.read_exact(message).await?;
    Ok(true)
}

/// Reads a newline-terminated message. Returns `false` at EOF.
async fn read_line(
    stream: &mut BufReader<impl AsyncRead + Unpin>,
    message: &mut Vec<u8>,
    max_bytes: usize,
) -> std::io::Result<bool> {
    // Allow for the newline, and for one more byte to detect an oversized message.
    let read = stream.take(max_bytes as u64 + 2).read_until(b'\n', message).await?;
    if read > max_bytes + 1 {
        return Err(std::io::Error::new(
            std::io::ErrorKind::InvalidData,
            "message exceeds max_message_length",
        ));
    }
    Ok(read > 0)
}
