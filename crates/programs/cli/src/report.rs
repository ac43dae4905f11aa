//! What the commands that print a report share.

use std::io::Write as _;

use anyhow::{Context as _, Result};
use clap::ValueEnum;
use serde::de::DeserializeOwned;

use crate::session::Session;

/// Longer patterns and lines are cut in tables.
const MAX_CELL_CHARS: usize = 200;

/// Flags that select how an analysis is printed.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Output")]
pub(crate) struct ReportFlags {
    /// Maximum number of rows per table
    #[arg(short = 'n', long, value_name = "N", default_value_t = 30)]
    limit: usize,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "default")]
    output: ReportFormat,
}

/// [`ReportFlags`] of a report that has a query for each row.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct TableFlags {
    #[command(flatten)]
    pub(crate) report: ReportFlags,
    /// Print the query for the lines of each row
    #[arg(long, help_heading = "Output")]
    pub(crate) queries: bool,
}

/// The value of `--output` for a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ReportFormat {
    /// Tables.
    Default,
    /// The response of the HTTP API.
    #[value(alias = "jsonl")]
    Json,
}

impl ReportFlags {
    /// Returns `true` if the caller of [`Self::fetch`] has to print the report.
    pub(crate) fn is_text(&self) -> bool {
        self.output == ReportFormat::Default
    }

    /// Requests an analysis. For JSON output, also prints the response.
    pub(crate) async fn fetch<T: DeserializeOwned>(
        &self,
        session: &mut Session,
        path: &str,
        mut parameters: Vec<(&str, String)>,
    ) -> Result<T> {
        parameters.push(("limit", self.limit.to_string()));
        let body = session.client.get(path, &parameters).await?;

        if !self.is_text() {
            session.out.write_all(&body).context("failed to write")?;
        }
        serde_json::from_slice(&body).with_context(|| format!("unexpected response from {path}"))
    }
}

/// Returns `text` as one line of limited length that cannot control the terminal.
pub(crate) fn cell(text: &str) -> String {
    let mut cell = String::new();
    for (index, character) in text.chars().enumerate() {
        if index == MAX_CELL_CHARS {
            return cell + "…";
        }
        if character.is_control() {
            cell.extend(character.escape_default());
        } else {
            cell.push(character);
        }
    }
    cell
}

/// Returns a table row that has only a last column. Its text is not cut, because it may be a query to copy.
pub(crate) fn continuation<const N: usize>(text: &str) -> [String; N] {
    let mut row = std::array::from_fn(|_| String::new());
    row[N - 1] = text.replace(char::is_control, " ");
    row
}

/// Formats `part` as a percentage of `total`.
pub(crate) fn format_share(part: u64, total: u64) -> String {
    let percent = 100.0 * part as f64 / total.max(1) as f64;
    if part > 0 && percent < 0.1 { "<0.1%".to_owned() } else { format!("{percent:.1}%") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cell_is_one_short_line_without_control_characters() {
        assert_eq!(cell("\x1b[31mé\nb"), r"\u{1b}[31mé\nb");
        assert_eq!(cell(&"é".repeat(300)), "é".repeat(MAX_CELL_CHARS) + "…");
    }
}
