//! Wire format of `/loki/api/v1/tail` WebSocket messages.

use serde::Deserialize;
use serde_json::Value;

use crate::reporter::format_count;
use crate::response::Stream;

/// One tail response.
#[derive(Debug, Deserialize)]
pub(super) struct Frame {
    pub(super) streams: Option<Vec<Stream>>,
    /// Entries that the server dropped because the client was too slow.
    dropped_entries: Option<Vec<Value>>,
    #[serde(default)]
    pub(super) warnings: Vec<String>,
}

impl Frame {
    /// Returns a warning if the server dropped any entries.
    pub(super) fn dropped_warning(&self) -> Option<String> {
        let entries = self.dropped_entries.as_ref().filter(|entries| !entries.is_empty())?;
        let dropped = format_count(entries.len() as u64);
        Some(format!("server dropped {dropped} entries because the client was too slow"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_streams_and_dropped_entries() {
        let frame = |text: &str| serde_json::from_str::<Frame>(text).unwrap();
        let both = frame(
            r#"{"streams":[{"stream":{"a":"b"},"values":[["1","x"]]}],
                "dropped_entries":[{"timestamp":"1","labels":{"a":"b"}},{"timestamp":"2","labels":"{}"}]}"#,
        );
        assert_eq!(crate::response::flatten_streams(both.streams.unwrap()).len(), 1);
        let lossy = frame(r#"{"streams":null,"dropped_entries":[{"timestamp":"1"}]}"#);
        assert!(lossy.dropped_warning().unwrap().contains("dropped 1 entries"));
        assert_eq!(frame("{}").dropped_warning(), None);
    }
}
