//! Reads what Airflow 2 and 3 say on their standard output about DAG runs and DAG files, as [state reports](StateReport).
//!
//! A *statement* is such a report with its *subject*: the DAG run or the DAG file. [`Workflow`](crate::Workflow) folds those of one subject.
//!
//! ```
//! use skald_diagnosis::airflow;
//! use skald_formats::state_report::State;
//!
//! let line = "[2027-01-04T15:24:55.854+0000] {scheduler_job_runner.py:1681} INFO - Run manual__1 of nightly has timed-out";
//! let [statement] = &airflow::statements(line)[..] else { panic!() };
//! assert_eq!((statement.report.id.as_str(), statement.report.state), ("nightly/manual__1", State::Failed));
//! ```

use std::sync::LazyLock;
use std::time::Duration;

use skald_formats::state_report::{State, StateReport};
use skald_model::LabelsRef;
use skald_records::envelope::{Contents, Fields, split_string};
use skald_records::pattern::Pattern;
use skald_records::rows::without_colors;

/// The name of the platform, and the key of its page in [`Run::links`](crate::Run::links).
pub const AIRFLOW: &str = "Airflow";
/// The [`Run::by`](crate::Run::by) of a DAG run, whose ID is `DAG/RUN_ID`.
pub const DAG_RUN: &str = "dag_run";
/// That of a DAG file that does not import. Its ID is the name of the file.
pub const DAG_FILE: &str = "dag_file";
/// Airflow says at least this often whether a DAG file imports.
pub const MAX_PARSE_INTERVAL: Duration = Duration::from_mins(10);
/// The reason of a DAG run that has exceeded the setting of that name.
pub(crate) const RUN_TIMEOUT: &str = "dagrun_timeout";
/// Bounds the time range that one line can have read.
const MAX_DURATION: Duration = Duration::from_hours(28 * 24);
/// Airflow allows 250 characters in each of its IDs.
const MAX_ID_BYTES: usize = 2000;

/// Matches the lines that end a DAG run. Each alternative of these patterns begins with a literal, which lets indexes serve it.
pub const VERDICTS: &str = "DagRun Finished: | has timed-out";
/// Matches the lines that are searched for statements about DAG runs.
pub const RUN_LINES: &str = concat!(
    "DagRun Finished: | has timed-out|TaskInstance Finished: |Sending TaskInstanceKey|event with state queued|with pod name ",
    "|Discarding executor event|Detected zombie job|Filling up the DagBag.*try_number|Task failed with exception",
);
/// Matches those about DAG files that do not import.
pub const IMPORT_ERRORS: &str = r"Failed to import: |\.(?:py|zip)  .* [1-9]\d* +\d+\.\d\ds +\d{4}-";
/// Matches those that may say why a try has failed, but name only its pod or its UUID. See [`add_detail`].
pub const DETAILS: &str = r#"with pod name |exit_code|fatal reason|reason=OOMKilled|reason=Evicted|be running anymore|"state":"waiting".*"message""#;

static SEARCHED: LazyLock<Pattern> =
    LazyLock::new(|| Pattern::new(format!("{RUN_LINES}|{IMPORT_ERRORS}").leak()));
/// The loggers with which Airflow repeats what a task or its pod has printed.
static RELAYED: Pattern = Pattern::new(r#"[\["]task\.std(?:out|err)|\{(?:subprocess|pod_manager)\.py"#);
/// Only a header may precede a statement. A line that quotes one, such as a request with it as its user agent, says nothing.
static OWN_WORDS: Pattern = Pattern::new(concat!(
    r#"^(?:[^"']{0,200}[\]}:|-] +)?(?:DagRun Finished|TaskInstance Finished|Run .* has timed-out|Sending TaskInstanceKey|Received executor event"#,
    r"|Discarding executor event|Creating kubernetes pod|Detected zombie job|Failed to import: |(?:[\w.-]+ +)?\S+\.(?:py|zip)  )",
));
/// Any program may write these sentences, so they count only beside a sign of Airflow: its logger, its run IDs or its folder.
static COMMON_WORDS: Pattern = Pattern::new(" has timed-out|Failed to import: ");
static SIGNS: Pattern = Pattern::new(r"airflow\.|scheduler_job|dagbag|Run [a-z_]+__\d|/dags/");
static TIMED_OUT: Pattern = Pattern::new(r"\bRun (.+ of [\w.-]+) has timed-out");
/// A row of the table "DAG File Processing Stats": the path, and later the number of errors before the duration and the time of the last parse.
static FILE_ROW: Pattern = Pattern::new(r"\S+\.(?:py|zip)  .* (\d+) +\d+\.\d\ds +\d{4}-\d\d-\d\dT");
static PATH: Pattern = Pattern::new(r"\S+\.(?:py|zip)\b");
static POD: Pattern = Pattern::new(r"with pod name ([a-z0-9.-]{1,253}),");
static UUID: Pattern = Pattern::new(r"(?:ti_id=|task instance )([0-9a-f-]{36})\b");
static EXIT_CODE: Pattern = Pattern::new(r#"\bexit_code(?:=|": ?|: )(?:<Negsignal\.\w+: )?(-?\d{1,3})\b"#);
static POD_REASON: Pattern =
    Pattern::new(r"(?:fatal reason|container_reason:) (\w+)|\breason=(OOMKilled|Evicted)\b");

/// What one line says about a DAG run, one of its tasks, or a DAG file.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Statement {
    /// [`DAG_RUN`] or [`DAG_FILE`].
    pub by: &'static str,
    /// Its `id` is the subject, its `part` the task, and its `name` the path of a DAG file.
    pub report: StateReport,
    /// Whether it is the scheduler's result. An exception or a lost process is none, because a retry may follow.
    pub is_result: bool,
    /// How long the try or the run has taken.
    pub(crate) duration: Duration,
    /// Whether the line has the fields of Airflow 2.
    pub(crate) is_airflow_2: bool,
    /// The UUID of the try in Airflow 3, or empty.
    pub uuid: String,
    /// The pod that KubernetesExecutor has made for the try, or empty.
    pub pod: String,
}

/// Returns `true` if `text` may have a line that makes a DAG run or an import error known. It is much faster than [`statements`].
pub fn may_announce(text: &[u8]) -> bool {
    SEARCHED.is_match_in_bytes(text)
}

/// Returns the statements in a stored `line`, in any of Airflow's formats. It has several only if an agent has joined lines.
pub fn statements(line: &str) -> Vec<Statement> {
    let mut statements = Vec::new();
    for row in without_colors(line).lines() {
        let Contents { message, fields, .. } = Contents::new(row, LabelsRef::EMPTY);
        if let Some(statement) = from_task(&message, &fields) {
            statements.push(statement);
        } else if !RELAYED.is_match(row) {
            let is_own = |text: &&str| {
                OWN_WORDS.is_match(text) && (!COMMON_WORDS.is_match(text) || SIGNS.is_match(row))
            };
            let texts = message.lines().filter(is_own);
            statements.extend(texts.filter_map(|text| from_scheduler(text).or_else(|| about_file(text))));
        }
    }
    statements.retain(|statement| statement.report.id.len() + statement.report.part.len() <= MAX_ID_BYTES);
    statements
}

/// Adds the pod, the exit code and the pod's reason to a try, from a `line` that has its UUID or its pod.
pub fn add_detail(statement: &mut Statement, line: &str) {
    let report = &mut statement.report;
    if let Ok(pod) = StateReport::parse(line.as_bytes()) {
        if pod.state != State::Succeeded {
            report.reason = pod.reason;
            report.message = pod.message;
            report.exit_code = pod.exit_code;
        }
        return;
    }

    if let Some(pod) = POD.capture(line) {
        pod.clone_into(&mut statement.pod);
    }
    if line.contains("be running anymore") {
        "stopped".clone_into(&mut report.reason);
        "its state was changed from outside, as when a person marks it as failed"
            .clone_into(&mut report.message);
    }
    if !report.message.is_empty() {
        return;
    }

    // Python gives a signal as a negative code.
    if let Some(code) =
        EXIT_CODE.capture(line).and_then(|code| code.parse::<i32>().ok()).filter(|code| *code != 0)
    {
        report.exit_code = Some(if code < 0 { 128 - code } else { code });
    }
    if let Some(reason) = POD_REASON.capture(line).filter(|reason| *reason != "None") {
        reason.clone_into(&mut report.reason);
    }
}

/// From Airflow 3 on, the records of a task have its IDs as fields.
fn from_task(message: &str, fields: &Fields) -> Option<Statement> {
    let index = fields.get("map_index").unwrap_or("-1");
    let state =
        if message.starts_with("Task failed with exception") { State::Failed } else { State::Running };
    let run = Statement::for_run(fields.get("dag_id")?, fields.get("run_id")?, state);
    let statement = run.with_task(fields.get("task_id")?, index, fields.get("try_number")?)?;
    Some(Statement { uuid: fields.get("ti_id").unwrap_or_default().to_owned(), ..statement })
}

fn from_scheduler(text: &str) -> Option<Statement> {
    let mut statement = if let Some((_, rest)) = text.split_once("DagRun Finished: dag_id=") {
        let (dag, rest) = rest.split_once(", ")?;
        let (run, rest) = split_run_id(rest)?;
        let state = if value(rest, " state=")? == "failed" { State::Failed } else { State::Succeeded };
        Statement::for_run(dag, run, state).with_result(rest)
    } else if let Some((_, rest)) = text.split_once("TaskInstance Finished: dag_id=") {
        finished_task(rest)?
    } else if let Some((run, dag)) = TIMED_OUT.capture(text).and_then(|ids| ids.rsplit_once(" of ")) {
        let mut statement = Statement::for_run(dag, run, State::Failed).with_result("");
        RUN_TIMEOUT.clone_into(&mut statement.report.reason);
        statement
    } else {
        mentioned_task(text)?
    };

    statement.is_airflow_2 = text.contains(", execution_date=") || text.contains(", job_id=");
    UUID.capture(text).unwrap_or_default().clone_into(&mut statement.uuid);
    POD.capture(text).unwrap_or_default().clone_into(&mut statement.pod);
    Some(statement)
}

/// Reads `DAG, task_id=…, run_id=…, map_index=…, …`.
fn finished_task(text: &str) -> Option<Statement> {
    let (dag, rest) = text.split_once(", task_id=")?;
    let (task, rest) = rest.split_once(',')?;
    let (run, rest) = split_run_id(rest)?;

    let word = value(rest, " state=")?;
    let (state, reason) = match word {
        "success" => (State::Succeeded, ""),
        "failed" => (State::Failed, ""),
        "up_for_retry" => (State::Retrying, ""),
        "skipped" | "upstream_failed" | "removed" | "restarting" => (State::Cancelled, word),
        // The process has ended without a word. The scheduler decides later whether to try again.
        "queued" | "running" if value(rest, " executor_state=") == Some("failed") => (State::Failed, ""),
        "running" => (State::Running, ""),
        _ => (State::Waiting, word),
    };

    let index = value(rest, " map_index=").unwrap_or("-1");
    let mut statement = Statement::for_run(dag, run, state)
        .with_task(task, index, value(rest, " try_number=")?)?
        .with_result(rest);
    statement.is_result = state >= State::Retrying && !matches!(word, "queued" | "running");
    reason.clone_into(&mut statement.report.reason);
    Some(statement)
}

/// Reads a line with `TaskInstanceKey(dag_id='…', task_id='…', run_id='…', try_number=1, map_index=-1)`.
fn mentioned_task(text: &str) -> Option<Statement> {
    let (lead, rest) = text.split_once("TaskInstanceKey(dag_id=")?;
    let (dag, rest) = split_string(rest)?;
    let (task, rest) = split_string(rest.strip_prefix(", task_id=")?)?;
    let (run, rest) = split_string(rest.strip_prefix(", run_id=")?)?;

    let index = value(rest, " map_index=").unwrap_or("-1");
    let mut statement = Statement::for_run(&dag, &run, State::Running).with_task(
        &task,
        index,
        value(rest, " try_number=")?,
    )?;
    if lead.contains("Discarding executor event") {
        // Airflow 3.4 replaces a try as soon as it knows that another will follow, and prints no result for it.
        statement.report.state = State::Retrying;
    } else if lead.contains("Detected zombie job") {
        statement.report.state = State::Failed;
        "zombie".clone_into(&mut statement.report.reason);
        "its process has ended without a result, as after a SIGKILL"
            .clone_into(&mut statement.report.message);
    }
    Some(statement)
}

fn about_file(row: &str) -> Option<Statement> {
    let (rest, errors) = match row.split_once("Failed to import: ") {
        Some((_, rest)) => (rest, None),
        None => (&row[FILE_ROW.find(row)?], FILE_ROW.capture(row)),
    };
    let path = &rest[PATH.find(rest)?];
    let report = StateReport {
        id: path.rsplit('/').next()?.to_owned(),
        name: path.to_owned(),
        state: if errors == Some("0") { State::Succeeded } else { State::Failed },
        ..StateReport::default()
    };
    // The other line begins a record with the exception.
    Some(Statement { by: DAG_FILE, report, is_result: errors.is_some(), ..Statement::default() })
}

/// A person may choose a run ID with commas, so it ends only before a field that can follow it.
fn split_run_id(text: &str) -> Option<(&str, &str)> {
    let (_, rest) = text.split_once(" run_id=")?;
    let ends = [", map_index=", ", run_start_date=", ", run_duration="];
    Some(rest.split_at(ends.iter().filter_map(|end| rest.find(end)).min()?))
}

fn value<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.split_once(key)?.1.split([',', ' ', ')', '\n']).next()
}

impl Statement {
    fn for_run(dag: &str, run: &str, state: State) -> Self {
        let report = StateReport {
            id: format!("{dag}/{run}"),
            state,
            // The success of an old date says nothing about today's run.
            schedule: if run.starts_with("backfill__") {
                format!("{dag} (backfill)")
            } else {
                dag.to_owned()
            },
            ..StateReport::default()
        };
        Self { by: DAG_RUN, report, ..Self::default() }
    }

    fn with_task(mut self, task: &str, map_index: &str, try_number: &str) -> Option<Self> {
        self.report.part = if map_index == "-1" { task.to_owned() } else { format!("{task}[{map_index}]") };
        self.report.attempt = try_number.parse::<u32>().ok()?.saturating_sub(1);
        Some(self)
    }

    fn with_result(self, fields: &str) -> Self {
        let seconds = value(fields, " run_duration=").and_then(|seconds| seconds.parse().ok());
        let duration = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
        Self { is_result: true, duration: duration.unwrap_or_default().min(MAX_DURATION), ..self }
    }

    /// Returns `true` unless it only says that a DAG file imports, which makes no run.
    pub fn announces(&self) -> bool {
        self.by == DAG_RUN || self.report.state == State::Failed
    }
}
