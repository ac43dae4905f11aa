//! Wire format of [`PartialAggregate`], for tasks that run on other nodes.
//!
//! A partial aggregate is the intermediate result of one task for one range aggregation. For each series, it
//! holds one accumulator per *bucket*, which is the time between two adjacent window edges. The `values` and
//! `distinct` accumulators each have two forms: the exact values while there are few, and a sketch beyond
//! that.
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
use skald_model::varint::{get_varint, put_varint};
use skald_patterns::Summary;

use super::aggregate::{Accumulator, AccumulatorKind, Buckets, PartialAggregate, Position};
use super::distinct::{DistinctSet, MAX_EXACT_HASHES, REGISTERS};
use super::sketch::{Distribution, Sketch};

const VERSION: u8 = 2;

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
        let mut out =
            vec![VERSION, ACCUMULATOR_KINDS.iter().position(|f| *f == self.kind).unwrap_or(0) as u8];
        match &self.error {
            None => out.push(0),
            Some((kind, series)) => {
                out.push(1);
                put_bytes(&mut out, kind.as_bytes());
                put_bytes(&mut out, series.as_bytes());
            }
        }
        put_varint(&mut out, self.labels.len() as u64);
        for (labels, buckets) in self.labels.iter().zip(&self.buckets) {
            put_bytes(&mut out, labels);
            put_varint(&mut out, buckets.0.len() as u64);
            for (bucket, accumulator) in &buckets.0 {
                put_varint(&mut out, ((bucket << 1) ^ (bucket >> 63)) as u64);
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

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn put_accumulator(out: &mut Vec<u8>, accumulator: &Accumulator) {
    let mut put_f64 = |v: f64| out.extend_from_slice(&v.to_bits().to_le_bytes());
    match accumulator {
        Accumulator::Sum(v) | Accumulator::Min(v) | Accumulator::Max(v) => put_f64(*v),
        Accumulator::Moments(n, mean, m2) => [*n, *mean, *m2].into_iter().for_each(put_f64),
        Accumulator::First(position, v) | Accumulator::Last(position, v) => {
            out.extend_from_slice(&position.timestamp.to_le_bytes());
            put_varint(out, position.sequence.into());
            out.extend_from_slice(&v.to_bits().to_le_bytes());
        }
        Accumulator::Values(Distribution::Exact(values)) => {
            put_varint(out, 2 * values.len() as u64);
            values.iter().for_each(|v| out.extend_from_slice(&v.to_bits().to_le_bytes()));
        }
        Accumulator::Values(Distribution::Sketched(sketch)) => {
            put_varint(out, 2 * sketch.bins.len() as u64 + 1);
            for (bin, count) in &sketch.bins {
                out.extend_from_slice(&i64::from(*bin).to_le_bytes());
                out.extend_from_slice(&count.to_le_bytes());
            }
        }
        Accumulator::Distinct(DistinctSet::Exact(hashes)) => {
            put_varint(out, hashes.len() as u64);
            hashes.iter().for_each(|hash| out.extend_from_slice(&hash.to_le_bytes()));
        }
        Accumulator::Distinct(DistinctSet::Sketched(registers)) => {
            put_varint(out, 0);
            out.extend_from_slice(&registers[..]);
        }
        Accumulator::Summary(summary) => summary.encode(out),
        Accumulator::Samples(samples) => {
            put_varint(out, samples.len() as u64);
            for (t, v) in samples {
                out.extend_from_slice(&t.to_le_bytes());
                out.extend_from_slice(&v.to_bits().to_le_bytes());
            }
        }
    }
}

struct Reader<'b>(&'b [u8]);

impl<'b> Reader<'b> {
    fn take(&mut self, len: usize) -> Option<&'b [u8]> {
        self.0.split_off(..len)
    }
    fn u8(&mut self) -> Option<u8> {
        self.take(1).map(|b| b[0])
    }
    fn varint(&mut self) -> Option<u64> {
        let (v, rest) = get_varint(self.0)?;
        self.0 = rest;
        Some(v)
    }
    fn bytes(&mut self) -> Option<&'b [u8]> {
        let len = self.varint()?;
        self.take(usize::try_from(len).ok()?)
    }
    fn string(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?.to_vec()).ok()
    }
    fn u64(&mut self) -> Option<u64> {
        self.take(8).and_then(|b| b.try_into().ok()).map(u64::from_le_bytes)
    }
    fn f64(&mut self) -> Option<f64> {
        self.u64().map(f64::from_bits)
    }
    fn position(&mut self) -> Option<Position> {
        Some(Position { timestamp: self.u64()? as i64, sequence: self.varint()?.try_into().ok()? })
    }
    /// Reads an item count. Rejects a count that the remaining input cannot hold, which bounds allocations.
    fn count(&mut self, min_item_bytes: usize) -> Option<usize> {
        let n = usize::try_from(self.varint()?).ok()?;
        (n <= self.0.len() / min_item_bytes.max(1)).then_some(n)
    }
}

fn decode(bytes: &[u8]) -> Option<PartialAggregate> {
    let mut reader = Reader(bytes);
    if reader.u8()? != VERSION {
        return None;
    }
    let mut partial = PartialAggregate::new(*ACCUMULATOR_KINDS.get(reader.u8()? as usize)?);
    if reader.u8()? == 1 {
        partial.error = Some((reader.string()?, reader.string()?));
    }
    for _ in 0..reader.count(2)? {
        let labels = LabelsRef::try_from_packed(reader.bytes()?)?;
        let series = partial.get_or_insert_series(labels.packed()) as usize;
        let Buckets(mut buckets) = Buckets::default();
        for _ in 0..reader.count(2)? {
            let bucket = reader.varint()?;
            let bucket = (bucket >> 1) as i64 ^ -((bucket & 1) as i64);
            buckets.push((bucket, read_accumulator(&mut reader, partial.kind)?));
        }
        // Inserts and merges rely on strictly ascending bucket indexes.
        if !buckets.is_sorted_by(|a, b| a.0 < b.0) {
            return None;
        }
        partial.buckets[series] = Buckets(buckets);
    }
    reader.0.is_empty().then_some(partial)
}

fn read_accumulator(reader: &mut Reader<'_>, kind: AccumulatorKind) -> Option<Accumulator> {
    Some(match kind {
        AccumulatorKind::Sum => Accumulator::Sum(reader.f64()?),
        AccumulatorKind::Min => Accumulator::Min(reader.f64()?),
        AccumulatorKind::Max => Accumulator::Max(reader.f64()?),
        AccumulatorKind::Moments => Accumulator::Moments(reader.f64()?, reader.f64()?, reader.f64()?),
        AccumulatorKind::First => Accumulator::First(reader.position()?, reader.f64()?),
        AccumulatorKind::Last => Accumulator::Last(reader.position()?, reader.f64()?),
        AccumulatorKind::Values => Accumulator::Values(read_distribution(reader)?),
        AccumulatorKind::Distinct => Accumulator::Distinct(read_distinct_set(reader)?),
        AccumulatorKind::Summary => Accumulator::Summary(Box::new(Summary::decode(&mut reader.0)?)),
        AccumulatorKind::Samples => {
            let samples = (0..reader.count(16)?).map(|_| Some((reader.u64()? as i64, reader.f64()?)));
            Accumulator::Samples(samples.collect::<Option<_>>()?)
        }
    })
}

fn read_distribution(reader: &mut Reader<'_>) -> Option<Distribution> {
    let n = reader.varint()?;
    let (n, sketched) = (usize::try_from(n / 2).ok()?, n % 2 == 1);
    if n > reader.0.len() / if sketched { 16 } else { 8 } {
        return None;
    }
    if sketched {
        let bins = (0..n).map(|_| Some((i32::try_from(reader.u64()? as i64).ok()?, reader.u64()?)));
        return Some(Distribution::Sketched(Box::new(Sketch { bins: bins.collect::<Option<_>>()? })));
    }
    Some(Distribution::Exact((0..n).map(|_| reader.f64()).collect::<Option<_>>()?))
}

fn read_distinct_set(reader: &mut Reader<'_>) -> Option<DistinctSet> {
    let count = reader.count(8)?;
    if count == 0 {
        return Some(DistinctSet::Sketched(reader.take(REGISTERS)?.to_vec().try_into().ok()?));
    }
    let hashes: Vec<u64> = (0..count).map(|_| reader.u64()).collect::<Option<_>>()?;
    (count <= MAX_EXACT_HASHES && hashes.is_sorted_by(|a, b| a < b)).then_some(DistinctSet::Exact(hashes))
}
