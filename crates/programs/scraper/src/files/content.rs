//! Positioned reads from plain and compressed files. Offsets always refer to the uncompressed content.

use std::fs::{self, File, Metadata};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, bail};
use memchr::memchr_iter;
use rustix::fs::OFlags;
use skald_formats::compression::{self, Compression, MAX_LAYERS};

use super::identity::{Comparison, FileId, Fingerprint, Prefix, Stat, WINDOW_BYTES};

/// Size of the blocks in which content is skipped.
const BLOCK_BYTES: usize = 64 << 10;

/// Parses the `decompression.format` setting.
pub(super) fn parse_format(name: &str) -> Result<Compression> {
    match name {
        "gz" => Ok(Compression::Gzip),
        "z" => Ok(Compression::Zlib),
        "bz2" => Ok(Compression::Bzip2),
        "zst" => Ok(Compression::Zstd),
        _ => bail!("unsupported compression {name:?}: use one of gz, z, bz2 or zst"),
    }
}

/// Returns `None` unless `path` leads to a regular file.
pub(super) fn stat_file(path: &Path) -> Option<Stat> {
    fs::metadata(path).ok().filter(Metadata::is_file).map(|metadata| Stat::from_metadata(&metadata))
}

/// An open file.
pub(super) struct Content {
    file: Arc<File>,
    /// The format that the job prescribes.
    format: Option<Compression>,
    /// The compressions of the file, from the outermost.
    layers: Vec<Compression>,
    /// The first [`WINDOW_BYTES`], as of the last call to [`Content::reload`].
    head: Vec<u8>,
    decoder: Option<Box<Decoder>>,
}

impl Content {
    /// Opens the file at `path`. Fails with `NotFound` if that is no longer the inode `id`, and with `PermissionDenied` if there is
    /// an `owner` and the file belongs to another user.
    pub(super) fn open(
        path: &Path,
        id: FileId,
        format: Option<Compression>,
        owner: Option<u32>,
    ) -> io::Result<Self> {
        let file = open_for_tailing(path)?;
        let metadata = file.metadata()?;
        if FileId::from_metadata(&metadata) != id {
            return Err(io::ErrorKind::NotFound.into());
        }
        // The open file is checked, because the owner can make the path lead elsewhere at any time.
        if let Some(owner) = owner.filter(|owner| *owner != metadata.uid()) {
            let message = format!(
                "it belongs to user {}, and the target allows only files of user {owner}",
                metadata.uid()
            );
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
        }

        let mut content = Self { file: Arc::new(file), format, layers: vec![], head: vec![], decoder: None };
        content.reload()?;
        Ok(content)
    }

    /// Reads the format and the head again, after the file has changed.
    pub(super) fn reload(&mut self) -> io::Result<()> {
        let mut head = [0; WINDOW_BYTES];
        self.layers = self.format.into_iter().collect();
        // Add one layer of decompression at a time, until the head no longer starts with a known magic
        // number.
        let len = loop {
            self.decoder = None;
            let len = self.read(0, &mut head)?;
            match Compression::detect(&head[..len])? {
                None => break len,
                Some(layer) if self.layers.len() < MAX_LAYERS => self.layers.push(layer),
                Some(_) => {
                    return Err(io::Error::new(io::ErrorKind::Unsupported, "compressed too many times"));
                }
            }
        };

        // Report a file that is corrupt from its first byte now. It looks empty, so no later read would.
        if len == 0
            && let Some(error) = self.corruption(true)
        {
            return Err(io::Error::new(io::ErrorKind::Unsupported, error.to_string()));
        }

        self.head.clear();
        self.head.extend_from_slice(&head[..len]);
        Ok(())
    }

    pub(super) fn head(&self) -> &[u8] {
        &self.head
    }

    pub(super) fn metadata(&self) -> io::Result<Metadata> {
        self.file.metadata()
    }

    /// Returns the path that the file has now, if the platform can tell.
    pub(super) fn current_path(&self) -> Option<PathBuf> {
        use std::os::fd::AsRawFd as _;
        fs::read_link(format!("/proc/self/fd/{}", self.file.as_raw_fd())).ok()
    }

    pub(super) fn is_compressed(&self) -> bool {
        !self.layers.is_empty()
    }

    /// Returns `true` if a read has reached the regular end of a compressed stream, which cannot grow.
    pub(super) fn is_complete(&self) -> bool {
        self.decoder.as_ref().is_some_and(|decoder| matches!(decoder.end, Some(Ok(()))))
    }

    /// Returns `true` if the content is compressed and ends regularly at `offset`.
    pub(super) fn is_complete_at(&mut self, offset: u64) -> bool {
        let window = offset.min(WINDOW_BYTES as u64);
        // Try to read one byte past `offset`. The read includes the window before `offset`, which the decoder
        // then retains, so that taking a fingerprint there does not decompress the file again.
        let mut buffer = [0; WINDOW_BYTES + 1];
        self.is_compressed()
            && self.read(offset - window, &mut buffer).is_ok_and(|len| len as u64 == window)
            && self.is_complete()
    }

    pub(super) fn has_decoder(&self) -> bool {
        self.decoder.is_some()
    }

    /// Returns the error that has ended a compressed stream, unless the stream is just incomplete and `may_grow`.
    pub(super) fn corruption(&self, may_grow: bool) -> Option<&io::Error> {
        match &self.decoder.as_ref()?.end {
            Some(Err(error)) if !may_grow || error.kind() != io::ErrorKind::UnexpectedEof => Some(error),
            _ => None,
        }
    }

    /// Frees the decompression state. The next read decompresses from the start.
    pub(super) fn release_decoder(&mut self) {
        self.decoder = None;
    }

    /// Reads from `offset` until `buffer` is full or the content ends. Returns the number of bytes read.
    pub(super) fn read(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        if !self.is_compressed() {
            return FileCursor { file: self.file.clone(), offset }.read(buffer);
        }

        // A decoder cannot seek backwards, so one that has passed `offset` is replaced.
        let decoder = match self.decoder.take().filter(|decoder| decoder.offset <= offset) {
            Some(decoder) => decoder,
            None => Box::new(Decoder::new(self.file.clone(), &self.layers)?),
        };
        Ok(self.decoder.insert(decoder).read(offset, buffer))
    }

    /// Returns the [`WINDOW_BYTES`] before `offset`, or `None` if the content ends earlier.
    fn read_before(&mut self, offset: u64) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = vec![0; offset.min(WINDOW_BYTES as u64) as usize];
        let len = self.read(offset - bytes.len() as u64, &mut bytes)?;
        Ok((len == bytes.len()).then_some(bytes))
    }

    pub(super) fn compare(&mut self, fingerprint: &Fingerprint) -> io::Result<Comparison> {
        let head = std::mem::take(&mut self.head);
        let comparison = fingerprint.compare(&head, |offset| self.read_before(offset));
        self.head = head;
        comparison
    }

    /// Like [`Content::compare`], but also reads and compares the fingerprint's prefix.
    pub(super) fn compare_fully(&mut self, fingerprint: &Fingerprint) -> io::Result<Comparison> {
        // The prefix comes before the tail, because a decoder only moves forward.
        let expected = fingerprint.prefix;
        if fingerprint.compare_head(&self.head) == Comparison::Same
            && self.read_prefix(expected.len)?.is_some_and(|prefix| prefix != expected)
        {
            return Ok(Comparison::Different);
        }
        self.compare(fingerprint)
    }

    /// Hashes the first `len` bytes. Returns `None` if the content ends earlier.
    fn read_prefix(&mut self, len: u64) -> io::Result<Option<Prefix>> {
        let mut prefix = Prefix::default();
        let mut buffer = vec![0; len.min(BLOCK_BYTES as u64) as usize];
        for offset in (0..len).step_by(BLOCK_BYTES) {
            let block = &mut buffer[..(len - offset).min(BLOCK_BYTES as u64) as usize];
            if self.read(offset, block)? < block.len() {
                return Ok(None);
            }
            prefix.extend(offset, block);
        }
        Ok(Some(prefix))
    }

    /// Returns the fingerprint with its tail at `offset`, or `None` if the content ends earlier.
    pub(super) fn fingerprint(&mut self, offset: u64) -> io::Result<Option<Fingerprint>> {
        let Some(before) = self.read_before(offset)? else { return Ok(None) };
        let mut fingerprint = Fingerprint::default();
        fingerprint.set_head(&self.head);
        fingerprint.set_tail(offset, &before);
        Ok(Some(fingerprint))
    }

    /// Returns the offset after `lines` lines, or the length of the content if it has fewer.
    pub(super) fn skip_lines(&mut self, mut lines: u64) -> io::Result<u64> {
        let mut offset = 0;
        let mut block = vec![0; BLOCK_BYTES];
        while lines > 0 {
            let len = self.read(offset, &mut block)?;
            let mut end = len;
            for newline in memchr_iter(b'\n', &block[..len]) {
                lines -= 1;
                if lines == 0 {
                    end = newline + 1;
                    break;
                }
            }

            offset += end as u64;
            if len == 0 {
                break;
            }
        }
        Ok(offset)
    }

    /// Returns the length of the content.
    pub(super) fn len(&mut self) -> io::Result<u64> {
        if self.is_compressed() { self.skip_lines(u64::MAX) } else { Ok(self.metadata()?.len()) }
    }

    /// Returns the first offset from `offset` on that is not known to lie in a hole of a sparse file.
    pub(super) fn skip_sparse(&self, offset: u64) -> u64 {
        rustix::fs::seek(&*self.file, rustix::fs::SeekFrom::Data(offset)).unwrap_or(offset)
    }
}

fn open_for_tailing(path: &Path) -> io::Result<File> {
    // Updating the access time costs as much as reading a line. Only the owner and root may skip it.
    #[cfg(target_os = "linux")]
    if let Ok(file) = open_nonblocking(path, OFlags::NOATIME) {
        return Ok(file);
    }
    open_nonblocking(path, OFlags::empty())
}

/// `O_NONBLOCK` keeps a named pipe that has replaced the file from blocking the job.
fn open_nonblocking(path: &Path, flags: OFlags) -> io::Result<File> {
    let flags = (flags | OFlags::NONBLOCK).bits().cast_signed();
    fs::OpenOptions::new().read(true).custom_flags(flags).open(path)
}

/// Reads a shared file sequentially.
struct FileCursor {
    file: Arc<File>,
    offset: u64,
}

impl Read for FileCursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.file.read_at(buffer, self.offset) {
                Ok(len) => {
                    self.offset += len as u64;
                    return Ok(len);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// A forward-only reader of a compressed file. It retains the bytes of the last read.
struct Decoder {
    stream: Box<dyn Read + Send>,
    /// The offset of `buffer` in the content.
    offset: u64,
    buffer: Vec<u8>,
    /// How the stream ended. After an error, the bytes before it are still valid.
    end: Option<io::Result<()>>,
}

impl Decoder {
    fn new(file: Arc<File>, layers: &[Compression]) -> io::Result<Self> {
        let mut stream: Box<dyn Read + Send> = match layers {
            [Compression::Zip, ..] => Box::new(compression::ZipDecoder::from_file(file)),
            _ => Box::new(FileCursor { file, offset: 0 }),
        };
        for layer in layers.strip_prefix(&[Compression::Zip]).unwrap_or(layers) {
            stream = Box::new(compression::Decoder::new(BufReader::new(stream), *layer)?);
        }
        Ok(Self { stream, offset: 0, buffer: vec![], end: None })
    }

    /// Copies the content at `offset` into `out`, and returns its length. `offset` must not precede
    /// `self.offset`.
    fn read(&mut self, offset: u64, out: &mut [u8]) -> usize {
        loop {
            let discarded = (offset - self.offset).min(self.buffer.len() as u64);
            self.buffer.drain(..discarded as usize);
            self.offset += discarded;

            // Until `offset` is reached, decompress one block at a time, which the next iteration discards.
            let wanted = if self.offset < offset { BLOCK_BYTES } else { out.len() };
            let missing = wanted.saturating_sub(self.buffer.len());
            if missing == 0 || self.end.is_some() {
                let len = out.len().min(self.buffer.len());
                out[..len].copy_from_slice(&self.buffer[..len]);
                return len;
            }

            self.end = match (&mut self.stream).take(missing as u64).read_to_end(&mut self.buffer) {
                Ok(len) if len < missing => Some(Ok(())),
                Ok(_) => None,
                Err(error) => Some(Err(error)),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(bytes: &[u8]) -> io::Result<Content> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, bytes).unwrap();
        Content::open(file.path(), FileId::from_metadata(&fs::metadata(&file).unwrap()), None, None)
    }

    #[test]
    fn reads_compressed_content_at_any_offset() {
        let data: Vec<u8> = (0..30_000u32).flat_map(|i| format!("{i}\n").into_bytes()).collect();
        let mut content = open(&zstd::encode_all(&data[..], 1).unwrap()).unwrap();
        let mut buffer = [0; 1000];
        for offset in [0, 10, 900, 150_000, 150_500, 70_000] {
            assert_eq!(content.read(offset as u64, &mut buffer).unwrap(), 1000);
            assert!(buffer[..] == data[offset..offset + 1000], "{offset}");
        }
        assert_eq!(content.skip_lines(11).unwrap(), 23);
        assert_eq!(content.len().unwrap(), data.len() as u64);
        assert!(content.is_complete());
    }

    #[test]
    fn rejects_archives_that_it_cannot_decode() {
        let encrypted = [&b"PK\x03\x04\0\0\x01"[..], &[0; 99]].concat();
        assert!(open(&encrypted).err().unwrap().to_string().contains("extract or convert it first"));
        assert_eq!(open(b"\xfd7zXZ\0...").err().unwrap().kind(), io::ErrorKind::Unsupported);
    }
}
