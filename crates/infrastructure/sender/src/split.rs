//! Splits an encoded batch by stream or by size. Entries keep their bytes and their order.

use skald_model::varint::take_varint;

use crate::batch::field::{ENTRY_LINE, ENTRY_METADATA};
use crate::batch::{Compressor, EncodedBatch, WIRE_TYPE_BITS};

/// One tenant's encoded batch.
#[derive(Clone, Debug)]
pub struct Push {
    /// The tenant. Empty means the destination's default.
    pub tenant: String,
    /// The request body.
    pub batch: EncodedBatch,
    /// Uncompressed size of the lines and their structured metadata.
    pub bytes: u64,
}

/// A stream of a decompressed request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stream<'m> {
    pub(crate) labels: &'m [u8],
    /// The encoded entries, including field tags and lengths.
    entries: &'m [u8],
}

impl Stream<'_> {
    pub(crate) fn entries(&self) -> u64 {
        fields(self.entries).count() as u64
    }
}

impl Push {
    /// Returns the uncompressed size of the request.
    pub(crate) fn message_bytes(&self) -> usize {
        snap::raw::decompress_len(&self.batch.body).unwrap_or(0)
    }

    /// Decompresses the request. The result is empty if the body is not valid Snappy.
    pub(crate) fn message(&self) -> Vec<u8> {
        snap::raw::Decoder::new().decompress_vec(&self.batch.body).unwrap_or_default()
    }

    /// Returns a push of the same tenant that holds `streams`, which must be a part of this push.
    pub(crate) fn with_streams(&self, streams: &[Stream<'_>], compressor: &mut Compressor) -> Self {
        let mut entries = 0;
        let mut bytes = 0;
        for entry in streams.iter().flat_map(|stream| fields(stream.entries)) {
            entries += 1;
            bytes += payload_bytes(entry.value);
        }

        let batch = compressor
            .encode_raw(entries, streams.iter().map(|stream| (stream.labels, stream.entries)))
            .expect("a part is no larger than its batch");
        Self { tenant: self.tenant.clone(), batch, bytes }
    }

    /// Splits the push into two of about equal size. Returns `None` if it has fewer than two entries.
    pub(crate) fn halve(&self, compressor: &mut Compressor) -> Option<[Self; 2]> {
        let message = self.message();
        let mut first = streams(&message);
        let cut = find_cut(&first, message.len() / 2)?;

        let mut second = first.split_off(cut.stream);
        let (before, after) = second[0].entries.split_at(cut.offset);
        if !before.is_empty() {
            first.push(Stream { entries: before, ..second[0] });
        }
        second[0].entries = after;

        Some([self.with_streams(&first, compressor), self.with_streams(&second, compressor)])
    }
}

/// A boundary between two entries of a request.
struct Cut {
    /// The index of the second entry's stream.
    stream: usize,
    /// The byte offset of that entry among the stream's entries.
    offset: usize,
}

/// Returns the first boundary after about `target_bytes`, or else the last one.
fn find_cut(streams: &[Stream<'_>], target_bytes: usize) -> Option<Cut> {
    let mut cut = None;
    let mut position = 0;
    for (index, stream) in streams.iter().enumerate() {
        position += stream.labels.len();

        let mut offset = 0;
        for entry in fields(stream.entries) {
            let is_first_entry = index == 0 && offset == 0;
            if !is_first_entry {
                cut = Some(Cut { stream: index, offset });
                if position + offset >= target_bytes {
                    return cut;
                }
            }
            offset += entry.encoded_len;
        }
        position += offset;
    }
    cut
}

/// Returns the streams of a request that [`Compressor`] encoded, which writes the labels before the entries.
pub(crate) fn streams(message: &[u8]) -> Vec<Stream<'_>> {
    let streams = fields(message).filter_map(|stream| {
        let labels = fields(stream.value).next()?;
        Some(Stream { labels: labels.value, entries: &stream.value[labels.encoded_len..] })
    });
    streams.collect()
}

/// Returns the size of an entry's line and metadata pairs.
fn payload_bytes(entry: &[u8]) -> u64 {
    let sizes = fields(entry).map(|field| match field.number {
        ENTRY_LINE => field.value.len(),
        ENTRY_METADATA => fields(field.value).map(|text| text.value.len()).sum(),
        _ => 0,
    });
    sizes.sum::<usize>() as u64
}

struct Field<'m> {
    number: u64,
    value: &'m [u8],
    /// The size including tag and length.
    encoded_len: usize,
}

/// Iterates over a protobuf message that has only length-delimited fields.
fn fields(mut rest: &[u8]) -> impl Iterator<Item = Field<'_>> {
    std::iter::from_fn(move || {
        let before = rest.len();
        let number = take_varint(&mut rest)? >> WIRE_TYPE_BITS;
        let length = usize::try_from(take_varint(&mut rest)?).ok()?;
        let value = rest.split_off(..length)?;
        Some(Field { number, value, encoded_len: before - rest.len() })
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::EncodedEntries;

    /// Builds a push from labels and lines. Consecutive lines with equal labels form one stream.
    pub(crate) fn push(tenant: &str, lines: &[(impl AsRef<str>, impl AsRef<str>)]) -> Push {
        let encode = |lines: &[(_, _)]| {
            let mut entries = EncodedEntries::default();
            for (_, line) in lines {
                entries.add(1, AsRef::<str>::as_ref(line).as_bytes(), &[("k", "v")]);
            }
            entries
        };
        let groups = lines.chunk_by(|a, b| a.0.as_ref() == b.0.as_ref());
        let streams: Vec<_> = groups.map(|lines| (lines[0].0.as_ref(), encode(lines))).collect();
        let streams: Vec<_> = streams.iter().map(|(labels, entries)| (*labels, entries)).collect();
        let batch = Compressor::default().encode(lines.len() as u64, &streams).unwrap();
        let bytes = lines.iter().map(|(_, line)| line.as_ref().len() as u64 + 2).sum();
        Push { tenant: tenant.into(), batch, bytes }
    }

    /// Returns the labels and the lines of each stream.
    pub(crate) fn decode(push: &Push) -> Vec<(String, Vec<String>)> {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let line = |entry: Field<'_>| text(fields(entry.value).find(|f| f.number == 2).unwrap().value);
        let stream = |stream: Stream<'_>| (text(stream.labels), fields(stream.entries).map(line).collect());
        streams(&push.message()).into_iter().map(stream).collect()
    }

    fn halve_fully(whole: &Push) -> Vec<(String, Vec<String>)> {
        let Some(halves) = whole.halve(&mut Compressor::default()) else {
            assert_eq!(whole.batch.entries, 1);
            return decode(whole);
        };
        assert_eq!(halves[0].batch.entries + halves[1].batch.entries, whole.batch.entries);
        assert_eq!(halves[0].bytes + halves[1].bytes, whole.bytes);
        halves.iter().flat_map(halve_fully).collect()
    }

    #[test]
    fn halving_preserves_entries_and_order() {
        for long in 0..6 {
            let line = |index: usize| index.to_string().repeat(if index == long { 1000 } else { 1 });
            let lines: Vec<_> = ["a", "a", "a", "b", "c", "c"].into_iter().zip((0..).map(line)).collect();
            let expected: Vec<_> =
                lines.iter().map(|(s, line)| (s.to_string(), vec![line.clone()])).collect();
            assert_eq!(halve_fully(&push("t", &lines)), expected);
        }
    }

    #[test]
    fn halves_have_similar_size() {
        let halves = push("t", &[("a", "line"); 100]).halve(&mut Compressor::default()).unwrap();
        assert!(halves.iter().all(|half| (49..=51).contains(&half.batch.entries)));
    }
}
