//! The tool `patterns`.

use std::cmp::Reverse;

use schemars::JsonSchema;
use serde::Deserialize;
use skald_diagnosis::Rfc3339;
use skald_model::time::SECOND;

use super::{Tool, bounded};
use crate::api::{Api, Form};
use crate::error::Result;
use crate::response::{Response, Share};
use crate::selection::{Lookback, Selection, SelectionArgs};
use crate::{lines, no_match};

/// The most patterns that the server returns.
const MAX_PATTERNS: usize = 5000;
const DEFAULT_LIMIT: usize = 20;
const MAX_LIMIT: usize = 1000;

/// Groups the matching lines into message templates with counts and first and last times. Finds common or
/// rare messages, or those that appeared first or last.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Patterns {
    #[serde(flatten)]
    selection: SelectionArgs,
    /// Default: frequent
    #[serde(default)]
    order: Order,
    /// Default: 20
    limit: Option<usize>,
    /// Patterns to skip
    #[serde(default)]
    offset: usize,
}

#[derive(Clone, Copy, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Order {
    #[default]
    Frequent,
    Rare,
    Newest,
    Oldest,
}

#[derive(Deserialize)]
pub(super) struct Report {
    pub(super) lines: usize,
    pub(super) total_patterns: usize,
    pub(super) patterns: Vec<Pattern>,
    pub(super) warnings: Vec<String>,
}

#[derive(Deserialize)]
pub(super) struct Pattern {
    pattern: String,
    level: String,
    pub(super) lines: usize,
    first: Rfc3339,
    last: Rfc3339,
    examples: Vec<Example>,
}

#[derive(Deserialize)]
pub(super) struct Example {
    pub(super) timestamp: Rfc3339,
    pub(super) line: String,
}

impl Tool for Patterns {
    async fn run(self, api: &Api<'_>) -> Result<Response> {
        let limit = bounded("limit", self.limit.unwrap_or(DEFAULT_LIMIT), 1..=MAX_LIMIT)?;
        let offset = bounded("offset", self.offset, 0..=MAX_PATTERNS - 1)?;
        let selection = self.selection.resolve_logs(api, Lookback::Hour).await?;

        // The server returns the most frequent patterns first. Any other order needs all patterns, to sort them here.
        let needed = if self.order == Order::Frequent { offset + limit } else { MAX_PATTERNS };
        let mut report = fetch(api, &selection, needed.min(MAX_PATTERNS)).await?;
        if report.lines == 0 {
            return Ok(no_match::explain(api, &selection).await);
        }
        match self.order {
            Order::Frequent => {}
            Order::Rare => report.patterns.reverse(),
            Order::Oldest => report.patterns.sort_by_key(|pattern| pattern.first),
            Order::Newest => report.patterns.sort_by_key(|pattern| Reverse(pattern.first)),
        }

        let mut response = selection.respond(api, "patterns");
        response.warnings(&report.warnings);
        response.note(format!("{} lines in {} patterns.", report.lines, report.total_patterns));
        if report.total_patterns > MAX_PATTERNS {
            response.note(format!(
                "Only the {MAX_PATTERNS} most frequent can be listed. Narrow the query for the others."
            ));
        }
        response.note(r#"<…> marks what varies. For the lines of one, search for its words, or add |= pattern("…") to the LogQL."#);

        let page = report.patterns.iter().skip(offset).take(limit);
        let rows: Vec<_> = page.map(Pattern::template_row).collect();
        let next = offset + response.rows(&rows, Share::All);
        response.next_page(next, report.total_patterns, "patterns");
        Ok(response)
    }
}

/// Returns the totals of `selection`, and its `limit` most frequent patterns.
pub(super) async fn fetch(api: &Api<'_>, selection: &Selection, limit: usize) -> Result<Report> {
    // The server computes a histogram for each pattern. No tool shows it, so one step spans the whole range.
    let step_seconds = (selection.range.end - selection.range.start) / SECOND + 1;
    let form = Form::new(&selection.query, selection.range).with("limit", limit).with("step", step_seconds);
    api.json("/api/v1/patterns", form).await
}

impl Pattern {
    /// Describes the pattern by one of its lines.
    pub(super) fn example_row(&self) -> String {
        self.row(self.examples.first().map_or(&self.pattern, |example| &example.line))
    }

    fn template_row(&self) -> String {
        if self.lines == 1 { self.example_row() } else { self.row(&self.pattern) }
    }

    fn row(&self, text: &str) -> String {
        let span = lines::span(self.first.0, self.last.0);
        format!("{}x{} {span}: {}", self.lines, level_suffix(&self.level), lines::indent(text))
    }
}

/// Returns `level` after a space, if it is known.
pub(super) fn level_suffix(level: &str) -> String {
    if level == "unknown" { String::new() } else { format!(" {level}") }
}
