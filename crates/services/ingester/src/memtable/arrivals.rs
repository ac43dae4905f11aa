//! Tells how the rows of a memtable have arrived: as live lines, as imports or as events.

use std::collections::HashSet;
use std::ops::Range;

use skald_model::{StreamId, TimeRange, events};
use skald_rpc::ingester::StreamSpan;
use skald_storage::table::{ArrivalKind, ArrivalSpan, Imports, StreamImport};

use super::{DayRows, Memtable, Row, StreamRows};

/// After a stream has changed this often between imports and live lines, the rest of its rows count as live.
const MAX_STREAM_SPANS: usize = 16;

impl Memtable {
    /// Returns what a block with the rows of `streams` records about their arrival.
    pub(crate) fn arrivals(&self, streams: &[DayRows]) -> Vec<ArrivalSpan> {
        let entries = streams.iter().flat_map(|day| {
            let stream = &self.streams[day.stream];
            let has_events = stream.labels.get(events::LABEL).is_some();
            stream.rows[day.rows.clone()].iter().map(move |row| {
                let stamp = self.batches.arrival_stamp(row);
                let kind = if has_events {
                    ArrivalKind::Event
                } else if stamp.is_history {
                    ArrivalKind::Import
                } else {
                    ArrivalKind::Live
                };
                ArrivalSpan::for_entry(kind, row.timestamp, stamp.second)
            })
        });
        ArrivalSpan::summarize(entries)
    }

    /// Returns the imports that a block with the rows of `streams` and their `arrivals` lists.
    pub(crate) fn listed_imports(&self, streams: &[DayRows], arrivals: &[ArrivalSpan]) -> Vec<StreamImport> {
        if !self.has_imports() {
            return Vec::new();
        }

        let mut imports = Imports::for_block();
        for day in streams {
            let spans = self.split_by_import(&self.streams[day.stream], day.rows.clone());
            if spans.iter().any(|span| span.is_import) {
                for span in spans {
                    imports.add(span.stream, span.times, span.is_import);
                }
            }
        }
        imports.list(arrivals)
    }

    /// Returns spans that cover the rows which the `wanted` streams have in `range`.
    pub(crate) fn stream_spans(&self, wanted: &HashSet<StreamId>, range: TimeRange) -> Vec<StreamSpan> {
        let has_imports = self.has_imports();
        let mut spans = Vec::new();
        for stream in self.streams.iter().filter(|stream| wanted.contains(&stream.id)) {
            let rows = stream.row_range(&range);
            if has_imports {
                // With the rows on both sides, a range in a pause of an import is a part of the import.
                let around = rows.start.saturating_sub(1)..stream.rows.len().min(rows.end + 1);
                spans.extend(self.split_by_import(stream, around));
            } else {
                spans.extend(span(stream.id, &stream.rows[rows], false));
            }
        }
        spans
    }

    fn has_imports(&self) -> bool {
        self.batches.iter().any(|batch| batch.stamp.is_history)
    }

    /// Divides the `rows` of `stream` into consecutive imports and consecutive live lines.
    fn split_by_import(&self, stream: &StreamRows, rows: Range<usize>) -> Vec<StreamSpan> {
        let is_import = |row: &Row| self.batches.arrival_stamp(row).is_history;
        let rows = &stream.rows[rows];

        let mut spans = Vec::new();
        let mut done = 0;
        for part in rows.chunk_by(|a, b| is_import(a) == is_import(b)).take(MAX_STREAM_SPANS) {
            spans.extend(span(stream.id, part, is_import(&part[0])));
            done += part.len();
        }
        spans.extend(span(stream.id, &rows[done..], false));
        spans
    }
}

/// Returns `None` if there are no `rows`.
fn span(stream: StreamId, rows: &[Row], is_import: bool) -> Option<StreamSpan> {
    let times = TimeRange::inclusive(rows.first()?.timestamp, rows.last()?.timestamp);
    Some(StreamSpan { stream, times, is_import })
}
