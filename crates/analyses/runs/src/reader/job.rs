//! Reads what the platform says about a run: its state reports, or the output of `sacct`.

use skald_analysis::{Analyzer, Page, Selection};
use skald_diagnosis::{Accounting, Job};
use skald_formats::state_report::{REPEAT_INTERVAL, REPETITION_TEXT, StateReport};
use skald_logql::syntax::quote;
use skald_model::time::TimestampExt as _;
use skald_model::{Direction, LogEntry, Result, TimeRange, Timestamp};

use crate::candidate::{Candidate, FILENAME};
use crate::resolve::{MAX_REACH, Resolved};

/// Selects the files that `sacct` has written.
pub(crate) const ACCOUNTING_FILES: &str = r#"{filename=~".*sacct[^/]*"}"#;
/// How many of the latest rows of the accounting are read for a list of runs.
const ACCOUNTING_ROWS: usize = 50_000;
/// How many are read for one run, and how many headers.
const OWN_ROWS: usize = 100;
/// How many of the latest reports are read for each process.
const REPORTS_PER_PROCESS: usize = 16;
/// How many are read at least, because commands that run side by side repeat their reports in one stream.
const MIN_REPORTS: usize = 256;
/// The maximum number of changes of state that are read.
const MAX_CHANGES: usize = 10_000;

/// Returns the job in the reports of `run` up to the end of `range`.
pub(crate) async fn from_reports(
    analyzer: &Analyzer,
    run: &Candidate,
    range: TimeRange,
) -> Result<Option<Job>> {
    let Some(query) = run.reports_query() else { return Ok(None) };
    let analyzer = &analyzer.for_skald();
    // The reports of a pod precede the first line with the ID of its run.
    let range = TimeRange::new(run.extent.first.minus(REPEAT_INTERVAL), range.end);
    let all = Selection { query, range };

    let limit = (REPORTS_PER_PROCESS * run.processes.len()).clamp(MIN_REPORTS, MAX_CHANGES);
    let mut entries = analyzer.all_entries(&all, Direction::Backward, limit).await?;
    if let Some(oldest) = entries.get(limit - 1) {
        let mut changes = all.with_stages(&format!("!= {}", quote(REPETITION_TEXT)));
        changes.range.end = oldest.timestamp;
        entries.append(analyzer.all_entries(&changes, Direction::Backward, MAX_CHANGES).await?).await?;
    }

    analyzer.compute(move |_| Ok(fold(&entries))).await
}

fn fold(entries: &[LogEntry]) -> Option<Job> {
    let reports =
        entries.iter().filter_map(|entry| Some((entry.timestamp, StateReport::parse(&entry.line).ok()?)));
    Job::new(reports).map(Job::repeated)
}

/// Reads the rows of the accounting that `runs` may need.
pub(crate) async fn accounting(analyzer: &Analyzer, runs: &[Resolved], now: Timestamp) -> Result<Accounting> {
    let Some(mut range) = runs.iter().map(|run| run.range).reduce(|all, range| all.hull(&range)) else {
        return Ok(Accounting::default());
    };
    // The output of `sacct` may have been pushed long after the timestamps of a run's files.
    if now.since(range.end) < MAX_REACH {
        range.end = range.end.max(now);
    }

    let files = Selection { query: ACCOUNTING_FILES.to_owned(), range };
    let mut jobs = runs
        .iter()
        .map(|run| &run.candidate)
        .filter(|run| run.reports_query().is_none())
        .filter_map(|run| run.only_job());

    let rows = match (jobs.next(), jobs.next()) {
        (None, _) => Page::default(),
        (Some(file), None) => own_rows(analyzer, &files, &Accounting::job_ids(file)).await?,
        (Some(_), Some(_)) => analyzer.all_entries(&files, Direction::Backward, ACCOUNTING_ROWS).await?,
    };
    analyzer.compute(move |_| Ok(parse_accounting(&rows))).await
}

/// Returns the rows that have one of `ids`, and the headers before them, newest first.
async fn own_rows(analyzer: &Analyzer, files: &Selection, ids: &[String]) -> Result<Page> {
    if ids.is_empty() {
        return Ok(Page::default());
    }
    // An ID has only digits and underscores.
    let with_id = files.with_stages(&format!("|~ `(^|\\D)({})(\\D|$)`", ids.join("|")));
    let mut rows = analyzer.all_entries(&with_id, Direction::Backward, OWN_ROWS).await?;
    let Some(newest) = rows.first() else { return Ok(rows) };

    let mut headers = files.with_stages(r#"|= "JobID""#);
    headers.range.end = newest.timestamp.saturating_add(1);
    let headers = analyzer.all_entries(&headers, Direction::Backward, OWN_ROWS).await?;
    rows.append(headers).await?;
    Ok(rows)
}

fn parse_accounting(newest_first: &[LogEntry]) -> Accounting {
    let mut accounting = Accounting::default();
    for row in newest_first.iter().rev() {
        let path = row.labels.stream.get(FILENAME).unwrap_or_default();
        accounting.add(path, &String::from_utf8_lossy(&row.line), row.timestamp);
    }
    accounting
}
