//! Splits a shape into tokens, and decides from syntax alone how likely each one is to be a variable.

use std::ops::Range;

use crate::pattern::{ANY, is_blank, is_marker};
use crate::shape::{CUT, MASK};
use crate::vocabulary::{Meaning, contains_outcome, is_participle, is_significant, meaning};

/// The depth to which quotes within quotes are recognized.
const MAX_QUOTE_DEPTH: usize = 3;
const MAX_THREAD_NAME_BYTES: usize = 128;
/// The number of keywords that count before a cut. Later ones depend on where the cut happens to fall.
const MAX_KEYWORDS_BEFORE_CUT: usize = 24;

/// A word or a value. The text between tokens is punctuation and blanks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Token {
    start: u16,
    end: u16,
    pub(crate) role: Role,
}

/// The role of a token. From `Name` on, tokens are *keywords*: they tell patterns apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    /// A masked value, a path, a quoted name, or the value of a field.
    Value,
    /// The name of a field beside a message.
    Key,
    /// A word after a noun such as `user`, which takes fewer others than a `Word` to be a variable.
    Name,
    /// A word that is a variable if a few others occur in its place.
    Word,
    /// A word that is a variable only if very many others occur in its place, such as a verb.
    Strong,
    /// An outcome or a level, which is never a variable.
    Outcome,
}

/// A role that may depend on the rest of the line.
#[derive(Clone, Copy)]
enum Draft {
    Final(Role),
    /// The first role if the line has a message field, and the second otherwise.
    ByMessage(Role, Role),
    /// A name with dots or hyphens: a value, unless the line says nothing else.
    Compound,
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
    let mut tokenizer = Tokenizer { shape, drafts: Vec::with_capacity(shape.len() / 4), has_message: false };
    tokenizer.text(0..shape.len(), 0);
    let Tokenizer { drafts, has_message, .. } = tokenizer;
    let words = drafts.iter().filter(|(_, draft)| matches!(draft, Draft::Final(Role::Word | Role::Strong)));
    let compound_role = if words.count() == 0 { Role::Word } else { Role::Value };
    let cut = memchr::memchr2(CUT, ANY, shape.as_bytes()).unwrap_or(0);
    let mut keywords = 0;
    let finish = |(range, draft): &(Range<usize>, Draft)| {
        let mut role = match *draft {
            Draft::Final(role) => role,
            Draft::ByMessage(role, _) if has_message => role,
            Draft::ByMessage(_, role) => role,
            Draft::Compound => compound_role,
        };
        keywords += usize::from(role >= Role::Name);
        if keywords > MAX_KEYWORDS_BEFORE_CUT && range.start < cut {
            role = Role::Value;
        }
        Token { start: range.start as u16, end: range.end as u16, role }
    };
    drafts.iter().map(finish).collect()
}

impl Tokenizer<'_> {
    /// Tokenizes free text, which may contain fields in the syntax of logfmt, JSON or Python.
    fn text(&mut self, Range { mut start, end }: Range<usize>, depth: usize) {
        let bytes = &self.shape.as_bytes()[..end];
        while let Some(character) = self.shape[start..end].chars().next() {
            start = if let Some((content, after)) = quoted(bytes, start).filter(|_| depth < MAX_QUOTE_DEPTH) {
                let text = &self.shape[content.clone()];
                let is_phrase = text.bytes().any(is_blank);
                if bytes.get(after) == Some(&b':') && is_json_key(&bytes[..start]) {
                    let blanks = bytes[after + 1..].iter().take_while(|byte| **byte == b' ').count();
                    self.field(content, after + 1 + blanks..end, depth)
                } else {
                    // In access logs, the user agent follows the quoted referrer.
                    let is_user_agent = text.starts_with("\x01 (") || bytes[..start].ends_with(b"\" ");
                    if is_phrase && !is_user_agent {
                        self.text(content, depth + 1);
                    } else {
                        self.value(content, Meaning::Other);
                    }
                    after
                }
            } else if is_word(character) || is_marker(character) {
                let word = start..start + word_length(&self.shape[start..end]);
                if bytes.get(word.end) == Some(&b'=') && !is_marker(character) {
                    self.field(word.clone(), word.end + 1..end, depth)
                } else {
                    self.word(word.clone());
                    word.end
                }
            } else if character == '['
                && let Some(name) = self.thread_name(start, end)
            {
                self.value(name.clone(), Meaning::Other);
                name.end
            } else {
                start + character.len_utf8()
            };
        }
    }

    /// Tokenizes the field `key`, whose value is at the start of `rest`. Returns the offset at which to go on.
    fn field(&mut self, key: Range<usize>, rest: Range<usize>, depth: usize) -> usize {
        let name = &self.shape[key.clone()];
        let kind = meaning(name.trim_start_matches(['@', '_']));
        let role = if name.contains(is_marker) { Role::Value } else { Role::Strong };
        self.push(key, Draft::ByMessage(Role::Key, role));
        let bytes = &self.shape.as_bytes()[..rest.end];
        let (value, after) = quoted(bytes, rest.start).unwrap_or_else(|| {
            let end = rest.start + unquoted_length(&bytes[rest.start..]);
            (rest.start..end, end)
        });
        if matches!(kind, Meaning::MessageKey | Meaning::Outcome) && depth < MAX_QUOTE_DEPTH {
            self.has_message |= kind == Meaning::MessageKey && !value.is_empty();
            let first = self.drafts.len();
            self.text(value.clone(), depth + 1);
            if let [(_, draft @ (Draft::Compound | Draft::Final(Role::Word)))] = &mut self.drafts[first..] {
                *draft = Draft::Final(Role::Strong);
            }
        } else {
            self.value(value, kind);
        }
        after
    }

    /// Adds a quoted name, or the value of a field whose key means `key`.
    fn value(&mut self, range: Range<usize>, key: Meaning) {
        let text = &self.shape[range.clone()];
        let is_name = text.chars().all(|c| is_word(c) && c != '/');
        let draft = match meaning(text) {
            Meaning::Boolean if key == Meaning::State => Draft::Final(Role::Outcome),
            Meaning::Boolean => Draft::ByMessage(Role::Value, Role::Outcome),
            _ if is_name && is_significant(text.trim_start_matches('-')) => Draft::Final(Role::Outcome),
            // As in `tensor([nan])`.
            _ if text.ends_with([')', ']']) && text.contains("nan") && contains_outcome(text) => {
                Draft::Final(Role::Outcome)
            }
            _ if is_name && key == Meaning::DetailKey && is_participle(text) => Draft::Final(Role::Strong),
            _ if is_name && key == Meaning::DetailKey => Draft::ByMessage(Role::Value, Role::Strong),
            _ => Draft::Final(Role::Value),
        };
        self.push(range, draft);
    }

    /// Adds a word of free text.
    fn word(&mut self, range: Range<usize>) {
        let untrimmed = self.shape[range.clone()].trim_end_matches(['.', '-']);
        let word = untrimmed.trim_start_matches(['.', '-']);
        let end = range.start + untrimmed.len();
        let range = end - word.len()..end;
        let before = &self.shape.as_bytes()[..range.start];
        let after = &self.shape.as_bytes()[end..];
        let is_hex = word.bytes().all(|byte| byte.is_ascii_hexdigit());
        let is_in_address = word.len() == 2 && (before.ends_with(b":") || after.starts_with(b":"));
        let role = match meaning(word) {
            Meaning::Outcome | Meaning::Level | Meaning::State | Meaning::Boolean => Role::Outcome,
            Meaning::Particle => Role::Strong,
            Meaning::Unit if before.ends_with(&[MASK, b' ']) => Role::Value,
            _ if word.bytes().any(|byte| matches!(byte, MASK..=ANY | b'/' | b'\\' | b'@')) => Role::Value,
            _ if is_hex && (word.len() >= 6 || is_in_address) => Role::Value,
            _ if contains_outcome(word) => Role::Outcome,
            _ if word.contains(['.', '-']) && !after.starts_with(b"(") => {
                return self.push(range, Draft::Compound);
            }
            _ if is_participle(word)
                || word.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_') =>
            {
                Role::Strong
            }
            // More characters than a name has, in a script without blanks.
            _ if word.bytes().filter(|byte| *byte >= 0xe0).count() > 3 => Role::Strong,
            _ => match [self.previous_word(2), self.previous_word(1)].map(meaning) {
                [Meaning::Particle, Meaning::Named] => Role::Value,
                [_, Meaning::Named] => Role::Name,
                _ => Role::Word,
            },
        };
        self.push(range, Draft::Final(role));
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
        let after =
            start + unquoted_length(&self.shape.as_bytes()[start..end.min(start + MAX_THREAD_NAME_BYTES)]);
        let name = self.shape.get(start + 1..after)?.strip_suffix(']').filter(|_| after < end)?;
        Some(start + 1..start + 1 + name.len())
    }

    fn push(&mut self, range: Range<usize>, draft: Draft) {
        if !range.is_empty() {
            self.drafts.push((range, draft));
        }
    }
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
    let is_url = matches!(rest.as_bytes(), [b':', b'/' | b'\\', ..] | [b'?', b'a'..=b'z' | MASK, ..]);
    if !is_url && !word.starts_with('/') {
        return length;
    }
    let is_part = |c| is_word(c) || c == char::from(MASK) || "?&=%:+~\\".contains(c);
    length + rest[..rest.find(|c| !is_part(c)).unwrap_or(rest.len())].trim_end_matches([':', '\\']).len()
}

/// If a quoted string starts at `start`, returns the range of its content and the offset after it.
fn quoted(text: &[u8], start: usize) -> Option<(Range<usize>, usize)> {
    let delimiter = match text[start..] {
        // An escaped quote never ends a string, so searching from each one would take quadratic time.
        _ if text[..start].ends_with(b"\\") => return None,
        [b'\\', b'"', ..] => &text[start..start + 2],
        [b'"' | b'\'' | b'`', ..] if !text[..start].last().is_some_and(u8::is_ascii_alphabetic) => {
            &text[start..=start]
        }
        _ => return None,
    };
    let content = start + delimiter.len();
    let mut end = content;
    while !text.get(end..)?.starts_with(delimiter) {
        if text.get(end) == Some(&CUT) {
            return Some((content..end, end));
        }
        end += if text.get(end) == Some(&b'\\') { 2 } else { 1 };
    }
    Some((content..end, end + delimiter.len()))
}

/// Returns `true` if a quoted string and a colon after `before` are a key, not a part of a sentence.
fn is_json_key(before: &[u8]) -> bool {
    matches!(before.trim_ascii_end().last(), None | Some(b'{' | b',' | &ANY))
}

/// Returns the length of the unquoted value at the start of `text`. An object has none: its fields follow.
fn unquoted_length(text: &[u8]) -> usize {
    let mut depth = 0;
    let is_end = |byte: &u8| match byte {
        b'[' | b'(' => {
            depth += 1;
            false
        }
        b']' | b')' => {
            depth -= 1;
            depth < 0
        }
        _ => depth == 0 && (is_blank(*byte) || b",;{}\"\r".contains(byte)),
    };
    text.iter().position(is_end).unwrap_or(text.len())
}
