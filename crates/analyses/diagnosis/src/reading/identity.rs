//! Decides to which run a stream belongs. The answer depends on nothing but its own labels and lines.
//!
//! Its labels give its [`Identity`]: a scheduler's job, or else a file, a pod or a process. That is a run if it is *declared* to be
//! one, or if one of its lines [shows training](shows_training). IDs in lines never create or merge runs.
//!
//! Airflow is the exception, because all its DAG runs share the streams of its scheduler. Each of its [statements](airflow) names its run.
//!
//! If the pod is structured metadata, the entries of each pod are a *substream*, which counts as a stream with [further labels](substream).
//!
//! ```
//! use skald_diagnosis::identity::Identity;
//! use skald_model::Labels;
//!
//! let labels = Labels::from_pairs([("job_name", "fit"), ("namespace", "ml"), ("pod", "fit-x7k2p")]);
//! let identity = Identity::new(&labels, None, &[]).unwrap();
//! assert_eq!((identity.by, identity.run.as_str(), identity.is_declared), ("job_name", "ml/fit", true));
//! ```

use skald_formats::state_report;
use skald_model::{Labels, LabelsRef, MatchOp, Matcher, Selector};
use skald_records::origin::{INSTANCE, Origin, Part};
use skald_records::pattern::Pattern;

use crate::reading::airflow::{self, DAG_FILE, DAG_RUN, Statement};
use crate::reading::paths::{Content, RunFile};

/// The label with the path of a file.
pub const FILENAME: &str = "filename";
/// The labels and fields in which a program names its run.
pub const ID_KEYS: [&str; 3] = ["run_id", "mlflow_run_id", "run_name"];
const WORKLOAD_KEYS: [&str; 2] = ["job_name", "k8s_job_name"];
const JOB_ID: &str = "job_id";
/// Tells apart the workloads that have had one name.
const JOB_UID: &str = "job_uid";
/// The value of the label `stream` for the events of Kubernetes and the exits of containers.
pub const EVENT_STREAM: &str = "events";
/// The labels that together tell other processes apart. The first that a stream has is its name.
///
/// They are a part of [`Identity::run`], so they cannot follow the names of [`Origin`].
const PROCESS_KEYS: [&str; 11] = [
    "dag_id",
    "experiment_id",
    "container",
    "container_name",
    "unit",
    "job",
    "service_name",
    "app",
    "host",
    INSTANCE,
    "service_instance_id",
];
/// The names that people choose are unique only within these too.
const OWNER_KEYS: [&str; 4] = ["team", "owner", "user", "dag_id"];
/// Only the processes of jobs have these labels.
const DECLARING_KEYS: [&str; 4] = ["experiment_id", "rank", "dag_id", "task_id"];
/// The label `job` of the files that a person has named to `skald push`.
const NAMED_FILES: &str = "skald-push";
/// The path of a container's log has one of these.
const CONTAINER_DIRECTORIES: [&str; 2] = ["/var/log/pods/", "/containers/"];

/// A line shows training if it matches both. Each alternative of the first begins with a word, which makes it fast and lets indexes serve it.
pub static TRAINING: [Pattern; 2] = [
    Pattern::new(concat!(
        r#"(?:loss|Loss|LOSS)[\w/]*\\?["']?[ =:]+(?:tensor\(|\\?["'\[(])?-?(?:\d+(?:\.\d+)?(?:[^%\d.]|$)|nan|NaN)"#,
        r#"|poch[ :\[]*\d+(?: ?/ ?\d|\] ?\[| \(\d+/|: +\d+%)|\[rank\d+\]:|:::MLLOG|Materializing \S+ feature views|run_id.*\bstep\\?["']?[=:] ?\d"#,
    )),
    Pattern::new(r"(?i)step|epoch|iter|batch|train|\blr\b|%\||\[ *\d+/ *\d+\]|\[rank|MLLOG|Materializing"),
];
/// Occurs in each name under which a pod can be sent.
pub static POD_NAME: Pattern = Pattern::new("pod|instance");
/// A Deployment names its pods after a hash of their template, in an alphabet without vowels.
static DEPLOYED_POD: Pattern = Pattern::new("-[4-9bcdf]{8,10}-[b-df-hj-np-tv-xz24-9]{5}$");
/// A CronJob names its Jobs after the minutes since 1970, and a Job adds five characters for each pod.
static SCHEDULED_JOB: Pattern = Pattern::new(r"^(.+)-(?:2[6-9]|3\d)\d{6}$");
static POD_OF_JOB: Pattern = Pattern::new("^(.+)-[b-df-hj-np-tv-xz24-9]{5}$");

/// What a stream is a part of.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The label that names it.
    pub by: &'static str,
    /// Its name with its namespace, such as `ml/fit`. A `job_id` or a `job_name` follows a slash even without a namespace, as in `/4711`.
    ///
    /// This is a stored format. Events and the monitor's checkpoint hold it, and the ID of an incident is a hash of it. If it changed,
    /// the monitor would miss the events of a run, and report its failure again.
    pub run: String,
    /// Its name alone, or [`RunFile::run`].
    pub name: String,
    /// What the labels of all its streams satisfy. For files, their paths come in addition.
    pub matchers: Vec<Matcher>,
    /// Whether a scheduler, its labels or the operator's selector say that it is a run.
    pub is_declared: bool,
    /// Whether it is no run, whatever its lines show.
    pub is_service: bool,
}

/// Returns `true` if `line` has a loss with a step, the count of an epoch, the prefix of a rank, or the start of Feast's materialization.
pub fn shows_training(line: &[u8]) -> bool {
    TRAINING.iter().all(|pattern| pattern.is_match_in_bytes(line))
}

/// Returns the CronJob that has started the Job with this `name`.
pub fn cron_job(name: &str) -> Option<&str> {
    SCHEDULED_JOB.capture(name)
}

/// Returns the names of the labels on which the `run` of an [`Identity`] depends.
pub fn label_names() -> impl Iterator<Item = &'static str> {
    let groups: [&[&str]; 6] = [
        &WORKLOAD_KEYS,
        &ID_KEYS,
        &[JOB_ID, JOB_UID, FILENAME],
        Part::Pod.names(),
        &PROCESS_KEYS,
        &OWNER_KEYS,
    ];
    groups.into_iter().flatten().copied().chain(namespace_keys())
}

/// A scheduler's names are unique within these labels.
fn namespace_keys() -> impl Iterator<Item = &'static str> {
    ["__tenant_id__", "cluster"].into_iter().chain(Part::Namespace.names().iter().copied())
}

/// Returns a matcher for each of `labels` within which a scheduler's names are unique.
pub fn namespace_matchers(labels: &Labels) -> Vec<Matcher> {
    namespace_keys().filter_map(|key| Some(Matcher::equal(key, labels.get(key)?))).collect()
}

/// Returns Airflow's statements in the `line` of an entry. The log file of a task has none, because it may be all that Skald gets of Airflow.
pub fn statements(stream: &Labels, metadata: LabelsRef<'_>, line: &[u8]) -> Vec<Statement> {
    let path = stream.get(FILENAME).or(metadata.get(FILENAME));
    if path.is_some_and(|path| !RunFile::new(path).source.task.is_empty()) || is_reports(stream) {
        return Vec::new();
    }
    airflow::statements(&String::from_utf8_lossy(line))
}

/// Returns the labels that `statement` would have as a stored state report. [`Identity::new`] finds its subject in them.
pub fn statement_labels(stream: &Labels, statement: &Statement) -> Labels {
    let own = [(state_report::LABEL, state_report::LABEL_VALUE), (statement.by, &statement.report.id)];
    let scope = namespace_keys().filter_map(|key| Some((key as &str, stream.get(key)?)));
    Labels::from_pairs(scope.chain(own))
}

/// Returns the line filters for the words of `name`, with a leading space. They hold however a line quotes or escapes the name.
pub fn line_filters(name: &str) -> String {
    let words = name.split(|c: char| !c.is_ascii_alphanumeric() && !"_.:+,- ".contains(c));
    Vec::from_iter(words.filter(|word| !word.is_empty()).take(4).map(|word| format!(r#" |= "{word}""#)))
        .concat()
}

/// Returns `true` if `by` names a job of Kubernetes, Slurm or another scheduler.
pub fn is_job(by: &str) -> bool {
    WORKLOAD_KEYS.contains(&by) || by == JOB_ID
}

/// Returns `true` if `by` names a DAG run or a DAG file.
pub fn is_airflow(by: &str) -> bool {
    [DAG_RUN, DAG_FILE].contains(&by)
}

/// Returns the names of the structured metadata that tells substreams apart.
pub fn substream_names() -> impl Iterator<Item = &'static str> {
    let parts = [Part::Namespace, Part::Pod, Part::Container, Part::Node];
    parts.into_iter().flat_map(Part::names).copied().chain([INSTANCE])
}

/// Returns the labels of the substream of an entry. They are those of its `stream`, unless only its `metadata` names a pod.
pub fn substream(stream: &Labels, metadata: LabelsRef<'_>) -> Labels {
    if has_pod(stream) || Origin::new(LabelsRef::EMPTY, metadata).get(Part::Pod).is_none() {
        return stream.clone();
    }
    let pairs = substream_names().filter_map(|name| Some((name, metadata.get(name)?)));
    Labels::from_pairs(pairs.map(|(name, value)| (name as &str, value)).chain(stream.iter()))
}

/// Returns the origin of a stream or substream.
pub fn origin(labels: &Labels) -> Origin<'_> {
    Origin::new(labels.as_ref(), LabelsRef::EMPTY)
}

/// Returns `true` if `labels` name a pod.
pub fn has_pod(labels: &Labels) -> bool {
    origin(labels).get(Part::Pod).is_some()
}

/// Returns `true` if `by` names what may execute several trials, as opposed to a job or a file.
pub fn is_process(by: &str) -> bool {
    Part::Pod.names().contains(&by) || PROCESS_KEYS.contains(&by)
}

/// Returns `true` for the labels of state reports.
pub fn is_reports(labels: &Labels) -> bool {
    labels.get(state_report::LABEL) == Some(state_report::LABEL_VALUE)
}

/// Returns `true` for the labels of Kubernetes' events.
pub fn is_events(labels: &Labels) -> bool {
    labels.get(state_report::LABEL) == Some(EVENT_STREAM)
}

/// Identifies the log file of a stream. A container's file is ignored, because the pod's labels already identify it.
pub fn run_file(labels: &Labels) -> Option<RunFile> {
    let path = labels.get(FILENAME)?;
    // Some loggers set `filename` to the name of the source file that logged the line.
    let is_source_code = !path.contains('/') && Content::from_path(path) != Content::Log;
    let is_container = CONTAINER_DIRECTORIES.iter().any(|directory| path.contains(directory));
    if is_source_code || is_container {
        return None;
    }

    let file = RunFile::new(path);
    (file.is_scheduled || !has_pod(labels)).then_some(file)
}

impl Identity {
    /// Identifies the stream with these `labels`, whose [`run_file`] is `file`. `selectors` are the tenant's `run_selectors`. Returns `None`
    /// for what cannot be a run, such as a script that was pushed along with logs.
    pub fn new(labels: &Labels, file: Option<&RunFile>, selectors: &[Selector]) -> Option<Self> {
        let find = |keys: &[&'static str]| keys.iter().copied().find(|key| labels.get(key).is_some());
        // A model server may have the labels of the run that has made its model.
        let is_deployed = origin(labels).get(Part::Pod).is_some_and(|pod| DEPLOYED_POD.is_match(pod));

        if let Some(by) = find(&[DAG_RUN, DAG_FILE])
            && is_reports(labels)
        {
            return Some(Self::for_subject(labels, by));
        }
        if let Some(by) = find(&WORKLOAD_KEYS) {
            let mut identity = Self::for_label(labels, by, &[]);
            // The UID comes first, because a run is found by the end of its path.
            if let Some(uid) = labels.get(JOB_UID) {
                identity.run = format!("{uid}/{}", identity.run.trim_start_matches('/'));
                identity.matchers.push(Matcher::equal(JOB_UID, uid));
            }
            return Some(identity);
        }
        // In Airflow, a job is one task of a run.
        let job = if labels.get("dag_id").is_none() { find(&[JOB_ID]) } else { None };
        if let Some(by) = job.or(find(&ID_KEYS)).or(find(&[JOB_ID]))
            && !is_deployed
        {
            let is_number = labels.get(by)?.bytes().all(|byte| byte.is_ascii_digit() || byte == b'_');
            return Some(match by {
                JOB_ID if is_number => Self::for_label(labels, by, &[]),
                "run_name" => Self::for_label(labels, by, &[&OWNER_KEYS[..], &["service_name"]].concat()),
                _ => Self::for_label(labels, by, &OWNER_KEYS),
            });
        }

        // The events of a Job or a Deployment are not those of a process.
        let is_about_workload = is_events(labels) && !has_pod(labels);
        let is_selected =
            !is_about_workload && selectors.iter().any(|selector| selector.matches(labels.as_ref()));
        let is_declared =
            !is_deployed && (is_selected || is_reports(labels) || find(&DECLARING_KEYS).is_some());
        if let Some(file) = file {
            let is_named = labels.get("job") == Some(NAMED_FILES);
            return Some(Self {
                is_declared: is_declared || is_named || file.is_scheduled,
                ..Self::for_file(labels, file)?
            });
        }

        let identity = match origin(labels).source(Part::Pod) {
            Some(source) if source.name == INSTANCE => Self::for_instance(labels)?,
            Some(source) => Self::for_label(labels, source.name, &[]),
            None => Self::for_label(labels, find(&PROCESS_KEYS)?, &[&OWNER_KEYS[..], &PROCESS_KEYS].concat()),
        };
        let identity = Self { is_declared, is_service: is_deployed && !is_selected, ..identity };
        Some(identity.to_scheduled_job().unwrap_or(identity))
    }

    /// Identifies the subject of a `statement` in this `stream`.
    pub fn for_statement(stream: &Labels, statement: &Statement) -> Self {
        Self::for_subject(&statement_labels(stream, statement), statement.by)
    }

    /// No stored stream has the label `by`, so it gets no matcher.
    fn for_subject(labels: &Labels, by: &'static str) -> Self {
        let mut identity = Self::for_label(labels, by, &[]);
        identity.matchers.remove(0);
        identity
    }

    /// Returns the Job that a CronJob has started, if this is one of its pods. Agents that know no Jobs send only the name of the pod.
    fn to_scheduled_job(&self) -> Option<Self> {
        let job = POD_OF_JOB.capture(&self.name).filter(|job| cron_job(job).is_some())?;
        let run = self.run.strip_suffix(&self.name[job.len()..])?;
        let pods = format!("{}-[a-z0-9]{{5}}", job.replace('.', r"\."));
        // The matcher for `instance` is a regular expression with the namespace and the container.
        let pattern = match self.by {
            INSTANCE => self.matchers[0].value.replace(&regex::escape(&self.name), &pods),
            _ => pods,
        };

        let mut identity =
            Self { run: run.to_owned(), name: job.to_owned(), is_declared: true, ..self.clone() };
        identity.matchers[0] = Matcher::new(self.by, MatchOp::Match, &pattern).ok()?;
        Some(identity)
    }

    /// Identifies the pod in `namespace/pod:container`.
    fn for_instance(labels: &Labels) -> Option<Self> {
        let (path, container) = labels.get(INSTANCE)?.split_once(':')?;
        let mut identity = Self::for_label(labels, INSTANCE, &[]);
        identity.run.truncate(identity.run.len() - container.len() - 1);
        origin(labels).get(Part::Pod)?.clone_into(&mut identity.name);
        identity.matchers[0] = Matcher::new(INSTANCE, MatchOp::Match, &(regex::escape(path) + ":.*")).ok()?;
        Some(identity)
    }

    fn for_file(labels: &Labels, file: &RunFile) -> Option<Self> {
        // The files of a scheduler or of ranks may come from several hosts.
        let is_local = !file.is_scheduled && file.rank.is_none() && labels.get("rank").is_none();
        let scope = namespace_keys().chain(["team", "owner", "user"]).chain(is_local.then_some("host"));
        let pairs: Vec<_> = scope.filter_map(|key| Some((key, labels.get(key)?))).collect();

        file.is_log().then(|| Self {
            by: FILENAME,
            run: Vec::from_iter(pairs.iter().map(|(_, value)| *value).chain([file.run.as_str()])).join("/"),
            name: file.run.clone(),
            matchers: pairs.into_iter().map(|(key, value)| Matcher::equal(key, value)).collect(),
            is_declared: file.is_scheduled,
            is_service: false,
        })
    }

    /// The value of `by` is unique within its namespace and the values of `scope`.
    fn for_label(labels: &Labels, by: &'static str, scope: &[&'static str]) -> Self {
        let value = labels.get(by).unwrap_or_default();
        let qualifiers = namespace_keys().chain(scope.iter().copied()).filter(|key| *key != by);
        let pairs: Vec<_> = qualifiers.filter_map(|key| Some((key, labels.get(key)?))).collect();
        let path = Vec::from_iter(pairs.iter().map(|(_, value)| *value)).join("/");

        let has_slash = !path.is_empty() || [JOB_ID, WORKLOAD_KEYS[0]].contains(&by);
        Self {
            by,
            run: if has_slash { format!("{path}/{value}") } else { value.to_owned() },
            name: match labels.get("dag_id") {
                _ if by == JOB_ID => {
                    ID_KEYS.iter().find_map(|key| labels.get(key)).unwrap_or(value).to_owned()
                }
                Some(dag) if ID_KEYS.contains(&by) => format!("{dag}/{value}"),
                _ => value.to_owned(),
            },
            matchers: [(by, value)]
                .into_iter()
                .chain(pairs)
                .map(|(key, value)| Matcher::equal(key, value))
                .collect(),
            is_declared: true,
            is_service: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifies_streams() {
        for (labels, expected) in [
            ("job_id=7 user=ada", "/7 true"),
            ("job_id=7 run_name=baseline", "/7 true"),
            ("job_name=fit", "/fit true"),
            ("job_name=fit job_uid=9f2c namespace=a", "9f2c/a/fit true"),
            ("k8s_job_name=fit", "fit true"),
            ("run_id=9f2c", "9f2c true"),
            ("job_id=fit user=ada", "ada/fit true"),
            ("namespace=a run_name=baseline service_name=bert", "a/bert/baseline true"),
            ("experiment_id=1 namespace=a pod=sweep-0", "a/sweep-0 true"),
            ("namespace=a pod=ranker-5c8d7f6b9-q9zt4 run_id=9f2c", "a/ranker-5c8d7f6b9-q9zt4 false"),
            ("namespace=a pod=feast-29984123-t8c5d", "a/feast-29984123 true"),
            ("instance=ml/feast-29984123-t8c5d:main job=pods", "ml/feast-29984123 true"),
            ("namespace=a pod=web-20270104-t8c5d", "a/web-20270104-t8c5d false"),
            ("instance=ml/bert-0:train job=pods", "ml/bert-0 false"),
            ("app=a host=h job=j node_name=n", "a/h/j false"),
            ("filename=/a/481516_2_log.err", "/a/481516 true"),
            ("filename=/var/log/web.log", "/var/log/web false"),
            ("filename=/var/log/web.log job=files", "/var/log/web false"),
        ] {
            let labels = Labels::from_pairs(labels.split(' ').map(|pair| pair.split_once('=').unwrap()));
            let identity = Identity::new(&labels, run_file(&labels).as_ref(), &[]).unwrap();
            assert_eq!(format!("{} {}", identity.run, identity.is_declared), expected);
        }
    }

    #[test]
    fn every_name_of_a_pod_is_searched_for() {
        assert!(Part::Pod.names().iter().chain([&INSTANCE]).all(|name| POD_NAME.is_match(name)));
    }

    #[test]
    fn tells_training_from_services() {
        for line in [
            "step 3 loss 0.5",
            "{'loss': 1.2, 'epoch': 0.1}",
            "Epoch 3/10",
            r#"{"log":"{\"step\":1,\"loss\":2}"}"#,
        ] {
            assert!(shows_training(line.as_bytes()), "{line}");
        }
        for line in [
            "batch 7: packet loss 0.5%",
            "stop_loss=0.5",
            "leader epoch 7",
            "Step 1/5 : FROM base",
            "run_id=9f2c ok",
        ] {
            assert!(!shows_training(line.as_bytes()), "{line}");
        }
    }
}
