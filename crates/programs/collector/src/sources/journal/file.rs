//! Reader for systemd journal files, as specified in <https://systemd.io/JOURNAL_FILE_FORMAT>.
//!
//! A file is a sequence of objects. A chain of entry arrays lists the entries in write order, and each entry
//! references the data objects that hold its fields. Files are append-only, and the header counts an entry
//! only after it is completely written.
//!
//! In the *compact* variant of the format, references to objects take 32 bits instead of 64.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use skald_scraper::FileId;

/// The byte offsets of fields within the specification's structs, named after the struct and the field.
mod layout {
    pub(super) const FILE_INCOMPATIBLE_FLAGS: usize = 12;
    pub(super) const FILE_SEQNUM_ID: usize = 72;
    pub(super) const FILE_ENTRY_COUNT: usize = 152;
    pub(super) const FILE_TAIL_SEQNUM: usize = 160;
    pub(super) const FILE_ENTRY_ARRAY: usize = 176;
    pub(super) const FILE_TAIL_REALTIME: usize = 192;

    pub(super) const OBJECT_TYPE: usize = 0;
    pub(super) const OBJECT_FLAGS: usize = 1;
    pub(super) const OBJECT_SIZE: usize = 8;

    pub(super) const ARRAY_NEXT: usize = 16;

    pub(super) const ENTRY_SEQNUM: usize = 16;
    pub(super) const ENTRY_REALTIME: usize = 24;
    pub(super) const ENTRY_MONOTONIC: usize = 32;
    pub(super) const ENTRY_BOOT_ID: usize = 40;
    pub(super) const ENTRY_XOR_HASH: usize = 56;
}

/// Maximum size of a field, compressed or decompressed.
const MAX_FIELD_BYTES: u64 = 16 << 20;

/// Maximum number of fields read per entry.
const MAX_FIELDS: usize = 1024;

/// Limits of the per-file field cache: the number of fields, and the size of each.
const MAX_CACHED_FIELDS: usize = 512;
const MAX_CACHED_FIELD_BYTES: usize = 256;

/// Length of the file header prefix that this reader uses.
const HEADER_BYTES: usize = 208;

/// Supported `incompatible_flags`: LZ4, keyed hash, Zstandard and compact mode.
const SUPPORTED_FLAGS: u32 = 0b1_1110;
const FLAG_COMPACT: u32 = 1 << 4;

/// Object types.
const OBJECT_DATA: u8 = 1;
const OBJECT_ENTRY: u8 = 3;
const OBJECT_ENTRY_ARRAY: u8 = 6;

/// Sizes of the fixed part of each object type.
const ENTRY_ARRAY_HEADER_BYTES: u64 = 24;
const ENTRY_HEADER_BYTES: u64 = 64;
const DATA_HEADER_BYTES: u64 = 64;
const COMPACT_DATA_HEADER_BYTES: u64 = 72;

/// The flags of a data object that select its compression. The remaining one is XZ.
const COMPRESSION_MASK: u8 = 0b111;
const COMPRESSED_LZ4: u8 = 0b010;
const COMPRESSED_ZSTD: u8 = 0b100;

/// A 128-bit ID (`sd_id128_t`), such as a boot ID or a sequence number ID.
pub(super) type Id128 = [u8; 16];

/// An open journal file and the read position within it.
pub(super) struct JournalFile {
    file: File,
    /// The last known path. journald renames a file when it rotates it.
    pub(super) path: PathBuf,
    pub(super) id: FileId,
    /// Files with the same ID share one ascending series of sequence numbers.
    pub(super) seqnum_id: Id128,
    is_compact: bool,
    /// The entry array that contains the next entry, and the entry's index in it.
    array_offset: u64,
    array_index: u64,
    entries_read: u64,
    peeked: Option<EntryHeader>,
    /// Short fields, keyed by offset. journald deduplicates field values, so entries share them.
    field_cache: HashMap<u64, Arc<[u8]>>,
    /// Whether a read error has made the remaining entries inaccessible.
    pub(super) is_corrupt: bool,
}

/// The file header fields that change as entries are appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) entry_count: u64,
    /// The sequence number of the last entry, and its timestamp in microseconds.
    pub(super) tail_seqnum: u64,
    pub(super) tail_realtime: u64,
    entry_array_offset: u64,
}

/// An entry without its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryHeader {
    pub(super) seqnum: u64,
    /// Wall-clock time in microseconds since the Unix epoch.
    pub(super) realtime: u64,
    pub(super) monotonic: u64,
    pub(super) boot_id: Id128,
    pub(super) xor_hash: u64,
    offset: u64,
    size: u64,
}

impl JournalFile {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let mut header = [0; HEADER_BYTES];
        file.read_exact_at(&mut header, 0)?;

        if &header[..8] != b"LPKSHHRH" {
            return Err(invalid_data("invalid journal file signature"));
        }
        let flags = u32::from_le_bytes(array_at(&header, layout::FILE_INCOMPATIBLE_FLAGS));
        if flags & !SUPPORTED_FLAGS != 0 {
            return Err(invalid_data(
                "unsupported journal file flags: XZ compression, or a feature of a newer journald",
            ));
        }

        Ok(Self {
            id: FileId::from_metadata(&file.metadata()?),
            file,
            path: path.to_owned(),
            seqnum_id: array_at(&header, layout::FILE_SEQNUM_ID),
            is_compact: flags & FLAG_COMPACT != 0,
            array_offset: 0,
            array_index: 0,
            entries_read: 0,
            peeked: None,
            field_cache: HashMap::new(),
            is_corrupt: false,
        })
    }

    /// Returns `true` if no readable entries remain and none will be appended.
    pub(super) fn is_finished(&self) -> bool {
        (self.is_archived() || self.is_deleted()) && (self.is_corrupt || self.is_fully_read())
    }

    fn is_deleted(&self) -> bool {
        self.file.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }

    fn is_fully_read(&self) -> bool {
        self.header().is_ok_and(|header| self.entries_read >= header.entry_count)
    }

    /// Returns `true` if the file has been rotated: to `system@….journal`, or to `….journal~` after a crash.
    pub(super) fn is_archived(&self) -> bool {
        let name = self.path.file_name().unwrap_or_default().as_encoded_bytes();
        name.contains(&b'@') || name.ends_with(b"~")
    }

    pub(super) fn header(&self) -> io::Result<Header> {
        let mut header = [0; HEADER_BYTES];
        self.file.read_exact_at(&mut header, 0)?;
        Ok(Header {
            entry_count: u64_at(&header, layout::FILE_ENTRY_COUNT),
            tail_seqnum: u64_at(&header, layout::FILE_TAIL_SEQNUM),
            tail_realtime: u64_at(&header, layout::FILE_TAIL_REALTIME),
            entry_array_offset: u64_at(&header, layout::FILE_ENTRY_ARRAY),
        })
    }

    /// Returns the next entry without consuming it.
    pub(super) fn peek(&mut self, header: &Header) -> io::Result<Option<EntryHeader>> {
        if self.peeked.is_none() && self.entries_read < header.entry_count {
            self.peeked = Some(self.read_next(header)?);
        }
        Ok(self.peeked)
    }

    fn read_next(&mut self, header: &Header) -> io::Result<EntryHeader> {
        if self.array_offset == 0 {
            self.array_offset = header.entry_array_offset;
        }

        // Follow the chain until an array has an item at `array_index`.
        let item_bytes = self.offset_bytes() as u64;
        loop {
            let array = self.read_object(self.array_offset, OBJECT_ENTRY_ARRAY, ENTRY_ARRAY_HEADER_BYTES)?;
            if self.array_index < (array.size - ENTRY_ARRAY_HEADER_BYTES) / item_bytes {
                break;
            }
            let next = u64_at(&array.header, layout::ARRAY_NEXT);
            if next <= self.array_offset {
                return Err(invalid_data("entry array chain ends prematurely"));
            }
            self.array_offset = next;
            self.array_index = 0;
        }

        let offset =
            self.read_offset(self.array_offset + ENTRY_ARRAY_HEADER_BYTES + self.array_index * item_bytes)?;
        let entry = self.read_object(offset, OBJECT_ENTRY, ENTRY_HEADER_BYTES)?;
        Ok(EntryHeader {
            seqnum: u64_at(&entry.header, layout::ENTRY_SEQNUM),
            realtime: u64_at(&entry.header, layout::ENTRY_REALTIME),
            monotonic: u64_at(&entry.header, layout::ENTRY_MONOTONIC),
            boot_id: array_at(&entry.header, layout::ENTRY_BOOT_ID),
            xor_hash: u64_at(&entry.header, layout::ENTRY_XOR_HASH),
            offset,
            size: entry.size,
        })
    }

    /// Consumes the entry returned by [`JournalFile::peek`].
    pub(super) fn advance(&mut self) {
        self.array_index += 1;
        self.entries_read += 1;
        self.peeked = None;
    }

    /// Returns the fields of an entry, each as `NAME=value`.
    pub(super) fn read_fields(&mut self, entry: &EntryHeader) -> io::Result<Vec<Arc<[u8]>>> {
        // An item is the offset of a data object. In the regular format, a hash follows it.
        let item_bytes = if self.is_compact { 4 } else { 16 };
        let items = ((entry.size - ENTRY_HEADER_BYTES) / item_bytes).min(MAX_FIELDS as u64);
        let mut item_data = vec![0; (items * item_bytes) as usize];
        self.file.read_exact_at(&mut item_data, entry.offset + ENTRY_HEADER_BYTES)?;

        let mut fields = vec![];
        for item in item_data.chunks_exact(item_bytes as usize) {
            let offset =
                if self.is_compact { u32::from_le_bytes(array_at(item, 0)).into() } else { u64_at(item, 0) };
            fields.push(self.cached_field(offset)?);
        }
        Ok(fields)
    }

    fn cached_field(&mut self, offset: u64) -> io::Result<Arc<[u8]>> {
        if let Some(cached) = self.field_cache.get(&offset) {
            return Ok(cached.clone());
        }

        let field: Arc<[u8]> = self.read_field(offset)?.into();
        if field.len() <= MAX_CACHED_FIELD_BYTES {
            if self.field_cache.len() >= MAX_CACHED_FIELDS {
                self.field_cache.clear();
            }
            self.field_cache.insert(offset, field.clone());
        }
        Ok(field)
    }

    fn read_field(&self, offset: u64) -> io::Result<Vec<u8>> {
        let start = if self.is_compact { COMPACT_DATA_HEADER_BYTES } else { DATA_HEADER_BYTES };
        let object = self.read_object(offset, OBJECT_DATA, start)?;
        let payload_size = object.size - start;
        if payload_size > MAX_FIELD_BYTES {
            return Err(invalid_data("field too large"));
        }

        let mut payload = vec![0; payload_size as usize];
        self.file.read_exact_at(&mut payload, offset + start)?;

        let flags = object.header[layout::OBJECT_FLAGS];
        match flags & COMPRESSION_MASK {
            0 => Ok(payload),
            COMPRESSED_LZ4 => decompress_lz4(&payload),
            COMPRESSED_ZSTD => decompress_zstd(&payload),
            _ => Err(invalid_data("unsupported field compression: XZ")),
        }
    }

    fn offset_bytes(&self) -> usize {
        if self.is_compact { 4 } else { 8 }
    }

    /// Reads the offset stored at `position`.
    fn read_offset(&self, position: u64) -> io::Result<u64> {
        let mut offset = [0; 8];
        self.file.read_exact_at(&mut offset[..self.offset_bytes()], position)?;
        Ok(u64::from_le_bytes(offset))
    }

    /// Reads the first `header_bytes` of an object, and validates its type and size.
    fn read_object(&self, offset: u64, object_type: u8, header_bytes: u64) -> io::Result<Object> {
        let mut header = [0; COMPACT_DATA_HEADER_BYTES as usize];
        self.file.read_exact_at(&mut header[..header_bytes as usize], offset)?;

        let size = u64_at(&header, layout::OBJECT_SIZE);
        if header[layout::OBJECT_TYPE] != object_type || size < header_bytes {
            return Err(invalid_data("corrupt object header"));
        }
        Ok(Object { header, size })
    }
}

struct Object {
    /// Has room for the largest fixed part.
    header: [u8; COMPACT_DATA_HEADER_BYTES as usize],
    size: u64,
}

fn decompress_lz4(payload: &[u8]) -> io::Result<Vec<u8>> {
    let (len, compressed) = payload.split_first_chunk().ok_or_else(|| invalid_data("truncated LZ4 field"))?;
    let len = u64::from_le_bytes(*len);
    if len > MAX_FIELD_BYTES {
        return Err(invalid_data("field too large"));
    }
    lz4_flex::block::decompress(compressed, len as usize).map_err(|e| invalid_data(&e.to_string()))
}

fn decompress_zstd(payload: &[u8]) -> io::Result<Vec<u8>> {
    let mut decompressed = vec![];
    zstd::Decoder::new(payload)?.take(MAX_FIELD_BYTES).read_to_end(&mut decompressed)?;
    Ok(decompressed)
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, offset))
}

fn array_at<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    bytes[offset..offset + N].try_into().expect("slice has N bytes")
}

fn invalid_data(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.to_owned())
}
