//! Durations and byte sizes, parsed and formatted as in Promtail.

use std::fmt;
use std::time::Duration;

use serde::de::{Error as _, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skald_gotext::units;
use skald_model::secret::REDACTED;

/// A duration, such as `200ms`, `1h30m` or `5d`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Period(pub(crate) Duration);

impl Period {
    pub(crate) const fn seconds(seconds: u64) -> Self {
        Self(Duration::from_secs(seconds))
    }

    pub(crate) const fn millis(millis: u64) -> Self {
        Self(Duration::from_millis(millis))
    }

    /// Parses a non-negative duration in Go or Prometheus syntax.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let nanos = units::parse_go_duration(text)
            .or_else(|error| units::parse_prometheus_duration(text).map_err(|_| error))?;
        let nanos =
            u64::try_from(nanos).map_err(|_| format!("invalid duration {text}: must not be negative"))?;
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
pub(crate) struct Size(pub(crate) usize);

impl Size {
    /// Parses a size with an optional unit.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        skald_runtime::units::parse_bytes(text).map(|bytes| Self(bytes as usize))
    }
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct SizeVisitor;
        impl Visitor<'_> for SizeVisitor {
            type Value = Size;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a size in bytes")
            }
            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Size, E> {
                Size::parse(text).map_err(E::custom)
            }
            fn visit_i64<E: serde::de::Error>(self, bytes: i64) -> Result<Size, E> {
                usize::try_from(bytes).map(Size).map_err(E::custom)
            }
            fn visit_u64<E: serde::de::Error>(self, bytes: u64) -> Result<Size, E> {
                usize::try_from(bytes).map(Size).map_err(E::custom)
            }
            fn visit_f64<E: serde::de::Error>(self, bytes: f64) -> Result<Size, E> {
                Ok(Size(bytes as usize))
            }
        }
        deserializer.deserialize_any(SizeVisitor)
    }
}

/// The value of a setting that is accepted but not used. Its schema is unknown, so it may hold credentials. Only a
/// number or a boolean is printed.
#[derive(Clone, PartialEq, Deserialize)]
#[serde(transparent)]
pub(crate) struct Ignored(Box<serde_yaml_ng::Value>);

impl std::fmt::Debug for Ignored {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(REDACTED)
    }
}

impl Serialize for Ignored {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0.is_number() || self.0.is_bool() {
            self.0.serialize(serializer)
        } else {
            serializer.serialize_str(REDACTED)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_periods_and_sizes_like_go() {
        assert_eq!(Period::parse("1h30m").unwrap(), Period::seconds(5400));
        assert_eq!(Period::parse("1d").unwrap(), Period::seconds(86_400));
        assert!(Period::parse("soon").unwrap_err().contains("soon"));
        assert_eq!([Size::parse("256kb"), Size::parse("10b")], [Ok(Size(262_144)), Ok(Size(10))]);
        assert!(Size::parse("10 apples").is_err());
    }
}
