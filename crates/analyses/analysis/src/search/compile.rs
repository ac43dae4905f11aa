//! Writes a search as LogQL.
//!
//! A pipeline is a conjunction of filters, and a filter is a list of alternatives. An expression therefore becomes one
//! filter for each *clause* of its conjunctive normal form. It is an entry filter, which also sees the record. Only after a
//! stage that rewrites the line is a clause of words an ordinary regex filter. Both use the indexes.

use std::collections::BTreeMap;

use skald_logql::ast::Stage;
use skald_logql::pipeline::{ACCESS_PREFIX, EXCEPTION_FIELD, MESSAGE_FIELD, OWN_PREFIX};
use skald_logql::syntax::quote;
use skald_logql::{Expr, LogExpr};
use skald_model::label_text::escape_regex;
use skald_model::{Error, MatchOp, Matcher, Result};
use skald_records::access;
use skald_records::level::DETECTED_LEVEL;

use super::levels;
use super::slots::PatternTerm;
use super::syntax::{Choice, Conjunct, Expression, Field, Value, without_escapes};

/// The number of operands in all filters. The normal form of `(a b) OR (c d) OR …` grows exponentially.
const MAX_OPERANDS: usize = 2000;
const MIN_ID_BYTES: usize = skald_model::token::MIN_LABEL_TOKEN_BYTES;
/// From this length on, hexadecimal letters alone are an ID and not a word.
const MIN_HEX_ID_BYTES: usize = 8;

/// What is known about the entries that are searched.
#[derive(Debug, Default)]
pub(super) struct Schema {
    /// Whether every entry has a detected level.
    pub(super) detects_levels: bool,
    /// Whether every name is that of a stream label.
    pub(super) selects_streams: bool,
    /// The stream labels that conjuncts name, by the index of the conjunct.
    pub(super) labels: BTreeMap<usize, StreamLabel>,
}

#[derive(Debug)]
pub(super) struct StreamLabel {
    pub(super) name: String,
    /// The values that the conjunct matches, if they were looked up.
    pub(super) values: Vec<String>,
    /// Whether every stream has the label.
    pub(super) is_universal: bool,
}

/// A stream label that a conjunct may name.
#[derive(Debug)]
pub(super) struct LabelCandidate {
    pub(super) name: String,
    /// A regex for the values that the conjunct lists.
    pub(super) pattern: String,
}

#[derive(Clone, Debug, PartialEq)]
enum Test {
    /// Text in the line.
    Line(String),
    Regex(String),
    Anywhere(String),
    Token(String),
    Field(String),
    /// The stream has a label of this name.
    Label(String),
    FieldRegex {
        name: String,
        pattern: String,
    },
}

#[derive(Clone, Debug, PartialEq)]
struct Literal {
    test: Test,
    is_negated: bool,
}

type Clause = Vec<Literal>;

/// Returns `base`, narrowed to the entries that satisfy all `conjuncts`.
///
/// # Errors
/// `InvalidArgument` if the normal form is too large.
pub(super) fn to_logql(base: &LogExpr, conjuncts: &[Conjunct], schema: &Schema) -> Result<String> {
    let mut base = base.clone();
    let mut clauses = Vec::new();
    let mut level_filters = Vec::new();
    let patterns: Vec<_> = conjuncts.iter().filter_map(|conjunct| as_pattern(&conjunct.expression)).collect();
    let mut pattern_filters: Vec<_> = patterns.iter().map(|term| format!("|= {}", term.operand())).collect();
    let mut slot_stages: Vec<_> = patterns.iter().filter_map(|term| term.parser()).collect();

    for (index, Conjunct { expression, .. }) in conjuncts.iter().enumerate() {
        if as_pattern(expression).is_some() {
            continue;
        }
        if let Expression::Not(inner) = expression
            && let Some(term) = as_pattern(inner)
        {
            pattern_filters.push(format!("!= {}", term.operand()));
            continue;
        }
        if let Some(filter) = slot_filter(expression, &patterns) {
            slot_stages.push(filter);
            continue;
        }

        let choice = expression.as_choice();
        if let Some(choice) =
            choice.as_ref().filter(|choice| schema.selects_streams && !levels::is_level_name(choice.name))
        {
            let name = schema
                .labels
                .get(&index)
                .map_or(choice.name, |label| &label.name)
                .replace(['.', '-', '@'], "_");
            let label = StreamLabel { name, values: Vec::new(), is_universal: true };
            base.selector.matchers.push(label_matcher(choice, &label)?);
            continue;
        }
        if let Some(choice) = &choice
            && let Some(label) = schema.labels.get(&index)
        {
            base.selector.matchers.push(label_matcher(choice, label)?);
            if !label.is_universal {
                clauses.extend(clauses_without_label(expression, choice, label)?);
            }
            continue;
        }

        match choice.as_ref().and_then(level_filter) {
            Some(filter) if schema.detects_levels => level_filters.push(filter),
            _ => clauses.extend(normal_form(expression, false)?),
        }
    }

    let is_rewritten = base.stages.iter().any(Stage::rewrites_line);
    if !is_rewritten {
        clauses = clauses.iter().map(with_exception).collect::<Result<Vec<_>>>()?.concat();
    }
    check_size(clauses.iter().map(Vec::len).sum())?;

    let mut parts = vec![skald_logql::canonical(&Expr::Log(base))];
    // After `drop a`, the line filter `!= "b"` would be read as the matcher `a != "b"`.
    if parts[0].ends_with(|c: char| c.is_alphanumeric() || c == '_')
        && clauses.len() + pattern_filters.len() > 0
    {
        parts.push(r#"|= """#.to_owned());
    }
    parts.extend(clauses.iter().map(|clause| line_filter(clause, is_rewritten)));
    Ok([parts, pattern_filters, level_filters, slot_stages].concat().join(" "))
}

fn as_pattern(expression: &Expression) -> Option<&PatternTerm> {
    if let Expression::Pattern(term) = expression { Some(term) } else { None }
}

/// Returns the label filter for a condition on a slot of `patterns`.
fn slot_filter(expression: &Expression, patterns: &[&PatternTerm]) -> Option<String> {
    let is_slot = |name: &str| patterns.iter().flat_map(|term| &term.names).any(|slot| slot == name);
    if let Expression::Field(Field { name, value: Value::Comparison(comparison), .. }) = expression {
        return is_slot(name).then(|| format!(r#"| {name}{comparison} | __error__="""#));
    }

    let choice = expression.as_choice().filter(|choice| is_slot(choice.name))?;
    let operator = if choice.is_negated { "!~" } else { "=~" };
    Some(format!("| {}{operator}{}", choice.name, quote(&pattern(&choice))))
}

/// Returns the stream labels that `expression` may name, the most likely first.
pub(super) fn label_candidates(expression: &Expression) -> Vec<LabelCandidate> {
    let Some(choice) = expression.as_choice().filter(|choice| prefers_label(choice)) else {
        return Vec::new();
    };
    if levels::is_level_name(choice.name) {
        return Vec::new();
    }

    let candidate =
        |name: String| LabelCandidate { name: name.replace(['.', '-', '@'], "_"), pattern: pattern(&choice) };
    names(choice.name).into_iter().map(candidate).collect()
}

fn prefers_label(choice: &Choice<'_>) -> bool {
    choice.fields.iter().all(|field| field.prefers_label)
}

/// Returns `name`, and the names that other tools mean by it.
fn names(name: &str) -> Vec<String> {
    let alias = match name {
        "service" => Some("service_name"),
        "status" => Some("status_code"),
        _ => name.strip_prefix('@'),
    };
    let is_valid = |name: &&str| name.starts_with(|c: char| c.is_ascii_alphabetic());
    [name].into_iter().chain(alias.filter(is_valid)).map(str::to_owned).collect()
}

/// Returns a regex for the values that `choice` lists.
fn pattern(choice: &Choice<'_>) -> String {
    let alternatives: Vec<_> = choice.fields.iter().map(|field| value_pattern(&field.value)).collect();
    format!("(?i){}", alternatives.join("|"))
}

fn value_pattern(value: &Value) -> String {
    match value {
        Value::Exact(text) | Value::Comparison(text) => literal_pattern(text),
        Value::Wildcard(text) if text == "*" => ".+".to_owned(),
        Value::Wildcard(text) => wildcard_pattern(text, ".*"),
        // The group confines the regex's flags.
        Value::Regex(pattern) => format!("(?:{pattern})"),
    }
}

fn literal_pattern(text: &str) -> String {
    match without_escapes(text) {
        Some(plain) => format!("(?:{}|{})", escape_regex(text), escape_regex(&plain)),
        None => escape_regex(text),
    }
}

fn wildcard_pattern(text: &str, wildcard: &str) -> String {
    text.split('*').map(literal_pattern).collect::<Vec<_>>().join(wildcard)
}

/// Returns the matcher that decides about the streams that have `label`. It selects all that lack it.
fn label_matcher(choice: &Choice<'_>, label: &StreamLabel) -> Result<Matcher> {
    let admits_absence = !label.is_universal && !choice.is_negated;
    if let ([field], [value]) = (&choice.fields[..], &label.values[..])
        && matches!(field.value, Value::Exact(_))
        && !admits_absence
    {
        let matcher = if choice.is_negated { Matcher::not_equal } else { Matcher::equal };
        return Ok(matcher(&label.name, value));
    }

    let op = if choice.is_negated { MatchOp::NotMatch } else { MatchOp::Match };
    let pattern = pattern(choice) + if admits_absence { "|" } else { "" };
    Matcher::new(&label.name, op, &pattern).map_err(|error| Error::invalid(error.to_string()))
}

/// Returns the clauses that decide about the streams that lack `label`, and pass those that its matcher has selected.
fn clauses_without_label(
    expression: &Expression,
    choice: &Choice<'_>,
    label: &StreamLabel,
) -> Result<Vec<Clause>> {
    let mut clauses = normal_form(expression, false)?;
    // Otherwise, a selected stream passes anyway, because its label has the value.
    if choice.is_negated {
        for clause in &mut clauses {
            clause.insert(0, Literal { test: Test::Label(label.name.clone()), is_negated: false });
        }
    }
    Ok(clauses)
}

/// Returns a filter on the detected level for `level:error`. Rollups have counts by that.
fn level_filter(choice: &Choice<'_>) -> Option<String> {
    let mut spellings = Vec::new();
    for field in &choice.fields {
        let Value::Exact(value) = &field.value else { return None };
        spellings.extend(levels::spellings(choice.name, value)?);
    }

    // A client may send its own detected level, in any spelling.
    let pattern = format!("(?i){}", spellings.into_iter().copied().collect::<Vec<&str>>().join("|"));
    let operator = if choice.is_negated { "!~" } else { "=~" };
    prefers_label(choice).then(|| format!("| {DETECTED_LEVEL}{operator}{}", quote(&pattern)))
}

/// Returns clauses that all hold if and only if `expression` holds, or if it does not and `is_negated` is set. An entry
/// that only mentions a field satisfies both the condition and its negation.
fn normal_form(expression: &Expression, is_negated: bool) -> Result<Vec<Clause>> {
    let tests = match expression {
        Expression::Not(inner) => return normal_form(inner, !is_negated),
        Expression::All(parts) | Expression::Any(parts) => {
            let parts = parts.iter().map(|part| normal_form(part, is_negated)).collect::<Result<Vec<_>>>()?;
            let is_conjunction = matches!(expression, Expression::All(_)) != is_negated;
            return if is_conjunction { Ok(parts.concat()) } else { distribute(parts) };
        }
        Expression::Text(text) if text.is_empty() && !is_negated => return Ok(Vec::new()),
        Expression::Text(text) => text_tests(text),
        Expression::Token { text, .. } => vec![Test::Token(text.clone())],
        Expression::Wildcard(text) if is_hex_id(text.trim_matches('*')) => text_tests(text.trim_matches('*')),
        Expression::Wildcard(text) => vec![Test::Regex(wildcard_pattern(text.trim_matches('*'), r"\S*"))],
        Expression::Regex(pattern) => vec![Test::Regex(pattern.clone())],
        Expression::Pattern(_) => {
            return Err(Error::invalid("a pattern cannot be in parentheses, or beside OR"));
        }
        Expression::Field(field) if is_negated => return Ok(exclusion_clauses(field)),
        Expression::Field(field) if access::FIELDS.contains(&field.name.as_str()) => {
            return Ok(request_clauses(field));
        }
        Expression::Field(field) => field_tests(field),
    };

    let literals = tests.into_iter().map(|test| Literal { test, is_negated });
    Ok(if is_negated { literals.map(|literal| vec![literal]).collect() } else { vec![literals.collect()] })
}

/// Hides only the entries whose own field or record has the value, and not those that merely mention it.
fn exclusion_clauses(field: &Field) -> Vec<Clause> {
    let own = names(&field.name).into_iter().flat_map(|name| value_tests(&name, &field.value));
    let own = own.chain(detected_level_test(field)).map(Test::for_own_field);
    let overruled = request_hides_labels(field).then(|| has_request_field(field).holds());

    let clauses = own.map(|test| [test.fails()].into_iter().chain(overruled.clone()).collect());
    clauses.chain(record_tests(field).into_iter().map(|test| vec![test.fails()])).collect()
}

/// Lets the field of an access log decide if the line has it, because a client can put `status=200` into its URL.
fn request_clauses(field: &Field) -> Vec<Clause> {
    let mut decisive: Clause = record_tests(field).into_iter().map(Test::holds).collect();
    decisive.push(has_request_field(field).fails());
    // This test is the same for all values, or a list of them would have an exponential normal form.
    if !request_hides_labels(field) {
        decisive.push(Test::has_field(field.name.clone()).for_own_field().holds());
    }
    vec![field_tests(field).into_iter().map(Test::holds).collect(), decisive]
}

/// Returns `true` if only the request counts on a line of an access log. Agents use `path` for the log file too.
fn request_hides_labels(field: &Field) -> bool {
    access::FIELDS.contains(&field.name.as_str()) && field.name != "path"
}

fn has_request_field(field: &Field) -> Test {
    Test::has_field(format!("{ACCESS_PREFIX}{}", field.name))
}

/// Returns the clauses of a disjunction, given those of each alternative.
fn distribute(alternatives: Vec<Vec<Clause>>) -> Result<Vec<Clause>> {
    let mut clauses = vec![Clause::new()];
    for alternative in alternatives {
        let mut product = Vec::<Clause>::new();
        let mut operands = 0;
        for (left, right) in
            clauses.iter().flat_map(|left| alternative.iter().map(move |right| (left, right)))
        {
            let new_literals = right.iter().filter(|literal| !left.contains(literal));
            let clause: Clause = left.iter().chain(new_literals).cloned().collect();
            operands += clause.len();
            check_size(operands)?;

            // A clause implies those that have all of its literals.
            product.retain(|other| !clause.iter().all(|literal| other.contains(literal)));
            product.push(clause);
        }
        clauses = product;
    }
    Ok(clauses)
}

fn check_size(operands: usize) -> Result<()> {
    if operands > MAX_OPERANDS {
        return Err(Error::invalid(format!(
            "the search is too complex: it needs more than {MAX_OPERANDS} filter operands. Use fewer \
             alternatives that consist of several terms"
        )));
    }
    Ok(())
}

fn text_tests(text: &str) -> Vec<Test> {
    let mut tests = literal_tests(text);
    tests.extend(without_escapes(text).iter().flat_map(|text| literal_tests(text)));
    tests
}

fn literal_tests(text: &str) -> Vec<Test> {
    if is_id(text) {
        return vec![Test::Anywhere(text.to_owned())];
    }
    // `line()` ignores only the case of ASCII letters.
    let test =
        |text: String| if text.is_ascii() { Test::Line(text) } else { Test::Regex(escape_regex(&text)) };
    spellings(text).into_iter().map(test).collect()
}

/// Returns the tests for any mention of `field`.
fn field_tests(field: &Field) -> Vec<Test> {
    let mut tests: Vec<_> =
        names(&field.name).iter().flat_map(|name| value_tests(name, &field.value)).collect();
    tests.extend(record_tests(field));
    tests.extend(detected_level_test(field));
    tests.extend(field.as_text.iter().flat_map(|text| text_tests(text)));
    tests.dedup();
    tests
}

fn record_tests(field: &Field) -> Vec<Test> {
    record_name(field).map_or_default(|name| value_tests(&name, &field.value))
}

fn value_tests(name: &str, value: &Value) -> Vec<Test> {
    match value {
        Value::Exact(value) => {
            let values = [value.clone()].into_iter().chain(without_escapes(value));
            values.flat_map(|value| spellings(&format!("{name}={value}"))).map(Test::Field).collect()
        }
        Value::Comparison(comparison) => vec![Test::Field(format!("{name}{comparison}"))],
        value => {
            vec![Test::FieldRegex { name: name.to_owned(), pattern: format!("(?i){}", value_pattern(value)) }]
        }
    }
}

/// The level of a line that has no such field is the one that was detected on ingestion.
fn detected_level_test(field: &Field) -> Option<Test> {
    let Value::Exact(value) = &field.value else { return None };
    if !levels::is_level_name(&field.name) {
        return None;
    }
    let level = levels::spellings(&field.name, value).map_or(value.as_str(), |spellings| spellings[0]);
    Some(Test::Field(format!("{DETECTED_LEVEL}={level}")))
}

/// Returns the part of a record that `field` may mean.
fn record_name(field: &Field) -> Option<String> {
    if field.is_in_message() {
        return Some(MESSAGE_FIELD.to_owned());
    }
    Some(format!("{ACCESS_PREFIX}{}", access::field_name(&field.name)?))
}

/// Lets the tests of the line also look at the exception in the attributes.
fn with_exception(clause: &Clause) -> Result<Vec<Clause>> {
    let alternatives = clause.iter().map(|literal| {
        let in_exception = literal.test.for_exception().map(|test| Literal { test, ..*literal });
        let both = [literal.clone()].into_iter().chain(in_exception);
        if literal.is_negated { both.map(|literal| vec![literal]).collect() } else { vec![both.collect()] }
    });
    distribute(alternatives.collect())
}

fn line_filter(clause: &Clause, is_rewritten: bool) -> String {
    let is_negated = matches!(clause[..], [Literal { is_negated: true, .. }]);
    let has_one_sign = clause.iter().all(|literal| literal.is_negated == is_negated);

    let regexes: Option<Vec<_>> = clause.iter().map(|literal| literal.test.line_regex()).collect();
    if let Some(regexes) = regexes
        && has_one_sign
        && is_rewritten
    {
        return format!("{} {}", if is_negated { "!~" } else { "|~" }, regexes.join(" or "));
    }

    let operands = clause.iter().map(|literal| {
        let operand = literal.test.entry_operand();
        if literal.is_negated == is_negated { operand } else { format!("not({operand})") }
    });
    format!("{} {}", if is_negated { "!=" } else { "|=" }, operands.collect::<Vec<_>>().join(" or "))
}

impl Test {
    fn has_field(name: String) -> Self {
        Self::FieldRegex { name, pattern: ".+".to_owned() }
    }

    fn holds(self) -> Literal {
        Literal { test: self, is_negated: false }
    }

    fn fails(self) -> Literal {
        Literal { test: self, is_negated: true }
    }

    /// Restricts the test of a field to the entry's own field.
    fn for_own_field(self) -> Self {
        match self {
            Self::Field(condition) => Self::Field(format!("{OWN_PREFIX}{condition}")),
            Self::FieldRegex { name, pattern } => {
                Self::FieldRegex { name: format!("{OWN_PREFIX}{name}"), pattern }
            }
            other => other,
        }
    }

    fn for_exception(&self) -> Option<Self> {
        match self {
            Self::Token(text) if !is_id(text) => Self::Regex(format!(r"\b{text}\b")).for_exception(),
            Self::Line(text) => Some(Self::Field(format!("{EXCEPTION_FIELD}={text}"))),
            Self::Regex(pattern) => Some(Self::FieldRegex {
                name: EXCEPTION_FIELD.to_owned(),
                pattern: format!("(?is).*(?-s:{pattern}).*"),
            }),
            _ => None,
        }
    }

    /// Returns the operand of `|~`, unless the test needs more than the line.
    fn line_regex(&self) -> Option<String> {
        match self {
            Self::Line(text) => Some(quote(&format!("(?i){}", escape_regex(text)))),
            Self::Regex(pattern) => Some(quote(&format!("(?i){pattern}"))),
            Self::Token(text) if !is_id(text) => Some(quote(&format!(r"\b{text}\b"))),
            Self::Anywhere(_)
            | Self::Token(_)
            | Self::Field(_)
            | Self::Label(_)
            | Self::FieldRegex { .. } => None,
        }
    }

    fn entry_operand(&self) -> String {
        match self {
            Self::Line(text) => format!("line({})", quote(text)),
            Self::Regex(pattern) => format!("regex({})", quote(&format!("(?i){pattern}"))),
            Self::Anywhere(text) => format!("anywhere({})", quote(text)),
            Self::Token(text) => format!("token({})", quote(text)),
            Self::Label(name) => format!("label({})", quote(name)),
            Self::Field(condition) => format!("field({})", quote(condition)),
            Self::FieldRegex { name, pattern } => format!("regex({}, {})", quote(name), quote(pattern)),
        }
    }
}

/// Returns `true` if `text` may be an ID, which is also searched for in labels. Ordinary words and short numbers are
/// searched for in lines only, because `api` or `3` would match the labels of entire streams.
pub(super) fn is_id(text: &str) -> bool {
    let bytes = text.as_bytes();
    let is_one_token = bytes.len() >= MIN_ID_BYTES
        && bytes[0].is_ascii_alphanumeric()
        && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_@.:/+=|#".contains(byte));
    if !is_one_token {
        return false;
    }

    let has_digit_or_joiner = bytes.iter().any(|byte| byte.is_ascii_digit() || b"-_@".contains(byte));
    let is_mixed_case =
        bytes.iter().any(u8::is_ascii_lowercase) && bytes[1..].iter().any(u8::is_ascii_uppercase);
    has_digit_or_joiner || is_mixed_case || is_hex_id(text)
}

fn is_hex_id(text: &str) -> bool {
    text.len() >= MIN_HEX_ID_BYTES && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the ways in which a line may spell `text`, apart from ASCII case. JSON escapes quotes and
/// backslashes, and some encoders escape all other characters than ASCII.
fn spellings(text: &str) -> Vec<String> {
    let mut all: Vec<String> = Vec::new();
    for text in [text.to_owned(), text.to_lowercase()] {
        let escaped = text.replace('\\', r"\\").replace('"', r#"\""#);
        let ascii = escape_non_ascii(&escaped);
        for spelling in [text, escaped, ascii] {
            if !all.iter().any(|known| known.eq_ignore_ascii_case(&spelling)) {
                all.push(spelling);
            }
        }
    }
    all
}

fn escape_non_ascii(text: &str) -> String {
    let mut escaped = String::new();
    for unit in text.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() => escaped.push(byte.into()),
            _ => escaped += &format!(r"\u{unit:04x}"),
        }
    }
    escaped
}
