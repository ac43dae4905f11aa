//! Groups the entries of a log query into streams, by the labels that they have after the LogQL pipeline has
//! run, and encodes the streams as JSON.

use std::collections::HashMap;
use std::sync::Arc;

use http::HeaderMap;
use skald_model::labels::pack_pair;
use skald_model::{EntryLabels, Labels, LogEntry};

use super::chunks::RowWriter;
use super::json;

const ENCODING_FLAGS_HEADER: &str = "x-loki-response-encoding-flags";
const CATEGORIZE_LABELS: &str = "categorize-labels";

/// The request's `X-Loki-Response-Encoding-Flags`. Unknown flags are only echoed in the response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EncodingFlags(Vec<String>);

impl EncodingFlags {
    /// Parses the header, dropping duplicate flags.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Self {
        let value = headers.get(ENCODING_FLAGS_HEADER).map_or("", |v| v.to_str().unwrap_or(""));
        let mut flags: Vec<String> = Vec::new();
        for flag in value.split(',').filter(|f| !f.is_empty()) {
            if !flags.iter().any(|f| f == flag) {
                flags.push(flag.to_owned());
            }
        }
        Self(flags)
    }

    /// Returns `true` to report stream labels, structured metadata and parsed labels separately.
    pub(crate) fn should_categorize(&self) -> bool {
        self.0.iter().any(|f| f == CATEGORIZE_LABELS)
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
pub(super) struct StreamGroup {
    pub(super) labels: Labels,
    /// Indices into the query result, in result order.
    pub(super) entries: Vec<u32>,
}

/// Groups `entries` by their merged labels, or by stream labels only if `categorize` is set. Groups are
/// sorted by labels, and entries keep their order.
pub(super) fn group_by_labels(entries: &[LogEntry], categorize: bool) -> Vec<StreamGroup> {
    let mut groups: Vec<StreamGroup> = Vec::new();
    // Most entries share their label allocation with an earlier entry, so try the pointer before hashing.
    let mut by_allocation: HashMap<*const EntryLabels, usize> = HashMap::new();
    let mut by_labels: HashMap<Labels, usize> = HashMap::new();
    for (i, entry) in entries.iter().enumerate() {
        let group_index = *by_allocation.entry(Arc::as_ptr(&entry.labels)).or_insert_with(|| {
            let labels = if categorize { entry.labels.stream.clone() } else { merge_labels(&entry.labels) };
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
    pairs.sort_by(|a, b| a.0.cmp(b.0));
    let mut packed = Vec::with_capacity(labels_bytes(labels));
    for (i, (name, value)) in pairs.iter().enumerate() {
        if pairs.get(i + 1).is_none_or(|next| next.0 != *name) {
            pack_pair(&mut packed, name, value);
        }
    }
    Labels::from_packed(&packed).unwrap_or_else(Labels::empty)
}

/// Writes streams in the format of `/loki/api/v1`. Each call to `write_next` appends one entry, so that a
/// large stream can be sent in several chunks.
pub(crate) struct StreamWriter {
    entries: Vec<LogEntry>,
    groups: Vec<StreamGroup>,
    categorize: bool,
    /// The next entry to write, as `(group index, index within the group)`.
    position: (usize, usize),
}

impl StreamWriter {
    pub(crate) fn new(entries: Vec<LogEntry>, categorize: bool) -> Self {
        let groups = group_by_labels(&entries, categorize);
        Self { entries, groups, categorize, position: (0, 0) }
    }
}

impl RowWriter for StreamWriter {
    fn write_next(&mut self, out: &mut Vec<u8>) -> bool {
        let (group_index, entry_index) = self.position;
        let Some(group) = self.groups.get(group_index) else { return false };
        if entry_index == 0 {
            out.extend_from_slice(if group_index > 0 { b",{\"stream\":" } else { b"{\"stream\":" });
            json::write_labels(out, group.labels.as_ref());
            out.extend_from_slice(b",\"values\":[");
        } else {
            out.push(b',');
        }
        write_entry(out, &self.entries[group.entries[entry_index] as usize], self.categorize);
        if entry_index + 1 == group.entries.len() {
            out.extend_from_slice(b"]}");
            self.position = (group_index + 1, 0);
        } else {
            self.position.1 += 1;
        }
        true
    }
}

fn write_entry(out: &mut Vec<u8>, entry: &LogEntry, categorize: bool) {
    out.extend_from_slice(b"[\"");
    json::write_integer(out, entry.timestamp);
    out.extend_from_slice(b"\",");
    json::write_line(out, &entry.line);
    if categorize {
        out.extend_from_slice(b",{");
        let categories = [
            ("\"structuredMetadata\":", &entry.labels.structured_metadata),
            ("\"parsed\":", &entry.labels.parsed),
        ];
        let mut is_first = true;
        for (name, labels) in categories.iter().filter(|(_, labels)| !labels.is_empty()) {
            if !std::mem::take(&mut is_first) {
                out.push(b',');
            }
            out.extend_from_slice(name.as_bytes());
            json::write_labels(out, labels.as_ref());
        }
        out.push(b'}');
    }
    out.push(b']');
}
