//! Syslog server over TCP (optionally with TLS) and UDP.
//!
//! The input is cut into *frames*. A frame is usually one message with its header. A frame without a header,
//! such as the continuation of a long message, inherits the last header of the same connection or datagram.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use skald_formats::lines::MAX_LINE_BYTES;
use skald_formats::syslog::{Frame, Framer, Header, Message, Parameter, split_datagram};
use skald_formats::utf8;
use skald_http_client::settings::tls_versions;
use skald_relabel::TargetLabels;
use skald_runtime::tls::{ClientAuth, MinVersion, ServerTls, ServerTlsConfig};
use skald_runtime::{CancellationToken, Clock as _, LogThrottle, SystemClock};
use skald_scraper::{FALLBACK_LEVEL, IncomingLine, LineBatch};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::SourceContext;
use crate::config::Syslog;
use crate::listeners::{MAX_DATAGRAM_BYTES, bind_udp, load_server_tls};
use crate::meta_labels::sanitize_label_name;

/// Maximum number of concurrent TCP connections.
const MAX_CONNECTIONS: usize = 1000;

const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Avoids a busy loop if `accept` keeps failing, as when file descriptors run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long a connection may be silent if `idle_timeout` is unset.
const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// How long frames without a header inherit the timestamp of the last header.
const MAX_HEADER_AGE: Duration = Duration::from_secs(5);

/// The first piece of a message must hold its header. RFC 5424 requires receivers to accept this size.
const MIN_MESSAGE_BYTES: usize = 480;

/// Datagrams that are already waiting are forwarded together, up to this many bytes.
const MAX_BURST_BYTES: usize = 256 << 10;

/// Receives syslog messages and forwards them to a job.
pub(crate) struct SyslogServer {
    config: Syslog,
    context: SourceContext,
    /// One permit per TCP connection.
    permits: Arc<Semaphore>,
    malformed_log: LogThrottle,
    connection_log: LogThrottle,
}

/// The state of one connection or datagram.
struct Peer {
    address: IpAddr,
    /// The last header, which also applies to the frames that have none.
    header: Header,
    header_received: Instant,
    /// The labels for `header`, once they are needed.
    labels: Option<Vec<(String, String)>>,
}

impl Peer {
    fn new(address: IpAddr) -> Self {
        Self { address, header: Header::default(), header_received: Instant::now(), labels: None }
    }
}

/// A bound socket.
pub(crate) enum Socket {
    /// A listener, and its certificates if TLS is enabled.
    Tcp(TcpListener, Option<Arc<ServerTls>>),
    Udp(UdpSocket),
}

impl Socket {
    /// Binds the configured address and protocol.
    pub(crate) async fn bind(config: &Syslog) -> Result<Self> {
        let address = match config.listen_address.strip_prefix(':') {
            Some(port) => format!("0.0.0.0:{port}"),
            None => config.listen_address.clone(),
        };
        let tls = load_tls(config)?.map(Arc::new);

        let bound = match config.listen_protocol.as_str() {
            "tcp" => TcpListener::bind(&address).await.map(|listener| Self::Tcp(listener, tls)),
            "udp" if tls.is_some() => bail!("syslog over UDP does not support TLS; use listen_protocol: tcp"),
            "udp" => bind_udp(&address).await.map(Self::Udp),
            other => bail!("invalid listen protocol {other:?} for syslog: use tcp or udp"),
        };
        bound.with_context(|| format!("error setting up syslog target on {address}"))
    }
}

fn load_tls(config: &Syslog) -> Result<Option<ServerTls>> {
    let tls = config.tls_config.as_ref().map_or_default(|tls| ServerTlsConfig {
        cert_file: tls.cert_file.clone(),
        key_file: tls.key_file.clone(),
        client_ca_file: tls.ca_file.clone(),
        client_auth_type: if tls.ca_file.is_empty() {
            ClientAuth::NoClientCert
        } else {
            ClientAuth::RequireAndVerifyClientCert
        },
    });

    let min_version = config.tls_config.as_ref().map_or("", |tls| &tls.min_version);
    // This call only validates the name of the version.
    tls_versions(min_version, "")?;
    let min_version = if min_version == "TLS13" { MinVersion::Tls13 } else { MinVersion::Tls12 };
    Ok(load_server_tls("syslog.tls_config", Some(&tls), min_version)?)
}

impl SyslogServer {
    pub(crate) fn new(config: Syslog, context: SourceContext) -> Arc<Self> {
        Arc::new(Self {
            config,
            context,
            permits: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            malformed_log: LogThrottle::default(),
            connection_log: LogThrottle::default(),
        })
    }

    /// Receives messages until `stop` is cancelled.
    pub(crate) async fn serve(self: Arc<Self>, socket: Socket, stop: CancellationToken) {
        match socket {
            Socket::Tcp(listener, tls) => self.serve_tcp(listener, tls, stop).await,
            Socket::Udp(socket) => self.serve_udp(socket, stop).await,
        }
    }

    async fn serve_udp(&self, socket: UdpSocket, stop: CancellationToken) {
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        loop {
            let received = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                received = socket.recv_from(&mut buffer) => received,
            };
            let mut received =
                received.inspect_err(|error| tracing::warn!(%error, "failed to receive syslog message"));

            let mut batches = Vec::new();
            let mut bytes = 0;
            while let Ok((len, from)) = received {
                self.add_frames(&split_datagram(&buffer[..len]), &mut Peer::new(from.ip()), &mut batches);
                // Even an empty datagram costs memory and time.
                bytes += len + size_of::<LineBatch>();
                if bytes >= MAX_BURST_BYTES {
                    break;
                }
                received = socket.try_recv_from(&mut buffer);
            }
            self.send(batches).await;
        }
    }

    async fn serve_tcp(
        self: Arc<Self>,
        listener: TcpListener,
        tls: Option<Arc<ServerTls>>,
        stop: CancellationToken,
    ) {
        let mut connections = JoinSet::new();
        loop {
            let next_connection = async {
                let permit = self.permits.clone().acquire_owned().await;
                (permit, listener.accept().await)
            };
            let (permit, accepted) = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                // Reap finished tasks. An empty set would complete at once and make the loop spin.
                _ = connections.join_next(), if !connections.is_empty() => continue,
                next = next_connection => next,
            };

            match accepted {
                Ok((stream, from)) => {
                    let Ok(permit) = permit else { break };
                    let server = self.clone();
                    let tls = tls.clone();
                    let stop = stop.clone();
                    connections.spawn(async move {
                        let _permit = permit;
                        stop.run_until_cancelled(server.serve_connection(stream, tls, from)).await;
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept syslog connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
        connections.shutdown().await;
    }

    /// Handles a connection until it ends, and logs its failure.
    async fn serve_connection(&self, stream: TcpStream, tls: Option<Arc<ServerTls>>, from: SocketAddr) {
        if let Err(error) = self.handle_connection(stream, tls, from.ip()).await
            && let Some(connections) = self.connection_log.record()
        {
            tracing::warn!(%error, %from, connections, "syslog connection failed");
        }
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

    async fn read_messages(&self, stream: impl AsyncRead + Unpin, from: IpAddr) -> std::io::Result<()> {
        let idle_timeout =
            self.config.idle_timeout.map(|period| period.0).filter(|timeout| !timeout.is_zero());
        let mut framer = Framer::new(match self.config.max_message_length.0 {
            0 => MAX_LINE_BYTES,
            bytes => bytes.max(MIN_MESSAGE_BYTES),
        });
        let mut stream = BufReader::new(stream);
        let mut peer = Peer::new(from);

        loop {
            let read =
                tokio::time::timeout(idle_timeout.unwrap_or(DEFAULT_IDLE_TIMEOUT), stream.fill_buf()).await;
            let mut frames = Vec::new();
            match read {
                Ok(Ok(bytes)) if !bytes.is_empty() => framer.push(bytes, &mut frames),
                // After a timeout, an error or EOF, forward the incomplete message too.
                _ => framer.flush(&mut frames),
            }

            let mut batches = Vec::new();
            self.add_frames(&frames, &mut peer, &mut batches);
            self.send(batches).await;

            // Most senders notice a closed connection only after they have lost a message in it. Unless a
            // timeout is configured, an idle connection therefore stays open while over half of the permits
            // are free.
            let keeps_idle = idle_timeout.is_none() && self.permits.available_permits() > MAX_CONNECTIONS / 2;
            let len = match read {
                Ok(bytes) => bytes?.len(),
                Err(_timeout) if keeps_idle => continue,
                Err(_timeout) => return Ok(()),
            };
            if len == 0 {
                return Ok(());
            }
            stream.consume(len);
        }
    }

    async fn send(&self, batches: Vec<LineBatch>) {
        for batch in batches {
            self.context.outbox.send(batch).await;
        }
    }

    fn add_frames(&self, frames: &[Frame], peer: &mut Peer, batches: &mut Vec<LineBatch>) {
        for frame in frames {
            let text = utf8::repair(&frame.bytes);
            let text = if frame.is_continuation { &text } else { self.parse_header(&text, peer) };
            if text.is_empty() {
                self.context.metrics.sources.syslog_empty.inc();
                continue;
            }
            self.context.metrics.sources.syslog_entries.inc();

            let labels = peer.labels.get_or_insert_with(|| self.labels(&peer.header, peer.address));
            let mut line = IncomingLine { text: text.into(), ..IncomingLine::default() };
            if self.config.use_incoming_timestamp {
                line.timestamp = peer.header.timestamp;
            }
            if self.config.use_incoming_severity
                && let Some(level) = peer.header.priority.level()
            {
                line.metadata.push((FALLBACK_LEVEL.to_owned(), level.to_owned()));
            }

            match batches.last_mut() {
                Some(batch) if batch.labels == *labels => batch.lines.push(line),
                _ => batches.push(LineBatch {
                    labels: labels.clone(),
                    lines: vec![line],
                    ..LineBatch::default()
                }),
            }
        }
    }

    /// Stores the header of `message` in `peer`, and returns the line.
    fn parse_header<'a>(&self, message: &'a str, peer: &mut Peer) -> &'a str {
        let Some(Message { header, text }) = Message::parse(message, &chrono::Local, SystemClock.now())
        else {
            self.context.metrics.sources.syslog_errors.inc();
            if let Some(messages) = self.malformed_log.record() {
                tracing::warn!(from = %peer.address, messages, "syslog message has no header, forwarding it as it is");
            }
            // Text that arrives long after the last header is not part of that message, so it gets the
            // current time.
            if peer.header_received.elapsed() > MAX_HEADER_AGE {
                peer.header.timestamp = None;
            }
            return message;
        };

        // Some devices send everything as structured data.
        let is_only_data = text.is_empty() && !header.structured_data.is_empty();
        peer.header = header;
        peer.header_received = Instant::now();
        peer.labels = None;
        if self.config.use_rfc5424_message || is_only_data { message } else { text }
    }

    fn labels(&self, header: &Header, from: IpAddr) -> Vec<(String, String)> {
        let mut labels: TargetLabels = self.config.labels.clone();
        let fields = [
            ("__syslog_connection_ip_address", from.to_string()),
            ("__syslog_message_severity", header.priority.severity().to_owned()),
            ("__syslog_message_facility", header.priority.facility().to_owned()),
            ("__syslog_message_hostname", header.hostname.clone()),
            ("__syslog_message_app_name", header.app_name.clone()),
            ("__syslog_message_proc_id", header.proc_id.clone()),
            ("__syslog_message_msg_id", header.msg_id.clone()),
        ];
        for (name, value) in fields {
            if !value.is_empty() {
                labels.insert(name.to_owned(), value);
            }
        }

        if self.config.label_structured_data {
            for Parameter { id, name, value } in &header.structured_data {
                let name = format!("__syslog_message_sd_{id}_{name}");
                labels.insert(sanitize_label_name(&name), value.clone());
            }
        }

        // As in Promtail, an entry dropped by relabeling is still sent, without labels.
        if !self.context.relabeling.apply(&mut labels) {
            return vec![];
        }
        labels.into_iter().filter(|(name, _)| !name.starts_with("__")).collect()
    }
}
