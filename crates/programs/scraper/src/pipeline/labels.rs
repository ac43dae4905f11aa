//! Stages that set labels, structured metadata, the tenant or the line, and the `eventlogmessage` stage.
//!
//! Most of them read the entry's extracted map.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use rustc_hash::FxHashSet;
use serde::Deserialize;
use serde_json::Value as Yaml;
use skald_model::ansi;
use skald_model::label_text::is_label_name;

use super::entry::{Entry, EntryTime, NameId, NameInterner, Span, TimeSource, Value, ValueRef};
use super::json;
use super::stage::{Context, Flow, Stage, parse_config};

/// The internal label that carries the tenant ID until the entry is batched.
pub(crate) const TENANT_LABEL: &str = "__tenant_id__";

/// Pairs of a target name and its source key in the extracted map. The key defaults to the name.
type Sources = Vec<(NameId, NameId)>;

fn parse_sources(value: Yaml, names: &NameInterner, stage_name: &'static str) -> Result<Sources> {
    let pairs: BTreeMap<String, Option<String>> = parse_config(value)?;
    if pairs.is_empty() {
        bail!("{stage_name} stage config cannot be empty");
    }

    let mut sources = vec![];
    for (name, source) in pairs {
        if !is_label_name(&name) {
            bail!("invalid label name: {name}");
        }
        let source = non_empty(source).unwrap_or_else(|| name.clone());
        sources.push((names.intern(&name), names.intern(&source)));
    }
    Ok(sources)
}

fn non_empty(setting: Option<String>) -> Option<String> {
    setting.filter(|text| !text.is_empty())
}

/// Returns an extracted value, unless it is not UTF-8 and therefore not a valid label value.
fn text_value(entry: &mut Entry<'_>, name: NameId) -> Option<Span> {
    entry.value_span(name).filter(|value| str::from_utf8(entry.bytes(*value)).is_ok())
}

/// The `labels` stage: sets labels from the extracted map.
pub(super) struct LabelsStage(Sources);

impl LabelsStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        parse_sources(value, names, "label").map(Self)
    }
}

impl Stage for LabelsStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        for (label, source) in &self.0 {
            if let Some(value) = text_value(entry, *source) {
                entry.set_label(*label, Some(value));
            }
        }
        Flow::Next
    }

    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(self.0.iter().map(|(_, source)| *source).collect())
    }
}

/// The `structured_metadata` stage: sets structured metadata from the extracted map or from labels. A label
/// that is named as a source is removed.
pub(super) struct StructuredMetadataStage(Sources);

impl StructuredMetadataStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        parse_sources(value, names, "structured_metadata").map(Self)
    }
}

impl Stage for StructuredMetadataStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        for (name, source) in &self.0 {
            let label = entry.label(*source).map(<[u8]>::to_vec);
            let value = entry.value_span(*source).or_else(|| label.as_ref().map(|label| entry.alloc(label)));
            if let Some(value) = value {
                entry.add_metadata(*name, value);
            }
            if label.is_some() {
                entry.set_label(*source, None);
            }
        }
        Flow::Next
    }

    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(self.0.iter().map(|(_, source)| *source).collect())
    }
}

/// The `static_labels` stage: sets labels to fixed values.
pub(super) struct StaticLabelsStage(Vec<(NameId, Vec<u8>)>);

impl StaticLabelsStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let pairs: BTreeMap<String, String> = parse_config(value)?;
        if pairs.is_empty() {
            bail!("static_labels stage config cannot be empty");
        }

        let mut labels = vec![];
        for (name, value) in pairs {
            if !is_label_name(&name) {
                bail!("invalid label name: {name}");
            }
            if !value.is_empty() {
                labels.push((names.intern(&name), value.into_bytes()));
            }
        }
        Ok(Self(labels))
    }
}

impl Stage for StaticLabelsStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        for (name, value) in &self.0 {
            let value = entry.alloc(value);
            entry.set_label(*name, Some(value));
        }
        Flow::Next
    }
}

/// Parses the config of a stage that is a list of label names.
pub(super) fn parse_names(value: Yaml, names: &NameInterner, stage_name: &str) -> Result<FxHashSet<NameId>> {
    let listed: Vec<String> = parse_config(value)?;
    if listed.is_empty() {
        bail!("{stage_name} stage config cannot be empty");
    }
    Ok(listed.iter().map(|name| names.intern(name)).collect())
}

/// The `labeldrop` stage: removes the listed labels.
pub(super) struct LabelDropStage(pub(super) FxHashSet<NameId>);

impl Stage for LabelDropStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        for name in &self.0 {
            if entry.label(*name).is_some() {
                entry.set_label(*name, None);
            }
        }
        Flow::Next
    }
}

/// The `labelallow` stage: removes all labels but the listed ones.
pub(super) struct LabelAllowStage(pub(super) FxHashSet<NameId>);

impl Stage for LabelAllowStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        let unlisted: Vec<_> =
            entry.labels().map(|(name, _)| name).filter(|name| !self.0.contains(name)).collect();
        for name in unlisted {
            entry.set_label(name, None);
        }
        Flow::Next
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct TenantConfig {
    label: Option<String>,
    source: Option<String>,
    value: Option<String>,
}

enum TenantSource {
    Label(NameId),
    Source(NameId),
    Value(String),
}

/// The `tenant` stage: sets the tenant ID from a label, an extracted value or a constant.
pub(super) struct TenantStage {
    label: NameId,
    source: TenantSource,
}

impl TenantStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: TenantConfig = parse_config(value)?;
        let source = match (non_empty(config.label), non_empty(config.source), non_empty(config.value)) {
            (Some(label), None, None) => TenantSource::Label(names.intern(&label)),
            (None, Some(source), None) => TenantSource::Source(names.intern(&source)),
            (None, None, Some(value)) => TenantSource::Value(value),
            (None, None, None) => bail!("label, source or value config are required"),
            _ => bail!(
                "label, source and value are mutually exclusive: you should set source, value or label but not all"
            ),
        };
        Ok(Self { label: names.intern(TENANT_LABEL), source })
    }
}

impl Stage for TenantStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        let tenant = match &self.source {
            TenantSource::Value(value) => Some(entry.alloc(value.as_bytes())),
            TenantSource::Source(source) => entry.value_span(*source),
            TenantSource::Label(label) => {
                let value = entry.label(*label).map(<[u8]>::to_vec);
                value.map(|value| entry.alloc(&value))
            }
        };

        if tenant.is_some_and(|tenant| !entry.bytes(tenant).is_empty()) {
            entry.set_label(self.label, tenant);
        }
        Flow::Next
    }

    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(if let TenantSource::Source(source) = self.source { vec![source] } else { vec![] })
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct OutputConfig {
    source: String,
}

/// The `output` stage: replaces the line with an extracted value.
pub(super) struct OutputStage(NameId);

impl OutputStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: OutputConfig = parse_config(value)?;
        if config.source.is_empty() {
            bail!("output source value is required if output is specified");
        }
        Ok(Self(names.intern(&config.source)))
    }
}

impl Stage for OutputStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        if let Some(line) = entry.value_span(self.0) {
            entry.set_line(line);
        }
        Flow::Next
    }

    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(vec![self.0])
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct PackConfig {
    labels: Vec<String>,
    ingest_timestamp: Option<bool>,
}

/// The `pack` stage: wraps the line in a JSON object together with the listed labels and extracted values.
pub(super) struct PackStage {
    /// Sorted by name.
    names: Vec<(String, NameId)>,
    ingest_timestamp: bool,
}

impl PackStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let mut config: PackConfig = parse_config(value)?;
        config.labels.sort();
        config.labels.dedup();
        let interned = config.labels.into_iter().map(|name| (name.clone(), names.intern(&name))).collect();
        Ok(Self { names: interned, ingest_timestamp: config.ingest_timestamp.unwrap_or(true) })
    }
}

impl Stage for PackStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        let mut out = "{".to_owned();
        for (key, name) in &self.names {
            if let Some(value) = entry.value_span(*name) {
                out.push_str(&format!("{}:{},", json::to_go_json(key), json_string(entry, value)));
                if entry.label(*name).is_some() {
                    entry.set_label(*name, None);
                }
            }
        }
        out.push_str(&format!("\"_entry\":{}}}", json_string(entry, entry.line_span())));

        let line = entry.alloc(out.as_bytes());
        entry.set_line(line);
        if self.ingest_timestamp {
            // Prefer the saved read time to the current time. It is the same when the line is sent again
            // after a restart, so the server can deduplicate the line.
            entry.time = EntryTime::new(entry.time.read_at.unwrap_or(ctx.now), TimeSource::Generated);
        }
        Flow::Next
    }

    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(self.names.iter().map(|(_, name)| *name).collect())
    }
}

fn json_string(entry: &Entry<'_>, span: Span) -> String {
    json::to_go_json(&String::from_utf8_lossy(entry.bytes(span)))
}

/// The `decolorize` stage: strips ANSI escape sequences from the line.
pub(super) struct DecolorizeStage;

impl Stage for DecolorizeStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        let line = entry.line();
        if ansi::has_escape(line) {
            let mut text = Vec::with_capacity(line.len());
            ansi::strip(line, &mut text);
            let line = entry.alloc(&text);
            entry.set_line(line);
        }
        Flow::Next
    }
}

/// The `eventlogmessage` stage: extracts the `name: value` lines of a Windows event message.
pub(super) struct EventLogMessageStage {
    source: NameId,
    names: NameInterner,
    overwrite_existing: bool,
    drop_invalid_labels: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct EventLogMessageConfig {
    source: Option<String>,
    overwrite_existing: bool,
    drop_invalid_labels: bool,
}

/// Extraction stops at this many interned names per job, to bound memory: names are never evicted.
const MAX_INTERNED_NAMES: usize = 10_000;

impl EventLogMessageStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: EventLogMessageConfig = parse_config(value)?;
        let source = config.source.unwrap_or_else(|| "message".into());
        Ok(Self {
            source: names.intern(&source),
            names: names.clone(),
            overwrite_existing: config.overwrite_existing,
            drop_invalid_labels: config.drop_invalid_labels,
        })
    }

    /// Converts the name of a field to a valid key. Returns `None` if the field is skipped.
    fn key_for(&self, name: &str) -> Option<String> {
        if is_label_name(name) {
            Some(name.to_owned())
        } else if self.drop_invalid_labels || name.is_empty() {
            None
        } else {
            Some(name.replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "_"))
        }
    }
}

impl Stage for EventLogMessageStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        let Some(ValueRef::Text(message)) = entry.value(self.source) else { return Flow::Next };
        let message = String::from_utf8_lossy(message).into_owned();

        for line in message.split("\r\n") {
            let Some((name, value)) = line.split_once(':') else { continue };
            let Some(mut name) = self.key_for(name.trim()) else { continue };

            if self.names.len() >= MAX_INTERNED_NAMES {
                break;
            }
            if !self.overwrite_existing && entry.value(self.names.intern(&name)).is_some() {
                name.push_str("_extracted");
            }
            let value = entry.alloc(value.trim().as_bytes());
            entry.set_value(self.names.intern(&name), Some(Value::Text(value)));
        }
        Flow::Next
    }

    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(vec![self.source])
    }
}
