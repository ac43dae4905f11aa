//! Recognizes compressed input, UTF-16 and binary input by its first bytes.

use std::fs::File;
use std::io::{self, BufReader, Cursor, ErrorKind, Read};
use std::os::unix::fs::FileExt as _;

use skald_formats::compression::{Compression, Decoder, MAX_LAYERS, ZipDecoder, is_binary};
use skald_formats::{utf8, utf16};

/// The number of bytes that are examined, if they are available without waiting for a pipe.
const SAMPLE_BYTES: usize = 4096;

/// Whether all of an input is available without waiting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Medium {
    #[default]
    File,
    /// A program may be writing the text as it runs.
    Pipe,
}

/// The text of an input.
pub(crate) struct Decoded<'a> {
    pub(crate) text: Box<dyn Read + 'a>,
    pub(crate) is_compressed: bool,
}

/// Returns the text of `file`, which is read from its start.
///
/// # Errors
/// Those of [`decode`].
pub(crate) fn decode_file(file: File) -> io::Result<Decoded<'static>> {
    match open_zip(&file)? {
        Some(archive) => decode_zip(archive),
        None => decode(Box::new(file), Medium::File),
    }
}

/// Returns a decoder if `file` is a ZIP archive that can be read in place. [`decode`] would copy it to memory.
///
/// # Errors
/// Fails if the process has too many open files.
pub(crate) fn open_zip(file: &File) -> io::Result<Option<ZipDecoder>> {
    // Reading at an offset fails for a pipe, and takes nothing from it.
    let mut head = [0; 8];
    if file.read_exact_at(&mut head, 0).is_err() || Compression::detect(&head) != Ok(Some(Compression::Zip)) {
        return Ok(None);
    }
    Ok(Some(ZipDecoder::from_file(file.try_clone()?.into())))
}

/// Returns the text of an archive from [`open_zip`].
///
/// # Errors
/// Those of [`decode`].
pub(crate) fn decode_zip(archive: ZipDecoder) -> io::Result<Decoded<'static>> {
    Ok(Decoded { is_compressed: true, ..decode(Box::new(archive), Medium::File)? })
}

/// Decompresses `input` as needed. If the compressed data is corrupt, reading yields the intact part and then
/// an error.
///
/// Uncompressed output of a pipe is never refused as binary, because the program may go on to write text.
///
/// # Errors
/// Fails if the input is an unsupported archive or is binary.
pub(crate) fn decode<'a>(mut input: Box<dyn Read + 'a>, medium: Medium) -> io::Result<Decoded<'a>> {
    // Each iteration unwraps one layer of compression, until the data is plain text.
    for layer in 0..=MAX_LAYERS {
        let mut sample = Vec::new();
        let rest = read_sample(input, medium, &mut sample);

        let format = Compression::detect(&sample)?;
        let is_utf16 = utf16::detect(&sample).is_some();
        let is_raw_pipe = medium == Medium::Pipe && layer == 0;
        if format.is_none() && !is_raw_pipe && !is_utf16 && is_binary(&sample) {
            return Err(unsupported("not a text file"));
        }

        let has_mark = is_utf16 || utf8::strip_bom(&sample).len() < sample.len();
        let whole = Cursor::new(sample).chain(rest);
        input = match format {
            None => {
                let text = if has_mark { utf16::to_utf8(Box::new(whole)) } else { Box::new(whole) };
                return Ok(Decoded { text, is_compressed: layer > 0 });
            }
            Some(format) => Box::new(Decoder::new(BufReader::new(whole), format)?),
        };
    }
    Err(unsupported(&format!("compressed more than {MAX_LAYERS} times")))
}

fn unsupported(message: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message)
}

/// Reads the start of `input` into `sample`, and returns a reader of the rest. Reading a pipe can block, so it
/// stops as soon as the sample cannot be the start of a compression signature.
fn read_sample<'a>(
    mut input: Box<dyn Read + 'a>,
    medium: Medium,
    sample: &mut Vec<u8>,
) -> Box<dyn Read + 'a> {
    let mut buffer = [0; SAMPLE_BYTES];
    while sample.len() < SAMPLE_BYTES && (medium == Medium::File || Compression::may_be_signature(sample)) {
        match input.read(&mut buffer[..SAMPLE_BYTES - sample.len()]) {
            Ok(0) => return Box::new(End(None)),
            Ok(length) => sample.extend_from_slice(&buffer[..length]),
            Err(error) => return Box::new(End(Some(error))),
        }
    }
    input
}

/// Stands in for a reader that ended or failed, and that must not be read again.
struct End(Option<io::Error>);

impl Read for End {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        self.0.take().map_or(Ok(0), Err)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn gzip(text: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), Default::default());
        encoder.write_all(text).unwrap();
        encoder.finish().unwrap()
    }

    fn bzip2(text: &[u8]) -> Vec<u8> {
        let mut encoder = bzip2::write::BzEncoder::new(Vec::new(), Default::default());
        encoder.write_all(text).unwrap();
        encoder.finish().unwrap()
    }

    fn zstd(text: &[u8]) -> Vec<u8> {
        zstd::encode_all(text, 1).unwrap()
    }

    /// Decodes `input`, whose first byte arrives separately. Returns the text and the error, if any.
    fn read(input: &[u8], medium: Medium) -> (Vec<u8>, Option<String>) {
        let mut text = Vec::new();
        let decoded = decode(Box::new(input[..1].chain(&input[1..])), medium);
        let error = decoded.and_then(|mut decoded| decoded.text.read_to_end(&mut text)).err();
        (text, error.map(|error| error.to_string()))
    }

    #[test]
    fn decompresses_all_members() {
        for compress in [gzip, bzip2, zstd, |text: &[u8]| gzip(&gzip(text))] {
            for medium in [Medium::File, Medium::Pipe] {
                let input = [compress(b"one\n"), compress(b"two\n")].concat();
                assert_eq!(read(&input, medium), (b"one\ntwo\n".to_vec(), None));
            }
        }
    }

    #[test]
    fn converts_utf16_and_removes_byte_order_marks() {
        let input: Vec<_> = "\u{feff}zwölf\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for input in [gzip(&input), input, "\u{feff}zwölf\r\n".into()] {
            assert_eq!(read(&input, Medium::File), ("zwölf\r\n".into(), None));
        }
    }

    #[test]
    fn yields_intact_part_of_truncated_stream_and_error() {
        for compress in [gzip, bzip2, zstd] {
            let input = [compress(b"one\n"), compress(b"two\n")].concat();
            let (text, error) = read(&input[..input.len() - 9], Medium::File);
            assert!(text.starts_with(b"one\n") && error.is_some(), "{text:?} {error:?}");
        }
    }

    #[test]
    fn refuses_archives_and_binary_files() {
        let tar = [&b"a.log"[..], &[0; 252], b"ustar\0", &[0; 249], b"text\n"].concat();
        let binary: Vec<u8> = (0..=255).collect();
        for (input, expected) in [(gzip(&tar), "tar"), (b"\xfd7zXZ\0".to_vec(), "xz"), (binary, "not a text")]
        {
            assert!(read(&input, Medium::File).1.unwrap().starts_with(expected), "{expected}");
        }
    }

    #[test]
    fn passes_unusual_text_through() {
        let holes = [&[0; 100][..], b"a\n", &[0; 5000], b"b\n"].concat();
        for text in [
            &holes[..],
            b"BZh is a region\n",
            b"\x1b[31mred\x1b[0m\x08\r",
            b"gr\xf6\xdfe \xe4\xf6\xfc\n",
            b"P",
        ] {
            assert_eq!(read(text, Medium::File), (text.to_vec(), None));
        }
    }
}
