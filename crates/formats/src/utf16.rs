//! UTF-16, which many programs on Windows write. It is recognized only by its byte order mark.

use std::io::Read;

use encoding_rs::{Encoding, UTF_16BE, UTF_16LE};
use encoding_rs_io::DecodeReaderBytes;

/// Returns the encoding of a text that starts with `head`, if that has a byte order mark of UTF-16.
///
/// ```
/// assert!(skald_formats::utf16::detect(b"\xff\xfeh\0i\0").is_some());
/// assert!(skald_formats::utf16::detect(b"hi").is_none());
/// ```
pub fn detect(head: &[u8]) -> Option<&'static Encoding> {
    let (encoding, _) = Encoding::for_bom(head)?;
    (encoding == UTF_16LE || encoding == UTF_16BE).then_some(encoding)
}

/// Returns a reader of `input` as UTF-8, without its byte order mark. An invalid code unit becomes U+FFFD.
pub fn to_utf8<'a>(input: Box<dyn Read + 'a>) -> Box<dyn Read + 'a> {
    Box::new(DecodeReaderBytes::new(input))
}
