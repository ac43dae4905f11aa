//! Groups shapes into patterns.
//!
//! # Exactness
//! Patterns can overlap, so they are ranked, and a shape belongs to the first pattern that matches it. That
//! pattern becomes an exclusion of every later one that matches the shape. A shape therefore fails the filter of
//! every pattern but its own, whose exclusions all rank higher and so do not match it.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use rustc_hash::FxHashMap;
use skald_model::{Cancellation, Result};

use crate::cluster::cluster;
use crate::index::Index;
use crate::pattern::{Matcher, is_marker};
use crate::table::ShapeStats;
use crate::{LineStats, Pattern, ShapeTable, Shaper};

/// A pattern may have this many exclusions, or one for each of its shapes if that is more.
const MIN_EXCLUSION_LIMIT: usize = 4;
/// The budget for the exclusions of a pattern, which must fit in a query even if quoting doubles them.
const MAX_EXCLUSION_BYTES: usize = 32 << 10;
/// The LogQL around an exclusion.
const EXCLUSION_OVERHEAD_BYTES: usize = 16;

/// The patterns of some [`ShapeTable`]s. Each counted line belongs to exactly one pattern.
#[derive(Clone, Debug, Default)]
pub struct Mined {
    /// The patterns, in an order that depends only on the lines.
    pub patterns: Vec<MinedPattern>,
    by_shape: FxHashMap<Box<[u8]>, usize>,
    /// Classifies the lines whose shapes were generalized.
    index: Index,
    /// The position in `patterns` of each pattern of `index`, if it has one.
    positions: Vec<Option<usize>>,
}

/// A pattern and its lines: those that match `pattern` and none of `exclusions`.
#[derive(Clone, Debug)]
pub struct MinedPattern {
    /// The pattern.
    pub pattern: Pattern,
    /// More specific patterns that overlap this one.
    pub exclusions: Vec<Pattern>,
    /// The index of each table that has lines of the pattern, with their statistics. Sorted by index.
    pub stats: Vec<(usize, LineStats)>,
}

/// A shape, the index of a table, and the statistics of the shape in that table.
type Row<'a> = (&'a str, usize, &'a ShapeStats);

/// A pattern while shapes are assigned.
struct Candidate {
    pattern: Pattern,
    shapes: Vec<usize>,
    /// The indexes of other candidates.
    exclusions: BTreeSet<usize>,
}

impl Mined {
    /// Returns the index of the pattern of a line that was counted. Any other line may have none.
    pub fn classify(&self, shaper: &mut Shaper, line: &[u8]) -> Option<usize> {
        self.classify_shape(shaper.shape(line))
    }

    /// Returns the index of the pattern of a shape that was counted.
    pub fn classify_shape(&self, shape: &[u8]) -> Option<usize> {
        self.by_shape.get(shape).copied().or_else(|| {
            self.index
                .matching(&mut Matcher::default(), shape)
                .into_iter()
                .find_map(|index| self.positions[index])
        })
    }

    /// Appends a pattern for each of `shapes`, which must be counted in the mined `tables` and not be generalized.
    /// The patterns that had their lines still count them, and their filters still match them.
    pub fn add_shapes(&mut self, tables: &[&ShapeTable], shapes: &BTreeSet<&str>) {
        let mut rows: Vec<Row<'_>> = Vec::new();
        for (index, table) in tables.iter().enumerate() {
            let all = table.iter().map(|(shape, stats)| (shape, index, stats));
            rows.extend(all.filter(|row| shapes.contains(row.0)));
        }
        rows.sort_unstable_by_key(|row| (row.0, row.1));
        for rows in rows.chunk_by(|a, b| a.0 == b.0) {
            self.push(Pattern(rows[0].0.to_owned()), Vec::new(), &[rows]);
        }
    }

    fn push(&mut self, pattern: Pattern, exclusions: Vec<Pattern>, shapes: &[&[Row<'_>]]) {
        let position = self.patterns.len();
        self.by_shape.extend(shapes.iter().map(|rows| (rows[0].0.as_bytes().into(), position)));
        let mut rows = shapes.concat();
        rows.sort_by_key(|row| row.1);
        let tables = rows.chunk_by(|a, b| a.1 == b.1);
        let stats = tables.map(|rows| (rows[0].1, LineStats::from_shapes(rows.iter().map(|row| row.2))));
        self.patterns.push(MinedPattern { pattern, exclusions, stats: stats.collect() });
    }
}

/// Groups the shapes of all `tables` into patterns.
///
/// # Errors
/// Fails if `cancellation` is triggered.
pub fn mine(tables: &[&ShapeTable], cancellation: &Cancellation) -> Result<Mined> {
    let mut rows: Vec<Row<'_>> = Vec::new();
    for (index, table) in tables.iter().enumerate() {
        cancellation.check()?;
        rows.extend(table.iter().map(|(shape, stats)| (shape, index, stats)));
    }
    rows.sort_unstable_by_key(|row| (row.0, row.1));
    let rows: Vec<&[Row<'_>]> = rows.chunk_by(|a, b| a.0 == b.0).collect();
    let lines = |rows: &[Row<'_>]| rows.iter().fold(0u64, |sum, row| sum.saturating_add(row.2.extent.lines));
    let shapes: Vec<_> = rows.iter().map(|rows| (rows[0].0, lines(rows))).collect();

    let (index, candidates) = assign(&shapes, cancellation)?;
    let mut mined = Mined { positions: vec![None; candidates.len()], index, ..Mined::default() };
    for (rank, candidate) in
        candidates.iter().enumerate().filter(|(_, candidate)| !candidate.shapes.is_empty())
    {
        cancellation.check()?;
        let members: Vec<_> = candidate.shapes.iter().map(|shape| rows[*shape]).collect();
        let exclusions = candidate.exclusions.iter().map(|other| &candidates[*other].pattern);
        let bytes = exclusions.clone().map(|pattern| pattern.to_string().len() + EXCLUSION_OVERHEAD_BYTES);
        if exclusions.len() <= members.len().max(MIN_EXCLUSION_LIMIT) && fits(bytes, MAX_EXCLUSION_BYTES) {
            mined.positions[rank] = Some(mined.patterns.len());
            mined.push(candidate.pattern.clone(), exclusions.cloned().collect(), &members);
            continue;
        }
        // The pattern is too general. Its shapes need no exclusions, and it still works as one for others.
        for rows in members {
            let pattern = Pattern(rows[0].0.to_owned());
            if pattern.has_wildcard() {
                mined.positions[rank] = Some(mined.patterns.len());
            }
            mined.push(pattern, Vec::new(), &[rows]);
        }
    }
    Ok(mined)
}

/// Clusters `shapes`, and assigns each to one candidate. The first candidates are those of the index.
fn assign(shapes: &[(&str, u64)], cancellation: &Cancellation) -> Result<(Index, Vec<Candidate>)> {
    let mut clusters = cluster(shapes, cancellation)?;
    clusters.sort_by_cached_key(|cluster| {
        let literal_bytes = cluster.pattern.0.split(is_marker).map(str::len).sum::<usize>();
        (Reverse((cluster.outcomes, literal_bytes)), cluster.shapes[0])
    });
    let new = |pattern| Candidate { pattern, shapes: Vec::new(), exclusions: BTreeSet::new() };
    let mut index = Index::default();
    let mut candidates = Vec::new();
    // A shape that is not in an indexed cluster is its own pattern, and outranks all others.
    let mut is_indexed = vec![false; shapes.len()];
    for cluster in clusters {
        if cluster.pattern.has_wildcard() && index.insert(&cluster.pattern).is_some() {
            cluster.shapes.iter().for_each(|shape| is_indexed[*shape] = true);
            candidates.push(new(cluster.pattern));
        }
    }
    let mut matcher = Matcher::default();
    for (shape, (text, _)) in shapes.iter().enumerate() {
        cancellation.check()?;
        let matching = index.matching(&mut matcher, text.as_bytes());
        let owner = matching.first().copied().filter(|_| is_indexed[shape]).unwrap_or_else(|| {
            candidates.push(new(Pattern((*text).to_owned())));
            candidates.len() - 1
        });
        candidates[owner].shapes.push(shape);
        for other in matching.into_iter().filter(|other| *other != owner) {
            candidates[other].exclusions.insert(owner);
        }
    }
    Ok((index, candidates))
}

/// Returns `true` if the sum of `sizes` is within `budget`. Stops at the first size that is not.
fn fits(mut sizes: impl Iterator<Item = usize>, budget: usize) -> bool {
    sizes.try_fold(budget, usize::checked_sub).is_some()
}
