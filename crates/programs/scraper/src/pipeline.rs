//! Pipelines: the sequence of stages that processes the entries of a job, as in Promtail's `pipeline_stages`.
//!
//! A pipeline is compiled into a flat list. The nested stages of a `match` stage follow it in that list, and
//! entries that do not match skip them. Compilation also prunes unused outputs: a parsing stage extracts only
//! the keys that some stage or template reads.
//!
//! Stages exchange values through the *extracted map*, a per-entry key-value map that parsing stages fill and
//! later stages read.

mod buffer;
mod capture;
mod cri;
mod entry;
mod extent;
mod filter;
mod fragments;
mod geoip;
mod inspect;
mod json;
mod labels;
mod launcher;
mod lint;
mod metrics;
mod multiline;
mod multiline_entry;
mod progress;
mod reports;
mod stage;
mod template;
mod timestamp;
mod traceback;

use anyhow::{Context as _, Result, bail};
use rustc_hash::FxHashSet;
use serde_json::Value as Yaml;

use crate::metrics::JobMetrics;
use buffer::BufferView;
use entry::BufferedEntry;
use inspect::InspectedStage;
use reports::ReportPipeline;
use stage::{Flow, Stage};

pub(crate) use buffer::{ClockTime, Release};
pub use entry::TimeSource;
pub(crate) use entry::{Buffers, Entry, EntryTime, LabelSet, NameId, NameInterner};
pub(crate) use extent::{Extent, Offsets, Origin};
pub(crate) use filter::RateLimiter;
pub(crate) use labels::TENANT_LABEL;
pub use lint::{Mistake, find_mistakes};
pub use reports::REPORT_FILE_LABEL;
pub(crate) use stage::Context;

/// The maximum nesting depth of `match` stages.
const MAX_DEPTH: usize = 50;

/// Receives the entries that have passed all stages.
type Emit<'e> = dyn FnMut(&Entry<'_>, &mut Context<'_>) + 'e;

/// A compiled pipeline.
pub struct Pipeline {
    stages: Vec<Box<dyn Stage>>,
    /// The indexes of the stages that have a buffer.
    buffering: Vec<usize>,
    reports: ReportPipeline,
    /// The names of labels and extracted keys.
    pub(crate) names: NameInterner,
}

impl Pipeline {
    /// Compiles the stages of a scrape config. If `inspect` is set, each stage prints its changes to stderr.
    ///
    /// # Errors
    /// Fails if a stage is invalid. The messages follow Promtail.
    pub fn compile(stages: &[Yaml], metrics: &JobMetrics, inspect: bool) -> Result<Self> {
        let names = NameInterner::default();
        let mut compiler = Compiler { stages: vec![], names: &names, metrics, inspect };
        compiler.add_all(stages, 0)?;
        let reports = ReportPipeline::compile(stages, &names, metrics)?;

        let mut stages = compiler.stages;
        if let Some(needed) = needed_keys(&stages) {
            for stage in &mut stages {
                stage.prune_outputs(&needed);
            }
        }

        let buffering = (0..stages.len()).filter(|index| stages[*index].buffer().is_some()).collect();
        Ok(Self { stages, buffering, reports, names })
    }

    /// Runs an entry through the stages. Calls `emit` for each resulting entry, including buffered entries
    /// that a stage flushes.
    pub(crate) fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>, emit: &mut Emit<'_>) {
        self.run_from(0, entry, ctx, emit);
    }

    /// Like [`Self::run`], for an entry that [is a state report](Entry::is_report).
    pub(crate) fn run_report(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>, emit: &mut Emit<'_>) {
        self.reports.run(entry, ctx);
        emit(entry, ctx);
    }

    fn run_from(&mut self, first: usize, entry: &mut Entry<'_>, ctx: &mut Context<'_>, emit: &mut Emit<'_>) {
        let mut index = first;
        while let Some(stage) = self.stages.get_mut(index) {
            let flow = stage.run(entry, ctx);
            if !ctx.flushed.is_empty() {
                // The stage has released earlier entries, which must run through the later stages first. That
                // overwrites `entry`, so if the current entry continues, a copy of it is queued behind them.
                let mut flushed = std::mem::take(&mut ctx.flushed);
                if flow == Flow::Next {
                    flushed.push(entry.to_buffered());
                }
                self.resume(index + 1, &flushed, entry, ctx, emit);
                return;
            }

            match flow {
                Flow::Next => index += 1,
                Flow::Skip(stages) => index += 1 + stages,
                Flow::Stop => return,
            }
        }
        emit(entry, ctx);
    }

    /// Runs the entries that a stage has flushed through the stages from `index` on.
    fn resume(
        &mut self,
        index: usize,
        flushed: &[BufferedEntry],
        entry: &mut Entry<'_>,
        ctx: &mut Context<'_>,
        emit: &mut Emit<'_>,
    ) {
        for buffered in flushed {
            entry.restore(buffered);
            self.run_from(index, entry, ctx, emit);
        }
    }

    /// Flushes some of the buffered entries that `release` selects. Returns `false` if there are none left.
    pub(crate) fn flush(
        &mut self,
        release: Release,
        entry: &mut Entry<'_>,
        ctx: &mut Context<'_>,
        emit: &mut Emit<'_>,
    ) -> bool {
        let largest = self.buffers().max_by_key(|(_, buffer)| buffer.bytes()).map(|(index, _)| index);
        for index in 0..self.stages.len() {
            if release == Release::Largest && largest != Some(index) {
                continue;
            }

            let flushed = self.stages[index].release(release);
            if !flushed.is_empty() {
                self.resume(index + 1, &flushed, entry, ctx, emit);
                return true;
            }
        }
        false
    }

    /// Returns the earliest deadline of any buffered entry.
    pub(crate) fn next_deadline(&self) -> Option<ClockTime> {
        self.buffers().filter_map(|(_, buffer)| buffer.next_deadline()).min()
    }

    /// Returns the approximate memory use of all buffered entries.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.buffers().map(|(_, buffer)| buffer.bytes()).sum()
    }

    /// Calls `visit` with the extent of each buffered entry.
    pub(crate) fn for_each_buffered(&self, visit: &mut dyn FnMut(&Extent)) {
        for (_, buffer) in self.buffers() {
            buffer.for_each_entry(&mut |entry| visit(&entry.extent));
        }
    }

    /// Restores the [`Context::started_streams`] of a file.
    pub(crate) fn restore_started_streams(&mut self, hashes: &[u64]) {
        for stage in &mut self.stages {
            stage.restore_started_streams(hashes);
        }
    }

    fn buffers(&self) -> impl Iterator<Item = (usize, &dyn BufferView)> {
        self.buffering.iter().filter_map(|index| Some((*index, self.stages[*index].buffer()?)))
    }
}

/// Returns the keys of the extracted map that the stages read, or `None` if one may read arbitrary keys.
fn needed_keys(stages: &[Box<dyn Stage>]) -> Option<FxHashSet<NameId>> {
    let mut needed = FxHashSet::default();
    for stage in stages {
        needed.extend(stage.inputs()?);
    }
    Some(needed)
}

struct Compiler<'c> {
    stages: Vec<Box<dyn Stage>>,
    names: &'c NameInterner,
    metrics: &'c JobMetrics,
    inspect: bool,
}

impl Compiler<'_> {
    fn add_all(&mut self, stages: &[Yaml], depth: usize) -> Result<()> {
        if depth > MAX_DEPTH {
            bail!("match stages are nested deeper than {MAX_DEPTH} levels");
        }

        for stage in stages {
            let (name, value) = parse_stage(stage)?;
            self.add(name, value, depth).with_context(|| format!("invalid {name} stage config"))?;
        }
        Ok(())
    }

    fn add(&mut self, name: &str, value: Yaml, depth: usize) -> Result<()> {
        let names = self.names;
        let stage: Box<dyn Stage> = match name {
            "docker" => {
                self.add_all(&docker_stages(), depth + 1)?;
                Box::new(cri::DockerJoinStage::new(names))
            }
            "pipeline" => {
                let stages: Vec<Yaml> = stage::parse_config(value)?;
                return self.add_all(&stages, depth + 1);
            }
            "match" => {
                let config: filter::MatchConfig = stage::parse_config(value)?;
                return self.add_match(&config, depth);
            }
            _ => new_stage(name, value, names, self.metrics)?,
        };

        self.push(name, stage);
        Ok(())
    }

    fn push(&mut self, name: &str, stage: Box<dyn Stage>) {
        self.stages.push(if self.inspect {
            Box::new(InspectedStage { name: name.to_owned(), names: self.names.clone(), stage })
        } else {
            stage
        });
    }

    /// Adds a `match` stage followed by its nested stages, which non-matching entries skip.
    fn add_match(&mut self, config: &filter::MatchConfig, depth: usize) -> Result<()> {
        let mut stage = filter::MatchStage::new(config, self.names)?;

        // Compile the nested stages into a separate list, because the `match` stage needs their number.
        let outer = std::mem::take(&mut self.stages);
        let inner = self.add_all(config.stages.as_deref().unwrap_or_default(), depth + 1);
        let inner_stages = std::mem::replace(&mut self.stages, outer);
        inner?;

        stage.nested_stages = inner_stages.len();
        self.push("match", Box::new(stage));
        self.stages.extend(inner_stages);
        Ok(())
    }
}

/// Returns the name and the settings of a stage.
fn parse_stage(stage: &Yaml) -> Result<(&str, Yaml)> {
    let Yaml::Object(stage) = stage else {
        bail!("pipeline stage must be a map with the stage name as its only key");
    };
    let (name, value) = match stage.iter().next() {
        Some(pair) if stage.len() == 1 => pair,
        _ => bail!("pipeline stage must contain only one key"),
    };

    // As in Promtail, the case of a setting's name does not matter.
    let value = match value {
        Yaml::Object(settings) if lint::known_keys(name).is_some() => {
            settings.iter().map(|(key, value)| (key.to_ascii_lowercase(), value.clone())).collect()
        }
        value => value.clone(),
    };
    Ok((name, value))
}

/// Creates a stage that contains no others.
fn new_stage(name: &str, value: Yaml, names: &NameInterner, metrics: &JobMetrics) -> Result<Box<dyn Stage>> {
    Ok(match name {
        "cri" => Box::new(cri::CriStage::new(value, names)?),
        "regex" => Box::new(capture::RegexStage::new(value, names)?),
        "replace" => Box::new(capture::ReplaceStage::new(value, names)?),
        "logfmt" => Box::new(capture::LogfmtStage::new(value, names)?),
        "json" => Box::new(json::JsonStage::new(value, names)?),
        "template" => Box::new(template::TemplateStage::new(value, names)?),
        "timestamp" => Box::new(timestamp::TimestampStage::new(value, names)?),
        "output" => Box::new(labels::OutputStage::new(value, names)?),
        "labels" => Box::new(labels::LabelsStage::new(value, names)?),
        "static_labels" => Box::new(labels::StaticLabelsStage::new(value, names)?),
        "labeldrop" => Box::new(labels::LabelDropStage(labels::parse_names(value, names, name)?)),
        "labelallow" => Box::new(labels::LabelAllowStage(labels::parse_names(value, names, name)?)),
        "structured_metadata" | "non_indexed_labels" => {
            Box::new(labels::StructuredMetadataStage::new(value, names)?)
        }
        "tenant" => Box::new(labels::TenantStage::new(value, names)?),
        "pack" => Box::new(labels::PackStage::new(value, names)?),
        "decolorize" => Box::new(labels::DecolorizeStage),
        "eventlogmessage" => Box::new(labels::EventLogMessageStage::new(value, names)?),
        "metrics" => Box::new(metrics::MetricsStage::new(value, names, &metrics.custom)?),
        "multiline" => Box::new(multiline::MultilineStage::new(value, names)?),
        "drop" => Box::new(filter::DropStage::new(value, names)?),
        "limit" => Box::new(filter::LimitStage::new(value, names)?),
        "progress" => Box::new(progress::ProgressStage::new()),
        "launcher" => Box::new(launcher::LauncherStage::new(value, names)?),
        "traceback" => Box::new(traceback::TracebackStage::new(value, names)?),
        "sampling" => Box::new(filter::SamplingStage::new(value)?),
        "geoip" => Box::new(geoip::GeoipStage::new(value, names)?),
        other => bail!("unknown stage type: {other}"),
    })
}

/// Returns the stages that parse Docker's JSON format.
fn docker_stages() -> Vec<Yaml> {
    const STAGES: &str = "
        - json: {expressions: {output: log, stream: stream, timestamp: time}}
        - labels: {stream: }
        - timestamp: {source: timestamp, format: RFC3339Nano}
        - output: {source: output}";
    skald_config::yaml::from_str(STAGES).expect("STAGES is valid YAML")
}

#[cfg(test)]
mod tests;
