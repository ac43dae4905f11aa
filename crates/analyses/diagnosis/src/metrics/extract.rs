//! Extracts named numbers from a line, whatever its format.
//!
//! One grammar covers JSON, logfmt, Python's `repr`, progress bars and prose: a name, optionally `:` or `=`, and
//! a number, which may be quoted or wrapped, as in `tensor(0.5)`. All other text is skipped. A name
//! is one word, unless separators show where it begins, as in `| consumed samples: 3200 |`.
//!
//! Names are lowercase and otherwise follow LogQL's parsers: `_` replaces punctuation and joins nested keys.
//! Every word of a name but [`PROGRESS`] occurs in the line, so that a line filter can select the lines that have
//! a field.
//!
//! A *split* is the part of the data that a measurement is about: training, or an evaluation such as `val` or `test`.
//! The name of an evaluation becomes a prefix: `[val] loss=3` has `val_loss`, but `[train] loss=1` has `loss`.
//!
//! A *record* is a line, or one redraw of a progress bar within a line.

use std::sync::LazyLock;

use regex::bytes::Regex;
use skald_model::EntryLabels;
use skald_records::Joiner;
use skald_records::level::DETECTED_LEVEL;
use skald_records::progress_bar::MARK;

use super::names::{PROGRESS, is_counter};
use crate::reading::line::{Level, Line};
use crate::reading::marks::has_nan;

/// The maximum length of a name.
pub const MAX_NAME_BYTES: usize = 128;
/// The maximum number of fields in one record.
const MAX_FIELDS: usize = 256;
/// Thousands separators count only this far into a number. Otherwise a long list would take quadratic time.
const MAX_GROUPED_BYTES: usize = 20;
/// Digits with more letters after them are the start of an ID.
const MAX_UNIT_BYTES: usize = 6;
/// Starts an ANSI control sequence.
const ESCAPE: u8 = 0x1b;
/// The bytes that separate the pairs of a list.
const SEPARATORS: &[u8] = b"|,\t";
/// Words that form one name with the next word, as in `val loss 0.5`.
const QUALIFIERS: &str = "train training val valid validation eval test avg average mean total best lm global \
                          grad learning loss batch step";
/// Words that precede a number in prose without naming it.
const STOP_WORDS: &str = "a an and are as at by for from in of on or the to with info debug warning error";
/// Keys whose value names the number under the key `value`, as in `{"key": "accuracy", "value": 0.7}`.
const NAMING_KEYS: &str = "key name metric tag";
/// Words that name a split of the data other than the training set.
pub(super) const EVALUATIONS: [&str; 6] = ["val", "valid", "validation", "eval", "evaluation", "test"];
const TRAINING: &str = "train training";
/// Keys whose value names the split of a whole record.
const SPLIT_KEYS: [&str; 4] = ["split", "phase", "mode", "stage"];
static SPLIT_FIELD: LazyLock<Regex> = LazyLock::new(|| {
    let keys = SPLIT_KEYS.join("|");
    let values = EVALUATIONS.join("|");
    Regex::new(&format!(r#"(?i-u)\b(?:{keys})["']? *[:=] *["']?({values})\b"#)).expect("the pattern is valid")
});

/// A number in a line.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Number {
    /// Durations are in seconds.
    pub value: f64,
    /// The denominator, if the number is written as a fraction such as `3/10`.
    pub total: Option<f64>,
}

/// A named number.
#[derive(Debug)]
pub struct Field {
    /// Lowercase words, joined by `_`.
    pub name: String,
    /// The value.
    pub number: Number,
    /// Whether the field or its prefix comes from structured metadata or an extracted label, and not from the line.
    pub is_label: bool,
}

/// Where a number was found.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Location {
    Line,
    Label,
}

/// How a value is attached to its name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Syntax {
    /// With `:`, `=` or `is`.
    Assignment,
    /// With only a space.
    Prose,
}

/// Extracts fields. It reuses its buffers, so it does not allocate for each line.
#[derive(Debug, Default)]
pub struct Extractor {
    text: Vec<u8>,
    /// The first `len` are the fields of the current record.
    fields: Vec<Field>,
    len: usize,
    /// The keys of the enclosing objects, each followed by `_`, and then the current name.
    name: String,
    /// The length of the prefix of `name` for each enclosing object.
    prefixes: Vec<usize>,
    /// The value of the latest of the [`NAMING_KEYS`].
    alias: String,
    /// The one of the [`EVALUATIONS`] that the next fields belong to.
    split: Option<&'static str>,
}

impl Extractor {
    /// Calls `visit` with the fields of each record of an entry. Each redraw of a progress bar is a record. If a
    /// name occurs twice, the first number counts. An error or a trace has no fields, unless it reports a loss that is not finite.
    pub fn extract(&mut self, line: &[u8], labels: &EntryLabels, mut visit: impl FnMut(&[Field])) {
        let level = Level::new(labels.structured_metadata.get(DETECTED_LEVEL));
        if level.is_error() || Joiner::<()>::may_hold(line) {
            let line =
                Line { level, ..Line::default() }.with_entry(line, labels.structured_metadata.as_ref());
            if line.is_failure() && !has_nan(&line.text) {
                return;
            }
        }

        let mut text = std::mem::take(&mut self.text);
        remove_escapes(line, &mut text);
        let labeled_split = split_from_labels(labels);

        let mut records = text.trim_ascii().split(|byte| *byte == b'\r').peekable();
        while let Some(record) = records.next() {
            self.read_record(record, labeled_split);
            // Only the last record has the labels, so that they count once.
            if records.peek().is_none() {
                self.read_labels(labels);
            }
            visit(&self.fields[..self.len]);
        }

        self.text = text;
    }

    fn read_record(&mut self, record: &[u8], labeled_split: Option<&'static str>) {
        let named_split = SPLIT_FIELD.captures(record).and_then(|captures| evaluation(&captures[1]));
        self.len = 0;
        self.split = named_split.or(labeled_split);
        self.scan(record);

        if named_split.is_none() && labeled_split.is_some() {
            for field in &mut self.fields[..self.len] {
                field.is_label = true;
            }
        }
    }

    fn read_labels(&mut self, labels: &EntryLabels) {
        for (name, value) in labels.structured_metadata.iter().chain(labels.parsed.iter()) {
            if let Ok(value) = value.parse() {
                self.name.clear();
                push_name(&mut self.name, name.as_bytes());
                self.emit(0, Number { value, total: None }, Location::Label);
            }
        }
    }

    /// Scans a record. Each `scan_*` method consumes the start of its text, and returns the rest.
    fn scan(&mut self, record: &[u8]) {
        self.name.clear();
        self.prefixes.clear();
        self.alias.clear();

        // Gradient boosting libraries start a line with the round.
        if let Some((round, [b']', b'\t', ..])) = record.strip_prefix(b"[").and_then(number) {
            self.emit_progress(round);
        }

        let mut rest = record;
        let mut previous = b' ';
        while let Some(&byte) = rest.first() {
            self.name.truncate(self.prefixes.last().copied().unwrap_or(0));
            let before = &record[..record.len() - rest.len()];
            let is_line_start = before.is_empty() || previous == b'\n';

            rest = if let Some((key, after)) = quoted_key(rest) {
                self.scan_value(key, after)
            } else if byte.is_ascii_alphabetic() || byte == b'_' {
                self.scan_words(before, previous, rest)
            } else if is_line_start && let Some(after) = self.scan_table_row(rest) {
                after
            } else if byte.is_ascii_digit() {
                self.scan_fraction(rest)
            } else {
                self.track_nesting(byte);
                &rest[1..]
            };
            previous = byte;
        }
    }

    /// Scans an unquoted name and its value. `previous` is the first byte of the token before it.
    #[inline]
    fn scan_words<'a>(&mut self, before: &[u8], previous: u8, text: &'a [u8]) -> &'a [u8] {
        let (mut word, mut after) = split_word(text);
        let is_value = previous == b'=';

        // In `env=test` and `"env": "test"`, the word is not a split.
        let is_assigned = is_value || matches!(after, [b'=' | b'"' | b'\'', ..]);
        if !is_assigned && is_split(word) {
            self.split = evaluation(word);
        }

        while !is_value && qualifies_next_word(word, after) {
            (word, after) = split_word(&after[1..]);
        }
        let key_len = phrase_length(before, text).unwrap_or(text.len() - after.len());
        let (key, after) = text.split_at(key_len);
        self.scan_value(key, after)
    }

    /// Scans a line such as `| loss | 0.5 |`.
    fn scan_table_row<'a>(&mut self, text: &'a [u8]) -> Option<&'a [u8]> {
        let (key, rest) = split_word(text.strip_prefix(b"|")?.trim_ascii_start());
        let cell = rest.trim_ascii_start().strip_prefix(b"|")?;
        let (number, rest) = number(cell.trim_ascii_start())?;
        let rest = rest.trim_ascii_start().strip_prefix(b"|")?;
        if !key.first()?.is_ascii_alphabetic() || !matches!(rest, [] | [b'\n', ..]) {
            return None;
        }

        push_name(&mut self.name, key);
        self.emit(0, number, Location::Line);
        Some(rest)
    }

    /// Scans a number without a name, which counts only if it is a fraction.
    #[inline]
    fn scan_fraction<'a>(&mut self, text: &'a [u8]) -> &'a [u8] {
        if let Some((number, after)) = number(text) {
            let is_fraction = number.total.is_some_and(|total| number.value <= total);
            // A date is followed by a time.
            let is_date = matches!(after, [b' ', b'0'..=b'9', ..]);
            if is_fraction && !is_date {
                self.emit_progress(number);
            }
        }

        let (_, rest) = split_word(text);
        rest
    }

    #[inline]
    fn track_nesting(&mut self, byte: u8) {
        if byte == b'{' {
            self.prefixes.push(self.name.len());
        } else if byte == b'}' {
            self.prefixes.pop();
        }
    }

    /// Scans the value of `key` at the start of `text`.
    fn scan_value<'a>(&mut self, key: &[u8], text: &'a [u8]) -> &'a [u8] {
        match text.trim_ascii_start() {
            // A source location or an address, such as `train.py:12`.
            [b':', b'0'..=b'9', ..] if key.contains(&b'.') => text,
            [b':' | b'=', value @ ..] | [b'i', b's', b' ', value @ ..] => {
                self.scan_assigned(key, value.trim_ascii_start()).unwrap_or(text)
            }
            value if value.len() < text.len() => self.scan_number(key, value, Syntax::Prose).unwrap_or(text),
            _ => text,
        }
    }

    /// Scans a number or the start of an object. Any other value is not consumed.
    fn scan_assigned<'a>(&mut self, key: &[u8], value: &'a [u8]) -> Option<&'a [u8]> {
        if let Some(rest) = self.scan_number(key, value, Syntax::Assignment) {
            return Some(rest);
        }

        if value.starts_with(b"{") && self.name.len() < MAX_NAME_BYTES {
            // In prose, the word before an object introduces it and is not a key.
            if !self.prefixes.is_empty() {
                push_name(&mut self.name, key);
                self.name.push('_');
            }
            self.prefixes.push(self.name.len());
            return Some(&value[1..]);
        }

        if is_in(NAMING_KEYS, key) {
            let (alias, _) = split_word(strip_quote(value));
            self.alias.clear();
            push_name(&mut self.alias, alias);
            self.alias.truncate(MAX_NAME_BYTES + 1);
        }
        None
    }

    fn scan_number<'a>(&mut self, key: &[u8], value: &'a [u8], syntax: Syntax) -> Option<&'a [u8]> {
        let (number, rest) = wrapped_number(value, syntax)?;
        if key == b"value" && !self.alias.is_empty() {
            self.name.push_str(&self.alias);
        } else {
            push_name(&mut self.name, key);
        }

        if syntax == Syntax::Assignment || !is_in(STOP_WORDS, key) {
            self.emit(0, number, Location::Line);
        }
        Some(rest)
    }

    fn emit_progress(&mut self, number: Number) {
        let prefix_len = self.name.len();
        self.name.push_str(PROGRESS);
        self.emit(prefix_len, number, Location::Line);
    }

    /// Adds a field whose name is `self.name[skip..]`. A `skip` of 0 keeps the keys of the enclosing objects.
    fn emit(&mut self, skip: usize, number: Number, location: Location) {
        let mut name = &self.name[skip..];
        let prefixed;
        if let Some(split) = self.split
            && !is_counter(name)
            && !name.split('_').any(|word| is_split(word.as_bytes()))
        {
            prefixed = format!("{split}_{name}");
            name = &prefixed;
        }

        let known = &self.fields[..self.len];
        let is_valid = (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.ends_with('_');
        if !is_valid || known.len() == MAX_FIELDS || known.iter().any(|field| field.name == name) {
            return;
        }

        let is_label = location == Location::Label;
        if let Some(field) = self.fields.get_mut(self.len) {
            name.clone_into(&mut field.name);
            field.number = number;
            field.is_label = is_label;
        } else {
            self.fields.push(Field { name: name.to_owned(), number, is_label });
        }
        self.len += 1;
    }
}

/// Appends the lowercase words of `key`, joined by `_`.
pub fn push_name(name: &mut String, key: &[u8]) {
    let words = key.split(|byte| !byte.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    for (index, word) in words.enumerate() {
        if index > 0 {
            name.push('_');
        }
        name.extend(word.iter().map(|byte| char::from(byte.to_ascii_lowercase())));
    }
}

/// Returns the evaluation that a label such as `split` names.
fn split_from_labels(labels: &EntryLabels) -> Option<&'static str> {
    SPLIT_KEYS.into_iter().find_map(|key| {
        let value = labels.structured_metadata.get(key).or_else(|| labels.parsed.get(key))?;
        evaluation(value.as_bytes())
    })
}

/// Copies `text` without ANSI control sequences, and without the escapes of a string nested in JSON.
fn remove_escapes(mut text: &[u8], out: &mut Vec<u8>) {
    out.clear();
    while let Some(index) = memchr::memchr2(ESCAPE, b'\\', text) {
        out.extend_from_slice(&text[..index]);
        text = match &text[index..] {
            [ESCAPE, b'[', sequence @ ..]
            | [b'\\', b'u', b'0', b'0', b'1', b'b' | b'B', b'[', sequence @ ..] => {
                // A control sequence ends with a byte from `@` to `~`.
                let last = sequence.iter().position(|byte| (0x40..=0x7e).contains(byte));
                // A space keeps each word of a name a substring of the stored line.
                out.push(b' ');
                last.map_or(&[], |last| &sequence[last + 1..])
            }
            [b'\\', b'n' | b'r' | b't', rest @ ..] => {
                out.push(b' ');
                rest
            }
            [_, rest @ ..] => {
                if !matches!(rest, [b'"' | b'\'' | b'\\', ..]) {
                    out.push(b' ');
                }
                rest
            }
            [] => &[],
        };
    }
    out.extend_from_slice(text);
}

/// Splits a quoted key that is followed by `:` off the start of `text`.
fn quoted_key(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let [quote @ (b'"' | b'\''), rest @ ..] = text else { return None };
    let end = rest.iter().take(MAX_NAME_BYTES).position(|byte| byte == quote || b":={,".contains(byte))?;
    let after = rest[end..].strip_prefix(&[*quote])?;
    after.trim_ascii_start().starts_with(b":").then_some((&rest[..end], after))
}

/// Returns `true` if `word` forms one name with the word that follows it in `after`.
#[inline]
fn qualifies_next_word(word: &[u8], after: &[u8]) -> bool {
    is_in(QUALIFIERS, word)
        && matches!(after, [b' ', next, ..] if next.is_ascii_alphabetic())
        && number(&after[1..]).is_none()
        && !after.starts_with(b" is ")
}

/// Returns the length of the name at the start of `text`, if the name and its number are a whole item of a list.
/// `before` is the part of the record that precedes `text`.
fn phrase_length(before: &[u8], text: &[u8]) -> Option<usize> {
    let has_separator_before = match before.iter().rfind(|byte| **byte != b' ') {
        None | Some(b']') => false,
        Some(byte) if SEPARATORS.contains(byte) => true,
        Some(_) => return None,
    };

    let length = text.iter().take(MAX_NAME_BYTES).position(|byte| !is_phrase_byte(byte))?;
    let [sign @ (b':' | b'='), value @ ..] = &text[length..] else { return None };
    let (_, rest) = wrapped_number(value.trim_ascii_start(), Syntax::Assignment)?;

    // A unit may follow the number.
    let rest = rest.trim_prefix(b" ");
    let has_separator_after =
        match rest.iter().skip_while(|byte| byte.is_ascii_alphabetic()).find(|byte| **byte != b' ') {
            None | Some(b'"') => false,
            Some(byte) if SEPARATORS.contains(byte) || *byte == b']' => true,
            Some(_) => return None,
        };

    // A message often precedes logfmt, so `=` needs a separator on both sides.
    let is_item = if *sign == b':' {
        has_separator_before || has_separator_after
    } else {
        has_separator_before && has_separator_after
    };
    (is_item && is_name(&text[..length])).then_some(length)
}

/// Returns `true` if all words of `phrase` can form one name.
fn is_name(phrase: &[u8]) -> bool {
    let mut words = phrase.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
    let Some(first) = words.next() else { return false };
    // A later word must not be a number, which would be a value, or a split, which would begin another name.
    !is_in(STOP_WORDS, first)
        && words.all(|word| (word[0].is_ascii_alphabetic() || word[0] == b'(') && !is_split(word))
}

#[inline]
fn is_phrase_byte(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || b" _-/@%'()".contains(byte)
}

/// Splits a word such as `train/loss` or `np.float32` off the start of `text`.
fn split_word(text: &[u8]) -> (&[u8], &[u8]) {
    let mut end = 0;
    loop {
        match &text[end..] {
            [byte, ..] if is_word_byte(*byte) => end += 1,
            [b'.' | b'/' | b'-' | b'@', next, ..] if is_word_byte(*next) => end += 2,
            _ => return text.split_at(end),
        }
    }
}

#[inline]
fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

fn evaluation(word: &[u8]) -> Option<&'static str> {
    EVALUATIONS.into_iter().find(|known| known.as_bytes().eq_ignore_ascii_case(word))
}

fn is_split(word: &[u8]) -> bool {
    evaluation(word).is_some() || is_in(TRAINING, word)
}

fn strip_quote(text: &[u8]) -> &[u8] {
    if let [b'"' | b'\'', rest @ ..] = text { rest } else { text }
}

fn is_in(words: &str, word: &[u8]) -> bool {
    words.as_bytes().split(|byte| *byte == b' ').any(|known| known.eq_ignore_ascii_case(word))
}

/// Parses a number that may be alone in brackets, and in an assignment also quoted or the argument of a call.
fn wrapped_number(mut text: &[u8], syntax: Syntax) -> Option<(Number, &[u8])> {
    let mut closing = None;
    if syntax == Syntax::Assignment {
        if let [quote @ (b'"' | b'\''), rest @ ..] = text {
            text = rest;
            closing = Some(quote);
        }
        if let ([first, ..], [b'(', argument @ ..]) = split_word(text)
            && first.is_ascii_alphabetic()
        {
            text = argument;
            closing = None;
        }
    }
    if let [b'[', rest @ ..] = text {
        text = rest.trim_ascii_start();
        closing = Some(&b']');
    }

    let (number, rest) = number(text)?;
    if closing.is_some() && rest.first() != closing {
        return None;
    }
    Some((number, rest))
}

/// Parses a number with its unit or denominator. Rejects the start of a time, an address or an ID.
fn number(text: &[u8]) -> Option<(Number, &[u8])> {
    let unsigned = skip_sign(text);
    let may_be_nan_or_infinite = matches!(unsigned, [b'n' | b'N' | b'i' | b'I', ..]);
    if may_be_nan_or_infinite {
        let (_, rest) = split_word(unsigned);
        let value = parse_float(&text[..text.len() - rest.len()])?;
        return Some((Number { value, total: None }, rest));
    }

    let (decimal, mut rest) = text.split_at(decimal_len(text));
    let value = parse_float(decimal)?;
    let total = take_denominator(&mut rest);
    let (unit, rest) = rest.split_at(count_leading(rest, u8::is_ascii_alphabetic));

    let continues = matches!(rest, [b'0'..=b'9' | b'_', ..] | [b'.' | b':' | b'-' | b'/', b'0'..=b'9', ..]);
    // The description of a progress bar does not name its percentage.
    if continues || unit.len() > MAX_UNIT_BYTES || rest.starts_with(MARK.as_bytes()) {
        return None;
    }
    let number = Number { value: apply_unit(value, unit), total };
    Some((number, rest.trim_prefix(b"%")))
}

/// Returns the length of a number such as `-1,234.5e-6` at the start of `text`.
#[inline]
fn decimal_len(text: &[u8]) -> usize {
    let mut rest = skip_sign(text);
    let leading_digits = count_digits(rest);
    rest = &rest[leading_digits..];

    // Thousands separators: one to three digits, followed by groups of exactly three.
    if (1..=3).contains(&leading_digits) {
        while text.len() - rest.len() < MAX_GROUPED_BYTES
            && let [b',', group @ ..] = rest
            && count_digits(group) == 3
        {
            rest = &group[3..];
        }
    }

    if let [b'.', fraction @ ..] = rest {
        rest = &fraction[count_digits(fraction)..];
    }

    if let [b'e' | b'E', exponent @ ..] = rest {
        let exponent = skip_sign(exponent);
        let digits = count_digits(exponent);
        if digits > 0 {
            rest = &exponent[digits..];
        }
    }
    text.len() - rest.len()
}

/// Parses a denominator such as `/10`, and advances `text` past it.
#[inline]
fn take_denominator(text: &mut &[u8]) -> Option<f64> {
    let padded = text.strip_prefix(b"/")?;
    let denominator = &padded[count_leading(padded, |byte| *byte == b' ')..];
    let (digits, rest) = denominator.split_at(count_digits(denominator));
    let total = parse_float(digits)?;
    *text = rest;
    Some(total)
}

fn apply_unit(value: f64, unit: &[u8]) -> f64 {
    match unit {
        b"ns" => value / 1e9,
        b"us" => value / 1e6,
        b"ms" => value / 1e3,
        b"k" | b"K" => value * 1e3,
        b"M" => value * 1e6,
        _ => value,
    }
}

#[inline]
fn parse_float(bytes: &[u8]) -> Option<f64> {
    let text = str::from_utf8(bytes).ok()?;
    if text.contains(',') { text.replace(',', "").parse().ok() } else { text.parse().ok() }
}

#[inline]
fn skip_sign(text: &[u8]) -> &[u8] {
    if let [b'-' | b'+', rest @ ..] = text { rest } else { text }
}

#[inline]
fn count_digits(text: &[u8]) -> usize {
    count_leading(text, u8::is_ascii_digit)
}

#[inline]
fn count_leading(text: &[u8], is_member: impl Fn(&u8) -> bool) -> usize {
    text.iter().take_while(|byte| is_member(byte)).count()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skald_model::Labels;

    use super::*;

    fn describe(line: &str, metadata: &[(&str, &str)]) -> String {
        let structured_metadata = Labels::from_pairs(metadata.iter().copied());
        let labels = EntryLabels { stream: Labels::empty(), structured_metadata, parsed: Labels::empty() };
        let mut found = Vec::new();
        Extractor::default().extract(line.as_bytes(), &labels, |fields| {
            found.extend(fields.iter().map(|field| format!("{}={}", field.name, field.number.value)));
        });
        found.join(" ")
    }

    #[test]
    fn extracts_fields_of_common_formats() {
        let cases = [
            (
                r#"{"step":3,"train":{"loss":NaN,"n":2},"lr":-1.5E-3}"#,
                "step=3 train_loss=NaN train_n=2 lr=-0.0015",
            ),
            (r#"{"msg": "5 items, step 5 loss 0.3", "tokens per s": 7}"#, "step=5 loss=0.3 tokens_per_s=7"),
            (r#"{"log":"{\"loss\": 0.5}\n"}"#, "loss=0.5"),
            (r#"{"a": {"msg": "3/10 done", "b": 1}}"#, "progress=3 a_b=1"),
            (r#":::LOG {"key": "eval_accuracy", "value": 0.72}"#, "eval_accuracy=0.72"),
            (
                r#"phase=train loss=-inf took=35ms acc="0.5" train/ppl=1,200.5"#,
                "loss=-inf took=0.035 acc=0.5 train_ppl=1200.5",
            ),
            (
                "{'loss': 0.69, 'learning_rate': 1e-05, 'epoch': 0.5}",
                "loss=0.69 learning_rate=0.00001 epoch=0.5",
            ),
            ("{'loss': '0.69', 'grad_norm': 'nan'}", "loss=0.69 grad_norm=NaN"),
            (
                "metrics: {'a': tensor(0.5, device='cuda:x'), 'b': np.float32(2.), 'c': tensor([inf])}",
                "a=0.5 b=2 c=inf",
            ),
            ("[rank0]: Epoch 3/10 | step 200 | loss .41", "epoch=3 step=200 loss=0.41"),
            ("step 100: train loss 2.1, val loss nan.", "step=100 train_loss=2.1 val_loss=NaN"),
            (
                " iteration   10/  500 | lm loss: 1.2E+01 | loss scale: 1.0",
                "iteration=10 lm_loss=12 loss_scale=1",
            ),
            (
                "Epoch 1:  45%|██▌ | 450/1000 [00:10<00:12, 9.8it/s, loss=0.4]",
                "epoch=1 progress=450 loss=0.4",
            ),
            (
                "100/100 [====] - 1s 5ms/step - loss: 0.5 - val_loss: 0.6",
                "progress=100 loss=0.5 val_loss=0.6",
            ),
            ("Epoch: [3][100/5005]\tLoss 0.41 (0.5)", "epoch=3 progress=100 loss=0.41"),
            ("\x1b[32mstep\x1b[0m: \x1b[1m7\x1b[0m loss is NaN", "step=7 loss=NaN"),
            ("|    loss      | 0.5     |", "loss=0.5"),
            (
                "-----\n| train/ |   |\n|  loss | -1e-3 |\n|  n_updates | 20 |\n-----",
                "loss=-0.001 n_updates=20",
            ),
            ("| worker | 12 | started |", ""),
            ("\r1/9 loss=3\r2/9 loss=2\r\n", "progress=1 loss=3 progress=2 loss=2"),
        ];
        for (line, expected) in cases {
            assert_eq!(describe(line, &[]), expected, "{line}");
        }
    }

    #[test]
    fn items_of_a_list_have_names_of_several_words() {
        let cases = [
            (
                " iteration  100/ 5000 | consumed samples: 3200 | elapsed time per iteration (ms): 812.4 | grad norm: 1.2 |",
                "iteration=100 consumed_samples=3200 elapsed_time_per_iteration_ms=812.4 grad_norm=1.2",
            ),
            (
                "Samples per second: 31, Time (s): 4, peak memory: 3 GB",
                "samples_per_second=31 time_s=4 peak_memory=3",
            ),
            ("4/9 [00:10<00:12, 4it/s, gpu mem=3G, top5 acc=0.9]", "progress=4 gpu_mem=3 top5_acc=0.9"),
            ("[10]\ttraining's l2: 0.4\tvalid_1's l2: 0.5", "progress=10 training_s_l2=0.4 valid_1_s_l2=0.5"),
            ("[10]\ttrain-rmse:0.4\teval-rmse:0.5", "progress=10 train_rmse=0.4 eval_rmse=0.5"),
            (
                "step: 10  loss:  8.1  memory: 40.1GiB(42.2%)  tps: 6,123",
                "step=10 loss=8.1 memory=40.1 tps=6123",
            ),
            ("iter 100: loss 2.4, time 125ms, mfu 35.1%", "iter=100 loss=2.4 time=0.125 mfu=35.1"),
            // Words of a message are not part of a name.
            ("INFO loss: 1, step 5 acc: 2, finished val acc: 3", "loss=1 step=5 acc=2 val_acc=3"),
            ("Loading shards:  50%|#| 1/2 [", "progress=1"),
            ("step done loss=1, all good lr=2", "loss=1 lr=2"),
            ("| INFO | step done loss: 1 lr: 2", "loss=1 lr=2"),
        ];
        for (line, expected) in cases {
            assert_eq!(describe(line, &[]), expected, "{line}");
        }
    }

    #[test]
    fn evaluations_have_their_own_fields() {
        let cases = [
            ("[train] step=100 loss=1.5", "step=100 loss=1.5"),
            ("[val] step=100 loss=3.5", "step=100 val_loss=3.5"),
            ("Test: batch 3/10 Loss 2", "batch=3 test_loss=2"),
            ("Epoch 1 | Valid: loss 2 | Train: loss 1", "epoch=1 valid_loss=2 loss=1"),
            ("eval step 5 loss 2 eval_acc 1", "eval_step=5 eval_loss=2 eval_acc=1"),
            (r#"{"loss": 2, "step": 1, "split": "validation"}"#, "validation_loss=2 step=1"),
            ("loss=2 mode=eval", "eval_loss=2"),
            (r#"env=test eval=false {"env": "test"} /data/val test.py val_acc=1 loss=2"#, "val_acc=1 loss=2"),
        ];
        for (line, expected) in cases {
            assert_eq!(describe(line, &[]), expected, "{line}");
        }
        assert_eq!(describe("loss=1", &[("phase", "val"), ("loss", "1")]), "val_loss=1");
    }

    #[test]
    fn ignores_times_addresses_and_ids() {
        let lines = [
            "INFO 2026-01-31 12:00:01,123 train.py:12 ip=10.0.0.1 at=12:30 on 2026/01/31",
            "10/19 12:00:00 id=3fa85f64 version=1.2.3 shape=[1, 128] level=info device=nano, reduced to 5",
        ];
        for line in lines {
            assert_eq!(describe(line, &[]), "", "{line}");
        }
    }

    #[test]
    fn metadata_adds_fields_that_the_line_lacks() {
        assert_eq!(describe("loss=1", &[("loss", "2"), ("pod", "a"), ("step", "3")]), "loss=1 step=3");
    }

    proptest! {
        #[test]
        fn finds_any_number_in_any_syntax(value in any::<f64>(), syntax in 0..4usize) {
            let lines = [
                format!("x_y={value:?} z"),
                format!("{{'x': {{'y': '{value:e}'}}}}"),
                format!("[X/y: {value:E}]"),
                format!("| x.y {value:?} |"),
            ];
            prop_assert_eq!(describe(&lines[syntax], &[]), format!("x_y={value}"));
        }

        /// The line filter of a scan relies on this.
        #[test]
        fn each_word_of_a_name_is_in_the_line(
            line in r#"([a-cé_./0-2 :={}"'\[\](),\\\r-]|\x1b\[1m|loss|val |key|value|nan|is ){0,40}"#,
        ) {
            for field in describe(&line, &[]).split_whitespace() {
                let name = field.split('=').next().unwrap();
                prop_assert!(name == PROGRESS || name.split('_').all(|word| line.contains(word)), "{name}");
            }
        }
    }
}
