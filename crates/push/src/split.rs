//! Splits an encoded batch by stream or by size. Entries keep their bytes and their order.

use skald_model::varint::take_varint;

use crate::batch::{Compressor, EncodedBatch};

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
        let entries = streams.iter().flat_map(|stream| fields(stream.entries));
        let (count, bytes) =
            entries.fold((0, 0), |(count, bytes), entry| (count + 1, bytes + payload_bytes(entry.value)));
        let batch =
            compressor.encode_raw(count, streams.iter().map(|stream| (stream.labels, stream.entries)));
        Self { tenant: self.tenant.clone(), batch: batch.expect("a part is no larger than its batch"), bytes }
    }

    /// Splits the push into two of about equal size. Returns `None` if it has fewer than two entries.
    pub(crate) fn halve(&self, compressor: &mut Compressor) -> Option<[Self; 2]> {
        let message = self.message();
        let mut first = streams(&message);
        let mut cut = None;
        let mut position = 0;
        'search: for (index, stream) in first.iter().enumerate() {
            position += stream.labels.len();
            let mut offset = 0;
            for entry in fields(stream.entries) {
                if index > 0 || offset > 0 {
                    cut = Some((index, offset));
                    if position + offset >= message.len() / 2 {
                        break 'search;
                    }
                }
                offset += entry.encoded_len;
            }
            position += offset;
        }
        let (index, offset) = cut?;
        let mut second = first.split_off(index);
        let (before, after) = second[0].entries.split_at(offset);
        first.extend((offset > 0).then_some(Stream { entries: before, ..second[0] }));
        second[0].entries = after;
        Some([self.with_streams(&first, compressor), self.with_streams(&second, compressor)])
    }
}

/// Returns the streams of a request that [`Compressor`] encoded, which writes the labels before the entries.
pub(crate) fn streams(message: &[u8]) -> Vec<Stream<'_>> {
    let streams = fields(message).filter_map(|stream| {
        let labels = fields(stream.value).next()?;
        Some(Stream { labels: labels.value, entries: &stream.value[labels.encoded_len..] })
    });
    streams.collect()
}

/// Returns the size of an entry's line (field 2) and metadata pairs (field 3).
fn payload_bytes(entry: &[u8]) -> u64 {
    let size = |field: Field<'_>| match field.number {
        2 => field.value.len(),
        3 => fields(field.value).map(|text| text.value.len()).sum(),
        _ => 0,
    };
    fields(entry).map(size).sum::<usize>() as u64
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
        let number = take_varint(&mut rest)? >> 3;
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
