//! Regular expressions in Go's RE2 syntax, as used by LogQL, on the `regex-automata` engine.
//!
//! `\d`, `\w`, `\s` and `\b` are ASCII-only, and `(?i)` uses Unicode case folding. Error messages match Go's
//! `regexp` package.

mod budget;
mod cancellable;
mod error;
mod recent;
mod translate;
mod wildcard;

use std::sync::Arc;

pub use budget::RegexBudget;
use cancellable::CancellableSearch;
pub use error::RegexError;
use memchr::memmem::Finder;
use regex_automata::util::captures::Captures;
use regex_automata::{Span, meta};
pub use wildcard::{Match, Wildcard, WildcardRegex, WildcardSearcher};

/// The size of an engine's fixed parts, which its own estimate omits.
const ENGINE_OVERHEAD_BYTES: usize = 8 << 10;

/// A compiled regular expression over bytes. Clones are cheap and share their search caches.
#[derive(Clone, Debug)]
pub struct Regex {
    pattern: Arc<str>,
    translated: Arc<str>,
    groups: Arc<[Option<String>]>,
    engine: Arc<meta::Regex>,
    /// A literal that every match contains. The engine does not use one for anchored expressions such as `.*api.*`.
    prefilter: Option<Arc<Finder<'static>>>,
    /// Used for long haystacks if the expression is so large that a search could take minutes.
    cancellable: Option<Arc<CancellableSearch>>,
}

/// How an expression is matched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    /// For label matchers: must match the entire value, and `.` matches a newline.
    Anchored,
    /// For line filters: may match anywhere, and `.` does not match a newline.
    Search,
}

impl Regex {
    /// Compiles a standalone `pattern`. Queries use [`RegexBudget::compile`] instead.
    ///
    /// # Errors
    /// Fails with Go's error message if the pattern is invalid or too large.
    pub fn new(pattern: &str, mode: Mode) -> Result<Self, RegexError> {
        RegexBudget::standalone().compile(pattern, mode)
    }

    /// Estimates the memory of the compiled expression in bytes, without its search caches.
    pub fn memory_bytes(&self) -> usize {
        ENGINE_OVERHEAD_BYTES + self.pattern.len() + self.translated.len() + self.engine.memory_usage()
    }

    /// Returns the original pattern.
    pub fn pattern(&self) -> &str {
        &self.pattern
    }

    /// Returns the pattern in `regex-syntax` syntax, including anchors, for literal extraction. It must be
    /// parsed with UTF-8 mode disabled.
    pub fn translated(&self) -> &str {
        &self.translated
    }

    /// Returns the capture group names, starting with group 1. Names may repeat.
    pub fn groups(&self) -> &[Option<String>] {
        &self.groups
    }

    /// Returns `true` if the expression matches `haystack`. A potentially slow search aborts and returns
    /// `false` when the [current token](skald_cancellation::Cancellation::current) is cancelled.
    pub fn is_match(&self, haystack: &[u8]) -> bool {
        if self.prefilter.as_ref().is_some_and(|literal| literal.find(haystack).is_none()) {
            return false;
        }
        match &self.cancellable {
            Some(search) if haystack.len() > cancellable::SHORT_HAYSTACK_BYTES => search.is_match(haystack),
            _ => self.engine.is_match(haystack),
        }
    }

    /// Returns `true` if a capture search over `text` will finish within about a second. With a large
    /// expression and a long haystack it could take minutes, and it cannot be cancelled.
    pub fn can_capture_quickly(&self, text: &[u8]) -> bool {
        match &self.cancellable {
            Some(search) if text.len() > cancellable::SHORT_HAYSTACK_BYTES => {
                search.can_capture_quickly(text)
            }
            _ => true,
        }
    }

    /// Returns `true` if the expression uses the cancellable search for long haystacks.
    #[cfg(test)]
    pub fn is_large(&self) -> bool {
        self.cancellable.is_some()
    }

    /// Returns the engine, for captures and iteration.
    pub fn engine(&self) -> &meta::Regex {
        &self.engine
    }

    /// Appends `template` to `out`, like Go's `Regexp.Expand`. Replaces `$1`, `${1}`, `$name` and `${name}`
    /// with the captured text, and `$$` with `$`.
    pub fn expand(&self, template: &str, haystack: &[u8], captures: &Captures, out: &mut Vec<u8>) {
        let mut rest = template;
        while let Some(at) = rest.find('$') {
            out.extend_from_slice(&rest.as_bytes()[..at]);
            rest = &rest[at + 1..];

            if let Some(after) = rest.strip_prefix('$') {
                out.push(b'$');
                rest = after;
            } else if let Some(name) = take_group_name(&mut rest) {
                if let Some(span) = self.find_capture(name, captures) {
                    out.extend_from_slice(&haystack[span.range()]);
                }
            } else {
                out.push(b'$');
            }
        }
        out.extend_from_slice(rest.as_bytes());
    }

    /// Returns the span of the group with this index or name. If the name repeats, the first that matched wins.
    fn find_capture(&self, name: &str, captures: &Captures) -> Option<Span> {
        if is_decimal(name) {
            return captures.get_group(name.parse().ok()?);
        }
        self.groups
            .iter()
            .enumerate()
            .filter(|(_, group)| group.as_deref() == Some(name))
            .find_map(|(index, _)| captures.get_group(index + 1))
    }
}

/// Removes a leading `name` or `{name}` from `rest`, and returns the name.
fn take_group_name<'t>(rest: &mut &'t str) -> Option<&'t str> {
    let body = rest.trim_prefix('{');
    let (name, after) = body.split_at(name_len(body));
    if name.is_empty() {
        return None;
    }
    *rest = if rest.starts_with('{') { after.strip_prefix('}')? } else { after };
    Some(name)
}

/// Returns `true` if `text` is a decimal number without a sign or leading zeros.
fn is_decimal(text: &str) -> bool {
    let has_leading_zero = text.len() > 1 && text.starts_with('0');
    !text.is_empty() && !has_leading_zero && text.bytes().all(|b| b.is_ascii_digit())
}

fn name_len(text: &str) -> usize {
    text.find(|c: char| !(c.is_alphanumeric() || c == '_')).unwrap_or(text.len())
}

impl PartialEq for Regex {
    fn eq(&self, other: &Self) -> bool {
        self.pattern == other.pattern
    }
}

impl Eq for Regex {}

impl std::hash::Hash for Regex {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.pattern.hash(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(pattern: &str, text: &str, matches: bool) {
        let r = Regex::new(pattern, Mode::Search).unwrap();
        assert_eq!(r.is_match(text.as_bytes()), matches, "{pattern} on {text:?} as {}", r.translated());
    }

    #[test]
    fn follows_re2_semantics() {
        check(r"^\d$", "٣", false);
        check(r"^\w$", "é", false);
        check(r"\bé", "aé", true);
        check(r"(?i)k", "\u{212a}", true);
        check(r"a{,2}", "a{,2}", true);
        check(r"x{", "x{", true);
        check(r"\Qa.b\E+", "a.bb", true);
        check(r"\Qa.b\E", "axb", false);
        check(r"[a&&b]", "&", true);
        check(r"[[a]", "[", true);
        check(r"[]a]", "]", true);
        check(r"[\d-]", "-", true);
        check(r"^[a-c-e]$", "-", true);
        check(r"[[:^alpha:]]", "1", true);
        check(r"[^\D]", "5", true);
        check(r"\<[<>]", "a<>b", true);
        check(r"\pN", "٣", true);
        check(r"\p{^N}", "5", false);
        check(r"a.b", "a\nb", false);
        check(r"(?s)a.b", "a\nb", true);
        check(r"a\z", "a", true);
        check(r"\012", "\n", true);
        check("a b # c", "a b # c", true);
        let r = Regex::new("(?P<1a>x)(?P<1a>y)(z)", Mode::Search).unwrap();
        assert_eq!(r.groups(), [Some("1a".to_owned()), Some("1a".to_owned()), None]);
        assert!(Regex::new("new.line", Mode::Anchored).unwrap().is_match(b"new\nline"));
        assert!(!Regex::new("a|b", Mode::Anchored).unwrap().is_match(b"ab"));
    }

    #[test]
    fn errors_match_go() {
        for (pattern, text) in [
            ("(", "missing closing ): `(`"),
            ("a)", "unexpected ): `a)`"),
            ("[z", "missing closing ]: `[z`"),
            ("a{2,1}", "invalid repeat count: `{2,1}`"),
            ("a{1001}", "invalid repeat count: `{1001}`"),
            (r"\d(?!b)", "invalid or unsupported Perl syntax: `(?!`"),
            ("(?P<a-b>x)", "invalid named capture: `(?P<a-b>`"),
            ("*a", "missing argument to repetition operator: `*`"),
            ("a**", "invalid nested repetition operator: `**`"),
            (r"\y", "invalid escape sequence: `\\y`"),
            (r"\1", "invalid escape sequence: `\\1`"),
            ("a\\", "trailing backslash at end of expression: ``"),
            ("[z-a]", "invalid character class range: `z-a`"),
            (r"\p{Foo}", "invalid character class range: `\\p{Foo}`"),
        ] {
            let got = Regex::new(pattern, Mode::Search).unwrap_err().to_string();
            assert_eq!(got, format!("error parsing regexp: {text}"), "{pattern}");
        }
    }

    #[test]
    fn expands_templates() {
        let r = Regex::new(r"(?P<num>\d)(x)?", Mode::Search).unwrap();
        let mut captures = r.engine().create_captures();
        r.engine().captures("a5", &mut captures);
        let mut out = vec![];
        r.expand("$1-${num}-$2-$nosuch-$$-$ 1", b"a5", &captures, &mut out);
        assert_eq!(out, b"5-5---$-$ 1");
    }
}
