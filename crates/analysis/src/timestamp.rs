//! Timestamps in responses.

use serde::{Serialize, Serializer};
use skald_model::{Timestamp, rfc3339};

/// A timestamp in nanoseconds that serializes as an RFC 3339 string, because JSON numbers lose precision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rfc3339(pub Timestamp);

impl Serialize for Rfc3339 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&rfc3339::format(self.0))
    }
}
