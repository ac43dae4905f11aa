//! Admission control for gossip packets, against decompression bombs and traffic amplification.
//!
//! A 64 KB packet can decompress to 200 MB, and a 70-byte SYN is answered with the entire cluster state. The
//! decompressed size is therefore checked before decoding, and unknown peers (those that this process has not
//! sent a SYN to) are rate-limited.
//!
//! In chitchat, a gossip round is a SYN, a SYN-ACK and an ACK. Only a SYN may come from an unknown peer.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::identity::ClusterId;

/// The position of the message type in a packet.
const MESSAGE_TYPE_OFFSET: usize = 3;

/// Message types.
const SYN: u8 = 0;
const SYN_ACK: u8 = 1;
const ACK: u8 = 2;
pub(super) const BAD_CLUSTER: u8 = 3;

/// The first bytes of each packet.
const MAGIC: [u8; 2] = [0x53, 0xb0];
/// The chitchat protocol version with compressed packets, the only one that Skald supports.
const VERSION: u8 = 1;

/// The maximum decompressed size of a packet, in bytes. Enough for on the order of 10,000 members.
const MAX_DECOMPRESSED_BYTES: u64 = 1 << 20;
/// The maximum decompressed size of a SYN from an unknown peer, in bytes. Enough for about 500 members.
const MAX_UNKNOWN_PEER_BYTES: u64 = 32 << 10;
/// Token bucket for SYNs from unknown peers: refill rate per second, and burst size.
const UNKNOWN_PEER_RATE: f64 = 20.0;
const UNKNOWN_PEER_BURST: f64 = 100.0;
/// Unknown peers are rejected while the gossip state has more members than this.
const MAX_MEMBERS: usize = 5_000;
/// How long a peer stays known after this process sends it a SYN.
const KNOWN_PEER_TTL: Duration = Duration::from_secs(600);

/// Why a packet was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RejectReason {
    NotSigned,
    Malformed,
    TooLarge,
    UnknownPeer,
    OtherCluster(ClusterId),
}

impl RejectReason {
    /// Returns the value of the `reason` metric label.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::NotSigned => "not_signed",
            Self::Malformed => "malformed",
            Self::TooLarge => "too_large",
            Self::UnknownPeer => "unknown_peer",
            Self::OtherCluster(_) => "other_cluster",
        }
    }
}

/// Tracks known peers and rate-limits unknown ones.
pub(super) struct Admission {
    /// When this process last sent each peer a SYN.
    known_peers: HashMap<SocketAddr, Instant>,
    /// Tokens available to unknown peers, as of `last_refill`.
    tokens: f64,
    last_refill: Instant,
}

impl Admission {
    pub(super) fn new() -> Self {
        Self { known_peers: HashMap::new(), tokens: UNKNOWN_PEER_BURST, last_refill: Instant::now() }
    }

    /// Records that this process sent a SYN to `address`, which makes it a known peer.
    pub(super) fn record_syn(&mut self, address: SocketAddr, now: Instant) {
        // Evict expired peers only when the map is about to grow, which amortizes the scan.
        if self.known_peers.len() >= self.known_peers.capacity() {
            self.known_peers.retain(|_, at| now.duration_since(*at) < KNOWN_PEER_TTL);
        }
        self.known_peers.insert(address, now);
    }

    /// Checks whether a packet may be decoded. `member_count` is the number of nodes in the gossip state.
    pub(super) fn check(
        &mut self,
        packet: &[u8],
        from: SocketAddr,
        member_count: usize,
        now: Instant,
    ) -> Result<(), RejectReason> {
        let decompressed = decompressed_size(packet).ok_or(RejectReason::Malformed)?;
        if decompressed > MAX_DECOMPRESSED_BYTES {
            return Err(RejectReason::TooLarge);
        }
        if self.is_known(from, now) {
            return Ok(());
        }

        self.refill_tokens(now);
        let is_small_syn = packet[MESSAGE_TYPE_OFFSET] == SYN && decompressed <= MAX_UNKNOWN_PEER_BYTES;
        if !is_small_syn || member_count > MAX_MEMBERS || self.tokens < 1.0 {
            return Err(RejectReason::UnknownPeer);
        }
        self.tokens -= 1.0;
        Ok(())
    }

    fn is_known(&self, peer: SocketAddr, now: Instant) -> bool {
        self.known_peers.get(&peer).is_some_and(|&last_syn| now.duration_since(last_syn) < KNOWN_PEER_TTL)
    }

    fn refill_tokens(&mut self, now: Instant) {
        let elapsed = now.duration_since(self.last_refill).as_secs_f64();
        self.tokens = (self.tokens + elapsed * UNKNOWN_PEER_RATE).min(UNKNOWN_PEER_BURST);
        self.last_refill = now;
    }
}

/// Returns the packet's length plus the decompressed size of its body. Returns `None` if the packet is
/// malformed or does not declare the size.
///
/// chitchat encodes each part of the body as a *block stream*, a sequence of blocks that may each be
/// compressed with zstd. A SYN and an ACK have one such part, and a SYN-ACK has two.
fn decompressed_size(packet: &[u8]) -> Option<u64> {
    let rest = packet.strip_prefix(&MAGIC)?.strip_prefix(&[VERSION])?;
    let (kind, mut rest) = rest.split_first()?;
    let streams = match *kind {
        SYN | ACK => 1,
        SYN_ACK => 2,
        _ => return None,
    };

    let mut sum = packet.len() as u64;
    for _ in 0..streams {
        sum += read_stream_size(&mut rest)?;
    }
    Some(sum)
}

/// Consumes one block stream and returns its decompressed size. A block is a type byte, a little-endian `u16`
/// length and the payload. A lone type byte of 0 ends the stream.
fn read_stream_size(rest: &mut &[u8]) -> Option<u64> {
    const END: u8 = 0;
    const COMPRESSED: u8 = 1;
    const UNCOMPRESSED: u8 = 2;

    let mut sum: u64 = 0;
    loop {
        let kind = *rest.split_off_first()?;
        if kind == END {
            return Some(sum);
        }

        let len = u16::from_le_bytes(rest.split_off(..2)?.try_into().ok()?);
        let block = rest.split_off(..usize::from(len))?;
        let size = match kind {
            // Rejects both an invalid zstd frame and one that does not declare its size.
            COMPRESSED => zstd_safe::get_frame_content_size(block).ok()??,
            UNCOMPRESSED => u64::from(len),
            _ => return None,
        };
        sum = sum.checked_add(size)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a SYN with `count` blocks, each of which decompresses to `len` bytes.
    fn syn_packet(count: usize, len: usize) -> Vec<u8> {
        let mut block = vec![0; 1000];
        let written = zstd_safe::compress(&mut block[..], &vec![0; len], 1).unwrap();
        let mut packet = vec![MAGIC[0], MAGIC[1], VERSION, SYN];
        for _ in 0..count {
            packet.push(1);
            packet.extend_from_slice(&(written as u16).to_le_bytes());
            packet.extend_from_slice(&block[..written]);
        }
        packet.push(0);
        packet
    }

    #[test]
    fn rejects_decompression_bomb() {
        let mut admission = Admission::new();
        let now = Instant::now();
        let member: SocketAddr = ([10, 0, 0, 1], 1).into();
        admission.record_syn(member, now);
        assert_eq!(admission.check(&syn_packet(10, 60_000), member, 0, now), Ok(()));
        assert_eq!(admission.check(&syn_packet(1000, 60_000), member, 0, now), Err(RejectReason::TooLarge));
        let truncated = &syn_packet(1, 60_000)[..10];
        assert_eq!(admission.check(truncated, member, 0, now), Err(RejectReason::Malformed));
    }

    #[test]
    fn rate_limits_unknown_peers() {
        let mut admission = Admission::new();
        let start = Instant::now();
        let peer = SocketAddr::from(([10, 0, 0, 2], 1));
        let small = syn_packet(1, 100);
        let mut count_admitted =
            |now| (0..1000).filter(|_| admission.check(&small, peer, 3, now).is_ok()).count();
        assert_eq!(count_admitted(start), 100);
        assert_eq!(count_admitted(start + Duration::from_secs(1)), 20);
        let later = start + Duration::from_secs(60);
        assert_eq!(admission.check(&syn_packet(1, 60_000), peer, 3, later), Err(RejectReason::UnknownPeer));
        assert_eq!(admission.check(&small, peer, MAX_MEMBERS + 1, later), Err(RejectReason::UnknownPeer));
        admission.record_syn(peer, later);
        assert_eq!(admission.check(&syn_packet(1, 60_000), peer, 3, later), Ok(()));
    }
}
