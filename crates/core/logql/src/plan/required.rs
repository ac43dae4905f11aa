//! Derives the values that storage can look up in an index from label filters and entry filters.

use skald_model::{Hazard, Hazards, MatchOp, Matcher, RequiredValue, ValuePlace, ValueText};

use crate::ast::{LabelFilter, Stage};
use crate::pipeline::{DUPLICATE_SUFFIX, ERROR, ERROR_DETAILS, EntryFilter, line};

/// Limits on what a query looks up.
const MAX_REQUIRED_VALUES: usize = 8;
const MAX_ALTERNATIVES: usize = 16;

/// Returns the values that every result of `stages` has.
pub(super) fn required_values(stages: &[Stage]) -> Vec<RequiredValue> {
    let values = label_values(stages).into_iter().chain(stages.iter().filter_map(entry_text));
    values.filter(|value| value.alternatives.len() <= MAX_ALTERNATIVES).take(MAX_REQUIRED_VALUES).collect()
}

/// An index knows only stored labels and the values of JSON or logfmt keys. The search therefore ends at the first stage
/// that could produce any other value, such as `regexp` or `label_format`.
fn label_values(stages: &[Stage]) -> Vec<RequiredValue> {
    let mut values = Vec::new();
    let mut is_decolorized = false;
    for stage in stages {
        match stage {
            Stage::LabelFilter(filter) => {
                for alternatives in filter.conjuncts().into_iter().filter_map(filter_texts) {
                    if is_decolorized {
                        values.extend(before_decolorize(alternatives));
                    } else {
                        values.push(RequiredValue { alternatives, unless: Hazards::NONE });
                    }
                }
            }
            Stage::Decolorize if !is_decolorized => is_decolorized = true,
            Stage::LineFilter(_)
            | Stage::Json(_)
            | Stage::Logfmt { .. }
            | Stage::Drop(_)
            | Stage::Keep(_) => {}
            _ => break,
        }
    }
    values
}

/// Returns texts of which every entry that passes `filter` has one.
fn filter_texts(filter: &LabelFilter) -> Option<Vec<ValueText>> {
    match filter {
        LabelFilter::Matcher(matcher) => matcher_texts(matcher),
        LabelFilter::Or(left, right) => Some([filter_texts(left)?, filter_texts(right)?].concat()),
        LabelFilter::And(left, right) => {
            let sides = filter_texts(left).into_iter().chain(filter_texts(right));
            sides.max_by_key(|texts| texts.iter().map(|value| value.text.len()).min())
        }
        LabelFilter::Compare(..) | LabelFilter::Ip { .. } => None,
    }
}

fn matcher_texts(matcher: &Matcher) -> Option<Vec<ValueText>> {
    // The error labels are not stored, and a label that ends in `_extracted` may be stored without that suffix.
    let name = matcher.name.to_string();
    if name == ERROR || name == ERROR_DETAILS || name.ends_with(DUPLICATE_SUFFIX) {
        return None;
    }

    match (matcher.op, matcher.regex()) {
        (MatchOp::Equal, _) => verbatim_texts(&ValuePlace::Label(name), vec![matcher.value.to_string()]),
        (MatchOp::Match, Some(regex)) => match line::matched_values(regex) {
            Some(values) => verbatim_texts(&ValuePlace::Label(name), values),
            None => verbatim_texts(&ValuePlace::InLabel(name), line::matched_substrings(regex)?),
        },
        _ => None,
    }
}

fn verbatim_texts(place: &ValuePlace, texts: Vec<String>) -> Option<Vec<ValueText>> {
    let are_verbatim =
        texts.iter().all(|text| !text.is_empty() && text.bytes().all(RequiredValue::is_verbatim));
    are_verbatim.then(|| texts.into_iter().map(|text| ValueText { place: place.clone(), text }).collect())
}

/// Returns what the stored entry has, given the texts in its decolorized form. A color may adjoin any token.
fn before_decolorize(alternatives: Vec<ValueText>) -> [RequiredValue; 2] {
    let tokens = alternatives.iter().map(|value| {
        let longest = value.text.split(|c: char| !c.is_ascii_alphanumeric()).max_by_key(|token| token.len());
        let place = ValuePlace::InLabel(value.label().unwrap_or_default().to_owned());
        ValueText { place, text: longest.unwrap_or_default().to_owned() }
    });
    [
        RequiredValue { alternatives: tokens.collect(), unless: Hazard::SplitToken.into() },
        RequiredValue { alternatives, unless: Hazard::Escape.into() },
    ]
}

fn entry_text(stage: &Stage) -> Option<RequiredValue> {
    let Stage::LineFilter(filter) = stage else { return None };
    let mut alternatives = EntryFilter::new(filter).ok()?.required_texts()?;
    alternatives.dedup();
    Some(RequiredValue { alternatives, unless: Hazards::NONE })
}
