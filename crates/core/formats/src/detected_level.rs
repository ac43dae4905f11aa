//! Adds `detected_level` to the structured metadata of entries.

use skald_model::labels::pack_pair;
use skald_model::{Batch, LabelsRef};
use skald_records::level::{DETECTED_LEVEL, Level, LevelDetector};

use crate::metadata::MetadataSpan;

/// The span, per level, of metadata that contains only `detected_level`. It is stored once per push
/// and shared by all entries that have no other metadata.
#[derive(Default)]
struct SharedMetadata([Option<MetadataSpan>; Level::COUNT]);

impl SharedMetadata {
    fn get_or_append(&mut self, level: Level, metadata: &mut Vec<u8>) -> MetadataSpan {
        *self.0[level as usize].get_or_insert_with(|| {
            let start = metadata.len();
            pack_pair(metadata, DETECTED_LEVEL, level.as_str());
            MetadataSpan::new(start..metadata.len())
        })
    }
}

/// Adds `detected_level` to each entry that does not have it. `stream_levels` holds, for each stream of the
/// batch, the level detected in its labels.
pub fn add_detected_levels(batch: &mut Batch, stream_levels: &[Option<Level>], detector: &LevelDetector) {
    let entries = &mut batch.entries;
    let mut refs = std::mem::take(&mut entries.refs);
    let mut metadata = Vec::with_capacity(entries.metadata.len() * 5 / 4 + 64);
    let mut shared = SharedMetadata::default();

    for (stream, stream_level) in batch.streams.iter().zip(stream_levels) {
        for entry in &mut refs[stream.entries.start as usize..stream.entries.end as usize] {
            let existing = entries.metadata(entry);
            let detect = || {
                stream_level
                    .or_else(|| detector.detect_in_metadata(existing))
                    .unwrap_or_else(|| detector.detect_in_line(entries.line(entry)))
            };

            let span = if existing.is_empty() {
                shared.get_or_append(detect(), &mut metadata)
            } else {
                let start = metadata.len();
                match existing.get(DETECTED_LEVEL) {
                    Some(_) => metadata.extend_from_slice(existing.packed()),
                    None => pack_with_level(existing, detect(), &mut metadata),
                }
                MetadataSpan::new(start..metadata.len())
            };
            entry.metadata_start = span.start;
            entry.metadata_len = span.len;
        }
    }

    entries.refs = refs;
    entries.metadata = metadata.into();
}

/// Appends the `existing` pairs and the level to `out`, sorted by name.
fn pack_with_level(existing: LabelsRef<'_>, level: Level, out: &mut Vec<u8>) {
    let (before, after) = existing.split_at_name(DETECTED_LEVEL);
    out.extend_from_slice(before.packed());
    pack_pair(out, DETECTED_LEVEL, level.as_str());
    out.extend_from_slice(after.packed());
}

#[cfg(test)]
mod tests {
    use super::*;
    use skald_model::batch::Entries;
    use skald_model::{BatchStream, EntryRef, Labels, Limits, StreamId, TenantId};

    #[test]
    fn inserts_level_in_name_order_and_shares_metadata() {
        let lines = ["INFO a", "b", "INFO c", "error d"];
        let entry_metadata = [
            vec![],
            vec![("a", "1"), ("severity_text", "warn"), ("z", "2")],
            vec![],
            vec![("detected_level", "x")],
        ];
        let mut body = Vec::new();
        let mut metadata = Vec::new();
        let mut refs = Vec::new();
        for (i, (line, pairs)) in lines.iter().zip(entry_metadata).enumerate() {
            let packed = Labels::from_pairs(pairs);
            refs.push(EntryRef {
                timestamp: i as i64,
                line_start: body.len() as u32,
                line_len: line.len() as u32,
                metadata_start: metadata.len() as u32,
                metadata_len: packed.packed().len() as u32,
            });
            body.extend_from_slice(line.as_bytes());
            metadata.extend_from_slice(packed.packed());
        }
        let labels = Labels::from_pairs([("app", "x")]);
        let id = StreamId::new(&TenantId::new("t").unwrap(), labels.as_ref());
        let streams = vec![
            BatchStream { id, labels: labels.clone(), entries: 0..3 },
            BatchStream { id, labels, entries: 3..4 },
        ];
        let entries = Entries { body: body.into(), metadata: metadata.into(), refs };
        let mut batch = Batch { streams, entries };
        add_detected_levels(&mut batch, &[None, Some(Level::Fatal)], &LevelDetector::new(&Limits::default()));
        let metadata_at = |i: usize| batch.entries.metadata(&batch.entries.refs[i]).to_string();
        assert_eq!(metadata_at(0), r#"{detected_level="info"}"#);
        assert_eq!(metadata_at(1), r#"{a="1", detected_level="warn", severity_text="warn", z="2"}"#);
        assert_eq!(batch.entries.refs[0].metadata_start, batch.entries.refs[2].metadata_start);
        assert_eq!(metadata_at(3), r#"{detected_level="x"}"#);
    }
}
