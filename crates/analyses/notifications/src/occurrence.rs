//! Finds the *occurrences* among matching entries: each record once, with its [kind](skald_analysis::errors).

use skald_analysis::errors::{self, Identified};
use skald_analysis::{Analyzer, Pager, Selection};
use skald_logql::syntax::quote;
use skald_model::time::TimestampExt as _;
use skald_model::{Direction, Labels, LogEntry, Result, TimeRange, Timestamp};
use skald_records::Record;
use skald_records::origin::{INSTANCE, Origin, Part};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::subscription::Subscription;

/// The lines among which a precedent is looked for, and the words that select them.
const PRECEDENT_LINES: usize = 500;
const PRECEDENT_WORDS: usize = 12;

/// A record that has a matching line.
#[derive(Clone, Debug, Default)]
pub(crate) struct Occurrence {
    /// The position of its entry among those that were read. That is the lead line of a record.
    pub(crate) index: usize,
    /// The time of that entry.
    pub(crate) time: Timestamp,
    /// The [key](line_key) of that entry, or that [of an event](crate::event::Event::key).
    pub(crate) line: u64,
    /// The time of the first line of its record, which is the same whichever of its lines were read.
    pub(crate) start: Timestamp,
    /// Whether its record may have other lines.
    pub(crate) has_more_lines: bool,
    /// A hash of its kind and namespace. People hear of each namespace by itself.
    pub(crate) kind: u64,
    /// A hash of its service and namespace.
    pub(crate) service: u64,
    /// A hash of its stream.
    pub(crate) stream: u64,
    /// A hash of its stream and its [writer](Origin::writer).
    pub(crate) writer: u64,
}

impl Occurrence {
    /// Returns the occurrences among `entries`, in their order.
    pub(crate) async fn read(analyzer: &Analyzer, entries: &[LogEntry]) -> Result<Vec<Self>> {
        if entries.is_empty() {
            return Ok(Vec::new());
        }

        let mut occurrences = Vec::new();
        for Identified { lead, start, kind, writer, has_more_lines } in
            errors::identify(analyzer, entries).await?
        {
            let line = Self::new(lead, &entries[lead]);
            let kind = xxh3_64_with_seed(&line.service.to_le_bytes(), kind);
            occurrences.push(Self { start, has_more_lines, kind, writer, ..line });
        }
        Ok(occurrences)
    }

    fn new(index: usize, entry: &LogEntry) -> Self {
        let origin = Origin::for_entry(entry);
        let service = format!("{:?}", [Part::Namespace, Part::Service].map(|part| origin.get(part)));
        Self {
            index,
            time: entry.timestamp,
            line: line_key(entry),
            service: xxh3_64(service.as_bytes()),
            stream: hash_stream(&entry.labels.stream),
            ..Self::default()
        }
    }
}

/// Returns a hash of the stored entry, which no stage of a query changes.
pub(crate) fn line_key(entry: &LogEntry) -> u64 {
    xxh3_64(format!("{:?}", (entry.stream, entry.identity)).as_bytes())
}

pub(crate) fn hash_stream(labels: &Labels) -> u64 {
    xxh3_64(labels.as_ref().packed())
}

/// Returns `true` if a record of the `kind` that `entry` leads has matched before `end`, and recently enough to count.
///
/// Asking for each kind as it occurs is exact however many lines the past has, and the indexes answer it.
pub(crate) async fn has_precedent(
    analyzer: &Analyzer,
    subscription: &Subscription,
    entry: &LogEntry,
    kind: u64,
    end: Timestamp,
) -> Result<bool> {
    let line = String::from_utf8_lossy(&entry.line);
    let signature = Record::read(&line, entry.labels.structured_metadata.as_ref()).signature();
    let words =
        signature.split(|c: char| !c.is_alphanumeric()).filter(|word| word.len() > 2 && line.contains(word));

    let mut query = subscription.query.clone();
    let sources = [Part::Service, Part::Namespace].map(|part| Origin::for_entry(entry).source(part));
    // The value of `instance` also has the pod.
    for source in sources.into_iter().flatten().filter(|source| source.is_label && source.name != INSTANCE) {
        query = query.replacen('{', &format!("{{{}={}, ", source.name, quote(source.value)), 1);
    }
    // Wrapped errors differ at their ends.
    query.extend(words.rev().take(PRECEDENT_WORDS).map(|word| format!(" |= {}", quote(word))));

    let range = TimeRange::new(entry.timestamp.minus(subscription.mode.memory()), end.min(entry.timestamp));
    let mut pager = Pager::new(analyzer, Selection { query, range }, Direction::Backward);
    let mut lines = 0;
    while !pager.is_done() && lines < PRECEDENT_LINES {
        // The newest line is mostly of the kind, and finding the records of the others takes further queries.
        let page = pager.next(if lines == 0 { 1 } else { PRECEDENT_LINES - lines }).await?;
        lines += page.len();
        if Occurrence::read(analyzer, &page).await?.iter().any(|earlier| earlier.kind == kind) {
            return Ok(true);
        }
    }
    Ok(false)
}
