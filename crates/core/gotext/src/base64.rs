//! Base64 with the behavior and error message of Go's `base64.StdEncoding`, except that padding is optional when
//! decoding.

use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, PAD};
use base64::{DecodeError, Engine as _, alphabet};

const ENGINE: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    PAD.with_decode_allow_trailing_bits(true).with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Invalid base64, like Go's `CorruptInputError`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("illegal base64 data at input byte {offset}")]
pub(crate) struct CorruptInput {
    offset: usize,
}

pub(crate) fn encode(bytes: &[u8]) -> String {
    ENGINE.encode(bytes)
}

pub(crate) fn decode(text: &[u8]) -> Result<Vec<u8>, CorruptInput> {
    let symbols: Vec<u8> = symbol_offsets(text).map(|offset| text[offset]).collect();
    ENGINE.decode(symbols).map_err(|error| CorruptInput { offset: error_offset(text, &error) })
}

/// Returns the offsets of the bytes to decode. Go ignores newlines, but counts them in the offset of an error.
fn symbol_offsets(text: &[u8]) -> impl Iterator<Item = usize> {
    (0..text.len()).filter(|offset| !matches!(text[*offset], b'\r' | b'\n'))
}

/// Returns the offset in `text` at which Go reports `error`.
fn error_offset(text: &[u8], error: &DecodeError) -> usize {
    // The engine may report a trailing invalid byte first. Go reports the earliest.
    if let Some(offset) = symbol_offsets(text).find(|offset| !is_symbol(text[*offset])) {
        return offset;
    }
    match error {
        DecodeError::InvalidByte(index, _) => symbol_offsets(text).nth(*index).unwrap_or(text.len()),
        _ => text.len(),
    }
}

fn is_symbol(byte: u8) -> bool {
    byte == b'=' || alphabet::STANDARD.as_str().contains(char::from(byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn round_trips(bytes in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..40)) {
            proptest::prop_assert_eq!(decode(encode(&bytes).as_bytes()), Ok(bytes));
        }
    }

    #[test]
    fn matches_known_vectors() {
        assert_eq!(encode("päss/wörd?".as_bytes()), "cMOkc3Mvd8O2cmQ/");
        assert_eq!(decode(b"eCt5"), Ok(b"x+y".to_vec()));
        assert_eq!(decode(b"eA"), Ok(b"x".to_vec()));
        assert_eq!(
            decode(b"e!t5").map_err(|e| e.to_string()),
            Err("illegal base64 data at input byte 1".into())
        );
    }
}
