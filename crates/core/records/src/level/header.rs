//! Finds the level in the header of a line.
//!
//! The *header* is what loggers and launchers put before the message: timestamps, ranks, hosts, process IDs
//! and logger names, in any order. It ends where prose or a quoted string begins. The first token in it that
//! declares a level decides, so the words of the message never do.
//!
//! A token declares a level if it is
//!
//! - a level name that stands out from its context ([`Header::level_name`]),
//! - a level letter or a syslog priority in its usual position,
//! - the start of a runtime's report of an exception or a crash, or
//! - the start of JSON or logfmt that has a level field.
//!
//! # Terms
//! A [`Token`] has its `text`, the `gap` of separators before it, and the `rest` of the header after it:
//!
//! ```text
//! 10:11:12 [warn] disk full      gap " [", text "warn", rest "] disk full"
//! ```
//!
//! A *plain word* is a lowercase or capitalized word before a space. Several in a row indicate prose.
//!
//! *Emphasis* is how a name stands out: not at all (`error`), by a separator (`error:`), by brackets (`[error]`)
//! or by uppercase (`ERROR`). Each name has a minimum emphasis, which is higher for ambiguous words like `config`.

use skald_model::ansi::ESCAPE;

use super::Level;
use super::fields::LevelFields;
use super::names::{self, Emphasis, Name, Scale};
use super::tokens::{Shape, Token, Tokens, is_json_object, strip_ansi};

/// Maximum length of a header. A Python warning starts with a path, which can take half of it.
const MAX_HEADER_BYTES: usize = 512;
const MAX_HEADER_TOKENS: usize = 24;
/// Maximum number of consecutive plain words in a header, as in `Tue Mar` or `node1 scheduler main`.
const MAX_PLAIN_WORDS: usize = 2;
/// Syslog has 24 facilities with 8 severities each.
const SYSLOG_PRIORITIES: u8 = 24 * 8;

/// Returns the level that `line` declares.
pub(super) fn find_level(line: &[u8], fields: &LevelFields) -> Option<Level> {
    let line = line.trim_ascii_start();
    if is_json_object(line) {
        return find_in_json(line, fields);
    }
    if memchr::memchr(ESCAPE, prefix(line)).is_none() {
        return Header::default().scan(line, fields);
    }

    let mut buffer = [0; MAX_HEADER_BYTES];
    let header = Header { is_colored: line[0] == ESCAPE, ..Header::default() };
    header.scan(strip_ansi(line, &mut buffer).trim_ascii_start(), fields)
}

/// Returns the level in the fields of a JSON object, or else in the header of its message.
fn find_in_json(object: &[u8], fields: &LevelFields) -> Option<Level> {
    if let Some(level) = fields.find_in_json(object) {
        return Some(level);
    }
    // Serilog's compact format omits the level `Information`.
    if object.starts_with(br#"{"@t":"#) {
        return Some(Level::Info);
    }

    find_in_string(fields.json_message(object)?, fields)
}

/// Returns the level in a wrapped line, which is escaped and ends at a quote.
///
/// Each further envelope doubles the backslashes before a quote, which bounds the recursion.
pub(super) fn find_in_string(mut string: &[u8], fields: &LevelFields) -> Option<Level> {
    let plain_len = memchr::memchr2(b'"', b'\\', string).unwrap_or(string.len());
    if string.get(plain_len) != Some(&b'\\') {
        return Header::default().scan(&string[..plain_len], fields);
    }

    let mut buffer = [0; 2 * MAX_HEADER_BYTES];
    let mut len = 0;
    while len < buffer.len() {
        (buffer[len], string) = match string {
            [] | [b'"', ..] => break,
            [b'\\', b'u', b'0', b'0', b'1', b'b' | b'B', rest @ ..] => (ESCAPE, rest),
            [b'\\', b'n' | b'r', rest @ ..] => (b'\n', rest),
            [b'\\', b't', rest @ ..] => (b'\t', rest),
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => (*byte, rest),
        };
        len += 1;
    }
    find_level(&buffer[..len], fields)
}

/// Returns the level of a stack trace that begins in one of the next rows of `line`.
pub(super) fn find_error_below(line: &[u8], fields: &LevelFields) -> Option<Level> {
    // Node prints this many rows of source code first.
    const MAX_ROWS: usize = 5;

    let rows = memchr::memchr_iter(b'\n', line).take(MAX_ROWS).map(|end| &line[end + 1..]);
    let unindented = rows.filter(|row| !row.starts_with(b"  "));
    unindented.filter_map(|row| find_level(prefix(row), fields)).find(|level| level.is_error())
}

/// Returns the level in what follows `PHP` in its error log.
fn php_level(rest: &[u8]) -> Option<Level> {
    match &rest[..memchr::memchr(b':', rest)?] {
        b" Fatal error" | b" Parse error" | b" Recoverable fatal error" => Some(Level::Error),
        b" Warning" | b" Deprecated" => Some(Level::Warn),
        _ => None,
    }
}

fn prefix(line: &[u8]) -> &[u8] {
    &line[..line.len().min(MAX_HEADER_BYTES)]
}

/// What is known about the tokens before the current one.
#[derive(Default)]
struct Header<'a> {
    previous: Option<Token<'a>>,
    /// The number of plain words that directly precede the current token, separated by single spaces.
    plain_words: usize,
    has_timestamp: bool,
    /// Whether the first token is colored.
    is_colored: bool,
}

impl<'a> Header<'a> {
    fn scan(mut self, line: &'a [u8], fields: &LevelFields) -> Option<Level> {
        // A level field may lie beyond the header's length limit, so fields are searched in `line`.
        let header = prefix(line);
        let mut tokens = Tokens::new(header);
        let mut searched_pairs = false;

        for _ in 0..MAX_HEADER_TOKENS {
            let Some(mut token) = tokens.next() else {
                // The tokens end at the first quote, which may belong to a JSON object after the header. An
                // object that follows prose is part of the message.
                if self.plain_words > 1 {
                    return None;
                }
                let object_start = header.len() - tokens.json_object()?.len();
                return find_in_json(&line[object_start..], fields);
            };
            if token.gap != b" " {
                self.plain_words = 0;
            }
            if self.ends_cri_prefix(&token) {
                self = Header::default();
                continue;
            }

            if tokens.skip_value() {
                // The token is the key of a `key=value` pair. The pair starts a logfmt record unless plain
                // words precede it. One word is allowed after a timestamp, because it can be a host name.
                let max_words = if self.has_timestamp { 1 } else { 0 };
                if !searched_pairs && self.plain_words <= max_words {
                    searched_pairs = true;
                    let key_start = header.len() - token.rest.len() - token.text.len();
                    let pairs = &line[key_start..];
                    let in_message = || find_in_string(fields.logfmt_message(pairs)?, fields);
                    if let Some(level) = fields.find_in_logfmt(pairs).or_else(in_message) {
                        return Some(level);
                    }
                }
                token.shape = Shape::Other;
            } else if let Some(level) = self.declared_level(&token) {
                return Some(level);
            }

            if is_plain_word(&token) {
                self.plain_words += 1;
                if self.plain_words > MAX_PLAIN_WORDS || is_function_word(&token) {
                    return None;
                }
            } else {
                self.plain_words = 0;
            }
            self.has_timestamp |= token.shape == Shape::Timestamp;
            self.previous = Some(token);
        }
        None
    }

    #[inline]
    fn declared_level(&self, token: &Token<'_>) -> Option<Level> {
        match token.shape {
            Shape::Timestamp => level_after_logger(token.rest),
            Shape::Number => self.syslog_priority(token),
            Shape::Uppercase if token.text.len() == 1 => self.level_letter(token),
            Shape::Uppercase if token.text == b"PHP" => php_level(token.rest),
            Shape::Uppercase => self.level_name(token),
            Shape::Lowercase | Shape::MixedCase => {
                self.level_name(token).or_else(|| self.crash_report_level(token))
            }
            Shape::Other => glog_level(token)
                .or_else(|| self.crash_report_level(token))
                .or_else(|| self.joined_name(token)),
        }
    }

    /// Returns `true` for the tag in a container runtime's `TIME stdout F `, which precedes the program's own line.
    fn ends_cri_prefix(&self, token: &Token<'_>) -> bool {
        matches!(token.text, b"F" | b"P")
            && self.adjacent(token).is_some_and(|stream| matches!(stream.text, b"stdout" | b"stderr"))
    }

    /// Returns the previous token if only a space separates it from `token`.
    fn adjacent(&self, token: &Token<'_>) -> Option<&Token<'a>> {
        if token.gap == b" " { self.previous.as_ref() } else { None }
    }

    /// Accepts a level name. The less emphasis it has, the more its position must suggest a level.
    fn level_name(&self, token: &Token<'_>) -> Option<Level> {
        let name = Name::parse(token.text)?;
        let emphasis = self.emphasis(token);
        if emphasis < name.min_emphasis {
            return None;
        }

        let adjacent = self.adjacent(token).map(|previous| previous.shape);
        let follows_word = matches!(adjacent, Some(Shape::Lowercase | Shape::Uppercase | Shape::MixedCase));
        // A name that ends a phrase is not a level, as in `status: ERROR` or `BUILD SUCCESS`.
        let is_value = is_line_end(token.rest) && (follows_word || token.gap.contains(&b':'));
        if is_value {
            return None;
        }

        let accepted = match emphasis {
            // An unambiguous name: accept `NCCL INFO` and `npm WARN`, but not `Using DEBUG build`.
            Emphasis::Uppercase if name.min_emphasis < Emphasis::Brackets => {
                let is_in_level_position = match self.plain_words {
                    0 => true,
                    1 if adjacent == Some(Shape::Lowercase) => true,
                    _ => self.has_timestamp || is_separator(token.rest),
                };
                is_in_level_position && (self.has_timestamp || !is_key(token.rest, is_literal))
            }
            // An ambiguous name: accept `CONFIG: text` and `10:11:12 FINE text`, but not `LOG FILE` or
            // `SUCCESS: true`.
            Emphasis::Uppercase => {
                let is_set_apart =
                    self.has_timestamp || is_separator(token.rest) || !token.rest.starts_with(b" ");
                is_set_apart && !follows_word && !is_key(token.rest, is_literal)
            }
            Emphasis::Brackets => true,
            // Accept `CUDA error: text`, but not `parse error: text`, `GPU info: text` or `error: 0.01`.
            Emphasis::Separator => {
                let is_in_level_position = if is_problem(name.level) {
                    self.plain_words == 0
                } else {
                    // `trace:` alone starts a YAML section.
                    !follows_word && !is_line_end(&token.rest[1..])
                };
                is_in_level_position
                    && !is_key(token.rest, is_literal)
                    && !starts_with_fraction(&token.rest[1..])
            }
            Emphasis::None => !follows_word && self.is_bare_level(token, name.level),
        };
        accepted.then_some(name.level)
    }

    fn emphasis(&self, token: &Token<'_>) -> Emphasis {
        if token.shape == Shape::Uppercase {
            return Emphasis::Uppercase;
        }

        // Brackets directly after a word are a subscript, not emphasis, as in `counts[error]`.
        let is_index =
            token.gap.len() == 1 && token.gap != b"|" && self.previous.is_some_and(|p| is_word(&p));
        match (token.gap.trim_ascii_end().last(), token.rest.trim_ascii_start()) {
            (Some(b'[' | b'<' | b'|'), [b']' | b'>' | b'|', ..]) if !is_index => Emphasis::Brackets,
            // The last field in brackets, as in Apache's `[core:error]`.
            (Some(b':'), [b']', ..]) if self.has_timestamp && token.gap.ends_with(b":") => Emphasis::Brackets,
            // A key in brackets, as in `[trace: 4bf92f]`.
            (Some(b'[' | b'(' | b'{'), _) => Emphasis::None,
            _ if is_separator(token.rest) => Emphasis::Separator,
            _ => Emphasis::None,
        }
    }

    /// Returns `true` if `token`, a level name that has no emphasis and does not follow a word, is the line's level.
    fn is_bare_level(&self, token: &Token<'_>, level: Level) -> bool {
        let Some(message) = token.rest.strip_prefix(b" ") else { return false };
        let previous = self.previous.map(|previous| previous.shape);

        // Reject counts, remarks and measurements: `1 error`, `(debug build)`, `error 0.01`, `error rate 0.01`.
        if (previous == Some(Shape::Number) && token.gap == b" ")
            || matches!(token.gap.last(), Some(b'[' | b'(' | b'{' | b','))
            || starts_with_fraction(message)
            || (level == Level::Error && message.strip_prefix(b"rate ").is_some_and(starts_with_fraction))
        {
            return false;
        }

        // Accept a column after the timestamp, a colored first word, and `warn`, which is rare in prose.
        let is_column = self.has_timestamp && !token.gap.contains(&b':') && !token.gap.contains(&b',');
        if is_column || (self.is_colored && previous.is_none()) || token.text == b"warn" {
            return true;
        }

        // The name opens the message. It is a level unless it is the start of a noun phrase: `error rate`.
        match first_word(message) {
            // A new sentence follows, as in `error Connection refused`.
            [b'A'..=b'Z' | b'0'..=b'9', ..] => is_problem(level) || token.shape == Shape::Lowercase,
            // The description of a failure follows, as in `error while saving` or `error opening file`.
            b"in"
            | b"on"
            | b"at"
            | b"from"
            | b"while"
            | b"when"
            | b"response"
            | b"error"
            | b"error:"
            | [.., b'i', b'n', b'g']
            | [_, _, _, .., b'e', b'd'] => is_problem(level) && level != Level::Warn,
            _ => false,
        }
    }

    /// Accepts a name that is joined to another field of a timestamped header: `production.ERROR:`,
    /// `[main/INFO]`, `10:11:12-root-INFO-text`, or a syslog selector such as `daemon.err`.
    fn joined_name(&self, token: &Token<'_>) -> Option<Level> {
        if !self.has_timestamp || self.plain_words > 1 || !token.text[0].is_ascii_alphabetic() {
            return None;
        }

        let mut parts = token.text.split(|b| matches!(b, b'.' | b'/' | b'-'));
        if token.gap.is_empty() || token.rest.starts_with(b":") || token.rest.starts_with(b"]") {
            let mut uppercase_parts = parts.take(3).filter(|part| part.iter().all(u8::is_ascii_uppercase));
            let name = uppercase_parts.find_map(Name::parse)?;
            return (name.min_emphasis < Emphasis::Brackets).then_some(name.level);
        }

        let facility = parts.next()?;
        if !is_syslog_facility(facility) {
            return None;
        }
        let severity = Name::parse(parts.next()?)?;
        parts.next().is_none().then_some(severity.level)
    }

    /// Accepts `<PRI>` at the start of a line, which is 8 times the facility plus the severity (RFC 5424).
    fn syslog_priority(&self, token: &Token<'_>) -> Option<Level> {
        if self.previous.is_some() || token.gap != b"<" || !token.rest.starts_with(b">") {
            return None;
        }

        let priority: u8 =
            str::from_utf8(token.text).ok()?.parse().ok().filter(|p| *p < SYSLOG_PRIORITIES)?;
        Scale::Syslog.level(i64::from(priority % 8))
    }

    /// Accepts a single letter before a source location, a tag or a time: `[W socket.cpp:464]`,
    /// `10:11:12: W tensorflow/a.cc:64]`, `[NeMo I 2024-03-12`. Also accepts `[W]` and Telegraf's `W!`.
    fn level_letter(&self, token: &Token<'_>) -> Option<Level> {
        if self.plain_words > 0 {
            return None;
        }

        let level = names::parse_letter(token.text[0])?;
        let opens_bracket = token.gap.ends_with(b"[") && (token.gap.len() > 1 || self.previous.is_none());
        let follows_time_or_id = self.has_timestamp
            && self
                .previous
                .is_some_and(|previous| matches!(previous.shape, Shape::Timestamp | Shape::Number));

        let accepted = match token.rest {
            [b']', b' ' | b'[', ..] => {
                opens_bracket && matches!(level, Level::Info | Level::Warn | Level::Error)
            }
            [b'!', b' ', ..] => self.has_timestamp,
            [b' ', next @ ..] => Tokens::new(next).next().is_some_and(|next| match next.shape {
                Shape::Timestamp => true,
                Shape::Number => opens_bracket && next.text.len() == "240312".len(),
                _ => (opens_bracket || follows_time_or_id) && next.rest.trim_ascii_start().starts_with(b":"),
            }),
            _ => false,
        };
        accepted.then_some(level)
    }

    /// Accepts the start of a runtime's report: an exception or warning class, or a fixed phrase.
    fn crash_report_level(&self, token: &Token<'_>) -> Option<Level> {
        // After a plain word, the token is part of prose or source code, as in `except ValueError:`.
        if self.plain_words > 0 {
            return None;
        }

        let continues = |phrase: &str| token.rest.starts_with(phrase.as_bytes());
        let (is_report, level) = match token.text {
            b"Traceback" => (continues(" (most recent call last)"), Level::Error),
            b"During" => (continues(" handling of the above exception"), Level::Error),
            b"The" => (continues(" above exception was the direct cause"), Level::Error),
            b"Exception" if continues(" ") => {
                ([" in ", " ignored ", " Group Traceback "].into_iter().any(continues), Level::Error)
            }
            b"Caused" => (continues(" by: "), Level::Error),
            b"Uncaught" | b"Unhandled" => (continues(" "), Level::Error),
            b"thread" => (
                continues(" '") && memchr::memmem::find(token.rest, b" panicked at ").is_some(),
                Level::Fatal,
            ),
            b"terminate" => (continues(" called "), Level::Fatal),
            b"Segmentation" => (continues(" fault"), Level::Fatal),
            // The value of a key is not a report, as in `reason: CreateContainerError`.
            _ if token.gap == b": "
                && is_line_end(token.rest)
                && self.previous.as_ref().is_some_and(is_word) =>
            {
                return None;
            }
            _ => return exception_level(token),
        };
        is_report.then_some(level)
    }
}

fn is_syslog_facility(word: &[u8]) -> bool {
    matches!(word, b"kern" | b"user" | b"daemon" | b"auth" | b"authpriv" | b"cron" | b"syslog" | b"mail")
        || matches!(word.strip_prefix(b"local"), Some([b'0'..=b'7']))
}

/// Accepts glog's `Lmmdd hh:mm:ss`. PyTorch omits the month's leading zero, and newer glog adds the year.
fn glog_level(token: &Token<'_>) -> Option<Level> {
    let [letter, date @ ..] = token.text else { return None };
    let precedes_time = matches!(token.rest, [b' ', b'0'..=b'9', b'0'..=b'9', b':', ..]);
    if !precedes_time {
        return None;
    }

    let is_date = matches!(date.len(), 3 | 4 | 8) && date.iter().all(u8::is_ascii_digit);
    if is_date { names::parse_letter(*letter) } else { None }
}

/// Accepts a class name such as `ValueError` or `java.io.IOException`, before a colon or alone.
fn exception_level(token: &Token<'_>) -> Option<Level> {
    let level = match token.text {
        b"KeyboardInterrupt" | b"StopIteration" | b"socket.timeout" | b"socket.gaierror" => Level::Error,
        class if class.ends_with(b"Error") || class.ends_with(b"Exception") => Level::Error,
        class if class.ends_with(b"Warning") => Level::Warn,
        class if token.rest.starts_with(b": ") && is_in_exception_module(class) => Level::Error,
        _ => return None,
    };

    let class = token.text.rsplit(|b| *b == b'.').next()?;
    let accepted = match token.rest {
        // `KeyError: 3` is an exception, but `MeanSquaredError: 0.3` is a metric.
        [b':', message @ ..] => !starts_with_fraction(message) && !is_key(token.rest, is_null),
        rest => is_line_end(rest),
    };

    // `Error` and `Warning` alone are level names, and `lastError` is a field.
    let is_class = !matches!(token.text, b"Error" | b"Warning")
        && (class[0].is_ascii_uppercase() || class.len() < token.text.len());
    (accepted && is_class && !token.text.contains(&b'/')).then_some(level)
}

/// Returns `true` for a class such as `requests.exceptions.ReadTimeout`.
fn is_in_exception_module(path: &[u8]) -> bool {
    let mut parts = path.rsplit(|b| *b == b'.');
    parts.next().and_then(<[u8]>::first).is_some_and(u8::is_ascii_uppercase)
        && parts.next().is_some_and(|module| matches!(module, b"exceptions" | b"errors" | b"errorfactory"))
}

/// Accepts ` - name - LEVEL - `, which follows the timestamp in Python's usual format. The logger's name may
/// look like prose or like a level.
fn level_after_logger(rest: &[u8]) -> Option<Level> {
    let (logger, rest) = split_field(rest.strip_prefix(b" - ")?)?;
    // In `INFO - ERROR - text`, the level comes first.
    if logger.split(|b| !b.is_ascii_alphabetic()).any(|word| uppercase_level(word).is_some()) {
        return None;
    }

    let (level, _) = split_field(rest)?;
    uppercase_level(level.trim_ascii())
}

/// Splits `text` at the first ` - ` in its first line.
fn split_field(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = text.windows(3).take_while(|window| window[0] != b'\n').position(|window| window == b" - ")?;
    Some((&text[..end], &text[end + 3..]))
}

fn uppercase_level(word: &[u8]) -> Option<Level> {
    let name = Name::parse(word).filter(|name| name.min_emphasis < Emphasis::Brackets)?;
    word.iter().all(u8::is_ascii_uppercase).then_some(name.level)
}

fn is_problem(level: Level) -> bool {
    matches!(level, Level::Warn | Level::Error | Level::Critical | Level::Fatal)
}

fn is_word(token: &Token<'_>) -> bool {
    matches!(token.shape, Shape::Lowercase | Shape::Uppercase | Shape::MixedCase)
}

/// Returns `true` for a word that could be part of a sentence: lowercase or capitalized, before a space.
#[inline]
fn is_plain_word(token: &Token<'_>) -> bool {
    let is_plain = match token.shape {
        Shape::Lowercase => true,
        Shape::MixedCase => token.text[1..].iter().all(u8::is_ascii_lowercase),
        Shape::Uppercase => token.text == b"NO",
        _ => false,
    };
    is_plain && token.rest.starts_with(b" ")
}

/// Returns `true` for English words that are common in prose and never name a host or a logger.
fn is_function_word(token: &Token<'_>) -> bool {
    const WORDS: [&str; 16] = [
        "a", "an", "as", "at", "for", "from", "in", "is", "no", "not", "of", "on", "the", "to", "was", "with",
    ];
    token.text.len() <= 4 && WORDS.iter().any(|word| token.text.eq_ignore_ascii_case(word.as_bytes()))
}

/// Returns `true` if `rest` starts with something that separates a level from the message.
fn is_separator(rest: &[u8]) -> bool {
    match rest {
        // A C++ or Rust path.
        [b':', b':', ..] => false,
        // The last pattern is a diagnostic code: `error[E0308]`.
        [b':' | b'\t', ..] | [b' ', b' ' | b'-' | b'|' | b':', ..] | [b'[', b'E', b'0'..=b'9', ..] => true,
        _ => false,
    }
}

fn is_line_end(rest: &[u8]) -> bool {
    matches!(rest, [] | [b'\r' | b'\n', ..])
}

/// Returns `true` if `rest` is a colon and one value that `is_value` accepts, so the token before it is a key.
fn is_key(rest: &[u8], is_value: fn(&[u8]) -> bool) -> bool {
    let Some(rest) = rest.trim_ascii_start().strip_prefix(b":").map(<[u8]>::trim_ascii_start) else {
        return false;
    };
    let value = first_word(rest);
    matches!(rest[value.len()..].trim_ascii_start(), [] | [b',', ..]) && is_value(value)
}

fn is_literal(word: &[u8]) -> bool {
    let booleans: [&[u8]; 4] = [b"true", b"false", b"on", b"off"];
    is_null(word) || is_number(word) || booleans.iter().any(|boolean| word.eq_ignore_ascii_case(boolean))
}

fn is_null(word: &[u8]) -> bool {
    matches!(word, b"nil" | b"<nil>" | b"null" | b"None" | b"none")
}

fn is_number(word: &[u8]) -> bool {
    let word = word.trim_suffix(b"%");
    str::from_utf8(word).is_ok_and(|word| word.parse::<f64>().is_ok())
}

/// Returns `true` if `text` starts with a measurement, such as `0.01` or `1e-4`, rather than an error code.
fn starts_with_fraction(text: &[u8]) -> bool {
    let word = first_word(text.trim_ascii_start());
    word.iter().any(|b| matches!(b, b'.' | b'%' | b'-')) && is_number(word)
}

fn first_word(text: &[u8]) -> &[u8] {
    let len = text.iter().position(|b| b.is_ascii_whitespace() || *b == b',').unwrap_or(text.len());
    &text[..len]
}
