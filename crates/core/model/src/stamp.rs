//! Push stamps, which identify a push across replicas and retries.

/// Identifies the push that a batch belongs to, and records when it was received.
///
/// The distributor assigns the stamp. All replicas and all retries within the cluster use the same one.
/// Replicas track each entry's push, so they can compare their contents by push instead of by entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PushStamp {
    /// The unique ID of the process that received the push, or 0 if the push has no sequence number.
    pub origin: u64,
    /// The push's sequence number within that process, below 2^62.
    pub sequence: u64,
    /// The receive time in Unix seconds, according to that process's clock.
    pub second: i64,
    /// Whether the ingester rejected some entries of the push. Other replicas may have accepted them.
    pub partial: bool,
    /// See [`Push::imported`](crate::Push::imported). Only relevant during ingestion, and not encoded.
    pub imported: bool,
    /// See [`Push::is_history`](crate::Push::is_history).
    pub is_history: bool,
}

/// The bit of the encoded sequence number that marks a partial push.
const PARTIAL_BIT: u64 = 1 << 63;
/// The bit that marks old logs. A release that does not know it takes the record for another push, and flushes a duplicate at worst.
const HISTORY_BIT: u64 = 1 << 62;
const SEQUENCE_BITS: u64 = !(PARTIAL_BIT | HISTORY_BIT);

impl PushStamp {
    /// Length of the encoded form in bytes.
    pub const ENCODED_LEN: usize = 24;

    /// Creates a stamp without an origin or a sequence number.
    pub fn unnumbered(second: i64) -> Self {
        Self { second, ..Self::default() }
    }

    /// Returns the push's ID, or `None` if the stamp is unnumbered.
    pub fn push_id(&self) -> Option<PushId> {
        (self.origin != 0).then_some(PushId { origin: self.origin, sequence: self.sequence })
    }

    /// Encodes `origin`, `sequence` and `second` as little-endian 64-bit integers. The top two bits of `sequence`
    /// hold `partial` and `is_history`.
    pub fn encode(&self) -> [u8; Self::ENCODED_LEN] {
        let mut sequence = self.sequence & SEQUENCE_BITS;
        if self.partial {
            sequence |= PARTIAL_BIT;
        }
        if self.is_history {
            sequence |= HISTORY_BIT;
        }

        let mut out = [0; Self::ENCODED_LEN];
        out[..8].copy_from_slice(&self.origin.to_le_bytes());
        out[8..16].copy_from_slice(&sequence.to_le_bytes());
        out[16..].copy_from_slice(&self.second.to_le_bytes());
        out
    }

    /// Decodes a stamp from [`PushStamp::encode`].
    pub fn decode(bytes: &[u8; Self::ENCODED_LEN]) -> Self {
        let (words, _) = bytes.as_chunks::<8>();
        let sequence = u64::from_le_bytes(words[1]);
        Self {
            origin: u64::from_le_bytes(words[0]),
            sequence: sequence & SEQUENCE_BITS,
            second: i64::from_le_bytes(words[2]),
            partial: sequence & PARTIAL_BIT != 0,
            imported: false,
            is_history: sequence & HISTORY_BIT != 0,
        }
    }
}

/// The cluster-wide unique ID of a push.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PushId {
    /// See [`PushStamp::origin`].
    pub origin: u64,
    /// See [`PushStamp::sequence`].
    pub sequence: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips() {
        for (partial, is_history) in [(false, false), (false, true), (true, false), (true, true)] {
            let stamp =
                PushStamp { origin: u64::MAX, sequence: 7, second: -3, partial, imported: false, is_history };
            assert_eq!(PushStamp::decode(&stamp.encode()), stamp);
        }
        let stamp = PushStamp { origin: u64::MAX, sequence: 7, ..PushStamp::default() };
        assert_eq!(stamp.push_id(), Some(PushId { origin: u64::MAX, sequence: 7 }));
        assert_eq!(PushStamp::unnumbered(5).push_id(), None);
    }
}
