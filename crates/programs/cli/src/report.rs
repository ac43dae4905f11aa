//! What the commands that print a report share.

use clap::ValueEnum;

/// Longer patterns and lines are cut in tables.
const MAX_CELL_CHARS: usize = 200;

/// The value of `--output` for a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ReportFormat {
    /// Tables.
    Default,
    /// The response of the HTTP API.
    #[value(alias = "jsonl")]
    Json,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cell_is_one_short_line_without_control_characters() {
        assert_eq!(cell("\x1b[31mé\nb"), r"\u{1b}[31mé\nb");
        assert_eq!(cell(&"é".repeat(300)), "é".repeat(MAX_CELL_CHARS) + "…");
    }
}
