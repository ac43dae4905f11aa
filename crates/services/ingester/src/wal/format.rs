//! On-disk format of a WAL segment file: a file header followed by records.
//!
//! ```text
//! file    "SKALDWAL" · u32 version (2) · u64 sequence · u64 first LSN · u32 crc32 of the preceding 28 bytes
//! record  u32 magic · u32 payload length · u64 LSN · u64 synced · u32 crc32 of the payload
//!         u32 crc32 of the preceding 28 bytes · payload
//! payload u8 tenant length · tenant · stamp (u64 origin · u64 sequence · i64 second) · compressed batch
//! ```
//!
//! The stamp is a [`PushStamp`]. All integers are little-endian. A record header's checksum is verified before
//! its length is trusted.
//!
//! `synced` is the file length that was durable when the record was written. It distinguishes corruption from
//! a torn write: invalid bytes below a later valid record's `synced` offset had been acknowledged, while
//! those beyond it may be a torn tail.

use bytes::Bytes;
use skald_model::{PushStamp, TenantId};

use super::Lsn;
use super::error::Corruption;

/// The format version that this build reads and writes.
pub(crate) const VERSION: u32 = 2;
/// Size of a file header in bytes.
pub(crate) const FILE_HEADER_LEN: usize = 32;
/// Size of a record header in bytes.
pub(crate) const RECORD_HEADER_LEN: usize = 32;
/// Maximum size of a record's payload in bytes.
pub(crate) const MAX_PAYLOAD_LEN: usize = 512 << 20;
/// Starts every record, so that replay can resynchronize after corruption.
pub(crate) const RECORD_MAGIC: [u8; 4] = [0xd7, b'S', b'k', 0x1e];

const FILE_MAGIC: &[u8; 8] = b"SKALDWAL";
/// The position of the checksum in both kinds of header.
const CHECKSUM_OFFSET: usize = 28;

/// The header of a segment file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileHeader {
    /// The format version.
    pub(crate) version: u32,
    /// The file's sequence number, which is also its name.
    pub(crate) sequence: u64,
    /// Lower bound on the LSNs in the file.
    pub(crate) first_lsn: Lsn,
}

impl FileHeader {
    pub(crate) fn encode(&self) -> [u8; FILE_HEADER_LEN] {
        let mut out = [0; FILE_HEADER_LEN];
        out[..8].copy_from_slice(FILE_MAGIC);
        out[8..12].copy_from_slice(&self.version.to_le_bytes());
        out[12..20].copy_from_slice(&self.sequence.to_le_bytes());
        out[20..28].copy_from_slice(&self.first_lsn.to_le_bytes());
        write_checksum(&mut out);
        out
    }

    /// Decodes the header at the start of `bytes`.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Corruption> {
        let bytes =
            bytes.get(..FILE_HEADER_LEN).ok_or_else(|| Corruption("truncated file header".to_owned()))?;
        if !bytes.starts_with(FILE_MAGIC) {
            return Err(Corruption("invalid magic bytes: not a Skald write-ahead log".to_owned()));
        }
        if !has_valid_checksum(bytes) {
            return Err(Corruption("file header checksum mismatch".to_owned()));
        }

        Ok(Self { version: u32_at(bytes, 8), sequence: u64_at(bytes, 12), first_lsn: u64_at(bytes, 20) })
    }
}

/// The header of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) payload_len: u32,
    pub(crate) lsn: Lsn,
    /// Durable length of the file when the record was written, in bytes.
    pub(crate) synced: u64,
    pub(crate) payload_crc: u32,
}

impl RecordHeader {
    pub(crate) fn encode(&self) -> [u8; RECORD_HEADER_LEN] {
        let mut out = [0; RECORD_HEADER_LEN];
        out[..4].copy_from_slice(&RECORD_MAGIC);
        out[4..8].copy_from_slice(&self.payload_len.to_le_bytes());
        out[8..16].copy_from_slice(&self.lsn.to_le_bytes());
        out[16..24].copy_from_slice(&self.synced.to_le_bytes());
        out[24..28].copy_from_slice(&self.payload_crc.to_le_bytes());
        write_checksum(&mut out);
        out
    }

    /// Decodes the header at the start of `bytes`. Returns `None` if it is truncated or invalid.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..RECORD_HEADER_LEN)?;
        if !bytes.starts_with(&RECORD_MAGIC) || !has_valid_checksum(bytes) {
            return None;
        }

        let header = Self {
            payload_len: u32_at(bytes, 4),
            lsn: u64_at(bytes, 8),
            synced: u64_at(bytes, 16),
            payload_crc: u32_at(bytes, 24),
        };
        (header.payload_len as usize <= MAX_PAYLOAD_LEN).then_some(header)
    }
}

/// Encodes the tenant and stamp, which precede the batch in a payload.
pub(crate) fn encode_prefix(tenant: &TenantId, stamp: &PushStamp) -> Vec<u8> {
    let name = tenant.as_str().as_bytes();
    let mut out = Vec::with_capacity(name.len() + 1 + PushStamp::ENCODED_LEN);
    out.push(u8::try_from(name.len()).expect("tenant IDs are at most 150 bytes"));
    out.extend_from_slice(name);
    out.extend_from_slice(&stamp.encode());
    out
}

/// The parts of a record's payload.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Payload {
    pub(crate) tenant: TenantId,
    pub(crate) stamp: PushStamp,
    /// The encoded batch.
    pub(crate) batch: Bytes,
}

/// Splits a payload. Returns `None` if its tenant or stamp is invalid.
pub(crate) fn decode_payload(payload: &Bytes) -> Option<Payload> {
    let name_end = 1 + usize::from(*payload.first()?);
    let name = str::from_utf8(payload.get(1..name_end)?).ok()?;
    let tenant = TenantId::new(name).ok()?;

    let rest = payload.get(name_end..)?;
    let stamp = PushStamp::decode(rest.first_chunk()?);
    let batch = payload.slice(name_end + PushStamp::ENCODED_LEN..);
    Some(Payload { tenant, stamp, batch })
}

fn write_checksum(header: &mut [u8]) {
    let (fields, checksum) = header.split_at_mut(CHECKSUM_OFFSET);
    checksum.copy_from_slice(&crc32fast::hash(fields).to_le_bytes());
}

fn has_valid_checksum(header: &[u8]) -> bool {
    crc32fast::hash(&header[..CHECKSUM_OFFSET]) == u32_at(header, CHECKSUM_OFFSET)
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn headers_round_trip_and_detect_bit_flips(
            sequence in any::<u64>(), lsn in any::<u64>(), len in 0..MAX_PAYLOAD_LEN as u32, synced in any::<u64>(),
            bit in 0usize..256,
        ) {
            let file = FileHeader { version: 1 + (len % 2), sequence, first_lsn: lsn };
            let record = RecordHeader { payload_len: len, lsn, synced, payload_crc: 7 };
            let (mut f, mut r) = (file.encode(), record.encode());
            prop_assert_eq!(FileHeader::decode(&f), Ok(file));
            prop_assert_eq!(RecordHeader::decode(&r), Some(record));
            f[bit / 8] ^= 1 << (bit % 8);
            r[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(FileHeader::decode(&f).is_err());
            prop_assert_eq!(RecordHeader::decode(&r), None);
        }

        #[test]
        fn payloads_round_trip_and_tolerate_truncation(n in any::<[u64; 2]>(), second in any::<i64>(), truncated_len in 0usize..40) {
            let tenant = TenantId::new("team-a").unwrap();
            let stamp = PushStamp { origin: n[0], sequence: n[1] >> 2, second, partial: n[1] & 1 != 0, imported: false, is_history: n[1] & 2 != 0 };
            let mut bytes = encode_prefix(&tenant, &stamp);
            bytes.extend_from_slice(b"batch");
            let bytes = Bytes::from(bytes);
            prop_assert_eq!(decode_payload(&bytes), Some(Payload { tenant, stamp, batch: Bytes::from_static(b"batch") }));
            let truncated = bytes.slice(..truncated_len.min(bytes.len()));
            let _ = decode_payload(&truncated);
        }
    }
}
