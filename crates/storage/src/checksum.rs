//! Checksums embedded in metadata files.
//!
//! A file carries `"skaldChecksum":"xxxxxxxx"` where other readers ignore it: as a JSON field, or as a value
//! in a Parquet footer. The digits are the CRC-32 of all other bytes and of the file's version number, so an
//! intact file under the wrong name fails verification too. A file without the field is accepted, because
//! other Delta writers do not add it.

use std::ops::Range;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

const KEY: &str = r#""skaldChecksum":""#;
/// The placeholder that [`seal`] replaces with the checksum.
pub(crate) const UNSEALED: &str = "00000000";

/// Returns the field as JSON text, ready for [`seal`].
pub(crate) fn unsealed_field() -> String {
    format!("{KEY}{UNSEALED}\"")
}

/// Fills in the checksum field of `file`, if it has one.
pub(crate) fn seal(file: &mut [u8], version: i64) {
    if let Some((digits, checksum)) = compute(file, version) {
        file[digits].copy_from_slice(checksum.as_bytes());
    }
}

/// Verifies the checksum field of `file`. Returns false if there is no such field.
pub(crate) fn verify(file: &[u8], version: i64) -> Result<bool, String> {
    let Some((digits, checksum)) = compute(file, version) else { return Ok(false) };
    if file[digits] == *checksum.as_bytes() { Ok(true) } else { Err("checksum mismatch".into()) }
}

/// Serializes a struct as a JSON object with a checksum field. Unversioned files use `version` 0.
///
/// # Errors
/// Fails if `value` does not serialize to a JSON object.
pub fn to_json(value: &impl Serialize, version: i64) -> serde_json::Result<Bytes> {
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct Sealed<T> {
        #[serde(flatten)]
        value: T,
        skald_checksum: &'static str,
    }
    let mut file = serde_json::to_vec(&Sealed { value, skald_checksum: UNSEALED })?;
    seal(&mut file, version);
    Ok(file.into())
}

/// Parses a file written by [`to_json`].
///
/// # Errors
/// Returns the reason if the checksum does not match or the JSON is invalid.
pub fn from_json<T: DeserializeOwned>(file: &[u8], version: i64) -> Result<T, String> {
    verify(file, version)?;
    serde_json::from_slice(file).map_err(|e| e.to_string())
}

/// Returns the position of the digits and their expected value. Quotes inside JSON strings are escaped, so
/// user data cannot be mistaken for the key.
fn compute(file: &[u8], version: i64) -> Option<(Range<usize>, String)> {
    let start = memchr::memmem::rfind(file, KEY.as_bytes())? + KEY.len();
    let end = start + UNSEALED.len();
    let mut crc = crc32fast::Hasher::new();
    crc.update(&version.to_le_bytes());
    crc.update(&file[..start]);
    crc.update(file.get(end..)?);
    Some((start..end, format!("{:08x}", crc.finalize())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
    struct Document {
        text: String,
    }

    #[test]
    fn bit_flips_never_cause_silent_corruption() {
        let document = Document { text: unsealed_field() };
        let file = to_json(&document, 7).unwrap();
        assert_eq!(from_json::<Document>(&file, 7).unwrap(), document);
        assert!(from_json::<Document>(&file, 8).is_err());
        for bit in 0..file.len() * 8 {
            let mut flipped = file.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(from_json::<Document>(&flipped, 7).ok().is_none_or(|read| read == document), "bit {bit}");
        }
    }
}
