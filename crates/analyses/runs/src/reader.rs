//! Reads what the diagnosis of a run needs: exact counts, and a bounded number of lines.
//!
//! A run can be too large to read, so it is read in up to three rounds:
//!
//! 1. The *tail*, which is the last lines of the run. For a small run, this is everything.
//! 2. The first and last lines of its sources, and each [`Window`].
//! 3. The lines that a preliminary diagnosis points to, such as those before the suspected cause.
//!
//! A suspected hang is then checked against the run's earlier pauses, and a failure against the kernel logs of its nodes.

mod collected;
pub(super) mod job;
pub(super) mod kernel;
mod sender;

use std::sync::Arc;
use std::time::Duration;

use skald_analysis::{Analyzer, Page, Selection};
use skald_diagnosis::{
    Category, Diagnosis, Evidence, Heartbeats, Job, KnownFailures, Line, Rhythm, Run, Status, Window, aliases,
};
use skald_formats::state_report::State;
use skald_logql::syntax::quote;
use skald_model::time::{SECOND, TimestampExt};
use skald_model::{Direction, Result, TimeRange, Timestamp};

use self::collected::Collected;
use super::candidate::Candidate;
use super::mentions::any_word;

/// The number of lines that are read from the end of each source.
const TAIL_LINES: usize = 250;
/// The number of lines that each rank adds to the tail.
const RANK_LINES: usize = 4;
/// The maximum length of a tail. This many lines are read if a failure may have begun before the regular tail.
const LONG_TAIL_LINES: usize = 5000;
/// The maximum number of sources whose last lines are read.
const MAX_SOURCES: usize = 256;
/// The maximum number of sources whose first lines are read.
const MAX_HEADS: usize = 2;
/// The maximum number of workers whose last lines are read separately, because they stopped before the tail.
const MAX_QUIET_WORKERS: usize = 4;
/// The number of lines in a targeted read, such as that of one worker.
const WORKER_LINES: usize = 200;
/// A line with a loss has one of these.
const LOSS_WORDS: [&str; 3] = ["loss", "Loss", "LOSS"];
/// With this many losses in the tail, earlier ones do not change which is the run's.
const MIN_LOSS_LINES: usize = 16;

/// How much is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Depth {
    /// Only what decides the status. A reported success without an error or a NaN needs no windows. Any other run is read as for a list.
    Status,
    /// Enough for the status and the cause.
    List,
    /// Also the whole traceback of the cause, and a NaN loss anywhere in the run.
    Full,
}

/// Reads and diagnoses one run.
pub(super) struct Reader<'a> {
    pub(super) analyzer: &'a Analyzer,
    pub(super) run: &'a Candidate,
    /// Its lines, and those of its processes that name no run, without its state reports.
    pub(super) context: &'a Selection,
    /// Whether only the lines with its ID count as its own.
    pub(super) counts_named_lines: bool,
    pub(super) site: &'a Arc<KnownFailures>,
    pub(super) mlflow_url: &'a str,
    pub(super) depth: Depth,
    pub(super) now: Timestamp,
}

/// What was read of a run, and what that shows.
pub(super) struct Examined {
    pub(super) collected: Collected,
    pub(super) diagnosis: Diagnosis,
    /// The run as it was diagnosed before a kernel log changed its cause, if one did.
    pub(super) without_kernel: Option<Run>,
}

/// A query for more lines.
struct Read {
    selection: Selection,
    direction: Direction,
    limit: usize,
}

impl Examined {
    /// Returns the run, without its name and queries.
    pub(super) fn to_run(&self) -> Run {
        let Self { collected, diagnosis, .. } = self;
        let cause = diagnosis.findings.first();
        let culprit = diagnosis
            .workers
            .iter()
            .find(|(id, _)| cause.is_some_and(|cause| id.to_string() == cause.worker));
        let run = diagnosis.to_run(&collected.evidence);
        let knows_better = run.pod.is_empty() || culprit.is_some_and(|(id, _)| id.is_known());
        match collected.pod(culprit.map(|(_, stats)| stats)) {
            Some(pod) if knows_better => Run { pod, ..run },
            _ => run,
        }
    }
}

impl Reader<'_> {
    /// Collects the evidence of the run and diagnoses it. `job` is what its scheduler says.
    pub(super) async fn examine(&self, job: Option<Job>) -> Result<Examined> {
        let mut examined = self.examine_with_rhythm(job).await?;
        sender::explain_silence(self, &mut examined.diagnosis).await?;

        match kernel::search(self.analyzer, &examined.diagnosis).await {
            Ok(lines) if lines.is_empty() => {}
            Ok(lines) => {
                let own = examined.to_run();
                examined.diagnosis.add_kernel_log(&lines);
                examined.without_kernel = examined.diagnosis.kernel_fault.is_some().then_some(own);
            }
            Err(error) => {
                examined
                    .collected
                    .warnings
                    .push(format!("failed to search the kernel logs: {}", error.message));
            }
        }
        Ok(examined)
    }

    async fn examine_with_rhythm(&self, job: Option<Job>) -> Result<Examined> {
        let mut examined = Box::pin(self.examine_lines(job)).await?;
        if !examined.diagnosis.depends_on_rhythm() {
            return Ok(examined);
        }
        let lines = self.analyzer.active_minutes(self.context).await?;
        let steps =
            self.analyzer.active_minutes(&self.context.with_stages(&Window::Progress.filter())).await?;
        examined.collected.evidence.set_rhythm(Rhythm { lines, steps });
        self.diagnose(examined.collected).await
    }

    async fn examine_lines(&self, job: Option<Job>) -> Result<Examined> {
        let mut collected = self.count_and_read_tail().await?;
        if let Some(job) = job {
            collected.evidence.add_job(job, self.run.own_extent().last);
        }
        if collected.is_complete {
            return self.diagnose(collected).await;
        }

        self.read_heads(&mut collected).await?;
        let windows = self.window_reads(&mut collected);
        let tails = self.source_tail_reads(&mut collected);
        let is_plain = self.depth == Depth::Status && self.seems_plain(&collected).await?;
        let mut collected = self.read(collected, tails).await?;
        if is_plain {
            let examined = self.diagnose(collected).await?;
            if self.has_plainly_succeeded(&examined) {
                return Ok(examined);
            }
            collected = examined.collected;
        }

        let collected = self.read(collected, windows).await?;
        let reads = self.context_reads(&collected);
        let collected = self.read(collected, reads).await?;
        let Examined { collected, diagnosis, .. } = self.diagnose(collected).await?;

        let mut reads = self.worker_reads(&collected, &diagnosis);
        match diagnosis.status {
            Status::Running => reads.extend(self.reads_behind_heartbeats(&collected, &diagnosis)),
            Status::Failed | Status::Retrying => reads.extend(self.read_before_cause(&collected, &diagnosis)),
            _ => {}
        }
        // The frames of a crash tell whether it was caught, and the lines after it whether the work went on.
        if let Some(crash) = diagnosis.findings.first().filter(|crash| crash.recovered) {
            reads.extend(self.reads_around(crash.time.0, &collected));
        }

        let known_lines = collected.evidence.lines.len();
        let collected = self.read(collected, reads).await?;
        if collected.evidence.lines.len() == known_lines {
            return Ok(Examined { collected, diagnosis, without_kernel: None });
        }
        self.diagnose(collected).await
    }

    /// Returns `true` if the platform reports a success, and no window can have an error, a NaN or a later loss than the tail.
    async fn seems_plain(&self, collected: &Collected) -> Result<bool> {
        let evidence = &collected.evidence;
        if evidence.job().is_none_or(|job| job.latest().state != State::Succeeded)
            || evidence.activities.iter().any(|activity| activity.errors > 0)
            || evidence.lines.iter().any(|line| Window::Divergence.admits(line))
        {
            return Ok(false);
        }

        let has_loss = |line: &Line| LOSS_WORDS.iter().any(|word| line.text.contains(word));
        if has_steps(evidence)
            && evidence.lines.iter().filter(|line| has_loss(line)).count() >= MIN_LOSS_LINES
        {
            return Ok(true);
        }
        // The lines around the last step may name an MLflow run.
        let mentions = self.context.with_stages(&any_word(&[&LOSS_WORDS[..], &[aliases::MARK]].concat()));
        Ok(self.analyzer.sample(&mentions, 1).await?.is_empty())
    }

    fn has_plainly_succeeded(&self, Examined { collected, diagnosis, .. }: &Examined) -> bool {
        diagnosis.status == Status::Succeeded
            && diagnosis.findings.is_empty()
            && self.worker_reads(collected, diagnosis).is_empty()
    }

    async fn count_and_read_tail(&self) -> Result<Collected> {
        let context = self.context;
        let limit = self.tail_length(self.run.output.lines);
        let mut tail = self.analyzer.entries(context, Direction::Backward, limit).await?;
        tail.reverse();

        let only_named = self.counts_named_lines.then(|| self.run.key.clone());
        let mut collected = Collected::new(self.run, only_named, &tail, self.analyzer.reservation());
        collected.evidence.site = self.site.clone();
        self.mlflow_url.clone_into(&mut collected.evidence.mlflow_url);
        collected.evidence.max_pause = self.run.max_pause;
        collected.is_complete = tail.is_last;
        let summaries = if collected.is_complete {
            None
        } else {
            let selection = context.with_stages(&collected.rank_parser);
            let names = collected.label_names().collect();
            Some(self.analyzer.count_by(&selection, names).await?)
        };

        self.add_page(collected, tail, move |collected, tail| match summaries {
            Some(summaries) => collected.count_summaries(summaries),
            None => collected.count_entries(tail),
        })
        .await
    }

    /// Calls `prepare` and adds the lines of `page`, which is oldest first. Reserves their memory before it frees the page.
    async fn add_page(
        &self,
        mut collected: Collected,
        page: Page,
        prepare: impl FnOnce(&mut Collected, &Page) + Send + 'static,
    ) -> Result<Collected> {
        let warning = "the lines of a run are so long that fewer of them were examined".to_owned();
        if page.is_short && !collected.warnings.contains(&warning) {
            collected.warnings.push(warning);
        }

        let added = self.analyzer.compute(move |_| {
            prepare(&mut collected, &page);
            collected.add(&page);
            Ok((collected, page))
        });
        let (mut collected, _page) = added.await?;
        collected.reserve().await?;
        Ok(collected)
    }

    /// Returns how many of `lines` to read from the end. If their head and tail would meet, one query reads all.
    fn tail_length(&self, lines: u64) -> usize {
        let ranks = self.run.ranks.len().max(self.run.known_ranks).max(self.run.processes.len());
        let tail = LONG_TAIL_LINES.min(TAIL_LINES + RANK_LINES * ranks);
        let whole = tail + Evidence::HEAD_LINES;
        if lines < whole as u64 { whole } else { tail }
    }

    async fn read_heads(&self, collected: &mut Collected) -> Result<()> {
        let mut sources = collected.sources();
        sources.retain(|source| source.extent.lines >= self.tail_length(source.extent.lines) as u64);
        for source in sources.iter().take(MAX_HEADS) {
            let selection = self.context.with_stages(&source.filter);
            let entries = self.analyzer.entries(&selection, Direction::Forward, Evidence::HEAD_LINES).await?;
            collected.add_head(&entries);
            collected.reserve().await?;
        }
        Ok(())
    }

    /// Plans to read the windows of which the tail may lack something.
    fn window_reads(&self, collected: &mut Collected) -> Vec<Read> {
        let errors: u64 = collected.evidence.activities.iter().map(|activity| activity.errors).sum();
        let max_errors = Window::Errors.max_lines();
        if self.depth == Depth::Full && errors > max_errors as u64 {
            collected
                .warnings
                .push(format!("only the latest {max_errors} of {errors} error lines were examined"));
        }

        let lines = &collected.evidence.lines;
        let count = |window: Window| lines.iter().filter(|line| window.admits(line)).count();
        let has_steps = has_steps(&collected.evidence);
        let is_needed = |window: &Window| match window {
            Window::Errors => errors > count(*window) as u64,
            Window::Progress => !has_steps,
            Window::Divergence => self.depth == Depth::Full || !has_steps || count(*window) > 0,
            Window::Stages => {
                !has_steps
                    || lines.last().is_some_and(|last| self.now.since(last.time) > Duration::from_mins(5))
            }
        };
        let reads = Window::ALL.into_iter().filter(is_needed).map(|window| {
            let read = if window.keeps_first() { Read::first } else { Read::last };
            read(window.max_lines(), self.context.with_stages(&window.filter()))
        });
        reads.collect()
    }

    /// Plans to read around the last error and the last step, if they precede the tail.
    fn context_reads(&self, collected: &Collected) -> Vec<Read> {
        let windows = Window::ALL.into_iter().filter(|window| window.has_context());
        let times = windows.filter_map(|window| {
            collected.evidence.lines.iter().filter(|line| window.admits(line)).map(|line| line.time).max()
        });
        times.flat_map(|time| self.reads_around(time, collected)).collect()
    }

    fn reads_around(&self, time: Timestamp, collected: &Collected) -> Vec<Read> {
        if time >= collected.tail_start {
            return Vec::new();
        }
        let Selection { query, range } = self.context;
        let before = Selection { query: query.clone(), range: TimeRange::new(range.start, time) };
        let after = Selection { query: query.clone(), range: TimeRange::new(time, range.end) };
        vec![Read::last(Window::CONTEXT_LINES, before), Read::first(Window::CONTEXT_LINES, after)]
    }

    fn source_tail_reads(&self, collected: &mut Collected) -> Vec<Read> {
        let sources = collected.sources();
        if sources.len() <= 1 {
            return Vec::new();
        }
        if sources.len() > MAX_SOURCES {
            let warning = format!("only the latest {MAX_SOURCES} files or tasks of a run were examined");
            collected.warnings.push(warning);
        }

        let mut reads = Vec::new();
        for source in sources.iter().take(MAX_SOURCES) {
            if source.extent.first < collected.tail_start {
                let selection = self.context.with_stages(&source.filter);
                reads.push(Read::last(self.tail_length(source.extent.lines), selection));
            }
        }
        reads
    }

    /// Plans to read the last lines of the workers that stopped before the tail, and those around the cause.
    fn worker_reads(&self, collected: &Collected, diagnosis: &Diagnosis) -> Vec<Read> {
        let context = self.context;
        let workers = &diagnosis.workers;
        let mut ends: Vec<_> = workers.iter().map(|(id, stats)| (stats.extent.last, id)).collect();
        ends.retain(|(last, _)| (context.range.start..collected.tail_start).contains(last));
        ends.sort();
        ends.truncate(MAX_QUIET_WORKERS);

        if let Some(cause) = diagnosis.findings.first()
            && self.depth == Depth::Full
        {
            let culprit = workers.keys().find(|id| id.to_string() == cause.worker);
            ends.extend(culprit.map(|id| (cause.time.0.saturating_add(SECOND), id)));
        }

        let reads = ends.into_iter().map(|(last, id)| {
            let query = collected.worker_queries(&context.query, workers, id).own;
            let range = TimeRange::new(context.range.start, context.range.end.min(last.saturating_add(1)));
            Read::last(WORKER_LINES, Selection { query, range })
        });
        reads.collect()
    }

    /// Plans to read the last lines that are not heartbeats, because heartbeats can push all progress out of the tail.
    fn reads_behind_heartbeats(&self, collected: &Collected, diagnosis: &Diagnosis) -> Vec<Read> {
        let heartbeats = &collected.evidence.heartbeats;
        if heartbeats.is_empty() {
            return Vec::new();
        }
        let filters: Vec<_> = heartbeats.patterns().map(|pattern| format!("!~ {}", quote(pattern))).collect();
        let work = self.context.with_stages(&filters.join(" "));

        let mut reads = vec![Read::last(TAIL_LINES, work.clone())];
        for (id, stats) in &diagnosis.workers {
            if heartbeats.origins.iter().any(|origin| stats.origins.contains(origin)) {
                let query = collected.worker_queries(&work.query, &diagnosis.workers, id).own;
                reads.push(Read::last(WORKER_LINES, Selection { query, range: work.range }));
            }
        }
        reads
    }

    /// Plans to read a longer tail of the source that has the cause. The tracebacks of many ranks, or the stack of a
    /// JVM, can push the first error out of the regular tail.
    fn read_before_cause(&self, collected: &Collected, diagnosis: &Diagnosis) -> Option<Read> {
        let lines = &collected.evidence.lines;
        let cause = diagnosis.findings.first()?;
        let source = &lines.iter().find(|line| line.time == cause.time.0)?.source;
        let mut before_tail = lines.iter().rev().filter(|line| line.source == *source).skip(TAIL_LINES);

        let may_be_displaced = match diagnosis.category? {
            Category::TimeLimit | Category::Preempted => false,
            Category::Unknown => true,
            _ => before_tail.any(|line| line.level.is_error()),
        };
        if !may_be_displaced {
            return None;
        }
        Some(Read::last(LONG_TAIL_LINES, self.context.with_stages(&collected::source_filter(source))))
    }

    async fn read(&self, mut collected: Collected, reads: Vec<Read>) -> Result<Collected> {
        for Read { selection, direction, limit } in reads {
            let mut entries = self.analyzer.entries(&selection, direction, limit).await?;
            if direction == Direction::Backward {
                entries.reverse();
            }
            collected = self.add_page(collected, entries, |_, _| {}).await?;
        }
        Ok(collected)
    }

    async fn diagnose(&self, mut collected: Collected) -> Result<Examined> {
        let now = self.now;
        let duration = self.run.extent.last.since(self.run.extent.first);
        let may_hang = duration > Heartbeats::MIN_DURATION || !self.run.is_label;

        self.analyzer
            .compute(move |_| {
                let evidence = &mut collected.evidence;
                evidence.lines.sort_by_key(|line| line.time);
                evidence.drop_doubtful_ranks();
                if may_hang && evidence.heartbeats.is_empty() {
                    evidence.heartbeats = Heartbeats::new(&evidence.lines);
                }
                let diagnosis = evidence.diagnose(now);
                Ok(Examined { collected, diagnosis, without_kernel: None })
            })
            .await
    }
}

/// Returns `true` if the lines have enough steps to show how far each worker has come.
fn has_steps(evidence: &Evidence) -> bool {
    let steps = evidence.lines.iter().filter(|line| Window::Progress.admits(line)).count();
    steps > 2 * evidence.activities.len().min(Window::Progress.max_lines() / 4)
}

impl Read {
    fn first(limit: usize, selection: Selection) -> Self {
        Self { selection, direction: Direction::Forward, limit }
    }

    fn last(limit: usize, selection: Selection) -> Self {
        Self { selection, direction: Direction::Backward, limit }
    }
}
