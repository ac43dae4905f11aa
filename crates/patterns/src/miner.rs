//! Groups shapes into patterns.

use std::collections::BTreeMap;

use skald_model::{Cancellation, Result};

use crate::{LineStats, Pattern, ShapeTable, Shaper};

/// The patterns of some [`ShapeTable`]s. Each counted line belongs to exactly one pattern.
#[derive(Clone, Debug, Default)]
pub struct Mined {
    /// The patterns, in an order that depends only on the lines.
    pub patterns: Vec<MinedPattern>,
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

impl Mined {
    /// Returns the index of the pattern of a line that was counted. Any other line may have none.
    pub fn classify(&self, shaper: &mut Shaper, line: &[u8]) -> Option<usize> {
        let shape = shaper.shape(line);
        self.patterns.binary_search_by(|mined| mined.pattern.0[..].cmp(shape)).ok()
    }
}

/// Groups the shapes of all `tables` into patterns.
///
/// # Errors
/// Fails if `cancellation` is triggered.
pub fn mine(tables: &[&ShapeTable], cancellation: &Cancellation) -> Result<Mined> {
    let mut shapes: BTreeMap<&[u8], Vec<_>> = BTreeMap::new();
    for (index, table) in tables.iter().enumerate() {
        cancellation.check()?;
        for (shape, stats) in &table.shapes {
            shapes.entry(shape).or_default().push((index, stats.clone()));
        }
    }
    let new = |(shape, stats): (&[u8], _)| MinedPattern {
        pattern: Pattern(shape.to_vec()),
        exclusions: vec![],
        stats,
    };
    Ok(Mined { patterns: shapes.into_iter().map(new).collect() })
}
