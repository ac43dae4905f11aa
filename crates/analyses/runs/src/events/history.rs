//! Lists runs from their events, where diagnosing them would take too long.

pub(crate) mod recorded;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use rustc_hash::FxHashSet;
use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::summary::Tally;
use skald_diagnosis::{Run, RunList};
use skald_logql::Expr;
use skald_model::time::TimestampExt as _;
use skald_model::{Direction, Matcher, Result, Selector, TimeRange, Timestamp, events, rfc3339};

use super::{EventReader, Kinds, PAGE_EVENTS, Progress, RunEvent, STATUS_VALIDITY, selector, unrestricted};
use crate::discovery::{self, SEEN_BYTES};
use crate::{limit_warning, make_ids_unique, memory_bytes};

/// Up to this many runs are checked against their lines for each request, which are more recent than their events.
const MAX_DIAGNOSED_RUNS: u64 = 1000;
/// LogQL for the beginning of a run's first event.
pub(super) const STARTED: &str = r#"`{"event":"started"`"#;

/// The recorded runs of a selection.
pub(crate) struct History<'a> {
    analyzer: &'a Analyzer,
    range: TimeRange,
    /// The events of the last hour, which include all unfinished runs, and then the earlier changes.
    readers: [EventReader; 2],
    /// The number of runs that started in the range.
    started: u64,
    /// The hashes of the runs whose latest event has been read.
    seen: FxHashSet<u64>,
    warnings: Vec<String>,
}

impl<'a> History<'a> {
    /// Returns `None` if the runs of `selection` should be diagnosed from their logs: they are few, or the events cannot stand in
    /// for them.
    pub(crate) async fn open(
        analyzer: &'a Analyzer,
        selection: &Selection,
        now: Timestamp,
    ) -> Result<Option<Self>> {
        let Expr::Log(log) = skald_logql::parse(&selection.query)? else { return Ok(None) };
        if !log.stages.is_empty() || log.selector.names_events() || analyzer.tenant.is_multi_tenant() {
            return Ok(None);
        }
        let Some(progress) = Progress::load(analyzer, now).await? else { return Ok(None) };

        // The client has not written these queries, and must not be refused for them.
        let own = analyzer.for_skald();
        let range = selection.range;
        let matchers: Vec<_> = log.selector.matchers.iter().map(Matcher::to_string).collect();
        let starts = Selection { query: selector(Kinds::Changes, &matchers), range };
        let started = own.count(&starts.with_stages(&format!("|= {STARTED}"))).await?;

        let is_worthwhile =
            started > MAX_DIAGNOSED_RUNS || (started > 0 && discovery::is_too_large(&own, selection).await);
        if !is_worthwhile
            || has_unseen_logs(&own, selection, &progress).await?
            || has_mixed_labels(analyzer, &log.selector, range).await?
        {
            return Ok(None);
        }

        let last_hour = range.start.max(range.end.min(now).minus(STATUS_VALIDITY));
        let recent = TimeRange::new(range.end.min(now).minus(STATUS_VALIDITY), range.end);
        // A run that started before the last hour has a later event.
        let earlier = Selection { range: TimeRange::new(range.start, last_hour), ..starts }
            .with_stages(&format!("!= {STARTED}"));
        let readers = [
            EventReader::new(analyzer, Kinds::All, &matchers, recent),
            EventReader::for_selection(analyzer, earlier),
        ];
        let mut warnings = gaps(&progress, range);
        warnings.extend(analyzer.frontend.loss_warnings(&analyzer.tenant, range));
        Ok(Some(Self { analyzer, range, readers, started, seen: FxHashSet::default(), warnings }))
    }

    /// Returns the `limit` most recently active runs.
    pub(crate) async fn list(mut self, limit: usize) -> Result<RunList> {
        let mut events = Vec::new();
        // A run may have several events.
        let page_events = PAGE_EVENTS.min(2 * limit);
        let mut is_complete = false;
        while !is_complete && (events.len() < limit || !self.readers[0].pager.is_done()) {
            match self.next_runs(page_events).await? {
                Some(page) => {
                    self.analyzer.memory.charge(page.iter().map(|event| memory_bytes(&event.run)).sum())?;
                    events.extend(page);
                }
                None => is_complete = true,
            }
        }

        let total_runs = if is_complete { events.len() } else { events.len().max(self.started as usize) };
        events.sort_by_key(|event| Reverse((!event.kind.is_final(), event.run.last)));
        events.truncate(limit);

        let keys: BTreeSet<_> = events.iter().map(|event| event.run.by.clone()).collect();
        self.warnings.extend(limit_warning(limit, total_runs));
        Ok(RunList {
            keys: keys.into_iter().collect(),
            total_runs,
            runs: with_short_ids(events),
            warnings: self.warnings,
        })
    }

    /// Adds all runs to `tally`, and returns the warnings.
    pub(crate) async fn add_to(mut self, tally: &mut Tally) -> Result<Vec<String>> {
        while let Some(events) = self.next_runs(PAGE_EVENTS).await? {
            for event in &events {
                tally.add(&event.run);
            }
        }
        Ok(self.warnings)
    }

    /// Reads about `limit` more events, and returns those that are the latest of their runs.
    async fn next_runs(&mut self, limit: usize) -> Result<Option<Vec<RunEvent>>> {
        for reader in &mut self.readers {
            let Some(mut events) = reader.next_page_of(limit).await? else { continue };

            events.retain(|event| !event.is_aside && self.seen.insert(event.locator.key.digest()));
            self.analyzer.memory.charge(SEEN_BYTES * events.len())?;
            events.retain(|event| !event.kind.is_final() || event.run.last.0 >= self.range.start);
            return Ok(Some(events));
        }
        Ok(None)
    }
}

/// Returns the runs with IDs that are unique among them.
fn with_short_ids(events: Vec<RunEvent>) -> Vec<Run> {
    let (keys, mut runs): (Vec<_>, Vec<_>) =
        events.into_iter().map(|event| (event.locator.key, event.run)).unzip();
    make_ids_unique(&mut runs, &Vec::from_iter(&keys));
    runs
}

/// Returns `true` if no monitor has been running lately.
async fn has_unseen_logs(analyzer: &Analyzer, selection: &Selection, progress: &Progress) -> Result<bool> {
    let start = selection.range.start.max(progress.seen_until.plus(STATUS_VALIDITY));
    let unseen =
        Selection { query: selection.query.clone(), range: TimeRange::new(start, selection.range.end) };
    Ok(!analyzer.entries(&unseen, Direction::Backward, 1).await?.is_empty())
}

/// Returns `true` if `selector` or the reader's policy could match some streams of a run, but not its events.
async fn has_mixed_labels(
    analyzer: &Analyzer,
    selector_of_logs: &Selector,
    range: TimeRange,
) -> Result<bool> {
    let policy = analyzer.policy.for_tenant(&analyzer.tenant);
    let of_policy = policy.unions().flatten().flat_map(|selector| &selector.matchers);
    let of_query = selector_of_logs.matchers.iter().filter(|matcher| !matcher.matches(events::MIXED));
    let names: BTreeSet<_> = of_policy.chain(of_query).map(|matcher| matcher.name.clone()).collect();

    let analyzer = unrestricted(analyzer);
    for name in names {
        let query = selector(Kinds::Changes, &[Matcher::equal(&name, events::MIXED).to_string()]);
        if !analyzer.entries(&Selection { query, range }, Direction::Backward, 1).await?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Describes the parts of `range` whose runs may lack events.
fn gaps(progress: &Progress, range: TimeRange) -> Vec<String> {
    let mut warnings = Vec::new();
    if range.start < progress.history_start {
        let start = rfc3339::format_seconds(progress.history_start);
        warnings.push(format!(
            "runs are recorded only from {start}; choose a range before then to see earlier ones"
        ));
    }

    let backlog = progress.backlog.iter().map(|[start, end]| range.intersect(&TimeRange::new(*start, *end)));
    if let Some(pending) = backlog.filter(|part| !part.is_empty()).reduce(|a, b| a.hull(&b)) {
        let [start, end] = [pending.start, pending.end].map(rfc3339::format_seconds);
        warnings.push(format!(
            "some runs between {start} and {end} are missing until the monitor has examined them"
        ));
    }
    warnings
}
