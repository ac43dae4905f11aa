//! Returns the whole [record](skald_records) of each entry, also if its stack trace is stored line by line.
//!
//! An entry's *window* is the lines around it of the same [writer](Origin::writer) in its stream. They are joined as the collector would have joined them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use skald_logql::syntax::quote;
use skald_model::labels::SHARD_LABEL;
use skald_model::time::TimestampExt as _;
use skald_model::{
    Direction, EntryHash, EntryLabels, Error, Labels, LogEntry, Result, StreamId, TimeRange, Timestamp,
};
use skald_records::envelope::Contents;
use skald_records::origin::{Origin, Part};
use skald_records::{Exception, Joiner, MAX_PAUSE, Record, Scope};

use crate::memory::Reservation;
use crate::{Analyzer, Page, Selection};

/// The lines that are read on each side of an entry, at first and if its record may reach further.
const WINDOW_LINES: [usize; 2] = [250, 5000];
const MAX_WINDOWS: usize = 100;
/// A record that comes this close to the end of a window may go on beyond it.
const EDGE_LINES: usize = 100;
/// The more ranks alternate, the further apart are the lines of each.
const EDGE_LINES_PER_RANK: usize = 3;
/// The memory of a label or a field, apart from its text.
const PAIR_BYTES: usize = 128;
const MAX_RECORD_BYTES: usize = 1 << 20;

/// The response of `/api/v1/records`.
#[derive(Debug, Serialize)]
pub struct RecordList {
    /// The records, newest first.
    pub records: Vec<StoredRecord>,
    /// Reasons why the result is incomplete.
    pub warnings: Vec<String>,
    #[serde(skip)]
    memory: Reservation,
}

/// A [`Record`], and the entries in which it is stored.
#[derive(Debug, Serialize)]
pub struct StoredRecord {
    /// The labels of its stream.
    #[serde(serialize_with = "serialize_stream")]
    pub stream: Labels,
    /// The timestamp in nanoseconds and the line of each entry, oldest first.
    pub values: Vec<[String; 2]>,
    /// See [`Record::level`].
    pub level: &'static str,
    /// See [`Record::rank`].
    pub rank: Option<u32>,
    /// See [`Record::message`].
    pub message: String,
    /// See [`Record::fields`].
    pub fields: BTreeMap<String, String>,
    /// See [`Record::exceptions`].
    pub exceptions: Vec<Exception>,
    /// Its signature, if it is an error or has an exception.
    pub signature: Option<String>,
}

/// How much of a stream is read around an entry.
pub(crate) struct Reach {
    pub(crate) lines_before: usize,
    pub(crate) lines_after: usize,
    /// The time of the last entry whose record is wanted.
    pub(crate) until: Timestamp,
    /// LogQL stages that select the lines to join.
    pub(crate) stages: &'static str,
}

pub(crate) struct Window {
    /// Oldest first.
    entries: Vec<LogEntry>,
    range: TimeRange,
    is_start_cut: bool,
    is_end_cut: bool,
    /// Before and from the anchor. They hold the memory of `entries`, and of the groups that share their lines.
    pages: [Page; 2],
}

/// The entries of one record.
pub(crate) struct Group {
    pub(crate) entries: Vec<LogEntry>,
    pub(crate) may_be_cut: bool,
}

/// Returns the records of the newest `limit` entries of `selection`, each once.
///
/// # Errors
/// Fails if the query changes stream labels, or as [`Analyzer::entries`] does.
pub async fn list(analyzer: &Analyzer, selection: &Selection, limit: usize) -> Result<RecordList> {
    let page = analyzer.entries(selection, Direction::Backward, limit).await?;
    let mut list =
        RecordList { records: Vec::new(), warnings: page.warnings.clone(), memory: analyzer.reservation() };
    // The other half is for the response.
    let max_bytes = analyzer.memory.max_query_bytes() / 2;

    let mut wanted: Vec<_> = page.iter().collect();
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut may_be_cut = false;
    for _ in 0..MAX_WINDOWS {
        if bytes >= max_bytes {
            break;
        }
        let Some(&anchor) = wanted.first() else { break };
        let keys: BTreeSet<_> = wanted.iter().copied().map(key).collect();
        let (mut groups, _window) = groups_around(analyzer, anchor).await?;
        groups.retain(|group| {
            group.has(anchor)
                || (!group.may_be_cut && group.entries.iter().any(|entry| keys.contains(&key(entry))))
        });
        may_be_cut |= groups.iter().any(|group| group.may_be_cut);

        groups.sort_by_key(|group| Reverse(group.entries[0].timestamp));
        let mut done = BTreeSet::new();
        for group in groups {
            if bytes < max_bytes {
                bytes += group.bytes();
                done.extend(group.entries.iter().map(key));
                found.push(group);
            }
        }
        wanted.retain(|entry| !done.contains(&key(entry)));
        list.memory.resize(bytes).await?;
    }

    if may_be_cut {
        list.warnings.push(format!(
            "a record may reach beyond the lines that were read, which are at most {} on each side",
            WINDOW_LINES[1]
        ));
    }
    if page.is_short || (bytes >= max_bytes && !wanted.is_empty()) {
        list.warnings.push(format!(
            "the lines are too long, so only the records of {} entries were read",
            page.len() - wanted.len()
        ));
    } else if !wanted.is_empty() {
        list.warnings.push(format!(
            "the entries are in more than {MAX_WINDOWS} places, so {} were left out",
            wanted.len()
        ));
    }

    found.sort_by_key(|group| Reverse(group.entries[0].timestamp));
    list.records = analyzer.compute(move |_| Ok(found.iter().map(Group::read).collect())).await?;
    Ok(list)
}

/// Returns the record of which `entry` is a line.
///
/// # Errors
/// See [`list`].
pub async fn containing(analyzer: &Analyzer, entry: &LogEntry) -> Result<StoredRecord> {
    let (groups, _window) = groups_around(analyzer, entry).await?;
    let own = groups.into_iter().find(|group| group.has(entry)).expect("a group has the anchor");
    analyzer.compute(move |_| Ok(own.read())).await
}

/// Identifies an entry, and sorts by time.
pub(crate) type Key = (Timestamp, StreamId, EntryHash);

pub(crate) fn key(entry: &LogEntry) -> Key {
    (entry.timestamp, entry.stream, entry.identity)
}

/// Returns the groups around `anchor`, one of which has it, and the window that holds their memory.
async fn groups_around(analyzer: &Analyzer, anchor: &LogEntry) -> Result<(Vec<Group>, Window)> {
    let [first, second] = WINDOW_LINES;
    let (mut groups, mut window) = join_window(analyzer, anchor, first).await?;
    let is_whole = groups.iter().any(|group| group.has(anchor) && !group.may_be_cut);
    if !is_whole && !window.pages.iter().any(|page| page.is_short) {
        drop((groups, window));
        (groups, window) = join_window(analyzer, anchor, second).await?;
    }

    if !groups.iter().any(|group| group.has(anchor)) {
        let [_, later] = &window.pages;
        let is_crowded_out =
            window.is_end_cut && later.iter().all(|entry| entry.timestamp == anchor.timestamp);
        if !is_crowded_out {
            return Err(Error::invalid(
                "failed to find an entry in its stream; the query must not change stream labels",
            ));
        }
        groups.push(Group { entries: vec![anchor.clone()], may_be_cut: true });
    }
    Ok((groups, window))
}

async fn join_window(analyzer: &Analyzer, anchor: &LogEntry, lines: usize) -> Result<(Vec<Group>, Window)> {
    let reach = Reach { lines_before: lines, lines_after: lines, until: anchor.timestamp, stages: "" };
    let window = Window::read(analyzer, &anchor.labels, anchor.timestamp, reach).await?;
    analyzer.compute(move |_| Ok((window.join(), window))).await
}

fn unsharded(labels: &Labels) -> impl Iterator<Item = (&str, &str)> {
    labels.iter().filter(|(name, _)| *name != SHARD_LABEL)
}

/// Returns the metadata of the [writer](Origin::writer). In a query, a stream label hides metadata of the same name.
pub(crate) fn writer(labels: &EntryLabels) -> impl Iterator<Item = (&str, &str)> {
    let origin = Origin::new(labels.stream.as_ref(), labels.structured_metadata.as_ref());
    origin.writer().filter(|(name, _)| labels.stream.get(name).is_none())
}

/// Returns the record that is stored in `entries`, and its text.
pub(crate) fn read_record(entries: &[LogEntry]) -> (Record, String) {
    let text = Vec::from_iter(entries.iter().map(|entry| String::from_utf8_lossy(&entry.line))).join("\n");
    (Record::read(&text, entries[0].labels.structured_metadata.as_ref()), text)
}

fn serialize_stream<S: serde::Serializer>(
    labels: &Labels,
    serializer: S,
) -> std::result::Result<S::Ok, S::Error> {
    serializer.collect_map(unsharded(labels))
}

impl Window {
    /// Reads the lines around `time` that have the stream and the writer of `labels`.
    pub(crate) async fn read(
        analyzer: &Analyzer,
        labels: &EntryLabels,
        time: Timestamp,
        reach: Reach,
    ) -> Result<Self> {
        let equals = |(name, value): (&str, &str)| format!("{name}={}", quote(value));
        let matchers = Vec::from_iter(unsharded(&labels.stream).map(equals)).join(", ");
        let filters = String::from_iter(writer(labels).map(|pair| format!(" | {}", equals(pair))));
        let query = format!("{{{matchers}}}{filters}{}", reach.stages);
        let margin = 6 * MAX_PAUSE;

        let before = Selection { query: query.clone(), range: TimeRange::new(time.minus(margin), time) };
        let after = Selection { query, range: TimeRange::new(time, reach.until.plus(margin)) };
        let earlier = analyzer.entries(&before, Direction::Backward, reach.lines_before).await?;
        let later = analyzer.entries(&after, Direction::Forward, reach.lines_after).await?;

        // The query also matches the entries that have further labels.
        let is_own = |entry: &&LogEntry| {
            unsharded(&entry.labels.stream).eq(unsharded(&labels.stream))
                && writer(&entry.labels).eq(writer(labels))
        };
        Ok(Self {
            entries: earlier.iter().rev().chain(&later).filter(is_own).cloned().collect(),
            range: TimeRange::new(before.range.start, after.range.end),
            is_start_cut: !earlier.is_last,
            is_end_cut: !later.is_last,
            pages: [earlier, later],
        })
    }

    pub(crate) fn join(&self) -> Vec<Group> {
        let mut joiner = Joiner::<usize>::new(Scope::Record, MAX_RECORD_BYTES);
        let mut groups = Vec::new();
        for (index, entry) in self.entries.iter().enumerate() {
            joiner.close_while(
                |last| entry.timestamp.since(self.entries[*last].timestamp) > MAX_PAUSE,
                &mut groups,
            );
            let rank = Origin::for_entry(entry).get(Part::Rank).unwrap_or_default();
            if !joiner.push_from(rank, &entry.line, || index, &mut groups) {
                groups.push(vec![index]);
            }
        }
        joiner.close_while(|_| true, &mut groups);

        let edge_lines = EDGE_LINES.max(EDGE_LINES_PER_RANK * self.rank_count());
        let groups = groups.into_iter().map(|indexes| Group {
            may_be_cut: indexes.iter().any(|index| self.is_at_edge(*index, edge_lines)),
            entries: indexes.iter().map(|index| self.entries[*index].clone()).collect(),
        });
        groups.collect()
    }

    fn rank_count(&self) -> usize {
        let ranks = self.entries.iter().filter_map(|entry| {
            let metadata = entry.labels.structured_metadata.as_ref();
            let stated = Origin::for_entry(entry).rank();
            stated.or_else(|| Contents::new(&String::from_utf8_lossy(&entry.line), metadata).rank())
        });
        ranks.collect::<BTreeSet<_>>().len()
    }

    fn is_at_edge(&self, index: usize, edge_lines: usize) -> bool {
        let time = self.entries[index].timestamp;
        (self.is_start_cut && index < edge_lines)
            || (self.is_end_cut && index + edge_lines >= self.entries.len())
            || time.since(self.range.start).min(self.range.end.since(time)) < MAX_PAUSE
    }
}

impl Group {
    fn bytes(&self) -> usize {
        // A record has the text again as lines, and as its message, fields or frames.
        let entries = self.entries.iter().map(|entry| {
            size_of::<LogEntry>() + entry.line.len() + entry.labels.structured_metadata.packed().len()
        });
        let labels = self.entries[0]
            .labels
            .stream
            .iter()
            .map(|(name, value)| PAIR_BYTES + 2 * (name.len() + value.len()));
        let fields = self.entries[0].line.iter().filter(|byte| b"=:".contains(byte)).count();
        4 * entries.sum::<usize>() + labels.sum::<usize>() + PAIR_BYTES * fields
    }

    fn has(&self, entry: &LogEntry) -> bool {
        self.entries.iter().any(|own| key(own) == key(entry))
    }

    fn read(&self) -> StoredRecord {
        let first = &self.entries[0];
        let (record, _) = read_record(&self.entries);

        let mut fields = BTreeMap::new();
        for (name, value) in record.fields.iter() {
            fields.entry(name.to_owned()).or_insert_with(|| value.to_owned());
        }
        StoredRecord {
            stream: first.labels.stream.clone(),
            values: self
                .entries
                .iter()
                .map(|entry| [entry.timestamp.to_string(), String::from_utf8_lossy(&entry.line).into_owned()])
                .collect(),
            signature: (record.is_error() || !record.exceptions.is_empty()).then(|| record.signature()),
            level: record.level.as_str(),
            rank: Origin::for_entry(first).rank().or(record.rank),
            message: record.message,
            fields,
            exceptions: record.exceptions,
        }
    }
}
