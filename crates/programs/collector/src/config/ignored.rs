//! Settings of Promtail that have no effect.

use serde::{Deserialize, Serialize, Serializer};
use skald_secret::REDACTED;

/// The value of a setting that is accepted but not used. Its schema is unknown, so it may hold credentials.
/// Only a number or a boolean is printed.
#[derive(Clone, PartialEq, Deserialize)]
#[serde(transparent)]
pub(crate) struct Ignored(Box<serde_json::Value>);

impl std::fmt::Debug for Ignored {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(REDACTED)
    }
}

impl Serialize for Ignored {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.0.is_number() || self.0.is_boolean() {
            self.0.serialize(serializer)
        } else {
            serializer.serialize_str(REDACTED)
        }
    }
}
