//! Protobuf encoding of pushes and batches that avoids extra copies.
//!
//! A distributor receives a [`Push`], validates it, and sends each ingester a [`Batch`]. Both encode to a
//! header, which describes the streams and entries, and a body, which holds the lines.

use bytes::{Buf, BufMut, Bytes};
use prost::DecodeError;
use prost::encoding::{self, DecodeContext, WireType};
use skald_model::batch::Encoded;
use skald_model::{Batch, Error, Push, Result};

/// The `skald.v1.EncodedBatch` message. It is encoded from two buffers and decoded into one that shares the
/// received bytes.
///
/// The generated type would have a single buffer, which would cost an extra copy of the header and the body.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct EncodedBatch {
    header: Bytes,
    body: Bytes,
}

/// The protobuf field number of the message's only field, which holds the header followed by the body.
const DATA_TAG: u32 = 1;

impl EncodedBatch {
    pub(super) fn from_push(push: &Push) -> Self {
        let Encoded { header, body } = push.encode();
        Self { header: header.into(), body }
    }

    pub(super) fn from_batch(batch: &Batch) -> Self {
        let Encoded { header, body } = batch.encode();
        Self { header: header.into(), body }
    }

    pub(super) fn into_push(self) -> Result<Push> {
        Push::decode(&self.into_bytes(), &decompress)
            .map_err(|e| Error::invalid(format!("failed to decode push: {e}")))
    }

    pub(super) fn into_batch(self) -> Result<Batch> {
        Batch::decode(&self.into_bytes(), &decompress)
            .map_err(|e| Error::invalid(format!("failed to decode batch: {e}")))
    }

    fn len(&self) -> usize {
        self.header.len() + self.body.len()
    }

    /// Concatenates the header and the body. Zero-copy for a received message.
    fn into_bytes(self) -> Bytes {
        if self.body.is_empty() {
            return self.header;
        }
        [self.header, self.body].concat().into()
    }
}

/// An upper bound on Snappy's expansion ratio. A larger declared length is corrupt and must not be allocated.
const MAX_SNAPPY_RATIO: usize = 255;

/// Decompresses a raw Snappy block. Returns `None` if it is corrupt or does not expand to `len` bytes.
fn decompress(compressed: &[u8], len: usize) -> Option<Vec<u8>> {
    if snap::raw::decompress_len(compressed).ok()? != len || len / MAX_SNAPPY_RATIO > compressed.len() {
        return None;
    }
    let mut out = vec![0; len];
    snap::raw::Decoder::new().decompress(compressed, &mut out).ok()?;
    Some(out)
}

impl prost::Message for EncodedBatch {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        if self.len() == 0 {
            return;
        }
        encoding::encode_key(DATA_TAG, WireType::LengthDelimited, buf);
        encoding::encode_varint(self.len() as u64, buf);
        buf.put_slice(&self.header);
        buf.put_slice(&self.body);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> std::result::Result<(), DecodeError> {
        if tag != DATA_TAG {
            return encoding::skip_field(wire_type, tag, buf, ctx);
        }
        // A received message keeps all of its data in `header`; see `into_bytes`.
        self.body.clear();
        encoding::bytes::merge(wire_type, &mut self.header, buf, ctx)
    }

    fn encoded_len(&self) -> usize {
        match self.len() {
            0 => 0,
            len => encoding::key_len(DATA_TAG) + encoding::encoded_len_varint(len as u64) + len,
        }
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}
