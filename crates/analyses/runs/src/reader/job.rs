//! Reads what the platform says about a run: its state reports, or the output of `sacct`.

use skald_analysis::memory::Reservation;
use skald_analysis::{Analyzer, Page, Pager, Selection};
use skald_diagnosis::{Accounting, Executions, Reports};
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
/// How many of the latest reports are read with their repetitions, for each process.
const REPORTS_PER_PROCESS: usize = 16;
/// How many at least, because commands that run side by side repeat their reports.
const MIN_REPORTS: usize = 256;
const PAGE_REPORTS: usize = 5000;
/// The memory of a launch, with its copies in its execution and in the job.
const LAUNCH_BYTES: usize = 2 << 10;

/// Folds all reports of `run` up to the end of `range`. The reservation covers the result.
pub(crate) async fn executions(
    analyzer: &Analyzer,
    run: &Candidate,
    range: TimeRange,
) -> Result<Option<(Executions, Reservation)>> {
    let Some(query) = run.reports_query() else { return Ok(None) };
    let analyzer = &analyzer.for_skald();
    // The reports of a pod precede the first line with the ID of its run.
    let range = TimeRange::new(run.extent.first.minus(REPEAT_INTERVAL), range.end);
    let all = Selection { query, range };

    let mut reports = Reports::default();
    let mut memory = analyzer.reservation();
    let mut recent = (REPORTS_PER_PROCESS * run.processes.len()).max(MIN_REPORTS);
    let mut pager = Pager::new(analyzer, all.clone(), Direction::Backward);
    while !pager.is_done() {
        let page = pager.next(if recent > 0 { recent.min(PAGE_REPORTS) } else { PAGE_REPORTS }).await?;
        // An old repetition tells nothing that the later ones and the changes do not.
        if !pager.is_done()
            && (1..=page.len()).contains(&recent)
            && let Some(oldest) = page.last()
        {
            let mut changes = all.with_stages(&format!("!= {}", quote(REPETITION_TEXT)));
            changes.range.end = oldest.timestamp.saturating_add(1);
            pager = Pager::new(analyzer, changes, Direction::Backward);
        }
        recent = recent.saturating_sub(page.len());

        reports = analyzer.compute(move |_| Ok(fold(reports, &page))).await?;
        memory.resize(LAUNCH_BYTES * reports.held()).await?;
    }

    let executions = analyzer.compute(move |_| Ok(Executions::new(reports))).await?;
    Ok(executions.zip(Some(memory)))
}

fn fold(mut reports: Reports, entries: &[LogEntry]) -> Reports {
    for entry in entries {
        if let Ok(report) = StateReport::parse(&entry.line) {
            reports.add(entry.timestamp, report);
        }
    }
    reports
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
