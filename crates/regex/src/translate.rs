//! Translates Go's RE2 syntax to the syntax of the `regex` crates.
//!
//! The dialects differ slightly. In Go, Perl classes and word boundaries are ASCII-only, `{` may be a
//! literal, group names may repeat or start with a digit, and character classes have no set operators. The
//! translator validates a pattern like Go's parser and reports the same error messages.

use std::fmt::Write as _;

use crate::error::{ErrorCode, RegexError};
use regex_syntax::hir::{Class, HirKind};
/// A validated pattern in the syntax of the `regex` crates.
#[derive(Debug)]
pub(super) struct Translation {
    pub text: String,
    /// Capture group names, starting with group 1.
    pub groups: Vec<Option<String>>,
    /// An upper bound on the steps, of a few nanoseconds each, that parsing the character classes of `text` takes.
    /// Case folding visits every code point of a class, and adding an item to a class visits the earlier ones.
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

/// Translates `pattern`, or returns Go's error message.
pub(super) fn translate(pattern: &str) -> Result<Translation, RegexError> {
    Translator {
        pattern,
        rest: pattern,
        out: String::with_capacity(pattern.len() + 8),
        groups: vec![],
        depth: 0,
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
    depth: usize,
    unicode_classes: usize,
    /// Whether any group so far has set the flag `i`.
    may_fold_case: bool,
    class_items: usize,
    class_steps: usize,
}

impl<'a> Translator<'a> {
    fn run(mut self) -> Result<Translation, RegexError> {
        // Whether a repetition operator would have an operand here.
        let mut has_argument = false;
        // The input from the start of the previous token, if that was a repetition operator.
        let mut last_repeat: Option<&'a str> = None;
        while let Some(c) = self.rest.chars().next() {
            let before = self.rest;
            let mut repeated = false;
            match c {
                '(' => {
                    self.open_group()?;
                    has_argument = false;
                }
                ')' => {
                    self.depth = match self.depth.checked_sub(1) {
                        Some(d) => d,
                        None => return Err(ErrorCode::UnexpectedParen.at(self.pattern)),
                    };
                    self.copy(1);
                    has_argument = true;
                }
                '|' => {
                    self.copy(1);
                    has_argument = false;
                }
                '*' | '+' | '?' => {
                    let operator = &before[..1];
                    self.rest = &before[1..];
                    self.repeat(operator, operator, has_argument, last_repeat)?;
                    repeated = true;
                }
                '{' => match parse_repeat(before) {
                    Some((min, max, len)) => {
                        let operator = &before[..len];
                        if min > MAX_REPEAT || max.is_some_and(|m| m > MAX_REPEAT || m < min) {
                            return Err(ErrorCode::InvalidRepeatCount.at(operator));
                        }
                        self.rest = &before[len..];
                        let text = match max {
                            Some(max) if max == min => format!("{{{min}}}"),
                            Some(max) => format!("{{{min},{max}}}"),
                            None => format!("{{{min},}}"),
                        };
                        self.repeat(&text, operator, has_argument, last_repeat)?;
                        repeated = true;
                    }
                    None => {
                        self.rest = &before[1..];
                        self.literal('{');
                        has_argument = true;
                    }
                },
                '[' => {
                    self.class()?;
                    has_argument = true;
                }
                '\\' => {
                    has_argument = self.escape()? || has_argument;
                }
                '^' | '$' | '.' => {
                    self.copy(1);
                    has_argument = true;
                }
                c => {
                    self.rest = &before[c.len_utf8()..];
                    self.literal(c);
                    has_argument = true;
                }
            }
            last_repeat = repeated.then_some(before);
        }
        if self.depth > 0 {
            return Err(ErrorCode::MissingParen.at(self.pattern));
        }
        Ok(Translation { text: self.out, groups: self.groups, class_steps: self.class_steps })
    }

    fn count_unicode_class(&mut self) -> Result<(), RegexError> {
        self.unicode_classes += 1;
        if self.unicode_classes > MAX_UNICODE_CLASSES {
            return Err(ErrorCode::TooLarge.at(self.pattern));
        }
        Ok(())
    }

    fn count_class_item(&mut self, code_points: usize) {
        self.class_items += 1;
        let folded = if self.may_fold_case { code_points } else { 0 };
        self.class_steps = self.class_steps.saturating_add(self.class_items + folded);
    }

    fn copy(&mut self, len: usize) {
        self.out.push_str(&self.rest[..len]);
        self.rest = &self.rest[len..];
    }

    fn literal(&mut self, c: char) {
        write_literal(&mut self.out, c);
    }

    /// Emits a repetition whose operator has just been consumed, including an optional lazy `?`.
    fn repeat(
        &mut self,
        text: &str,
        operator: &str,
        has_argument: bool,
        last_repeat: Option<&'a str>,
    ) -> Result<(), RegexError> {
        if !has_argument {
            return Err(ErrorCode::MissingRepeatArgument.at(operator));
        }
        let lazy = self.rest.starts_with('?');
        if lazy {
            self.rest = &self.rest[1..];
        }
        if let Some(last) = last_repeat {
            // Repetition operators cannot be stacked. Go's message includes both.
            return Err(ErrorCode::NestedRepeat.at(&last[..last.len() - self.rest.len()]));
        }
        self.out.push_str(text);
        if lazy {
            self.out.push('?');
        }
        Ok(())
    }

    /// Translates `(`, `(?P<name>`, `(?flags)` or `(?flags:`.
    fn open_group(&mut self) -> Result<(), RegexError> {
        let group = self.rest;
        if self.depth >= MAX_DEPTH {
            return Err(ErrorCode::TooDeep.at(self.pattern));
        }
        if !group.starts_with("(?") {
            self.groups.push(None);
            self.depth += 1;
            self.copy(1);
            return Ok(());
        }
        let name_at = if group.starts_with("(?P<") {
            Some(4)
        } else if group.starts_with("(?<") {
            Some(3)
        } else {
            None
        };
        if let Some(start) = name_at {
            let Some(end) = group.find('>') else { return Err(ErrorCode::InvalidNamedCapture.at(group)) };
            let name = &group[start..end];
            if name.is_empty() || !name.bytes().all(|b| b == b'_' || b.is_ascii_alphanumeric()) {
                return Err(ErrorCode::InvalidNamedCapture.at(&group[..=end]));
            }
            self.groups.push(Some(name.to_owned()));
            self.depth += 1;
            self.out.push('(');
            self.rest = &group[end + 1..];
            return Ok(());
        }
        let mut negative = false;
        let mut saw_flag = false;
        for (at, c) in group.char_indices().skip(2) {
            let end = at + c.len_utf8();
            match c {
                'i' | 'm' | 's' | 'U' => {
                    self.may_fold_case |= c == 'i' && !negative;
                    saw_flag = true;
                }
                '-' if !negative => {
                    negative = true;
                    saw_flag = false;
                }
                ':' | ')' if !negative || saw_flag => {
                    let flags = &group[2..at];
                    // The `regex` crates reject an empty `(?)` and repeated flags. As in Go, the last occurrence
                    // of a flag wins.
                    let is_last = |&(i, flag): &(usize, char)| !flags[i + 1..].contains(flag);
                    let unique: String = flags.char_indices().filter(is_last).map(|(_, flag)| flag).collect();
                    if c == ':' {
                        self.depth += 1;
                        let _ = write!(self.out, "(?{unique}:");
                    } else if !unique.is_empty() {
                        let _ = write!(self.out, "(?{unique})");
                    }
                    self.rest = &group[end..];
                    return Ok(());
                }
                _ => return Err(ErrorCode::InvalidPerlSyntax.at(&group[..end])),
            }
        }
        Err(ErrorCode::MissingParen.at(self.pattern))
    }

    /// Translates an escape outside a character class. Returns `true` if a repetition may follow.
    fn escape(&mut self) -> Result<bool, RegexError> {
        let rest = self.rest;
        match rest[1..].chars().next() {
            Some('A') => self.replace(2, "\\A"),
            Some('z') => self.replace(2, "\\z"),
            Some('b') => self.replace(2, "(?-u:\\b)"),
            Some('B') => self.replace(2, "(?-u:\\B)"),
            Some('Q') => {
                let body = &rest[2..];
                let (quoted, after) = match body.find("\\E") {
                    Some(end) => (&body[..end], &body[end + 2..]),
                    None => (body, ""),
                };
                for c in quoted.chars() {
                    self.literal(c);
                }
                self.rest = after;
                return Ok(!quoted.is_empty());
            }
            Some('E') => {
                // Go accepts `\E` only after `\Q`.
                return Err(ErrorCode::InvalidEscape.at("\\E"));
            }
            Some('p' | 'P') => {
                self.count_unicode_class()?;
                let (class, len, code_points) = unicode_class(rest)?;
                self.count_class_item(code_points);
                self.replace(len, &class);
            }
            Some(c) if perl_class(c).is_some() => {
                let (negative, set) = perl_class(c).unwrap_or_default();
                let text = format!("[{}{set}]", if negative { "^" } else { "" });
                self.replace(2, &text);
            }
            _ => {
                let (c, len) = escaped_char(rest)?;
                self.literal(c);
                self.rest = &rest[len..];
            }
        }
        Ok(true)
    }

    fn replace(&mut self, len: usize, replacement: &str) {
        self.out.push_str(replacement);
        self.rest = &self.rest[len..];
    }

    /// Translates a bracketed character class.
    fn class(&mut self) -> Result<(), RegexError> {
        let class = self.rest;
        let mut rest = &class[1..];
        self.out.push('[');
        if let Some(after) = rest.strip_prefix('^') {
            self.out.push('^');
            rest = after;
        }
        let mut first = true;
        while first || !rest.starts_with(']') {
            if rest.is_empty() {
                return Err(ErrorCode::MissingBracket.at(class));
            }
            first = false;
            if let Some(end) = posix_class_len(rest) {
                let name = &rest[..end];
                if !POSIX_CLASSES.contains(&name[2..end - 2].trim_start_matches('^')) {
                    return Err(ErrorCode::InvalidClassRange.at(name));
                }
                self.count_class_item(if name.starts_with("[:^") { CODE_POINTS } else { 0 });
                self.out.push_str(name);
                rest = &rest[end..];
                continue;
            }
            if rest.starts_with("\\p") || rest.starts_with("\\P") {
                self.count_unicode_class()?;
                let (text, len, code_points) = unicode_class(rest)?;
                self.count_class_item(code_points);
                self.out.push_str(&text);
                rest = &rest[len..];
                continue;
            }
            if rest.starts_with('\\')
                && let Some((negative, set)) = rest[1..].chars().next().and_then(perl_class)
            {
                self.count_class_item(if negative { CODE_POINTS } else { 0 });
                let _ = write!(self.out, "[{}{set}]", if negative { "^" } else { "" });
                rest = &rest[2..];
                continue;
            }
            let range = rest;
            let (low, len) = class_char(rest, class)?;
            rest = &rest[len..];
            let mut high = low;
            if rest.len() >= 2 && rest.starts_with('-') && !rest[1..].starts_with(']') {
                let (h, len) = class_char(&rest[1..], class)?;
                rest = &rest[1 + len..];
                high = h;
                if high < low {
                    return Err(ErrorCode::InvalidClassRange.at(&range[..range.len() - rest.len()]));
                }
            }
            self.count_class_item(high as usize - low as usize);
            write_literal(&mut self.out, low);
            if high != low {
                self.out.push('-');
                write_literal(&mut self.out, high);
            }
        }
        self.out.push(']');
        self.rest = &rest[1..];
        Ok(())
    }
}

const POSIX_CLASSES: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct", "space",
    "upper", "word", "xdigit",
];

/// Returns the length of a leading `[:name:]`. Without `:]` within 32 characters, `[` is a literal.
fn posix_class_len(text: &str) -> Option<usize> {
    let head = text.strip_prefix("[:")?;
    let scan_limit = head.char_indices().nth(32).map_or(head.len(), |(i, _)| i);
    head[..scan_limit].find(":]").map(|end| end + 4)
}

fn write_literal(out: &mut String, c: char) {
    // Escape only metacharacters: `\<`, for example, would be a start-of-word assertion.
    if regex_syntax::is_meta_character(c) {
        out.push('\\');
        out.push(c);
    } else if c.is_ascii_control() {
        let _ = write!(out, "\\x{{{:x}}}", c as u32);
    } else {
        out.push(c);
    }
}

/// Parses `{min}`, `{min,}` or `{min,max}` into `(min, max, length in bytes)`, or `None` for a literal brace.
fn parse_repeat(text: &str) -> Option<(u32, Option<u32>, usize)> {
    // Valid counts are short. Bounding the scan avoids quadratic time on patterns with many braces.
    let scan_limit = text.char_indices().nth(32).map_or(text.len(), |(i, _)| i);
    let body = &text[1..text[..scan_limit].find('}')?];
    let len = body.len() + 2;
    let number = |digits: &str| {
        let is_valid = !digits.is_empty()
            && digits.bytes().all(|b| b.is_ascii_digit())
            && (digits.len() == 1 || !digits.starts_with('0'));
        // Saturate on overflow; the count is rejected anyway.
        is_valid.then(|| digits.parse().unwrap_or(u32::MAX))
    };
    match body.split_once(',') {
        None => number(body).map(|n| (n, Some(n), len)),
        Some((min, "")) => number(min).map(|n| (n, None, len)),
        Some((min, max)) => Some((number(min)?, Some(number(max)?), len)),
    }
}

/// Returns, for the letter of a Perl class such as `\d`, whether it is negated and its ASCII members.
fn perl_class(c: char) -> Option<(bool, &'static str)> {
    Some(match c {
        'd' => (false, "0-9"),
        'D' => (true, "0-9"),
        's' => (false, r"\t\n\x0C\r "),
        'S' => (true, r"\t\n\x0C\r "),
        'w' => (false, "0-9A-Za-z_"),
        'W' => (true, "0-9A-Za-z_"),
        _ => return None,
    })
}

/// Translates `\pN`, `\p{Greek}`, `\P…` or `\p{^…}`. Also returns the number of bytes consumed, and an upper
/// bound on the code points that case folding visits.
fn unicode_class(text: &str) -> Result<(String, usize, usize), RegexError> {
    let mut negative = text.starts_with("\\P");
    let Some(c) = text[2..].chars().next() else { return Err(ErrorCode::InvalidClassRange.at(text)) };
    let (name, len) = if c == '{' {
        let Some(end) = text.find('}') else { return Err(ErrorCode::InvalidClassRange.at(text)) };
        (&text[3..end], end + 1)
    } else {
        (&text[2..2 + c.len_utf8()], 2 + c.len_utf8())
    };
    let bare = match name.strip_prefix('^') {
        Some(bare) => {
            negative = !negative;
            bare
        }
        None => name,
    };
    let class = format!("\\{}{{{bare}}}", if negative { 'P' } else { 'p' });
    let hir = regex_syntax::parse(&class).map_err(|_| ErrorCode::InvalidClassRange.at(&text[..len]))?;
    let code_points = match hir.kind() {
        HirKind::Class(Class::Unicode(set)) if !negative => set.iter().map(|range| range.len()).sum(),
        _ => CODE_POINTS,
    };
    Ok((class, len, code_points))
}

fn class_char(text: &str, class: &str) -> Result<(char, usize), RegexError> {
    match text.chars().next() {
        None => Err(ErrorCode::MissingBracket.at(class)),
        Some('\\') => escaped_char(text),
        Some(c) => Ok((c, c.len_utf8())),
    }
}

/// Parses a single-character escape. Returns the character and the length of the escape in bytes.
fn escaped_char(text: &str) -> Result<(char, usize), RegexError> {
    let mut chars = text.char_indices().skip(1);
    let Some((at, c)) = chars.next() else { return Err(ErrorCode::TrailingBackslash.at("")) };
    let len = at + c.len_utf8();
    let plain = |c: char| Ok((c, len));
    let octal = |from: usize| {
        let digits = text[from..].bytes().take(3).take_while(|b| (b'0'..=b'7').contains(b)).count();
        let value = u32::from_str_radix(&text[from..from + digits], 8).unwrap_or(0);
        (char::from_u32(value).unwrap_or('\0'), from + digits)
    };
    match c {
        '0' => Ok(octal(1)),
        // A single digit would be a backreference.
        '1'..='7' if text[len..].starts_with(|c: char| ('0'..='7').contains(&c)) => Ok(octal(1)),
        'x' => {
            let body = &text[2..];
            let (digits, total) = match body.strip_prefix('{') {
                Some(inner) => match inner.find('}') {
                    Some(end) => (&inner[..end], 2 + end + 2),
                    None => return Err(ErrorCode::InvalidEscape.at(text)),
                },
                None => match body.get(..2) {
                    Some(two) => (two, 4),
                    None => return Err(ErrorCode::InvalidEscape.at(text)),
                },
            };
            let valid = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_hexdigit());
            u32::from_str_radix(digits, 16)
                .ok()
                .filter(|_| valid)
                .and_then(char::from_u32)
                .map(|c| (c, total))
                .ok_or_else(|| ErrorCode::InvalidEscape.at(&text[..total.min(text.len())]))
        }
        'a' => plain('\x07'),
        'f' => plain('\x0c'),
        'n' => plain('\n'),
        'r' => plain('\r'),
        't' => plain('\t'),
        'v' => plain('\x0b'),
        c if c.is_ascii() && !c.is_ascii_alphanumeric() => plain(c),
        _ => Err(ErrorCode::InvalidEscape.at(&text[..len])),
    }
}
