//! Translates Go's RE2 syntax to the syntax of the `regex` crates.
//!
//! The dialects differ slightly. In Go, Perl classes and word boundaries are ASCII-only, `{` may be a
//! literal, group names may repeat or start with a digit, and character classes have no set operators. The
//! translator validates a pattern like Go's parser and reports the same error messages.

use regex_syntax::hir::{Class, HirKind};

use crate::error::{ErrorCode, RegexError};
use crate::is_decimal;

/// A validated pattern in the syntax of the `regex` crates.
#[derive(Debug)]
pub(super) struct Translation {
    pub text: String,
    /// Capture group names, starting with group 1.
    pub groups: Vec<Option<String>>,
    /// An upper bound on the time that `regex-syntax` needs to parse the character classes of `text`, in steps of a few
    /// nanoseconds. Case folding visits every code point of a class, and adding an item visits all earlier items.
    pub class_steps: usize,
}

/// The number of Unicode code points, which bounds the size of a negated class.
const CODE_POINTS: usize = char::MAX as usize + 1;
/// Maximum count in `{min,max}`, as in Go.
const MAX_REPEAT: u32 = 1000;
/// Maximum nesting depth of groups.
const MAX_DEPTH: usize = 1000;
/// Maximum number of Unicode classes such as `\pL`. Each one allocates kilobytes when it is parsed.
const MAX_UNICODE_CLASSES: usize = 1000;
/// How far to look for the end of `{min,max}` or `[:name:]`. Valid ones are short, and the bound avoids quadratic
/// time on patterns with many brackets.
const MAX_LOOKAHEAD_CHARS: usize = 32;

/// Translates `pattern`, or returns Go's error message.
pub(super) fn translate(pattern: &str) -> Result<Translation, RegexError> {
    Translator {
        pattern,
        rest: pattern,
        out: String::with_capacity(pattern.len() + 8),
        groups: vec![],
        depth: 0,
        has_operand: false,
        last_repeat: None,
        unicode_classes: 0,
        may_fold_case: false,
        class_items: 0,
        class_steps: 0,
    }
    .run()
}

struct Translator<'a> {
    pattern: &'a str,
    rest: &'a str,
    out: String,
    groups: Vec<Option<String>>,
    /// The number of open groups.
    depth: usize,
    /// Whether a repetition operator would have an operand here.
    has_operand: bool,
    /// The input from the start of the previous token, if that was a repetition operator.
    last_repeat: Option<&'a str>,
    unicode_classes: usize,
    /// Whether any group so far has set the flag `i`.
    may_fold_case: bool,
    /// The number of characters, ranges and named classes in all character classes so far.
    class_items: usize,
    class_steps: usize,
}

impl Translator<'_> {
    fn run(mut self) -> Result<Translation, RegexError> {
        while let Some(first) = self.rest.chars().next() {
            let start = self.rest;
            if let Some(operator) = repeat_operator(start)? {
                self.repeat(operator)?;
                self.last_repeat = Some(start);
            } else {
                self.token(first)?;
                self.last_repeat = None;
            }
        }

        if self.depth > 0 {
            return Err(ErrorCode::MissingParen.at(self.pattern));
        }
        Ok(Translation { text: self.out, groups: self.groups, class_steps: self.class_steps })
    }

    /// Translates the repetition `operator` that comes next, including an optional lazy `?`.
    fn repeat(&mut self, operator: &str) -> Result<(), RegexError> {
        if !self.has_operand {
            return Err(ErrorCode::MissingRepeatArgument.at(operator));
        }

        match CountedRepeat::parse(operator) {
            // `{n,n}` is normalized to `{n}`.
            Some(CountedRepeat { min, max, len }) if max == Some(min) => {
                self.replace(len, &format!("{{{min}}}"));
            }
            _ => self.copy(operator.len()),
        }
        if self.rest.starts_with('?') {
            self.copy(1);
        }

        match self.last_repeat {
            // Repetition operators cannot be stacked. Go's message includes both.
            Some(last) => Err(ErrorCode::NestedRepeat.at(self.consumed_since(last))),
            None => Ok(()),
        }
    }

    /// Translates the token that starts with `first`, which is not a repetition operator.
    fn token(&mut self, first: char) -> Result<(), RegexError> {
        match first {
            '\\' if self.rest.starts_with("\\Q") => {
                self.quoted_text();
                return Ok(());
            }
            '\\' => self.escape()?,
            '(' => self.open_group()?,
            ')' => self.close_group()?,
            '[' => self.class()?,
            '|' | '^' | '$' | '.' => self.copy(1),
            _ => {
                self.skip(first.len_utf8());
                write_literal(&mut self.out, first);
            }
        }
        self.has_operand = !matches!(first, '(' | '|');
        Ok(())
    }

    /// Translates `\Q…\E`. Without `\E`, the rest of the pattern is literal.
    fn quoted_text(&mut self) {
        let body = &self.rest["\\Q".len()..];
        let (quoted, after) = body.split_once("\\E").unwrap_or((body, ""));
        for c in quoted.chars() {
            write_literal(&mut self.out, c);
            self.has_operand = true;
        }
        self.rest = after;
    }

    /// Translates an escape outside a character class.
    fn escape(&mut self) -> Result<(), RegexError> {
        if let Some(class) = perl_class(self.rest) {
            self.replace(2, class);
            return Ok(());
        }

        match self.rest[1..].chars().next() {
            Some('A' | 'z') => self.copy(2),
            Some('b') => self.replace(2, "(?-u:\\b)"),
            Some('B') => self.replace(2, "(?-u:\\B)"),
            // Go accepts `\E` only after `\Q`.
            Some('E') => return Err(ErrorCode::InvalidEscape.at("\\E")),
            Some('p' | 'P') => self.unicode_class()?,
            _ => {
                let escaped = self.take_escaped_char()?;
                write_literal(&mut self.out, escaped);
            }
        }
        Ok(())
    }

    /// Translates `(`, `(?P<name>`, `(?flags)` or `(?flags:`.
    fn open_group(&mut self) -> Result<(), RegexError> {
        if self.depth >= MAX_DEPTH {
            return Err(ErrorCode::TooDeep.at(self.pattern));
        }

        if let Some(prefix) = ["(?P<", "(?<"].into_iter().find(|prefix| self.rest.starts_with(prefix)) {
            return self.named_group(prefix.len());
        }
        if self.rest.starts_with("(?") {
            return self.flag_group();
        }

        self.groups.push(None);
        self.depth += 1;
        self.copy(1);
        Ok(())
    }

    /// Records the name of a group and emits it unnamed, because the `regex` crates reject some of Go's names.
    fn named_group(&mut self, name_start: usize) -> Result<(), RegexError> {
        let group = self.rest;
        let end = group.find('>').ok_or_else(|| ErrorCode::InvalidNamedCapture.at(group))?;
        let name = &group[name_start..end];
        if name.is_empty() || !name.bytes().all(|b| b == b'_' || b.is_ascii_alphanumeric()) {
            return Err(ErrorCode::InvalidNamedCapture.at(&group[..=end]));
        }

        self.groups.push(Some(name.to_owned()));
        self.depth += 1;
        self.replace(end + 1, "(");
        Ok(())
    }

    /// Translates `(?flags)` or `(?flags:`.
    fn flag_group(&mut self) -> Result<(), RegexError> {
        let group = self.rest;
        let mut is_negated = false;
        // A `-` must be followed by at least one flag.
        let mut needs_flag = false;

        for (at, c) in group.char_indices().skip(2) {
            let end = at + c.len_utf8();
            match c {
                'i' | 'm' | 's' | 'U' => {
                    self.may_fold_case |= c == 'i' && !is_negated;
                    needs_flag = false;
                }
                '-' if !is_negated => {
                    is_negated = true;
                    needs_flag = true;
                }
                ':' | ')' if !needs_flag => {
                    let flags = unique_flags(&group[2..at]);
                    if c == ':' {
                        self.depth += 1;
                        self.replace(end, &format!("(?{flags}:"));
                    } else if flags.is_empty() {
                        // The `regex` crates reject `(?)`.
                        self.skip(end);
                    } else {
                        self.replace(end, &format!("(?{flags})"));
                    }
                    return Ok(());
                }
                _ => return Err(ErrorCode::InvalidPerlSyntax.at(&group[..end])),
            }
        }
        Err(ErrorCode::MissingParen.at(self.pattern))
    }

    fn close_group(&mut self) -> Result<(), RegexError> {
        if self.depth == 0 {
            return Err(ErrorCode::UnexpectedParen.at(self.pattern));
        }
        self.depth -= 1;
        self.copy(1);
        Ok(())
    }

    /// Translates a bracketed character class.
    fn class(&mut self) -> Result<(), RegexError> {
        let class = self.rest;
        self.copy(1);
        if self.rest.starts_with('^') {
            self.copy(1);
        }

        // As the first item, `]` is a literal.
        self.class_item(class)?;
        while !self.rest.starts_with(']') {
            self.class_item(class)?;
        }
        self.copy(1);
        Ok(())
    }

    /// Translates the next item of `class`, which is the input from the opening bracket on.
    fn class_item(&mut self, class: &str) -> Result<(), RegexError> {
        if let Some(len) = posix_class_len(self.rest) {
            self.posix_class(len)
        } else if self.rest.starts_with("\\p") || self.rest.starts_with("\\P") {
            self.unicode_class()
        } else if let Some(set) = perl_class(self.rest) {
            self.count_class_item(if set.starts_with("[^") { CODE_POINTS } else { 0 });
            self.replace(2, set);
            Ok(())
        } else {
            self.class_range(class)
        }
    }

    /// Translates `[:name:]` or `[:^name:]`, which is `len` bytes long.
    fn posix_class(&mut self, len: usize) -> Result<(), RegexError> {
        let item = &self.rest[..len];
        let name = &item[2..len - 2];
        if !POSIX_CLASSES.contains(&name.trim_start_matches('^')) {
            return Err(ErrorCode::InvalidClassRange.at(item));
        }
        self.count_class_item(if name.starts_with('^') { CODE_POINTS } else { 0 });
        self.copy(len);
        Ok(())
    }

    fn unicode_class(&mut self) -> Result<(), RegexError> {
        self.unicode_classes += 1;
        if self.unicode_classes > MAX_UNICODE_CLASSES {
            return Err(ErrorCode::TooLarge.at(self.pattern));
        }

        let class = UnicodeClass::parse(self.rest)?;
        self.count_class_item(class.code_points);
        self.replace(class.len, &class.translated);
        Ok(())
    }

    /// Translates a single character or a range such as `a-z`.
    fn class_range(&mut self, class: &str) -> Result<(), RegexError> {
        let start = self.rest;
        let low = self.take_class_char(class)?;
        let high = match self.rest.strip_prefix('-') {
            Some(after) if !after.is_empty() && !after.starts_with(']') => {
                self.rest = after;
                self.take_class_char(class)?
            }
            _ => low,
        };
        if high < low {
            return Err(ErrorCode::InvalidClassRange.at(self.consumed_since(start)));
        }

        self.count_class_item(high as usize - low as usize);
        write_literal(&mut self.out, low);
        if high != low {
            self.out.push('-');
            write_literal(&mut self.out, high);
        }
        Ok(())
    }

    fn take_class_char(&mut self, class: &str) -> Result<char, RegexError> {
        match self.rest.chars().next() {
            None => Err(ErrorCode::MissingBracket.at(class)),
            Some('\\') => self.take_escaped_char(),
            Some(c) => {
                self.skip(c.len_utf8());
                Ok(c)
            }
        }
    }

    /// Consumes an escape that stands for a single character.
    fn take_escaped_char(&mut self) -> Result<char, RegexError> {
        let Some(kind) = self.rest[1..].chars().next() else {
            return Err(ErrorCode::TrailingBackslash.at(""));
        };
        let (escape, after) = self.rest.split_at(1 + kind.len_utf8());

        let escaped = match kind {
            '0' => return Ok(self.take_octal_escape()),
            // A single digit would be a backreference.
            '1'..='7' if after.starts_with(|c: char| c.is_digit(8)) => return Ok(self.take_octal_escape()),
            'x' => return self.take_hex_escape(),
            'a' => '\x07',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\x0b',
            _ if kind.is_ascii() && !kind.is_ascii_alphanumeric() => kind,
            _ => return Err(ErrorCode::InvalidEscape.at(escape)),
        };
        self.rest = after;
        Ok(escaped)
    }

    /// Consumes a backslash and up to three octal digits.
    fn take_octal_escape(&mut self) -> char {
        let digits = self.rest[1..].chars().take(3).take_while(|c| c.is_digit(8)).count();
        let code = u32::from_str_radix(&self.rest[1..=digits], 8).unwrap_or(0);
        self.skip(1 + digits);
        char::from_u32(code).unwrap_or('\0')
    }

    /// Consumes `\x7F` or `\x{10FFFF}`.
    fn take_hex_escape(&mut self) -> Result<char, RegexError> {
        let start = self.rest;
        let body = &start["\\x".len()..];
        let split = match body.strip_prefix('{') {
            Some(braced) => braced.split_once('}'),
            None => body.split_at_checked(2),
        };
        let (digits, after) = split.ok_or_else(|| ErrorCode::InvalidEscape.at(start))?;

        self.rest = after;
        hex_char(digits).ok_or_else(|| ErrorCode::InvalidEscape.at(self.consumed_since(start)))
    }

    /// Adds the cost of a class item with `code_points` members to [`Translation::class_steps`]. Callers pass 0 for an
    /// ASCII class, whose size is negligible.
    fn count_class_item(&mut self, code_points: usize) {
        self.class_items += 1;
        let folded = if self.may_fold_case { code_points } else { 0 };
        self.class_steps = self.class_steps.saturating_add(self.class_items + folded);
    }

    /// Consumes `len` bytes and emits them unchanged.
    fn copy(&mut self, len: usize) {
        self.out.push_str(&self.rest[..len]);
        self.skip(len);
    }

    /// Consumes `len` bytes and emits `replacement`.
    fn replace(&mut self, len: usize, replacement: &str) {
        self.out.push_str(replacement);
        self.skip(len);
    }

    fn skip(&mut self, len: usize) {
        self.rest = &self.rest[len..];
    }

    /// Returns the input consumed since `rest` was `start`.
    fn consumed_since<'s>(&self, start: &'s str) -> &'s str {
        &start[..start.len() - self.rest.len()]
    }
}

const POSIX_CLASSES: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct", "space",
    "upper", "word", "xdigit",
];

/// Returns the length of a leading `[:name:]`. Without a nearby `:]`, the `[` is a literal.
fn posix_class_len(text: &str) -> Option<usize> {
    let name_len = lookahead(text.strip_prefix("[:")?).find(":]")?;
    Some(name_len + "[::]".len())
}

/// Returns the first [`MAX_LOOKAHEAD_CHARS`] characters of `text`.
fn lookahead(text: &str) -> &str {
    text.char_indices().nth(MAX_LOOKAHEAD_CHARS).map_or(text, |(end, _)| &text[..end])
}

/// Removes repeated flags, which the `regex` crates reject. As in Go, the last occurrence of a flag wins.
fn unique_flags(flags: &str) -> String {
    flags.char_indices().filter(|&(at, flag)| !flags[at + 1..].contains(flag)).map(|(_, flag)| flag).collect()
}

fn hex_char(digits: &str) -> Option<char> {
    if !digits.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    char::from_u32(u32::from_str_radix(digits, 16).ok()?)
}

fn write_literal(out: &mut String, c: char) {
    // Escape only metacharacters: `\<`, for example, would be a start-of-word assertion.
    if regex_syntax::is_meta_character(c) {
        out.push('\\');
        out.push(c);
    } else if c.is_ascii_control() {
        out.push_str(&format!("\\x{{{:x}}}", c as u32));
    } else {
        out.push(c);
    }
}

/// Returns the repetition operator at the start of `text`, if there is one.
fn repeat_operator(text: &str) -> Result<Option<&str>, RegexError> {
    if text.starts_with(['*', '+', '?']) {
        return Ok(Some(&text[..1]));
    }

    let Some(CountedRepeat { min, max, len }) = CountedRepeat::parse(text) else { return Ok(None) };
    let operator = &text[..len];
    if min > MAX_REPEAT || max.is_some_and(|max| max > MAX_REPEAT || max < min) {
        return Err(ErrorCode::InvalidRepeatCount.at(operator));
    }
    Ok(Some(operator))
}

/// `{min}`, `{min,}` or `{min,max}`.
struct CountedRepeat {
    min: u32,
    max: Option<u32>,
    /// The length in the pattern, in bytes.
    len: usize,
}

impl CountedRepeat {
    /// Parses the start of `text`. Returns `None` for anything else, including a literal brace.
    fn parse(text: &str) -> Option<Self> {
        if !text.starts_with('{') {
            return None;
        }
        let end = lookahead(text).find('}')?;
        let body = &text[1..end];

        let (min, max) = body.split_once(',').unwrap_or((body, body));
        let max = if max.is_empty() { None } else { Some(parse_count(max)?) };
        Some(Self { min: parse_count(min)?, max, len: end + 1 })
    }
}

fn parse_count(digits: &str) -> Option<u32> {
    // Saturate on overflow; the count is rejected anyway.
    is_decimal(digits).then(|| digits.parse().unwrap_or(u32::MAX))
}

/// Translates a leading Perl class such as `\d` to its ASCII members.
fn perl_class(text: &str) -> Option<&'static str> {
    match text.get(..2)? {
        r"\d" => Some("[0-9]"),
        r"\D" => Some("[^0-9]"),
        r"\s" => Some(r"[\t\n\x0C\r ]"),
        r"\S" => Some(r"[^\t\n\x0C\r ]"),
        r"\w" => Some("[0-9A-Za-z_]"),
        r"\W" => Some("[^0-9A-Za-z_]"),
        _ => None,
    }
}

/// `\pN`, `\p{Greek}`, `\P…` or `\p{^…}`.
struct UnicodeClass {
    translated: String,
    /// The length in the pattern, in bytes.
    len: usize,
    /// An upper bound on the code points that case folding visits.
    code_points: usize,
}

impl UnicodeClass {
    /// Parses the start of `text`, which is `\p` or `\P`.
    fn parse(text: &str) -> Result<Self, RegexError> {
        let body = &text["\\p".len()..];
        let split = match body.strip_prefix('{') {
            Some(braced) => braced.split_once('}'),
            None => body.chars().next().map(|letter| body.split_at(letter.len_utf8())),
        };
        let (name, after) = split.ok_or_else(|| ErrorCode::InvalidClassRange.at(text))?;
        let len = text.len() - after.len();

        // The two ways to negate a class cancel each other.
        let is_negated = text.starts_with("\\P") != name.starts_with('^');
        let name = name.trim_prefix('^');
        let translated = if is_negated { format!("\\P{{{name}}}") } else { format!("\\p{{{name}}}") };

        let hir =
            regex_syntax::parse(&translated).map_err(|_| ErrorCode::InvalidClassRange.at(&text[..len]))?;
        let code_points = match hir.kind() {
            HirKind::Class(Class::Unicode(set)) if !is_negated => set.iter().map(|range| range.len()).sum(),
            _ => CODE_POINTS,
        };
        Ok(Self { translated, len, code_points })
    }
}
