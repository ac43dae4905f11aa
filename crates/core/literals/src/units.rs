//! Parsing and formatting of durations, byte sizes and floats, compatible with Go and Prometheus.

use crate::strings::quote;

const SECOND: i64 = 1_000_000_000;
const MILLISECOND: i64 = 1_000_000;
const MINUTE: i64 = 60 * SECOND;
const HOUR: i64 = 60 * MINUTE;

/// Prometheus duration units and their length in nanoseconds, in the required order.
const PROMETHEUS_UNITS: [(&str, i64); 7] = [
    ("y", 365 * 24 * HOUR),
    ("w", 7 * 24 * HOUR),
    ("d", 24 * HOUR),
    ("h", HOUR),
    ("m", MINUTE),
    ("s", SECOND),
    ("ms", MILLISECOND),
];

/// The magnitude of `i64::MIN`, the largest that a Go duration can have.
const MAX_MAGNITUDE: u64 = 1 << 63;
/// Digits of a fraction that always fit in a `u64`. Later ones are ignored.
const MAX_FRACTION_DIGITS: usize = 18;

/// An invalid duration, byte size or float. Displays as the message of the Go library that defines the syntax.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseUnitError {
    /// A Prometheus duration is empty.
    #[error("empty duration string")]
    EmptyPrometheusDuration,
    /// A Prometheus duration is malformed, or its units are out of order.
    #[error("not a valid duration string: {}", quote(.0))]
    InvalidPrometheusDuration(String),
    /// A Prometheus duration has an unknown unit.
    #[error("unknown unit {} in duration {}", quote(.unit), quote(.text))]
    UnknownPrometheusUnit {
        /// The unit.
        unit: String,
        /// The entire duration.
        text: String,
    },
    /// A Prometheus duration overflows.
    #[error("duration out of range")]
    PrometheusDurationOutOfRange,
    /// A Go duration is malformed or overflows.
    #[error("time: invalid duration {}", quote(.0))]
    InvalidGoDuration(String),
    /// A number in a Go duration has no unit.
    #[error("time: missing unit in duration {}", quote(.0))]
    MissingGoUnit(String),
    /// A Go duration has an unknown unit.
    #[error("time: unknown unit {} in duration {}", quote(.unit), quote(.text))]
    UnknownGoUnit {
        /// The unit.
        unit: String,
        /// The entire duration.
        text: String,
    },
    /// A byte size has an unknown unit.
    #[error("unhandled size name: {0}")]
    UnknownSizeUnit(String),
    /// A byte size overflows.
    #[error("too large: {0}")]
    SizeOutOfRange(String),
    /// A float is malformed.
    #[error("strconv.ParseFloat: parsing {}: invalid syntax", quote(.0))]
    InvalidFloat(String),
    /// A float overflows.
    #[error("strconv.ParseFloat: parsing {}: value out of range", quote(.0))]
    FloatOutOfRange(String),
}

/// Parses a Prometheus duration (`1h30m`, `5d`) into nanoseconds.
///
/// # Errors
/// Returns Prometheus' error message if the duration is invalid or out of range.
pub fn parse_prometheus_duration(text: &str) -> Result<i64, ParseUnitError> {
    if text == "0" {
        return Ok(0);
    }
    if text.is_empty() {
        return Err(ParseUnitError::EmptyPrometheusDuration);
    }

    let invalid = || ParseUnitError::InvalidPrometheusDuration(text.to_owned());
    let mut rest = text;
    let mut total: i64 = 0;
    let mut next_unit = 0;
    while !rest.is_empty() {
        let count: u64 = take_while(&mut rest, u8::is_ascii_digit).parse().map_err(|_| invalid())?;
        let unit = take_while(&mut rest, |b| !b.is_ascii_digit());
        if unit.is_empty() {
            return Err(invalid());
        }

        let Some(unit_index) = PROMETHEUS_UNITS.iter().position(|(name, _)| *name == unit) else {
            return Err(ParseUnitError::UnknownPrometheusUnit {
                unit: unit.to_owned(),
                text: text.to_owned(),
            });
        };
        if unit_index < next_unit {
            return Err(invalid());
        }
        next_unit = unit_index + 1;

        let (_, unit_nanos) = PROMETHEUS_UNITS[unit_index];
        let sum = i128::from(total) + i128::from(count) * i128::from(unit_nanos);
        total = i64::try_from(sum).map_err(|_| ParseUnitError::PrometheusDurationOutOfRange)?;
    }
    Ok(total)
}

/// Removes and returns the leading bytes that satisfy `predicate`, which must treat all non-ASCII bytes alike.
#[inline]
fn take_while<'t>(rest: &mut &'t str, predicate: impl Fn(&u8) -> bool) -> &'t str {
    let len = rest.bytes().take_while(predicate).count();
    let (taken, after) = rest.split_at(len);
    *rest = after;
    taken
}

/// Formats a duration like Prometheus (`1h30m`), truncated to milliseconds.
pub fn format_prometheus_duration(nanos: i64) -> String {
    let mut ms = nanos / MILLISECOND;
    if ms == 0 {
        return "0s".into();
    }

    let mut out = String::new();
    for (name, size) in PROMETHEUS_UNITS {
        let size = size / MILLISECOND;
        // Like Prometheus, use years and weeks only if they are exact: `90d` is clearer than `12w6d`.
        if matches!(name, "y" | "w") && ms % size != 0 {
            continue;
        }
        if ms / size > 0 {
            out.push_str(&format!("{}{name}", ms / size));
            ms %= size;
        }
    }
    out
}

/// Parses a duration into nanoseconds, like Go's `time.ParseDuration`.
///
/// # Errors
/// Returns Go's error message if the duration is invalid or out of range.
pub fn parse_go_duration(text: &str) -> Result<i64, ParseUnitError> {
    let invalid = || ParseUnitError::InvalidGoDuration(text.to_owned());
    let mut rest = text.trim_prefix(['+', '-']);
    if rest == "0" {
        return Ok(0);
    }
    if rest.is_empty() {
        return Err(invalid());
    }

    let mut magnitude: u64 = 0;
    while !rest.is_empty() {
        let count = UnitCount::take(&mut rest).ok_or_else(invalid)?;
        let unit = take_while(&mut rest, |b| *b != b'.' && !b.is_ascii_digit());
        let nanos = count.to_nanos(go_unit_nanos(unit, text)?).ok_or_else(invalid)?;
        magnitude = magnitude.checked_add(nanos).filter(|sum| *sum <= MAX_MAGNITUDE).ok_or_else(invalid)?;
    }

    let magnitude = i128::from(magnitude);
    let nanos = if text.starts_with('-') { -magnitude } else { magnitude };
    i64::try_from(nanos).map_err(|_| invalid())
}

/// The number before a unit in a Go duration, such as `1.5` in `1.5h`.
struct UnitCount<'t> {
    whole: u64,
    /// The digits after the decimal point.
    fraction: &'t str,
}

impl<'t> UnitCount<'t> {
    /// Removes the number at the start of `rest`. Returns `None` if there is none, or if it overflows.
    #[inline]
    fn take(rest: &mut &'t str) -> Option<Self> {
        let digits = take_while(rest, u8::is_ascii_digit);
        let mut fraction = "";
        if let Some(after_point) = rest.strip_prefix('.') {
            *rest = after_point;
            fraction = take_while(rest, u8::is_ascii_digit);
        }
        if digits.is_empty() && fraction.is_empty() {
            return None;
        }

        let whole = if digits.is_empty() { 0 } else { digits.parse().ok()? };
        (whole <= MAX_MAGNITUDE).then_some(Self { whole, fraction })
    }

    /// Multiplies the number by its unit. Returns `None` on overflow.
    #[inline]
    fn to_nanos(&self, unit_nanos: u64) -> Option<u64> {
        let whole_nanos = self.whole.checked_mul(unit_nanos).filter(|nanos| *nanos <= MAX_MAGNITUDE)?;
        if self.fraction.is_empty() {
            return Some(whole_nanos);
        }

        let digits = &self.fraction[..self.fraction.len().min(MAX_FRACTION_DIGITS)];
        let numerator: u64 = digits.parse().ok()?;
        let last_digit_nanos = unit_nanos as f64 / 10f64.powi(digits.len() as i32);
        Some(whole_nanos + (numerator as f64 * last_digit_nanos) as u64)
    }
}

/// Returns the length of `unit`, which is part of the Go duration `text`.
#[inline]
fn go_unit_nanos(unit: &str, text: &str) -> Result<u64, ParseUnitError> {
    match unit {
        "ns" => Ok(1),
        // Go accepts both the micro sign (U+00B5) and the Greek letter mu (U+03BC).
        "us" | "µs" | "μs" => Ok(1_000),
        "ms" => Ok(MILLISECOND as u64),
        "s" => Ok(SECOND as u64),
        "m" => Ok(MINUTE as u64),
        "h" => Ok(HOUR as u64),
        "" => Err(ParseUnitError::MissingGoUnit(text.to_owned())),
        _ => Err(ParseUnitError::UnknownGoUnit { unit: unit.to_owned(), text: text.to_owned() }),
    }
}

/// Converts nanoseconds to seconds with the rounding of Go's `Duration.Seconds`: 3.611 s becomes
/// 3.6109999999999998.
pub fn duration_seconds(nanos: i64) -> f64 {
    (nanos / SECOND) as f64 + (nanos % SECOND) as f64 / 1e9
}

/// Formats a duration like Go's `Duration.String`: `1h30m0s`, `250ms`, `1.5µs`.
pub fn format_go_duration(nanos: i64) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    let nanos = nanos.unsigned_abs();

    let text = match nanos {
        0 => return "0s".into(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => format!("{}{}µs", nanos / 1_000, format_fraction(nanos % 1_000, 3)),
        1_000_000..1_000_000_000 => {
            format!("{}{}ms", nanos / 1_000_000, format_fraction(nanos % 1_000_000, 6))
        }
        _ => {
            let seconds = nanos / 1_000_000_000;
            let tail = format!("{}{}s", seconds % 60, format_fraction(nanos % 1_000_000_000, 9));
            let minutes = seconds / 60;
            match minutes {
                0 => tail,
                1..60 => format!("{minutes}m{tail}"),
                _ => format!("{}h{}m{tail}", minutes / 60, minutes % 60),
            }
        }
    };
    format!("{sign}{text}")
}

/// Formats `value` as a point and up to `digits` decimal places, without trailing zeros. Zero is omitted.
fn format_fraction(value: u64, digits: usize) -> String {
    let padded = format!("{value:0digits$}");
    match padded.trim_end_matches('0') {
        "" => String::new(),
        significant => format!(".{significant}"),
    }
}

/// Parses a byte size (`5MB`, `1.5 KiB`) like `go-humanize`, the library that Loki uses.
///
/// # Errors
/// Returns that library's error message for an invalid number, an unknown unit or an overflow.
pub fn parse_bytes(text: &str) -> Result<u64, ParseUnitError> {
    let end = text.find(|c: char| !(c.is_numeric() || c == '.' || c == ',')).unwrap_or(text.len());
    let number = text[..end].replace(',', "");
    let value = parse_go_float(&number)?;

    let unit = text[end..].trim().to_lowercase();
    let factor: f64 = match unit.as_str() {
        "" | "b" => 1.0,
        "k" | "kb" => 1e3,
        "m" | "mb" => 1e6,
        "g" | "gb" => 1e9,
        "t" | "tb" => 1e12,
        "p" | "pb" => 1e15,
        "e" | "eb" => 1e18,
        "ki" | "kib" => 1024f64,
        "mi" | "mib" => 1024f64.powi(2),
        "gi" | "gib" => 1024f64.powi(3),
        "ti" | "tib" => 1024f64.powi(4),
        "pi" | "pib" => 1024f64.powi(5),
        "ei" | "eib" => 1024f64.powi(6),
        _ => return Err(ParseUnitError::UnknownSizeUnit(unit)),
    };

    let bytes = value * factor;
    if bytes >= u64::MAX as f64 {
        return Err(ParseUnitError::SizeOutOfRange(text.to_owned()));
    }
    Ok(bytes as u64)
}

/// Formats a byte size like Loki's `format_query` endpoint, rounded and with SI units: `5.2MB`.
pub fn format_bytes(bytes: u64) -> String {
    if bytes < 10 {
        return format!("{bytes}B");
    }

    let units = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    let exponent = ((bytes as f64).ln() / 1000f64.ln()).floor();
    // Scale to the unit, and round to one decimal place.
    let value = (bytes as f64 / 1000f64.powf(exponent) * 10.0 + 0.5).floor() / 10.0;
    let unit = units[(exponent as usize).min(units.len() - 1)];
    if value < 10.0 { format!("{value:.1}{unit}") } else { format!("{value:.0}{unit}") }
}

/// Parses an integer with an optional base prefix (`0x`, `0b`, `0o`, `0`), like Go's `ParseInt` with base 0.
pub fn parse_go_int(text: &str) -> Option<i64> {
    let unsigned = text.trim_prefix(['+', '-']).to_ascii_lowercase();
    let (base, body) = match unsigned.as_bytes() {
        [b'0', b'x', ..] => (16, &unsigned[2..]),
        [b'0', b'b', ..] => (2, &unsigned[2..]),
        [b'0', b'o', ..] => (8, &unsigned[2..]),
        [b'0', _, ..] => (8, &unsigned[1..]),
        _ => (10, &unsigned[..]),
    };
    if body.is_empty() || body.starts_with(['+', '-']) {
        return None;
    }

    let value = i128::from_str_radix(&body.replace('_', ""), base).ok()?;
    i64::try_from(if text.starts_with('-') { -value } else { value }).ok()
}

/// Parses a float like Go's `strconv.ParseFloat`.
///
/// # Errors
/// Returns Go's error message if the number is invalid or out of range.
pub fn parse_go_float(text: &str) -> Result<f64, ParseUnitError> {
    let invalid = || ParseUnitError::InvalidFloat(text.to_owned());
    let unsigned = text.trim_prefix(['+', '-']);
    let lower = unsigned.to_ascii_lowercase();

    let value = match lower.as_str() {
        "inf" | "infinity" => f64::INFINITY,
        // NaN must not have a sign.
        "nan" if unsigned.len() == text.len() => return Ok(f64::NAN),
        _ if lower.starts_with("0x") => parse_hex_float(&lower[2..]).ok_or_else(invalid)?,
        _ => {
            let is_decimal =
                lower.bytes().all(|b| b.is_ascii_digit() || matches!(b, b'.' | b'e' | b'+' | b'-'));
            if !is_decimal {
                return Err(invalid());
            }
            let value: f64 = lower.parse().map_err(|_| invalid())?;
            if value.is_infinite() {
                return Err(ParseUnitError::FloatOutOfRange(text.to_owned()));
            }
            value
        }
    };

    Ok(if text.starts_with('-') { -value } else { value })
}

/// Parses the part of a hexadecimal float after `0x`, such as `1.8p3`. The exponent is a power of two.
fn parse_hex_float(text: &str) -> Option<f64> {
    let (mantissa, exponent) = text.split_once('p')?;
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }

    let mut value = 0f64;
    for c in whole.chars().chain(fraction.chars()) {
        value = value * 16.0 + f64::from(c.to_digit(16)?);
    }
    let exponent: i32 = exponent.parse().ok()?;
    // Each hexadecimal digit after the point shifts the value by four bits.
    Some(value * 2f64.powi(exponent.checked_sub(4 * fraction.len() as i32)?))
}

/// Formats a sample value like Go's `strconv.FormatFloat(v, 'f', -1, 64)`.
pub fn format_float(value: f64) -> String {
    if value.is_nan() {
        "NaN".into()
    } else if value.is_infinite() {
        if value > 0.0 { "+Inf".into() } else { "-Inf".into() }
    } else {
        format!("{value}")
    }
}

/// Formats a float like Go's `fmt.Sprint`: the shortest representation, with an exponent outside `1e-4..1e6`.
pub fn format_float_short(value: f64) -> String {
    let magnitude = value.abs();
    if !value.is_finite() || value == 0.0 || (1e-4..1e6).contains(&magnitude) {
        return format_float(value);
    }

    format_exponent(&format!("{value:e}"), 'e')
}

/// Converts Rust's exponent notation (`1e5`) to Go's, which has a sign and at least two digits (`1e+05`).
/// The marker has the case of the formatting `verb`.
pub fn format_exponent(text: &str, verb: char) -> String {
    let (mantissa, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let marker = if verb.is_ascii_uppercase() { 'E' } else { 'e' };
    let sign = if exponent.starts_with('-') { '-' } else { '+' };
    let digits = exponent.trim_start_matches('-');
    format!("{mantissa}{marker}{sign}{digits:0>2}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_formats_prometheus_durations() {
        assert_eq!(parse_prometheus_duration("1h30m"), Ok(90 * MINUTE));
        assert_eq!(parse_prometheus_duration("100s500ms"), Ok(100_500 * MILLISECOND));
        assert_eq!(parse_prometheus_duration("").unwrap_err().to_string(), "empty duration string");
        assert_eq!(
            parse_prometheus_duration("5").unwrap_err().to_string(),
            "not a valid duration string: \"5\""
        );
        assert_eq!(
            parse_prometheus_duration("5m1h").unwrap_err().to_string(),
            "not a valid duration string: \"5m1h\""
        );
        assert_eq!(
            parse_prometheus_duration("0.5h").unwrap_err().to_string(),
            "unknown unit \".\" in duration \"0.5h\""
        );
        assert_eq!(format_prometheus_duration(90 * SECOND), "1m30s");
        assert_eq!(format_prometheus_duration(7 * 24 * HOUR), "1w");
        assert_eq!(format_prometheus_duration(90 * 24 * HOUR), "90d");
    }

    #[test]
    fn parses_and_formats_go_durations() {
        assert_eq!(parse_go_duration("1.5h"), Ok(90 * MINUTE));
        assert_eq!(parse_go_duration("-250ms"), Ok(-250 * MILLISECOND));
        assert_eq!(parse_go_duration("5").unwrap_err().to_string(), "time: missing unit in duration \"5\"");
        assert_eq!(parse_go_duration("x").unwrap_err().to_string(), "time: invalid duration \"x\"");
        for (nanos, text) in [
            (0, "0s"),
            (5 * MINUTE, "5m0s"),
            (90 * MINUTE, "1h30m0s"),
            (1_500_000, "1.5ms"),
            (1_500_000_000, "1.5s"),
            (-HOUR, "-1h0m0s"),
            (1_500, "1.5µs"),
        ] {
            assert_eq!(format_go_duration(nanos), text);
        }
    }

    #[test]
    fn parses_and_formats_byte_sizes_and_floats() {
        assert_eq!(parse_bytes("5MB"), Ok(5_000_000));
        assert_eq!(parse_bytes("1.5 KiB"), Ok(1536));
        assert_eq!(parse_bytes("5XB").unwrap_err().to_string(), "unhandled size name: xb");
        assert_eq!(format_bytes(5_242_880), "5.2MB");
        assert_eq!(format_bytes(20_000), "20kB");
        let error = parse_go_float("0x1F").unwrap_err().to_string();
        assert_eq!(error, "strconv.ParseFloat: parsing \"0x1F\": invalid syntax");
        assert_eq!(parse_go_float("0x1p4"), Ok(16.0));
        assert_eq!(parse_go_float("+Inf"), Ok(f64::INFINITY));
        assert!(parse_go_float("").is_err() && parse_go_float("1_0").is_err());
        assert_eq!(format_float(1e21), "1000000000000000000000");
        assert_eq!(format_float_short(999_999.5), "999999.5");
        assert_eq!(format_float_short(4e7), "4e+07");
        assert_eq!(format_float_short(-1_234_567.0), "-1.234567e+06");
        assert_eq!(format_float_short(123_456.5), "123456.5");
        assert_eq!(format_float_short(1_234_567_890.0), "1.23456789e+09");
        assert_eq!(format_float_short(1e21), "1e+21");
        assert_eq!(format_float_short(0.00001), "1e-05");
        assert_eq!(format_float_short(9.0), "9");
    }
}
