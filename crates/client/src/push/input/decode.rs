//! Recognizes compressed and binary input by its first bytes.

use std::io::{self, Cursor, ErrorKind, Read};

/// The number of bytes that are examined, if they are available without waiting for a pipe.
const SAMPLE_BYTES: usize = 4096;
/// Log rotation can compress a file twice. The limit stops a file that decompresses to itself.
const MAX_LAYERS: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Format {
    Gzip,
    Zstd,
    Bzip2,
    Unsupported(&'static str),
}

/// The magic bytes at the start of each format.
const SIGNATURES: [(&[u8], Format); 12] = [
    (b"\x1f\x8b", Format::Gzip),
    (b"\x28\xb5\x2f\xfd", Format::Zstd),
    // A skippable frame, which `pzstd` writes first.
    (b"\x50\x2a\x4d\x18", Format::Zstd),
    (b"BZh", Format::Bzip2),
    (b"\xfd7zXZ\0", Format::Unsupported("xz")),
    (b"\x04\x22\x4d\x18", Format::Unsupported("LZ4")),
    (b"\x1f\x9d", Format::Unsupported("compress (.Z)")),
    (b"PK\x03\x04", Format::Unsupported("zip")),
    (b"7z\xbc\xaf\x27\x1c", Format::Unsupported("7z")),
    (b"Rar!\x1a\x07", Format::Unsupported("RAR")),
    (b"\xff\xfe", Format::Unsupported("UTF-16")),
    (b"\xfe\xff", Format::Unsupported("UTF-16")),
];

/// The text of an input.
pub(super) struct Decoded<'a> {
    pub(super) text: Box<dyn Read + 'a>,
    pub(super) is_compressed: bool,
}

/// Decompresses `input` as needed. Of a corrupt stream, the reader yields the intact part and then an error.
///
/// Uncompressed output of a pipe is never refused as binary, because the program may go on to write text.
///
/// # Errors
/// Fails if the input is an unsupported archive or is binary.
pub(super) fn decode<'a>(mut input: Box<dyn Read + 'a>, is_pipe: bool) -> io::Result<Decoded<'a>> {
    let unsupported = |message: String| Err(io::Error::new(ErrorKind::InvalidData, message));
    for layer in 0..=MAX_LAYERS {
        let is_raw_pipe = is_pipe && layer == 0;
        let mut sample = Vec::new();
        let rest: Box<dyn Read> = match read_sample(&mut input, is_pipe, &mut sample) {
            Ok(true) => input,
            Ok(false) => Box::new(End(None)),
            Err(error) => Box::new(End(Some(error))),
        };
        let format = detect(&sample);
        if format.is_none() && !is_raw_pipe && is_binary(&sample) {
            return unsupported("not a text file".to_owned());
        }
        let whole = Cursor::new(sample).chain(rest);
        input = match format {
            None => return Ok(Decoded { text: Box::new(whole), is_compressed: layer > 0 }),
            Some(Format::Gzip) => Box::new(flate2::read::MultiGzDecoder::new(whole)),
            Some(Format::Zstd) => Box::new(zstd::Decoder::new(whole)?),
            Some(Format::Bzip2) => Box::new(bzip2::read::MultiBzDecoder::new(whole)),
            Some(Format::Unsupported(name)) => {
                return unsupported(format!("{name} files are not supported; extract or convert it first"));
            }
        };
    }
    unsupported(format!("compressed more than {MAX_LAYERS} times"))
}

/// Reads the start of `input`, from a pipe only until the format is certain. Returns `false` at the end.
fn read_sample(input: &mut impl Read, is_pipe: bool, sample: &mut Vec<u8>) -> io::Result<bool> {
    let mut buffer = [0; SAMPLE_BYTES];
    let may_be_signature = |sample: &[u8]| SIGNATURES.iter().any(|(magic, _)| magic.starts_with(sample));
    while sample.len() < SAMPLE_BYTES && (!is_pipe || may_be_signature(sample)) {
        match input.read(&mut buffer[..SAMPLE_BYTES - sample.len()])? {
            0 => return Ok(false),
            length => sample.extend_from_slice(&buffer[..length]),
        }
    }
    Ok(true)
}

fn detect(sample: &[u8]) -> Option<Format> {
    if matches!(sample.get(257..263), Some(b"ustar\0" | b"ustar ")) && sample[..100].ends_with(b"\0") {
        return Some(Format::Unsupported("tar"));
    }
    let (_, format) = SIGNATURES.iter().find(|(magic, _)| sample.starts_with(magic))?;
    // Text can start with `BZh`, so also check the block size and the first byte of the block header.
    let is_text = matches!(format, Format::Bzip2)
        && !matches!(sample, [_, _, _, b'1'..=b'9'] | [_, _, _, b'1'..=b'9', 0x31 | 0x17, ..]);
    (!is_text).then_some(*format)
}

/// Random data has 9% control characters that terminals do not use. Text in any 8-bit encoding has hardly any.
fn is_binary(sample: &[u8]) -> bool {
    // A run of NUL bytes may be a hole in a log, so it counts once, and not at all between lines.
    let is_odd = |pair: &&[u8]| matches!(pair, [1..=9 | 11..=255, 0] | [_, 1..=6 | 14..=26 | 28..=31]);
    let odd_bytes = sample.windows(2).filter(is_odd).count();
    odd_bytes >= 4 && odd_bytes * 25 > sample.iter().filter(|byte| **byte != 0).count()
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
    fn read(input: &[u8], is_pipe: bool) -> (Vec<u8>, Option<String>) {
        let mut text = Vec::new();
        let decoded = decode(Box::new(input[..1].chain(&input[1..])), is_pipe);
        let error = decoded.and_then(|mut decoded| decoded.text.read_to_end(&mut text)).err();
        (text, error.map(|error| error.to_string()))
    }

    #[test]
    fn decompresses_all_members() {
        for compress in [gzip, bzip2, zstd, |text: &[u8]| gzip(&gzip(text))] {
            for is_pipe in [false, true] {
                let input = [compress(b"one\n"), compress(b"two\n")].concat();
                assert_eq!(read(&input, is_pipe), (b"one\ntwo\n".to_vec(), None));
            }
        }
    }

    #[test]
    fn yields_intact_part_of_truncated_stream_and_error() {
        for compress in [gzip, bzip2, zstd] {
            let input = [compress(b"one\n"), compress(b"two\n")].concat();
            let (text, error) = read(&input[..input.len() - 9], false);
            assert!(text.starts_with(b"one\n") && error.is_some(), "{text:?} {error:?}");
        }
    }

    #[test]
    fn refuses_archives_and_binary_files() {
        let tar = [&b"a.log"[..], &[0; 252], b"ustar\0", &[0; 249], b"text\n"].concat();
        let binary: Vec<u8> = (0..=255).collect();
        for (input, expected) in
            [(gzip(&tar), "tar"), (b"PK\x03\x04".to_vec(), "zip"), (binary, "not a text")]
        {
            assert!(read(&input, false).1.unwrap().starts_with(expected), "{expected}");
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
            assert_eq!(read(text, false), (text.to_vec(), None));
        }
    }
}
