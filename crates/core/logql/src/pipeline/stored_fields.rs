//! Runs `json` and `logfmt` on fields: the values that they extracted when the line was stored.

use skald_model::LineFormat;

use super::ParserHints;
use super::columnar::{FieldOrigin, NeedsLine, RowFields};
use super::extract::{Extractor, LabelSink as _};
use super::json_scan::ScanError;
use super::labels::{Category, EntryState, NameId};
use super::parsers::{Outcome, Parser, clear_logfmt_labels, to_outcome};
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
            (Parser::LogfmtKeys { keys, .. }, Text | Json) => extract_key_fields(fields, keys, state, hints),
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
        let found = fields
            .for_label(state.names.name(*name))
            .find(|(origin, _)| matches!(origin, FieldOrigin::JsonPath(steps) if steps == path));
        let Some((_, value)) = found else { continue };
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

/// Runs `logfmt` with parameters on stored fields.
fn extract_key_fields(
    fields: &RowFields<'_>,
    keys: &[(NameId, String)],
    state: &mut EntryState,
    hints: &ParserHints,
) -> Result<Outcome, NeedsLine> {
    clear_logfmt_labels(keys, state);
    for (name, _) in keys {
        let label = state.parsed_name(*name);
        if hints.required.as_ref().is_some_and(|required| !required.contains(&label)) {
            continue;
        }

        let sources: Vec<&str> =
            keys.iter().filter(|(other, _)| other == name).map(|(_, key)| key.as_str()).collect();
        match only_pair(fields, state.names.name(*name), &sources)? {
            Some(value) => state.set(Category::Parsed, label, value),
            // A key without a value is null in its column, but would set the label that a collision has renamed.
            None if label != *name => return Err(NeedsLine),
            None => {}
        }
    }
    Ok(Outcome::Done)
}

/// Returns the value of the logfmt key that is named `label` or one of `sources`. If several have a value, only the
/// line tells which is last.
fn only_pair<'a>(
    fields: &RowFields<'a>,
    label: &str,
    sources: &[&str],
) -> Result<Option<&'a [u8]>, NeedsLine> {
    let mut found = None;
    for (origin, value) in fields.for_label(label) {
        if fields.format == LineFormat::Text
            && matches!(origin, FieldOrigin::LogfmtKey(key) if key == label || sources.contains(&key.as_str()))
            && let Some(value) = value?
            && found.replace(value).is_some()
        {
            return Err(NeedsLine);
        }
    }
    Ok(found)
}
