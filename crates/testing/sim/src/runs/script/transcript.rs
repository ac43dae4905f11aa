//! The lines and state reports of a script, as `skald push --exec` and the collector for Slurm write them.

use skald_formats::state_report::{
    self, COMMAND_LABEL, Occasion, REPEAT_INTERVAL, State, StateReport, TERMINATED,
};
use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Labels, Timestamp};

use super::{Ending, JobEnding, Launch, Script, Setting};

/// The training steps of a launch, at most one in a second.
const STEPS: i64 = 16;
/// The time between two rows of a traceback, and between the starts of two ranks.
const TICK: i64 = 1000;

/// What one sender has written: one rank of a launch, or the collector.
pub(super) struct Source {
    /// The [index](Launch::index) of its launch, or `None` for the collector.
    pub(super) launch: Option<usize>,
    pub(super) lines: Vec<Entry>,
    pub(super) reports: Vec<Entry>,
}

#[derive(Clone)]
pub(super) struct Entry {
    pub(super) labels: Labels,
    pub(super) time: Timestamp,
    pub(super) text: String,
}

/// One process of a launch.
struct Rank<'a> {
    script: &'a Script,
    launch: &'a Launch,
    number: u32,
}

pub(super) fn sources(script: &Script) -> Vec<Source> {
    let mut sources = Vec::new();
    for launch in &script.launches {
        for number in 0..script.ranks {
            let rank = Rank { script, launch, number };
            sources.push(Source { launch: Some(launch.index), lines: rank.lines(), reports: rank.reports() });
        }
    }

    if let Setting::Followed { has_copy } = script.setting {
        let lines = if has_copy { copy_of_output(script, &sources) } else { Vec::new() };
        sources.push(Source { launch: None, lines, reports: job_reports(script) });
    }
    sources
}

impl Rank<'_> {
    fn lines(&self) -> Vec<Entry> {
        let Launch { start, end, ending, .. } = *self.launch;
        if ending == Ending::IsQuiet {
            return Vec::new();
        }

        let labels = self.labels(COMMAND_LABEL, &self.launch.command_id);
        let offset = 10 * TICK * i64::from(1 + self.number);
        let entry = |time, text: &str| Entry { labels: labels.clone(), time, text: text.to_owned() };
        let mut lines = vec![entry(start + offset, "INFO Loading the configuration")];

        let steps = STEPS.min((end - start) / SECOND - 1);
        for step in 1..=steps {
            let loss = if ending == Ending::Diverges && step > steps / 2 { "nan" } else { "0.53" };
            let time = start + offset + step * (end - start - SECOND) / steps;
            lines.push(entry(time, &format!("INFO step={step}/{STEPS} loss={loss}")));
        }

        if self.is_culprit()
            && let Some(exception) = self.launch.exception()
        {
            let rows = [
                "Traceback (most recent call last):",
                r#"  File "/app/train.py", line 88, in <module>"#,
                "    main()",
                &exception,
            ];
            lines.extend((0..).zip(rows).map(|(row, text)| entry(end - SECOND / 10 + row * TICK, text)));
        }
        lines
    }

    fn reports(&self) -> Vec<Entry> {
        let labels = self.labels(state_report::LABEL, state_report::LABEL_VALUE);
        let entry = |time, report: &StateReport| Entry {
            labels: labels.clone(),
            time,
            text: report.to_line(Occasion::Change),
        };
        let offset = TICK * i64::from(self.number);
        let end = self.launch.end - offset;

        let mut report = self.first_report();
        let mut reports = vec![entry(self.launch.start + offset, &report)];
        let exit_code = match self.launch.ending {
            Ending::Crashes(_) if self.is_culprit() => 1,
            Ending::Crashes(_) | Ending::IsTerminated => {
                report.reason = TERMINATED.to_owned();
                reports.push(entry(end - 1, &report));
                143
            }
            Ending::Succeeds | Ending::IsQuiet | Ending::HidesCrash(_) | Ending::Diverges => 0,
        };

        report.state = if exit_code == 0 { State::Succeeded } else { State::Failed };
        report.exit_code = Some(exit_code);
        report.end_second = Some(end / SECOND);
        reports.push(entry(end, &report));
        reports
    }

    fn first_report(&self) -> StateReport {
        let Self { script, launch, number } = *self;
        let retry_hash = format!("{:x}", 0xfeed_0000 + launch.command);
        let has_peers = script.ranks > 1;
        StateReport {
            part: if has_peers {
                format!("rank {number} of {retry_hash}")
            } else {
                format!("command {retry_hash}")
            },
            // Without a scheduler, each command is a job of its own.
            id: if script.setting == Setting::Named { retry_hash } else { script.name.clone() },
            state: State::Running,
            platform: "skald push".to_owned(),
            command_id: launch.command_id.clone(),
            has_peers,
            rank: has_peers.then_some(number),
            name: "train.py".to_owned(),
            owner: "ada".to_owned(),
            nodes: self.host(),
            start_second: Some(launch.start / SECOND),
            ..StateReport::default()
        }
    }

    /// Returns the labels of the process, and one more.
    fn labels(&self, name: &str, value: &str) -> Labels {
        let rank = self.number.to_string();
        let host = self.host();
        let mut pairs = vec![("job_id", self.script.name.as_str()), (name, value)];
        if self.script.ranks > 1 {
            pairs.extend([("rank", rank.as_str()), ("host", host.as_str())]);
        }
        Labels::from_pairs(pairs)
    }

    fn host(&self) -> String {
        format!("gpu{}-{}", self.script.name, self.number)
    }

    /// Returns `true` for the rank that raises the exception of its launch. It also ends first.
    fn is_culprit(&self) -> bool {
        self.number + 1 == self.script.ranks
    }
}

fn job_reports(script: &Script) -> Vec<Entry> {
    let labels = collector_labels(script, state_report::LABEL_VALUE);
    let job = StateReport {
        id: script.name.clone(),
        start_second: Some(script.start / SECOND),
        ..Default::default()
    };
    let entry = |time, report: &StateReport, word, occasion| {
        let report = report.clone().with_slurm_state(word).expect("the word is a state of Slurm");
        Entry { labels: labels.clone(), time, text: report.to_line(occasion) }
    };

    let mut reports = vec![entry(script.start, &job, "RUNNING", Occasion::Change)];
    let mut time = script.start.plus(REPEAT_INTERVAL);
    while time < script.end {
        reports.push(entry(time, &job, "RUNNING", Occasion::Repetition));
        time = time.plus(REPEAT_INTERVAL);
    }

    let word = match script.job_ending {
        JobEnding::Completed => "COMPLETED",
        JobEnding::Failed => "FAILED",
        JobEnding::Timeout => "TIMEOUT",
    };
    let exit_code = Some((script.job_ending == JobEnding::Failed).into());
    let ended = StateReport { exit_code, end_second: Some(script.end / SECOND), ..job };
    reports.push(entry(script.end, &ended, word, Occasion::Change));
    reports
}

/// Returns the lines of all commands as the collector reads them from the job's file, without `command_id`.
fn copy_of_output(script: &Script, sources: &[Source]) -> Vec<Entry> {
    let labels = collector_labels(script, "stdout");
    let lines = sources.iter().flat_map(|source| &source.lines);
    let mut copy = Vec::from_iter(lines.map(|line| Entry { labels: labels.clone(), ..line.clone() }));
    copy.sort_by_key(|line| line.time);
    copy
}

fn collector_labels(script: &Script, stream: &str) -> Labels {
    Labels::from_pairs([("job", "slurm"), ("job_id", &script.name), ("stream", stream)])
}
