//! Decodes pushes into lines.

use bytes::Bytes;
use skald_formats::budget::{DecodeBudget, SizeLimit};
use skald_formats::loki::protobuf;
use skald_formats::{arrival, utf8};
use skald_model::{Error, Push, PushLabels, PushStream};

use crate::inbox::IncomingLine;

/// An entry of an outgoing batch, as the server decodes it.
pub struct SentEntry {
    /// In the form `{a="b"}`.
    pub labels: String,
    /// The timestamp is always set.
    pub line: IncomingLine,
}

/// Decodes a batch that a job has encoded.
///
/// # Errors
/// Fails if `body` is not a Snappy-compressed protobuf push.
pub fn decode_batch(body: &Bytes) -> Result<Vec<SentEntry>, Error> {
    let push = protobuf::decode_snappy(body, SizeLimit::ENTRY_OFFSETS, None, DecodeBudget::default())?;
    let mut entries = Vec::new();
    for stream in &push.streams {
        let labels = match &stream.labels {
            PushLabels::Text(text) => utf8::repair(text).into_owned(),
            PushLabels::Set(labels) => labels.to_string(),
        };
        entries.extend(stream_lines(&push, stream).map(|line| SentEntry { labels: labels.clone(), line }));
    }
    Ok(entries)
}

/// Returns the entries of one stream of `push`.
pub fn stream_lines(push: &Push, stream: &PushStream) -> impl Iterator<Item = IncomingLine> + Send {
    let entries = &push.entries;
    let range = stream.entries.start as usize..stream.entries.end as usize;
    entries.refs[range].iter().map(|entry| IncomingLine {
        timestamp: (!arrival::is_missing(entry)).then_some(entry.timestamp),
        text: entries.line(entry).to_vec(),
        metadata: entries
            .metadata(entry)
            .iter()
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect(),
    })
}
