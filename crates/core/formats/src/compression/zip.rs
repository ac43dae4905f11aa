//! Reads the text files of a ZIP archive in order, without seeking, so that it also works on a pipe.
//!
//! The layout is that of PKWARE's `APPNOTE.TXT`, section 4.3. Each file is a *member*, whose data is either
//! *stored* as it is or *deflated*. Each header starts with a four-byte *signature*.
//!
//! ```text
//! for each member:   local header, name, extra field, data, [data descriptor]
//! at the end:        central directory (not needed here)
//! ```

use std::collections::VecDeque;
use std::io::{self, BufRead, ErrorKind, Read};

use bytes::Buf as _;
use flate2::Crc;
use flate2::bufread::DeflateDecoder;

use super::format::{Compression, is_binary};

const LOCAL_HEADER: [u8; 4] = *b"PK\x03\x04";
const DATA_DESCRIPTOR: [u8; 4] = *b"PK\x07\x08";
const CENTRAL_DIRECTORY: [u8; 4] = *b"PK\x01\x02";

const FLAG_ENCRYPTED: u16 = 1;
/// The checksum and the sizes follow the data.
const FLAG_DATA_DESCRIPTOR: u16 = 1 << 3;
const METHOD_STORED: u16 = 0;
const METHOD_DEFLATED: u16 = 8;

/// Bytes that are decompressed at a time. The first chunk of a member decides whether it is text.
const CHUNK_BYTES: u64 = 4096;
/// Bounds the work for binary members. They must be decompressed to be skipped, but produce no output, so a
/// caller's limit on the output does not cover them.
const MAX_SKIPPED_BYTES: u64 = 64 << 20;

/// Yields the text members, each ending in a line feed. Other members are skipped, and reported by an error at the end.
pub(super) struct ZipDecoder<R> {
    /// Decompresses deflated members. Headers and stored members bypass it through `get_mut`.
    input: DeflateDecoder<R>,
    state: State,
    output: VecDeque<u8>,
    /// The name of the first member that was skipped.
    skipped: Option<String>,
    skipped_bytes: u64,
}

enum State {
    Start,
    /// This signature has been read.
    Header([u8; 4]),
    Member(Member),
}

struct Member {
    name: String,
    /// The bytes that remain of a stored member, or `None` if it is deflated.
    stored_bytes: Option<u64>,
    /// `None` if a data descriptor has the checksum.
    expected_crc: Option<u32>,
    crc: Crc,
    /// `None` before the first chunk.
    is_text: Option<bool>,
    needs_line_feed: bool,
}

/// What is known once the data of a member has ended.
struct Trailer {
    /// The checksum that the data should have.
    crc: u32,
    next_signature: [u8; 4],
}

impl<R: BufRead> ZipDecoder<R> {
    pub(super) fn new(input: R) -> Self {
        Self {
            input: DeflateDecoder::new(input),
            state: State::Start,
            output: VecDeque::new(),
            skipped: None,
            skipped_bytes: 0,
        }
    }

    fn read_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.input.get_mut().read_exact(&mut bytes).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => io::Error::new(error.kind(), "zip archive is truncated"),
            _ => error,
        })?;
        Ok(bytes)
    }

    fn start_member(&mut self) -> io::Result<Member> {
        // The fixed-size fields of the local header, after its signature (section 4.3.7).
        let header: [u8; 26] = self.read_array()?;
        let flags = (&header[2..]).get_u16_le();
        let method = (&header[4..]).get_u16_le();
        let crc = (&header[10..]).get_u32_le();
        let size = (&header[14..]).get_u32_le();
        let name_len = usize::from((&header[22..]).get_u16_le());
        let extra_len = usize::from((&header[24..]).get_u16_le());

        let mut fields = vec![0; name_len + extra_len];
        self.input.get_mut().read_exact(&mut fields)?;
        let name = String::from_utf8_lossy(&fields[..name_len]).into_owned();

        let has_descriptor = flags & FLAG_DATA_DESCRIPTOR != 0;
        let is_empty = self.input.get_mut().fill_buf()?.starts_with(&DATA_DESCRIPTOR) || name.ends_with('/');
        // Only its size tells where a stored member ends. The header lacks the size if it holds the ZIP64 marker
        // `u32::MAX`, or a placeholder of 0 because the real size is in the data descriptor.
        let has_size = size < u32::MAX && (size > 0 || !has_descriptor || is_empty);
        let stored_bytes = match (method, flags & FLAG_ENCRYPTED) {
            (METHOD_DEFLATED, 0) => None,
            (METHOD_STORED, 0) if has_size => Some(u64::from(size)),
            _ => {
                return Err(invalid(format!(
                    "zip member {name:?} is encrypted or has an unsupported method; extract it first"
                )));
            }
        };

        self.input.reset_data();
        let expected_crc = if has_descriptor { None } else { Some(crc) };
        Ok(Member {
            name,
            stored_bytes,
            expected_crc,
            crc: Crc::new(),
            is_text: None,
            needs_line_feed: false,
        })
    }

    fn read_chunk(&mut self, mut member: Member) -> io::Result<State> {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
        if let Some(remaining) = &mut member.stored_bytes {
            let len = self.input.get_mut().take(CHUNK_BYTES.min(*remaining)).read_to_end(&mut chunk)?;
            *remaining -= len as u64;
        } else {
            (&mut self.input).take(CHUNK_BYTES).read_to_end(&mut chunk)?;
        }
        if chunk.is_empty() {
            return self.finish_member(&member).map(State::Header);
        }

        member.crc.update(&chunk);
        // Finder adds the attributes of each file as another member.
        let is_attributes = member.name.starts_with("__MACOSX/");
        let is_text = *member
            .is_text
            .get_or_insert_with(|| !is_binary(&chunk) && Compression::detect(&chunk) == Ok(None));
        if is_text && !is_attributes {
            member.needs_line_feed = !chunk.ends_with(b"\n");
            self.output = chunk.into();
            return Ok(State::Member(member));
        }

        self.skipped_bytes += chunk.len() as u64;
        if self.skipped_bytes > MAX_SKIPPED_BYTES {
            return Err(invalid("zip archive has too much binary data; extract it first"));
        }
        if !is_attributes && self.skipped.is_none() {
            self.skipped = Some(member.name.clone());
        }
        Ok(State::Member(member))
    }

    /// Verifies the checksum, and returns the next signature.
    fn finish_member(&mut self, member: &Member) -> io::Result<[u8; 4]> {
        let trailer = match member.expected_crc {
            Some(crc) => Trailer { crc, next_signature: self.read_array()? },
            None => self.read_data_descriptor()?,
        };

        if trailer.crc != member.crc.sum() {
            return Err(invalid(format!("zip member {:?} has a wrong checksum", member.name)));
        }
        if member.needs_line_feed {
            self.output.push_back(b'\n');
        }
        Ok(trailer.next_signature)
    }

    /// Reads a data descriptor and the signature after it. A descriptor consists of an optional signature, the
    /// checksum, and two sizes that have 4 bytes each, or 8 in ZIP64.
    fn read_data_descriptor(&mut self) -> io::Result<Trailer> {
        let first_word = self.read_array()?;
        let crc = if first_word == DATA_DESCRIPTOR { self.read_array()? } else { first_word };

        // Skip two short sizes. If no signature follows, the sizes are long, and 12 of their 16 bytes have been read.
        self.read_array::<8>()?;
        let mut next_signature = self.read_array()?;
        if !matches!(next_signature, LOCAL_HEADER | CENTRAL_DIRECTORY) {
            self.read_array::<4>()?;
            next_signature = self.read_array()?;
        }
        Ok(Trailer { crc: u32::from_le_bytes(crc), next_signature })
    }
}

impl<R: BufRead> Read for ZipDecoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.output.is_empty() {
            // The placeholder is the final state, so that nothing more is decoded after an error.
            self.state = match std::mem::replace(&mut self.state, State::Header(CENTRAL_DIRECTORY)) {
                State::Start => State::Header(self.read_array()?),
                State::Header(LOCAL_HEADER) => State::Member(self.start_member()?),
                State::Member(member) => self.read_chunk(member)?,
                State::Header(CENTRAL_DIRECTORY) => match self.skipped.take() {
                    Some(name) => return Err(invalid(format!("zip member {name:?} is not a text file"))),
                    None => break,
                },
                State::Header(_) => return Err(invalid("zip archive is corrupt")),
            };
        }
        self.output.read(buffer)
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

    #[test]
    fn reads_every_text_member_and_names_the_binary_one() {
        for archive in ARCHIVES {
            let mut text = Vec::new();
            let error = ZipDecoder::new(archive).read_to_end(&mut text).unwrap_err();
            assert_eq!(text, b"one\ntwo\nthree\n");
            assert_eq!(error.to_string(), r#"zip member "logs/core" is not a text file"#);
        }
    }

    #[test]
    fn detects_truncation_and_corruption() {
        let error = |archive: &[u8]| ZipDecoder::new(archive).read_to_end(&mut Vec::new()).unwrap_err();
        for archive in ARCHIVES {
            for len in 0..memchr::memmem::find(archive, &CENTRAL_DIRECTORY).unwrap() {
                assert_eq!(error(&archive[..len]).kind(), ErrorKind::UnexpectedEof, "{len}");
            }
        }

        let mut corrupt = ARCHIVES[0].to_vec();
        corrupt[memchr::memmem::find(ARCHIVES[0], b"two").unwrap()] = b'T';
        assert!(error(&corrupt).to_string().contains("checksum"));
    }
}
