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

/// Why a file with a checksum cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file is corrupt, or has another version number.
    #[error("checksum mismatch")]
    Mismatch,
    /// The file is not the expected JSON.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Why [`verify`] accepts a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verification {
    Matches,
    NoChecksum,
}

/// Returns the field as JSON text, ready for [`seal`].
pub(crate) fn unsealed_field() -> String {
    format!("{KEY}{UNSEALED}\"")
}

/// Fills in the checksum field of `file`, if it has one.
pub(crate) fn seal(file: &mut [u8], version: i64) {
    if let Some(field) = Field::locate(file, version) {
        file[field.digits].copy_from_slice(field.expected.as_bytes());
    }
}

/// Verifies the checksum field of `file`, if it has one.
pub(crate) fn verify(file: &[u8], version: i64) -> Result<Verification, Error> {
    let Some(field) = Field::locate(file, version) else { return Ok(Verification::NoChecksum) };
    if file[field.digits] != *field.expected.as_bytes() {
        return Err(Error::Mismatch);
    }
    Ok(Verification::Matches)
}

/// Returns `true` if `file` has a checksum field, and it matches.
pub(crate) fn is_sealed(file: &[u8], version: i64) -> bool {
    matches!(verify(file, version), Ok(Verification::Matches))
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
/// Fails if the checksum does not match or the JSON is invalid.
pub fn from_json<T: DeserializeOwned>(file: &[u8], version: i64) -> Result<T, Error> {
    verify(file, version)?;
    Ok(serde_json::from_slice(file)?)
}

/// The checksum field of a file.
struct Field {
    digits: Range<usize>,
    /// The digits of an intact file.
    expected: String,
}

impl Field {
    /// Finds the last checksum field of `file`, and computes the digits that it should have. User data cannot be
    /// mistaken for the key, because quotes inside JSON strings are escaped.
    fn locate(file: &[u8], version: i64) -> Option<Self> {
        let start = memchr::memmem::rfind(file, KEY.as_bytes())? + KEY.len();
        let end = start + UNSEALED.len();

        let mut crc = crc32fast::Hasher::new();
        crc.update(&version.to_le_bytes());
        crc.update(&file[..start]);
        crc.update(file.get(end..)?);
        Some(Self { digits: start..end, expected: format!("{:08x}", crc.finalize()) })
    }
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
