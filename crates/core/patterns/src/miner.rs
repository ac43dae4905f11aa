//! Groups shapes into patterns.
//!
//! A pattern is a shape that may have wildcards. A table that ran out of memory also holds
//! [generalized](crate::generalize) shapes, which already contain wildcards.
//!
//! # Exactness
//! A query for a pattern must return exactly the lines counted for it, although patterns can overlap. Patterns are
//! therefore ranked, most specific first, and a shape belongs to the first one that matches it. That pattern becomes an
//! *exclusion* of every later pattern that also matches the shape:
//!
//! ```text
//! rank  pattern           its lines
//! 0     job <_> failed    those that match it
//! 1     job <*>           those that match it, but not the exclusion `job <_> failed`
//! ```

use std::cmp::Reverse;
use std::collections::BTreeSet;

use rustc_hash::FxHashMap;
use skald_model::{Cancellation, Result};

use crate::cluster::{Cluster, WeightedShape, cluster};
use crate::index::Index;
use crate::pattern::{Matcher, is_marker};
use crate::table::ShapeStats;
use crate::{LineStats, Pattern, ShapeTable, Shaper};

/// A pattern may have this many exclusions, or one for each of its shapes if that is more.
const MIN_EXCLUSION_LIMIT: usize = 4;
/// The budget for the exclusions of a pattern, which must fit in a query even if quoting doubles them.
const MAX_EXCLUSION_BYTES: usize = 32 << 10;
/// The estimated size of the LogQL syntax around an exclusion, as in `!= pattern("…")`.
const EXCLUSION_OVERHEAD_BYTES: usize = 16;

/// The patterns of some [`ShapeTable`]s. Each counted line belongs to exactly one pattern.
#[derive(Clone, Debug, Default)]
pub struct Mined {
    /// The patterns, in an order that depends only on the lines.
    pub patterns: Vec<MinedPattern>,
    /// The position in `patterns` of each counted shape.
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

/// The statistics of a shape in one table.
#[derive(Clone, Copy)]
struct Row<'a> {
    shape: &'a str,
    table: usize,
    stats: &'a ShapeStats,
}

/// The patterns of all shapes.
#[derive(Default)]
struct Assignment {
    index: Index,
    /// The patterns of `index` come first, at their ranks. The shapes that are their own pattern follow.
    candidates: Vec<Candidate>,
}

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
        if let Some(position) = self.by_shape.get(shape) {
            return Some(*position);
        }
        let matching = self.index.matching(&mut Matcher::default(), shape);
        matching.into_iter().find_map(|rank| self.positions[rank])
    }

    /// Appends a pattern for each of `shapes`, which must be counted in the mined `tables` and not be generalized.
    /// The patterns that had their lines still count them, and their filters still match them.
    pub fn add_shapes(&mut self, tables: &[&ShapeTable], shapes: &BTreeSet<&str>) {
        let mut rows: Vec<Row<'_>> = Vec::new();
        for (index, table) in tables.iter().enumerate() {
            rows.extend(table_rows(table, index).filter(|row| shapes.contains(row.shape)));
        }
        for rows in group_by_shape(&mut rows) {
            self.push(Pattern(rows[0].shape.to_owned()), Vec::new(), &[rows]);
        }
    }

    /// Handles a candidate that needs too many exclusions, by making each of its shapes a pattern of its own.
    /// These need no exclusions. Other patterns can still use the candidate's pattern as an exclusion.
    fn push_separately(&mut self, rank: usize, shapes: &[&[Row<'_>]]) {
        for rows in shapes {
            let pattern = Pattern(rows[0].shape.to_owned());
            // The lines of a generalized shape are not in `by_shape`, so they must be reachable through `index`.
            if pattern.has_wildcard() {
                self.positions[rank] = Some(self.patterns.len());
            }
            self.push(pattern, Vec::new(), &[rows]);
        }
    }

    /// Appends a pattern, given the rows of each of its shapes.
    fn push(&mut self, pattern: Pattern, exclusions: Vec<Pattern>, shapes: &[&[Row<'_>]]) {
        let position = self.patterns.len();
        self.by_shape.extend(shapes.iter().map(|rows| (rows[0].shape.as_bytes().into(), position)));

        let mut rows = shapes.concat();
        rows.sort_by_key(|row| row.table);
        let stats = rows
            .chunk_by(|a, b| a.table == b.table)
            .map(|rows| (rows[0].table, LineStats::from_shapes(rows.iter().map(|row| row.stats))))
            .collect();
        self.patterns.push(MinedPattern { pattern, exclusions, stats });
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
        rows.extend(table_rows(table, index));
    }
    let rows_by_shape = group_by_shape(&mut rows);
    let shapes: Vec<_> = rows_by_shape.iter().map(|rows| weigh(rows)).collect();

    let Assignment { index, candidates } = Assignment::new(&shapes, cancellation)?;
    let mut mined = Mined { positions: vec![None; candidates.len()], index, ..Mined::default() };
    for (rank, candidate) in candidates.iter().enumerate() {
        if candidate.shapes.is_empty() {
            continue;
        }
        cancellation.check()?;

        let members: Vec<_> = candidate.shapes.iter().map(|shape| rows_by_shape[*shape]).collect();
        match candidate.exclusion_patterns(&candidates) {
            Some(exclusions) => {
                mined.positions[rank] = Some(mined.patterns.len());
                mined.push(candidate.pattern.clone(), exclusions, &members);
            }
            None => mined.push_separately(rank, &members),
        }
    }
    Ok(mined)
}

fn table_rows(table: &ShapeTable, index: usize) -> impl Iterator<Item = Row<'_>> {
    table.iter().map(move |(shape, stats)| Row { shape, table: index, stats })
}

/// Sorts `rows`, and returns those of each shape.
fn group_by_shape<'r, 'a>(rows: &'r mut [Row<'a>]) -> Vec<&'r [Row<'a>]> {
    rows.sort_unstable_by_key(|row| (row.shape, row.table));
    rows.chunk_by(|a, b| a.shape == b.shape).collect()
}

/// Sums the lines in the `rows` of one shape.
fn weigh<'a>(rows: &[Row<'a>]) -> WeightedShape<'a> {
    let lines = rows.iter().map(|row| row.stats.extent.lines).fold(0, u64::saturating_add);
    WeightedShape { text: rows[0].shape, lines }
}

impl Assignment {
    /// Clusters `shapes`, and assigns each to one candidate.
    fn new(shapes: &[WeightedShape<'_>], cancellation: &Cancellation) -> Result<Self> {
        let mut clusters = cluster(shapes, cancellation)?;
        clusters.sort_by_cached_key(rank_key);

        let mut assignment = Self::default();
        let mut is_indexed = vec![false; shapes.len()];
        for cluster in clusters {
            if cluster.pattern.has_wildcard() && assignment.index.insert(&cluster.pattern).is_some() {
                for shape in cluster.shapes {
                    is_indexed[shape] = true;
                }
                assignment.add_candidate(cluster.pattern);
            }
        }

        let mut matcher = Matcher::default();
        for (shape, &WeightedShape { text, .. }) in shapes.iter().enumerate() {
            cancellation.check()?;
            let matching = assignment.index.matching(&mut matcher, text.as_bytes());
            let owner = match matching.first() {
                Some(best) if is_indexed[shape] => *best,
                // A shape that is not in an indexed cluster is its own pattern, and outranks all others.
                _ => assignment.add_candidate(Pattern(text.to_owned())),
            };

            assignment.candidates[owner].shapes.push(shape);
            for other in matching.into_iter().filter(|other| *other != owner) {
                assignment.candidates[other].exclusions.insert(owner);
            }
        }
        Ok(assignment)
    }

    /// Returns the index of the new candidate.
    fn add_candidate(&mut self, pattern: Pattern) -> usize {
        self.candidates.push(Candidate { pattern, shapes: Vec::new(), exclusions: BTreeSet::new() });
        self.candidates.len() - 1
    }
}

/// Sorts the most specific clusters first: by their number of outcome words such as `failed`, and then by the length
/// of their literal text.
fn rank_key(cluster: &Cluster) -> impl Ord + use<> {
    let literal_bytes: usize = cluster.pattern.0.split(is_marker).map(str::len).sum();
    (Reverse(cluster.outcomes), Reverse(literal_bytes), cluster.shapes[0])
}

impl Candidate {
    /// Returns the patterns to exclude, or `None` if they are too many or too long for a query.
    fn exclusion_patterns(&self, candidates: &[Candidate]) -> Option<Vec<Pattern>> {
        if self.exclusions.len() > self.shapes.len().max(MIN_EXCLUSION_LIMIT) {
            return None;
        }

        let mut patterns = Vec::new();
        let mut bytes = 0;
        for other in &self.exclusions {
            let pattern = &candidates[*other].pattern;
            bytes += pattern.to_string().len() + EXCLUSION_OVERHEAD_BYTES;
            if bytes > MAX_EXCLUSION_BYTES {
                return None;
            }
            patterns.push(pattern.clone());
        }
        Some(patterns)
    }
}
