//! Divides the stored bytes of a group among its patterns and levels.
//!
//! Blocks mix all patterns of a stream, so the size of a pattern
//! cannot be read from metadata. Instead, each pattern's sampled entries are compressed, the result is extrapolated
//! to the pattern's exact raw size, and all estimates are scaled to add up to the group's stored bytes.

use std::cell::OnceCell;
use std::io::{self, Write};

use rustc_hash::FxHashMap;
use skald_model::volume::metadata_text_bytes;
use skald_model::{Cancellation, Error, Labels, Result};
use skald_patterns::{LineStats, Mined, SampledEntry, Shaper, Summary};

use super::Size;
use crate::patterns::LEVEL;

/// The default compression level of blocks.
const ZSTD_LEVEL: i32 = 1;
/// The typical stored size of a timestamp.
const TIMESTAMP_BYTES: f64 = 3.0;
/// The number of lines of each part that rules are checked against.
const MAX_CHECKED_LINES: usize = 256;
/// Hidden lines are reported if more than one stored line in this many is hidden.
const MAX_LINES_PER_HIDDEN_LINE: u64 = 20;

/// The stored bytes of a group by pattern and level.
pub(super) struct Breakdown<'a> {
    pub(super) parts: Vec<Part<'a>>,
    patterns: usize,
    /// The number of stored entries that the scan did not return.
    hidden_lines: u64,
}

/// The lines of one pattern and level.
pub(super) struct Part<'a> {
    pub(super) pattern: usize,
    pub(super) level: &'a str,
    pub(super) stored_bytes: f64,
    raw_bytes: u64,
    stats: &'a LineStats,
    is_evidence: OnceCell<bool>,
    /// The sampled entries, sorted by stream as in a block, so that they compress similarly.
    sample: Vec<&'a SampledEntry>,
}

impl<'a> Breakdown<'a> {
    /// Divides `total` among the `mined` patterns. `groups` has their summaries: one per level, each with a sample.
    pub(super) fn new(
        mined: &'a Mined,
        groups: &'a [(Labels, Summary)],
        total: Size,
        cancellation: &Cancellation,
    ) -> Result<Self> {
        let mut parts = split_into_parts(mined, groups, cancellation)?;
        estimate(&mut parts).map_err(|e| Error::internal(format!("failed to compress a sample: {e}")))?;

        // Deleted and duplicate entries are stored until compaction, but they belong to no pattern.
        let lines: u64 = parts.iter().map(|part| part.stats.extent.lines).sum();
        let visible = total.stored_bytes as f64 * (lines as f64 / total.lines.max(1) as f64).min(1.0);
        let scale = visible / parts.iter().map(|part| part.stored_bytes).sum::<f64>();
        for part in &mut parts {
            part.stored_bytes *= scale;
        }

        // Totals of partly expired streams are estimates, so a small difference means nothing.
        let missing_lines = total.lines.saturating_sub(lines);
        let is_significant = missing_lines > total.lines / MAX_LINES_PER_HIDDEN_LINE;
        let hidden_lines = if is_significant { missing_lines } else { 0 };
        Ok(Self { parts, patterns: mined.patterns.len(), hidden_lines })
    }

    /// Returns the size of each pattern, by index.
    pub(super) fn pattern_sizes(&self) -> Vec<Size> {
        let mut sizes = vec![Size::default(); self.patterns];
        for part in &self.parts {
            let size = &mut sizes[part.pattern];
            size.lines += part.stats.extent.lines;
            size.raw_bytes += part.raw_bytes;
            size.stored_bytes += part.stored_bytes as u64;
            size.estimated_bytes = size.stored_bytes;
        }
        sizes
    }

    pub(super) fn warning(&self) -> Option<String> {
        if self.hidden_lines == 0 {
            return None;
        }
        Some(format!(
            "{} stored lines of the group are deleted or duplicates, and belong to no pattern; the compactor \
             will remove them",
            self.hidden_lines
        ))
    }
}

impl Part<'_> {
    /// Returns `true` if curves or the diagnosis of runs need the lines.
    pub(super) fn is_evidence(&self) -> bool {
        let mut examples = self.stats.examples.iter().map(|example| String::from_utf8_lossy(&example.line));
        *self.is_evidence.get_or_init(|| examples.any(|line| skald_diagnosis::is_evidence(&line)))
    }

    /// Returns the fraction of the lines for which `matches` returns `true`.
    pub(super) fn fraction(&self, matches: impl Fn(&[u8]) -> bool) -> f64 {
        let results: Vec<bool> = if self.sample.is_empty() {
            self.stats.examples.iter().map(|example| matches(&example.line)).collect()
        } else {
            let stride = self.sample.len().div_ceil(MAX_CHECKED_LINES);
            let sampled = self.sample.iter().step_by(stride);
            sampled.map(|entry| matches(&entry.line)).collect()
        };
        results.iter().filter(|matches| **matches).count() as f64 / results.len().max(1) as f64
    }

    /// Returns the concatenation of some of the lines.
    fn sample_text(&self) -> Vec<u8> {
        // A rare pattern with long lines can cost much and still be missing from the sample.
        let lines: Vec<&[u8]> = if self.sample.is_empty() {
            self.stats.examples.iter().map(|example| &*example.line).collect()
        } else {
            self.sample.iter().map(|entry| &*entry.line).collect()
        };
        lines.concat()
    }
}

/// Returns the parts with their samples, but without sizes.
fn split_into_parts<'a>(
    mined: &'a Mined,
    groups: &'a [(Labels, Summary)],
    cancellation: &Cancellation,
) -> Result<Vec<Part<'a>>> {
    let mut samples = FxHashMap::<_, Vec<_>>::default();
    let mut shaper = Shaper::default();
    for (group, (_, summary)) in groups.iter().enumerate() {
        cancellation.check()?;
        let mut entries = summary.sample.entries();
        entries.sort_by_key(|&entry| &entry.stream);
        for entry in entries {
            if let Some(pattern) = mined.classify(&mut shaper, &entry.line) {
                samples.entry((pattern, group)).or_default().push(entry);
            }
        }
    }

    let mut parts = Vec::new();
    for (pattern, mined) in mined.patterns.iter().enumerate() {
        for (group, stats) in &mined.stats {
            let (labels, _) = &groups[*group];
            parts.push(Part {
                pattern,
                level: labels.get(LEVEL).unwrap_or("unknown"),
                stored_bytes: 0.0,
                raw_bytes: 0,
                stats,
                is_evidence: OnceCell::new(),
                sample: samples.remove(&(pattern, *group)).unwrap_or_default(),
            });
        }
    }
    Ok(parts)
}

/// Sets the raw bytes of each part, and its stored bytes up to a common factor.
fn estimate(parts: &mut [Part<'_>]) -> io::Result<()> {
    let mut lines = Estimator::new()?;
    let mut metadata = Estimator::new()?;
    for part in parts {
        let count = part.stats.extent.lines as f64;
        let sample = &part.sample;
        let pairs = sample.iter().map(|entry| entry.metadata.packed()).collect::<Vec<_>>().concat();
        let weight = count / sample.len().max(1) as f64;

        part.stored_bytes = lines.extrapolate(&part.sample_text(), part.stats.bytes as f64)?
            + metadata.extrapolate(&pairs, pairs.len() as f64 * weight)?
            + count * TIMESTAMP_BYTES;

        let metadata_bytes: u64 =
            sample.iter().map(|entry| metadata_text_bytes(entry.metadata.as_ref())).sum();
        part.raw_bytes = part.stats.bytes + (metadata_bytes as f64 * weight) as u64;
    }
    Ok(())
}

/// Measures compressed sizes. As in a page of a block, text can refer to the text before it.
struct Estimator(zstd::Encoder<'static, Vec<u8>>);

impl Estimator {
    fn new() -> io::Result<Self> {
        zstd::Encoder::new(Vec::new(), ZSTD_LEVEL).map(Self)
    }

    /// Estimates the compressed size of `total_bytes` of text, of which `sample` is a part. The first half of the
    /// sample pays for what all lines have in common, so the second half shows the cost of further lines.
    fn extrapolate(&mut self, sample: &[u8], total_bytes: f64) -> io::Result<f64> {
        let (first, second) = sample.split_at(sample.len() / 2);
        let first_size = self.compress(first)?;
        let second_size = self.compress(second)?;

        let marginal_ratio = second_size / second.len().max(1) as f64;
        let further_bytes = (total_bytes - first.len() as f64).max(0.0);
        Ok(first_size + marginal_ratio * further_bytes)
    }

    fn compress(&mut self, text: &[u8]) -> io::Result<f64> {
        self.0.write_all(text)?;
        self.0.flush()?;
        Ok(std::mem::take(self.0.get_mut()).len() as f64)
    }
}
