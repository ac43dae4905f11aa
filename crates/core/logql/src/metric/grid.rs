//! Partial aggregates on a [`TimeGrid`], which queries with other ranges, steps and offsets can reuse.
//!
//! A cell serves a query if no edge of a window divides it. The planner covers the part of a block that a query needs with
//! *pieces*: cells that are cached, cells to compute, and what remains of a cell at either end.
//!
//! ```text
//! minutes    |    |    |    |    |    |    |
//! cached          |----|----|
//! window       (--------------------------]
//! pieces       |r | cached  |   new   | r |      r: remainder
//! ```

use skald_model::time::{DAY, MINUTE, SECOND};
use skald_model::{TimeGrid, TimeRange, Timestamp};

use super::aggregate::{Buckets, PartialAggregate};
use super::plan::RangeLeaf;
use super::window::{Steps, Windows};
use crate::functions::AccumulatorKind;

/// The range of a query is a multiple of this, and so must be the length of a cell.
const MILLISECOND: i64 = SECOND / 1000;
/// Rollups sum bytes over this long, so shorter cells would need the length of every line.
const BYTE_SUM_NANOS: i64 = 5 * MINUTE;
/// A step is divided into at most this many cells that are shorter than a minute.
const MAX_CELLS_PER_STEP: i64 = 16;
/// Within these bounds, which span the years 1824 to 2116, no arithmetic on times overflows.
const PLANNED_TIMES: TimeRange = TimeRange { start: i64::MIN / 2 + DAY, end: i64::MAX / 2 - DAY };

/// How finely new aggregates divide time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// By minute if the query allows it, which serves any step of whole minutes.
    Minutes,
    /// As coarsely as the query allows, for aggregates that would otherwise be too large.
    Query,
}

/// The part of a block's aggregate that has the entries in `range`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    /// A part of the block's time range.
    pub range: TimeRange,
    /// The grid of the aggregate that has those entries.
    pub grid: TimeGrid,
    /// Where that aggregate comes from.
    pub source: PieceSource,
}

/// Where the aggregate of a [`Piece`] comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PieceSource {
    /// The cached aggregate with this index.
    Cached(usize),
    /// It must be computed, and can then be cached.
    New,
    /// It must be computed without the entries before the piece's range, and is of no use to other queries.
    Remainder,
}

/// Relates the windows of one leaf and its steps to time grids.
#[derive(Clone, Copy, Debug)]
pub struct GridPlanner {
    windows: Windows,
    step_nanos: i64,
    /// The cell lengths for [`Resolution::Minutes`], best first.
    minute_units: &'static [i64],
}

/// An endless grid: the times that differ from `origin` by a multiple of `unit`.
#[derive(Clone, Copy)]
struct Lattice {
    origin: Timestamp,
    unit: i64,
}

impl RangeLeaf {
    /// Returns the planner for `steps`, unless the leaf is not [cacheable](Self::is_cacheable) at those steps.
    pub fn grid_planner(&self, steps: Steps) -> Option<GridPlanner> {
        let windows = self.windows(steps);
        let TimeRange { start, end } = windows.time_range();
        let minute_units: &[i64] =
            if self.function.accumulator == AccumulatorKind::Summary || (1..MINUTE).contains(&steps.step()) {
                &[]
            } else if self.needs_line_length() && self.is_line_independent() && self.predicate.is_trivial() {
                &[BYTE_SUM_NANOS, MINUTE]
            } else {
                &[MINUTE]
            };

        let planner = GridPlanner { windows, step_nanos: steps.step(), minute_units };
        // A grid also covers the gaps between windows. With a series for nearly every line, it would be too large to keep.
        let is_wasteful = steps.step() > self.interval_nanos && self.pipeline.keeps_all_parsed_labels();
        (self.is_cacheable() && !is_wasteful && PLANNED_TIMES.covers(start, end)).then_some(planner)
    }
}

impl GridPlanner {
    /// Returns `false` for a summary, and for steps of less than a minute.
    pub fn uses_minutes(&self) -> bool {
        !self.minute_units.is_empty()
    }

    /// Returns disjoint pieces that have all entries of a `block` that the query needs, given the grids of its `cached`
    /// aggregates. Returns `None` if no grid suits the query's windows.
    pub fn plan(&self, block: TimeRange, cached: &[TimeGrid], resolution: Resolution) -> Option<Vec<Piece>> {
        let mut pieces = Vec::new();
        let mut gaps = vec![block.intersect(&self.windows.time_range())];
        while let Some(gap) = gaps.pop() {
            if gap.is_empty() {
                continue;
            }

            let usable = cached
                .iter()
                .enumerate()
                .filter_map(|(index, grid)| self.cached_piece(index, *grid, block, gap));
            let piece = match usable.max_by_key(|piece| piece.range.end - piece.range.start) {
                Some(piece) => piece,
                None => self.new_piece(block, gap, resolution)?,
            };
            gaps.extend([
                TimeRange::new(gap.start, piece.range.start),
                TimeRange::new(piece.range.end, gap.end),
            ]);
            pieces.push(piece);
        }
        Some(pieces)
    }

    fn cached_piece(&self, index: usize, grid: TimeGrid, block: TimeRange, gap: TimeRange) -> Option<Piece> {
        let lattice = Lattice { origin: grid.start, unit: grid.cell_nanos };
        let range = lattice.whole_cells(block, gap).intersect(&grid.range());
        (!range.is_empty() && self.is_served_by(lattice, range)).then_some(Piece {
            range,
            grid,
            source: PieceSource::Cached(index),
        })
    }

    /// Returns a piece for some or all of `gap`.
    fn new_piece(&self, block: TimeRange, gap: TimeRange, resolution: Resolution) -> Option<Piece> {
        let units = if resolution == Resolution::Minutes { self.minute_units } else { &[] };
        // Like a window, a minute excludes its start and includes its end.
        let minutes = units
            .iter()
            .map(|unit| Lattice { origin: 1, unit: *unit })
            .find(|lattice| self.is_served_by(*lattice, gap));
        let lattice = match minutes {
            Some(lattice) => lattice,
            None if gap == block && self.is_undivided(gap) => {
                return Some(Piece::single_cell(gap, PieceSource::New));
            }
            None if self.step_nanos == 0 => return Some(Piece::single_cell(gap, PieceSource::Remainder)),
            None => self.edge_lattice()?,
        };

        let range = lattice.whole_cells(block, gap);
        if range.is_empty() {
            let end = gap.end.min(self.windows.span(gap.start).end.saturating_add(1));
            return Some(Piece::single_cell(TimeRange::new(gap.start, end), PieceSource::Remainder));
        }

        let start = lattice.floor(range.start);
        let cells = u32::try_from((lattice.ceil(range.end) - start) / lattice.unit).ok()?;
        Some(Piece {
            range,
            grid: TimeGrid { start, cell_nanos: lattice.unit, cells },
            source: PieceSource::New,
        })
    }

    /// Returns the coarsest lattice that has all edges of the windows, unless it is needlessly fine.
    fn edge_lattice(&self) -> Option<Lattice> {
        let unit = self.windows.edge_spacing();
        let is_practical =
            unit % MILLISECOND == 0 && (unit >= MINUTE || self.step_nanos / unit <= MAX_CELLS_PER_STEP);
        is_practical.then_some(Lattice { origin: self.windows.time_range().start, unit })
    }

    /// Returns `true` if no edge of a window divides a cell within `range`.
    fn is_served_by(&self, lattice: Lattice, range: TimeRange) -> bool {
        let first_edge = self.windows.time_range().start;
        self.is_undivided(range)
            || (self.windows.edge_spacing() % lattice.unit == 0 && lattice.floor(first_edge) == first_edge)
    }

    fn is_undivided(&self, range: TimeRange) -> bool {
        self.windows.span(range.start).contains(range.end - 1)
    }

    /// Converts the `aggregate` of a piece to one for the query's steps.
    pub fn to_steps(&self, aggregate: PartialAggregate, piece: Piece) -> PartialAggregate {
        regroup(aggregate, piece, &self.windows)
    }

    /// Converts the `aggregate` of a new piece of `block` to [`Resolution::Query`], and returns its new grid. Returns `None`
    /// if the result could not be cached.
    pub fn coarsen(
        &self,
        aggregate: &mut PartialAggregate,
        piece: Piece,
        block: TimeRange,
    ) -> Option<TimeGrid> {
        let Piece { range, grid, source } = self.new_piece(block, piece.range, Resolution::Query)?;
        // Each old cell must lie within one new cell.
        let is_nested = grid.cells == 1
            || [grid.cell_nanos, grid.start - piece.grid.start]
                .iter()
                .all(|nanos| nanos % piece.grid.cell_nanos == 0);
        if source != PieceSource::New || range != piece.range || !is_nested {
            return None;
        }

        let fine = std::mem::replace(aggregate, PartialAggregate::new(aggregate.kind));
        *aggregate = regroup(fine, piece, &Windows::new(Steps::for_grid(grid), grid.cell_nanos, 0));
        Some(grid)
    }
}

impl Piece {
    /// Returns a piece whose one cell ends with `range`, and starts less than a millisecond before it.
    fn single_cell(range: TimeRange, source: PieceSource) -> Self {
        let start = Lattice { origin: range.end, unit: MILLISECOND }.floor(range.start);
        Self { range, grid: TimeGrid { start, cell_nanos: range.end - start, cells: 1 }, source }
    }
}

impl Lattice {
    fn floor(self, time: Timestamp) -> Timestamp {
        time.saturating_sub(time.saturating_sub(self.origin).rem_euclid(self.unit))
    }

    fn ceil(self, time: Timestamp) -> Timestamp {
        time.saturating_add(self.origin.saturating_sub(time).rem_euclid(self.unit))
    }

    /// Returns the part of `gap` whose cells have no other entries of the `block`.
    fn whole_cells(self, block: TimeRange, gap: TimeRange) -> TimeRange {
        let start = if gap.start == block.start { gap.start } else { self.ceil(gap.start) };
        let end = if gap.end == block.end { gap.end } else { self.floor(gap.end) };
        TimeRange::new(start, end)
    }
}

/// Moves the cells of `piece` to the buckets of `windows`, and drops all others.
fn regroup(mut aggregate: PartialAggregate, piece: Piece, windows: &Windows) -> PartialAggregate {
    let Piece { range, grid, .. } = piece;
    let mut span = windows.span(range.start);
    for buckets in &mut aggregate.buckets {
        let mut regrouped = Buckets::default();
        for (index, accumulator) in std::mem::take(&mut buckets.0) {
            // Cell `i` is the window of step `i`, which consists of bucket `2i + 1`.
            let start = grid.cell_start((index / 2) as u32);
            let cell = TimeRange::new(start, start.saturating_add(grid.cell_nanos)).intersect(&range);
            if cell.is_empty() {
                continue;
            }

            if !span.contains(cell.start) {
                span = windows.span(cell.start);
            }
            match (span.bucket, regrouped.0.last_mut()) {
                (Some(bucket), Some((last, total))) if *last == bucket => total.merge(&accumulator),
                (Some(bucket), _) => regrouped.0.push((bucket, accumulator)),
                (None, _) => {}
            }
        }
        *buckets = regrouped;
    }
    aggregate
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;
    use proptest::sample::select;
    use skald_model::time::duration;
    use skald_model::{Labels, LabelsRef};

    use super::*;
    use crate::{Expr, MetricQuery, parse};

    fn leaf(query: &str) -> Arc<RangeLeaf> {
        let Ok(Expr::Metric(expr)) = parse(query) else { panic!("invalid query {query}") };
        MetricQuery::compile(&expr).leaves[0].clone()
    }

    fn aggregate(leaf: &Arc<RangeLeaf>, steps: Steps, timestamps: &[Timestamp]) -> PartialAggregate {
        let mut observer = leaf.observer(steps).unwrap();
        for timestamp in timestamps {
            observer.observe(*timestamp, b"x", &Labels::empty(), LabelsRef::EMPTY).unwrap();
        }
        observer.finish()
    }

    /// Times on and next to whole seconds and minutes.
    fn arb_time() -> impl Strategy<Value = Timestamp> {
        (-600..600i64, select(vec![1, 60, 60]), select(vec![0, 0, 0, 1, -1]))
            .prop_map(|(seconds, unit, nanos)| seconds / unit * unit * SECOND + nanos)
    }

    fn arb_query() -> impl Strategy<Value = (String, Steps, bool)> {
        let range = select(vec!["[10s]", "[1m]", "[90s]", "[5m]", "[7m]", "[1h]", "[2m] offset 13s"]);
        (range, arb_time(), select(vec![0, 0, 7, 30, 60, 90, 120, 300]), 0..9i64, any::<bool>()).prop_map(
            |(range, start, step, count, coarsens)| {
                (
                    format!("bytes_over_time({{}} {range})"),
                    Steps::range(start, start + count * step * SECOND, step * SECOND),
                    coarsens,
                )
            },
        )
    }

    #[test]
    fn a_sliding_window_computes_only_its_partial_minutes() {
        let block = TimeRange::new(5, 60 * MINUTE);
        let minutes = TimeGrid { start: 1, cell_nanos: MINUTE, cells: 60 };
        let planner = leaf("rate({}[30m])").grid_planner(Steps::instant(40 * MINUTE + 20 * SECOND)).unwrap();

        let pieces = planner.plan(block, &[minutes], Resolution::Minutes).unwrap();
        let seconds: Vec<_> = pieces
            .iter()
            .map(|piece| (piece.source, (piece.range.end - piece.range.start) / SECOND))
            .collect();
        assert_eq!(
            seconds,
            [(PieceSource::Cached(0), 29 * 60), (PieceSource::Remainder, 20), (PieceSource::Remainder, 40)]
        );
    }

    proptest! {
        #[test]
        fn pieces_add_up_to_the_aggregate_of_the_block(
            mut timestamps in prop::collection::vec(arb_time(), 1..60),
            queries in prop::collection::vec(arb_query(), 1..12),
        ) {
            timestamps.sort_unstable();
            let block = TimeRange::inclusive(timestamps[0], timestamps[timestamps.len() - 1]);
            let mut grids = Vec::new();
            let mut cached = Vec::<PartialAggregate>::new();

            for (text, steps, coarsens) in queries {
                let queried = leaf(&text);
                let planner = queried.grid_planner(steps).unwrap();
                let Some(pieces) = planner.plan(block, &grids, Resolution::Minutes) else { continue };

                let mut total = queried.empty_aggregate();
                for piece in pieces {
                    let on_grid = leaf(&queried.to_query().with_range(duration(piece.grid.cell_nanos)));
                    let first = timestamps.partition_point(|timestamp| *timestamp < piece.range.start);
                    let mut part = match piece.source {
                        PieceSource::Cached(index) => cached[index].clone(),
                        PieceSource::New => aggregate(&on_grid, Steps::for_grid(piece.grid), &timestamps),
                        PieceSource::Remainder => aggregate(&on_grid, Steps::for_grid(piece.grid), &timestamps[first..]),
                    };
                    total.merge(planner.to_steps(part.clone(), piece));

                    if piece.source == PieceSource::New
                        && let Some(grid) = if coarsens { planner.coarsen(&mut part, piece, block) } else { Some(piece.grid) }
                    {
                        grids.push(grid);
                        cached.push(part);
                    }
                }
                prop_assert_eq!(total.buckets, aggregate(&queried, steps, &timestamps).buckets, "{} {:?}", text, steps);
            }
        }
    }
}
