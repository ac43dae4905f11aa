//! Recognizes and decompresses request bodies and files.

mod bounded;
mod decoder;
mod format;
pub mod snappy;
mod zip;

pub use self::bounded::Decompressor;
pub use self::decoder::Decoder;
pub use self::format::{Compression, UnsupportedFormat, is_binary};
pub use self::zip::ZipDecoder;

/// Log rotation can compress a file twice. The limit stops a file that decompresses to itself.
pub const MAX_LAYERS: usize = 3;
