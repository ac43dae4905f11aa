//! Decides which error lines are read.

use std::cmp::Reverse;

use skald_logql::syntax::quote;
use skald_model::{Cancellation, Labels, Result};
use skald_patterns::{LineStats, Pattern, Summary};

use crate::patterns::{SERVICE, filter, line_count, mine_groups, service, summarize};
use crate::{Analyzer, Selection};

/// This much is read without sampling.
const WHOLE: Size = Size { lines: 40_000, bytes: 32 << 20 };
/// The sample of one pattern of one service.
const SAMPLE: Size = Size { lines: 300, bytes: 1 << 20 };
const MAX_SAMPLES: usize = 64;

struct Size {
    lines: u64,
    bytes: u64,
}

/// Lines of which the newest stand for all.
pub(super) struct Stratum {
    pub(super) selection: Selection,
    /// The pattern of its lines. `None` for the stratum of all the others.
    pub(super) pattern: Option<Pattern>,
    pub(super) stats: LineStats,
    pub(super) max_lines: usize,
}

pub(super) struct Plan {
    /// Each line is in one.
    pub(super) strata: Vec<Stratum>,
    pub(super) warnings: Vec<String>,
}

impl Size {
    /// Returns the number of lines of their average length that fit.
    fn capacity(&self, lines: u64, bytes: u64) -> usize {
        let line_bytes = bytes / lines.max(1);
        (self.bytes / (1 + line_bytes)).clamp(1, self.lines) as usize
    }
}

impl Stratum {
    /// Returns a stratum whose lines have not been counted.
    pub(super) fn newest(selection: Selection, max_lines: usize) -> Self {
        Self { selection, pattern: None, stats: LineStats::default(), max_lines }
    }
}

pub(super) async fn plan(analyzer: &Analyzer, errors: Selection, step_nanos: i64) -> Result<Plan> {
    let summaries = summarize(analyzer, &errors, &[SERVICE], step_nanos).await?;
    analyzer
        .compute(move |cancellation| {
            let summaries = &summaries;
            let strata = stratify(&errors, &summaries.groups, cancellation)?;
            Ok(Plan { strata, warnings: summaries.warnings.clone() })
        })
        .await
}

/// Takes out the most frequent patterns, until the rest can be read.
fn stratify(
    errors: &Selection,
    groups: &[(Labels, Summary)],
    cancellation: &Cancellation,
) -> Result<Vec<Stratum>> {
    let mut patterns = mine_groups(groups, cancellation)?.patterns;
    patterns.sort_by_cached_key(|mined| Reverse(line_count(mined)));
    let mut lines: u64 = patterns.iter().map(line_count).sum();
    let mut bytes: u64 = patterns.iter().flat_map(|mined| &mined.stats).map(|(_, stats)| stats.bytes).sum();

    let mut strata = Vec::new();
    let mut rest = Stratum::newest(errors.clone(), 0);
    for mined in patterns {
        // Excluding a pattern would also exclude those that overlap it.
        let is_separable = mined.exclusions.is_empty() && strata.len() + mined.stats.len() <= MAX_SAMPLES;
        if !is_separable || lines < WHOLE.capacity(lines, bytes) as u64 {
            for (_, stats) in &mined.stats {
                rest.stats.merge(stats);
            }
            continue;
        }

        let own = errors.with_stages(&filter(&mined));
        rest.selection =
            rest.selection.with_stages(&format!("!= pattern({})", quote(&mined.pattern.to_string())));
        for (group, stats) in mined.stats {
            lines -= stats.extent.lines;
            bytes -= stats.bytes;
            strata.push(Stratum {
                selection: own.with_stages(&format!("| {SERVICE}={}", quote(service(&groups[group].0)))),
                pattern: Some(mined.pattern.clone()),
                max_lines: SAMPLE.capacity(stats.extent.lines, stats.bytes),
                stats,
            });
        }
    }

    if lines > 0 {
        strata.insert(0, Stratum { max_lines: WHOLE.capacity(lines, bytes), ..rest });
    }
    Ok(strata)
}
