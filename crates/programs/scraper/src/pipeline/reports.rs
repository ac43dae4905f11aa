//! What a pipeline does to a [state report](skald_formats::state_report), which is no line of the job.
//!
//! A report must get the tenant and the labels of the job's lines. The stages that set those therefore run on an empty line with the
//! report's labels. The `replace` stages that would change a line mask each string of the report. No other stage sees it.

use anyhow::Result;
use rustc_hash::FxHashSet;
use serde_json::Value as Yaml;
use skald_formats::state_report::{self, LABEL, LABEL_VALUE, ReportString};

use super::capture::ReplaceStage;
use super::entry::{Entry, NameId, NameInterner, Value};
use super::filter::{MatchConfig, MatchStage};
use super::labels::OutputStage;
use super::stage::{Context, Stage, parse_config};
use super::template::TemplateStage;
use super::{new_stage, parse_stage};
use crate::metrics::JobMetrics;

/// An internal label of a report: the file that has the job's lines. Stages see it as `filename`, which the report does not get.
pub const REPORT_FILE_LABEL: &str = "__filename__";

/// The stages that set labels, structured metadata or the tenant, and those that extract values for them. None holds an entry back.
const LABELING_STAGES: [&str; 11] = [
    "json",
    "labelallow",
    "labeldrop",
    "labels",
    "logfmt",
    "non_indexed_labels",
    "pack",
    "regex",
    "static_labels",
    "structured_metadata",
    "tenant",
];

/// The part of a pipeline that applies to reports.
pub(super) struct ReportPipeline {
    steps: Vec<Step>,
    stream: NameId,
    filename: NameId,
    file_label: NameId,
}

enum Step {
    Label(Box<dyn Stage>),
    Template(TemplateStage),
    Replace {
        stage: ReplaceStage,
        /// Whether its result becomes a part of the line.
        is_mask: bool,
    },
    /// Does not run. It tells which values become the line.
    Output(OutputStage),
    Match {
        stage: MatchStage,
        steps: Vec<Step>,
    },
}

/// A string of the report.
struct Text {
    original: ReportString,
    masked: Vec<u8>,
}

impl ReportPipeline {
    /// Compiles `stages`, which are valid.
    pub(super) fn compile(stages: &[Yaml], names: &NameInterner, metrics: &JobMetrics) -> Result<Self> {
        let mut steps = compile_steps(stages, names, metrics)?;
        find_masks(&mut steps, &mut FxHashSet::default());
        Ok(Self {
            steps,
            stream: names.intern(LABEL),
            filename: names.intern("filename"),
            file_label: names.intern(REPORT_FILE_LABEL),
        })
    }

    /// Labels and masks the report in `entry`.
    pub(super) fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) {
        let report = entry.line().to_vec();
        let time = entry.time;
        let strings = state_report::strings(&report).into_iter();
        let mut texts =
            Vec::from_iter(strings.map(|original| Text { masked: original.text.clone(), original }));

        let file = entry.value_span(self.file_label);
        if let Some(file) = file {
            entry.set_label(self.file_label, None);
            entry.set_label(self.filename, Some(file));
            entry.set_value(self.filename, Some(Value::Text(file)));
        }
        entry.set_line(entry.line_span().slice(0, 0));
        let walk = Walk { stream: self.stream, sets_labels: true };
        walk.run(&mut self.steps, entry, &mut Vec::from_iter(&mut texts), ctx);
        if file.is_some() {
            entry.set_label(self.filename, None);
        }

        let stream = entry.alloc(LABEL_VALUE.as_bytes());
        entry.set_label(self.stream, Some(stream));
        let line = entry.alloc(&with_masked_strings(&report, &texts));
        entry.set_line(line);
        entry.time = time;
    }
}

fn compile_steps(stages: &[Yaml], names: &NameInterner, metrics: &JobMetrics) -> Result<Vec<Step>> {
    let mut steps = vec![];
    for stage in stages {
        let (name, value) = parse_stage(stage)?;
        match name {
            "pipeline" => steps.extend(compile_steps(&parse_config::<Vec<Yaml>>(value)?, names, metrics)?),
            "match" => {
                let config: MatchConfig = parse_config(value)?;
                let nested = compile_steps(config.stages.as_deref().unwrap_or_default(), names, metrics)?;
                steps.push(Step::Match { stage: MatchStage::new(&config, names)?, steps: nested });
            }
            "replace" => {
                steps.push(Step::Replace { stage: ReplaceStage::new(value, names)?, is_mask: false });
            }
            "template" => steps.push(Step::Template(TemplateStage::new(value, names)?)),
            "output" => steps.push(Step::Output(OutputStage::new(value, names)?)),
            _ if LABELING_STAGES.contains(&name) => {
                steps.push(Step::Label(new_stage(name, value, names, metrics)?));
            }
            _ => {}
        }
    }
    Ok(steps)
}

/// Marks the `replace` stages that change the line. `line_keys` are the extracted values that later stages put into it.
fn find_masks(steps: &mut [Step], line_keys: &mut FxHashSet<NameId>) {
    for step in steps.iter_mut().rev() {
        match step {
            Step::Output(stage) => line_keys.extend(stage.inputs().unwrap_or_default()),
            Step::Template(stage) if line_keys.contains(&stage.source) => {
                line_keys.extend(stage.inputs().unwrap_or_default());
            }
            Step::Replace { stage, is_mask } => {
                *is_mask = stage.source.is_none_or(|key| line_keys.contains(&key));
            }
            Step::Match { steps, .. } => find_masks(steps, line_keys),
            Step::Label(_) | Step::Template(_) => {}
        }
    }
}

/// One pass through the steps.
#[derive(Clone, Copy)]
struct Walk {
    stream: NameId,
    /// Whether the enclosing `match` stages select the report. Otherwise they select only some lines of its job, and only masks apply.
    sets_labels: bool,
}

impl Walk {
    fn run(self, steps: &mut [Step], entry: &mut Entry<'_>, texts: &mut [&mut Text], ctx: &mut Context<'_>) {
        for step in steps {
            match step {
                Step::Label(stage) => self.label(&mut **stage, entry, ctx),
                Step::Template(stage) => self.label(stage, entry, ctx),
                Step::Replace { stage, is_mask } => {
                    if *is_mask {
                        mask(stage, entry, texts);
                    }
                    self.label(stage, entry, ctx);
                }
                Step::Match { stage, steps } if stage.matches_labels(entry, Some(self.stream)) => {
                    let sets_labels = self.sets_labels && stage.matches(entry);
                    if sets_labels {
                        entry.extract_labels();
                    }
                    let selected = texts.iter_mut().filter(|text| stage.matches_line(&text.masked));
                    let mut selected = Vec::from_iter(selected.map(|text| &mut **text));
                    Self { sets_labels, ..self }.run(steps, entry, &mut selected, ctx);
                }
                Step::Match { .. } | Step::Output(_) => {}
            }
        }
    }

    fn label(self, stage: &mut dyn Stage, entry: &mut Entry<'_>, ctx: &mut Context<'_>) {
        if self.sets_labels {
            stage.run(entry, ctx);
        }
    }
}

fn mask(stage: &ReplaceStage, entry: &Entry<'_>, texts: &mut [&mut Text]) {
    for text in texts {
        if let Some(masked) = stage.replace(entry, &text.masked, &mut vec![]) {
            text.masked = masked;
        }
    }
}

fn with_masked_strings(report: &[u8], texts: &[Text]) -> Vec<u8> {
    let mut line = vec![];
    let mut copied = 0;
    for Text { original, masked } in texts.iter().filter(|text| text.masked != text.original.text) {
        let range = original.range();
        // The new string brings its own quotes.
        line.extend_from_slice(&report[copied..range.start - 1]);
        line.extend_from_slice(Yaml::from(String::from_utf8_lossy(masked)).to_string().as_bytes());
        copied = range.end + 1;
    }
    line.extend_from_slice(&report[copied..]);
    state_report::repair(line)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skald_formats::state_report::StateReport;

    use super::*;
    use crate::decode::{SentEntry, decode_batch};
    use crate::feed::{BatchConfig, ClientLabels, Feed, LineLimit};
    use crate::pipeline::{EntryTime, Origin, Pipeline, TimeSource};

    const REPORT: &str =
        r#"{"level":"info","id":"7","state":"failed","message":"at 2020-01-01 with\npin=\"12\""}"#;
    const LABELS: &str = r#"{job="slurm", stream="run_state", user="ada"}"#;

    /// Returns the tenant, the labels and the line with which a report is sent, under the tightest limits.
    fn send(stages: &str) -> [String; 3] {
        let metrics = JobMetrics::new(&prometheus::Registry::new()).unwrap();
        let stages: Vec<_> = skald_config::yaml::from_str(stages).unwrap();
        let pipeline = Pipeline::compile(&stages, &metrics, false).unwrap();
        let clients = vec![ClientLabels::default()];
        let config = BatchConfig { clients, max_bytes: 1 << 20, max_line_bytes: 4, ..BatchConfig::default() };
        let mut feed = Feed::new(pipeline, Arc::new(config), Some(LineLimit::new(1.0, 0, true)), metrics);

        let labels =
            [("job", "slurm"), ("user", "ada"), (LABEL, LABEL_VALUE), (REPORT_FILE_LABEL, "/lab/7.out")];
        let labels = feed.new_label_set(labels);
        let time = EntryTime::new(5, TimeSource::Upstream);
        feed.line_writer(REPORT.as_bytes(), &labels, 9).push_with_metadata(time, &[], Origin::default(), 0);
        feed.finish(9);

        let push = feed.pop_delivery().unwrap().pushes.remove(0).remove(0);
        let SentEntry { labels, line } = decode_batch(&push.batch.body).unwrap().remove(0);
        assert_eq!(line.timestamp, Some(5));
        [push.tenant, labels, String::from_utf8(line.text).unwrap()]
    }

    #[test]
    fn no_stage_or_limit_changes_or_drops_a_report() {
        for stage in [
            "pack: {labels: [stream]}",
            "{json: {expressions: {message: }}}, {output: {source: message}}",
            "{template: {source: text, template: x}}, {output: {source: text}}",
            "{json: {expressions: {level: , job: id}}}, {labels: {level: }}",
            "{regex: {expression: 'at (?P<day>\\S+)'}}, {timestamp: {source: day, format: '2006-01-02'}}",
            "labeldrop: [stream]",
            "labelallow: [job, user]",
            "static_labels: {stream: stdout}",
            "structured_metadata: {stream: }",
            "drop: {expression: '.*'}",
            "limit: {rate: 1, burst: 1, drop: true}",
            "sampling: {rate: 0}",
            "multiline: {firstline: '^x'}",
            "match: {selector: '{job=\"slurm\"}', action: drop}",
            "replace: {expression: '(failed|state|info)', replace: x}",
            "replace: {source: user, expression: '(.+)', replace: x}",
            "match: {selector: '{job=\"web\"}', stages: [replace: {expression: '(.+)', replace: x}]}",
            "cri: {}",
            "docker: {}",
        ] {
            assert_eq!(send(&format!("[{stage}]")), ["", LABELS, REPORT], "{stage}");
        }
    }

    #[test]
    fn a_report_gets_the_tenant_and_the_labels_of_its_job() {
        let stages = r#"
            - regex: {source: filename, expression: '^/(?P<team>\w+)/'}
            - match: {selector: '{job="slurm"}', stages: [tenant: {source: team}]}
            - match: {selector: '{job="slurm"} |= "failed"', stages: [static_labels: {bad: yes}]}
            - template: {source: owner, template: '{{ ToUpper .user }}'}
            - labels: {owner: }
            - pack: {labels: [user]}"#;
        assert_eq!(send(stages), ["lab", r#"{job="slurm", owner="ADA", stream="run_state"}"#, REPORT]);
    }

    #[test]
    fn each_string_of_a_report_passes_the_masks() {
        for stages in [
            "[replace: {MASK}]",
            "[{replace: {MASK, source: text}}, {output: {source: text}}]",
            "[{replace: {MASK, source: a}}, {template: {source: b, template: '{{ .a }}'}}, {output: {source: b}}]",
            r#"[match: {selector: '{stream="stdout"} |= "pin"', stages: [replace: {MASK}]}]"#,
        ] {
            let [.., line] = send(&stages.replace("MASK", r#"expression: '\bpin="(\d+)"', replace: '"'"#));
            assert_eq!(line, REPORT.replace("12", r#"\""#), "{stages}");
        }
    }

    #[test]
    fn a_report_stays_valid_if_a_mask_erases_its_strings() {
        let [.., line] = send("[replace: {expression: '(?s)(.+)', replace: ''}]");
        assert_eq!(StateReport::parse(line.as_bytes()).unwrap().message, "");
    }
}
