//! Parses and formats human-readable durations and byte sizes, such as `1h30m`, `7d`, `256KB` and `1.5MB`.
//!
//! The submodules are adapters for `#[serde(with = "…")]`. They round-trip, so a printed configuration can be
//! loaded again.

mod types;

use std::fmt::Write as _;
use std::time::Duration;

pub use self::types::{Period, Size};

const MICROSECOND: u64 = 1_000;
const MILLISECOND: u64 = 1_000 * MICROSECOND;
const SECOND: u64 = 1_000 * MILLISECOND;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// The units that [`format_nanos`] writes, with their length in nanoseconds. Go has none above the hour.
const PRINTED_UNITS: [(&str, u64); 6] =
    [("h", HOUR), ("m", MINUTE), ("s", SECOND), ("ms", MILLISECOND), ("us", MICROSECOND), ("ns", 1)];

/// A text is not a duration or a size.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseError(String);

/// Parses a duration into nanoseconds. Accepts Go syntax (`1h30m`, `1.5s`), Prometheus syntax (`7d`, `1w`,
/// `1y`) and a bare `0`.
///
/// # Errors
/// Fails if `text` is malformed, has no unit, is negative or exceeds 292 years.
pub fn parse_nanos(text: &str) -> Result<i64, ParseError> {
    let nanos = match text.trim() {
        "" => None,
        "0" => Some(0),
        components => sum_components(components),
    };
    let nanos = nanos.ok_or_else(|| {
        ParseError(format!("invalid duration {text:?}: expected for example 30s, 5m, 1h30m or 7d"))
    })?;
    i64::try_from(nanos)
        .map_err(|_| ParseError(format!("duration {text:?} exceeds the maximum of 292 years")))
}

/// Returns the nanoseconds of a sequence of numbers with units, or `None` if it is malformed.
fn sum_components(mut rest: &str) -> Option<u128> {
    // Integer components are summed separately, because an `f64` loses nanoseconds beyond about 100 days.
    let mut fractional = 0f64;
    let mut exact = 0u128;

    while !rest.is_empty() {
        let (number, after_number) = split_number(rest);
        let unit_len = after_number.find(is_number_char).unwrap_or(after_number.len());
        let scale = unit_nanos(&after_number[..unit_len])?;

        match number.parse::<u64>() {
            Ok(integer) => exact += u128::from(integer) * u128::from(scale),
            Err(_) => fractional += number.parse::<f64>().ok()? * scale as f64,
        }
        rest = &after_number[unit_len..];
    }

    Some(exact.saturating_add(fractional.round() as u128))
}

fn unit_nanos(unit: &str) -> Option<u64> {
    match unit {
        "ns" => Some(1),
        "us" | "µs" => Some(MICROSECOND),
        "ms" => Some(MILLISECOND),
        "s" => Some(SECOND),
        "m" => Some(MINUTE),
        "h" => Some(HOUR),
        "d" => Some(DAY),
        "w" => Some(7 * DAY),
        "y" => Some(365 * DAY),
        _ => None,
    }
}

/// Parses a [`Duration`]; see [`parse_nanos`].
///
/// # Errors
/// See [`parse_nanos`].
pub fn parse_duration(text: &str) -> Result<Duration, ParseError> {
    parse_nanos(text).map(|nanos| Duration::from_nanos(nanos.unsigned_abs()))
}

/// Formats nanoseconds in the syntax of [`parse_nanos`], omitting zero components: `1h30m`, `0s`.
pub fn format_nanos(nanos: i64) -> String {
    if nanos == 0 {
        return "0s".to_owned();
    }

    let mut out = String::new();
    if nanos < 0 {
        out.push('-');
    }

    let mut remaining = nanos.unsigned_abs();
    for (unit, scale) in PRINTED_UNITS {
        if remaining >= scale {
            let _ = write!(out, "{}{unit}", remaining / scale);
            remaining %= scale;
        }
    }
    out
}

/// Formats a [`Duration`]; see [`format_nanos`].
pub fn format_duration(duration: Duration) -> String {
    format_nanos(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX))
}

/// Parses a size in bytes, with an optional unit. As in Loki, `KB`, `MB`, `GB` and `TB` are powers of 1024,
/// the same as `KiB` and so on.
///
/// # Errors
/// Fails if `text` is malformed or overflows `u64`.
pub fn parse_bytes(text: &str) -> Result<u64, ParseError> {
    let (number, unit) = split_number(text.trim());
    let scaled = unit_bytes(unit.trim()).and_then(|scale| scale_number(number, scale));
    // Helm writes a million as `1e+06`.
    scaled.or_else(|| crate::yaml::from_json(&text.into()).ok()).ok_or_else(|| {
        ParseError(format!("invalid size {text:?}: expected for example 1048576, 256KB, 1.5MB or 2GB"))
    })
}

fn unit_bytes(unit: &str) -> Option<u64> {
    match unit.to_ascii_lowercase().as_str() {
        "" | "b" => Some(1),
        "k" | "kb" | "kib" => Some(1 << 10),
        "m" | "mb" | "mib" => Some(1 << 20),
        "g" | "gb" | "gib" => Some(1 << 30),
        "t" | "tb" | "tib" => Some(1 << 40),
        _ => None,
    }
}

/// Returns `number` times `scale`, or `None` if the number is malformed or the product overflows.
fn scale_number(number: &str, scale: u64) -> Option<u64> {
    if let Ok(integer) = number.parse::<u64>() {
        return integer.checked_mul(scale);
    }

    let product = number.parse::<f64>().ok()? * scale as f64;
    let fits = product.is_finite() && product < u64::MAX as f64;
    fits.then_some(product as u64)
}

/// Splits `text` after its leading decimal number.
fn split_number(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c| !is_number_char(c)).unwrap_or(text.len()))
}

fn is_number_char(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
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
        serializer.serialize_str(&super::format_duration(*value))
    }

    /// Deserializes a duration from a string.
    ///
    /// # Errors
    /// Fails if the string is not a valid duration.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        parse_duration(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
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
