//! Parser for label set strings such as `{a="b", c="d"}`, and for stream selectors.
//!
//! The grammar and error messages follow Prometheus' metric parser, which Loki uses for pushed labels. It
//! accepts double quotes, single quotes, backticks, a trailing comma, and a leading metric name (which is
//! ignored).
//!
//! The entry points share one parser, and differ in how it reads label names:
//!
//! - [`parse_label_set`] and [`parse_selector`] accept only Prometheus identifiers.
//! - [`parse_pushed_labels`] also accepts names such as `service.name`, with or without quotes, and sanitizes them.
//! - [`parse_printed_selector`] takes all text before the operator as the name.

mod collisions;

use std::ops::ControlFlow;

use skald_literals::strings::unescape;
use skald_regex::{RegexBudget, RegexError};

use crate::error::Error;
use crate::label_policy::LabelPolicy;
use crate::labels::{Labels, LabelsBuilder, format_pairs, write_go_quoted};
use crate::matcher::{MatchOp, Matcher, Selector};

pub use self::collisions::{SentPair, sanitize_pairs};

/// An error from parsing a label set.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LabelTextError {
    /// Invalid syntax. The message includes the position: `1:5: parse error: …`.
    #[error("{0}")]
    Syntax(String),
    /// A label name occurs more than once.
    #[error("stream '{}' has duplicate label name: '{name}'", format_pairs(pairs))]
    Duplicate {
        /// All pairs, sorted by name.
        pairs: Vec<(String, String)>,
        /// The duplicate name.
        name: String,
    },
    /// The number of label names exceeds the given limit.
    #[error("label set has more than {0} label names")]
    TooMany(usize),
}

/// An error from parsing a selector.
#[derive(Clone, Debug, thiserror::Error)]
pub enum SelectorError {
    /// Invalid syntax. The message includes the position: `1:5: parse error: …`.
    #[error("{0}")]
    Syntax(String),
    /// The regular expression of a matcher does not compile.
    #[error(transparent)]
    Regex(#[from] RegexError),
    /// The label policy in front of the selector is malformed.
    #[error(transparent)]
    Policy(Error),
}

/// Parses a label set, dropping empty values and the metric name (`__name__`). `""` yields the empty set.
///
/// # Errors
/// Fails on invalid syntax or a duplicate name, with Loki's messages minus `couldn't parse labels: `. Stops with
/// [`LabelTextError::TooMany`] once there are more than `max_names` names.
pub fn parse_label_set(text: &str, max_names: usize) -> Result<Labels, LabelTextError> {
    let pairs = parse_pairs(text, Parser::token, max_names)?;
    Ok(to_labels(&pairs))
}

/// Like [`parse_label_set`], but accepts any name, quoted or not, and [sanitizes](sanitize_pairs) it.
///
/// # Errors
/// Fails like [`parse_label_set`].
pub fn parse_pushed_labels(text: &str, max_names: usize) -> Result<Labels, LabelTextError> {
    let mut pairs = parse_pairs(text, Parser::pushed_name, max_names)?;
    pairs.retain(|(name, value)| !name.is_empty() && !value.is_empty());

    if pairs.iter().any(|(name, _)| !is_label_name(name)) {
        let sent = pairs.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).collect();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        pairs = sanitize_pairs([sent]).into_iter().map(|(name, value)| (text(&name), text(value))).collect();
    }
    Ok(to_labels(&pairs))
}

/// Returns the pairs of a label set, sorted by name.
fn parse_pairs<'a>(
    text: &'a str,
    read_name: ReadName<'a>,
    max_names: usize,
) -> Result<Vec<(String, String)>, LabelTextError> {
    let parsed = Parser { text, pos: 0 }.metric(read_name, max_names);
    let mut pairs = parsed.map_err(|e| LabelTextError::Syntax(e.format_with_position(text)))?;
    if pairs.len() > max_names {
        return Err(LabelTextError::TooMany(max_names));
    }

    pairs.sort_by(|a, b| a.0.cmp(&b.0));
    if let Some(duplicate) = pairs.windows(2).find(|w| w[0].0 == w[1].0) {
        let name = duplicate[0].0.clone();
        return Err(LabelTextError::Duplicate { pairs, name });
    }
    Ok(pairs)
}

fn to_labels(pairs: &[(String, String)]) -> Labels {
    let mut labels = LabelsBuilder::default();
    for (name, value) in pairs.iter().filter(|(name, _)| name != "__name__") {
        labels.set(name, value);
    }
    labels.build()
}

/// Parses a selector such as `{a="b", c=~"d.*"}` from the configuration. Queries use the LogQL parser.
///
/// # Errors
/// Fails on invalid syntax, with the position and the expected token, or on an invalid regular expression.
pub fn parse_selector(text: &str) -> Result<Selector, SelectorError> {
    parse_selector_with(text, Parser::token, Matcher::new)
}

/// Parses a selector that another process formatted with `Display`. Accepts every name that LogQL accepts,
/// including names that are not valid for stream labels, and a label policy.
///
/// # Errors
/// Fails like [`parse_selector`].
pub fn parse_printed_selector(text: &str) -> Result<Selector, SelectorError> {
    let mut budget = RegexBudget::standalone();
    let (policy, text) = LabelPolicy::split_prefix(text, &mut budget).map_err(SelectorError::Policy)?;
    let selector = parse_selector_with(text, Parser::any_name, Matcher::new)?;
    Ok(Selector { policy, ..selector })
}

/// Parses a printed selector without a label policy, and charges its regexes to `budget`.
pub(crate) fn parse_printed_matchers(
    text: &str,
    budget: &mut RegexBudget,
) -> Result<Selector, SelectorError> {
    parse_selector_with(text, Parser::any_name, |name, op, value| {
        Matcher::with_budget(name, op, value, budget)
    })
}

/// Lexes a label name or the closing brace.
type ReadName<'a> = fn(&mut Parser<'a>) -> Result<Lexeme, SyntaxError>;

fn parse_selector_with<'a>(
    text: &'a str,
    read_name: ReadName<'a>,
    mut compile: impl FnMut(&str, MatchOp, &str) -> Result<Matcher, RegexError>,
) -> Result<Selector, SelectorError> {
    let mut parser = Parser { text, pos: 0 };
    let items = parser
        .selector(read_name)
        .map_err(|error| SelectorError::Syntax(error.format_with_position(text)))?;

    let mut matchers = Vec::with_capacity(items.len());
    for Item { name, operator, value } in items {
        let op = MatchOp::parse(operator).expect("parser yields only valid operators");
        matchers.push(compile(&name, op, &value)?);
    }
    Ok(Selector::new(matchers))
}

/// Returns `true` if `name` is a valid Prometheus label name: `[a-zA-Z_][a-zA-Z0-9_]*`.
pub fn is_label_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes.next().is_some_and(is_name_start) && bytes.all(is_name_part)
}

/// Returns the character that stands for `c` in a label name that is derived from a key.
///
/// As in Loki, that is `_` for punctuation and for Latin letters outside ASCII, so that existing queries keep working. The
/// letters and marks of other scripts are kept, because nothing else would remain of such a key.
pub fn name_char(c: char) -> char {
    let is_extended_latin = matches!(c, '\u{80}'..='\u{36f}' | '\u{1e00}'..='\u{1eff}');
    if unicode_ident::is_xid_continue(c) && !is_extended_latin { c } else { '_' }
}

/// Appends the name that ingestion gives to a label or to structured metadata: it maps each character with [`name_char`],
/// and puts `key_` before a leading digit.
#[inline]
pub fn sanitize_name(name: &[u8], out: &mut Vec<u8>) {
    if name.first().is_some_and(u8::is_ascii_digit) {
        out.extend_from_slice(b"key_");
    }
    if name.is_ascii() {
        out.extend(name.iter().map(|byte| if byte.is_ascii_alphanumeric() { *byte } else { b'_' }));
        return;
    }

    for chunk in name.utf8_chunks() {
        for c in chunk.valid().chars() {
            out.extend_from_slice(name_char(c).encode_utf8(&mut [0; 4]).as_bytes());
        }
        out.extend(chunk.invalid().iter().map(|_| b'_'));
    }
}

/// Returns the result of [`sanitize_name`].
pub fn sanitized_name(name: &str) -> String {
    let mut out = Vec::with_capacity(name.len());
    sanitize_name(name.as_bytes(), &mut out);
    String::from_utf8(out).expect("a sanitized name consists of whole characters")
}

/// Returns `true` if `name` can be that of a stored label: it is valid, or has [letters of other scripts](name_char).
pub fn is_sanitized_name(name: &str) -> bool {
    !name.is_empty() && sanitized_name(name) == name
}

/// Returns a sanitized `name` in ASCII, for receivers that accept nothing else. It uses Prometheus' escaping by values.
///
/// ```
/// assert_eq!(skald_model::label_text::ascii_name("user_名"), "U__user___540d_");
/// ```
pub fn ascii_name(name: &str) -> String {
    if name.is_ascii() {
        return name.to_owned();
    }
    let escaped = name.chars().map(|c| match c {
        '_' => "__".to_owned(),
        c if c.is_ascii() => c.to_string(),
        c => format!("_{:x}_", u32::from(c)),
    });
    format!("U__{}", escaped.collect::<String>())
}

fn is_name_start(b: u8) -> bool {
    b.is_ascii_alphabetic() || b == b'_'
}

fn is_name_part(b: u8) -> bool {
    is_name_start(b) || b.is_ascii_digit()
}

/// An error message with its byte offset in the input.
struct SyntaxError {
    offset: usize,
    message: String,
}

impl SyntaxError {
    fn new(offset: usize, message: impl Into<String>) -> Self {
        Self { offset, message: message.into() }
    }

    /// Prefixes the message with the 1-based line and byte column.
    fn format_with_position(&self, text: &str) -> String {
        let before = &text.as_bytes()[..self.offset.min(text.len())];
        let line = 1 + before.iter().filter(|b| **b == b'\n').count();
        let line_start = before.iter().rposition(|b| *b == b'\n').map_or(0, |newline| newline + 1);
        let column = 1 + self.offset - line_start;
        format!("{line}:{column}: parse error: {}", self.message)
    }
}

/// The number of characters of a string literal that an error message shows.
const MAX_DESCRIBED_CHARS: usize = 10;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Token {
    Identifier(String),
    /// A string literal, with its source text and its unescaped value.
    Str {
        raw: String,
        value: String,
    },
    Symbol(&'static str),
}

impl Token {
    /// Describes the token for error messages.
    fn describe(&self) -> String {
        match self {
            Token::Identifier(name) => format!("identifier {}", quoted(name)),
            Token::Str { raw, .. } if raw.chars().count() > MAX_DESCRIBED_CHARS => {
                let prefix: String = raw.chars().take(MAX_DESCRIBED_CHARS).collect();
                format!("string {}...", quoted(&prefix))
            }
            Token::Str { raw, .. } => format!("string {}", quoted(raw)),
            Token::Symbol(operator @ ("=~" | "!=" | "!~")) => format!("<op:{operator}>"),
            Token::Symbol(symbol) => quoted(symbol),
        }
    }
}

/// A token with its byte offset in the input.
struct Lexeme {
    offset: usize,
    token: Token,
}

/// One `name operator "value"` between the braces.
struct Item {
    name: String,
    operator: &'static str,
    value: String,
}

struct Parser<'a> {
    text: &'a str,
    pos: usize,
}

impl<'a> Parser<'a> {
    /// Parses an optional metric name, optional braces, and the end of input. Stops early once there are more
    /// than `max_names` names.
    fn metric(
        &mut self,
        read_name: ReadName<'a>,
        max_names: usize,
    ) -> Result<Vec<(String, String)>, SyntaxError> {
        self.skip_space();
        let name_len = self.rest().bytes().take_while(|b| is_name_part(*b) || *b == b':').count();
        if name_len > 0 && !self.rest().as_bytes()[0].is_ascii_digit() {
            self.pos += name_len;
            self.skip_space();
        }

        let mut pairs = Vec::new();
        if self.eat('{') {
            self.items(read_name, &["="], "\"=\"", |item| {
                pairs.push((item.name, item.value));
                if pairs.len() > max_names { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
        }
        // Parsing stopped before the end of the input. The caller reports the exceeded limit.
        if pairs.len() > max_names {
            return Ok(pairs);
        }

        self.expect_end()?;
        Ok(pairs)
    }

    /// Parses matchers in braces, followed by the end of input.
    fn selector(&mut self, read_name: ReadName<'a>) -> Result<Vec<Item>, SyntaxError> {
        self.skip_space();
        if !self.eat('{') {
            return Err(SyntaxError::new(self.pos, "expected \"{\""));
        }

        let mut items = Vec::new();
        self.items(read_name, &["=", "!=", "=~", "!~"], "label matching operator", |item| {
            items.push(item);
            ControlFlow::Continue(())
        })?;

        self.expect_end()?;
        Ok(items)
    }

    fn expect_end(&mut self) -> Result<(), SyntaxError> {
        self.skip_space();
        match self.rest().chars().next() {
            None => Ok(()),
            Some(c) => Err(SyntaxError::new(self.pos, self.trailing_input_message(c))),
        }
    }

    /// Parses `name operator "value"` items until the closing brace, or until `add` breaks. `expected` describes the
    /// allowed `operators` in error messages.
    fn items(
        &mut self,
        read_name: ReadName<'a>,
        operators: &[&str],
        expected: &str,
        mut add: impl FnMut(Item) -> ControlFlow<()>,
    ) -> Result<(), SyntaxError> {
        loop {
            let Lexeme { offset, token } = read_name(self)?;
            let name = match token {
                Token::Symbol("}") => return Ok(()),
                Token::Identifier(name) => name,
                other => return Err(unexpected(offset, &other, "identifier or \"}\"")),
            };

            let Lexeme { offset, token } = self.token()?;
            let operator = match token {
                Token::Symbol(symbol) if operators.contains(&symbol) => symbol,
                other => return Err(unexpected(offset, &other, expected)),
            };

            let Lexeme { offset, token } = self.token()?;
            let Token::Str { value, .. } = token else {
                return Err(unexpected(offset, &token, "string"));
            };
            if add(Item { name, operator, value }).is_break() {
                return Ok(());
            }

            let Lexeme { offset, token } = self.token()?;
            match token {
                Token::Symbol(",") => {}
                Token::Symbol("}") => return Ok(()),
                other => return Err(unexpected(offset, &other, "\",\" or \"}\"")),
            }
        }
    }

    /// Returns the error message for trailing input that starts with `c`.
    fn trailing_input_message(&self, c: char) -> String {
        let rest = self.rest();
        match c {
            '=' if rest[1..].starts_with('~') => "unexpected character after '=': '~'".to_owned(),
            '=' if rest[1..].starts_with('=') => "unexpected <op:==>".to_owned(),
            '{' | '}' | '=' | ',' | '(' | ')' | '[' | ']' => format!("unexpected \"{c}\""),
            '+' | '-' | '*' | '/' | '%' | '^' | '<' | '>' => format!("unexpected <op:{c}>"),
            c if c.is_ascii_alphabetic() || c == '_' || c == ':' => {
                let len = rest.bytes().take_while(|b| is_name_part(*b) || *b == b':').count();
                format!("unexpected identifier {}", quoted(&rest[..len]))
            }
            c if c.is_ascii_digit() => {
                let len = rest.bytes().take_while(u8::is_ascii_alphanumeric).count();
                format!("unexpected number {}", quoted(&rest[..len]))
            }
            c => format!("unexpected character: {}", quote_rune(c)),
        }
    }

    /// Lexes everything up to the next operator as a name, unless the next token is the closing brace.
    fn any_name(&mut self) -> Result<Lexeme, SyntaxError> {
        self.skip_space();
        match self.rest().find(['=', '!']) {
            Some(len) if len > 0 && !self.rest().starts_with('}') => {
                let offset = self.pos;
                let name = self.rest()[..len].trim_end().to_owned();
                self.pos += len;
                Ok(Lexeme { offset, token: Token::Identifier(name) })
            }
            _ => self.token(),
        }
    }

    /// Lexes a string, or any unquoted text before an operator, as a name.
    fn pushed_name(&mut self) -> Result<Lexeme, SyntaxError> {
        self.skip_space();
        let delimiter = self.rest().bytes().find(|byte| b"=!,{}\"'`".contains(byte));
        if delimiter == Some(b'=') {
            return self.any_name();
        }

        match self.token()? {
            Lexeme { offset, token: Token::Str { value, .. } } => {
                Ok(Lexeme { offset, token: Token::Identifier(value) })
            }
            other => Ok(other),
        }
    }

    fn token(&mut self) -> Result<Lexeme, SyntaxError> {
        self.skip_space();
        let start = self.pos;
        let Some(c) = self.rest().chars().next() else {
            return Err(SyntaxError::new(start, "unexpected end of input inside braces"));
        };
        self.pos += c.len_utf8();

        let token = match c {
            c if c.is_ascii_alphabetic() || c == '_' => {
                self.pos += self.rest().bytes().take_while(|b| is_name_part(*b)).count();
                Token::Identifier(self.text[start..self.pos].to_owned())
            }
            '"' | '\'' | '`' => {
                let value = if c == '`' { self.raw_string(start)? } else { self.quoted_string(start, c)? };
                Token::Str { raw: self.text[start..self.pos].to_owned(), value }
            }
            ',' => Token::Symbol(","),
            '}' => Token::Symbol("}"),
            '=' if self.eat('~') => Token::Symbol("=~"),
            '=' => Token::Symbol("="),
            '!' if self.eat('~') => Token::Symbol("!~"),
            '!' if self.eat('=') => Token::Symbol("!="),
            '!' => {
                let next = self.rest().chars().next().map_or_else(|| "'\u{fffd}'".to_owned(), quote_rune);
                let message = format!("unexpected character after '!' inside braces: {next}");
                return Err(SyntaxError::new(start, message));
            }
            '{' => return Err(SyntaxError::new(start, "unexpected left brace '{'")),
            c => {
                let message = format!("unexpected character inside braces: {}", quote_rune(c));
                return Err(SyntaxError::new(start, message));
            }
        };
        Ok(Lexeme { offset: start, token })
    }

    /// Lexes the rest of a string whose opening backtick is at `start`.
    fn raw_string(&mut self, start: usize) -> Result<String, SyntaxError> {
        let Some(len) = self.rest().find('`') else {
            return Err(SyntaxError::new(start, "unterminated raw string"));
        };
        let value = self.rest()[..len].to_owned();
        self.pos += len + 1;
        Ok(value)
    }

    /// Lexes and unescapes the rest of a string whose opening quote is at `start`.
    fn quoted_string(&mut self, start: usize, quote: char) -> Result<String, SyntaxError> {
        let mut value = Vec::new();
        loop {
            let c = match self.rest().chars().next() {
                None | Some('\n') => return Err(SyntaxError::new(start, "unterminated quoted string")),
                Some(c) => c,
            };
            self.pos += c.len_utf8();

            if c == quote {
                // Byte escapes can produce invalid UTF-8.
                return Ok(String::from_utf8(value)
                    .unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into_owned()));
            }
            if c == '\\' {
                let rest = unescape(self.rest(), quote, &mut value)
                    .ok_or_else(|| SyntaxError::new(start, "invalid escape sequence"))?;
                self.pos = self.text.len() - rest.len();
            } else {
                value.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            }
        }
    }

    fn rest(&self) -> &str {
        &self.text[self.pos..]
    }

    fn eat(&mut self, c: char) -> bool {
        let found = self.rest().starts_with(c);
        if found {
            self.pos += c.len_utf8();
        }
        found
    }

    fn skip_space(&mut self) {
        self.pos += self.rest().bytes().take_while(|b| matches!(b, b' ' | b'\t' | b'\n' | b'\r')).count();
    }
}

fn unexpected(offset: usize, token: &Token, expected: &str) -> SyntaxError {
    SyntaxError::new(offset, format!("unexpected {} in label set, expected {expected}", token.describe()))
}

/// Returns `s` as a string literal of a label set, like Go's `%q`.
pub fn quoted(s: &str) -> String {
    let mut out = String::new();
    write_go_quoted(&mut out, s).expect("writing to a string cannot fail");
    out
}

/// Returns a regular expression that matches `text` literally.
pub fn escape_regex(text: &str) -> String {
    let mut escaped = String::new();
    for c in text.chars() {
        if r"\^$.*+?()[]{}|".contains(c) {
            escaped.push('\\');
        }
        escaped.push(c);
    }
    escaped
}

/// Formats a character like Go's `%q`.
fn quote_rune(c: char) -> String {
    match c {
        '\'' => r"'\''".to_owned(),
        '"' => "'\"'".to_owned(),
        c => {
            let text = quoted(c.encode_utf8(&mut [0; 4]));
            format!("'{}'", &text[1..text.len() - 1])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn converts_pushed_names() {
        for (text, expected) in [
            (
                r#"{span.kind="a", "k8s.io/app"="b", 1st try = "c", ""="d"}"#,
                r#"{k8s_io_app="b", key_1st_try="c", span_kind="a"}"#,
            ),
            (r#"{a_b="valid", a.b="x", a~b="y"}"#, r#"{a_b="valid", alt2_a_b="y", alt_a_b="x"}"#),
            (r#"{größe="a", Москва="b", Казань="c"}"#, r#"{gr__e="a", Казань="c", Москва="b"}"#),
        ] {
            assert_eq!(parse_pushed_labels(text, 9).unwrap().to_string(), expected);
        }
        for malformed in [r#"{a, b="c"}"#, r#"{a!="b"}"#, r#"{a.b="c", a.b="d"}"#] {
            assert!(parse_pushed_labels(malformed, 9).is_err(), "{malformed}");
        }
    }

    #[test]
    fn parses_all_selector_operators() {
        let text = r#"{a="1", b!="2", c=~"x|y", d!~`z`}"#;
        assert_eq!(parse_selector(text).unwrap().to_string(), r#"{a="1", b!="2", c=~"x|y", d!~"z"}"#);
        assert!(parse_selector("{}").unwrap().matchers.is_empty());
        for invalid in ["", "a", "{a}", r#"{a="b"} |= "c""#, r#"{a=~"("}"#, r#"{a>"b"}"#] {
            assert!(parse_selector(invalid).is_err(), "{invalid}");
        }
    }

    fn arb_matcher() -> impl Strategy<Value = Matcher> {
        let name = "[a-zA-Z_ü$?][a-zA-Z0-9_ü]{0,4}";
        let op = [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Match, MatchOp::NotMatch];
        let matcher = |(name, op, value): (String, MatchOp, String)| Matcher::new(&name, op, &value).ok();
        (name, prop::sample::select(op.to_vec()), any::<String>()).prop_filter_map("invalid regex", matcher)
    }

    proptest! {
        #[test]
        fn printed_selector_round_trips(matchers in prop::collection::vec(arb_matcher(), 0..4)) {
            let selector = Selector::new(matchers);
            prop_assert_eq!(parse_printed_selector(&selector.to_string()).unwrap(), selector);
        }
    }

    #[track_caller]
    fn check(text: &str, expected: &str) {
        let got = match parse_label_set(text, usize::MAX) {
            Ok(labels) => labels.to_string(),
            Err(e) => e.to_string(),
        };
        assert_eq!(got, expected, "{text}");
    }

    #[test]
    fn parses_label_sets() {
        check("", "{}");
        check("{}", "{}");
        check(" { } ", "{}");
        check(r#"{b="2", a="1"}"#, r#"{a="1", b="2"}"#);
        check(r#"{a="1",}"#, r#"{a="1"}"#);
        check("{a=`x\\y`,b='it\\'s'}", r#"{a="x\\y", b="it's"}"#);
        check(r#"{a="", b="x"}"#, r#"{b="x"}"#);
        check(r#"up{__name__="v",a="1"}"#, r#"{a="1"}"#);
        check(r#"{v="esc \"q\" \n ü \u00fc \x41 \101"}"#, "{v=\"esc \\\"q\\\" \\n ü ü A A\"}");
        check(r#"{__reserved__="v"}"#, r#"{__reserved__="v"}"#);
    }

    #[test]
    fn errors_match_loki() {
        let at = |n: usize, message: &str| format!("1:{n}: parse error: {message}");
        check(r#"conf="ingest",case="i115""#, &at(5, "unexpected \"=\""));
        check(r#"{conf="ingest",case="i116""#, &at(27, "unexpected end of input inside braces"));
        check(r#"{conf="ingest",case=~"i120"}"#, &at(20, "unexpected <op:=~> in label set, expected \"=\""));
        check(r#"{conf="ingest",case="i121"} |= "x""#, &at(29, "unexpected character: '|'"));
        check(r#"{bad-name="v"}"#, &at(5, "unexpected character inside braces: '-'"));
        check(r#"{="v"}"#, &at(2, "unexpected \"=\" in label set, expected identifier or \"}\""));
        check(r#"{ünï="v"}"#, &at(2, "unexpected character inside braces: 'ü'"));
        check(r#"{a}"#, &at(3, "unexpected \"}\" in label set, expected \"=\""));
        check(r#"{a=b}"#, &at(4, "unexpected identifier \"b\" in label set, expected string"));
        check(
            r#"{a="1" b="2"}"#,
            &at(8, "unexpected identifier \"b\" in label set, expected \",\" or \"}\""),
        );
        check(r#"{a="1"#, &at(4, "unterminated quoted string"));
        check("{a=`1", &at(4, "unterminated raw string"));
        for text in [r#"{a="\q"}"#, r#"{a="\x4"}"#, r#"{a="\400"}"#, r#"{a="\ud800"}"#, r#"{a="\"#] {
            check(text, &at(4, "invalid escape sequence"));
        }
        check("{\na=1}", "2:3: parse error: unexpected character inside braces: '1'");
        check(r#"{a="2", b="", a="1"}"#, r#"stream '{a="2", a="1", b=""}' has duplicate label name: 'a'"#);
    }

    #[test]
    fn stops_parsing_at_name_limit() {
        let text = r#"{a="1", b="2", c="3" and what follows"#;
        assert_eq!(parse_label_set(text, 2), Err(LabelTextError::TooMany(2)));
        assert!(matches!(parse_label_set(text, 3), Err(LabelTextError::Syntax(_))));
        assert_eq!(parse_label_set(r#"{a="1", b="2"}"#, 2).unwrap().len(), 2);
    }

    proptest! {
        #[test]
        fn canonical_text_round_trips(m in proptest::collection::btree_map("[a-zA-Z_][a-z0-9_]{0,5}", ".{1,9}", 0..6)) {
            let labels = Labels::from_pairs(m.iter().map(|(k, v)| (k.as_str(), v.as_str())));
            prop_assert_eq!(parse_label_set(&labels.to_string(), usize::MAX), Ok(labels));
        }

        #[test]
        fn arbitrary_input_never_panics(text in r#"[{}a="'`\\u0x,!~ü|\n-]{0,24}"#) {
            let _ = parse_label_set(&text, usize::MAX).map_err(|e| e.to_string());
        }
    }
}
