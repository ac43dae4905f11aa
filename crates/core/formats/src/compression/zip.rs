//! Reads the text files, or *members*, of a ZIP archive. The crate `rawzip` parses the archive.
//!
//! The directory of an archive is at its end. Java, and thus Logback, also writes the size of a member only after its
//! data. An archive is therefore read in place, from a file or from memory, and not as a stream.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use flate2::CrcReader;
use flate2::read::DeflateDecoder;
use rawzip::{
    CompressionMethod, RECOMMENDED_BUFFER_SIZE, RangeReader, ReaderAt, ZipArchive, ZipArchiveEntryWayfinder,
    ZipFileHeaderRecord, ZipLocator,
};

use super::format::{Compression, is_binary};

/// Bytes that are decompressed at a time. The first chunk of a member decides whether it is text.
const CHUNK_BYTES: usize = 4096;
/// The largest archive that is copied from a stream to memory.
const MAX_BUFFERED_BYTES: usize = 64 << 20;
/// With [`MAX_NAME_BYTES`], bounds the memory for the directory.
const MAX_LISTED_MEMBERS: usize = 256;
const MAX_NAME_BYTES: usize = 512;

/// Yields the text members, each ending in a line feed. Other members are skipped, and reported by an error at the end.
///
/// An archive without its end yields only `UnexpectedEof`, because it may still be written.
pub struct ZipDecoder {
    source: Source,
    /// `None` before the first read.
    directory: Option<Directory>,
    member: Option<OpenMember>,
    output: VecDeque<u8>,
    /// The name of the first member that was skipped.
    skipped: Option<String>,
}

#[derive(Clone)]
enum Source {
    File(Arc<File>),
    Memory(Bytes),
}

/// A cursor in the directory of an archive.
struct Directory {
    archive: ZipArchive<Source>,
    listed: VecDeque<Member>,
    /// Where the members that are not yet listed start.
    offset: u64,
    /// The size of the archive, less that of the members that were opened. Members that overlap would exceed it, and
    /// could cause any amount of work without output.
    unclaimed_bytes: u64,
}

struct Member {
    name: String,
    location: ZipArchiveEntryWayfinder,
    method: CompressionMethod,
    is_encrypted: bool,
    crc: u32,
}

struct OpenMember {
    name: String,
    data: CrcReader<Box<dyn Read + Send + Sync>>,
    expected_crc: u32,
    /// `None` before the first chunk.
    last_byte: Option<u8>,
}

impl ZipDecoder {
    /// Reads a regular file, without moving its cursor.
    pub fn from_file(file: Arc<File>) -> Self {
        Self::new(Source::File(file))
    }

    pub(super) fn from_bytes(archive: Bytes) -> Self {
        Self::new(Source::Memory(archive))
    }

    /// Copies `input` to memory.
    pub(super) fn from_stream(input: impl Read) -> io::Result<Self> {
        let mut archive = Vec::new();
        input.take(MAX_BUFFERED_BYTES as u64 + 1).read_to_end(&mut archive)?;
        if archive.len() > MAX_BUFFERED_BYTES {
            return Err(invalid(format!(
                "a zip archive in a pipe or in a compressed file may have at most {} MiB; save it as a file, and \
                 name that",
                MAX_BUFFERED_BYTES >> 20
            )));
        }
        Ok(Self::from_bytes(archive.into()))
    }

    fn new(source: Source) -> Self {
        Self { source, directory: None, member: None, output: VecDeque::new(), skipped: None }
    }

    /// Returns the path of the only file in the archive, or `None` if it does not have exactly one.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn sole_member(&self) -> io::Result<Option<String>> {
        let mut directory = Directory::locate(self.source.clone())?;
        let first = directory.next_member()?;
        if directory.next_member()?.is_some() {
            return Ok(None);
        }
        Ok(first.map(|member| member.name))
    }

    fn open_next_member(&mut self) -> io::Result<Option<OpenMember>> {
        let directory = match &mut self.directory {
            Some(directory) => directory,
            None => self.directory.insert(Directory::locate(self.source.clone())?),
        };
        directory.next_member()?.map(|member| directory.open(member)).transpose()
    }

    /// Moves the next chunk of `member` to the output. Returns `false` if the member has no more.
    fn read_chunk(&mut self, member: &mut OpenMember) -> io::Result<bool> {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        (&mut member.data)
            .take(CHUNK_BYTES as u64)
            .read_to_end(&mut chunk)
            .map_err(|error| invalid(format!("failed to read zip member {:?}: {error}", member.name)))?;

        if chunk.is_empty() {
            if member.data.crc().sum() != member.expected_crc {
                return Err(invalid(format!("zip member {:?} has a wrong checksum", member.name)));
            }
            if member.last_byte.is_some_and(|byte| byte != b'\n') {
                self.output.push_back(b'\n');
            }
            return Ok(false);
        }

        if member.last_byte.is_none() && (is_binary(&chunk) || Compression::detect(&chunk) != Ok(None)) {
            self.skipped.get_or_insert_with(|| member.name.clone());
            return Ok(false);
        }
        member.last_byte = chunk.last().copied();
        self.output = chunk.into();
        Ok(true)
    }
}

impl Read for ZipDecoder {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.output.is_empty() {
            if self.member.is_none() {
                self.member = self.open_next_member()?;
            }
            let Some(mut member) = self.member.take() else {
                return match self.skipped.take() {
                    Some(name) => Err(invalid(format!("zip member {name:?} is not a text file"))),
                    None => Ok(0),
                };
            };

            if self.read_chunk(&mut member)? {
                self.member = Some(member);
            }
        }
        self.output.read(buffer)
    }
}

impl Directory {
    fn locate(source: Source) -> io::Result<Self> {
        let len = match &source {
            Source::File(file) => file.metadata()?.len(),
            Source::Memory(bytes) => bytes.len() as u64,
        };
        let archive = ZipLocator::new()
            .locate_in_reader(source, &mut vec![0; RECOMMENDED_BUFFER_SIZE], len)
            .map_err(|(_, error)| to_io_error(error))?;
        let offset = archive.directory_offset();
        Ok(Self { archive, listed: VecDeque::new(), offset, unclaimed_bytes: len })
    }

    fn next_member(&mut self) -> io::Result<Option<Member>> {
        if self.listed.is_empty() {
            self.list_more().map_err(to_io_error)?;
        }
        Ok(self.listed.pop_front())
    }

    fn list_more(&mut self) -> Result<(), rawzip::Error> {
        let mut buffer = vec![0; RECOMMENDED_BUFFER_SIZE];
        let mut records = self.archive.entries_from(&mut buffer, self.offset);
        while self.listed.len() < MAX_LISTED_MEMBERS
            && let Some(record) = records.next_entry()?
        {
            let member = Member::new(&record);
            // Finder adds the attributes of each file as another member.
            if !record.is_dir() && !member.name.starts_with("__MACOSX/") {
                self.listed.push_back(member);
            }
        }
        self.offset = records.next_offset();
        Ok(())
    }

    fn open(&mut self, member: Member) -> io::Result<OpenMember> {
        let entry = self.archive.get_entry(member.location).map_err(to_io_error)?;
        let (start, end) = entry.compressed_data_range();
        self.unclaimed_bytes = self
            .unclaimed_bytes
            .checked_sub(end - start)
            .ok_or_else(|| invalid("zip archive is corrupt: its members are larger than itself"))?;

        let stored = RangeReader::new(self.archive.get_ref().clone(), start..end);
        let data: Box<dyn Read + Send + Sync> = match member.method {
            CompressionMethod::STORE if !member.is_encrypted => Box::new(stored),
            CompressionMethod::DEFLATE if !member.is_encrypted => Box::new(DeflateDecoder::new(stored)),
            _ => {
                return Err(invalid(format!(
                    "zip member {:?} is encrypted or has an unsupported method; extract it first",
                    member.name
                )));
            }
        };
        Ok(OpenMember {
            name: member.name,
            data: CrcReader::new(data),
            expected_crc: member.crc,
            last_byte: None,
        })
    }
}

impl Member {
    fn new(record: &ZipFileHeaderRecord<'_>) -> Self {
        let path = record.file_path();
        let name: &[u8] = path.as_ref();
        Self {
            name: String::from_utf8_lossy(&name[..name.len().min(MAX_NAME_BYTES)]).into_owned(),
            location: record.wayfinder(),
            method: record.compression_method(),
            is_encrypted: record.flags().is_encrypted(),
            crc: record.crc32(),
        }
    }
}

impl ReaderAt for Source {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        match self {
            Self::File(file) => FileExt::read_at(&**file, buffer, offset),
            Self::Memory(bytes) => ReaderAt::read_at(&bytes[..], buffer, offset),
        }
    }
}

fn to_io_error(error: rawzip::Error) -> io::Error {
    let message = format!("zip archive is corrupt: {error}");
    match error.into_kind() {
        rawzip::ErrorKind::MissingEndOfCentralDirectory | rawzip::ErrorKind::Eof => {
            io::Error::new(ErrorKind::UnexpectedEof, "zip archive is truncated")
        }
        rawzip::ErrorKind::IO(error) => error,
        _ => invalid(message),
    }
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each has a directory, `a.log` without a final line feed, a binary file, an empty file and `b.log`.
    const ARCHIVES: [&[u8]; 4] = [
        include_bytes!("testdata/stored.zip"),
        include_bytes!("testdata/deflated.zip"),
        include_bytes!("testdata/streamed.zip"),
        include_bytes!("testdata/streamed64.zip"),
    ];
    /// `app.log` with the lines `line 0` to `line 4999`, written by Java's `ZipOutputStream`, which Logback uses.
    const JAVA: &[u8] = include_bytes!("testdata/java.zip");

    fn decoder(archive: &[u8]) -> ZipDecoder {
        ZipDecoder::from_stream(archive).unwrap()
    }

    fn error(archive: &[u8]) -> io::Error {
        decoder(archive).read_to_end(&mut Vec::new()).unwrap_err()
    }

    #[test]
    fn reads_every_text_member_and_names_the_binary_one() {
        for archive in ARCHIVES {
            let mut text = Vec::new();
            let error = decoder(archive).read_to_end(&mut text).unwrap_err();
            assert_eq!(text, b"one\ntwo\nthree\n");
            assert_eq!(error.to_string(), r#"zip member "logs/core" is not a text file"#);
            assert_eq!(decoder(archive).sole_member().unwrap(), None);
        }
    }

    #[test]
    fn reads_what_java_writes() {
        let text = io::read_to_string(decoder(JAVA)).unwrap();
        assert!(text.lines().eq((0..5000).map(|number| format!("line {number}"))));
        assert_eq!(decoder(JAVA).sole_member().unwrap().as_deref(), Some("app.log"));
    }

    #[test]
    fn detects_truncation_and_corruption() {
        for archive in ARCHIVES {
            for len in 0..archive.len() {
                assert_eq!(error(&archive[..len]).kind(), ErrorKind::UnexpectedEof, "{len}");
            }
        }

        let mut corrupt = ARCHIVES[0].to_vec();
        corrupt[memchr::memmem::find(ARCHIVES[0], b"two").unwrap()] = b'T';
        assert!(error(&corrupt).to_string().contains("checksum"));
    }

    #[test]
    fn refuses_an_endless_stream() {
        let error = ZipDecoder::from_stream(io::repeat(0)).err().unwrap();
        assert!(error.to_string().contains("at most 64 MiB"), "{error}");
    }
}
