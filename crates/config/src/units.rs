//! Parses and formats human-readable durations and byte sizes, such as `1h30m`, `7d`, `256KB` and `1.5MB`.
//!
//! The submodules are adapters for `#[serde(with = "…")]`. They round-trip, so a printed configuration can be
//! loaded again.

mod types;

use std::fmt::Write as _;
use std::time::Duration;

pub use self::types::{Period, Size};

/// Duration units and their length in nanoseconds. [`format_nanos`] refers to them by index.
const UNIT_NANOS: [(&str, u64); 9] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
    ("d", 86_400_000_000_000),
    ("w", 604_800_000_000_000),
];
const YEAR_NANOS: u64 = 365 * 86_400_000_000_000;

/// Parses a duration into nanoseconds. Accepts Go syntax (`1h30m`, `1.5s`), Prometheus syntax (`7d`, `1w`,
/// `1y`) and a bare `0`.
///
/// # Errors
/// Fails if `text` is malformed, has no unit, is negative or exceeds 292 years.
pub fn parse_nanos(text: &str) -> Result<i64, String> {
    let invalid = || format!("invalid duration {text:?}: expected for example 30s, 5m, 1h30m or 7d");
    let trimmed = text.trim();
    if trimmed == "0" {
        return Ok(0);
    }
    let mut rest = trimmed;
    // Integer components are summed separately, because an `f64` loses nanoseconds beyond about 100 days.
    let mut fractional = 0f64;
    let mut exact = 0u128;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !(c.is_ascii_digit() || c == '.')).ok_or_else(invalid)?;
        let (number, after) = rest.split_at(digits);
        let unit_len = after.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(after.len());
        let (unit, after) = after.split_at(unit_len);
        let scale = match unit {
            "y" => YEAR_NANOS,
            _ => UNIT_NANOS.iter().find(|(name, _)| *name == unit).ok_or_else(invalid)?.1,
        };
        match number.parse::<u64>() {
            Ok(integer) => exact += u128::from(integer) * u128::from(scale),
            Err(_) => fractional += number.parse::<f64>().map_err(|_| invalid())? * scale as f64,
        }
        rest = after;
    }
    if trimmed.is_empty() {
        return Err(invalid());
    }
    let nanos = exact + fractional.round() as u128;
    i64::try_from(nanos).map_err(|_| format!("duration {text:?} exceeds the maximum of 292 years"))
}

/// Parses a [`Duration`]; see [`parse_nanos`].
///
/// # Errors
/// See [`parse_nanos`].
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    parse_nanos(text).map(|n| Duration::from_nanos(n.unsigned_abs()))
}

/// Formats nanoseconds in the syntax of [`parse_nanos`], omitting zero components: `1h30m`, `0s`.
pub fn format_nanos(nanos: i64) -> String {
    let mut remaining = nanos.unsigned_abs();
    let mut out = String::new();
    if nanos < 0 {
        out.push('-');
    }
    for (unit, scale) in [
        ("h", UNIT_NANOS[6].1),
        ("m", UNIT_NANOS[5].1),
        ("s", UNIT_NANOS[4].1),
        ("ms", UNIT_NANOS[3].1),
        ("us", 1_000),
        ("ns", 1),
    ] {
        if remaining >= scale {
            let _ = write!(out, "{}{unit}", remaining / scale);
            remaining %= scale;
        }
    }
    if nanos == 0 {
        out.push_str("0s");
    }
    out
}

/// Parses a size in bytes, with an optional unit. As in Loki, `KB`, `MB`, `GB` and `TB` are powers of 1024,
/// the same as `KiB` and so on.
///
/// # Errors
/// Fails if `text` is malformed or overflows `u64`.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let invalid = || format!("invalid size {text:?}: expected for example 1048576, 256KB, 1.5MB or 2GB");
    let trimmed = text.trim();
    let digits = trimmed.find(|c: char| !(c.is_ascii_digit() || c == '.')).unwrap_or(trimmed.len());
    let (number, unit) = trimmed.split_at(digits);
    let shift = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kb" | "kib" => 10,
        "m" | "mb" | "mib" => 20,
        "g" | "gb" | "gib" => 30,
        "t" | "tb" | "tib" => 40,
        _ => return Err(invalid()),
    };
    match number.parse::<u64>() {
        Ok(integer) => integer.checked_mul(1 << shift).ok_or_else(invalid),
        Err(_) => {
            let value = number.parse::<f64>().map_err(|_| invalid())? * (1u64 << shift) as f64;
            if value.is_finite() && value < u64::MAX as f64 { Ok(value as u64) } else { Err(invalid()) }
        }
    }
}

/// Formats a size in the syntax of [`parse_bytes`], using the largest unit that divides it: `256KB`, `100MB`,
/// `1025`.
pub fn format_bytes(bytes: u64) -> String {
    for (unit, shift) in [("TB", 40), ("GB", 30), ("MB", 20), ("KB", 10)] {
        if bytes != 0 && bytes.trailing_zeros() >= shift {
            return format!("{}{unit}", bytes >> shift);
        }
    }
    bytes.to_string()
}

/// `#[serde(with = "skald_config::units::duration")]` for a [`Duration`].
pub mod duration {
    use super::{Duration, parse_duration};
    use serde::{Deserialize, Deserializer, Serializer};

    /// Serializes the duration as a string.
    ///
    /// # Errors
    /// Fails if the serializer does.
    pub fn serialize<S: Serializer>(value: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&super::format_nanos(i64::try_from(value.as_nanos()).unwrap_or(i64::MAX)))
    }

    /// Deserializes a duration from a string.
    ///
    /// # Errors
    /// Fails if the string is not a valid duration.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        parse_duration(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

/// `#[serde(with = "skald_config::units::nanos")]` for a duration stored as `i64` nanoseconds.
pub mod nanos {
    use serde::{Deserialize, Deserializer, Serializer};

    /// Serializes the duration as a string.
    ///
    /// # Errors
    /// Fails if the serializer does.
    pub fn serialize<S: Serializer>(value: &i64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&super::format_nanos(*value))
    }

    /// Deserializes a duration from a string.
    ///
    /// # Errors
    /// Fails if the string is not a valid duration.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i64, D::Error> {
        super::parse_nanos(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

/// `#[serde(with = "skald_config::units::bytes")]` for a size stored as `u64`, `usize` or `u32` bytes.
pub mod bytes {
    use serde::{Deserialize, Deserializer, Serializer};

    /// Serializes the size as a string.
    ///
    /// # Errors
    /// Fails if the serializer does.
    pub fn serialize<T: Copy + TryInto<u64>, S: Serializer>(
        value: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&super::format_bytes((*value).try_into().unwrap_or(u64::MAX)))
    }

    /// Deserializes a size from a string.
    ///
    /// # Errors
    /// Fails if the string is not a valid size or the size overflows `T`.
    pub fn deserialize<'de, T: TryFrom<u64>, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = super::parse_bytes(&text).map_err(serde::de::Error::custom)?;
        T::try_from(bytes)
            .map_err(|_| serde::de::Error::custom(format!("{text} is too large for this setting")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_go_and_prometheus_durations() {
        for (text, nanos) in [
            ("0", 0),
            ("0s", 0),
            ("5m", 300_000_000_000),
            ("1h30m", 5_400_000_000_000),
            ("1.5s", 1_500_000_000),
            ("7d", 604_800_000_000_000),
            ("1w", 604_800_000_000_000),
            ("1y", 31_536_000_000_000_000),
            ("250ms", 250_000_000),
            ("10us", 10_000),
        ] {
            assert_eq!(parse_nanos(text), Ok(nanos), "{text}");
        }
        for text in ["", "5", "h", "5 minutes", "-1h", "1h-", "1..5s", "999999y"] {
            assert!(parse_nanos(text).is_err(), "{text}");
        }
    }

    #[test]
    fn parses_sizes_as_powers_of_1024() {
        for (text, bytes) in [
            ("0", 0),
            ("17", 17),
            ("256KB", 256 << 10),
            ("1.5MB", 3 << 19),
            ("2gb", 2 << 30),
            ("64 MiB", 64 << 20),
        ] {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
        for text in ["", "KB", "1XB", "-1", "1e400MB", "99999999999TB"] {
            assert!(parse_bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn format_and_parse_round_trip() {
        for n in [0, 1, 999, 1_000_000, 5_400_000_000_000, 604_800_000_000_001, i64::MAX] {
            assert_eq!(parse_nanos(&format_nanos(n)), Ok(n));
        }
        for b in [0, 1, 1023, 1024, 1025, 256 << 20, u64::MAX] {
            assert_eq!(parse_bytes(&format_bytes(b)), Ok(b));
        }
    }
}
