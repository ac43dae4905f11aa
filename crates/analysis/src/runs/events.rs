//! Turns the lines of a run into events. All knowledge of what programs and launchers print is here.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;
use skald_model::Timestamp;
use skald_model::time::SECOND;

use super::workers::{Origin, Roster, WorkerId};

/// A rank in a launcher's prefix or in a field, or else a local rank. Also used in LogQL.
pub(super) const RANK_PATTERN: &str = concat!(
    r"(?s)^(?:(?:\S+: )?(?:\[default\d+\]:)?\[(?i:default|rank)[: ]*",
    r#"|.*?\b(?:(?:global_|world_)?rank["']: ?["']?|rank=)|.*?\blocal_rank["']: ?["']?)(?P<rank>\d+)"#,
);
/// A loss that is not finite. Hugging Face logs it as 0 with a gradient norm of NaN. Also used in LogQL.
pub(super) const NAN_PATTERN: &str = concat!(
    r#"(?i)loss["']?(?: is| became)?[ =:]+(?:tensor\(|["'])?-?(?:nan|inf|infinity)\b|\b(?:nan|non-finite) loss"#,
    r#"|\bloss["']?[ =:]+["']?0(?:\.0+)?["', ].*grad_norm["']?[ =:]+["']?nan"#,
);

const HEADER: &str = "Traceback (most recent call last):";
/// The C++ runtime writes this when an exception is not caught, and then its message after [`WHAT`].
const ABORT: &str = "terminate called after throwing";
const WHAT: &str = "what():";
/// Python writes this before an exception that it discards, as in a destructor.
const IGNORED: &str = "Exception ignored ";
/// The longest pause between the lines of one traceback.
const MAX_TRACEBACK_PAUSE: i64 = 10 * SECOND;
/// The maximum number of lines from an error of R or Julia to the line that shows it to be uncaught.
const MAX_ERROR_LINES: usize = 20;
const MAX_MESSAGE_CHARS: usize = 300;
pub(super) const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;

macro_rules! regexes {
    ($($(#[$doc:meta])* $name:ident = $pattern:expr;)*) => {$(
        $(#[$doc])*
        static $name: LazyLock<Regex> = LazyLock::new(|| Regex::new($pattern).expect("the pattern is valid"));
    )*};
}

regexes! {
    RANK = RANK_PATTERN;
    NAN = NAN_PATTERN;
    /// Programs initialize their best loss with infinity.
    BEST_LOSS = r"(?i)(?:best|min)[a-z_ ]{0,12}loss";
    COLOR = r"\x1b\[[0-9;?]*[A-Za-z]";
    /// The prefixes of torchrun, PyTorch, MPI, Ray, pdsh and srun.
    PREFIX = r"^(?:\[[a-z_]+\d+\]: ?|\[[\d,]+\]<std...>:|\([^)]*pid=\d+[^)]*\) |[a-z][a-z0-9.-]*\d: | {0,3}\d+: )+";
    /// A local and a global rank, in nested prefixes or in torchrun's failure report.
    RANK_PAIR = r"^\[[a-z_]+(?<local>\d+)\]:\[rank(?<global>\d+)\]|rank +: (?<global2>\d+) \(local_rank: (?<local2>\d+)";
    /// The line that follows the frames of a traceback.
    RAISED = r"^[A-Za-z_][\w.]*(?:\(\w+\))?(?::|$)";
    EXCEPTION = r"^[\w.]*(?:Error|Exception|Interrupt)(?::|$)";
    /// An exception in a remark, from which the line may have got its level.
    QUOTED_EXCEPTION = r"^(?<before>.*\w,? )\([\w.]*(?:Error|Exception): .*\)(?<after>.*)$";
    COMPLAINT = r"(?i)err|fail|fatal|crit|abort|crash|died|exception|giving up|can(?:no|')t|could ?n|unable|^\[?[EF]\d{4} ";
    CHAIN = r"^(?:During handling of the above|The above exception was|Original Traceback)";
    /// The message and the frames of a C++ exception.
    NATIVE = r"^(?:\s*what\(\):|Exception raised from |frame #\d)";
    /// The first line of an error of R or Julia, and the later line that shows that it was not caught.
    SCRIPT_ERROR = r"^(?:Error in |Error: |ERROR: )";
    UNCAUGHT = r"(?m)^Execution halted$|\AERROR: (?s:.*)^Stacktrace:$";
    /// A shell or the dynamic linker could not run a command. Scripts often go on without it.
    COMMAND_FAILED = concat!(
        r": command not found|: error while loading shared libraries|(?i:exec format error)",
        r"|^\S*\b(?:ba|da|z)?sh: .*: (?:not found|No such file or directory|Permission denied)$",
    );
    /// The command was the program itself. [`PREFIX`] takes `python3: ` for a host.
    LAUNCH_FAILED = concat!(
        r"\b(?:python[\d.]*|torchrun|deepspeed|accelerate|mpirun|srun|julia|Rscript): (?:command )?not found",
        r"|^(?:\S*python[\d.]*: )?(?:can't open file '|No module named [\w.]+$)",
    );
    CARRIES_ON = r"(?i)\b(?:continuing|ignoring|skipping|non-fatal)\b";
    /// Errors that any connection can have, and the signs that it was one between ranks.
    SOCKET = r"(?i)reset by peer|broken pipe";
    COLLECTIVE = r"(?im)nccl|gloo|c10d|tcpstore|rendezvous|horovod|Dist\w+Error|^RuntimeError";
    STEP = r#"(?i)(?:\b|_)(?:step|iter|iteration)["']?[ =:\[]+"?(\d+)"#;
    PROGRESS = r#"(?i)(?:\b|_)(?:step|iter|iteration|epoch|batch|loss)["']?[ =:\[]+["'-]?\d|\d%\|"#;
    BAR_POSITION = r"\| *(\d+)/\d";
    NUMBER = r"[0-9]+";
    /// Numbers that say when or where a line was written.
    INCIDENTAL = concat!(
        r"(?:\d{4}[-/]\d\d[-/]\d\d[T ]|\b[IW]\d{4} )?\d+:\d\d:\d\d(?:[.,]\d+)?",
        r#"|(?i:rank|default|\b(?:pid|ts|timestamp|uptime))["']?[ =:]*["']?[\d.]+"#,
    );
    HEARTBEAT = r"(?i)heart.?beat|alive\b";
    /// Numbers that count work.
    COUNTER = r#"(?i)(?:step|iter|iteration|epoch|batch)(?:e?s)?["']?[ =:\[]+["']?[\d.]+|\d+/\d+"#;
    WORLD_SIZE = r#"(?i)world[_ ]size["']?[ =:]+(\d+)"#;
    DONE = concat!(
        r"(?i)\b(?:training|tuning|run|job|experiment) (?:is |has )?(?:complete|finished|succeeded|done)",
        r"|finished training|completed successfully|exits successfully|early stopping(?:\W*$| triggered| at )",
    );
    /// A completion that a framework reports. Unlike a wrapper script, it does not do so after a crash.
    VERDICT = concat!(
        r"(?i)task as success|train_runtime|max_(?:epochs|steps)=\d+.? reached|signaling trainer to stop",
        r"|run_stop.*success|job '\S+' succeeded",
    );
    TASK = r"(?i)task as (success|failed|up_for_retry)(?:.*?task_id=([\w.-]*\w))?";
    WARNING = r"(?i)warn|^\[?W\d{4} ";
    TIMEOUT = r"(?i)timeout|timed out";
    LAUNCHER = r"^\S+ \S+ \d+ \S*torch/distributed/|closing signal";
    SENTENCE_END = r"[.!]\s";
    UNSUCCESSFUL = r"(?i)\b(?:with errors?|failed|aborted|could not)\b";
    /// A completion that is negated, awaited, a percentage, or that of an auxiliary stage.
    NOT_DONE = concat!(
        r"(?i)\b(?:not|until|when)\b|(?:completed?|finished|done)\W+\d\d?(?:\.\d+)? ?% *(?:$|[^\w ])",
        r"|\b(?:tokenizer|vocabulary|warm.?up|sanity check|setup|initialization|checkpoint) ",
        r"(?:(?:training|run) (?:is |has )?)?(?:complete|finished|done)",
    );
    /// A position and its total, as in `epoch 2 of 10` and `2/10 epochs`.
    POSITION = concat!(
        r"(?i)(?<best>best.)?(?:epoch|step|iter|iteration|fold|stage|phase|round|trial)[ =:\[]+",
        r"(\d+)(?: ?/ ?| of | out of )(\d+)|(\d+)(?:/| of | out of )(\d+) (?:epoch|step|iteration|fold|round|trial)s",
    );
    /// The completion of one pass over the data.
    PASS_DONE = concat!(
        r"(?i)(?:epoch|fold) \d+\W+training",
        r"|(?:training|completed?|finished|done) (?:for |of )?(?:epoch|fold) \d",
    );
    EARLY_STOP = r"(?i)early.?stop";
    FAILED = r"(?i)\b(?:training|run|job|experiment) (?:has )?failed|task as (?:failed|up_for_retry)";
    /// Errors that a process does not survive.
    FATAL = concat!(
        r"(?i)out of memory|\boom\b|oomkilled|oom-kill|cuda error|ecc error|no space left|segmentation fault",
        r"|bus error|core dumped|panicked at|fatal python error|(?:^|\d +)killed\b",
    );
    /// Errors that say that another process is gone or late.
    PEER = concat!(
        r"(?i)(?:closed|reset) by (?:remote )?peer|broken pipe|remote process exited|ncclRemoteError",
        r"|timed out waiting|waiting for ranks? \d|failed to pass monitoredBarrier|actor died|dump signal",
        r"|DistNetworkError|DistStoreError|Rendezvous\w+Error|HorovodInternalError|taking the entire process down",
        r"|\b(?:another|other) (?:task|worker|rank|process)(?:e?s)? (?:has |have )?(?:died|crashed)",
        r"|distributed service detected fatal errors|stopped sending heartbeats",
        r"|(?:nccl|gloo|watchdog|collective|all_?reduce|all_?gather|barrier|process ?group|c10d|tcpstore).*",
        r"(?:timed out|timeout(?:[^=_]|$)|abort|terminated|unhandled system error|connection)",
        r"|(?:timed out|timeout) .*(?:nccl|collective|all_?reduce|all_?gather|barrier)",
    );
    /// What launchers say about a failure that is described elsewhere.
    REPORT = r"ChildFailedError|Process(?:Raised|Exited)Exception|TrainingFailedError|Killing subprocess";
    TERMINATED = r"(?i)SignalException|KeyboardInterrupt|(?:received|got|caught) (?:signal )?sigterm|CANCELLED AT";
    /// The rank that a peer blames.
    BLAMED = r"(?i)waiting for ranks? \[?(\d+)|ranks? (\d+)[\d, ]* failed to pass";
    /// The end of a process, as torchrun, Kubernetes, `torch.multiprocessing`, Open MPI, srun, DeepSpeed and
    /// wrapper scripts report it.
    EXIT = concat!(
        r"failed \(exitcode: (?<code>-?\d+)\) local_rank: (?<local>\d+)|^ +exitcode +: (?<code2>-?\d+)",
        r"|reason=\w+ exit_code=(?<code3>\d+)|exits with return code = (?<code4>-?\d+)",
        r"|(?i:\b(?:training|run|job|experiment|script|task) (?:finished|completed|exited|ended|done)\b.{0,40}?",
        r"\b(?:(?:exit|return)[ _]?(?:code|status)|with code|rc)[ =:]+)(?<code6>-?[1-9]\d*)",
        r"|(?:[Pp]rocess|rank|task) (?<rank>\d+)(?: terminated with| with PID .* exited on|: Exited with|:) ",
        r"(?:exit code (?<code5>\d+)|signal (?<signal>\w+)|(?<killed>Killed|Out Of Memory)$|the following error)",
    );
}

/// The detected level of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Level {
    Unknown,
    /// A warning or less.
    Harmless,
    Error,
    Fatal,
}

#[derive(Clone, Debug)]
pub(super) struct Line {
    pub(super) time: Timestamp,
    pub(super) origin: Origin,
    pub(super) level: Level,
    pub(super) text: String,
}

/// A line, a whole traceback, or the exit of a process.
#[derive(Debug)]
pub(super) struct Event {
    pub(super) time: Timestamp,
    /// The worker that the event is about.
    pub(super) worker: WorkerId,
    pub(super) kind: Kind,
    pub(super) step: Option<u64>,
    /// One line.
    pub(super) message: String,
    /// The lines without their launcher prefixes.
    pub(super) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Other,
    /// A training step.
    Progress,
    /// A loss that is not finite.
    Nan,
    /// The program says that it has completed.
    Done,
    /// An error line, which programs often survive.
    Error,
    /// An exception or a fatal error of the worker's own.
    Crash,
    /// An error that is about another worker.
    Peer,
    /// A launcher's note that some worker failed.
    Report,
    /// The process was told to stop.
    Terminated,
    /// The process exited with a code, or with the negated number of a signal.
    Exit(i32),
}

/// How an attempt of an Airflow task ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TaskState {
    Success,
    Failed,
    UpForRetry,
}

impl Level {
    pub(super) fn new(name: Option<&str>) -> Self {
        match name {
            None | Some("unknown") => Self::Unknown,
            Some("error") => Self::Error,
            Some("critical" | "fatal") => Self::Fatal,
            Some(_) => Self::Harmless,
        }
    }

    pub(super) fn is_error(self) -> bool {
        matches!(self, Self::Error | Self::Fatal)
    }
}

impl Event {
    pub(super) fn is_progress(&self) -> bool {
        self.kind == Kind::Progress || (self.kind == Kind::Nan && self.step.is_some())
    }

    pub(super) fn is_fault(&self) -> bool {
        !matches!(self.kind, Kind::Other | Kind::Progress | Kind::Nan | Kind::Done | Kind::Exit(0))
    }

    /// Returns the words that lead up to the progress in this line. They recur in every iteration of a loop.
    pub(super) fn progress_label(&self) -> String {
        let end = PROGRESS.find(&self.text).map_or(0, |progress| progress.end());
        let words = self.text[..end].split(|c: char| !c.is_alphanumeric());
        words.filter(|word| word.chars().all(char::is_alphabetic)).collect()
    }

    /// Returns `true` if this line is from a later iteration than `previous`, which has the same label.
    pub(super) fn advances(&self, previous: &Self) -> bool {
        fn position(text: &str) -> &str {
            BAR_POSITION.find(text).map_or(text, |position| position.as_str())
        }
        match self.step.zip(previous.step) {
            Some((step, previous)) => step > previous,
            None => position(&self.text) != position(&previous.text),
        }
    }

    pub(super) fn is_verdict(&self) -> bool {
        self.kind == Kind::Done && VERDICT.is_match(&self.text)
    }

    /// Returns `true` for an exception that the program may have caught. An uncaught one unwinds to the module.
    pub(super) fn may_be_handled(&self) -> bool {
        self.kind == Kind::Crash && !self.is_fatal() && !self.text.contains(", in <module>")
    }

    pub(super) fn is_fatal(&self) -> bool {
        FATAL.is_match(&self.message) || self.text.starts_with(ABORT) || UNCAUGHT.is_match(&self.text)
    }

    /// Returns `true` for a lost connection to something other than a rank, such as an object store.
    pub(super) fn is_external(&self) -> bool {
        self.kind == Kind::Peer && SOCKET.is_match(&self.text) && !COLLECTIVE.is_match(&self.text)
    }

    /// Returns `true` if this line says that the program goes on despite an error.
    pub(super) fn carries_on(&self) -> bool {
        CARRIES_ON.is_match(&self.message)
    }

    pub(super) fn is_timeout(&self) -> bool {
        TIMEOUT.is_match(&self.message)
    }

    /// Returns `true` for a warning or error line that is not about another worker.
    pub(super) fn is_warning(&self) -> bool {
        self.kind == Kind::Error || (WARNING.is_match(&self.text) && !PEER.is_match(&self.text))
    }

    pub(super) fn is_from_launcher(&self) -> bool {
        self.kind == Kind::Report || LAUNCHER.is_match(&self.text)
    }

    /// Returns the state of the task that this line ends, and its ID if the line has one.
    pub(super) fn task(&self) -> Option<(TaskState, Option<&str>)> {
        let captures = TASK.captures(&self.text)?;
        let state = match captures[1].to_ascii_lowercase().as_str() {
            "success" => TaskState::Success,
            "failed" => TaskState::Failed,
            _ => TaskState::UpForRetry,
        };
        Some((state, captures.get(2).map(|id| id.as_str())))
    }

    /// Returns the rank that this error says it was waiting for.
    pub(super) fn blamed_rank(&self) -> Option<u32> {
        BLAMED.captures(&self.text)?.iter().skip(1).flatten().next()?.as_str().parse().ok()
    }

    pub(super) fn world_size(&self) -> Option<u32> {
        WORLD_SIZE.captures(&self.text)?[1].parse().ok()
    }
}

pub(super) fn parse_rank(text: &str) -> Option<u32> {
    RANK.captures(text)?["rank"].parse().ok()
}

pub(super) fn has_nan(text: &str) -> bool {
    NAN.is_match(text) && !BEST_LOSS.is_match(text)
}

/// Returns a regular expression for the lines that say the same as `text`, at any time and on any rank. Any other
/// number may count work, unless the line calls itself a heartbeat.
pub(super) fn repetition_pattern(text: &str) -> String {
    let spans = |regex: &Regex| regex.find_iter(text).map(|found| found.range()).collect::<Vec<_>>();
    let (incidental, counters) = (spans(&INCIDENTAL), spans(&COUNTER));
    let is_heartbeat = HEARTBEAT.is_match(text);
    let (mut pattern, mut end) = ("^".to_owned(), 0);
    for number in NUMBER.find_iter(text) {
        let is_in = |spans: &[Range<usize>]| spans.iter().any(|span| span.contains(&number.start()));
        if is_in(&incidental) || (is_heartbeat && !is_in(&counters)) {
            pattern += &regex::escape(&text[end..number.start()]);
            pattern += NUMBER.as_str();
            end = number.end();
        }
    }
    format!("{pattern}{}$", regex::escape(&text[end..]))
}

/// Returns the difference between global and local ranks, if `text` has both ranks of a process.
pub(super) fn rank_offset(text: &str) -> Option<u32> {
    let (local, global) = rank_pair(text)?;
    global.checked_sub(local)
}

fn rank_pair(text: &str) -> Option<(u32, u32)> {
    let captures = RANK_PAIR.captures(text)?;
    let number = |names: [&str; 2]| names.iter().find_map(|name| captures.name(name)?.as_str().parse().ok());
    number(["local", "local2"]).zip(number(["global", "global2"]))
}

/// Returns the events of `lines`, which must be sorted by time.
pub(super) fn parse(lines: &[Line], roster: &Roster) -> Vec<Event> {
    let mut events = Vec::new();
    // The rank that the launcher's report is describing, and whether the launcher has resorted to SIGKILL.
    let (mut reported_rank, mut is_forced) = (None, false);
    let mut ignoring = BTreeSet::new();
    for Line { time, origin, level, text } in join_tracebacks(lines) {
        let (worker, count) = (roster.resolve(&origin), events.len());
        for row in text.lines() {
            reported_rank = rank_pair(row).map(|(_, global)| global).or(reported_rank);
            is_forced |= row.contains("forcefully exiting via");
            let Some(exit) = EXIT.captures(row) else { continue };
            let number = |name: &str| exit.name(name)?.as_str().parse::<u32>().ok();
            let local = number("local").filter(|_| !worker.is_known());
            let rank = number("rank").or(local).or(exit.name("code2").and(reported_rank));
            let subject = rank.map(|rank| roster.resolve(&Origin { rank: Some(rank), ..origin.clone() }));
            let code = exit_code(&exit);
            let is_told = code == -SIGTERM || (code == -SIGKILL && is_forced);
            events.push(Event {
                time,
                worker: subject.unwrap_or_else(|| worker.clone()),
                kind: if is_told { Kind::Terminated } else { Kind::Exit(code) },
                step: None,
                message: describe_exit(code, row),
                text: row.to_owned(),
            });
        }
        if events.len() == count || text.contains(HEADER) {
            let (mut kind, message) = classify(&text, level);
            let is_ignored = ignoring.remove(&origin) && matches!(kind, Kind::Crash | Kind::Peer);
            if is_ignored || text.starts_with(IGNORED) {
                kind = Kind::Other;
                ignoring.extend((!is_ignored && !text.contains('\n')).then_some(origin));
            }
            // The W&B client outlives the program, and repeats its last metrics.
            if text.starts_with("wandb: ") && matches!(kind, Kind::Other | Kind::Progress | Kind::Done) {
                continue;
            }
            let step = STEP.captures(&text).and_then(|captures| captures[1].parse().ok());
            events.push(Event { time, worker, kind, step, message, text });
        }
    }
    events
}

/// Removes prefixes and colors, and merges the lines of each traceback that the collector has not merged.
fn join_tracebacks(lines: &[Line]) -> Vec<Line> {
    struct Open {
        index: usize,
        time: Timestamp,
        has_exception: bool,
    }
    let mut joined: Vec<Line> = Vec::new();
    let mut open = BTreeMap::<(&Origin, String), Open>::new();
    for line in lines {
        let plain = COLOR.replace_all(&line.text, "");
        let key = (&line.origin, PREFIX.find(&plain).map_or("", |prefix| prefix.as_str().trim()).to_owned());
        let rows: Vec<_> = plain.trim_end().lines().map(|row| PREFIX.replace(row, "")).collect();
        let text = rows.join("\n");
        if text.trim().is_empty() {
            continue;
        }
        if matches!(text.as_str(), "Execution halted" | "Stacktrace:")
            && let Some(index) = join_script_error(&mut joined, line, &text)
        {
            // Julia's frames follow.
            if text.ends_with(':') {
                open.insert(key, Open { index, time: line.time, has_exception: false });
            }
            continue;
        }
        let is_header = text.ends_with(HEADER);
        if let Some(traceback) = open.get_mut(&key).filter(|open| line.time - open.time < MAX_TRACEBACK_PAUSE)
        {
            let merged = &mut joined[traceback.index].text;
            let is_chained = is_header && merged.lines().next_back().is_some_and(|last| CHAIN.is_match(last));
            let is_exception = !traceback.has_exception && RAISED.is_match(&text);
            let is_frame = !traceback.has_exception && text.starts_with([' ', '\t']);
            let is_native = NATIVE.is_match(&text);
            if is_exception || is_frame || is_native || is_chained || CHAIN.is_match(&text) {
                *merged += &format!("\n{text}");
                (traceback.time, traceback.has_exception) = (line.time, is_exception || is_native);
                continue;
            }
        }
        if is_header || text.starts_with(ABORT) {
            open.insert(key, Open { index: joined.len(), time: line.time, has_exception: !is_header });
        }
        joined.push(Line { time: line.time, origin: line.origin.clone(), level: line.level, text });
    }
    joined.retain(|line| !line.text.is_empty());
    joined
}

/// Moves the lines that follow the latest [`SCRIPT_ERROR`] of `last`'s process into it, and appends `text`. Returns
/// the error's index. The moved lines are left empty, so that indexes stay valid.
fn join_script_error(joined: &mut [Line], last: &Line, text: &str) -> Option<usize> {
    let recent =
        joined.iter().enumerate().rev().take_while(|(_, line)| last.time - line.time < MAX_TRACEBACK_PAUSE);
    let mut own = recent.filter(|(_, line)| line.origin == last.origin).take(MAX_ERROR_LINES);
    let (index, _) = own.find(|(_, line)| SCRIPT_ERROR.is_match(&line.text))?;
    let own = joined[index..].iter_mut().filter(|line| line.origin == last.origin && !line.text.is_empty());
    let rows: Vec<_> = own.map(|line| std::mem::take(&mut line.text)).collect();
    joined[index].text = format!("{}\n{text}", rows.join("\n"));
    Some(index)
}

/// Returns the kind of a line or traceback, and its most informative line.
fn classify(raw: &str, level: Level) -> (Kind, String) {
    let unpacked = json_message(raw);
    let text = unpacked.as_deref().unwrap_or(raw);
    let rows: Vec<_> = text.lines().collect();
    let what = rows.iter().find_map(|row| row.trim().strip_prefix(WHAT)).filter(|what| !what.is_empty());
    let has_header = text.contains(HEADER);
    let raised = if has_header { last_raised(&rows) } else { None };
    let is_uncaught = UNCAUGHT.is_match(text);
    let is_traceback = has_header || what.is_some() || is_uncaught;
    let message = raised.or(what).or(rows.first().copied()).unwrap_or_default();
    // Frames quote source code, which says nothing about the error.
    let prose = rows.iter().copied().filter(|row| !row.starts_with("  ") && !NATIVE.is_match(row));
    let mentions = |regex: &Regex| prose.clone().chain(what).any(|row| regex.is_match(row));
    let may_be_error = is_traceback || level != Level::Harmless;
    let kind = if may_be_error && REPORT.is_match(message) {
        Kind::Report
    } else if TERMINATED.is_match(message) {
        Kind::Terminated
    } else if may_be_error && mentions(&PEER) && !FATAL.is_match(message) {
        Kind::Peer
    } else if is_traceback
        || (may_be_error
            && (EXCEPTION.is_match(message) || LAUNCH_FAILED.is_match(message) || mentions(&FATAL)))
    {
        Kind::Crash
    } else if has_nan(raw) {
        Kind::Nan
    } else if level == Level::Fatal {
        Kind::Crash
    } else if FAILED.is_match(message) {
        Kind::Report
    } else if (level == Level::Error && !only_quotes_exception(raw))
        || (may_be_error && COMMAND_FAILED.is_match(message))
    {
        Kind::Error
    } else if VERDICT.is_match(text) || is_completion(text) {
        Kind::Done
    } else if PROGRESS.is_match(raw) && !raw.starts_with("  File ") {
        Kind::Progress
    } else {
        Kind::Other
    };
    let mut headline =
        shorten(if kind == Kind::Nan { raw.lines().next().unwrap_or_default() } else { message });
    // R puts a long message on the line after the call.
    if is_uncaught
        && let [call, detail, ..] = rows[..]
        && call.trim_end().ends_with(" :")
    {
        headline = shorten(&format!("{} {}", call.trim_end(), detail.trim()));
    }
    // A chain starts with its root cause, whereas an "Original Traceback" follows its wrapper.
    let link = rows.iter().position(|row| CHAIN.is_match(row) && !row.starts_with("Original"));
    if let Some(root) = link.and_then(|link| last_raised(&rows[..link])).filter(|root| *root != message) {
        headline += &format!(" (after {})", shorten(root));
    }
    (kind, headline)
}

/// Returns `true` if `text` says that the whole run has completed, and not only a part of it.
fn is_completion(text: &str) -> bool {
    let Some(done) = DONE.find(text) else { return false };
    // Later sentences do not qualify the completion.
    let claim = &text[..SENTENCE_END.find_at(text, done.end()).map_or(text.len(), |end| end.start())];
    let positions = POSITION.captures_iter(claim).filter(|position| position.name("best").is_none());
    let is_short_of_total = positions.filter_map(|position| {
        let mut numbers = position.iter().skip(1).flatten().map(|number| number.as_str().parse::<u64>().ok());
        Some(numbers.next()?? < numbers.next()??)
    });
    let is_partial = match is_short_of_total.max() {
        Some(is_short) => is_short && !EARLY_STOP.is_match(text),
        None => PASS_DONE.is_match(claim),
    };
    !is_partial && !NOT_DONE.is_match(claim) && !UNSUCCESSFUL.is_match(text)
}

/// Returns the last exception in the rows of a Python traceback.
fn last_raised<'a>(rows: &[&'a str]) -> Option<&'a str> {
    let follows_frames = |pair: &&[&str]| pair[0].starts_with([' ', '\t']) || pair[0].ends_with(HEADER);
    rows.windows(2).filter(follows_frames).map(|pair| pair[1]).rfind(|row| RAISED.is_match(row))
}

fn shorten(message: &str) -> String {
    let mut chars = message.trim().chars();
    let mut short: String = chars.by_ref().take(MAX_MESSAGE_CHARS).collect();
    short.extend(chars.next().map(|_| '…'));
    short
}

fn only_quotes_exception(line: &str) -> bool {
    QUOTED_EXCEPTION
        .captures(line)
        .is_some_and(|parts| !COMPLAINT.is_match(&parts["before"]) && !COMPLAINT.is_match(&parts["after"]))
}

/// Returns the message and the error of a JSON line.
pub(super) fn json_message(text: &str) -> Option<String> {
    let object: serde_json::Map<String, Value> = serde_json::from_str(text).ok()?;
    let join = |names: &[&str], separator: &str| {
        names.iter().filter_map(|name| object.get(*name)?.as_str()).collect::<Vec<_>>().join(separator)
    };
    let message = join(&["msg", "message", "event", "error", "err"], ": ");
    let stack = join(&["exc_info", "exception", "traceback", "stack_trace"], "\n");
    Some(format!("{message}\n{stack}").trim().to_owned()).filter(|text| !text.is_empty())
}

const SIGNALS: [(i32, &str); 6] = [
    (4, "SIGILL"),
    (6, "SIGABRT"),
    (7, "SIGBUS"),
    (SIGKILL, "SIGKILL"),
    (11, "SIGSEGV"),
    (SIGTERM, "SIGTERM"),
];

fn exit_code(exit: &regex::Captures<'_>) -> i32 {
    let mut codes = ["code", "code2", "code3", "code4", "code5", "code6"].into_iter();
    let code = codes.find_map(|name| exit.name(name)?.as_str().parse::<i32>().ok());
    let signal = exit.name("signal").and_then(|signal| {
        let named = SIGNALS.iter().find(|(_, name)| *name == signal.as_str());
        named.map(|(number, _)| *number).or_else(|| signal.as_str().parse().ok())
    });
    match (code, signal.or(exit.name("killed").map(|_| SIGKILL))) {
        // Shells and container runtimes report a signal as 128 plus its number.
        (Some(code @ 129..=159), _) => 128 - code,
        (Some(code), _) => code.max(-128),
        (None, signal) => signal.map_or(1, |signal| -signal),
    }
}

fn describe_exit(code: i32, row: &str) -> String {
    let signal = SIGNALS.iter().find(|(number, _)| *number == -code);
    match signal {
        _ if FATAL.is_match(row) && code == -SIGKILL && !row.contains(" Killed") => {
            "killed because it ran out of memory (OOMKilled)".to_owned()
        }
        Some((SIGKILL, _)) => "killed by SIGKILL (signal 9), which often means out of memory".to_owned(),
        Some((number, name)) => format!("ended by {name} (signal {number})"),
        None if code < 0 => format!("ended by signal {}", -code),
        None => format!("exited with code {code}"),
    }
}
