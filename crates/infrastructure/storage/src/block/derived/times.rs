//! The time column: each row's timestamp, rounded up to a unit and run-length encoded.
//!
//! ```text
//! per run, varints: zigzag difference to the previous run, in units · rows
//! ```

use skald_model::Timestamp;
use skald_model::time::SECOND;
use skald_model::varint::{put_varint, take_varint, unzigzag, zigzag};

use super::{Derive, encode_page};
use crate::block::error::Result;
use crate::block::page::Compressor;

/// A row group gets the first of these units at which its runs are long enough. Grafana's steps are multiples of them.
const UNIT_SECONDS: [u16; 3] = [1, 5, 60];
/// A run takes about a byte, so the column takes at most about a bit per row.
const MIN_AVERAGE_RUN_ROWS: usize = 8;

#[derive(Default)]
pub(super) struct TimesBuilder {
    /// The runs for a unit of one second.
    runs: Vec<EqualTimes>,
    rows: usize,
}

/// Consecutive rows with the same rounded time.
#[derive(Clone, Copy)]
struct EqualTimes {
    /// In units since the Unix epoch.
    time: i64,
    rows: u64,
}

#[derive(Default)]
pub(super) struct TimeColumn {
    pub(super) unit_seconds: u16,
    pub(super) page: Vec<u8>,
}

impl TimesBuilder {
    #[inline]
    pub(super) fn push(&mut self, timestamp: Timestamp) {
        append(&mut self.runs, EqualTimes { time: div_ceil(timestamp, SECOND), rows: 1 });
        self.rows += 1;
    }

    /// Returns the column, unless the streams have too few rows per minute.
    pub(super) fn finish(self, derive: Derive, compressor: &mut Compressor) -> Result<Option<TimeColumn>> {
        for unit_seconds in UNIT_SECONDS {
            let mut runs = Vec::new();
            for run in &self.runs {
                append(&mut runs, EqualTimes { time: div_ceil(run.time, unit_seconds.into()), ..*run });
            }
            if derive == Derive::Always || runs.len() * MIN_AVERAGE_RUN_ROWS <= self.rows {
                return Ok(Some(TimeColumn {
                    unit_seconds,
                    page: encode_page(&[&encode(&runs)], compressor)?,
                }));
            }
        }
        Ok(None)
    }
}

#[inline]
fn div_ceil(value: i64, divisor: i64) -> i64 {
    value.div_euclid(divisor) + i64::from(value % divisor != 0)
}

#[inline]
fn append(runs: &mut Vec<EqualTimes>, run: EqualTimes) {
    match runs.last_mut() {
        Some(last) if last.time == run.time => last.rows += run.rows,
        _ => runs.push(run),
    }
}

fn encode(runs: &[EqualTimes]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut previous = 0;
    for run in runs {
        put_varint(&mut out, zigzag(run.time - previous));
        put_varint(&mut out, run.rows);
        previous = run.time;
    }
    out
}

/// Returns the time of each of `rows` rows in nanoseconds, but at most `max`.
pub(super) fn decode(
    mut runs: &[u8],
    unit_nanos: i64,
    rows: usize,
    max: Timestamp,
) -> Option<Vec<Timestamp>> {
    let mut times = Vec::with_capacity(rows);
    let mut time = 0i64;
    while !runs.is_empty() {
        time = time.checked_add(unzigzag(take_varint(&mut runs)?))?;
        let len = usize::try_from(take_varint(&mut runs)?).ok().filter(|len| *len <= rows - times.len())?;
        times.extend(std::iter::repeat_n(time.saturating_mul(unit_nanos).min(max), len));
    }
    (times.len() == rows).then_some(times)
}
