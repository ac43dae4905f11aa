//! Splits a shape into tokens, and decides from syntax alone how likely each one is to be a variable.
//!
//! In a shape, [markers](crate::pattern) stand for masked values (`MASK`), omitted text (`CUT`) and wildcards
//! (`WORD` and `ANY`). Each token gets a [`Role`]:
//!
//! ```text
//! upload  failed   user  alice  /tmp/x
//! Word    Outcome  Word  Name   Value
//! ```
//!
//! Some roles depend on the whole line. If it has a message field such as `msg="…"`, that message identifies the line,
//! and other fields matter little. Without one, the field names identify it. The tokenizer therefore first assigns each
//! token a [`Draft`], and resolves the drafts at the end.

use std::ops::Range;

use crate::pattern::{ANY, is_blank, is_marker};
use crate::shape::{CUT, MASK};
use crate::vocabulary::{Meaning, contains_outcome, is_participle, is_significant, meaning};

/// The depth to which quotes within quotes are recognized.
const MAX_QUOTE_DEPTH: usize = 3;
const MAX_THREAD_NAME_BYTES: usize = 128;
/// In a truncated shape, only this many keywords before the cut count. Whether later ones are present depends on
/// where the cut happens to fall.
const MAX_KEYWORDS_BEFORE_CUT: usize = 24;
/// Shorter words of hex letters, such as `face`, are not taken for IDs.
const MIN_HEX_ID_BYTES: usize = 6;
/// In a script without blanks, more characters than this are a phrase rather than a name.
const MAX_NAME_CHARACTERS: usize = 3;

/// A word or a value. The text between tokens is punctuation and blanks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Token {
    start: u16,
    end: u16,
    pub(crate) role: Role,
}

/// The role of a token. From `Name` on, tokens are keywords: they tell patterns apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    /// A masked value, a path, a quoted name, or the value of a field.
    Value,
    /// The name of a field in a line that has a message field.
    Key,
    /// A word after a noun such as `user`. It needs fewer alternatives than a `Word` to count as a variable.
    Name,
    /// A word that is a variable if a few others occur in its place.
    Word,
    /// A word that is a variable only if very many others occur in its place, such as a verb.
    Strong,
    /// An outcome or a level, which is never a variable.
    Outcome,
}

impl Role {
    pub(crate) fn is_keyword(self) -> bool {
        self >= Role::Name
    }
}

/// A role that may depend on the rest of the line.
#[derive(Clone, Copy)]
enum Draft {
    Final(Role),
    /// The role depends on whether the line has a message field.
    ByMessage {
        with: Role,
        without: Role,
    },
    /// A name with dots or hyphens. It is a value if the line has ordinary words, and a `Word` otherwise.
    Compound,
}

/// A string or value in a shape.
struct Literal {
    /// The text without quotes.
    content: Range<usize>,
    /// The offset after any closing quote.
    end: usize,
}

struct Tokenizer<'a> {
    shape: &'a str,
    drafts: Vec<(Range<usize>, Draft)>,
    has_message: bool,
}

impl Token {
    pub(crate) fn range(self) -> Range<usize> {
        self.start.into()..self.end.into()
    }
}

/// Returns the tokens of `shape` in order. They are not empty, and no two keywords are adjacent.
pub(crate) fn tokenize(shape: &str) -> Vec<Token> {
    // The capacity assumes about four bytes per token.
    let mut tokenizer = Tokenizer { shape, drafts: Vec::with_capacity(shape.len() / 4), has_message: false };
    tokenizer.scan_text(0..shape.len(), 0);
    tokenizer.finish()
}

impl Tokenizer<'_> {
    /// Decides the roles that depend on the whole line.
    fn finish(self) -> Vec<Token> {
        let has_words =
            self.drafts.iter().any(|(_, draft)| matches!(draft, Draft::Final(Role::Word | Role::Strong)));
        // Without a cut the offset is 0, so that no token precedes it.
        let cut = memchr::memchr2(CUT, ANY, self.shape.as_bytes()).unwrap_or(0);

        let mut tokens = Vec::with_capacity(self.drafts.len());
        let mut keywords = 0;
        for (range, draft) in self.drafts {
            let mut role = match draft {
                Draft::Final(role) => role,
                Draft::ByMessage { with, .. } if self.has_message => with,
                Draft::ByMessage { without, .. } => without,
                Draft::Compound if has_words => Role::Value,
                Draft::Compound => Role::Word,
            };

            if role.is_keyword() {
                keywords += 1;
            }
            if keywords > MAX_KEYWORDS_BEFORE_CUT && range.start < cut {
                role = Role::Value;
            }
            tokens.push(Token { start: range.start as u16, end: range.end as u16, role });
        }
        tokens
    }

    /// Tokenizes free text, which may contain fields in the syntax of logfmt, JSON or Python. `depth` is the number of
    /// strings and field values that enclose the text.
    fn scan_text(&mut self, Range { mut start, end }: Range<usize>, depth: usize) {
        let bytes = &self.shape.as_bytes()[..end];
        while let Some(character) = self.shape[start..end].chars().next() {
            start = if depth < MAX_QUOTE_DEPTH
                && let Some(string) = quoted(bytes, start)
            {
                self.scan_string_or_field(string, start..end, depth)
            } else if is_word(character) || is_marker(character) {
                self.scan_word_or_field(start..end, depth)
            } else if character == '['
                && let Some(name) = self.thread_name(start, end)
            {
                self.push_value(name.clone(), Meaning::Other);
                name.end
            } else {
                start + character.len_utf8()
            };
        }
    }

    /// Tokenizes the `string` at the start of `rest`, and its value if it is a key. Returns the next offset.
    fn scan_string_or_field(&mut self, string: Literal, rest: Range<usize>, depth: usize) -> usize {
        let bytes = &self.shape.as_bytes()[..rest.end];
        let before = &bytes[..rest.start];
        if bytes.get(string.end) == Some(&b':') && is_json_key(before) {
            let blanks = bytes[string.end + 1..].iter().take_while(|byte| **byte == b' ').count();
            return self.scan_field(string.content, string.end + 1 + blanks..rest.end, depth);
        }

        let text = &bytes[string.content.clone()];
        let is_phrase = text.iter().copied().any(is_blank);
        // A user agent starts like `Mozilla/5.0 (`, whose first word is masked, or follows an access log's quoted
        // referrer.
        let is_user_agent = text.starts_with(&[MASK, b' ', b'(']) || before.ends_with(b"\" ");
        if is_phrase && !is_user_agent {
            self.scan_text(string.content, depth + 1);
        } else {
            self.push_value(string.content, Meaning::Other);
        }
        string.end
    }

    /// Tokenizes the word at the start of `rest`, and its value if it is a key. Returns the next offset.
    fn scan_word_or_field(&mut self, rest: Range<usize>, depth: usize) -> usize {
        let text = &self.shape[rest.clone()];
        let length = word_length(text);
        let end = rest.start + length;
        if text[length..].starts_with('=') && !text.starts_with(is_marker) {
            return self.scan_field(rest.start..end, end + 1..rest.end, depth);
        }

        self.push_word(rest.start..end);
        end
    }

    /// Tokenizes the field `key`, whose value is at the start of `rest`. Returns the offset at which to go on.
    fn scan_field(&mut self, key: Range<usize>, rest: Range<usize>, depth: usize) -> usize {
        let name = &self.shape[key.clone()];
        let kind = meaning(name.trim_start_matches(['@', '_']));
        let role = if name.contains(is_marker) { Role::Value } else { Role::Strong };
        self.push(key, Draft::ByMessage { with: Role::Key, without: role });

        let bytes = &self.shape.as_bytes()[..rest.end];
        let Literal { content: value, end } =
            quoted(bytes, rest.start).unwrap_or_else(|| unquoted(bytes, rest.start));
        // The value of a field such as `msg` or `error` is free text.
        if matches!(kind, Meaning::MessageKey | Meaning::Outcome) && depth < MAX_QUOTE_DEPTH {
            self.has_message |= kind == Meaning::MessageKey && !value.is_empty();
            let first = self.drafts.len();
            self.scan_text(value, depth + 1);
            // A message of a single word identifies the line, so that word is unlikely to be a variable.
            if let [(_, draft @ (Draft::Compound | Draft::Final(Role::Word)))] = &mut self.drafts[first..] {
                *draft = Draft::Final(Role::Strong);
            }
        } else {
            self.push_value(value, kind);
        }
        end
    }

    /// Adds a quoted name or the value of a field. `key` is the meaning of the field's name, or `Other` if there
    /// is none.
    fn push_value(&mut self, range: Range<usize>, key: Meaning) {
        let text = &self.shape[range.clone()];
        let is_name = text.chars().all(|c| is_word(c) && c != '/');

        let draft = match meaning(text) {
            // As in `healthy=false`.
            Meaning::Boolean if key == Meaning::State => Draft::Final(Role::Outcome),
            Meaning::Boolean => Draft::ByMessage { with: Role::Value, without: Role::Outcome },
            _ if is_name && is_significant(text.trim_start_matches('-')) => Draft::Final(Role::Outcome),
            // A NaN within a printed structure, such as `tensor([nan])`, signals a failure.
            _ if text.ends_with([')', ']']) && text.contains("nan") && contains_outcome(text) => {
                Draft::Final(Role::Outcome)
            }
            // As in `status=pending`.
            _ if is_name && key == Meaning::DetailKey && is_participle(text) => Draft::Final(Role::Strong),
            _ if is_name && key == Meaning::DetailKey => {
                Draft::ByMessage { with: Role::Value, without: Role::Strong }
            }
            _ => Draft::Final(Role::Value),
        };
        self.push(range, draft);
    }

    /// Adds a word of free text, without leading and trailing dots and hyphens.
    fn push_word(&mut self, range: Range<usize>) {
        let untrimmed = self.shape[range.clone()].trim_end_matches(['.', '-']);
        let word = untrimmed.trim_start_matches(['.', '-']);
        let end = range.start + untrimmed.len();
        let range = end - word.len()..end;
        self.push(range.clone(), self.classify_word(range));
    }

    fn classify_word(&self, range: Range<usize>) -> Draft {
        let word = &self.shape[range.clone()];
        let before = &self.shape.as_bytes()[..range.start];
        let after = &self.shape.as_bytes()[range.end..];
        let is_hex = word.bytes().all(|byte| byte.is_ascii_hexdigit());
        // An octet of a MAC address, as in `ab:cd`.
        let is_in_address = word.len() == 2 && (before.ends_with(b":") || after.starts_with(b":"));

        let role = match meaning(word) {
            Meaning::Outcome | Meaning::Level | Meaning::State | Meaning::Boolean => Role::Outcome,
            Meaning::Particle => Role::Strong,
            Meaning::Unit if before.ends_with(&[MASK, b' ']) => Role::Value,
            // The word contains a marker, or is a path or an email address.
            _ if word.bytes().any(|byte| matches!(byte, MASK..=ANY | b'/' | b'\\' | b'@')) => Role::Value,
            _ if is_hex && (word.len() >= MIN_HEX_ID_BYTES || is_in_address) => Role::Value,
            _ if contains_outcome(word) => Role::Outcome,
            _ if word.contains(['.', '-']) && !after.starts_with(b"(") => return Draft::Compound,
            _ if is_participle(word) || is_uppercase(word) || is_phrase_without_blanks(word) => Role::Strong,
            _ => match [self.previous_word(2), self.previous_word(1)].map(meaning) {
                // A phrase such as `for user` reliably precedes a name, whereas `user` alone only suggests one.
                [Meaning::Particle, Meaning::Named] => Role::Value,
                [_, Meaning::Named] => Role::Name,
                _ => Role::Word,
            },
        };
        Draft::Final(role)
    }

    /// Returns the text of the token that is `distance` tokens back, if there is one.
    fn previous_word(&self, distance: usize) -> &str {
        self.drafts.iter().nth_back(distance - 1).map_or("", |(range, _)| &self.shape[range.clone()])
    }

    /// If the name of a thread or logger is in brackets at `start`, between a level and a message, returns its
    /// range.
    fn thread_name(&self, start: usize, end: usize) -> Option<Range<usize>> {
        let level = self.previous_word(1);
        let is_level = meaning(level) == Meaning::Level || matches!(level, "ERROR" | "FATAL");
        if !is_level || !self.shape[..start].trim_end().ends_with(level) {
            return None;
        }

        let searched = &self.shape.as_bytes()[..end.min(start + MAX_THREAD_NAME_BYTES)];
        let after = unquoted(searched, start).end;
        if after == end {
            return None;
        }
        let name = self.shape.get(start + 1..after)?.strip_suffix(']')?;
        Some(start + 1..start + 1 + name.len())
    }

    fn push(&mut self, range: Range<usize>, draft: Draft) {
        if !range.is_empty() {
            self.drafts.push((range, draft));
        }
    }
}

fn is_uppercase(word: &str) -> bool {
    word.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_')
}

fn is_phrase_without_blanks(word: &str) -> bool {
    // Chinese, Japanese and Thai take three or four bytes per character, the first of which is at least 0xe0.
    word.bytes().filter(|byte| *byte >= 0xe0).count() > MAX_NAME_CHARACTERS
}

fn is_word(character: char) -> bool {
    match character {
        // Box drawing, progress bars, and the punctuation of Chinese and Japanese.
        '\u{2500}'..='\u{259f}' | '\u{3000}'..='\u{303f}' | '\u{ff00}'..='\u{ff20}' => false,
        'a'..='z' | 'A'..='Z' | '_' | '-' | '.' | '/' | '@' | '$' | '\u{80}'.. => true,
        _ => false,
    }
}

/// Returns the length of the word, marker, path or URL at the start of `text`.
fn word_length(text: &str) -> usize {
    let length =
        if text.starts_with(is_marker) { 1 } else { text.find(|c| !is_word(c)).unwrap_or(text.len()) };
    let (word, rest) = text.split_at(length);
    // The word continues as in `http://`, `C:\` or `search?q=`.
    let is_url = matches!(rest.as_bytes(), [b':', b'/' | b'\\', ..] | [b'?', b'a'..=b'z' | MASK, ..]);
    if !is_url && !word.starts_with('/') {
        return length;
    }

    let url_end = rest.find(|c| !is_url_part(c)).unwrap_or(rest.len());
    length + rest[..url_end].trim_end_matches([':', '\\']).len()
}

#[inline]
fn is_url_part(character: char) -> bool {
    is_word(character) || character == char::from(MASK) || "?&=%:+~\\".contains(character)
}

/// Returns the quoted string at `start`, if there is one.
fn quoted(text: &[u8], start: usize) -> Option<Literal> {
    let delimiter = match text[start..] {
        // An escaped quote never ends a string, so searching from each one would take quadratic time.
        _ if text[..start].ends_with(b"\\") => return None,
        [b'\\', b'"', ..] => &text[start..start + 2],
        // A quote after a letter is taken for an apostrophe.
        [b'"' | b'\'' | b'`', ..] if !text[..start].last().is_some_and(u8::is_ascii_alphabetic) => {
            &text[start..=start]
        }
        _ => return None,
    };

    let content = start + delimiter.len();
    let mut end = content;
    while !text.get(end..)?.starts_with(delimiter) {
        if text.get(end) == Some(&CUT) {
            return Some(Literal { content: content..end, end });
        }
        end += if text.get(end) == Some(&b'\\') { 2 } else { 1 };
    }
    Some(Literal { content: content..end, end: end + delimiter.len() })
}

/// Returns `true` if a quoted string and a colon after `before` are a key, not a part of a sentence.
fn is_json_key(before: &[u8]) -> bool {
    matches!(before.trim_ascii_end().last(), None | Some(b'{' | b',' | &ANY))
}

/// Returns the unquoted value at `start`, which ends at a delimiter outside of brackets. For a JSON object the result
/// is empty, so that the caller goes on to tokenize the object's fields.
fn unquoted(text: &[u8], start: usize) -> Literal {
    let mut depth = 0;
    let mut end = start;
    for byte in &text[start..] {
        match byte {
            b'[' | b'(' => depth += 1,
            b']' | b')' if depth == 0 => break,
            b']' | b')' => depth -= 1,
            _ if depth == 0 && (is_blank(*byte) || b",;{}\"\r".contains(byte)) => break,
            _ => {}
        }
        end += 1;
    }
    Literal { content: start..end, end }
}
