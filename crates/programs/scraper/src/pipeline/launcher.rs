//! The `launcher` stage for logs of distributed jobs. Promtail has no equivalent.

use anyhow::Result;
use serde::Deserialize;
use serde_json::Value as Yaml;
use skald_records::launcher::{Prefix, find_run_id};

use super::entry::{Entry, NameId, NameInterner, Span, Value};
use super::stage::{Context, Flow, Stage, parse_config};

/// The name of the structured metadata that holds the rank.
pub(super) const RANK: &str = "rank";

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct LauncherConfig {
    /// Whether to remove the rank prefix from the line.
    strip: bool,
}

/// Extracts the process rank and the run ID, and adds them as structured metadata.
pub(super) struct LauncherStage {
    strip: bool,
    rank_name: NameId,
    run_id_name: NameId,
}

impl LauncherStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let LauncherConfig { strip } = parse_config(value)?;
        let rank_name = names.intern(RANK);
        let run_id_name = names.intern("run_id");
        Ok(Self { strip, rank_name, run_id_name })
    }
}

impl Stage for LauncherStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        let line = entry.line_span();
        let text = entry.line();
        let prefix = Prefix::parse(text);
        let run_id = find_run_id(text);

        if self.strip
            && let Some(Prefix { len, .. }) = prefix
        {
            let start = if text.get(len) == Some(&b' ') { len + 1 } else { len };
            entry.set_line(line.slice(start, text.len()));
        }

        if let Some(Prefix { rank, .. }) = prefix {
            add_field(entry, self.rank_name, line.slice(rank.start, rank.end));
        }
        if let Some(run_id) = run_id {
            add_field(entry, self.run_id_name, line.slice(run_id.start, run_id.end));
        }
        Flow::Next
    }
}

/// Adds a value as structured metadata, and to the extracted map.
#[inline]
fn add_field(entry: &mut Entry<'_>, name: NameId, value: Span) {
    entry.add_metadata(name, value);
    entry.set_value(name, Some(Value::Text(value)));
}
