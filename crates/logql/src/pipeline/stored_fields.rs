//! Runs `json` and `logfmt` on fields: the values that they extracted when the line was stored.

use skald_model::LineFormat;

use super::ParserHints;
use super::columnar::{NeedsLine, RowFields};
use super::extract::{Extractor, LabelSink as _};
use super::json_scan::ScanError;
use super::labels::{Category, EntryState, NameId};
use super::parsers::{Outcome, Parser, to_outcome};
use super::path::Step;

impl Parser {
    /// Like [`Parser::run`], but takes the fields that were extracted from the line when it was stored.
    pub(super) fn run_on_fields(
        &self,
        fields: &RowFields<'_>,
        state: &mut EntryState,
        hints: &ParserHints,
    ) -> Result<Outcome, NeedsLine> {
        use LineFormat::{Json, JsonWithPairs, Text, UnparsedText};

        let mut extractor = Extractor::new(state, hints);
        if extractor.is_complete() && !self.overwrites(hints, extractor.state) {
            return Ok(Outcome::Done);
        }

        // The format tells which parser produced the stored fields: `json` for `Json` and `JsonWithPairs`, and `logfmt`
        // for `Text`. `UnparsedText` is not JSON and has no stored fields.
        match (self, fields.format) {
            (Parser::Json, Json | JsonWithPairs) | (Parser::Logfmt { .. }, Text) => {
                extract_named_fields(fields, &mut extractor)
            }
            (Parser::Json, Text | UnparsedText) => {
                Ok(to_outcome(Err(ScanError::MalformedObject.into()), state))
            }
            // Unlike `JsonWithPairs`, such a line has nothing that looks like `key=value`.
            (Parser::Logfmt { .. }, Json) => Ok(Outcome::Done),
            (Parser::JsonPaths(paths), Json | JsonWithPairs) => extract_path_fields(fields, paths, state),
            _ => Err(NeedsLine),
        }
    }
}

/// Runs plain `json` or `logfmt` on stored fields.
fn extract_named_fields(fields: &RowFields<'_>, extractor: &mut Extractor<'_>) -> Result<Outcome, NeedsLine> {
    let mut result = Ok(());
    for (name, value) in fields.named() {
        let name = extractor.state.names.intern(name);
        if result.is_ok()
            && let Some(label) = extractor.target_label(name)
            && let Some(value) = value?
        {
            result = extractor.set(label, value);
        }
    }
    Ok(to_outcome(result, extractor.state))
}

/// Runs `json` with parameters on stored fields.
fn extract_path_fields(
    fields: &RowFields<'_>,
    paths: &[(NameId, Vec<Step>)],
    state: &mut EntryState,
) -> Result<Outcome, NeedsLine> {
    for (name, path) in paths {
        let Some(value) = fields.at_path(state.names.name(*name), path) else { continue };
        let value = value?;
        let label = state.parsed_name(*name);

        // The column holds null both for a JSON null and for a missing key. Either normally sets the label to the
        // empty string. If the entry already has a label of this name, however, only a JSON null sets anything, and
        // only the line can tell the two apart.
        if value.is_none() && (label != *name || state.get(label).is_some()) {
            return Err(NeedsLine);
        }
        state.set(Category::Parsed, label, value.unwrap_or_default());
    }
    Ok(Outcome::Done)
}
