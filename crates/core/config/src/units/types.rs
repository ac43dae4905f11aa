//! Durations and byte sizes, parsed and formatted as in Promtail.

use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skald_literals::units;

use super::ParseError;

/// A duration, such as `200ms`, `1h30m` or `5d`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Period(pub Duration);

impl Period {
    /// Creates a period of whole seconds.
    pub const fn seconds(seconds: u64) -> Self {
        Self(Duration::from_secs(seconds))
    }

    /// Creates a period of whole milliseconds.
    pub const fn millis(millis: u64) -> Self {
        Self(Duration::from_millis(millis))
    }

    /// Parses a non-negative duration in Go or Prometheus syntax.
    ///
    /// # Errors
    /// Fails if `text` is malformed or negative.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        let nanos = match units::parse_go_duration(text) {
            Ok(nanos) => nanos,
            Err(go_error) => {
                units::parse_prometheus_duration(text).map_err(|_| ParseError(go_error.to_string()))?
            }
        };
        let nanos = u64::try_from(nanos)
            .map_err(|_| ParseError(format!("invalid duration {text}: must not be negative")))?;
        Ok(Self(Duration::from_nanos(nanos)))
    }
}

impl<'de> Deserialize<'de> for Period {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        // A bare integer is in nanoseconds, like Go's `time.Duration`.
        if let Ok(nanos) = text.parse() {
            return Ok(Self(Duration::from_nanos(nanos)));
        }
        Self::parse(&text).map_err(D::Error::custom)
    }
}

impl Serialize for Period {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let nanos = i64::try_from(self.0.as_nanos()).unwrap_or(i64::MAX);
        serializer.serialize_str(&units::format_go_duration(nanos))
    }
}

/// A size in bytes, such as `20` or `256kb`. Units are powers of 1024.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Size(pub usize);

impl Size {
    /// Parses a size with an optional unit.
    ///
    /// # Errors
    /// Fails if `text` is malformed or too large.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        super::parse_bytes(text).map(|bytes| Self(bytes as usize))
    }
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(&String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_periods_and_sizes_like_go() {
        assert_eq!(Period::parse("1h30m").unwrap(), Period::seconds(5400));
        assert_eq!(Period::parse("1d").unwrap(), Period::seconds(86_400));
        assert!(Period::parse("soon").unwrap_err().to_string().contains("soon"));
        assert_eq!([Size::parse("256kb"), Size::parse("10b")], [Ok(Size(262_144)), Ok(Size(10))]);
        assert_eq!([Size::parse("1e+06"), Size::parse("1_000")], [Ok(Size(1_000_000)), Ok(Size(1000))]);
        assert!(Size::parse("10 apples").is_err());
    }
}
