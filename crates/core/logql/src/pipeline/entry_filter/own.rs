//! Conditions on an entry's *own field*: the value that the entry has for a name, as opposed to text that only resembles
//! one, such as a parameter in a URL.
//!
//! `field("path=/a")` finds every mention, because a search should rather show a line too many. For the same reason, an
//! exclusion tests only the own field. The first of these that exists decides:
//!
//! 1. A label or structured metadata that satisfies the condition.
//! 2. The member of a JSON line.
//! 3. Structured metadata. Stream labels do not rule the line out, because agents use names such as `path` for the file.
//! 4. The pairs in the text with the best [`Place`], all of which must satisfy the condition.
//!
//! The fields of an access log have [reserved names](super::record), so they are none of these.

use skald_model::line_fields::is_same_name;
use skald_records::access::Request;
use skald_records::text_fields::value_after_name;

use super::{Entry, Field, ends_with_word};

/// What precedes a name to restrict a condition to the entry's own field.
pub const OWN_PREFIX: &str = "__own.";

/// The names of the fields that hold a program's own text.
const MESSAGE_NAMES: [&[u8]; 4] = [b"msg", b"message", b"log", b"event"];

/// The names under which programs log what a client has sent.
const CLIENT_NAMES: [&[u8]; 13] = [
    b"args",
    b"arguments",
    b"body",
    b"cookies",
    b"data",
    b"form",
    b"headers",
    b"input",
    b"parameters",
    b"params",
    b"payload",
    b"query",
    b"variables",
];

/// Where a pair is in a line, from the most reliable place on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Plain,
    /// At the end of a longer name, as `status` is in `http.status`.
    Qualified,
    /// Within a quoted message.
    Quoted,
}

/// Tracks what surrounds a position that moves through a line.
#[derive(Default)]
struct Scanner {
    position: usize,
    is_escaped: bool,
    is_in_quotes: bool,
    /// Where the last quote is.
    quote: usize,
    /// Whether the current item of a list has a slash.
    is_in_path: bool,
    /// Whether the current word has a question mark.
    is_in_query: bool,
    /// How many of the open braces are, or lie in, a value with one of the [`CLIENT_NAMES`].
    client_depth: usize,
}

impl Field {
    /// Returns `true` if the entry's own field satisfies the condition. That implies that `field()` finds the entry.
    pub(super) fn accepts_own(&self, entry: &Entry<'_>) -> bool {
        if self.is_in_labels(entry) {
            return true;
        }
        if !self.is_in_line(entry) {
            return false;
        }
        if let Some(is_accepted) = self.accepts_member(entry.line, &self.name) {
            return is_accepted;
        }
        let is_metadata = entry.metadata.iter_bytes().any(|(name, _)| is_same_name(name, &self.name));
        !is_metadata && self.accepts_best_pairs(entry)
    }

    fn accepts_best_pairs(&self, entry: &Entry<'_>) -> bool {
        let line = entry.lowercase_line;
        let request = Request::parse(entry.line);
        let mut scanner = Scanner::default();
        let mut best_place = None;
        let mut are_accepted = false;

        for name in self.name_candidates(line) {
            if !is_same_name(&line[name.clone()], &self.name) || ends_with_word(&line[..name.start]) {
                continue;
            }
            let Some(value) = value_after_name(&self.values(entry)[name.end..]) else { continue };
            scanner.advance(line, name.start);
            let Some(place) = scanner.place(&line[..name.start], &line[name.end..]) else { continue };
            if request.as_ref().is_some_and(|request| is_from_client(request, &entry.line[name.start], place))
            {
                continue;
            }

            if best_place.is_none_or(|best| place < best) {
                best_place = Some(place);
                are_accepted = true;
            }
            if best_place == Some(place) && !self.accepts_start(value) {
                are_accepted = false;
            }
        }
        are_accepted
    }
}

/// Returns `true` if a client may have written the pair that starts at `byte` into the line of its `request`.
fn is_from_client(request: &Request<'_>, byte: &u8, place: Place) -> bool {
    place == Place::Quoted
        || request.fields().any(|(_, value)| value.as_ptr_range().contains(&&raw const *byte))
}

/// Returns `true` if the string that follows `text` is a message. The value of another field, such as a user agent, may be a client's.
fn precedes_message(text: &[u8]) -> bool {
    let Some(name) =
        text.strip_suffix(b"=").or_else(|| text.trim_ascii_end().strip_suffix(b":")?.strip_suffix(b"\""))
    else {
        return true;
    };
    MESSAGE_NAMES.iter().any(|message| name.strip_suffix(*message).is_some_and(|rest| !ends_with_word(rest)))
}

/// Returns `true` if the brace or the dot that follows `text` opens what a client has sent.
fn precedes_client_data(text: &[u8]) -> bool {
    let name_end = text.iter().rposition(|byte| !b" :='\"\\".contains(byte)).map_or(0, |last| last + 1);
    let is_whole = |rest: &[u8]| !rest.last().is_some_and(u8::is_ascii_alphanumeric);
    CLIENT_NAMES.iter().any(|name| text[..name_end].strip_suffix(*name).is_some_and(is_whole))
}

impl Scanner {
    fn advance(&mut self, line: &[u8], position: usize) {
        for (index, byte) in (self.position..).zip(&line[self.position..position]) {
            match byte {
                b'/' => self.is_in_path = true,
                b'?' => self.is_in_query = true,
                b'{' if self.is_in_quotes => {}
                b'{' if self.client_depth > 0 || precedes_client_data(&line[..index]) => {
                    self.client_depth += 1;
                }
                b'}' if !self.is_in_quotes => self.client_depth = self.client_depth.saturating_sub(1),
                b',' | b'|' => self.is_in_path = false,
                b'"' | b' ' | b'\t' | b'\n' => {
                    self.is_in_path = false;
                    self.is_in_query = false;
                }
                _ => {}
            }
            if *byte == b'"' && !self.is_escaped {
                self.is_in_quotes = !self.is_in_quotes;
                self.quote = index;
            }
            self.is_escaped = *byte == b'\\' && !self.is_escaped;
        }
        self.position = position;
    }

    /// Returns the place of the name between `before` and `after`, or `None` if it is a part of a URL, of a value, of a
    /// client's data or of another name.
    fn place(&self, before: &[u8], after: &[u8]) -> Option<Place> {
        if self.is_in_path || self.is_in_query || self.client_depth > 0 {
            return None;
        }

        // The quotes of a JSON key enclose only the name.
        let is_quoted = self.is_in_quotes && !after.starts_with(b"\"");
        match before {
            [.., b'&' | b'=' | b'%' | b'#'] => None,
            [.., previous, b'-'] if previous.is_ascii_alphanumeric() => None,
            _ if is_quoted => precedes_message(&before[..self.quote]).then_some(Place::Quoted),
            [parent @ .., b'.'] => (!precedes_client_data(parent)).then_some(Place::Qualified),
            _ => Some(Place::Plain),
        }
    }
}
