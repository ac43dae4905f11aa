//! Tests that tail batches are encoded as Loki's WebSocket frames.

use std::sync::Arc;

use skald_model::{EntryHash, EntryLabels, Labels, LogEntry, StreamId};
use skald_rpc::tail::{DroppedEntries, TailBatch};

use super::frame::FrameEncoder;
use super::*;

/// Returns a batch of `entries` entries, with timestamps counting up from 0. `dropped` lists the timestamps
/// of further entries that the batch reports as dropped because the client read too slowly.
fn batch(entries: i64, dropped: &[i64]) -> TailBatch {
    let labels = Arc::new(EntryLabels {
        stream: Labels::from_pairs([("app", "a")]),
        structured_metadata: Labels::from_pairs([("trace", "1")]),
        parsed: Labels::empty(),
    });
    let entry = |timestamp| LogEntry {
        timestamp,
        line: "a \"line\"".into(),
        labels: labels.clone(),
        stream: StreamId(1),
        identity: EntryHash(0),
        sequence: 0,
    };
    let mut dropped_entries = DroppedEntries::default();
    for timestamp in dropped {
        dropped_entries.add(*timestamp, &labels.stream);
    }
    TailBatch { entries: (0..entries).map(entry).collect(), dropped: dropped_entries }
}

/// Asserts that `batch` is encoded as the single frame `expected`. `header` is the value of
/// `X-Loki-Response-Encoding-Flags`.
#[track_caller]
fn check(header: Option<&str>, version: ApiVersion, batch: TailBatch, expected: &str) {
    let mut headers = http::HeaderMap::new();
    if let Some(flags) = header {
        headers.insert("x-loki-response-encoding-flags", flags.parse().unwrap());
    }
    let frames: Vec<_> =
        FrameEncoder { flags: EncodingFlags::from_headers(&headers), version }.encode(batch).collect();
    assert_eq!(frames.len(), 1);
    assert_eq!(frames[0].as_str(), expected);
}

#[test]
fn frames_match_loki_format() {
    let expected = r#"{"streams":[{"stream":{"app":"a","trace":"1"},"values":[["0","a \"line\""]]}]}"#;
    check(None, ApiVersion::V1, batch(1, &[]), expected);
    let expected = r#"{"streams":[{"stream":{"app":"a"},"values":[["0","a \"line\"",{"structuredMetadata":{"trace":"1"}}]]}],"dropped_entries":[{"timestamp":"7","labels":{"app":"a"}},{"timestamp":"8","labels":{"app":"a"}}],"encodingFlags":["categorize-labels"]}"#;
    check(Some("categorize-labels"), ApiVersion::V1, batch(1, &[7, 8]), expected);
    let expected = r#"{"streams":[{"labels":"{app=\"a\", trace=\"1\"}","entries":[{"ts":"1970-01-01T00:00:00Z","line":"a \"line\""}]}],"dropped_entries":[{"timestamp":"1970-01-01T00:00:00Z","labels":"{app=\"a\"}"}]}"#;
    check(None, ApiVersion::Legacy, batch(1, &[0]), expected);
    let expected = r#"{"streams":[],"dropped_entries":[{"timestamp":"7","labels":{"app":"a"}}]}"#;
    check(None, ApiVersion::V1, batch(0, &[7]), expected);
}

#[test]
fn splits_large_batch_and_reports_dropped_entries_once() {
    let frames: Vec<_> = FrameEncoder { flags: EncodingFlags::default(), version: ApiVersion::V1 }
        .encode(batch(250, &[1]))
        .collect();
    // Count the entries in each frame. As in Loki, a frame holds at most 100.
    let counts: Vec<_> = frames.iter().map(|f| f.matches("a \\\"line\\\"").count()).collect();
    assert_eq!(counts, [100, 100, 50]);
    assert_eq!(frames.iter().filter(|f| f.contains("dropped_entries")).count(), 1);
}

#[test]
fn entries_stay_in_order_when_their_metadata_alternates() {
    let mut batch = batch(4, &[]);
    let mut labels = EntryLabels::clone(&batch.entries[0].labels);
    labels.structured_metadata = Labels::from_pairs([("trace", "0")]);
    batch.entries[2].labels = Arc::new(labels);

    let expected = concat!(
        r#"{"streams":[{"stream":{"app":"a","trace":"1"},"values":[["0","a \"line\""],["1","a \"line\""]]},"#,
        r#"{"stream":{"app":"a","trace":"0"},"values":[["2","a \"line\""]]},"#,
        r#"{"stream":{"app":"a","trace":"1"},"values":[["3","a \"line\""]]}]}"#,
    );
    check(None, ApiVersion::V1, batch, expected);
}
