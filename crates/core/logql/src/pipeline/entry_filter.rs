//! Entry filters: line filters with the [operands](EntryOperand) that Skald adds, such as `anywhere("…")` and `field("…")`.
//!
//! They test the entry as it is stored: its line, its structured metadata and its stream labels. No stage
//! affects them, so a pipeline evaluates them first, and storage can prune by their text. Apart from regular
//! expressions they ignore ASCII case, and they extract no labels.

pub(super) mod own;
pub(super) mod record;
mod templates;

use std::ops::Range;

use memchr::memmem::Finder;
use skald_literals::strings::to_bytes;
use skald_model::line_fields::is_same_name;
use skald_model::line_template::{Match, TemplateFilter};
use skald_model::{LabelsRef, LinePredicate, ValuePlace, ValueText, ansi, token};
use skald_records::text_fields::{Value, is_value_end, trim_unit, value_after_name};
use skald_regex::Regex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::own::OWN_PREFIX;
use self::record::RecordTest;
use super::StageError;
use super::json_scan::{self, Kind, Visit};
use super::line::{lower_regex, matched_substrings};
use crate::ast::{self, Comparison, EntryOperand, LineOp, LineOperand};
use crate::units;

/// The reserved name of a number that depends only on an entry's line and labels as they are stored. Comparisons with it
/// divide the entries of one timestamp.
pub const HASH_FIELD: &str = "__hash";
/// The values of [`HASH_FIELD`] are below this.
pub const ENTRY_HASHES: u64 = 1 << 32;

/// Shorter text must match whole tokens of a label value. Otherwise `500` would match many random IDs.
const MIN_INFIX_BYTES: usize = 6;
/// The maximum length of a field name. It bounds the recursion into JSON objects.
const MAX_NAME_BYTES: usize = 128;
/// Only this much of a value is read as a quantity, so that a line is searched in linear time.
const MAX_QUANTITY_BYTES: usize = 64;
/// The length of an ANSI code that sets two 24-bit colors and a style.
const MAX_COLOR_BYTES: usize = 40;
/// The characters between the words of a field name.
const NAME_SEPARATORS: [char; 4] = ['_', '.', '-', '@'];

/// A compiled entry filter.
#[derive(Debug)]
pub(crate) struct EntryFilter {
    alternatives: Vec<Operand>,
    is_negated: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Operand {
    test: Test,
    is_negated: bool,
}

/// What an operand looks for. Texts are lowercase.
#[derive(Clone, Debug)]
enum Test {
    Anywhere(Finder<'static>),
    Token(Finder<'static>),
    Line(Finder<'static>),
    LineRegex(Regex, Option<TemplateFilter>),
    Field(Box<Field>),
    OwnField(Box<Field>),
    Record(Box<RecordTest>),
    Label(String),
    Hash(Box<Field>),
}

/// A condition on the values with a name, such as `status=500` or `took>2s`.
#[derive(Clone, Debug)]
struct Field {
    /// The name as the query spells it.
    name: Vec<u8>,
    /// Finds the last word of the name. `status` occurs in `http.status`, `http_status` and
    /// `{"http":{"status":…}}` alike.
    last_word: Finder<'static>,
    condition: Condition,
    /// The lowercase argument of `field`, which a line may also contain as it is.
    text: Option<Vec<u8>>,
}

#[derive(Clone, Debug)]
enum Condition {
    Equals(Vec<u8>),
    Compares { quantity: Quantity, op: Comparison, operand: f64 },
    Matches(Regex),
}

/// How a comparison reads a value.
#[derive(Clone, Copy, Debug)]
enum Quantity {
    /// A number. A unit after it is ignored.
    Number,
    Duration,
    Bytes,
}

/// A stored entry, prepared for searches that ignore case.
struct Entry<'e> {
    line: &'e [u8],
    lowercase_line: &'e [u8],
    /// The packed stream labels and metadata.
    lowercase_labels: &'e [u8],
    stream: LabelsRef<'e>,
    metadata: LabelsRef<'e>,
}

impl EntryFilter {
    /// Compiles a filter for which [`ast::LineFilter::is_entry_filter`] holds.
    pub(crate) fn new(filter: &ast::LineFilter) -> Result<Self, StageError> {
        if !matches!(filter.op, LineOp::Contains | LineOp::NotContains) {
            return Err(StageError("an entry filter requires the operator |= or !=".to_owned()));
        }
        let alternatives = filter.alternatives.iter().map(Operand::new).collect::<Result<_, _>>()?;
        Ok(Self { alternatives, is_negated: filter.op.is_negated() })
    }

    /// Returns lowercase texts of which every passing entry has one, in its line or in the value of a label.
    pub(crate) fn required_texts(&self) -> Option<Vec<ValueText>> {
        if self.is_negated {
            return None;
        }
        let texts: Option<Vec<_>> = self.alternatives.iter().map(Operand::required_values).collect();
        Some(texts?.concat())
    }

    /// Returns `true` if an entry passes all `filters`.
    pub(crate) fn all_match(
        filters: &[Self],
        line: &[u8],
        stream: LabelsRef<'_>,
        metadata: LabelsRef<'_>,
        scratch: &mut Vec<u8>,
    ) -> bool {
        let entry = Entry::new(line, stream, metadata, scratch);
        filters.iter().all(|filter| filter.matches(&entry))
    }

    /// Like [`Self::all_match`], without the line. `in_line` tells whether it has each of the filters' [operands](Self::operands).
    pub(crate) fn match_all(
        filters: &[Self],
        mut in_line: impl Iterator<Item = Match>,
        stream: LabelsRef<'_>,
        metadata: LabelsRef<'_>,
        scratch: &mut Vec<u8>,
    ) -> Match {
        let entry = Entry::new(b"", stream, metadata, scratch);
        let mut all = Match::Always;
        for filter in filters {
            let operands = filter.alternatives.iter().zip(&mut in_line);
            let any = operands
                .map(|(operand, in_line)| operand.match_with(in_line, &entry))
                .fold(Match::Never, Match::max);
            all = all.min(if filter.is_negated { !any } else { any });
        }
        all
    }

    pub(crate) fn operands(&self) -> &[Operand] {
        &self.alternatives
    }

    #[inline]
    fn matches(&self, entry: &Entry<'_>) -> bool {
        self.alternatives.iter().any(|operand| operand.matches(entry)) != self.is_negated
    }
}

impl<'e> Entry<'e> {
    #[inline]
    fn new(line: &'e [u8], stream: LabelsRef<'e>, metadata: LabelsRef<'e>, scratch: &'e mut Vec<u8>) -> Self {
        scratch.clear();
        for part in [line, stream.packed(), metadata.packed()] {
            scratch.extend(part.iter().map(u8::to_ascii_lowercase));
        }
        let (lowercase_line, lowercase_labels) = scratch.split_at(line.len());
        Self { line, lowercase_line, lowercase_labels, stream, metadata }
    }

    fn hash(&self) -> u64 {
        let parts = [self.line, self.stream.packed(), self.metadata.packed()];
        parts.into_iter().fold(0, |seed, part| xxh3_64_with_seed(part, seed)) % ENTRY_HASHES
    }
}

impl Operand {
    fn new(operand: &LineOperand) -> Result<Self, StageError> {
        let LineOperand::Entry(operand) = operand else {
            return Err(StageError("an entry filter cannot be combined with other operands".to_owned()));
        };
        Ok(Self { test: Test::new(operand)?, is_negated: matches!(operand, EntryOperand::Not(_)) })
    }

    fn required_values(&self) -> Option<Vec<ValueText>> {
        let place = match &self.test {
            Test::Token(_) => ValuePlace::Token,
            Test::Field(field) | Test::OwnField(field) if matches!(field.condition, Condition::Equals(_)) => {
                ValuePlace::Token
            }
            _ => ValuePlace::Anywhere,
        };
        Some(
            self.required_texts()?.into_iter().map(|text| ValueText { place: place.clone(), text }).collect(),
        )
    }

    fn required_texts(&self) -> Option<Vec<String>> {
        let text = match &self.test {
            _ if self.is_negated => return None,
            Test::Label(_) | Test::Hash(_) => return None,
            Test::Anywhere(text) | Test::Token(text) | Test::Line(text) => text.needle(),
            Test::LineRegex(regex, _) => return matched_substrings(regex),
            Test::Record(test) => match &test.field.condition {
                Condition::Matches(regex) if test.is_verbatim() => return matched_substrings(regex),
                _ if test.required.needle().is_empty() => return None,
                _ => test.required.needle(),
            },
            Test::Field(field) | Test::OwnField(field) => match &field.condition {
                Condition::Equals(value) => value,
                Condition::Matches(regex) => return matched_substrings(regex),
                Condition::Compares { .. } => return None,
            },
        };
        Some(vec![str::from_utf8(text).ok()?.to_owned()])
    }

    #[inline]
    fn matches(&self, entry: &Entry<'_>) -> bool {
        self.test.finds(entry) != self.is_negated
    }

    /// Evaluates the operand on an `entry` without its line, given whether its test finds something in that line.
    fn match_with(&self, in_line: Match, entry: &Entry<'_>) -> Match {
        // A regex such as `^$` would match the missing line.
        let is_in_labels = !matches!(self.test, Test::LineRegex(..)) && self.test.finds(entry);
        let is_found = in_line.max(is_in_labels.into());
        if self.is_negated { !is_found } else { is_found }
    }
}

impl Test {
    fn new(operand: &EntryOperand) -> Result<Self, StageError> {
        let invalid = |message: &str| StageError(message.to_owned());
        Ok(match operand {
            EntryOperand::Anywhere(text) => Self::Anywhere(lowercase_finder(text)),
            EntryOperand::Token(text) if text.is_empty() => return Err(invalid("token() expects a text")),
            EntryOperand::Token(text) => Self::Token(lowercase_finder(text)),
            EntryOperand::Line(text) => Self::Line(lowercase_finder(text)),
            EntryOperand::Label(name) => Self::Label(name.clone()),
            EntryOperand::LineRegex(regex) => {
                let predicate = LinePredicate { all: lower_regex(regex.clone(), false) };
                Self::LineRegex(regex.clone(), TemplateFilter::new(&predicate))
            }
            EntryOperand::Field(text) => {
                let field = Field::parse(text.trim_prefix(OWN_PREFIX)).ok_or_else(|| {
                    invalid("field() expects a condition such as status=500 or duration>2s")
                })?;
                Self::for_field(field, text)
            }
            EntryOperand::FieldRegex(name, regex) => {
                let condition = Condition::Matches(regex.clone());
                let field = Field::new(name.trim_prefix(OWN_PREFIX), condition).ok_or_else(|| {
                    invalid("regex() expects a name such as http.status before the expression")
                })?;
                Self::for_field(field, name)
            }
            EntryOperand::Not(operand) => Self::new(operand)?,
        })
    }

    /// `written` begins with the name of `field` as the query has it.
    fn for_field(field: Field, written: &str) -> Self {
        match RecordTest::new(&field) {
            Some(test) => Self::Record(test.into()),
            None if field.name == HASH_FIELD.as_bytes() => Self::Hash(field.into()),
            None if written.starts_with(OWN_PREFIX) => Self::OwnField(field.into()),
            None => Self::Field(field.into()),
        }
    }

    #[inline]
    fn finds(&self, entry: &Entry<'_>) -> bool {
        let mut labels = entry.stream.iter_bytes().chain(entry.metadata.iter_bytes());
        match self {
            Self::Field(field) => field.is_in_labels(entry) || field.is_in_line(entry),
            Self::OwnField(field) => field.accepts_own(entry),
            Self::Hash(field) => field.accepts(entry.hash().to_string().as_bytes()),
            Self::Line(text) => text.find(entry.lowercase_line).is_some(),
            Self::Label(name) => entry.stream.get(name).is_some(),
            Self::LineRegex(regex, _) => regex.is_match(entry.line),
            Self::Record(test) => test.finds(entry),
            Self::Token(text) if token::contains(entry.lowercase_line, text) => true,
            Self::Token(text) => {
                text.needle().len() >= token::MIN_LABEL_TOKEN_BYTES
                    && text.find(entry.lowercase_labels).is_some()
                    && labels.any(|(_, value)| token::contains(&value.to_ascii_lowercase(), text))
            }
            Self::Anywhere(text) if text.find(entry.lowercase_line).is_some() => true,
            // One search of the packed labels rejects most entries without a visit to each value.
            Self::Anywhere(text) => {
                text.find(entry.lowercase_labels).is_some()
                    && labels.any(|(_, value)| value_contains(value, text))
            }
        }
    }
}

fn lowercase_finder(text: &str) -> Finder<'static> {
    Finder::new(&to_bytes(text).to_ascii_lowercase()).into_owned()
}

/// Returns `true` if `text` is a valid argument of `field("…")`.
pub fn is_field_condition(text: &str) -> bool {
    Field::parse(text).is_some()
}

/// Returns `true` if `text` is a valid argument of the stage `field("…")`.
pub(crate) fn is_field_name(text: &str) -> bool {
    Field::new(text, Condition::Equals(Vec::new())).is_some()
}

fn value_contains(value: &[u8], text: &Finder<'_>) -> bool {
    let value = value.to_ascii_lowercase();
    let len = text.needle().len();
    text.find_iter(&value).any(|start| len >= MIN_INFIX_BYTES || is_whole_token(&value, start, start + len))
}

/// Returns `true` if no letter or digit is adjacent to `text[start..end]`.
#[inline]
fn is_whole_token(text: &[u8], start: usize, end: usize) -> bool {
    let neighbors = [text[..start].last(), text.get(end)];
    !neighbors.into_iter().flatten().any(u8::is_ascii_alphanumeric)
}

impl Field {
    fn parse(text: &str) -> Option<Self> {
        let (name, condition) = text.split_at(text.find(['=', '<', '>'])?);
        let field = Self::new(name, Condition::parse(condition)?)?;
        Some(Self { text: Some(to_bytes(text).to_ascii_lowercase()), ..field })
    }

    fn new(name: &str, condition: Condition) -> Option<Self> {
        let is_name = name.len() <= MAX_NAME_BYTES
            && name.starts_with(|c: char| c.is_ascii_alphabetic() || matches!(c, '_' | '@'))
            && name.chars().all(|c| c.is_ascii_alphanumeric() || NAME_SEPARATORS.contains(&c));
        let stem = name.trim_end_matches('_');
        let last_word = stem.rsplit(NAME_SEPARATORS).next().unwrap_or_default();
        if !is_name || last_word.is_empty() {
            return None;
        }

        // The last word keeps trailing underscores, so that it ends where the name does.
        let last_word = lowercase_finder(&name[stem.len() - last_word.len()..]);
        Some(Self { name: name.into(), last_word, condition, text: None })
    }

    /// Tests a complete value.
    fn accepts(&self, value: &[u8]) -> bool {
        match &self.condition {
            Condition::Equals(expected) => value.eq_ignore_ascii_case(expected),
            Condition::Compares { quantity, op, operand } => {
                let amount = str::from_utf8(value).ok().and_then(|text| quantity.read(text));
                amount.is_some_and(|amount| op.compare(&amount, operand))
            }
            Condition::Matches(regex) => regex.is_match(value),
        }
    }

    #[inline]
    fn is_in_labels(&self, entry: &Entry<'_>) -> bool {
        let mut labels = entry.stream.iter_bytes().chain(entry.metadata.iter_bytes());
        labels.any(|(name, value)| is_same_name(name, &self.name) && self.accepts(value))
    }

    /// Returns where the name would be in a lowercase `line`, for each occurrence of its last word.
    #[inline]
    fn name_candidates(&self, line: &[u8]) -> impl Iterator<Item = Range<usize>> {
        let ends = self.last_word.find_iter(line).map(|start| start + self.last_word.needle().len());
        ends.map(|end| end.saturating_sub(self.name.len())..end)
    }

    /// Returns the line to read values from. A regular expression decides for itself whether case matters.
    #[inline]
    fn values<'e>(&self, entry: &Entry<'e>) -> &'e [u8] {
        if matches!(self.condition, Condition::Matches(_)) { entry.line } else { entry.lowercase_line }
    }

    /// Searches the line for `name=value`, `name: value` and their quoted forms, which covers JSON, logfmt, Python's
    /// dictionaries and prose.
    fn is_in_line(&self, entry: &Entry<'_>) -> bool {
        let line = entry.lowercase_line;
        let values = self.values(entry);

        // Set if the last word occurs without the rest of the name, which may then be the key of an enclosing object.
        let mut may_be_nested = false;
        for Range { start, end } in self.name_candidates(line) {
            if !is_same_name(&line[start..end], &self.name) {
                may_be_nested = true;
                continue;
            }
            if ends_with_word(&line[..start]) {
                continue;
            }

            let has_value = value_after_name(&values[end..]).is_some_and(|rest| self.accepts_start(rest));
            let after_text = self.text.as_deref().and_then(|text| line[start..].strip_prefix(text));
            if has_value || after_text.is_some_and(is_value_end) {
                return true;
            }
        }

        may_be_nested && self.accepts_member(entry.line, &self.name) == Some(true)
    }

    /// Tests the value at the start of `text`, which may be quoted and is followed by the rest of the line.
    fn accepts_start(&self, text: &[u8]) -> bool {
        let value = Value::new(text);
        let unquoted = value.rest;
        match &self.condition {
            Condition::Equals(expected) => {
                let after = unquoted.strip_prefix(&expected[..]);
                value.quote.zip(after).is_some_and(|(quote, after)| after.starts_with(quote))
                    || text.strip_prefix(&expected[..]).is_some_and(is_value_end)
            }
            Condition::Matches(regex) => regex.is_match(value.text()),
            Condition::Compares { .. } => {
                // A quantity extends to the first delimiter.
                let mut lengths = 0..=unquoted.len().min(MAX_QUANTITY_BYTES);
                lengths
                    .find(|len| is_value_end(&unquoted[*len..]))
                    .is_some_and(|len| self.accepts(&unquoted[..len]))
            }
        }
    }

    /// Tests the members of a JSON object whose path is `name`, such as `http.status` or `http_status`. Returns `None` if
    /// there are none.
    fn accepts_member(&self, object: &[u8], name: &[u8]) -> Option<bool> {
        let mut is_accepted = None;
        // The members before a syntax error still count.
        json_scan::for_each_pair(object, |key, value| {
            // The key must be the whole name, or the part of the name before a separator.
            let verdict = match name.split_at_checked(key.len()).filter(|(start, _)| is_same_name(key, start))
            {
                Some((_, [])) if matches!(self.condition, Condition::Matches(_)) => {
                    Some(self.accepts(value.text))
                }
                Some((_, [])) => Some(self.accepts(&value.text.to_ascii_lowercase())),
                Some((_, [b'_' | b'.', rest @ ..])) if value.kind == Kind::Object => {
                    self.accepts_member(value.text, rest)
                }
                _ => None,
            };
            is_accepted = verdict.or(is_accepted);
            if is_accepted == Some(true) { Visit::Stop } else { Visit::Continue }
        });
        is_accepted
    }
}

impl Condition {
    /// Parses an operator and its operand. `text` starts with `=`, `<` or `>`.
    fn parse(text: &str) -> Option<Self> {
        if let Some(value) = text.strip_prefix('=') {
            return Some(Self::Equals(to_bytes(value).to_ascii_lowercase()));
        }

        let symbol_len = if text[1..].starts_with('=') { 2 } else { 1 };
        let (symbol, operand) = text.split_at(symbol_len);
        let operand = operand.to_ascii_lowercase();
        let quantity = Quantity::for_operand(&operand);
        Some(Self::Compares { quantity, op: Comparison::parse(symbol)?, operand: quantity.read(&operand)? })
    }
}

impl Quantity {
    fn for_operand(operand: &str) -> Self {
        if operand.parse::<f64>().is_ok() {
            Self::Number
        } else if units::parse_go_duration(operand).is_ok() {
            Self::Duration
        } else {
            Self::Bytes
        }
    }

    fn read(self, text: &str) -> Option<f64> {
        match self {
            Self::Number => text.parse().or_else(|_| trim_unit(text).parse()).ok(),
            Self::Duration => units::parse_go_duration(text).ok().map(units::duration_seconds),
            Self::Bytes => units::parse_bytes(text).ok().map(|bytes| bytes as f64),
        }
    }
}

/// Returns `true` if `text` ends with a word character other than the `m` of a color code.
#[inline]
fn ends_with_word(text: &[u8]) -> bool {
    text.last().is_some_and(|b| b.is_ascii_alphanumeric() || *b == b'_') && !ends_with_color(text)
}

fn ends_with_color(text: &[u8]) -> bool {
    let tail = &text[text.len().saturating_sub(MAX_COLOR_BYTES)..];
    memchr::memrchr(ansi::ESCAPE, tail)
        .and_then(|start| ansi::skip_color(&tail[start..]))
        .is_some_and(<[u8]>::is_empty)
}

#[cfg(test)]
mod tests {
    use skald_model::Labels;
    use skald_model::limits::Dialect;

    use crate::ast::Expr;
    use crate::plan::LogQuery;

    fn compile(stages: &str) -> LogQuery {
        let Expr::Log(log) = crate::parse(&format!("{{}} {stages}")).unwrap() else { panic!("{stages}") };
        LogQuery::compile(&log)
    }

    fn passes(stages: &str, line: &str) -> bool {
        let stream = Labels::from_pairs([("pod", "API-17"), ("env", "prod")]);
        let metadata = Labels::from_pairs([("parent", "00-4bf92f3577b34da6-01"), ("http_code", "404")]);
        let mut task = compile(stages).pipeline.unwrap().task();
        task.accepts(0, line.as_bytes(), &stream, metadata.as_ref()).unwrap()
    }

    #[test]
    fn anywhere_searches_the_line_and_all_values() {
        for text in ["REQ-8F", "api-17", "17", "4BF92F3577B34DA6", "4bf92f", "404"] {
            assert!(passes(&format!("|= anywhere(`{text}`)"), "id req-8f3a"), "{text}");
            assert!(!passes(&format!("!= anywhere(`{text}`)"), "id req-8f3a"), "{text}");
        }
        for text in ["parent", "357", "40", "req-8f3ab"] {
            assert!(!passes(&format!("|= anywhere(`{text}`)"), "id req-8f3a"), "{text}");
        }
    }

    #[test]
    fn token_finds_no_part_of_a_longer_one() {
        for line in
            ["4821", "slurm-4821_3.out", "48210 4821.batch", r"job\t4821", r"\u001b[1;32m4821", "id%3D4821"]
        {
            assert!(passes("|= token(`4821`)", line), "{line}");
        }
        for line in ["48210", "14821", "a4821", "4821f", "[5m4821", "10x4821", "100%484821"] {
            assert!(!passes("|= token(`4821`)", line), "{line}");
        }
        assert_eq!(
            ["4BF92F3577B34DA6", "4bf92f3577", "17"].map(|text| passes(&format!("|= token(`{text}`)"), "")),
            [true, false, false]
        );
    }

    #[test]
    fn field_finds_values_in_any_format() {
        for (condition, line, expected) in [
            ("status=500", r#"{"status":500}"#, true),
            ("status=500", r#"{"Status" : "500", "a":1}"#, true),
            ("status=500", r#"{"log":"{\"status\":\"500\"}"}"#, true),
            ("status=500", "failed (status=500), retrying", true),
            ("status=500", "\x1b[36mstatus\x1b[0m=\x1b[1m\x1b[35m500\x1b[0m a=b", true),
            ("status=500", "\x1b[36mmstatus\x1b[0m=500", false),
            ("status=500", "GET /?a=b&status=500", true),
            ("status=500", "ended with status: 500.", true),
            ("status=500", "status=5000 status=500.5 http_status=500 status 500", false),
            ("status=500", r#"{"status":"500 times","took":500}"#, false),
            ("msg=disk full", r#"msg="Disk full" a=b"#, true),
            ("http.status=500", r#"{"http":{"a":[1],"status":500}}"#, true),
            ("http.status=500", r#"{"loss":NaN,"HTTP":{"status":500}}"#, true),
            ("http_status=500", "http.status=500", true),
            ("http_status=500", r#"{"http":{},"status":500}"#, false),
            ("env=PROD", "", true),
            ("env=pro", "", false),
            ("http.code>=404", "", true),
            ("loss>2", "{'loss': 2.5, 'lr': 1e-05}", true),
            ("lr<0.001", "{'loss': 2.5, 'lr': 1e-05}", true),
            ("loss>2", "loss=nan loss=high loss=1.5 val_loss=3", false),
            ("took>500", "took=750ms", true),
            ("took>500ms", r#"{"took":"2s"}"#, true),
            ("took>500ms", "took=900us", false),
            ("size<=1MB", "size=999KB", true),
            ("size>500", "rejected: size>500", true),
        ] {
            assert_eq!(passes(&format!("|= field(`{condition}`)"), line), expected, "{condition} in {line}");
        }
    }

    #[test]
    fn own_field_is_the_value_that_the_entry_has() {
        let own = |line: &str| {
            let is_found = passes("|= field(`__own.path=/h`)", line);
            assert_eq!(passes("|= regex(`__own.path`, `/h`)", line), is_found, "{line}");
            assert!(passes("|= field(`path=/h`)", line), "{line}");
            is_found
        };
        for line in [
            r#"{"url":"/admin","query":{"path":"/h"}}"#,
            r#"{"request_body":{"a":"}","b":{"c":1},"d":[{"path":"/h"}]}}"#,
            r#"POST /admin body={"path":"/h"}"#,
            "params={'path': '/h'}",
            "url=/admin query.path=/h",
        ] {
            assert!(!own(line), "{line}");
        }
        for line in [
            r#"{"req":{"query":{"path":"/a"},"path":"/h"}}"#,
            "url=/a,path=/h",
            "run --path=/h",
            "{'path': '/h'}",
            r#"path=/h msg="from path=/a" old.path=/b"#,
            r#"{"url":"/a?b","path":"/h","last":{"path":"/a"}}"#,
            r#"INFO {"msg":"from path=/a","request":{"path":"/h"}}"#,
            r#"{"log":"{\"url\":\"/a\",\"path\":\"/h\"}"}"#,
            r#"msg="probe path=/h failed""#,
            r#""GET /a HTTP/1.1" 200 1 path=/h"#,
        ] {
            assert!(own(line), "{line}");
        }
        for line in [
            "GET /admin?path=/h",
            "GET /admin?a=1,path=/h",
            "GET /admin;path=/h",
            "query=a&path=/h",
            "query=path=/h",
            "log-path=/h",
            r#"url=/a agent="x path=/h""#,
            r#"{"url":"/a","agent": "x path=/h"}"#,
            "path=/a expected path=/h",
            "path=/a old.path=/h",
            r#"msg="say \"a\" path=/h" path=/a"#,
            r#"{"last":{"path":"/h"},"path":"/a"}"#,
            r#"{"url":"/a?path=/h"}"#,
            r#""GET /a HTTP/1.1" 200 1 "-" "agent path=/h""#,
            r#"::1 - path=/h [02/Jan/2027:03:04:05 +0000] "GET /a HTTP/1.1" 200 1"#,
        ] {
            assert!(!own(line), "{line}");
        }
    }

    #[test]
    fn metadata_but_no_stream_label_overrules_a_pair_in_the_text() {
        assert!(passes("|= field(`__own.http_code=404`)", "http_code=200"));
        assert!(!passes("|= field(`__own.http_code=200`)", "expected http_code=200"));
        assert!(passes("|= field(`__own.env=test`)", "env=test"));
    }

    #[test]
    fn regex_matches_a_whole_value_or_a_part_of_the_line() {
        for (arguments, line, expected) in [
            ("`pod`, `API-.*`", "", true),
            ("`pod`, `api-.*`", "", false),
            ("`status`, `5..`", r#"{"status":503,"a":1}"#, true),
            ("`status`, `5..`", "status=5030 http_status=503", false),
            ("`http.path`, `/V1/.*`", r#"{"http":{"path":"/V1/a"}}"#, true),
            ("`msg`, `.*full`", r#"MSG="disk \"a\" full" b=c"#, true),
            ("`msg`, `.*full`", r#"msg="disk" b="full""#, false),
            ("`msg`, `a b`", r#"{"log":"{\"msg\":\"a b\"}"}"#, true),
            (r"`Took \d+`", "it Took 5", true),
            ("`prod`", "only a label matches", false),
        ] {
            assert_eq!(passes(&format!("|= regex({arguments})"), line), expected, "{arguments} in {line}");
        }
    }

    #[test]
    fn alternatives_can_be_negated() {
        let filter = "|= line(`PROD`) or not(field(`a=1`))";
        assert_eq!(["a=1 prod", "a=2", "a=1"].map(|line| passes(filter, line)), [true, true, false]);
        assert!(passes("|= label(`pod`)", "") && !passes("|= label(`parent`)", "parent=1"));
    }

    #[test]
    fn other_stages_do_not_affect_entry_filters() {
        assert!(passes("| drop env | line_format `x` |= field(`env=prod`) |= anywhere(`abc`)", "abc"));
        assert!(!passes("| label_format a=`b` |= field(`a=b`)", ""));
    }

    #[test]
    fn requires_the_text_of_one_alternative() {
        let required = |stages| {
            let values = compile(stages).required_values.into_iter();
            Vec::from_iter(
                values.map(|v| Vec::from_iter(v.alternatives.into_iter().map(|a| a.text)).join("|")),
            )
        };
        assert_eq!(required("| decolorize |= anywhere(`A1`) |= field(`a=B`) or field(`c=b`)"), ["a1", "b"]);
        assert_eq!(required("|= anywhere(`a`) or anywhere(`b`)"), ["a|b"]);
        assert_eq!(required("|= regex(`pod`, `(?i)Gateways.*`) or line(`X1`)"), ["gateway|x1"]);
        assert!(required("|= line(`a`) or not(line(`b`))").is_empty());
        assert!(required("!= anywhere(`a`) |= field(`a>1`) or anywhere(`b`)").is_empty());
    }

    #[test]
    fn rejects_invalid_operands() {
        for stages in ["|~ anywhere(`a`)", "|= `a` or field(`a=b`)", "|= field(`a`)", "|= field(`a>b`)"] {
            assert!(compile(stages).deferred_error.is_some(), "{stages}");
        }
    }

    #[test]
    fn operand_names_are_not_reserved() {
        let query = r#"{not="a"} | line="b" |= field("a=b") or not(regex("a", "b")) != anywhere("c")"#;
        let strict = Dialect::Loki;
        assert_eq!(crate::canonical(&crate::parse_with(query, strict).unwrap()), query);
        assert!(crate::parse("{} |= x").unwrap_err().to_string().ends_with("expecting STRING or ip"));
    }
}
