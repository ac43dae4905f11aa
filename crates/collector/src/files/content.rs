//! Positioned reads from plain and compressed files.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

/// A supported compression format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compression {
    Gzip,
    Zlib,
    Bzip2,
    Zstd,
}

impl Compression {
    /// Parses the `decompression.format` setting.
    pub(crate) fn from_name(name: &str) -> Result<Self, String> {
        match name {
            "gz" => Ok(Self::Gzip),
            "z" => Ok(Self::Zlib),
            "bz2" => Ok(Self::Bzip2),
            "zst" => Ok(Self::Zstd),
            _ => Err(format!("unsupported compression {name:?}: use one of gz, z, bz2 or zst")),
        }
    }

    /// Detects the format from the extension of `path`.
    pub(crate) fn from_extension(path: &Path) -> Option<Self> {
        match path.extension()?.to_str()? {
            "gz" => Some(Self::Gzip),
            "bz2" => Some(Self::Bzip2),
            "zst" => Some(Self::Zstd),
            _ => None,
        }
    }

    fn decoder(self, file: File) -> io::Result<Box<dyn Read + Send>> {
        let file = BufReader::with_capacity(64 << 10, file);
        Ok(match self {
            Self::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(file)),
            Self::Zlib => Box::new(flate2::bufread::ZlibDecoder::new(file)),
            Self::Bzip2 => Box::new(bzip2::bufread::MultiBzDecoder::new(file)),
            Self::Zstd => Box::new(zstd::Decoder::with_buffer(file)?),
        })
    }
}

/// Opens a file with `O_NOATIME` where permitted: updating the access time costs as much as reading a line.
pub(crate) fn open_noatime(path: &Path) -> io::Result<File> {
    #[cfg(target_os = "linux")]
    {
        let flags = rustix::fs::OFlags::NOATIME.bits().cast_signed();
        let opened = fs::OpenOptions::new().read(true).custom_flags(flags).open(path);
        // `O_NOATIME` is restricted to the file's owner and root.
        if !opened.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
            return opened;
        }
    }
    File::open(path)
}

/// A handle for reading a file's uncompressed content.
pub(crate) enum Content {
    /// Supports random access.
    Plain(File),
    /// Supports only forward reads.
    Compressed(DecompressingReader),
    /// An idle file that was closed temporarily to save file descriptors.
    Closed,
}

/// A buffered, forward-only reader of a compressed file.
pub(crate) struct DecompressingReader {
    decoder: Box<dyn Read + Send>,
    /// Offset of the start of `buffer` in the decompressed content.
    position: u64,
    buffer: Vec<u8>,
}

impl DecompressingReader {
    pub(crate) fn open(file: File, compression: Compression) -> io::Result<Self> {
        Ok(Self { decoder: compression.decoder(file)?, position: 0, buffer: vec![] })
    }

    /// Returns at least `min_len` bytes from `position`, or fewer at EOF. `position` must never decrease.
    pub(crate) fn fill(&mut self, position: u64, min_len: usize) -> io::Result<&[u8]> {
        // Decompress and discard everything before `position`, 64 KiB at a time.
        while self.position + (self.buffer.len() as u64) < position {
            self.position += self.buffer.len() as u64;
            self.buffer.clear();
            let skip = (position - self.position).min(64 << 10);
            if (&mut self.decoder).take(skip).read_to_end(&mut self.buffer)? == 0 {
                return Ok(&[]);
            }
        }
        self.buffer.drain(..(position - self.position) as usize);
        self.position = position;
        let missing = min_len.saturating_sub(self.buffer.len());
        (&mut self.decoder).take(missing as u64).read_to_end(&mut self.buffer)?;
        Ok(&self.buffer)
    }
}

impl Content {
    /// Reads from `position` until `buffer` is full or the file ends. Returns the number of bytes read.
    pub(crate) fn read(&mut self, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(file) => loop {
                match file.read_at(buffer, position) {
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    result => return result,
                }
            },
            Self::Compressed(reader) => {
                let bytes = reader.fill(position, buffer.len())?;
                buffer[..bytes.len()].copy_from_slice(bytes);
                Ok(bytes.len())
            }
            Self::Closed => Err(io::ErrorKind::NotFound.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn seeks_forward_in_compressed_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.gz");
        let data: Vec<u8> = (0..200_000u32).flat_map(|i| format!("{i}\n").into_bytes()).collect();
        let mut encoder =
            flate2::write::GzEncoder::new(File::create(&path).unwrap(), flate2::Compression::fast());
        encoder.write_all(&data).unwrap();
        encoder.finish().unwrap();
        let (file, compression) = (File::open(&path).unwrap(), Compression::from_extension(&path).unwrap());
        let mut content = Content::Compressed(DecompressingReader::open(file, compression).unwrap());
        let mut buffer = [0; 1000];
        for position in [0, 10, 900, 500_000, 500_500] {
            assert_eq!(content.read(position as u64, &mut buffer).unwrap(), 1000);
            assert!(buffer[..] == data[position..position + 1000], "{position}");
        }
        assert_eq!(content.read(data.len() as u64 - 3, &mut buffer).unwrap(), 3);
    }
}
