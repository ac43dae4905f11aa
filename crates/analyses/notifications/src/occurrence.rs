//! Finds the *occurrences* among matching entries: each record once, with its [kind](skald_analysis::errors), and each event, with its run.

use skald_analysis::errors::{self, Identified};
use skald_analysis::{Analyzer, Pager, Selection};
use skald_logql::syntax::quote;
use skald_model::time::TimestampExt as _;
use skald_model::{Direction, Labels, LogEntry, Result, TimeRange, Timestamp, events};
use skald_records::Record;
use skald_records::origin::{INSTANCE, Origin, Part};
use skald_runs::events::RunEvent;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::subscription::Subscription;

/// The lines among which a precedent is looked for, and the words that select them.
const PRECEDENT_LINES: usize = 500;
const PRECEDENT_WORDS: usize = 12;

/// A record that has a matching line, or a matching event.
#[derive(Clone, Debug, Default)]
pub(crate) struct Occurrence {
    /// The position of its entry among those that were read. That is the lead line of a record.
    pub(crate) index: usize,
    /// The time of that entry.
    pub(crate) time: Timestamp,
    /// The [key](entry_key) of that entry, if it is a line.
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
    /// For an event, a hash of the schedule that has started its run, and of its namespace and cluster.
    pub(crate) schedule: Option<u64>,
    pub(crate) event: Option<Box<RunEvent>>,
}

impl Occurrence {
    /// Returns the occurrences among `entries`. The events come first, and both they and the records keep their order.
    pub(crate) async fn read(analyzer: &Analyzer, entries: &[LogEntry]) -> Result<Vec<Self>> {
        if entries.is_empty() {
            return Ok(Vec::new());
        }

        // The copies share their lines and labels with the page, which has reserved them.
        let copies = entries.to_vec();
        let events = analyzer.compute(move |_| Ok(Vec::from_iter(copies.iter().map(parse_event)))).await?;

        let mut occurrences = Vec::new();
        let mut positions = Vec::new();
        for (index, (entry, event)) in entries.iter().zip(events).enumerate() {
            if let Some(event) = event {
                occurrences.push(Self {
                    kind: run_key(&event),
                    schedule: schedule_key(&event, entry),
                    event: Some(Box::new(event)),
                    ..Self::new(index, entry)
                });
            } else {
                positions.push(index);
            }
        }

        let lines = Vec::from_iter(positions.iter().map(|index| entries[*index].clone()));
        for Identified { lead, start, kind, writer, has_more_lines } in
            errors::identify(analyzer, &lines).await?
        {
            let line = Self::new(positions[lead], &lines[lead]);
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

/// Returns a hash that tells `entry` from the others of its time. That of an event is its kind, which stays if the event is written again.
pub(crate) fn entry_key(entry: &LogEntry) -> u64 {
    parse_event(entry).map_or_else(|| line_key(entry), |event| run_key(&event))
}

fn parse_event(entry: &LogEntry) -> Option<RunEvent> {
    entry.labels.stream.get(events::LABEL)?;
    RunEvent::parse(entry.timestamp, &entry.line)
}

fn run_key(event: &RunEvent) -> u64 {
    xxh3_64(format!("{}={}", event.locator.key.by, event.locator.key.run).as_bytes())
}

fn schedule_key(event: &RunEvent, entry: &LogEntry) -> Option<u64> {
    let schedule = event.run.schedule()?;
    let namespace = Origin::for_entry(entry).get(Part::Namespace).unwrap_or(&event.run.usage.account);
    Some(xxh3_64(format!("{:?}", (entry.labels.stream.get("cluster"), namespace, schedule)).as_bytes()))
}

fn line_key(entry: &LogEntry) -> u64 {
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
