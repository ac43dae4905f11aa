//! The tool `errors`.

use schemars::JsonSchema;
use serde::Deserialize;
use skald_diagnosis::Rfc3339;

use super::{Tool, bounded};
use crate::api::{Api, Form};
use crate::error::Result;
use crate::response::{Response, Share};
use crate::selection::{Lookback, SelectionArgs, Start};
use crate::{lines, no_match};

const MAX_KINDS: usize = 1000;
const PAGE_KINDS: usize = 20;

/// Groups errors and stack traces by kind, with counts, root causes, and whether each is new this week.
#[derive(Deserialize, JsonSchema)]
pub(super) struct Errors {
    #[serde(flatten)]
    selection: SelectionArgs,
    /// Kinds to skip
    #[serde(default)]
    offset: usize,
}

#[derive(Deserialize)]
struct Report {
    errors: u64,
    total_kinds: usize,
    kinds: Vec<Kind>,
    warnings: Vec<String>,
}

#[derive(Deserialize)]
struct Kind {
    signature: String,
    message: String,
    exceptions: Vec<String>,
    example: String,
    count: u64,
    first: Rfc3339,
    last: Rfc3339,
    is_new: Option<bool>,
    search: String,
    exact_term: String,
}

impl Tool for Errors {
    async fn run(self, api: &Api<'_>) -> Result<Response> {
        let offset = bounded("offset", self.offset, 0..=MAX_KINDS - 1)?;
        let selection = self.selection.resolve_logs(api, Lookback::Hour).await?;
        let form = Form::new(&selection.query, selection.range).with("limit", MAX_KINDS);
        let report: Report = api.json("/api/v1/errors", form).await?;
        if report.errors == 0 && !selection.has_lines(api).await? {
            return Ok(no_match::explain(api, &selection).await);
        }

        let mut response = selection.respond(api, "errors");
        response.warnings(&report.warnings);
        response.note(format!(
            "{} errors of {} kinds, new ones first. For a kind's trace, repeat with its query.",
            report.errors, report.total_kinds
        ));
        if report.errors == 0 && !selection.text.is_empty() {
            response.note("A word is looked for only in the text of lines; service:NAME selects a service.");
        } else if selection.start == Start::OldestLine {
            response.note("No kind can be new, since no logs precede this range. To see the new ones, set start=now-1h.");
        }

        let rows: Vec<_> = report.kinds.iter().skip(offset).take(PAGE_KINDS).map(Kind::row).collect();
        let next = offset + response.rows(&rows, Share::All);
        if let Some(first) = report.kinds.get(offset) {
            response.rows(&[format!("Example of the first: {}", lines::indent(&first.example))], Share::All);
        }
        response.next_page(next, report.total_kinds, "kinds");
        Ok(response)
    }
}

impl Kind {
    fn row(&self) -> String {
        let novelty = if self.is_new == Some(true) { " new" } else { "" };
        let cause = self.exceptions.last().unwrap_or(&self.message);
        let text = format!("{}\n{cause}\nquery: {} {}", self.signature, self.search, self.exact_term);
        format!(
            "{}x{novelty} {}: {}",
            self.count,
            lines::span(self.first.0, self.last.0),
            lines::indent(&text)
        )
    }
}
