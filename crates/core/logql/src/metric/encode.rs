//! Wire format of [`PartialAggregate`], for tasks that run on other nodes.
//!
//! A partial aggregate is the intermediate result of one task for one range aggregation. For each series, it
//! holds one accumulator per [bucket](super::window). The `values` and `distinct` accumulators each have two
//! forms: the exact values while there are few, and a sketch beyond that.
//!
//! Fixed-width numbers are little-endian. `bytes` is a varint length followed by the data.
//!
//! ```text
//! partial:      u8 version (2), u8 accumulator kind, error, varint n, n × series
//! error:        u8 0 | u8 1, bytes error type, bytes series labels
//! series:       bytes packed labels, varint n, n × (zigzag varint bucket index, accumulator)
//!
//! accumulator, by kind:
//!   sum, min, max:  f64
//!   moments:        f64 count, f64 mean, f64 M2
//!   first, last:    i64 timestamp, varint sequence, f64
//!   values:         varint 2n, n × f64 | varint 2n + 1, n × (i64 bin, u64 count)
//!   samples:        varint n, n × (i64 timestamp, f64)
//!   distinct:       varint n > 0, n × u64 hash | varint 0, 16384 × u8 register
//!   summary:        see `skald_patterns::Summary`
//! ```

use skald_model::LabelsRef;
use skald_model::varint::{
    put_length_prefixed, put_varint, take_length_prefixed, take_varint, unzigzag, zigzag,
};
use skald_patterns::Summary;

use super::aggregate::{Accumulator, Buckets, Moments, PartialAggregate, PipelineFailure, Point, Position};
use super::distinct::{DistinctSet, MAX_EXACT_HASHES, REGISTERS};
use super::sketch::{Distribution, Sketch};
use crate::functions::AccumulatorKind;

const VERSION: u8 = 2;
/// The size of a fixed-width number.
const WORD_BYTES: usize = 8;
/// A series or a bucket takes at least this much.
const MIN_RECORD_BYTES: usize = 2;

/// The error returned by [`PartialAggregate::decode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed partial aggregate")]
pub struct PartialDecodeError;

/// The position of a kind in this list is its number on the wire.
const ACCUMULATOR_KINDS: [AccumulatorKind; 10] = [
    AccumulatorKind::Sum,
    AccumulatorKind::Min,
    AccumulatorKind::Max,
    AccumulatorKind::Moments,
    AccumulatorKind::First,
    AccumulatorKind::Last,
    AccumulatorKind::Values,
    AccumulatorKind::Samples,
    AccumulatorKind::Distinct,
    AccumulatorKind::Summary,
];

impl PartialAggregate {
    /// Serializes the partial aggregate.
    pub fn encode(&self) -> Vec<u8> {
        let kind = ACCUMULATOR_KINDS.iter().position(|kind| *kind == self.kind).unwrap_or(0);
        let mut out = vec![VERSION, kind as u8];
        match &self.error {
            None => out.push(0),
            Some(PipelineFailure { kind, series }) => {
                out.push(1);
                put_length_prefixed(&mut out, kind.as_bytes());
                put_length_prefixed(&mut out, series.as_bytes());
            }
        }

        put_varint(&mut out, self.labels.len() as u64);
        for (labels, buckets) in self.labels.iter().zip(&self.buckets) {
            put_length_prefixed(&mut out, labels);
            put_varint(&mut out, buckets.0.len() as u64);
            for (bucket, accumulator) in &buckets.0 {
                put_varint(&mut out, zigzag(*bucket));
                put_accumulator(&mut out, accumulator);
            }
        }
        out
    }

    /// Deserializes the output of [`PartialAggregate::encode`].
    ///
    /// # Errors
    /// Fails if the input is truncated or malformed, or has an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, PartialDecodeError> {
        decode(bytes).ok_or(PartialDecodeError)
    }
}

fn put_floats(out: &mut Vec<u8>, values: &[f64]) {
    for value in values {
        out.extend_from_slice(&value.to_le_bytes());
    }
}

fn put_accumulator(out: &mut Vec<u8>, accumulator: &Accumulator) {
    match accumulator {
        Accumulator::Sum(value) | Accumulator::Min(value) | Accumulator::Max(value) => {
            put_floats(out, &[*value]);
        }
        Accumulator::Moments(moments) => put_floats(out, &[moments.count, moments.mean, moments.m2]),
        Accumulator::First(position, value) | Accumulator::Last(position, value) => {
            out.extend_from_slice(&position.timestamp.to_le_bytes());
            put_varint(out, position.sequence.into());
            put_floats(out, &[*value]);
        }
        Accumulator::Values(distribution) => put_distribution(out, distribution),
        Accumulator::Distinct(set) => put_distinct_set(out, set),
        Accumulator::Summary(summary) => summary.encode(out),
        Accumulator::Samples(samples) => {
            put_varint(out, samples.len() as u64);
            for sample in samples {
                out.extend_from_slice(&sample.timestamp.to_le_bytes());
                put_floats(out, &[sample.value]);
            }
        }
    }
}

fn put_distribution(out: &mut Vec<u8>, distribution: &Distribution) {
    match distribution {
        Distribution::Exact(values) => {
            put_varint(out, 2 * values.len() as u64);
            put_floats(out, values);
        }
        Distribution::Sketched(sketch) => {
            put_varint(out, 2 * sketch.bins.len() as u64 + 1);
            for (bin, count) in &sketch.bins {
                out.extend_from_slice(&i64::from(*bin).to_le_bytes());
                out.extend_from_slice(&count.to_le_bytes());
            }
        }
    }
}

fn put_distinct_set(out: &mut Vec<u8>, set: &DistinctSet) {
    match set {
        DistinctSet::Exact(hashes) => {
            put_varint(out, hashes.len() as u64);
            for hash in hashes {
                out.extend_from_slice(&hash.to_le_bytes());
            }
        }
        DistinctSet::Sketched(registers) => {
            put_varint(out, 0);
            out.extend_from_slice(&registers[..]);
        }
    }
}

/// The input that remains to be decoded. Each method returns `None` if it is truncated or malformed.
struct Reader<'b>(&'b [u8]);

impl<'b> Reader<'b> {
    fn take(&mut self, len: usize) -> Option<&'b [u8]> {
        self.0.split_off(..len)
    }

    fn u8(&mut self) -> Option<u8> {
        self.take(1).map(|b| b[0])
    }

    fn varint(&mut self) -> Option<u64> {
        take_varint(&mut self.0)
    }

    fn bytes(&mut self) -> Option<&'b [u8]> {
        take_length_prefixed(&mut self.0)
    }

    fn string(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?.to_vec()).ok()
    }

    fn u64(&mut self) -> Option<u64> {
        self.take(WORD_BYTES).and_then(|b| b.try_into().ok()).map(u64::from_le_bytes)
    }

    fn f64(&mut self) -> Option<f64> {
        self.u64().map(f64::from_bits)
    }

    fn position(&mut self) -> Option<Position> {
        Some(Position { timestamp: self.u64()? as i64, sequence: self.varint()?.try_into().ok()? })
    }

    /// Reads an item count. Rejects a count that the remaining input cannot hold, which bounds allocations.
    fn count(&mut self, min_item_bytes: usize) -> Option<usize> {
        let count = self.varint()?;
        self.check_count(count, min_item_bytes)
    }

    fn check_count(&self, count: u64, min_item_bytes: usize) -> Option<usize> {
        usize::try_from(count).ok().filter(|count| *count <= self.0.len() / min_item_bytes)
    }
}

fn decode(bytes: &[u8]) -> Option<PartialAggregate> {
    let mut reader = Reader(bytes);
    if reader.u8()? != VERSION {
        return None;
    }

    let kind = *ACCUMULATOR_KINDS.get(reader.u8()? as usize)?;
    let mut partial = PartialAggregate::new(kind);
    if reader.u8()? == 1 {
        partial.error = Some(PipelineFailure { kind: reader.string()?, series: reader.string()? });
    }

    for _ in 0..reader.count(MIN_RECORD_BYTES)? {
        let labels = LabelsRef::try_from_packed(reader.bytes()?)?;
        let series = partial.get_or_insert_series(labels.packed()) as usize;
        partial.buckets[series] = read_buckets(&mut reader, kind)?;
    }
    reader.0.is_empty().then_some(partial)
}

fn read_buckets(reader: &mut Reader<'_>, kind: AccumulatorKind) -> Option<Buckets> {
    let mut buckets = Buckets::default();
    for _ in 0..reader.count(MIN_RECORD_BYTES)? {
        let index = unzigzag(reader.varint()?);
        buckets.0.push((index, read_accumulator(reader, kind)?));
    }

    // Inserts and merges rely on strictly ascending bucket indexes.
    buckets.0.is_sorted_by(|(a, _), (b, _)| a < b).then_some(buckets)
}

fn read_accumulator(reader: &mut Reader<'_>, kind: AccumulatorKind) -> Option<Accumulator> {
    Some(match kind {
        AccumulatorKind::Sum => Accumulator::Sum(reader.f64()?),
        AccumulatorKind::Min => Accumulator::Min(reader.f64()?),
        AccumulatorKind::Max => Accumulator::Max(reader.f64()?),
        AccumulatorKind::Moments => {
            Accumulator::Moments(Moments { count: reader.f64()?, mean: reader.f64()?, m2: reader.f64()? })
        }
        AccumulatorKind::First => Accumulator::First(reader.position()?, reader.f64()?),
        AccumulatorKind::Last => Accumulator::Last(reader.position()?, reader.f64()?),
        AccumulatorKind::Values => Accumulator::Values(read_distribution(reader)?),
        AccumulatorKind::Distinct => Accumulator::Distinct(read_distinct_set(reader)?),
        AccumulatorKind::Summary => Accumulator::Summary(Box::new(Summary::decode(&mut reader.0)?)),
        AccumulatorKind::Samples => {
            let count = reader.count(2 * WORD_BYTES)?;
            let samples =
                (0..count).map(|_| Some(Point { timestamp: reader.u64()? as i64, value: reader.f64()? }));
            Accumulator::Samples(samples.collect::<Option<_>>()?)
        }
    })
}

fn read_distribution(reader: &mut Reader<'_>) -> Option<Distribution> {
    let header = reader.varint()?;
    let is_exact = header.is_multiple_of(2);
    if is_exact {
        let count = reader.check_count(header / 2, WORD_BYTES)?;
        let values = (0..count).map(|_| reader.f64()).collect::<Option<_>>()?;
        return Some(Distribution::Exact(values));
    }

    let mut bins = Vec::new();
    for _ in 0..reader.check_count(header / 2, 2 * WORD_BYTES)? {
        let bin = i32::try_from(reader.u64()? as i64).ok()?;
        bins.push((bin, reader.u64()?));
    }
    Some(Distribution::Sketched(Box::new(Sketch { bins: bins.into_iter().collect() })))
}

fn read_distinct_set(reader: &mut Reader<'_>) -> Option<DistinctSet> {
    let count = reader.count(WORD_BYTES)?;
    if count == 0 {
        let registers = reader.take(REGISTERS)?.to_vec().try_into().ok()?;
        return Some(DistinctSet::Sketched(registers));
    }

    let hashes: Vec<u64> = (0..count).map(|_| reader.u64()).collect::<Option<_>>()?;
    (count <= MAX_EXACT_HASHES && hashes.is_sorted_by(|a, b| a < b)).then_some(DistinctSet::Exact(hashes))
}
