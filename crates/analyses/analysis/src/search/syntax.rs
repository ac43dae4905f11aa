//! The parser of searches.
//!
//! ```text
//! search = all ("OR" all)*
//! all    = unary ("AND"? unary)*
//! unary  = "NOT"* "-"? (term | "(" search ")" | name ":(" search ")")
//! term   = word | phrase | "/" regex "/" | name operator value | "pattern(" string ")"
//! ```
//!
//! People also paste text from logs. Whatever does not fit the grammar is therefore text and not an error, such as an
//! operator without an operand, or a parenthesis without its partner.

use std::ops::Range;

use skald_logql::pipeline::is_field_condition;
use skald_model::{Error, Result};
use skald_regex::{Mode, Regex};

use super::slots::PatternTerm;
use super::{MAX_TEXT_BYTES, levels};

pub(super) const MAX_TERMS: usize = 100;
pub(super) const QUOTE_HINT: &str = "To search for this text, enclose it in double quotes";
const MAX_DEPTH: usize = 16;
const QUOTES: [char; 3] = ['"', '“', '”'];
/// An operator precedes those that are a prefix of it.
const OPERATORS: [&str; 15] =
    ["!=", "!~", "==", "=~", ">=", "<=", "=", ">", "<", ":>=", ":<=", ":>", ":<", ":=", ":"];
/// After these words, `NOT` is part of a message, as in `404 NOT FOUND`.
const MESSAGES_WITH_NOT: [&str; 7] =
    ["FOUND", "NULL", "EXISTS", "ALLOWED", "READY", "IMPLEMENTED", "MODIFIED"];

/// A part of a search that every result satisfies.
#[derive(Debug)]
pub(super) struct Conjunct {
    /// The part as it was typed. Alternatives are in parentheses.
    pub(super) text: String,
    pub(super) expression: Expression,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Expression {
    /// A word or a phrase.
    Text(String),
    /// A bare number, span ID or trace ID, which is no part of a longer one.
    Token {
        text: String,
        /// Where it is in the search.
        offset: usize,
    },
    /// A word in which `*` stands for any characters of a word.
    Wildcard(String),
    Regex(String),
    Pattern(PatternTerm),
    Field(Field),
    Not(Box<Expression>),
    All(Vec<Expression>),
    Any(Vec<Expression>),
}

/// A condition on a label, structured metadata or a field.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Field {
    pub(super) name: String,
    pub(super) value: Value,
    /// Whether it was written with a colon, which prefers a stream label of that name.
    pub(super) prefers_label: bool,
    /// The condition as it was typed, if it may be meant as text, like `localhost:8080`.
    pub(super) as_text: Option<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Exact(String),
    /// `*` stands for any text.
    Wildcard(String),
    Regex(String),
    /// An operator and a quantity, such as `>=2s`.
    Comparison(String),
}

/// A conjunct that only lists values of one name, such as `app:(api OR web)` or `-status=200`.
#[derive(Debug)]
pub(super) struct Choice<'e> {
    pub(super) name: &'e str,
    pub(super) fields: Vec<&'e Field>,
    pub(super) is_negated: bool,
}

#[derive(Debug)]
struct Token {
    kind: TokenKind,
    span: Range<usize>,
}

#[derive(Debug, PartialEq)]
enum TokenKind {
    Or,
    And,
    Not,
    Operand(Expression),
}

/// The name and operator before a value, or before a group of values.
#[derive(Clone, Copy, Debug)]
struct Subject<'t> {
    name: &'t str,
    operator: &'static str,
}

#[derive(Clone, Copy, Debug, Default)]
struct Parser<'t> {
    /// The whole search, of which all other texts are slices.
    source: &'t str,
    /// Without any operator in the search, parentheses around words are text, as in `failed (exit code 1)`.
    has_operators: bool,
    depth: usize,
    /// Set inside `name:(…)`.
    subject: Option<Subject<'t>>,
}

/// Parses a search.
///
/// # Errors
/// `InvalidArgument` if it has an invalid regex, or exceeds a limit.
pub(super) fn parse(text: &str) -> Result<Vec<Conjunct>> {
    if text.len() > MAX_TEXT_BYTES {
        return Err(Error::invalid(format!("the search has {} bytes (limit {MAX_TEXT_BYTES})", text.len())));
    }
    if text == "*" {
        return Ok(Vec::new());
    }

    let parser = Parser { source: text, has_operators: has_operator(text), ..Parser::default() };
    let mut alternatives = parser.alternatives(text)?;
    let conjuncts = match alternatives.len() {
        1 => alternatives.remove(0),
        _ => vec![Conjunct { text: format!("({text})"), expression: join(alternatives) }],
    };

    let terms: usize = conjuncts.iter().map(|conjunct| conjunct.expression.term_count()).sum();
    if terms > MAX_TERMS {
        return Err(Error::invalid(format!("the search has {terms} terms (limit {MAX_TERMS})")));
    }
    Ok(conjuncts)
}

/// Returns the search as it would be written if `or` were an operator, or if `OR` bound more tightly than a space.
pub(super) fn other_reading(conjuncts: &[Conjunct]) -> Option<String> {
    let text = match conjuncts {
        [only] => only.text.strip_circumfix('(', ')')?.to_owned(),
        [_, between @ .., _] if between.iter().any(|conjunct| conjunct.text == "or") => {
            let texts =
                conjuncts.iter().map(|conjunct| if conjunct.text == "or" { "OR" } else { &conjunct.text });
            texts.collect::<Vec<_>>().join(" ")
        }
        _ => return None,
    };

    let alternatives =
        Parser { source: &text, has_operators: true, ..Parser::default() }.alternatives(&text).ok()?;
    let (first, others) = alternatives.split_first()?;
    let (last, common) = first.split_last()?;
    let is_ambiguous =
        !common.is_empty() && !others.is_empty() && others.iter().all(|other| other.len() == 1);
    if !is_ambiguous || text.contains(" AND ") {
        return (conjuncts.len() > 1).then_some(text);
    }

    let common: Vec<_> = common.iter().map(|conjunct| conjunct.text.as_str()).collect();
    let choices: Vec<_> =
        [last].into_iter().chain(others.iter().flatten()).map(|choice| choice.text.as_str()).collect();
    Some(format!("{} ({})", common.join(" "), choices.join(" OR ")))
}

/// Removes the backslashes with which Lucene escapes punctuation, if `text` has any. Pasted text may mean them literally, so a search
/// looks for both.
pub(super) fn without_escapes(text: &str) -> Option<String> {
    let mut plain = String::new();
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        let escaped =
            characters.next_if(|next| character == '\\' && (next.is_ascii_punctuation() || *next == ' '));
        plain.push(escaped.unwrap_or(character));
    }
    (plain.len() < text.len()).then_some(plain)
}

impl Field {
    /// Returns `true` for `message:text`, which looks within the message.
    pub(super) fn is_in_message(&self) -> bool {
        self.prefers_label && ["message", "msg"].iter().any(|name| self.name.eq_ignore_ascii_case(name))
    }
}

impl Expression {
    fn negated(self) -> Self {
        match self {
            Self::Not(inner) => *inner,
            other => Self::Not(other.into()),
        }
    }

    /// Returns where its [`Self::Token`]s are in the search, in order.
    pub(super) fn token_spans(&self) -> Vec<Range<usize>> {
        match self {
            Self::Token { text, offset } => std::iter::once(*offset..offset + text.len()).collect(),
            Self::Not(inner) => inner.token_spans(),
            Self::All(parts) | Self::Any(parts) => parts.iter().flat_map(Self::token_spans).collect(),
            _ => Vec::new(),
        }
    }

    fn term_count(&self) -> usize {
        match self {
            Self::Not(inner) => inner.term_count(),
            Self::All(parts) | Self::Any(parts) => parts.iter().map(Self::term_count).sum(),
            _ => 1,
        }
    }

    pub(super) fn as_choice(&self) -> Option<Choice<'_>> {
        let alternatives = match self {
            Self::Not(inner) => return inner.as_choice().map(|choice| Choice { is_negated: true, ..choice }),
            Self::Any(alternatives) => alternatives,
            other => std::slice::from_ref(other),
        };

        let mut fields = Vec::new();
        for alternative in alternatives {
            match alternative {
                Self::Field(field) if !matches!(field.value, Value::Comparison(_)) => fields.push(field),
                _ => return None,
            }
        }
        let name = &fields.first()?.name;
        fields.iter().all(|field| field.name == *name).then_some(Choice { name, fields, is_negated: false })
    }
}

fn join(alternatives: Vec<Vec<Conjunct>>) -> Expression {
    let unwrap_single = |mut parts: Vec<Expression>, wrap: fn(Vec<Expression>) -> Expression| {
        if parts.len() == 1 { parts.remove(0) } else { wrap(parts) }
    };
    let alternatives = alternatives.into_iter().map(|conjuncts| {
        unwrap_single(conjuncts.into_iter().map(|conjunct| conjunct.expression).collect(), Expression::All)
    });
    unwrap_single(alternatives.collect(), Expression::Any)
}

impl<'t> Parser<'t> {
    /// Returns the conjuncts between the `OR`s of `text`. There is always at least one list of them.
    fn alternatives(self, text: &'t str) -> Result<Vec<Vec<Conjunct>>> {
        let mut alternatives = Vec::new();
        let mut conjuncts = Vec::new();
        let mut negations = Vec::new();

        for Token { kind, span } in self.tokens(text)? {
            match kind {
                TokenKind::Or => alternatives.push(std::mem::take(&mut conjuncts)),
                TokenKind::And => {}
                TokenKind::Not => negations.push(span.start),
                TokenKind::Operand(operand) => {
                    let start = negations.first().copied().unwrap_or(span.start);
                    let expression = negations.drain(..).fold(operand, |inner, _| inner.negated());
                    // Beside other terms, a word that stands for itself here could become an operator.
                    let typed = &text[start..span.end];
                    let is_ambiguous = matches!(typed, "OR" | "AND" | "NOT" | "||" | "&&");
                    let text = if is_ambiguous { format!("\"{typed}\"") } else { typed.to_owned() };
                    conjuncts.push(Conjunct { text, expression });
                }
            }
        }
        alternatives.push(conjuncts);
        Ok(alternatives)
    }

    /// Returns tokens in which every operator has its operands.
    fn tokens(self, text: &'t str) -> Result<Vec<Token>> {
        let mut tokens = Vec::new();
        let mut rest = text.trim_start();
        while !rest.is_empty() {
            let start = text.len() - rest.len();
            let kind = match take_operator(&mut rest) {
                Some(operator) => operator,
                None => TokenKind::Operand(self.take_operand(&mut rest)?),
            };
            tokens.push(Token { kind, span: start..text.len() - rest.len() });
            rest = rest.trim_start();
        }

        let mut precedes_operand = false;
        for (index, token) in tokens.iter_mut().enumerate().rev() {
            let is_text = match token.kind {
                TokenKind::Operand(_) => false,
                TokenKind::Not => !precedes_operand,
                TokenKind::Or | TokenKind::And => !precedes_operand || index == 0,
            };
            if is_text {
                token.kind = TokenKind::Operand(self.take_term(&mut &text[token.span.clone()])?);
            }
            precedes_operand = !matches!(token.kind, TokenKind::Or | TokenKind::And);
        }
        Ok(tokens)
    }

    /// Parses the operand with which `text` starts, and advances past it. So do the other functions named `take_…`.
    fn take_operand(self, text: &mut &'t str) -> Result<Expression> {
        let is_negated = starts_with_negation(text);
        if is_negated {
            *text = &text[1..];
        }

        let operand = match split_group(text) {
            Some((inner, rest)) if self.has_operators || is_negated || split_subject(inner).is_some() => {
                *text = rest;
                self.group(inner)?
            }
            None if self.has_operators && text.starts_with('(') && !text.contains(')') => {
                return Err(Error::invalid(format!("a parenthesis is not closed. {QUOTE_HINT}")));
            }
            _ => self.take_term(text)?,
        };
        Ok(if is_negated { operand.negated() } else { operand })
    }

    fn group(self, inner: &'t str) -> Result<Expression> {
        if self.depth == MAX_DEPTH {
            return Err(Error::invalid(format!("the search has more than {MAX_DEPTH} nested parentheses")));
        }
        Ok(join(Self { depth: self.depth + 1, ..self }.alternatives(inner)?))
    }

    fn take_term(self, text: &mut &'t str) -> Result<Expression> {
        if let Some(subject) = self.subject {
            return subject.take_grouped_value(text);
        }
        if let Some(pattern) = PatternTerm::take(text)? {
            return Ok(Expression::Pattern(pattern));
        }
        if let Some(condition) = self.take_condition(text)? {
            return Ok(condition);
        }
        if let Some(regex) = take_regex(text)? {
            return Ok(Expression::Regex(regex));
        }
        if let Some((phrase, rest)) = split_phrase(text) {
            *text = rest;
            return Ok(Expression::Text(phrase.to_owned()));
        }

        let word = take_word(text);
        if is_token(word) {
            let offset = word.as_ptr().addr() - self.source.as_ptr().addr();
            return Ok(Expression::Token { text: word.to_owned(), offset });
        }
        if !word.contains("**") && is_token(word.trim_matches('*')) {
            return Ok(Expression::Text(word.trim_matches('*').to_owned()));
        }
        if is_word_with_wildcard(word) {
            return Ok(Expression::Wildcard(word.to_owned()));
        }
        // An unbalanced quote is ignored.
        let unquoted = word.trim_matches(QUOTES);
        Ok(Expression::Text(if unquoted.is_empty() { word } else { unquoted }.to_owned()))
    }

    /// Parses a condition such as `status:500`, `msg="disk full"` or `took > 2s`.
    fn take_condition(self, text: &mut &'t str) -> Result<Option<Expression>> {
        let Some((subject, mut rest)) = split_subject(text) else { return Ok(None) };

        let condition = match subject.operator.trim_start_matches(':') {
            "=~" | "!~" => Some(subject.take_regex_condition(&mut rest)?),
            operator @ (">" | ">=" | "<" | "<=") => subject.comparison(operator, take_word(&mut rest)),
            _ => Some(self.take_values(subject, &mut rest)?),
        };
        let Some(mut condition) = condition else { return Ok(None) };

        let typed = &text[..text.len() - rest.len()];
        if let Expression::Field(field) = &mut condition {
            let may_be_text = match (subject.operator, &field.value) {
                (":", Value::Exact(_)) => !typed.contains(QUOTES),
                // `field()` finds the text `a>5` by itself, but not `a:>5`.
                (operator, Value::Exact(_) | Value::Comparison(_)) => operator.starts_with(':'),
                _ => false,
            };
            field.as_text = may_be_text.then(|| typed.to_owned());
        }

        *text = rest;
        Ok(Some(if subject.operator.starts_with('!') { condition.negated() } else { condition }))
    }

    /// Parses a value, a group such as `(a OR b)`, or a range such as `[1 TO 5]`.
    fn take_values(self, subject: Subject<'t>, text: &mut &'t str) -> Result<Expression> {
        if let Some((inner, rest)) = split_group(text) {
            if has_operator(inner) {
                *text = rest;
                return Self { subject: Some(subject), ..self }.group(inner);
            }
            // As in Lucene, `level:(warn error)` lists alternatives. `shape=(1, 2)` is a value.
            if subject.operator == ":" && inner.chars().all(|c| c.is_alphanumeric() || " -_.*".contains(c)) {
                let as_text = Some(format!("{}:({inner})", subject.name));
                *text = rest;
                let fields = inner
                    .split_whitespace()
                    .map(|word| Field { as_text: as_text.clone(), ..subject.field(word_value(word)) });
                return Ok(Expression::Any(fields.map(Expression::Field).collect()));
            }
        }

        if let Some((bounds, rest)) = text.strip_prefix('[').and_then(|after| after.split_once(']'))
            && let Some(range) = subject.range(bounds)
        {
            *text = rest;
            return Ok(range);
        }

        if let Some(("", rest)) = split_phrase(text) {
            *text = rest;
            return Ok(Expression::Field(subject.field(word_value("*"))).negated());
        }
        Ok(Expression::Field(subject.field(take_value(text)?)))
    }
}

impl Subject<'_> {
    fn field(self, value: Value) -> Field {
        let prefers_label = self.operator.starts_with(':');
        Field { name: self.name.to_owned(), value, prefers_label, as_text: None }
    }

    /// Returns `None` if `operand` is neither a quantity nor a level.
    fn comparison(self, operator: &str, operand: &str) -> Option<Expression> {
        if let Some(names) = levels::compare(self.name, operator, operand) {
            let subject = Self { operator: ":", ..self };
            let fields =
                names.into_iter().map(|name| Expression::Field(subject.field(Value::Exact(name.to_owned()))));
            return Some(Expression::Any(fields.collect()));
        }

        let comparison = format!("{operator}{operand}");
        let is_valid = is_field_condition(&format!("{}{comparison}", self.name));
        is_valid.then(|| Expression::Field(self.field(Value::Comparison(comparison))))
    }

    /// Parses a value or a comparison inside `name:(…)`.
    fn take_grouped_value(self, text: &mut &str) -> Result<Expression> {
        let (word, rest) = split_word(text);
        let operand = word.trim_start_matches(['<', '>', '=']);
        let operator = &word[..word.len() - operand.len()];
        if matches!(operator, ">" | ">=" | "<" | "<=")
            && let Some(comparison) = self.comparison(operator, operand)
        {
            *text = rest;
            return Ok(comparison);
        }
        Ok(Expression::Field(self.field(take_value(text)?)))
    }

    /// Returns the conditions of `low TO high`, in which `*` is no bound.
    fn range(self, bounds: &str) -> Option<Expression> {
        let (low, high) = bounds.split_once(" TO ").or_else(|| bounds.split_once(" to "))?;
        let bounds = [(">=", low), ("<=", high)].into_iter().filter(|(_, bound)| *bound != "*");
        let conditions: Vec<_> =
            bounds.map(|(operator, bound)| self.comparison(operator, bound)).collect::<Option<_>>()?;
        (!conditions.is_empty()).then_some(Expression::All(conditions))
    }

    fn take_regex_condition(self, text: &mut &str) -> Result<Expression> {
        let backquoted = text.strip_prefix('`').and_then(|after| after.split_once('`'));
        let (pattern, rest) = split_phrase(text).or(backquoted).unwrap_or_else(|| split_word(text));
        *text = rest;
        Ok(Expression::Field(self.field(Value::Regex(check_regex(pattern)?))))
    }
}

fn take_operator(text: &mut &str) -> Option<TokenKind> {
    let (word, rest) =
        text.split_at(text.find(|c: char| c.is_whitespace() || c == '(').unwrap_or(text.len()));
    let operator = match word {
        "OR" | "||" => TokenKind::Or,
        "AND" | "&&" => TokenKind::And,
        "NOT" if !MESSAGES_WITH_NOT.contains(&split_word(rest.trim_start()).0) => TokenKind::Not,
        _ => return None,
    };
    *text = rest;
    Some(operator)
}

fn has_operator(text: &str) -> bool {
    let mut words = text.split(|c: char| c.is_whitespace() || c == '(');
    words.any(|mut word| take_operator(&mut word).is_some())
}

/// Returns `true` if `text` starts with a `-` that negates a term. In `--flag`, `-f`, `->`, `-0.5` and one- or two-digit
/// exit codes such as `-9`, the `-` is part of the text.
fn starts_with_negation(text: &str) -> bool {
    let Some(after) = text.strip_prefix('-') else { return false };
    let (word, _) = split_word(after);
    let is_number = word.parse::<f64>().is_ok() && (word.len() <= 2 || word.contains('.'));
    // A single ASCII character is in most lines, so nobody means to exclude it.
    word.len() > 1 && !word.starts_with(['-', '=', '>']) && !is_number
}

/// Splits off a name and an operator, if a value follows.
fn split_subject(text: &str) -> Option<(Subject<'_>, &str)> {
    let (name, after_name) = text.split_at(text.find([' ', '!', '=', '<', '>', ':'])?);
    let operator_and_value = after_name.trim_start();
    let mut operator = OPERATORS.into_iter().find(|operator| operator_and_value.starts_with(operator))?;
    // A home directory is not a regex.
    if operator_and_value.starts_with("=~/") {
        operator = "=";
    }

    let mut value = &operator_and_value[operator.len()..];
    // A space before the operator requires a space after it. With a colon, that is prose.
    if after_name.starts_with(' ') && !operator.starts_with(':') {
        value = value.strip_prefix(' ')?;
    }

    // `https://host`, `C:\data` and `std::vector`
    let is_text = operator.starts_with(':')
        && (after_name.starts_with(' ')
            || value.starts_with("//")
            || value.starts_with(':')
            || (value.starts_with('\\') && !value[1..].starts_with(['/', '-', '(', '[', '*', '+'])));
    let has_value = value.starts_with(|c: char| !c.is_whitespace());
    let is_condition = has_value && !is_text && is_field_condition(&format!("{name}="));
    is_condition.then_some((Subject { name, operator }, value))
}

fn take_value(text: &mut &str) -> Result<Value> {
    if let Some(regex) = take_regex(text)? {
        return Ok(Value::Regex(regex));
    }
    if let Some((phrase, rest)) = split_phrase(text) {
        *text = rest;
        return Ok(Value::Exact(phrase.to_owned()));
    }

    Ok(word_value(take_word(text)))
}

fn word_value(word: &str) -> Value {
    if word.replace(r"\*", "").contains('*') {
        Value::Wildcard(word.to_owned())
    } else if let [class @ b'1'..=b'5', b'x', b'x'] = word.as_bytes() {
        Value::Regex(format!(r"{}\d\d|{word}", char::from(*class)))
    } else {
        Value::Exact(word.to_owned())
    }
}

/// Parses `/regex/`. Text between slashes is a path unless it has the syntax of a regex.
fn take_regex(text: &mut &str) -> Result<Option<String>> {
    let Some((pattern, rest)) = split_regex(text) else { return Ok(None) };
    *text = rest;
    check_regex(&pattern.replace(r"\/", "/")).map(Some)
}

fn split_regex(text: &str) -> Option<(&str, &str)> {
    let inner = text.strip_prefix('/')?;
    let mut ends = inner.match_indices('/').map(|(at, _)| (&inner[..at], &inner[at + 1..]));
    let (pattern, rest) = ends.find_map(|(pattern, rest)| {
        // The flag that other tools need to ignore case.
        let rest = rest.trim_prefix('i');
        (is_word_end(rest) && !pattern.ends_with('\\')).then_some((pattern, rest))
    })?;

    let has_inner_slash = pattern.replace(r"\/", "").contains('/');
    let is_regex = if has_inner_slash {
        !pattern.contains(" /")
            && [r"\d", r"\s", r"\w", ".*", ".+", "|"].iter().any(|sign| pattern.contains(sign))
    } else {
        let has_count =
            pattern.split('{').skip(1).any(|after| after.starts_with(|c: char| c.is_ascii_digit()));
        has_count || pattern.contains(['\\', '^', '$', '*', '+', '?', '(', '[', '|'])
    };
    // `/* comment */` and `/*/`
    (is_regex && !pattern.starts_with('*')).then_some((pattern, rest))
}

fn check_regex(pattern: &str) -> Result<String> {
    match Regex::new(pattern, Mode::Search) {
        Ok(_) => Ok(pattern.to_owned()),
        Err(error) => Err(Error::invalid(format!("{error}. {QUOTE_HINT}"))),
    }
}

/// Returns `true` for a number, and for a span or trace ID of W3C Trace Context.
pub(super) fn is_token(word: &str) -> bool {
    match word.len() {
        0 => false,
        16 | 32 => word.bytes().all(|byte| byte.is_ascii_hexdigit()),
        _ => word.bytes().all(|byte| byte.is_ascii_digit()),
    }
}

/// Returns `true` for `time*` and `*Error`, but not for `count(*)`, `2*3` or `**kwargs`.
fn is_word_with_wildcard(word: &str) -> bool {
    word.contains('*')
        && !word.contains("**")
        && word.chars().any(char::is_alphabetic)
        && word.replace(r"\-", "").chars().all(|c| c.is_alphanumeric() || "*_-".contains(c))
}

fn take_word<'t>(text: &mut &'t str) -> &'t str {
    let (word, rest) = split_word(text);
    *text = rest;
    word
}

fn is_word_end(rest: &str) -> bool {
    rest.chars().next().is_none_or(char::is_whitespace)
}

fn split_word(text: &str) -> (&str, &str) {
    // A backslash escapes a space within a word.
    let is_escaped = |at: usize| {
        text[..at].strip_suffix('\\').is_some_and(|word| word.ends_with(|c: char| c != '\\'))
            && !is_word_end(&text[at + 1..])
    };
    let end = text.match_indices(char::is_whitespace).find(|(at, space)| *space != " " || !is_escaped(*at));
    text.split_at(end.map_or(text.len(), |(at, _)| at))
}

/// Splits off a quoted phrase. Only a quote at the end of a word closes it, so it may contain others.
fn split_phrase(text: &str) -> Option<(&str, &str)> {
    let inner = text.strip_prefix(QUOTES)?;
    let mut ends = inner.match_indices(QUOTES).map(|(at, quote)| (&inner[..at], &inner[at + quote.len()..]));
    let unescaped = ends.clone().find(|(phrase, rest)| is_word_end(rest) && !phrase.ends_with('\\'));
    let first = ends.find(|(_, rest)| is_word_end(rest))?;
    // Escaped quotes come in pairs, unlike a backslash at the end of a path.
    Some(if first.0.contains("\\\"") { unescaped.unwrap_or(first) } else { first })
}

/// Splits off text in parentheses that end a word. Parentheses in phrases and after a backslash do not count.
fn split_group(text: &str) -> Option<(&str, &str)> {
    let inner = text.strip_prefix('(')?;
    let mut depth = 1;
    let mut previous = '(';
    let mut skip_until = 0;

    for (at, character) in inner.char_indices() {
        let after = &inner[at + character.len_utf8()..];
        match character {
            _ if at < skip_until || previous == '\\' => {}
            '(' => depth += 1,
            ')' if depth > 1 => depth -= 1,
            ')' => {
                return (is_word_end(after) && !inner[..at].trim().is_empty()).then(|| (&inner[..at], after));
            }
            '"' | '“' if !previous.is_alphanumeric() => {
                skip_until = inner.len() - after_phrase(after).unwrap_or(after).len();
            }
            _ => {}
        }
        previous = character;
    }
    None
}

/// Returns the text after the quote that closes a phrase inside parentheses.
fn after_phrase(text: &str) -> Option<&str> {
    let mut rests = text.match_indices(QUOTES).map(|(at, quote)| &text[at + quote.len()..]);
    rests.find(|rest| is_word_end(rest.trim_start_matches(')')))
}
