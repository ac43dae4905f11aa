//! Which run a command belongs to, and as which rank, according to Slurm, Kubernetes, torchrun and MPI.
//!
//! The outermost of them names the run, and the innermost gives the rank.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Debug;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use skald_formats::state_report::{State, StateReport};
use skald_model::time::SECOND;
use skald_model::{Labels, Timestamp};
use skald_runtime::{Clock as _, SystemClock, env_var};
use xxhash_rust::xxh3::xxh3_64;

/// Gives a command the `command_id` of the one around it. With the prefix `SKALD_`, a server would take it for a setting.
pub(super) const PARENT_VARIABLE: &str = "_SKALD_COMMAND_ID";
/// The variables of a rank and of the number of ranks, innermost launcher first.
const RANK_VARIABLES: [[&str; 2]; 6] = [
    ["RANK", "WORLD_SIZE"],
    ["OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"],
    ["PMI_RANK", "PMI_SIZE"],
    ["SLURM_PROCID", "SLURM_NTASKS"],
    ["PET_NODE_RANK", "PET_NNODES"],
    ["JOB_COMPLETION_INDEX", "JOB_COMPLETIONS"],
];
/// The programs and modules that start ranks of their own, whose lines must not all get the launcher's rank.
const LAUNCHERS: [&str; 8] = [
    "torchrun",
    "torch.distributed.run",
    "torch.distributed.launch",
    "accelerate",
    "deepspeed",
    "srun",
    "mpirun",
    "mpiexec",
];
/// Parts of the names of variables that launchers and shells change from one start of a command to the next.
const TRANSIENT_VARIABLES: [&str; 11] = [
    PARENT_VARIABLE,
    "SLURM",
    "PMI",
    "OMPI_",
    "TORCHELASTIC",
    "MASTER_",
    "WORLD_SIZE",
    "_DEVICE",
    "HOSTNAME",
    "OLDPWD",
    "SHLVL",
];
/// What Kubeflow puts between the name of a job and the index of its pod.
const POD_ROLES: [&str; 4] = ["-master", "-worker", "-chief", "-launcher"];
const NAMESPACE_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/namespace";

/// What is known about a job when it starts.
pub(super) struct Identity {
    /// `job_id`, and what tells the processes of one run apart.
    pub(super) labels: Labels,
    /// The first report, as if the command were the whole run.
    pub(super) report: StateReport,
    /// A hash of the command line, the directory and the job, which tells the commands of one run apart without showing their arguments.
    pub(super) command_hash: u32,
    /// A hash that also covers the [settings](Environment::settings). A retry has that of the command that failed.
    pub(super) retry_hash: u32,
    /// The ID of the job, or of the Slurm array whose task the job is.
    pub(super) submission: String,
    /// The step of a Slurm job, which all ranks of one `srun` share, or 0.
    pub(super) step: u32,
    /// The ID of this process.
    pub(super) process: u32,
    /// The `command_id` of the command that has started this one, or empty.
    pub(super) parent: String,
    /// Whether a scheduler or a launcher has named the run, which may then have other commands and other reports.
    pub(super) is_nested: bool,
    pub(super) start: Timestamp,
}

/// Where a command is started.
struct Environment {
    variables: BTreeMap<String, String>,
    host: String,
    directory: PathBuf,
    namespace: Option<String>,
    /// Whether a person has started it, whose pod then runs many unrelated commands.
    is_interactive: bool,
}

impl Identity {
    pub(super) fn for_process(command: &[OsString]) -> Self {
        let environment = Environment {
            variables: BTreeMap::from_iter(skald_runtime::environment()),
            host: skald_runtime::host_name(),
            directory: std::env::current_dir().unwrap_or_default(),
            namespace: env_var("POD_NAMESPACE").or_else(|| std::fs::read_to_string(NAMESPACE_FILE).ok()),
            is_interactive: std::io::stdin().is_terminal()
                || ["JPY_PARENT_PID", "SSH_CONNECTION", "TERM_PROGRAM"]
                    .into_iter()
                    .any(|name| env_var(name).is_some()),
        };
        Self::new(command, &environment, SystemClock.now())
    }

    fn new(command: &[OsString], environment: &Environment, start: Timestamp) -> Self {
        let outer_run = environment.run();
        let is_nested = outer_run.is_some();
        let id = outer_run.unwrap_or_else(|| new_id(start));
        let rank = environment.rank();
        let is_launcher = command.iter().any(|word| LAUNCHERS.contains(&file_name(Path::new(word)).as_str()));

        let mut labels = vec![("job_id", id.as_str())];
        labels.extend(environment.namespace.as_ref().map(|namespace| ("namespace", namespace.trim())));
        if let Some(rank) = &rank {
            labels.extend([
                (if is_launcher { "task" } else { "rank" }, rank.as_str()),
                ("host", &environment.host),
            ]);
        }
        let labels = Labels::from_pairs(labels);

        let number = |name| environment.get(name).and_then(|text| text.parse().ok()).unwrap_or(0);
        let report = StateReport {
            id,
            platform: "skald push".to_owned(),
            state: State::Running,
            name: environment
                .get("SLURM_JOB_NAME")
                .filter(|name| name != "skald")
                .unwrap_or_else(|| name(command)),
            owner: ["USER", "LOGNAME", "SLURM_JOB_USER"]
                .into_iter()
                .find_map(|name| environment.get(name))
                .unwrap_or_default(),
            account: environment.get("SLURM_JOB_ACCOUNT").unwrap_or_default(),
            nodes: environment.get("SLURMD_NODENAME").unwrap_or_else(|| environment.host.clone()),
            start_second: Some(start.div_euclid(SECOND)),
            attempt: number("SLURM_RESTART_COUNT"),
            ..StateReport::default()
        };
        let command_hash = hash(&(command, &environment.directory, is_nested.then_some(&report.id)));
        let retry_hash = hash(&(command_hash, environment.settings()));
        let submission = environment.get("SLURM_ARRAY_JOB_ID").unwrap_or(report.id.clone());
        Self {
            labels,
            report,
            command_hash,
            retry_hash,
            submission,
            step: number("SLURM_STEP_ID"),
            process: std::process::id(),
            parent: environment.get(PARENT_VARIABLE).unwrap_or_default(),
            is_nested,
            start,
        }
    }
}

impl Environment {
    fn get(&self, name: &str) -> Option<String> {
        self.variables.get(name).filter(|value| !value.is_empty()).cloned()
    }

    /// Returns the variables by which a script can make one command line do different work, such as `SEED`.
    fn settings(&self) -> Vec<(&String, &String)> {
        // The pod that replaces another has other variables, and runs the same work.
        if self.kubernetes_job().is_some() {
            return Vec::new();
        }
        let is_transient = |name: &str| TRANSIENT_VARIABLES.iter().any(|part| name.contains(part));
        self.variables.iter().filter(|(name, _)| !is_transient(name)).collect()
    }

    fn run(&self) -> Option<String> {
        slurm_job(&|name| self.get(name))
            .or_else(|| self.kubernetes_job())
            .or_else(|| self.torchrun_launch())
            .or_else(|| self.pod())
    }

    /// Returns the `fit` of the pod `fit-3` of an indexed Job, or of Kubeflow's `fit-worker-3`.
    fn kubernetes_job(&self) -> Option<String> {
        let pod = self.pod()?;
        if let Some(index) = self.get("JOB_COMPLETION_INDEX") {
            let pod = format!("{pod}-");
            return Some(pod.rsplit_once(&format!("-{index}-"))?.0.to_owned());
        }

        self.rank()?;
        let (name, index) = pod.rsplit_once('-')?;
        index.parse::<u32>().ok()?;
        Some(POD_ROLES.iter().find_map(|role| name.strip_suffix(role)).unwrap_or(name).to_owned())
    }

    fn pod(&self) -> Option<String> {
        self.get("KUBERNETES_SERVICE_HOST")?;
        (!self.is_interactive).then(|| self.get("HOSTNAME").unwrap_or_else(|| self.host.clone()))
    }

    fn torchrun_launch(&self) -> Option<String> {
        let rendezvous = self.get("TORCHELASTIC_RUN_ID")?;
        if rendezvous != "none" {
            return Some(rendezvous);
        }

        // On one node, the directory that torchrun creates for a launch can stand in. Several share only an address.
        let error_file = self.get("TORCHELASTIC_ERROR_FILE").unwrap_or_default();
        match error_file.split('/').find_map(|directory| directory.strip_prefix("none_")) {
            Some(launch) if self.get("GROUP_WORLD_SIZE").is_none_or(|nodes| nodes == "1") => {
                Some(format!("torchrun-{launch}"))
            }
            _ => Some(format!("torchrun-{}-{}", self.get("MASTER_ADDR")?, self.get("MASTER_PORT")?)),
        }
    }

    /// Returns `None` if the command is the only process of its run.
    fn rank(&self) -> Option<String> {
        let [variable, size] = RANK_VARIABLES.into_iter().find(|[rank, _]| self.get(rank).is_some())?;
        // A batch script is task 0, and may start all the others.
        let is_batch_script = variable == "SLURM_PROCID"
            && self.get("SLURM_TASK_PID").is_some()
            && self.get("SLURM_STEP_ID").is_none();
        if is_batch_script || self.get(size).is_some_and(|size| size == "1") {
            None
        } else {
            self.get(variable)
        }
    }
}

pub(super) fn slurm_job(lookup: &dyn Fn(&str) -> Option<String>) -> Option<String> {
    match lookup("SLURM_ARRAY_JOB_ID").zip(lookup("SLURM_ARRAY_TASK_ID")) {
        Some((array, task)) => Some(format!("{array}_{task}")),
        None => lookup("SLURM_JOB_ID"),
    }
}

fn hash(value: &impl Debug) -> u32 {
    xxh3_64(format!("{value:?}").as_bytes()) as u32
}

/// Returns an ID such as `20260314-091500-7f3a`, from the local time.
fn new_id(now: Timestamp) -> String {
    let now = chrono::DateTime::from_timestamp_nanos(now).with_timezone(&chrono::Local);
    format!("{}-{:04x}", now.format("%Y%m%d-%H%M%S"), skald_runtime::random() as u16)
}

/// Returns the file name of the script, or else of the program. The other arguments may be secret.
fn name(command: &[OsString]) -> String {
    let mut paths = command.iter().map(Path::new);
    paths.clone().find(|path| is_script(path)).or(paths.next()).map_or_default(file_name)
}

fn is_script(path: &Path) -> bool {
    let is_word = !path.to_string_lossy().contains([' ', '=']);
    is_word && path.extension().is_some_and(|extension| extension == "py" || extension == "sh")
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `variables` are pairs such as `A=1 B=2`.
    fn environment(variables: &str, directory: &str) -> Environment {
        let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        Environment {
            variables: pairs.map(|(name, value)| (name.into(), value.into())).collect(),
            host: "h".into(),
            directory: directory.into(),
            namespace: None,
            is_interactive: false,
        }
    }

    #[test]
    fn outermost_launcher_names_the_run_and_innermost_the_rank() {
        let slurm = "SLURM_JOB_ID=7 SLURM_TASK_PID=9 SLURM_NTASKS=2";
        let pod = "KUBERNETES_SERVICE_HOST=k";
        let torchrun =
            "TORCHELASTIC_RUN_ID=none TORCHELASTIC_ERROR_FILE=/t/none_ab/attempt_0/3/error.json RANK=3";
        for (program, variables, expected) in [
            ("python", format!("{slurm} SLURM_STEP_ID=0 SLURM_PROCID=1"), "job_id=7 rank=1"),
            ("torchrun", format!("{slurm} SLURM_STEP_ID=0 SLURM_PROCID=1"), "job_id=7 task=1"),
            ("python", format!("{slurm} SLURM_PROCID=0"), "job_id=7"),
            ("python", format!("{slurm} SLURM_ARRAY_JOB_ID=5 SLURM_ARRAY_TASK_ID=2"), "job_id=5_2"),
            ("python", format!("{slurm} SLURM_PROCID=0 {torchrun}"), "job_id=7 rank=3"),
            ("python", torchrun.to_owned(), "job_id=torchrun-ab rank=3"),
            ("python", format!("{pod} HOSTNAME=fit-x7k2p"), "job_id=fit-x7k2p"),
            ("python", format!("{pod} HOSTNAME=fit-1-1 JOB_COMPLETION_INDEX=1"), "job_id=fit-1 rank=1"),
            ("python", format!("{pod} HOSTNAME=fit-worker-0 RANK=1"), "job_id=fit rank=1"),
        ] {
            let labels = Identity::new(&[program.into()], &environment(&variables, "/"), 0).labels;
            let pairs = labels
                .iter()
                .filter(|(name, _)| *name != "host")
                .map(|(name, value)| format!("{name}={value}"));
            assert_eq!(Vec::from_iter(pairs).join(" "), expected, "{variables}");
        }
    }

    #[test]
    fn commands_are_the_same_only_with_the_same_arguments_and_directory() {
        let hash = |words: &[&str], directory, start| {
            let words = Vec::from_iter(words.iter().map(OsString::from));
            Identity::new(&words, &environment("", directory), start).command_hash
        };

        let fit = hash(&["python", "-m", "fit"], "/a", 0);
        assert_eq!(fit, hash(&["python", "-m", "fit"], "/a", SECOND));
        assert_ne!(fit, hash(&["python", "-m", "fit"], "/b", 0));
        assert_ne!(fit, hash(&["python", "-m", "test"], "/a", 0));
        assert_ne!(fit, hash(&["python", "-mfit"], "/a", 0));
    }

    #[test]
    fn tasks_of_an_array_are_one_submission_and_do_not_retry_each_other() {
        let [first, second] = [0, 1].map(|task| {
            Identity::new(
                &[],
                &environment(&format!("SLURM_ARRAY_JOB_ID=5 SLURM_ARRAY_TASK_ID={task}"), "/"),
                0,
            )
        });
        assert_eq!([first.submission, second.submission], ["5", "5"]);
        assert_ne!(first.retry_hash, second.retry_hash);
    }

    #[test]
    fn retry_has_the_same_settings_but_may_be_launched_elsewhere() {
        let pod = "KUBERNETES_SERVICE_HOST=k HOSTNAME=fit-3 JOB_COMPLETION_INDEX=3";
        for (first, second, is_retry) in [
            ("SEED=1", "SEED=2", false),
            ("LORA_RANK=8", "LORA_RANK=16", false),
            ("BATCH_SIZE=8", "", false),
            ("SLURM_STEP_ID=0 CUDA_VISIBLE_DEVICES=0", "SLURM_STEP_ID=1 CUDA_VISIBLE_DEVICES=1", true),
            ("TORCHELASTIC_RESTART_COUNT=0 WORLD_SIZE=8", "TORCHELASTIC_RESTART_COUNT=1 WORLD_SIZE=4", true),
            (&format!("{pod} POD_NAME=fit-3-a"), &format!("{pod} POD_NAME=fit-3-b"), true),
        ] {
            let [one, other] = [first, second].map(|text| Identity::new(&[], &environment(text, "/"), 0));
            assert_eq!(one.retry_hash == other.retry_hash, is_retry, "{first}");
            // The ranks of one launch have different variables, too.
            assert_eq!(one.command_hash, other.command_hash);
        }
    }
}
