//! Reader for systemd journal files, as specified in <https://systemd.io/JOURNAL_FILE_FORMAT>.
//!
//! A file is a sequence of objects. A chain of entry arrays lists the entries in write order, and each entry
//! references the data objects that hold its fields. Files are append-only, and the header counts an entry
//! only after it is completely written.
//!
//! Numeric offsets in this file are those of the specification's structs. The fixed part of an entry array is
//! 24 bytes, that of an entry 64, and that of a data object 64 (72 in compact mode).

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::files::FileId;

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
        let flags = u32::from_le_bytes(array_at(&header, 12));
        if flags & !SUPPORTED_FLAGS != 0 {
            return Err(invalid_data(
                "unsupported journal file flags: XZ compression, or a feature of a newer journald",
            ));
        }
        Ok(Self {
            id: FileId::from_metadata(&file.metadata()?),
            file,
            path: path.to_owned(),
            seqnum_id: array_at(&header, 72),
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
        let is_deleted = || self.file.metadata().is_ok_and(|metadata| metadata.nlink() == 0);
        let is_fully_read = || self.header().is_ok_and(|header| self.entries_read >= header.entry_count);
        (self.is_archived() || is_deleted()) && (self.is_corrupt || is_fully_read())
    }

    /// Returns `true` if the file has been rotated: to `system@….journal`, or to `….journal~` after a crash.
    pub(super) fn is_archived(&self) -> bool {
        let name = self.path.file_name().unwrap_or_default().as_encoded_bytes();
        name.contains(&b'@') || name.ends_with(b"~")
    }

    pub(super) fn header(&self) -> io::Result<Header> {
        let mut header = [0; HEADER_BYTES];
        self.file.read_exact_at(&mut header, 0)?;
        let u64_at = |position: usize| u64::from_le_bytes(array_at(&header, position));
        Ok(Header {
            entry_count: u64_at(152),
            tail_seqnum: u64_at(160),
            tail_realtime: u64_at(192),
            entry_array_offset: u64_at(176),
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
        let item_bytes: u64 = if self.is_compact { 4 } else { 8 };
        loop {
            let array = self.read_object(self.array_offset, OBJECT_ENTRY_ARRAY, 24)?;
            if self.array_index < (array.size - 24) / item_bytes {
                break;
            }
            let next = u64::from_le_bytes(array_at(&array.header, 16));
            if next <= self.array_offset {
                return Err(invalid_data("entry array chain ends prematurely"));
            }
            (self.array_offset, self.array_index) = (next, 0);
        }
        let offset = self.read_offset(self.array_offset + 24 + self.array_index * item_bytes)?;
        let entry = self.read_object(offset, OBJECT_ENTRY, 64)?;
        let u64_at = |position: usize| u64::from_le_bytes(array_at(&entry.header, position));
        Ok(EntryHeader {
            seqnum: u64_at(16),
            realtime: u64_at(24),
            monotonic: u64_at(32),
            boot_id: array_at(&entry.header, 40),
            xor_hash: u64_at(56),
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
        let items = ((entry.size - 64) / item_bytes).min(MAX_FIELDS as u64);
        let mut item_data = vec![0; (items * item_bytes) as usize];
        self.file.read_exact_at(&mut item_data, entry.offset + 64)?;
        let mut fields = vec![];
        for item in item_data.chunks_exact(item_bytes as usize) {
            let offset = if self.is_compact {
                u32::from_le_bytes(array_at(item, 0)).into()
            } else {
                u64::from_le_bytes(array_at(item, 0))
            };
            if let Some(cached) = self.field_cache.get(&offset) {
                fields.push(cached.clone());
                continue;
            }
            let field: Arc<[u8]> = self.read_field(offset)?.into();
            if field.len() <= MAX_CACHED_FIELD_BYTES {
                if self.field_cache.len() >= MAX_CACHED_FIELDS {
                    self.field_cache.clear();
                }
                self.field_cache.insert(offset, field.clone());
            }
            fields.push(field);
        }
        Ok(fields)
    }

    fn read_field(&self, offset: u64) -> io::Result<Vec<u8>> {
        let start = if self.is_compact { 72 } else { 64 };
        let object = self.read_object(offset, OBJECT_DATA, start as usize)?;
        let payload_size = object.size - start;
        if payload_size > MAX_FIELD_BYTES {
            return Err(invalid_data("field too large"));
        }
        let mut payload = vec![0; payload_size as usize];
        self.file.read_exact_at(&mut payload, offset + start)?;
        // The object's flags select the compression: 1 is XZ, 2 is LZ4 and 4 is Zstandard.
        match object.header[1] & 0b111 {
            0 => Ok(payload),
            0b10 => {
                let Some((len, compressed)) = payload.split_first_chunk() else {
                    return Err(invalid_data("truncated LZ4 field"));
                };
                let len = u64::from_le_bytes(*len);
                if len > MAX_FIELD_BYTES {
                    return Err(invalid_data("field too large"));
                }
                lz4_flex::block::decompress(compressed, len as usize)
                    .map_err(|e| invalid_data(&e.to_string()))
            }
            0b100 => {
                let mut decompressed = vec![];
                let reader = zstd::Decoder::new(payload.as_slice())?;
                reader.take(MAX_FIELD_BYTES).read_to_end(&mut decompressed)?;
                Ok(decompressed)
            }
            _ => Err(invalid_data("unsupported field compression: XZ")),
        }
    }

    /// Reads the offset stored at `position`: 32 bits in compact mode, otherwise 64.
    fn read_offset(&self, position: u64) -> io::Result<u64> {
        let mut offset = [0; 8];
        self.file.read_exact_at(&mut offset[..if self.is_compact { 4 } else { 8 }], position)?;
        Ok(u64::from_le_bytes(offset))
    }

    /// Reads the first `header_bytes` of an object, and validates its type and size.
    fn read_object(&self, offset: u64, object_type: u8, header_bytes: usize) -> io::Result<Object> {
        let mut header = [0; 72];
        self.file.read_exact_at(&mut header[..header_bytes], offset)?;
        let size = u64::from_le_bytes(array_at(&header, 8));
        if header[0] != object_type || size < header_bytes as u64 {
            return Err(invalid_data("corrupt object header"));
        }
        Ok(Object { header, size })
    }
}

struct Object {
    header: [u8; 72],
    size: u64,
}

fn array_at<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    bytes[offset..offset + N].try_into().expect("slice has N bytes")
}

fn invalid_data(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.to_owned())
}
