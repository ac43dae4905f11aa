//! Gossip transport with packet authentication (if a key is set) and admission control before decoding.
//!
//! The `chitchat` crate exposes its codec only through its own UDP socket. That socket is therefore bound to
//! the loopback interface, and [`GossipSocket`] relays packets between it and the network.
//!
//! ```text
//! peers <-UDP-> network socket <-sign, verify, admit-> relay socket <-loopback-> codec socket
//! ```
//!
//! Admission control rejects packets that would decompress to an excessive size, and rate-limits unknown
//! peers. A SYN is the message that starts a round of gossip.

mod admission;
mod key;
pub(crate) mod pace;
mod trailer;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use chitchat::transport::{RecvOutcome, SendOutcome, Socket, Transport, UdpSocket as Codec};
use chitchat::{ChitchatEnvelope, ChitchatMessage};
use parking_lot::Mutex;
use prometheus::IntCounterVec;
use skald_runtime::LogThrottle;
use tokio::net::UdpSocket;
use tokio::time::Instant;

use self::admission::{Admission, RejectReason};
pub(crate) use self::key::Keys;
pub use self::key::{PeerTokens, ShortKeyError};
use self::pace::Pace;
use crate::identity::ClusterId;

/// The maximum UDP payload, in bytes.
const MAX_PACKET_BYTES: usize = 65_507;
/// A valid message that is sent to the codec after each packet. The codec silently drops a packet that it
/// cannot decode, so `recv` would otherwise wait for a result that never comes. If the codec yields the
/// sentinel first, it has dropped the packet.
///
/// The bytes are the magic number, protocol version 0 and the message type `BadCluster`. Admission control
/// rejects that type, so a packet from the network cannot be mistaken for the sentinel.
const SENTINEL: [u8; 4] = [0x53, 0xb0, 0, admission::BAD_CLUSTER];
/// The delay after a socket error, which avoids a busy loop if the error persists.
const ERROR_BACKOFF: Duration = Duration::from_millis(20);

/// Opens [`GossipSocket`]s for chitchat.
#[derive(Clone)]
pub(crate) struct GossipTransport {
    pub(crate) pace: Arc<Mutex<Pace>>,
    /// Signs and verifies packets.
    pub(crate) keys: Arc<Keys>,
    /// Packets from other clusters are refused.
    pub(crate) cluster_id: Option<ClusterId>,
    /// When another cluster last refused a packet of this process.
    pub(crate) refused_at: Arc<Mutex<Option<Instant>>>,
    /// The number of nodes in the gossip state.
    pub(crate) member_count: Arc<AtomicUsize>,
    /// Counts rejected packets, by reason.
    pub(crate) rejected_packets: IntCounterVec,
}

#[async_trait]
impl Transport for GossipTransport {
    async fn open(&self, address: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let network = UdpSocket::bind(address)
            .await
            .with_context(|| format!("failed to listen on {address} (UDP) for gossip"))?;

        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let codec = Codec::open(loopback).await?;
        let relay = UdpSocket::bind(loopback).await.context("failed to open gossip relay socket")?;
        relay.connect(codec.local_addr()?).await.context("failed to connect gossip relay socket")?;

        Ok(Box::new(GossipSocket {
            relay_address: relay.local_addr()?,
            network,
            codec,
            relay,
            recv_state: RecvState::Idle,
            recv_buffer: vec![0; MAX_PACKET_BYTES],
            send_buffer: vec![0; MAX_PACKET_BYTES],
            transport: self.clone(),
            admission: Admission::new(),
            log_throttle: LogThrottle::default(),
            other_cluster_throttle: LogThrottle::default(),
        }))
    }
}

/// Relays packets between the network and chitchat's codec. Signs outgoing packets, filters incoming ones.
struct GossipSocket {
    network: UdpSocket,
    codec: Codec,
    /// The loopback socket that is connected to `codec`.
    relay: UdpSocket,
    relay_address: SocketAddr,
    recv_state: RecvState,
    recv_buffer: Vec<u8>,
    send_buffer: Vec<u8>,
    transport: GossipTransport,
    admission: Admission,
    /// Rate-limits the warning about rejected packets.
    log_throttle: LogThrottle,
    other_cluster_throttle: LogThrottle,
}

/// The progress of an incoming packet from the network to the codec. It makes `recv` cancellation safe: the
/// next call resumes from this state.
#[derive(Clone, Copy)]
enum RecvState {
    /// No packet is in progress.
    Idle,
    /// The first `len` bytes of `recv_buffer` hold an admitted packet.
    Received { from: SocketAddr, len: usize },
    /// The packet was sent to the codec.
    Forwarded { from: SocketAddr, len: usize },
    /// The packet and the sentinel were sent to the codec.
    SentinelSent { from: SocketAddr, len: usize },
    /// The packet was decoded; the sentinel still has to be drained.
    Decoded,
}

#[async_trait]
impl Socket for GossipSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        self.network.local_addr().context("failed to get gossip socket address")
    }

    async fn send(&mut self, mut to: SocketAddr, envelope: ChitchatEnvelope) -> anyhow::Result<SendOutcome> {
        let is_syn = matches!(envelope.message, ChitchatMessage::Syn { .. });
        if is_syn {
            let now = Instant::now();
            // The hub sends none, but must know its peers.
            self.admission.record_syn(to, now);
            let Some(routed) = self.transport.pace.lock().route(to, now) else {
                return Ok(SendOutcome { num_bytes_sent: 0 });
            };
            to = routed;
            self.admission.record_syn(to, now);
        }

        // Encode the message by having the codec send it to the relay socket.
        self.codec.send(self.relay_address, envelope).await?;
        let len =
            self.relay.recv(&mut self.send_buffer).await.context("failed to receive from gossip codec")?;

        self.send_buffer.truncate(len);
        if is_syn && let Some(id) = self.transport.cluster_id {
            trailer::append(&mut self.send_buffer, id);
        }
        self.transport.keys.sign(&mut self.send_buffer);
        let sent = self.network.send_to(&self.send_buffer, to).await;
        self.send_buffer.resize(MAX_PACKET_BYTES, 0);

        let num_bytes_sent = sent.with_context(|| format!("failed to send gossip to {to}"))?;
        Ok(SendOutcome { num_bytes_sent })
    }

    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        loop {
            match self.recv_state {
                RecvState::Idle => match self.network.recv_from(&mut self.recv_buffer).await {
                    Ok((len, from)) => self.admit(from, len),
                    Err(error) => back_off(&error).await,
                },
                RecvState::Received { from, len } => {
                    let packet = &self.recv_buffer[..len];
                    self.relay.send(packet).await.context("failed to send to gossip codec")?;
                    self.recv_state = RecvState::Forwarded { from, len };
                }
                RecvState::Forwarded { from, len } => {
                    self.relay.send(&SENTINEL).await.context("failed to send to gossip codec")?;
                    self.recv_state = RecvState::SentinelSent { from, len };
                }
                RecvState::SentinelSent { from, len } => {
                    let outcome = self.codec.recv().await?;
                    // Any local process can send to the codec's port.
                    if outcome.from_addr != self.relay_address {
                        continue;
                    }
                    // The sentinel came out first, so the codec dropped the packet.
                    if outcome.envelope.message == ChitchatMessage::BadCluster {
                        self.reject(from, RejectReason::Malformed);
                        self.recv_state = RecvState::Idle;
                        continue;
                    }

                    self.recv_state = RecvState::Decoded;
                    return Ok(RecvOutcome { from_addr: from, num_bytes_received: len, ..outcome });
                }
                RecvState::Decoded => {
                    if self.codec.recv().await?.from_addr == self.relay_address {
                        self.recv_state = RecvState::Idle;
                    }
                }
            }
        }
    }
}

impl GossipSocket {
    /// Queues a received packet for decoding, or rejects it.
    fn admit(&mut self, from: SocketAddr, len: usize) {
        match self.check_packet(from, len) {
            Ok(len) => self.recv_state = RecvState::Received { from, len },
            Err(reason) => self.reject(from, reason),
        }
    }

    /// Verifies a received packet and applies admission control. Returns its length without the signature.
    fn check_packet(&mut self, from: SocketAddr, len: usize) -> Result<usize, RejectReason> {
        let member_count = self.transport.member_count.load(Ordering::Relaxed);
        let payload_len = self.transport.keys.verify(&self.recv_buffer[..len])?;
        let payload = &self.recv_buffer[..payload_len];
        if let (Some(own), Some(other)) = (self.transport.cluster_id, trailer::read(payload))
            && own != other
        {
            if trailer::is_refusal(payload) {
                *self.transport.refused_at.lock() = Some(Instant::now());
            } else {
                self.send_refusal(from, own);
            }
            return Err(RejectReason::OtherCluster(other));
        }

        self.admission.check(payload, from, member_count, Instant::now())?;
        self.transport.pace.lock().record_packet(from);
        Ok(payload_len)
    }

    /// Lets the other side log the reason too. It is smaller than a SYN, so it cannot amplify an attack.
    fn send_refusal(&self, to: SocketAddr, own: ClusterId) {
        let mut packet = trailer::refusal(own);
        self.transport.keys.sign(&mut packet);
        // The next SYN gets another one.
        let _ = self.network.try_send_to(&packet, to);
    }

    fn reject(&mut self, from: SocketAddr, reason: RejectReason) {
        self.transport.rejected_packets.with_label_values(&[reason.name()]).inc();
        if let RejectReason::OtherCluster(other) = reason {
            if self.other_cluster_throttle.record().is_some() {
                tracing::warn!(
                    %from,
                    other_cluster_id = %other,
                    "refused a member of another cluster: it uses a different object store; if it belongs to this \
                     cluster, give both the same common.storage"
                );
            }
        } else if let Some(packets) = self.log_throttle.record() {
            tracing::warn!(
                %from,
                reason = reason.name(),
                packets,
                "rejected gossip packets; see skald_gossip_rejected_packets_total"
            );
        }
    }
}

/// Receive errors are not fatal: some platforms report an earlier packet's unreachable destination this way.
async fn back_off(error: &io::Error) {
    tracing::debug!(%error, "failed to receive gossip");
    tokio::time::sleep(ERROR_BACKOFF).await;
}

#[cfg(test)]
mod tests {
    use chitchat::ProtocolVersion;
    use skald_runtime::Metric;

    use super::*;

    fn transport(keys: &str) -> GossipTransport {
        let rejected_packets =
            Metric::new("refused", "x").labels(["reason"]).register(&prometheus::Registry::new()).unwrap();
        let keys = Arc::new(Keys::parse(keys).unwrap());
        GossipTransport {
            pace: Arc::new(Mutex::new(Pace::new(
                &Default::default(),
                (Ipv4Addr::LOCALHOST, 0).into(),
                Instant::now(),
            ))),
            keys,
            cluster_id: None,
            refused_at: Arc::default(),
            member_count: Arc::default(),
            rejected_packets,
        }
    }

    async fn open(transport: &GossipTransport) -> (Box<dyn Socket>, SocketAddr) {
        let socket = transport.open((Ipv4Addr::LOCALHOST, 0).into()).await.unwrap();
        let address = socket.local_addr().unwrap();
        (socket, address)
    }

    fn syn(cluster: &str) -> ChitchatEnvelope {
        let message = ChitchatMessage::Syn { cluster_id: cluster.into(), digest: Default::default() };
        ChitchatEnvelope { version: ProtocolVersion::V1, message }
    }

    #[tokio::test]
    async fn preserves_sender_and_skips_malformed_packets() {
        let unknown_peer = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let transport = transport("");
        let (mut a, from) = open(&transport).await;
        let (mut b, to) = open(&transport).await;
        for round in 0..3 {
            // The last packet is a SYN with a valid header and a corrupt body.
            for garbage in [&b"junk"[..], b"", &SENTINEL, &[0x53, 0xb0, 1, 0, 0, 9, 0, b'x']] {
                unknown_peer.send_to(garbage, to).await.unwrap();
            }
            let name = format!("cluster {round}");
            a.send(to, syn(&name)).await.unwrap();
            let received = b.recv().await.unwrap();
            assert_eq!((received.from_addr, received.envelope), (from, syn(&name)));
        }
        // Each of the three rounds sends four malformed packets.
        assert_eq!(transport.rejected_packets.with_label_values(&["malformed"]).get(), 3 * 4);
    }

    #[tokio::test]
    async fn refuses_other_cluster_and_accepts_member_without_id() {
        let with_id = |id: Option<u64>| GossipTransport {
            cluster_id: id.map(ClusterId),
            ..transport("a key of both clusters")
        };
        for (receiver_id, accepted) in
            [(Some(1), ["None", "Some(1)"].as_slice()), (None, &["Some(2)", "None", "Some(1)"])]
        {
            let (mut receiver, address) = open(&with_id(receiver_id)).await;
            for id in [Some(2), None, Some(1)] {
                open(&with_id(id)).await.0.send(address, syn(&format!("{id:?}"))).await.unwrap();
            }
            for sender in accepted {
                assert_eq!(receiver.recv().await.unwrap().envelope, syn(sender));
            }
        }
    }

    #[tokio::test]
    async fn accepts_only_packets_signed_with_known_key() {
        let old = "the key of yesterday";
        let new = "the key of today....";
        let receiver = transport(&format!("{new}\n{old}\n"));
        let (mut to, address) = open(&receiver).await;
        let cases = [("", false), ("a key that is another one", false), (old, true), (new, true)];
        for (keys, is_accepted) in cases {
            let (mut socket, _) = open(&transport(keys)).await;
            socket.send(address, syn(keys)).await.unwrap();
            if is_accepted {
                assert_eq!(to.recv().await.unwrap().envelope, syn(keys));
            }
        }
        assert_eq!(receiver.rejected_packets.with_label_values(&["not_signed"]).get(), 2);
    }
}
