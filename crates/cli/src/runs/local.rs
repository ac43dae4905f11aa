//! Diagnoses log files without a server.
//!
//! A run may have several files, such as `7.out` and `7.err`. An *accounting* file holds the scheduler's
//! records of how jobs ended. Runs are read one at a time, and only an excerpt of each file is kept in memory:
//!
//! ```text
//! file:     first lines ... error and the lines after it ... last lines
//! excerpt:  head            errors                           tail
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use skald_diagnosis::identify::{Accounting, Content, RunFile, has_name, short_names};
use skald_diagnosis::{
    Activity, Evidence, Facts, Heartbeats, Level, Line, Origin, Run, RunReport, parse_rank,
};
use skald_formats::level::LevelDetector;
use skald_formats::line_time;
use skald_formats::lines::{LineAssembler, MAX_LINE_BYTES};
use skald_model::time::TimestampExt as _;
use skald_model::{Limits, Timestamp};

use crate::files::decode::{Medium, decode};
use crate::files::walk::{self, STDIN};
use crate::time::{InputZone, YearHint};

/// The label by which the server identifies the same runs.
pub(super) const KEY: &str = "filename";
/// The maximum length of an excerpt's tail.
const TAIL_LINES: usize = 5000;
/// The maximum number of lines in an excerpt's errors. The latest ones are kept.
const ERROR_LINES: usize = 2000;
/// How many lines are kept for each error. They show whether it was caught, and whether the work went on.
const ERROR_CONTEXT_LINES: usize = 200;
/// The files of a run share this budget for their last lines.
const TAIL_BYTES: usize = 128 << 20;
/// A file that was last modified within this time of its creation is taken to be a copy, which no job writes to.
const MAX_COPY_TIME: Duration = Duration::from_secs(2);
const READ_BUFFER_BYTES: usize = 64 << 10;

pub(super) struct Reports {
    /// In the order of their paths.
    pub(super) reports: Vec<RunReport>,
    pub(super) warnings: Vec<String>,
}

/// The files of the runs.
#[derive(Default)]
struct Folder {
    /// The files of each run, keyed by [`RunFile::run`].
    runs: BTreeMap<String, BTreeMap<PathBuf, RunFile>>,
    accounting: Accounting,
    warnings: Vec<String>,
}

/// Diagnoses the runs in `paths`, or only those named `wanted`.
///
/// # Errors
/// Fails if one of `paths` does not exist. A file that cannot be read only causes a warning.
pub(super) fn diagnose(paths: &[PathBuf], wanted: Option<&str>, now: Timestamp) -> Result<Reports> {
    let Folder { runs, accounting, mut warnings } = Folder::list(paths)?;
    let names = short_names(&runs.keys().map(String::as_str).collect::<Vec<_>>());
    let detector = LevelDetector::new(&Limits::default());

    let mut reports = Vec::new();
    for ((run_path, files), name) in runs.iter().zip(names) {
        let job_id = files.values().find_map(|file| file.job_id.as_deref());
        if wanted.is_some_and(|wanted| !has_name(run_path, wanted) && job_id != Some(wanted)) {
            continue;
        }

        let mut reader = RunReader::new(files, &detector, now);
        for (path, file) in files {
            if let Err(error) = reader.read(path, file) {
                warnings.push(format!("failed to read {}: {error}", path.display()));
            }
        }
        let verdict = files.values().find_map(|file| accounting.line(file, now));
        let Some(mut report) = reader.finish(verdict) else { continue };

        let files = files.keys().map(|path| path.display().to_string()).collect();
        report.run = Run { id: name.to_owned(), by: KEY.to_owned(), files, ..report.run };
        reports.push(report);
    }
    Ok(Reports { reports, warnings })
}

impl Folder {
    fn list(paths: &[PathBuf]) -> Result<Self> {
        for path in paths.iter().filter(|path| *path != Path::new(STDIN)) {
            path.metadata().with_context(|| format!("failed to open {}", path.display()))?;
        }

        let listing = walk::list(paths);
        let mut folder = Self::default();
        folder.warnings.extend(
            listing.skipped.into_iter().filter(|problem| problem.is_loss).map(|problem| problem.message),
        );

        for path in listing.files {
            let file = identify(&path);
            match Content::from_path(&file.source.file) {
                // An accounting file that is named on the command line applies to the logs in all directories.
                Content::Accounting if paths.contains(&path) => folder.read_accounting(&path, "/"),
                Content::Accounting => folder.read_accounting(&path, &file.source.file),
                // A file that does not look like a log is skipped, unless it is the only argument.
                Content::Other if paths != [path.as_path()] => {}
                Content::Log | Content::Other => {
                    folder.runs.entry(file.run.clone()).or_default().insert(path, file);
                }
            }
        }

        // A user who names only `7.out` also wants to know about the crash in `7.err`.
        let directories: BTreeSet<_> =
            paths.iter().filter(|path| path.is_file()).filter_map(|path| path.parent()).collect();
        for directory in directories {
            folder.add_siblings(directory);
        }
        Ok(folder)
    }

    /// Adds the accounting files in `directory`, and its other files that belong to a run that is already listed.
    fn add_siblings(&mut self, directory: &Path) {
        // The parent of a bare file name is empty, which `read_dir` rejects without the dot.
        let Ok(entries) = fs::read_dir(directory.join(".")) else { return };
        for entry in entries.flatten() {
            let path = directory.join(entry.file_name());
            if !path.is_file() {
                continue;
            }

            let file = identify(&path);
            if Content::from_path(&file.source.file) == Content::Accounting {
                self.read_accounting(&path, &file.source.file);
            } else if let Some(files) = self.runs.get_mut(&file.run)
                && files.values().all(|known| known.source != file.source)
                && file.source.task.is_empty()
            {
                files.insert(path, file);
            }
        }
    }

    fn read_accounting(&mut self, path: &Path, scope: &str) {
        if let Err(error) = for_each_line(path, |row| self.accounting.add(scope, row)) {
            self.warnings.push(format!("failed to read {}: {error}", path.display()));
        }
    }
}

fn identify(path: &Path) -> RunFile {
    RunFile::new(&std::path::absolute(path).as_deref().unwrap_or(path).to_string_lossy())
}

fn for_each_line(path: &Path, mut visit: impl FnMut(&str)) -> io::Result<()> {
    let input: Box<dyn Read> =
        if path == Path::new(STDIN) { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let mut text = decode(input, Medium::File)?.text;

    let mut assembler = LineAssembler::new(MAX_LINE_BYTES);
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    let mut lines = Vec::new();
    loop {
        let length = text.read(&mut buffer)?;
        match length {
            0 => assembler.finish(&mut lines),
            _ => assembler.push(&buffer[..length], 0, &mut lines),
        }
        for line in lines.drain(..) {
            visit(&line.text);
        }
        if length == 0 {
            return Ok(());
        }
    }
}

/// Collects the evidence of one run.
struct RunReader<'a> {
    detector: &'a LevelDetector,
    evidence: Evidence,
    has_several_tasks: bool,
    tail_bytes: usize,
    /// Whether a file has grown since its creation, so that it may still be growing.
    has_grown: bool,
    now: Timestamp,
}

impl<'a> RunReader<'a> {
    fn new(files: &BTreeMap<PathBuf, RunFile>, detector: &'a LevelDetector, now: Timestamp) -> Self {
        let tasks: BTreeSet<_> = files.values().map(|file| &file.source.task).collect();
        Self {
            detector,
            evidence: Evidence::default(),
            has_several_tasks: tasks.len() > 1,
            tail_bytes: TAIL_BYTES / files.len(),
            has_grown: false,
            now,
        }
    }

    /// Adds as much of a file as can be read.
    fn read(&mut self, path: &Path, file: &RunFile) -> io::Result<()> {
        let metadata = path.metadata().ok().filter(fs::Metadata::is_file);
        let modified_at =
            metadata.as_ref().and_then(|metadata| to_timestamp(metadata.modified())).unwrap_or(self.now);
        if let Some(metadata) = &metadata {
            self.has_grown |= to_timestamp(metadata.created())
                .is_none_or(|created| modified_at.since(created) > MAX_COPY_TIME);
        }

        let source = Arc::new(file.source.clone());
        let host = if self.has_several_tasks { source.task.as_str() } else { "" };
        let mut excerpt = Excerpt { max_tail_bytes: self.tail_bytes, ..Excerpt::default() };
        let result = for_each_line(path, |text| {
            excerpt.push(Line {
                time: modified_at,
                origin: Origin { host: host.to_owned(), rank: file.rank.or_else(|| parse_rank(text)) },
                source: source.clone(),
                level: Level::new(Some(self.detector.detect_in_line(text.as_bytes()).as_str())),
                text: Line::decode(text.as_bytes()),
            });
        });
        // An empty file of a scheduled job gets a blank line, so that its run is still reported.
        if excerpt.head.is_empty() && result.is_ok() && file.is_scheduled {
            excerpt.tail.push_back(Line { time: modified_at, source, ..Line::default() });
        }

        excerpt.add_to(&mut self.evidence, modified_at, self.has_grown);
        result
    }

    /// Diagnoses the run, or returns `None` if it has no lines. `verdict` is its line from an accounting file.
    fn finish(mut self, verdict: Option<Line>) -> Option<RunReport> {
        let evidence = &mut self.evidence;
        evidence.lines.sort_by_key(|line| line.time);
        evidence.heartbeats = Heartbeats::new(&evidence.lines);
        let time = evidence.lines.last()?.time;
        evidence.lines.extend(verdict.map(|line| Line { time, ..line }));

        // Copied files will never grow, so they are judged as if unlimited time had passed since their last line.
        let diagnosis = evidence.diagnose(if self.has_grown { self.now } else { Timestamp::MAX });
        let mut run = diagnosis.to_run(evidence);
        if run.lines == 0 {
            run.first.0 = time;
            run.last.0 = time;
        }
        let workers = diagnosis.to_workers().map(|(_, worker)| worker).collect();
        Some(RunReport { run, workers, findings: diagnosis.findings, warnings: Vec::new() })
    }
}

fn to_timestamp(time: io::Result<SystemTime>) -> Option<Timestamp> {
    time.ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos().try_into().ok()
}

/// The lines of a file that a diagnosis needs, and the counts of all.
#[derive(Default)]
struct Excerpt {
    head: Vec<Line>,
    errors: VecDeque<Line>,
    /// The number of further lines that belong to the latest of `errors`.
    lines_to_keep: usize,
    tail: VecDeque<Line>,
    tail_bytes: usize,
    max_tail_bytes: usize,
    /// The statistics of all lines, by the rank of the worker process that wrote them.
    activities: BTreeMap<Option<u32>, Activity>,
}

impl Excerpt {
    fn push(&mut self, line: Line) {
        self.activities.entry(line.origin.rank).or_insert_with(|| Activity::for_line(&line)).add(&line);
        if self.head.len() < Facts::HEAD_LINES {
            self.head.push(line.clone());
        }

        self.tail_bytes += line.text.len();
        self.tail.push_back(line);
        while (self.tail.len() > TAIL_LINES || self.tail_bytes > self.max_tail_bytes)
            && let Some(oldest) = self.tail.pop_front()
        {
            self.tail_bytes -= oldest.text.len();
            self.keep_if_near_error(oldest);
        }
    }

    /// Keeps a line that has left the tail, if it is an error or closely follows one.
    #[inline]
    fn keep_if_near_error(&mut self, line: Line) {
        self.lines_to_keep =
            if line.level.is_error() { ERROR_CONTEXT_LINES } else { self.lines_to_keep.saturating_sub(1) };

        if self.lines_to_keep > 0 {
            self.errors.push_back(line);
        }
        if self.errors.len() > ERROR_LINES {
            self.errors.pop_front();
        }
    }

    /// Assigns times to the kept lines, and moves them and the statistics into `evidence`.
    fn add_to(mut self, evidence: &mut Evidence, modified_at: Timestamp, has_grown: bool) {
        let total_lines: u64 = self.activities.values().map(|activity| activity.extent.lines).sum();
        let tail_has_whole_file = total_lines <= self.tail.len() as u64;
        if tail_has_whole_file {
            self.head.clear();
        }

        let head_lines = self.head.len();
        let mut lines: Vec<_> = self.head.into_iter().chain(self.errors).chain(self.tail).collect();
        assign_times(&mut lines, modified_at);
        if has_grown && let Some(last) = lines.last() {
            // The last timestamp in a file can be much older than its last line, so a blank line marks the last write.
            lines.push(Line { time: last.time.max(modified_at), text: String::new(), ..last.clone() });
        }

        let start = lines.first().map_or(modified_at, |line| line.time);
        for activity in self.activities.values_mut() {
            activity.extent.first = start;
            activity.extent.last = start;
        }
        for line in &lines {
            if let Some(activity) = self.activities.get_mut(&line.origin.rank) {
                activity.extent.last = line.time;
            }
        }

        evidence.activities.extend(self.activities.into_values());
        evidence.head.extend(lines.drain(..head_lines));
        evidence.lines.append(&mut lines);
    }
}

/// Gives each line the latest timestamp so far, so that the lines keep their order.
fn assign_times(lines: &mut [Line], modified_at: Timestamp) {
    let written: Vec<_> = lines.iter().map(|line| line_time::find(line.text.as_bytes())).collect();
    let mut year = YearHint::new(Some(modified_at));
    // Resolve the first timestamp that has a year in advance, so that earlier lines can take their year from it.
    if let Some(dated) = written.iter().flatten().find(|time| time.has_year()) {
        year.resolve(*dated, InputZone::Local, modified_at);
    }
    let times: Vec<_> =
        written.into_iter().map(|time| year.resolve(time?, InputZone::Local, modified_at)).collect();

    let Some(mut latest) = times.iter().flatten().next().copied() else { return };
    for (line, time) in lines.iter_mut().zip(times) {
        latest = latest.max(time.unwrap_or(latest));
        line.time = latest;
    }
}
