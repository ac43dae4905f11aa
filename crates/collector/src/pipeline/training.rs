//! The `progress` and `launcher` stages for logs of ML training jobs. Promtail has no equivalent.
//!
//! A launcher, such as `torchrun` or `mpirun`, starts the processes of a distributed job and prefixes each
//! line with the *rank* (index) of the process that wrote it.

use memchr::{memchr, memrchr};
use regex_automata::util::captures::Captures;
use serde::Deserialize;
use serde_yaml_ng::Value as Yaml;
use skald_model::regex::{Mode, Regex};

use super::entry::{Entry, NameId, NameInterner, Value};
use super::stage::{Context, Flow, Stage, parse_config};

/// Collapses progress bar updates by keeping only the text after the last carriage return.
pub(super) struct ProgressStage;

impl Stage for ProgressStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        let (line, bytes) = (entry.line_span(), entry.line());
        if memchr(b'\r', bytes).is_none() {
            return Flow::Next;
        }
        // Ignore trailing carriage returns: nothing has overwritten the text before them yet.
        let end = bytes.iter().rposition(|byte| *byte != b'\r').map_or(0, |last| last + 1);
        let start = memrchr(b'\r', &bytes[..end]).map_or(0, |offset| offset + 1);
        entry.set_line(line.slice(start, end));
        Flow::Next
    }
}

/// Matches the line prefixes by which launchers identify processes. Each alternative captures only the rank.
const RANK_PREFIX_PATTERN: &str = concat!(
    // torchrun: [default0]: text, and PyTorch itself: [rank0]: text
    r"^(?:\[[A-Za-z_]+([0-9]+)\]:",
    // mpirun and horovodrun: [1,0]<stdout>:text, [0]<stderr>:text
    r"|\[(?:[0-9]+,)?([0-9]+)\]<std(?:out|err)>:",
    // srun --label: 0: text
    r"|([0-9]+): ",
    // accelerate and many scripts: [rank 0] text, rank=0 text
    r"|\[?[Rr]ank[ =:]?([0-9]+)\]?:?",
    r") ?"
);

/// Matches a run ID as experiment trackers log it.
const RUN_ID_PATTERN: &str = r#"(?:run_id["']?[ =:]+["']?|/runs/)([0-9A-Za-z][0-9A-Za-z_.-]{3,63})"#;

#[derive(Default, Deserialize)]
#[serde(default)]
struct LauncherConfig {
    /// Whether to remove the rank prefix from the line.
    strip: bool,
}

/// Extracts the process rank and the run ID, and adds them as structured metadata.
pub(super) struct LauncherStage {
    rank_regex: Regex,
    run_id_regex: Regex,
    captures: [Captures; 2],
    strip: bool,
    rank_name: NameId,
    run_id_name: NameId,
}

impl LauncherStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self, String> {
        let LauncherConfig { strip } = parse_config(value)?;
        let compile = |expression| Regex::new(expression, Mode::Search).map_err(|e| e.to_string());
        let (rank_regex, run_id_regex) = (compile(RANK_PREFIX_PATTERN)?, compile(RUN_ID_PATTERN)?);
        Ok(Self {
            captures: [rank_regex.engine().create_captures(), run_id_regex.engine().create_captures()],
            rank_regex,
            run_id_regex,
            strip,
            rank_name: names.intern("rank"),
            run_id_name: names.intern("run_id"),
        })
    }
}

impl Stage for LauncherStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        let line = entry.line_span();
        let [rank_captures, run_id_captures] = &mut self.captures;
        // Skip the regex unless the first byte can start a match.
        let may_have_prefix = entry.line().first().is_some_and(|byte| b"[Rr0123456789".contains(byte));
        let rank =
            if may_have_prefix { find_capture(&self.rank_regex, rank_captures, entry.line()) } else { None };
        let run_id = find_capture(&self.run_id_regex, run_id_captures, entry.line());
        for (name, found) in [(self.rank_name, rank), (self.run_id_name, run_id)] {
            if let Some((start, end, _)) = found {
                let span = line.slice(start, end);
                entry.add_metadata(name, span);
                entry.set_value(name, Some(Value::Text(span)));
            }
        }
        if let Some((.., end)) = rank.filter(|_| self.strip) {
            entry.set_line(line.slice(end, entry.line().len()));
        }
        Flow::Next
    }
}

/// Returns the start and end of the first participating capture group, and the end of the entire match.
fn find_capture(regex: &Regex, captures: &mut Captures, text: &[u8]) -> Option<(usize, usize, usize)> {
    regex.engine().captures(text, captures);
    let group = captures.iter().skip(1).flatten().next()?;
    Some((group.start, group.end, captures.get_match()?.end()))
}
