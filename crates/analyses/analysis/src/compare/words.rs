//! The words of a line: what remains without its numbers, IDs, paths, URLs, dates and punctuation.

/// Only this many words of a line are read.
const MAX_WORDS: usize = 1024;
const LEVEL_WORDS: &[&str] = &["debug", "info", "warn", "warning", "error"];
/// Words that report a failure in any program. So do names that end in `Error` or `Exception`.
const FAILURE_WORDS: &[&str] = &[
    "abort",
    "aborted",
    "cannot",
    "corrupt",
    "corrupted",
    "crash",
    "crashed",
    "deadlock",
    "denied",
    "error",
    "errors",
    "exception",
    "fail",
    "failed",
    "failing",
    "fails",
    "failure",
    "failures",
    "fatal",
    "fault",
    "inf",
    "invalid",
    "killed",
    "missing",
    "nan",
    "oom",
    "panic",
    "panicked",
    "refused",
    "segfault",
    "timeout",
    "traceback",
    "unable",
    "unavailable",
    "unreachable",
    "wrong",
];
const DATE_WORDS: &[&str] = &[
    "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec", "Mon", "Tue", "Wed",
    "Thu", "Fri", "Sat", "Sun", "AM", "PM",
];
/// Scripts from this code point on do not separate words by spaces, so each of their letters counts as a word.
pub(crate) const FIRST_IDEOGRAPH: char = '\u{2e80}';

/// The words of a line.
#[derive(Debug, Default)]
pub(super) struct Words<'a> {
    pub(super) words: Vec<Word<'a>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Word<'a> {
    pub(super) text: &'a str,
    /// Whether it reports a failure. A field name, as in `timeout=10`, does not.
    is_failure: bool,
}

impl<'a> Words<'a> {
    pub(super) fn new(line: &'a str) -> Self {
        let mut result = Self::default();
        let mut position = 0;

        while result.words.len() < MAX_WORDS
            && let Some(c) = line[position..].chars().next()
        {
            let rest = &line[position..];
            let mut length = c.len_utf8();
            if let Some(after) = skald_model::ansi::skip_sequence(rest.as_bytes()) {
                length = rest.len() - after.len();
            } else if let Some(token_length) = token_length(c, rest) {
                length = token_length;
                result.push_token(&rest[..length], &rest[length..]);
            }
            position += length;
        }
        result
    }

    /// Adds the words of `token`, unless it is a value. `after` is the rest of the line.
    fn push_token(&mut self, token: &'a str, after: &str) {
        // A trailing backslash escapes a quote.
        let token = token.trim_end_matches('\\').trim_matches(['.', '_', '-']);
        let is_value = token.contains(|c: char| c.is_numeric() || matches!(c, '/' | '\\' | '@'));
        if is_value || token.is_empty() || DATE_WORDS.contains(&token) {
            return;
        }

        let parts = token.split(['.', '_']).filter(|part| !part.is_empty()).take(MAX_WORDS);
        self.words.extend(parts.map(|text| Word { text, is_failure: false }));

        let is_field_name = after.starts_with('=') || after.starts_with("\":") || after.starts_with("':");
        if let Some(last) = self.words.last_mut() {
            last.is_failure = !is_field_name && is_failure_word(last.text);
        }
    }

    pub(super) fn has_failure(&self) -> bool {
        self.words.iter().any(|word| word.is_failure)
    }

    /// Returns the words after the level, if the line starts with one.
    pub(super) fn message(&self) -> &[Word<'a>] {
        match self.words.split_first() {
            Some((first, rest)) if is_one_of(first.text, LEVEL_WORDS) => rest,
            _ => &self.words,
        }
    }
}

/// Returns the length of the token or ideograph at the start of `text`, whose first character is `first`.
#[inline]
fn token_length(first: char, text: &str) -> Option<usize> {
    if is_token_char(first) {
        Some(text.find(|c| !is_token_char(c)).unwrap_or(text.len()))
    } else if first.is_alphabetic() {
        Some(first.len_utf8())
    } else {
        None
    }
}

fn is_token_char(c: char) -> bool {
    (c.is_alphanumeric() && c < FIRST_IDEOGRAPH) || matches!(c, '.' | '_' | '-' | '/' | '\\' | '@')
}

fn is_failure_word(text: &str) -> bool {
    let last = text.rsplit('-').next().unwrap_or(text);
    is_one_of(last, FAILURE_WORDS) || last.ends_with("Error") || last.ends_with("Exception")
}

fn is_one_of(text: &str, words: &[&str]) -> bool {
    words.iter().any(|word| word.eq_ignore_ascii_case(text))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Prints failure words with `!`.
    fn show(line: &str) -> String {
        let mark = |w: &Word<'_>| if w.is_failure { "!" } else { "" };
        Words::new(line).words.iter().map(|w| format!("{}{}", w.text, mark(w))).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn drops_values_and_marks_failures() {
        assert_eq!(
            show("Dec  5 12:00:01 \x1b[1;31mloading\x1b[m /data/a.bin v1.2 for a@b.org."),
            "loading for"
        );
        assert_eq!(
            show("builtins.KeyError: no key 'some name' timeout=5"),
            "builtins KeyError! no key some name timeout"
        );
        assert_eq!(show(r#"{"error": null, "event": "shard_missing"}"#), "error null event shard missing!");
        assert_eq!(show("第3步 loss=NaN ██▌"), "第 步 loss NaN!");
    }

    proptest! {
        #[test]
        fn words_are_parts_of_the_line(line in "(\\PC|[ \t'\"._:-]|\x1b\\[){0,40}") {
            prop_assert!(Words::new(&line).words.iter().all(|w| !w.text.is_empty() && line.contains(w.text)));
        }
    }
}
