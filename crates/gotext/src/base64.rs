//! Base64 with the behavior and error message of Go's `base64.StdEncoding`, except that padding is optional when
//! decoding.

use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, PAD};
use base64::{DecodeError, Engine as _, alphabet};

const ENGINE: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    PAD.with_decode_allow_trailing_bits(true).with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

pub(crate) fn encode(bytes: &[u8]) -> String {
    ENGINE.encode(bytes)
}

pub(crate) fn decode(text: &[u8]) -> Result<Vec<u8>, String> {
    // Go ignores newlines, but counts them in the offset of an error.
    let symbols = || text.iter().enumerate().filter(|(_, byte)| !matches!(byte, b'\r' | b'\n'));
    ENGINE.decode(symbols().map(|(_, byte)| *byte).collect::<Vec<_>>()).map_err(|error| {
        let is_symbol = |byte: u8| byte == b'=' || alphabet::STANDARD.as_str().contains(char::from(byte));
        // The engine may report a trailing invalid byte first. Go reports the earliest.
        let invalid = symbols().find(|(_, byte)| !is_symbol(**byte)).or_else(|| match error {
            DecodeError::InvalidByte(index, _) => symbols().nth(index),
            _ => None,
        });
        format!("illegal base64 data at input byte {}", invalid.map_or(text.len(), |(offset, _)| offset))
    })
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
        assert_eq!(decode(b"e!t5"), Err("illegal base64 data at input byte 1".into()));
    }
}
