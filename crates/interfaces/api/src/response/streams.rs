//! Groups the entries of a log query into streams, by the labels that they have after the LogQL pipeline has
//! run, and encodes the streams as JSON.

use std::collections::HashMap;
use std::sync::Arc;

use http::HeaderMap;
use skald_formats::loki::ApiVersion;
use skald_model::labels::pack_pair;
use skald_model::{EntryLabels, Labels, LogEntry, rfc3339};

use super::chunks::RowWriter;
use super::json;
use crate::headers::header_text;

const ENCODING_FLAGS_HEADER: &str = "x-loki-response-encoding-flags";
const CATEGORIZE_LABELS: &str = "categorize-labels";

/// How a response reports stream labels, structured metadata and parsed labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LabelLayout {
    /// All of them are labels of the stream.
    Merged,
    /// Each entry lists its structured metadata and parsed labels.
    Categorized,
}

/// The request's `X-Loki-Response-Encoding-Flags`. Unknown flags are only echoed in the response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EncodingFlags(Vec<String>);

impl EncodingFlags {
    /// Parses the header, dropping duplicate flags.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Self {
        let value = header_text(headers, ENCODING_FLAGS_HEADER);
        let mut flags: Vec<String> = Vec::new();
        for flag in value.split(',').filter(|f| !f.is_empty()) {
            if !flags.iter().any(|f| f == flag) {
                flags.push(flag.to_owned());
            }
        }
        Self(flags)
    }

    pub(crate) fn label_layout(&self) -> LabelLayout {
        if self.0.iter().any(|flag| flag == CATEGORIZE_LABELS) {
            LabelLayout::Categorized
        } else {
            LabelLayout::Merged
        }
    }

    /// Appends `"encodingFlags":[…],` if any flag is set.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        if !self.0.is_empty() {
            out.extend_from_slice(b"\"encodingFlags\":");
            json::write_strings(out, self.0.iter().map(String::as_str));
            out.push(b',');
        }
    }
}

/// The entries of one result stream.
struct StreamGroup {
    labels: Labels,
    /// Indices into the query result, in result order.
    entries: Vec<u32>,
}

/// Groups `entries` into the streams of `layout`. Groups are sorted by labels, and entries keep their order.
fn group_by_labels(entries: &[LogEntry], layout: LabelLayout) -> Vec<StreamGroup> {
    let mut groups: Vec<StreamGroup> = Vec::new();
    // Most entries share their label allocation with an earlier entry, so try the pointer before hashing.
    let mut by_allocation: HashMap<*const EntryLabels, usize> = HashMap::new();
    let mut by_labels: HashMap<Labels, usize> = HashMap::new();

    for (i, entry) in entries.iter().enumerate() {
        let group_index = *by_allocation.entry(Arc::as_ptr(&entry.labels)).or_insert_with(|| {
            let labels = match layout {
                LabelLayout::Categorized => entry.labels.stream.clone(),
                LabelLayout::Merged => merge_labels(&entry.labels),
            };
            *by_labels.entry(labels).or_insert_with_key(|labels| {
                groups.push(StreamGroup { labels: labels.clone(), entries: Vec::new() });
                groups.len() - 1
            })
        });
        groups[group_index].entries.push(i as u32);
    }

    groups.sort_by(|a, b| a.labels.cmp(&b.labels));
    groups
}

/// Returns the size of all `labels` of an entry, in bytes.
pub(crate) fn labels_bytes(labels: &EntryLabels) -> usize {
    labels.stream.packed().len() + labels.structured_metadata.packed().len() + labels.parsed.packed().len()
}

/// Returns the memory of the label sets that [`group_by_labels`] merges, each of which copies its stream's labels.
pub(super) fn merged_labels_bytes(entries: &[LogEntry]) -> usize {
    let mut seen = foldhash::HashSet::default();
    let mut bytes = 0;
    for LogEntry { labels, .. } in entries {
        // The stream is identified by address, because hashing long labels for every entry would be slow.
        if seen.insert((labels.stream.packed().as_ptr(), &labels.structured_metadata, &labels.parsed)) {
            bytes += labels_bytes(labels);
        }
    }
    bytes
}

/// Merges stream labels, structured metadata and parsed labels into one set. Names are unique, because the
/// pipeline has already renamed collisions.
pub(crate) fn merge_labels(labels: &EntryLabels) -> Labels {
    if labels.structured_metadata.is_empty() && labels.parsed.is_empty() {
        return labels.stream.clone();
    }

    let mut pairs: Vec<_> =
        labels.stream.iter().chain(labels.structured_metadata.iter()).chain(labels.parsed.iter()).collect();
    pairs.sort_by_key(|(name, _)| *name);

    let mut packed = Vec::with_capacity(labels_bytes(labels));
    for (i, (name, value)) in pairs.iter().enumerate() {
        // Should a name occur twice nevertheless, the last value wins.
        if pairs.get(i + 1).is_none_or(|(next_name, _)| next_name != name) {
            pack_pair(&mut packed, name, value);
        }
    }
    Labels::from_packed(&packed).unwrap_or_else(Labels::empty)
}

/// Writes streams in the format of `/loki/api/v1` or of the legacy `/api/prom`. Each call to `write_next` appends one
/// entry, so that a large stream can be sent in several chunks.
pub(crate) struct StreamWriter {
    entries: Vec<LogEntry>,
    groups: Vec<StreamGroup>,
    version: ApiVersion,
    layout: LabelLayout,
    group_index: usize,
    /// The next entry within that group.
    entry_index: usize,
}

impl StreamWriter {
    pub(crate) fn new(entries: Vec<LogEntry>, version: ApiVersion, layout: LabelLayout) -> Self {
        // The legacy format has no label categories.
        let layout = if version == ApiVersion::Legacy { LabelLayout::Merged } else { layout };
        let groups = group_by_labels(&entries, layout);
        Self { entries, groups, version, layout, group_index: 0, entry_index: 0 }
    }
}

impl RowWriter for StreamWriter {
    fn write_next(&mut self, out: &mut Vec<u8>) -> bool {
        let Some(group) = self.groups.get(self.group_index) else { return false };
        if self.entry_index == 0 {
            if self.group_index > 0 {
                out.push(b',');
            }
            open_stream(out, &group.labels, self.version);
        } else {
            out.push(b',');
        }

        let entry = &self.entries[group.entries[self.entry_index] as usize];
        match self.version {
            ApiVersion::V1 => write_entry(out, entry, self.layout),
            ApiVersion::Legacy => write_legacy_entry(out, entry),
        }

        self.entry_index += 1;
        if self.entry_index == group.entries.len() {
            out.extend_from_slice(b"]}");
            self.group_index += 1;
            self.entry_index = 0;
        }
        true
    }
}

/// Appends what precedes the first entry of a stream.
fn open_stream(out: &mut Vec<u8>, labels: &Labels, version: ApiVersion) {
    match version {
        ApiVersion::V1 => {
            out.extend_from_slice(b"{\"stream\":");
            json::write_labels(out, labels.as_ref());
            out.extend_from_slice(b",\"values\":[");
        }
        ApiVersion::Legacy => {
            out.extend_from_slice(b"{\"labels\":");
            json::write_string(out, &labels.to_string());
            out.extend_from_slice(b",\"entries\":[");
        }
    }
}

fn write_legacy_entry(out: &mut Vec<u8>, entry: &LogEntry) {
    out.extend_from_slice(b"{\"ts\":");
    json::write_string(out, &rfc3339::format(entry.timestamp));
    out.extend_from_slice(b",\"line\":");
    json::write_line(out, &entry.line);
    out.push(b'}');
}

fn write_entry(out: &mut Vec<u8>, entry: &LogEntry, layout: LabelLayout) {
    out.extend_from_slice(b"[\"");
    json::write_integer(out, entry.timestamp);
    out.extend_from_slice(b"\",");
    json::write_line(out, &entry.line);
    if layout == LabelLayout::Categorized {
        out.push(b',');
        write_categories(out, &entry.labels);
    }
    out.push(b']');
}

/// Appends an object with the structured metadata and the parsed labels, each only if there are any.
#[inline]
fn write_categories(out: &mut Vec<u8>, labels: &EntryLabels) {
    let has_metadata = !labels.structured_metadata.is_empty();

    out.push(b'{');
    if has_metadata {
        out.extend_from_slice(b"\"structuredMetadata\":");
        json::write_labels(out, labels.structured_metadata.as_ref());
    }
    if !labels.parsed.is_empty() {
        if has_metadata {
            out.push(b',');
        }
        out.extend_from_slice(b"\"parsed\":");
        json::write_labels(out, labels.parsed.as_ref());
    }
    out.push(b'}');
}
