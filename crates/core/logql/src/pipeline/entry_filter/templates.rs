//! Evaluates the operands of entry filters on [line templates](skald_model::line_template) instead of lines.
//!
//! A template lacks the numbers, but shows where a name occurs. If the only `status` in it is a JSON or logfmt key, the
//! column of that field has the one value that `field("status=503")` can find in the line.

use memchr::memmem::Finder;
use skald_model::DictionaryColumn;
use skald_model::line_template::{
    Match, NameSearch, TemplateColumn, WordSearch, is_wildcard, verbatim_fragments,
};
use skald_records::text_fields::is_delimiter;

use super::{Condition, Field, MAX_QUANTITY_BYTES, Operand, Test};

impl Operand {
    /// Returns the name of the field that [`Self::match_lines`] can use.
    pub(crate) fn field_name(&self) -> Option<String> {
        let (Test::Field(field) | Test::OwnField(field)) = &self.test else { return None };
        Some(crate::pipeline::sanitize(&String::from_utf8_lossy(&field.name)))
    }

    /// Returns the names of the labels that it reads, or `None` if it reads all.
    pub(crate) fn label_names(&self) -> Option<Vec<String>> {
        match &self.test {
            Test::Line(_) | Test::LineRegex(..) => Some(Vec::new()),
            Test::Record(test) => Some(test.attributes().iter().map(|name| (*name).to_owned()).collect()),
            Test::Field(_) | Test::OwnField(_) => Some(vec![self.field_name()?]),
            Test::Anywhere(_) | Test::Token(_) | Test::Label(_) | Test::Hash(_) => None,
        }
    }

    /// Returns `true` if templates can rule out lines, which they cannot for a number, an ID or a regex without a word.
    pub(crate) fn uses_templates(&self) -> bool {
        let text = match &self.test {
            Test::Anywhere(text) | Test::Token(text) | Test::Line(text) => text,
            Test::Field(field) | Test::OwnField(field) => &field.last_word,
            Test::LineRegex(_, filter) => return filter.is_some(),
            Test::Label(_) | Test::Record(_) => return true,
            Test::Hash(_) => return false,
        };
        !verbatim_fragments(text.needle()).is_empty()
    }

    /// Returns for each of `rows` whether its line has what the operand looks for, even if the operand is negated. The
    /// result is indexed by row. `values` is the column of the [field](Self::field_name), if there is one.
    pub(crate) fn match_lines(
        &self,
        templates: &TemplateColumn,
        values: Option<&DictionaryColumn>,
        rows: &[u32],
    ) -> Vec<Match> {
        let row_count = rows.last().map_or(0, |last| *last as usize + 1);
        match &self.test {
            Test::Field(field) => field.match_lines(templates, values, rows),
            Test::OwnField(field) => field
                .match_lines(templates, values, rows)
                .into_iter()
                .map(|found| found.min(Match::Maybe))
                .collect(),
            Test::Anywhere(text) | Test::Line(text) => match_text(text, templates),
            Test::Token(text) => {
                match_text(text, templates).into_iter().map(|found| found.min(Match::Maybe)).collect()
            }
            Test::Record(test) => templates.by_row(&test.match_templates(templates)).collect(),
            Test::LineRegex(_, Some(filter)) => templates.by_row(&filter.evaluate(templates)).collect(),
            Test::LineRegex(_, None) | Test::Hash(_) => vec![Match::Maybe; row_count],
            Test::Label(_) => vec![Match::Never; row_count],
        }
    }
}

fn match_text(finder: &Finder<'_>, templates: &TemplateColumn) -> Vec<Match> {
    let text = finder.needle();
    let fragment = Finder::new(
        verbatim_fragments(text).into_iter().max_by_key(|fragment| fragment.len()).unwrap_or_default(),
    );
    let has_wildcard = text.iter().copied().any(is_wildcard);

    let mut lowercase = Vec::new();
    let by_template = templates.map(&WordSearch::for_lowercase(text), Match::Never, |template| {
        template.clone_into(&mut lowercase);
        lowercase.make_ascii_lowercase();
        match fragment.find(&lowercase) {
            None => Match::Never,
            Some(_) if !has_wildcard && finder.find(&lowercase).is_some() => Match::Always,
            Some(_) => Match::Maybe,
        }
    });
    templates.by_row(&by_template).collect()
}

impl Field {
    fn match_lines(
        &self,
        templates: &TemplateColumn,
        values: Option<&DictionaryColumn>,
        rows: &[u32],
    ) -> Vec<Match> {
        let by_template = NameSearch::new(&self.name, self.last_word.needle()).find_all(templates);
        let mentions = templates.by_row(&by_template).map(|mention| mention as usize);

        // The answers for a value are indexed by mention, because a branch on that would be unpredictable.
        let answers = |value: Option<&[u8]>| [Match::Never, self.match_value(value), Match::Maybe];
        let for_null = answers(None);
        let Some(values) = values else { return mentions.map(|mention| for_null[mention]).collect() };
        let by_value = values.map_values(rows, for_null, answers);
        mentions.zip(&values.codes).map(|(mention, code)| by_value[*code as usize][mention]).collect()
    }

    /// Returns whether the condition holds for a line whose only key with the name has this `value` in its column.
    fn match_value(&self, value: Option<&[u8]>) -> Match {
        let Some(value) = value else { return Match::Maybe };
        match &self.condition {
            Condition::Equals(expected) if !is_one_word(expected) => {
                match_phrase(&value.to_ascii_lowercase(), expected)
            }
            Condition::Matches(regex) if is_one_word(value) => regex.is_match(value).into(),
            _ if is_one_word(value) => self.accepts(&value.to_ascii_lowercase()).into(),
            Condition::Equals(expected)
                if !value.to_ascii_lowercase().starts_with(expected) && starts_plainly(value) =>
            {
                Match::Never
            }
            _ => Match::Maybe,
        }
    }
}

/// Compares a lowercase `value` with an `expected` text of several words.
fn match_phrase(value: &[u8], expected: &[u8]) -> Match {
    if !starts_plainly(value) || !starts_plainly(expected) || expected.contains(&b'"') {
        Match::Maybe
    } else if value.contains(&b' ') {
        // Such a value is quoted, so a search in the line reads exactly it.
        Match::from(value == expected)
    } else if value.starts_with(expected) || expected.starts_with(value) {
        Match::Maybe
    } else {
        Match::Never
    }
}

/// Returns `true` if a search in the line reads `value` from its first to its last byte, with or without quotes.
fn is_one_word(value: &[u8]) -> bool {
    starts_plainly(value)
        && value.len() <= MAX_QUANTITY_BYTES
        && value.iter().all(|byte| byte.is_ascii() && !is_delimiter(byte))
        && !matches!(value, [.., b'.' | b':' | b'!'])
}

/// Returns `false` if a search in the line could skip the start of `value`, as a quote or a blank.
fn starts_plainly(value: &[u8]) -> bool {
    value.first().is_some_and(|first| !is_delimiter(first))
}
