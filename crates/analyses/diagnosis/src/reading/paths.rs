//! Finds the run to which a file belongs, from its path.
//!
//! The server applies this to the label `filename` when it is queried, so runs are the same whichever program sent
//! the files.
//!
//! The files of a run differ only in the output stream, the rank, the task or the attempt:
//!
//! ```text
//! logs/train-4711.out, logs/train-4711.err   run logs/train-4711
//! exp/train_rank3.log                        run exp/train, rank 3
//! exp/attempt_1/3/stderr.log                 run exp, attempt 1, rank 3
//! ```

use std::collections::BTreeMap;

use skald_records::pattern::Pattern;

use crate::reading::line::Source;

/// Names for standard output and standard error, in which the paths of one run may differ.
const STREAM_WORDS: [&str; 10] =
    ["out", "err", "outs", "errs", "output", "error", "outputs", "errors", "stdout", "stderr"];
/// Nextflow hides its log, and numbers those of earlier runs as if they were rotated.
const NEXTFLOW_LOG: &str = "nextflow.log";
const SEPARATORS: [char; 3] = ['.', '_', '-'];
/// Names that say nothing without their directory.
const COMMON_NAMES: [&str; 9] = ["nohup", "slurm", "log", "logs", "train", "job", "run", "main", "files"];
/// The length of the prefix in Slurm's default name, `slurm-4711.out`.
const SLURM_PREFIX_LEN: usize = "slurm-".len();
/// The suffixes that log rotation and compression add, such as the `.1.gz` of `train.log.1.gz`.
static ROTATION: Pattern =
    Pattern::new(r"(\.(?:log|out|err))\.\d\d?(?:\.(?:gz|zst|bz2|zip|lz4))?$|\.(?:gz|zst|bz2|zip|lz4)$");
/// The extension of a log. PBS and Grid Engine put the job ID there (`.o4711`), which the groups capture.
static EXTENSION: Pattern =
    Pattern::new(r"(?i)(?:\.(?:log|txt|jsonl|(?:std)?(?:out|err)|ou?|er?))+$|(\.)[oe](\d[\d.-]*)$");
static RANK: Pattern = Pattern::new(r"(?i)(?:^|[._-])rank[._-]?(\d{1,6})$");
/// Names such as `lora_rank8`, in which "rank" is that of a matrix and not of a worker.
static LOW_RANK: Pattern = Pattern::new(r"(?i)(?:lora|low|svd).*rank");
/// Slurm's `%j` or `%A_%a`, beside a job name or a node name.
static JOB_ID: Pattern = Pattern::new(
    r"^slurm[._-](\d+(?:_\d+)?)(?:\.|$)|(?:^|[._-])(\d{4,}_\d+)$|^.*?(?:^|[._-])(\d{4,})$|(?:^|[._-])(\d{5,}(?:_\d+)?)[._-]|(?:^|[._-])(\d+(?:_\d+)?)$",
);
static SUBMITIT_STEM: Pattern = Pattern::new(r"^(\d+(?:_\d+){1,2})_log\.(?:out|err)$");
static DATE: Pattern = Pattern::new(r"^\d{4}-\d\d-\d\dT");
/// Code and data that lie beside logs, and the logs of Airflow itself and of W&B.
static NO_JOB_LOG: Pattern = Pattern::new(concat!(
    r"(?i)\.(?:py|pyc|ipynb|sh|bash|sbatch|slurm|job|r|c|h|cpp|cu|js|md|rst|tex|html|svg|xml|json|ya?ml|toml|cfg|ini|lock|csv|tsv",
    r"|pt|pth|ckpt|bin|safetensors|npy|npz|pkl|h5|parquet|png|jpe?g|pdf|wandb)$",
    r"|(?:^|/)(?:\.[^/.][^/]*|readme[^/]*|license|makefile|dockerfile|requirements[^/]*\.txt|debug(?:-\w+)?\.log|events\.out\.tfevents[^/]*)$",
    r"|(?:^|/)(?:\.git|site-packages|dag_processor|dag_processor_manager|scheduler/(?:latest|[\d-]+))/",
));

/// What a file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// The output of a job, as far as its name tells.
    Log,
    /// The output of Slurm's `sacct`.
    Accounting,
    /// Anything else, such as a script or a checkpoint.
    Other,
}

/// The place of a log file in its run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunFile {
    /// A path that all files of the run have in common, such as `logs/train-4711`. See [`short_names`].
    pub run: String,
    /// Slurm's ID of the job, such as `4711` or `4711_3`, if the name has such a number.
    pub job_id: Option<String>,
    /// Whether the path is one that a scheduler chooses, and so certainly that of a run.
    pub is_scheduled: bool,
    /// The rank that wrote the file, if each has its own.
    pub rank: Option<u32>,
    /// The task of `srun` that wrote the file; see [`join_task_files`]. It is the rank of the lines that name none.
    pub srun_task: Option<u32>,
    /// The file with its task and attempt.
    pub source: Source,
}

impl Content {
    /// Tells from `path` what the file holds.
    pub fn from_path(path: &str) -> Self {
        let name = path.rsplit('/').next().unwrap_or(path);
        if name.contains("sacct") {
            Self::Accounting
        } else if NO_JOB_LOG.is_match(path) && !name.contains(NEXTFLOW_LOG) {
            Self::Other
        } else {
            Self::Log
        }
    }
}

impl RunFile {
    /// Identifies the file at `path`, whose separator is `/`.
    pub fn new(path: &str) -> Self {
        let plain =
            if path.contains(NEXTFLOW_LOG) { path.to_owned() } else { ROTATION.replace_all(path, "$1") };
        let parts: Vec<&str> = plain.split('/').collect();

        let mut file = Self::airflow(&parts)
            .or_else(|| Self::torchrun(&parts))
            .or_else(|| Self::submitit(&parts))
            .unwrap_or_else(|| Self::named(&parts));
        path.clone_into(&mut file.source.file);
        file
    }

    /// Returns `true` if the file lies where the system and its services log.
    pub fn is_system_log(&self) -> bool {
        !self.is_scheduled && self.source.file.contains("/var/log/")
    }

    /// Returns `true` if the file's [`Content`] is a log.
    pub fn is_log(&self) -> bool {
        Content::from_path(&self.source.file) == Content::Log
    }

    /// `dag_id=D/run_id=R/task_id=T/[map_index=I/]attempt=N.log`, and before Airflow 2.3, `D/T/DATE/N.log`.
    fn airflow(parts: &[&str]) -> Option<Self> {
        let (name, directories) = parts.split_last()?;
        let (attempt, _) = name.trim_start_matches("attempt=").split_once(".log")?;
        let attempt = attempt.parse().ok()?;

        if let [root @ .., dag, task, date] = directories
            && DATE.is_match(date)
        {
            return Some(Self::airflow_task(root, dag, date, (*task).to_owned(), attempt));
        }

        let root_len = directories.iter().position(|part| part.starts_with("dag_id="))?;
        let dag = find_value(directories, "dag_id=")?;
        let run = find_value(directories, "run_id=")?;
        let mut task = find_value(directories, "task_id=")?.to_owned();
        if let Some(index) = find_value(directories, "map_index=") {
            task += &format!("[{index}]");
        }
        Some(Self::airflow_task(&directories[..root_len], dag, run, task, attempt))
    }

    fn airflow_task(root: &[&str], dag: &str, run: &str, task: String, attempt: u32) -> Self {
        Self {
            run: [root, &[dag, run]].concat().join("/"),
            is_scheduled: true,
            source: Source { task, attempt, ..Source::default() },
            ..Self::default()
        }
    }

    /// `RUN/attempt_N/RANK/stderr.log`, from `torchrun --log-dir`.
    fn torchrun(parts: &[&str]) -> Option<Self> {
        let [run @ .., attempt, rank, _] = parts else { return None };
        let attempt = attempt.strip_prefix("attempt_")?.parse().ok()?;
        Some(Self {
            run: run.join("/"),
            is_scheduled: true,
            rank: Some(rank.parse().ok()?),
            source: Source { attempt, ..Source::default() },
            ..Self::default()
        })
    }

    /// `JOB_TASK_log.out` and `.err`, where `JOB` may be an element of an array.
    fn submitit(parts: &[&str]) -> Option<Self> {
        let (name, directories) = parts.split_last()?;
        let (job, task) = SUBMITIT_STEM.capture(name)?.rsplit_once('_')?;
        Some(Self {
            run: [directories, &[job]].concat().join("/"),
            job_id: Some(job.to_owned()),
            is_scheduled: true,
            srun_task: task.parse().ok(),
            ..Self::default()
        })
    }

    /// Files belong together if their paths differ only in the stream or the rank.
    fn named(parts: &[&str]) -> Self {
        let Some((name, directories)) = parts.split_last() else { return Self::default() };
        let stem = without_stream_words(&EXTENSION.replace_all(name, "$1$2"));
        let rank = rank_suffix(&stem);
        let stem = if rank.is_some() { RANK.replace_all(&stem, "") } else { stem };

        let job_id = JOB_ID.capture(&stem);
        let is_default_name =
            job_id.is_some_and(|id| stem.starts_with("slurm") && stem.get(SLURM_PREFIX_LEN..) == Some(id));
        let is_output = name.rsplit('.').next().is_some_and(is_stream_word);

        let mut run = directories.to_vec();
        if !stem.is_empty() {
            run.pop_if(|directory| is_stream_directory(directory));
            run.push(if is_default_name { &stem[SLURM_PREFIX_LEN..] } else { &stem });
        }

        Self {
            run: if run.iter().all(|part| part.is_empty()) { (*name).to_owned() } else { run.join("/") },
            job_id: job_id.map(str::to_owned),
            is_scheduled: is_default_name || (is_output && job_id.is_some()),
            rank,
            srun_task: None,
            source: Source::default(),
        }
    }
}

/// Moves the files of `srun --output %x-%j-%t.out` into the run of their job. The elements of a job array can have the same
/// names, so this requires the batch script's own file beside them, and a task 0.
pub fn join_task_files(mut files: Vec<&mut RunFile>) {
    let jobs: BTreeMap<_, _> =
        files.iter().filter(|file| file.is_scheduled).map(|file| (file.run.as_str(), &**file)).collect();
    let mut job_by_stem = BTreeMap::new();
    for (stem, _) in files.iter().filter_map(|file| split_task(&file.run)).filter(|(_, task)| *task == 0) {
        let directory = stem.trim_end_matches(|c| c != '/');
        let id = &stem[stem.trim_end_matches(|c: char| c.is_ascii_digit()).len()..];
        if let Some(job) = jobs.get(stem).or(jobs.get(format!("{directory}{id}").as_str())) {
            job_by_stem.insert(stem.to_owned(), RunFile::clone(job));
        }
    }

    for file in &mut files {
        if let Some((stem, task)) = split_task(&file.run)
            && let Some(job) = job_by_stem.get(stem)
        {
            **file = RunFile {
                srun_task: Some(task),
                rank: file.rank,
                source: std::mem::take(&mut file.source),
                ..job.clone()
            };
        }
    }
}

fn split_task(run: &str) -> Option<(&str, u32)> {
    let (stem, task) = run.rsplit_once(SEPARATORS)?;
    Some((stem, task.parse().ok()?))
}

/// Returns the rest of the first directory that starts with `key`.
fn find_value<'a>(directories: &[&'a str], key: &str) -> Option<&'a str> {
    directories.iter().find_map(|directory| directory.strip_prefix(key))
}

fn rank_suffix(stem: &str) -> Option<u32> {
    if LOW_RANK.is_match(stem) {
        return None;
    }
    RANK.capture(stem)?.parse().ok()
}

/// Returns `true` for a directory such as `err` or `slurm_outputs`.
fn is_stream_directory(name: &str) -> bool {
    let word = name.trim_start_matches("slurm").trim_start_matches("logs").trim_start_matches(['_', '-']);
    is_stream_word(word)
}

fn is_stream_word(word: &str) -> bool {
    STREAM_WORDS.iter().any(|known| known.eq_ignore_ascii_case(word))
}

fn without_stream_words(name: &str) -> String {
    let mut kept = String::new();
    for part in name.split_inclusive(is_boundary) {
        let word = part.trim_end_matches(is_boundary);
        kept += if is_stream_word(word) { part[word.len()..].trim_matches(SEPARATORS) } else { part };
    }
    kept.trim_matches(SEPARATORS).to_owned()
}

fn is_boundary(c: char) -> bool {
    !c.is_alphabetic()
}

/// Returns a name for each of the distinct [`RunFile::run`] paths: its shortest unique suffix of whole components.
pub fn short_names<'a>(runs: &[&'a str]) -> Vec<&'a str> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for end in runs.iter().flat_map(|run| suffixes(run)) {
        *counts.entry(end).or_default() += 1;
    }
    runs.iter()
        .map(|run| suffixes(run).find(|end| counts[end] == 1 && !needs_parent(end)).unwrap_or(run))
        .collect()
}

/// Returns `true` if `name` consists of the last components of the [`RunFile::run`] path `run`.
pub fn has_name(run: &str, name: &str) -> bool {
    suffixes(run).any(|end| end == name)
}

/// Returns the last component of `path`, then the last two, and so on.
pub fn suffixes(path: &str) -> impl Iterator<Item = &str> {
    path.rmatch_indices('/').map(|(slash, _)| &path[slash + 1..]).chain([path])
}

/// Returns `true` if `name` is too generic without its directory, such as `train` or the date of an Airflow run.
fn needs_parent(name: &str) -> bool {
    let is_dag_run = DATE.is_match(name.rsplit("__").next().unwrap_or(name));
    !name.contains('/') && (is_dag_run || COMMON_NAMES.contains(&name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_the_files_of_a_job() {
        for (paths, run, job_id) in [
            ("l/slurm-101.out l/slurm-101.err l/slurm-101.out.gz", "l/101", Some("101")),
            ("l/slurm-7_12.out", "l/7_12", Some("7_12")),
            ("l/out/fit-4711.out l/err/fit-4711.err", "l/fit-4711", Some("4711")),
            ("l/output_4711.txt l/error_4711.txt l/4711err.log", "l/4711", Some("4711")),
            ("l/resnet_50_471100.out", "l/resnet_50_471100", Some("471100")),
            ("l/471100_3-fit.out", "l/471100_3-fit", Some("471100_3")),
            ("l/fit.o4711 l/fit.e4711", "l/fit.4711", Some("4711")),
            ("l/fit.log l/fit.log.1 l/fit_rank3.log", "l/fit", None),
            ("l/a/stdout l/a/error.err l/a/rank0.log l/a/attempt_1/3/stderr.log", "l/a", None),
            (
                "l/dag_id=d/run_id=r/task_id=t/attempt=1.log l/dag_id=d/run_id=r/task_id=u/map_index=2/attempt=3.log",
                "l/d/r",
                None,
            ),
            ("l/d/t/2021-10-09T00:00:00/2.log", "l/d/2021-10-09T00:00:00", None),
        ] {
            for file in paths.split(' ').map(RunFile::new) {
                assert_eq!((file.run.as_str(), file.job_id.as_deref()), (run, job_id), "{file:?}");
            }
        }
    }

    #[test]
    fn joins_the_files_of_tasks_but_not_those_of_an_array() {
        for (names, runs) in [
            ("fit-71.out fit-71-0.out fit-71-1.err", "fit-71 fit-71 fit-71"),
            ("l/slurm-71.out l/fit-71.0.out", "l/71 l/71"),
            ("fit-71-0.out fit-71-1.out", "fit-71-0 fit-71-1"),
            ("fit-71.out fit-71-2.out", "fit-71 fit-71-2"),
        ] {
            let mut files: Vec<_> = names.split(' ').map(RunFile::new).collect();
            join_task_files(files.iter_mut().collect());
            assert_eq!(Vec::from_iter(files.into_iter().map(|file| file.run)).join(" "), runs);
        }
    }

    #[test]
    fn names_are_short_but_distinct() {
        let runs = ["/l/a/101", "/l/b/101", "/l/b/102", "/l/c/nohup", "/l/d/manual__2025-01-01T00:00"];
        assert_eq!(short_names(&runs), ["a/101", "b/101", "102", "c/nohup", "d/manual__2025-01-01T00:00"]);
    }
}
