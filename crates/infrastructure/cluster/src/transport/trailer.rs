//! The trailer with which a packet names the cluster of its sender.
//!
//! It follows each SYN, the message that starts a round of gossip. The codec ignores trailing bytes, so members that
//! do not know the trailer still take part. The signature, if any, follows the trailer and covers it.

use super::SENTINEL;
use crate::identity::ClusterId;

/// Ends a packet that has a trailer. It is not valid UTF-8, so the cluster label at the end of a plain SYN cannot match.
const MARKER: [u8; 4] = [0xff, b'C', b'I', b'D'];

pub(super) fn append(packet: &mut Vec<u8>, id: ClusterId) {
    packet.extend_from_slice(&id.0.to_le_bytes());
    packet.extend_from_slice(&MARKER);
}

pub(super) fn read(packet: &[u8]) -> Option<ClusterId> {
    let id = packet.strip_suffix(&MARKER)?.last_chunk()?;
    Some(ClusterId(u64::from_le_bytes(*id)))
}

/// Returns the packet that tells the sender of a SYN why it gets no other response.
pub(super) fn refusal(id: ClusterId) -> Vec<u8> {
    let mut packet = SENTINEL.to_vec();
    append(&mut packet, id);
    packet
}

pub(super) fn is_refusal(packet: &[u8]) -> bool {
    packet.starts_with(&SENTINEL)
}
