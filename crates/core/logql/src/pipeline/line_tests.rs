//! What a pipeline that runs on columns needs to know about the text of a line, which it learns from the line's template.

use skald_model::line_template::{Match, WordSearch};
use skald_model::{ColumnBatch, ColumnSource, FieldLookup, FieldRef, ansi};

use super::entry_filter::Operand;

/// A question about a stored line.
#[derive(Debug)]
pub(super) enum LineTest {
    /// Does it have this operand of an entry filter?
    Operand(Box<Operand>),
    /// Would `decolorize` leave it unchanged?
    IsPlain,
}

impl LineTest {
    /// Returns the field whose column the test reads, besides the templates.
    pub(super) fn field(&self) -> Option<FieldRef> {
        let Self::Operand(operand) = self else { return None };
        operand.field_name().map(|name| FieldRef { name, lookup: FieldLookup::First })
    }

    /// Returns the answers for `rows`, indexed by row.
    pub(super) fn evaluate(&self, batch: &ColumnBatch, rows: &[u32]) -> Vec<Match> {
        let Some(templates) = &batch.templates else {
            return vec![Match::Maybe; rows.last().map_or(0, |last| *last as usize + 1)];
        };
        match self {
            Self::Operand(operand) => {
                let values = operand.field_name().and_then(|name| batch.column(ColumnSource::Field, &name));
                operand.match_lines(templates, values, rows)
            }
            Self::IsPlain => {
                templates.by_row(&templates.map(&WordSearch::ALL, Match::Maybe, is_plain)).collect()
            }
        }
    }
}

fn is_plain(template: &[u8]) -> Match {
    if ansi::has_escape(template) { Match::Maybe } else { Match::Always }
}

#[test]
fn boundaries_make_a_number_a_required_token() {
    for (pattern, expected) in [
        (r"\b48213\b", "48213"),
        (r"job\s+(48213|77777)$", "48213 77777"),
        (r"(?i)\b00F067aa\b", "00f067aa"),
        (r"\b48213", ""),
        (r"\s*48213\b", ""),
        (r"\D48213\b", ""),
        (r"\b48213\B", ""),
        (r"\b48213\b|other", ""),
    ] {
        let regex = skald_regex::Regex::new(pattern, skald_regex::Mode::Search).unwrap();
        let filters = super::line::lower_regex(regex, false);
        let [skald_model::LineFilter::Matches(regex)] = &filters[..] else { panic!("{pattern}") };
        assert_eq!(regex.tokens.concat().join(" "), expected, "{pattern}");
    }
}
