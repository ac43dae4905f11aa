//! The form in which a batch travels between members, and in which the write-ahead log (WAL) stores it.
//!
//! ```text
//! u8 version (3) · varint bytes · varint entries · varint streams · one zstd frame
//! ```
//!
//! The frame holds the [encoding](skald_model::batch) of the batch, including its labels and structured metadata. The three numbers
//! are its [`BatchSize`], so that a receiver can refuse the batch, or reserve memory for it, before it decompresses anything.

use std::io::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use skald_model::Batch;
use skald_model::batch::{BatchSize, DecodeError, Encoded};
use skald_model::varint::{get_varint, put_varint};
use skald_runtime::pool::MAX_INLINE_BYTES;
use zstd::zstd_safe::{CCtx, CParameter};

const VERSION: u8 = 3;
/// Higher levels save a few percent of the bytes for several times the CPU.
const NETWORK_LEVEL: i32 = 1;
/// For a batch that no replica gets. It takes two thirds of the CPU, and its result is half as large again.
const UNREPLICATED_LEVEL: i32 = -3;
/// Each idle context holds up to 1.5 MB.
const MAX_IDLE_CONTEXTS: usize = 4;

/// Setting up a context takes a third as long as compressing a push of 100 KB.
static IDLE_CONTEXTS: Mutex<Vec<CCtx<'static>>> = Mutex::new(Vec::new());

/// A compressed [`Batch`]. Clones share their buffers.
///
/// # Examples
/// ```
/// use skald_model::Batch;
/// use skald_rpc::batch::CompressedBatch;
///
/// let sent = CompressedBatch::new(&Batch::default().encode(|_| true));
/// let received = CompressedBatch::from_bytes(sent.bytes().clone()).unwrap();
/// assert!(received.decompress().unwrap().streams.is_empty());
/// ```
#[derive(Clone, Debug)]
pub struct CompressedBatch {
    bytes: Bytes,
    /// Where the zstd frame starts in `bytes`.
    frame_start: usize,
    size: BatchSize,
    /// Spares an ingester in the same process the decompression.
    original: Option<Arc<Batch>>,
}

impl CompressedBatch {
    /// Compresses `encoded`.
    pub fn new(encoded: &Encoded<'_>) -> Self {
        Self::with_level(encoded, NETWORK_LEVEL)
    }

    /// Compresses all streams lightly, for the only ingester, and keeps the batch in case that runs in this process.
    pub fn unreplicated(batch: Arc<Batch>) -> Self {
        Self::with_original(batch, UNREPLICATED_LEVEL)
    }

    fn with_original(batch: Arc<Batch>, level: i32) -> Self {
        let compressed = Self::with_level(&batch.encode(|_| true), level);
        Self { original: Some(batch), ..compressed }
    }

    fn with_level(encoded: &Encoded<'_>, level: i32) -> Self {
        let size = encoded.size;
        let mut bytes = vec![VERSION];
        for number in [size.bytes, size.entries, size.streams] {
            put_varint(&mut bytes, number as u64);
        }

        let frame_start = bytes.len();
        let bytes = append_frame(bytes, encoded, level).expect("compressing into memory cannot fail");
        Self { bytes: bytes.into(), frame_start, size, original: None }
    }

    /// Wraps what [`Self::bytes`] returned. Reads only the size.
    ///
    /// # Errors
    /// Fails if `bytes` has another version, or no valid size.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        let (&version, mut rest) = bytes.split_first().ok_or(DecodeError::Truncated)?;
        if version != VERSION {
            return Err(DecodeError::Unknown(version));
        }

        let mut next = || {
            let (number, after) = get_varint(rest).ok_or(DecodeError::Truncated)?;
            rest = after;
            u32::try_from(number).map(|number| number as usize).map_err(|_| DecodeError::Truncated)
        };
        let size = BatchSize { bytes: next()?, entries: next()?, streams: next()? };
        Ok(Self { frame_start: bytes.len() - rest.len(), bytes, size, original: None })
    }

    /// Returns what is sent and logged.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the size of the batch that [`Self::decompress`] returns.
    pub fn size(&self) -> BatchSize {
        self.original.as_deref().map_or(self.size, Batch::size)
    }

    /// Returns `true` if [`Self::decompress`] is too short to be worth a blocking thread.
    pub fn is_quick_to_decompress(&self) -> bool {
        self.original.is_some() || self.size.bytes <= MAX_INLINE_BYTES
    }

    /// Returns the batch. The caller must have checked its [size](Self::size), which is what this allocates.
    ///
    /// # Errors
    /// Fails if the batch is corrupt, or is not of that size.
    pub fn decompress(&self) -> Result<Batch, DecodeError> {
        if let Some(batch) = &self.original {
            return Ok(Batch::clone(batch));
        }

        let batch = Batch::decode(&self.decompress_frame()?, &|_, _| None)?;
        if batch.entries.refs.len() != self.size.entries || batch.streams.len() != self.size.streams {
            return Err(DecodeError::Body);
        }
        Ok(batch)
    }

    fn decompress_frame(&self) -> Result<Bytes, DecodeError> {
        match zstd::bulk::decompress(&self.bytes[self.frame_start..], self.size.bytes) {
            Ok(encoded) if encoded.len() == self.size.bytes => Ok(encoded.into()),
            _ => Err(DecodeError::Body),
        }
    }
}

impl From<Arc<Batch>> for CompressedBatch {
    /// Compresses all streams, and keeps the batch for an ingester in this process.
    fn from(batch: Arc<Batch>) -> Self {
        Self::with_original(batch, NETWORK_LEVEL)
    }
}

fn append_frame(output: Vec<u8>, encoded: &Encoded<'_>, level: i32) -> std::io::Result<Vec<u8>> {
    let idle = IDLE_CONTEXTS.lock().pop();
    let mut context = idle.unwrap_or_default();
    let mut encoder = zstd::Encoder::with_context(output, &mut context);
    encoder.set_parameter(CParameter::CompressionLevel(level))?;
    // The encoder sizes its tables and buffers by this, which matters for small pushes.
    encoder.set_pledged_src_size(Some(encoded.size.bytes as u64))?;
    encoder.write_all(&encoded.header)?;
    // Numbers and text get a block each, and thus their own entropy codes.
    encoder.flush()?;
    for line in &encoded.lines {
        encoder.write_all(line)?;
    }

    let mut output = encoder.finish()?;
    output.shrink_to_fit();

    let mut idle = IDLE_CONTEXTS.lock();
    if idle.len() < MAX_IDLE_CONTEXTS {
        idle.push(context);
    }
    Ok(output)
}
