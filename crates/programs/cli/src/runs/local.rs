//! Diagnoses log files without a server.
//!
//! A run may have several files, such as `7.out` and `7.err`. An *accounting* file holds the scheduler's
//! records of how jobs ended. Runs are read one at a time, and only an [`Excerpt`] of each file is kept in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use skald_diagnosis::paths::{Content, RunFile, has_name, join_task_files, short_names};
use skald_diagnosis::{
    Accounting, Evidence, Heartbeats, Job, KnownFailures, Line, Origin, Rhythm, Run, RunReport, Status,
};
use skald_formats::lines::{LineAssembler, MAX_LINE_BYTES};
use skald_model::time::TimestampExt as _;
use skald_model::{LabelsRef, Timestamp};
use tokio::runtime::Handle;

use super::excerpt::Excerpt;
use super::sacct;
use crate::files::decode::{Medium, decode, decode_file};
use crate::files::walk::{self, STDIN};
use crate::files::withheld::Withheld;

/// The label by which the server identifies the same runs.
pub(super) const KEY: &str = "filename";
/// The excerpts of a run share this budget.
const RUN_BYTES: usize = 128 << 20;
/// A file that was last modified within this time of its creation is taken to be a copy, which no job writes to.
const MAX_COPY_TIME: Duration = Duration::from_secs(2);
const READ_BUFFER_BYTES: usize = 64 << 10;
/// The upper bound of Slurm's `MaxJobId`.
const MAX_JOB_ID: u32 = (1 << 26) - 1;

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

/// Diagnoses the runs in `paths`, or only those named `wanted`. Blocks a thread of the runtime.
///
/// # Errors
/// Fails if one of `paths` does not exist. A file that cannot be read only causes a warning.
pub(super) fn diagnose(
    paths: &[PathBuf],
    wanted: Option<&str>,
    site: &Arc<KnownFailures>,
    now: Timestamp,
) -> Result<Reports> {
    let Folder { runs, accounting, mut warnings } = Folder::list(paths)?;
    let names = short_names(&runs.keys().map(String::as_str).collect::<Vec<_>>());

    let mut runs: Vec<_> = runs.iter().zip(names).collect();
    runs.retain(|((run_path, files), _)| {
        let job_id = files.values().find_map(|file| file.job_id.as_deref());
        wanted.is_none_or(|wanted| has_name(run_path, wanted) || job_id == Some(wanted))
    });

    let unaccounted = runs
        .iter()
        .flat_map(|((_, files), _)| files.values())
        .filter(|file| file.job_id.is_some() && accounting.job(file).is_none());
    let ids: BTreeSet<_> = unaccounted.flat_map(Accounting::job_ids).filter(|id| is_job_id(id)).collect();
    let cluster = Handle::current().block_on(sacct::ask(&Vec::from_iter(ids), now)).unwrap_or_else(|error| {
        warnings.push(format!("failed to ask sacct how the jobs ended: {error}"));
        Accounting::default()
    });

    let mut reports = Vec::new();
    for ((_, files), name) in runs {
        let mut reader = RunReader::new(files, now);
        reader.evidence.site = site.clone();
        // What the small files leave of the budget goes to the large ones.
        let mut by_size = Vec::from_iter(files);
        by_size.sort_by_cached_key(|(path, _)| path.metadata().map_or(u64::MAX, |metadata| metadata.len()));
        for (path, file) in by_size {
            if let Err(error) = reader.read(path, file) {
                warnings.push(format!("failed to read {}: {error}", path.display()));
            }
        }
        let job = files.values().find_map(|file| accounting.job(file)).or_else(|| {
            files.iter().find_map(|(path, file)| {
                let written = to_timestamp(path.metadata().ok()?.modified())?;
                cluster.job(file).filter(|job| sacct::ran_at(job, written))
            })
        });
        let Some(mut report) = reader.finish(job) else { continue };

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
        for message in &listing.withheld {
            crate::console::write_stderr(message);
        }
        let mut folder = Self::default();
        folder.warnings.extend(
            listing.skipped.into_iter().filter(|problem| problem.is_loss).map(|problem| problem.message),
        );

        let mut logs = Vec::new();
        for path in listing.files {
            let file = identify(&path);
            match Content::from_path(&file.source.file) {
                // An accounting file that is named on the command line applies to the logs in all directories.
                Content::Accounting if paths.contains(&path) => folder.read_accounting(&path, "/"),
                Content::Accounting => folder.read_accounting(&path, &file.source.file),
                // A file that does not look like a log is skipped, unless it is the only argument.
                Content::Other if paths != [path.as_path()] => {}
                Content::Log | Content::Other => logs.push((path, file)),
            }
        }

        // A user who names only `7.out` also wants to know about the crash in `7.err`.
        let directories: BTreeSet<_> =
            paths.iter().filter(|path| path.is_file()).filter_map(|path| path.parent()).collect();
        let siblings =
            directories.into_iter().flat_map(|directory| folder.list_siblings(directory)).collect();
        folder.add_runs(logs, siblings);
        Ok(folder)
    }

    /// Adds the runs of `logs`, with those of `siblings` that belong to them.
    fn add_runs(&mut self, mut logs: Vec<(PathBuf, RunFile)>, mut siblings: Vec<(PathBuf, RunFile)>) {
        join_task_files(logs.iter_mut().chain(&mut siblings).map(|(_, file)| file).collect());
        let mut known: BTreeSet<_> = logs.iter().map(|(_, file)| file.source.file.clone()).collect();
        for (path, file) in logs {
            self.runs.entry(file.run.clone()).or_default().insert(path, file);
        }

        for (path, file) in siblings {
            if let Some(files) = self.runs.get_mut(&file.run)
                && known.insert(file.source.file.clone())
            {
                files.insert(path, file);
            }
        }
    }

    /// Reads the accounting files in `directory`, and returns its other files that could belong to a run.
    fn list_siblings(&mut self, directory: &Path) -> Vec<(PathBuf, RunFile)> {
        // The parent of a bare file name is empty, which `read_dir` rejects without the dot.
        let Ok(entries) = fs::read_dir(directory.join(".")) else {
            self.warnings.push(format!(
                "failed to list {}, which may have more files of the run",
                directory.join(".").display()
            ));
            return Vec::new();
        };
        let mut siblings = Vec::new();
        for entry in entries.flatten() {
            let path = directory.join(entry.file_name());
            if !path.is_file() || Withheld::from_path(&path).is_some() {
                continue;
            }

            let file = identify(&path);
            if Content::from_path(&file.source.file) == Content::Accounting {
                self.read_accounting(&path, &file.source.file);
            } else if file.source.task.is_empty() {
                siblings.push((path, file));
            }
        }
        siblings
    }

    fn read_accounting(&mut self, path: &Path, scope: &str) {
        let written =
            to_timestamp(path.metadata().and_then(|metadata| metadata.modified())).unwrap_or_default();
        if let Err(error) = for_each_line(path, |row| self.accounting.add(scope, row, written)) {
            self.warnings.push(format!("failed to read {}: {error}", path.display()));
        }
    }
}

/// `sacct` rejects a whole request that has a number beyond Slurm's range, such as a timestamp.
fn is_job_id(id: &str) -> bool {
    let mut numbers =
        id.split('_').map(|number| number.parse::<u32>().ok().filter(|number| *number <= MAX_JOB_ID));
    numbers.next().flatten().is_some_and(|job| job > 0) && numbers.all(|task| task.is_some())
}

fn identify(path: &Path) -> RunFile {
    RunFile::new(&std::path::absolute(path).as_deref().unwrap_or(path).to_string_lossy())
}

fn for_each_line(path: &Path, mut visit: impl FnMut(&str)) -> io::Result<()> {
    let mut text = if path == Path::new(STDIN) {
        decode(Box::new(io::stdin()), Medium::File)?.text
    } else {
        decode_file(File::open(path)?)?.text
    };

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
struct RunReader {
    evidence: Evidence,
    has_several_tasks: bool,
    spare_bytes: usize,
    unread_files: usize,
    rhythm: Rhythm,
    /// Whether a file has grown since its creation, so that it may still be growing.
    has_grown: bool,
    stated_end: Option<Timestamp>,
    now: Timestamp,
}

impl RunReader {
    fn new(files: &BTreeMap<PathBuf, RunFile>, now: Timestamp) -> Self {
        let tasks: BTreeSet<_> = files.values().map(|file| &file.source.task).collect();
        Self {
            evidence: Evidence::default(),
            has_several_tasks: tasks.len() > 1,
            spare_bytes: RUN_BYTES,
            unread_files: files.len(),
            rhythm: Rhythm::default(),
            has_grown: false,
            stated_end: None,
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
        let mut excerpt =
            Excerpt::new(self.spare_bytes / self.unread_files, file.rank.or(file.srun_task).is_some());
        let result = for_each_line(path, |text| {
            let origin = Origin { host: host.to_owned(), rank: file.rank };
            let line = Line { time: modified_at, origin, source: source.clone(), ..Line::default() };
            let mut line = line.with_entry(text.as_bytes(), LabelsRef::EMPTY);
            line.origin.rank = line.origin.rank.or(file.srun_task);
            excerpt.push(line);
        });
        // An empty file of a scheduled job gets a blank line, so that its run is still reported.
        if excerpt.is_empty() && result.is_ok() && file.is_scheduled {
            self.evidence.lines.push(Line { time: modified_at, source, ..Line::default() });
        }

        let added = excerpt.add_to(&mut self.evidence, modified_at, self.has_grown);
        self.spare_bytes -= added.bytes;
        self.unread_files -= 1;
        self.stated_end = self.stated_end.max(added.stated_end);
        self.rhythm.lines.extend(added.rhythm.lines);
        self.rhythm.steps.extend(added.rhythm.steps);
        result
    }

    /// Diagnoses the run, or returns `None` if it has no lines. `job` is its state in an accounting file.
    fn finish(mut self, job: Option<Job>) -> Option<RunReport> {
        let evidence = &mut self.evidence;
        evidence.lines.sort_by(|a, b| (a.time, &a.source.file).cmp(&(b.time, &b.source.file)));
        evidence.drop_doubtful_ranks();
        evidence.set_rhythm(self.rhythm);
        evidence.heartbeats = Heartbeats::new(&evidence.lines);
        let time = evidence.lines.last()?.time;
        if let Some(job) = job {
            evidence.add_job(job, time);
        }

        // Copied files will never grow, so they are judged as if unlimited time had passed since their last line.
        let mut diagnosis = evidence.diagnose(if self.has_grown { self.now } else { Timestamp::MAX });
        // The copy of a live job's log also stops short. Its timestamps tell whether the next line is overdue.
        if diagnosis.status == Status::Lost && self.stated_end.is_some_and(|end| end <= self.now) {
            diagnosis = evidence.diagnose(self.now);
        }

        let mut run = diagnosis.to_run(evidence);
        if run.lines == 0 {
            run.first.0 = time;
            run.last.0 = time;
        }
        let workers = diagnosis.to_workers().map(|(_, worker)| worker).collect();
        Some(RunReport {
            run,
            workers,
            tasks: diagnosis.tasks,
            findings: diagnosis.findings,
            warnings: Vec::new(),
        })
    }
}

fn to_timestamp(time: io::Result<SystemTime>) -> Option<Timestamp> {
    time.ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos().try_into().ok()
}

#[cfg(test)]
mod tests {
    use skald_model::time::{DAY, SECOND};

    use super::*;

    #[test]
    fn copy_of_a_live_log_is_lost_only_once_its_next_line_is_overdue() {
        // 2025-01-15T00:00:20Z
        const END: Timestamp = 1_736_899_220 * SECOND;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("slurm-7.out");
        let lines: Vec<_> =
            (1..=20).map(|step| format!("2025-01-15T00:00:{step:02}Z step={step}/100 loss=0.5\n")).collect();
        fs::write(&path, lines.concat()).unwrap();
        File::open(&path).unwrap().set_modified(UNIX_EPOCH + END.since(0)).unwrap();

        let files = BTreeMap::from([(path.clone(), identify(&path))]);
        let statuses = [SECOND, DAY].map(|age| {
            let mut reader = RunReader::new(&files, END + age);
            reader.read(&path, &files[&path]).unwrap();
            reader.finish(None).unwrap().run.status
        });
        assert_eq!(statuses, [Status::Running, Status::Lost]);
    }
}
