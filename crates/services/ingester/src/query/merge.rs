//! K-way merge of rows from several streams and memtables, by timestamp.
//!
//! The cursors wait in a min-heap, keyed by their next row. Consecutive rows often come from the same cursor, so
//! the *current* cursor stays out of the heap until another one has an earlier row.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;

use skald_model::Direction;

use crate::memtable::Row;

/// The unread rows of one stream in one memtable.
#[derive(Clone, Debug)]
pub(crate) struct Cursor<'a> {
    rows: &'a [Row],
    remaining: Range<usize>,
}

impl<'a> Cursor<'a> {
    /// Creates a cursor over `rows[range]`.
    pub(crate) fn new(rows: &'a [Row], range: Range<usize>) -> Self {
        Self { rows, remaining: range }
    }

    fn peek(&self, direction: Direction) -> Option<&'a Row> {
        if self.remaining.is_empty() {
            return None;
        }
        let index = match direction {
            Direction::Forward => self.remaining.start,
            Direction::Backward => self.remaining.end - 1,
        };
        Some(&self.rows[index])
    }

    fn advance(&mut self, direction: Direction) {
        match direction {
            Direction::Forward => self.remaining.start += 1,
            Direction::Backward => self.remaining.end -= 1,
        }
    }
}

/// Yields the rows of all cursors in timestamp order. Ties are broken by cursor index (descending when going
/// backward), so one direction is the exact reverse of the other.
pub(crate) struct Merge<'a> {
    cursors: Vec<Cursor<'a>>,
    direction: Direction,
    heap: BinaryHeap<Reverse<SortKey>>,
    /// The cursor that yielded the last row. It is not in the heap.
    current: Option<usize>,
}

/// A cursor's heap key: next timestamp, then cursor index. The lowest key comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    timestamp: i64,
    cursor: usize,
}

impl SortKey {
    fn new(direction: Direction, row: &Row, cursor: usize) -> Self {
        match direction {
            Direction::Forward => Self { timestamp: row.timestamp, cursor },
            // Bitwise negation reverses the order.
            Direction::Backward => Self { timestamp: !row.timestamp, cursor: !cursor },
        }
    }

    fn cursor(self, direction: Direction) -> usize {
        match direction {
            Direction::Forward => self.cursor,
            Direction::Backward => !self.cursor,
        }
    }
}

impl<'a> Merge<'a> {
    pub(crate) fn new(cursors: Vec<Cursor<'a>>, direction: Direction) -> Self {
        let mut keys = Vec::with_capacity(cursors.len());
        for (index, cursor) in cursors.iter().enumerate() {
            if let Some(row) = cursor.peek(direction) {
                keys.push(Reverse(SortKey::new(direction, row, index)));
            }
        }
        Self { cursors, direction, heap: keys.into(), current: None }
    }

    /// Returns the next row that passes `accept`, with its cursor index. May call `accept` more than once per
    /// row.
    pub(crate) fn next(&mut self, mut accept: impl FnMut(usize, &Row) -> bool) -> Option<(usize, &'a Row)> {
        loop {
            let (cursor, row) = match self.current.take() {
                // Continue with the current cursor, unless it is exhausted or the heap has an earlier row.
                Some(cursor) => {
                    let Some(row) = self.seek(cursor, &mut accept) else { continue };
                    let key = SortKey::new(self.direction, row, cursor);
                    if self.heap.peek().is_some_and(|Reverse(top)| *top < key) {
                        self.heap.push(Reverse(key));
                        continue;
                    }
                    (cursor, row)
                }
                // Switch to the cursor with the earliest row.
                None => {
                    let Reverse(key) = self.heap.pop()?;
                    let cursor = key.cursor(self.direction);
                    (cursor, self.cursors[cursor].peek(self.direction)?)
                }
            };

            self.cursors[cursor].advance(self.direction);
            self.current = Some(cursor);
            // The first row of a cursor enters the heap without having been checked.
            if accept(cursor, row) {
                return Some((cursor, row));
            }
        }
    }

    /// Advances the cursor to its next accepted row.
    fn seek(&mut self, cursor: usize, accept: &mut impl FnMut(usize, &Row) -> bool) -> Option<&'a Row> {
        let rows = &mut self.cursors[cursor];
        loop {
            let row = rows.peek(self.direction)?;
            if accept(cursor, row) {
                return Some(row);
            }
            rows.advance(self.direction);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn rows(timestamps: &[i64], batch: u32) -> Vec<Row> {
        let mut timestamps = timestamps.to_vec();
        timestamps.sort_unstable();
        timestamps.iter().enumerate().map(|(i, t)| Row { timestamp: *t, batch, entry: i as u32 }).collect()
    }

    fn merged(sources: &[Vec<Row>], direction: Direction) -> Vec<(usize, Row)> {
        let cursors = sources.iter().map(|r| Cursor::new(r, 0..r.len())).collect();
        let mut merge = Merge::new(cursors, direction);
        std::iter::from_fn(|| merge.next(|_, r| r.entry % 3 != 1)).map(|(c, r)| (c, *r)).collect()
    }

    proptest! {
        #[test]
        fn matches_sort_in_both_directions(
            timestamps in proptest::collection::vec(proptest::collection::vec(0i64..9, 0..12), 0..6)
        ) {
            let sources: Vec<_> = timestamps.iter().enumerate().map(|(i, t)| rows(t, i as u32)).collect();
            let mut expected: Vec<_> = sources
                .iter()
                .enumerate()
                .flat_map(|(c, rows)| rows.iter().filter(|r| r.entry % 3 != 1).map(move |r| (c, *r)))
                .collect();
            expected.sort_by_key(|(c, r)| (r.timestamp, *c, r.entry));
            prop_assert_eq!(&merged(&sources, Direction::Forward), &expected);
            expected.reverse();
            prop_assert_eq!(&merged(&sources, Direction::Backward), &expected);
        }
    }
}
