//! Decides which part of a match a `mask` rule replaces.
//!
//! In `user=(\w+)`, the parentheses select the secret. In `(\d{4} ){3}\d{4}`, `(\+1)?\d{10}` and `(pin|tan)=\d+`, they
//! only group, and replacing what they capture would leave the secret. Such a match is replaced whole.

use std::ops::Range;

use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind};
use skald_regex::Regex;

/// After this many matches of a rule, the rest of a text is masked as a whole. That bounds how much a line grows.
const MAX_MATCHES: usize = 1000;
/// A class with this many letters and digits is the cases of one letter.
const MAX_FIXED_CHARS: usize = 4;
const CREDENTIAL_WORDS: [&str; 5] = ["passw", "pwd", "secret", "token", "key"];

#[derive(Debug)]
pub(crate) struct RegexMask {
    regex: Regex,
    /// The groups that select. If none of them takes part in a match, all of it is masked.
    selecting: Vec<usize>,
}

impl RegexMask {
    pub(crate) fn new(regex: Regex) -> Self {
        Self {
            selecting: parse(&regex).and_then(|hir| selecting_groups(&hir, &hir)).unwrap_or_default(),
            regex,
        }
    }

    /// Reports the parts of `text` to mask. Skips empty ones.
    pub(crate) fn find(&self, text: &[u8], mut report: impl FnMut(Range<usize>)) {
        if !self.regex.is_match(text) {
            return;
        }

        let mut reported = 0;
        for captures in self.regex.engine().captures_iter(text) {
            let is_selective = self.selecting.iter().any(|group| captures.get_group(*group).is_some());
            let groups = if is_selective { 1..captures.group_len() } else { 0..1 };
            for span in groups.filter_map(|group| captures.get_group(group)).filter(|span| !span.is_empty()) {
                reported += 1;
                if reported > MAX_MATCHES {
                    return report(span.start..text.len());
                }
                report(span.range());
            }
        }
    }
}

/// Returns `true` if `regex` has groups, but replacing them would leave most of what varies in a match.
pub fn groups_miss_the_secret(regex: &Regex) -> bool {
    parse(regex).filter(|hir| hir.properties().explicit_captures_len() > 0).is_some_and(|hir| {
        selecting_groups(&hir, &hir).is_none_or(|groups| groups.is_empty() && varies_outside_groups(&hir))
    })
}

fn parse(regex: &Regex) -> Option<Hir> {
    ParserBuilder::new().utf8(false).build().parse(regex.translated()).ok()
}

/// Returns the outermost groups of `hir`, a part of `whole`, that select. Returns `None` if one repeats, because only its
/// last repetition is captured.
fn selecting_groups(hir: &Hir, whole: &Hir) -> Option<Vec<usize>> {
    match hir.kind() {
        _ if hir.properties().explicit_captures_len() == 0 => Some(Vec::new()),
        HirKind::Capture(group) if is_fixed(&group.sub) => Some(Vec::new()),
        HirKind::Capture(group)
            if matches!(group.sub.kind(), HirKind::Alternation(_)) && varies_outside_groups(whole) =>
        {
            Some(Vec::new())
        }
        HirKind::Capture(group) => Some(vec![group.index as usize]),
        HirKind::Repetition(optional) if optional.max == Some(1) => {
            selecting_groups(&optional.sub, whole).map(|_| Vec::new())
        }
        HirKind::Repetition(_) => None,
        HirKind::Concat(parts) if selects_only_a_name(parts) => Some(Vec::new()),
        kind => Some(
            kind.subs().iter().map(|sub| selecting_groups(sub, whole)).collect::<Option<Vec<_>>>()?.concat(),
        ),
    }
}

/// Returns `true` for a sequence such as `(\w*password\w*)=\S+`, whose last group is a credential's name, and not its value.
fn selects_only_a_name(parts: &[Hir]) -> bool {
    let Some(last) = parts.iter().rposition(|part| part.properties().explicit_captures_len() > 0) else {
        return false;
    };
    let rest = &parts[last + 1..];
    let separates = |part: &Hir| fixed_letters(part).contains(['=', ':']);
    spells_credential(&parts[last])
        && rest.iter().skip_while(|part| !separates(part)).any(varies_outside_groups)
}

/// Returns `true` if the fixed letters of `hir` have one of the [`CREDENTIAL_WORDS`].
fn spells_credential(hir: &Hir) -> bool {
    let letters = fixed_letters(hir).to_lowercase();
    CREDENTIAL_WORDS.iter().any(|word| letters.contains(word))
}

fn fixed_letters(hir: &Hir) -> String {
    match hir.kind() {
        HirKind::Literal(literal) => String::from_utf8_lossy(&literal.0).into_owned(),
        // Without regard to case, each letter is a class.
        HirKind::Class(Class::Unicode(class)) if is_fixed(hir) => {
            class.iter().take(1).map(|range| range.start()).collect()
        }
        kind => kind.subs().iter().map(fixed_letters).collect(),
    }
}

fn varies_outside_groups(hir: &Hir) -> bool {
    match hir.kind() {
        HirKind::Capture(_) => false,
        HirKind::Class(_) => !is_fixed(hir),
        kind => kind.subs().iter().any(varies_outside_groups),
    }
}

/// Returns `true` if `hir` spells out what it matches, as `api[_-]?key|token` does, or matches only separators.
fn is_fixed(hir: &Hir) -> bool {
    match hir.kind() {
        HirKind::Class(Class::Unicode(class)) => {
            let chars = class.iter().flat_map(|range| range.start()..=range.end());
            chars.filter(|c| c.is_alphanumeric()).nth(MAX_FIXED_CHARS).is_none()
        }
        HirKind::Class(Class::Bytes(class)) => {
            let bytes = class.iter().flat_map(|range| range.start()..=range.end());
            bytes.filter(u8::is_ascii_alphanumeric).count() <= MAX_FIXED_CHARS
        }
        kind => kind.subs().iter().all(is_fixed),
    }
}

#[cfg(test)]
mod tests {
    use skald_regex::Mode;

    use super::*;
    use crate::{MASK, spans};

    #[test]
    fn masks_the_whole_match_unless_a_group_selects() {
        for (pattern, text, expected) in [
            (r"\b(\d{4}[ -]?){3}\d{4}\b", "paid 4111 2222 3333 4444.", "paid @."),
            (r"(?:(\d{4}) )+(\d{4})", "4111 2222 3333", "@"),
            (r"(\+\d )?\d{10}", "+1 5551234567, 5551234567", "@, @"),
            (r"(?i)(pin|api[_-]?key)=\d+", "PIN=1234", "@"),
            (r"\d{3}(\s|-)\d{4}", "555-1234", "@"),
            (r"(4\d{3}|5[1-5]\d{2}) \d{4}", "4111 2222", "@"),
            (r"pin=('.*'|\d+)", "pin=12", "pin=@"),
            (r"pin=(\d+)|\d{6}", "pin=1 123456", "pin=@ @"),
            (r"card=((\d{4} ?){2})", "card=4111 2222", "card=@"),
            (r"user=(\S*)(:\d+)?", "user=ada user=", "user=@ user="),
            (r#""pin": (\d+)"#, r#"{"pin": 12}"#, r#"{"pin": "@"}"#),
        ] {
            let mut found = Vec::new();
            RegexMask::new(Regex::new(pattern, Mode::Search).unwrap())
                .find(text.as_bytes(), |span| found.push(span));
            let masked = String::from_utf8(spans::replace(text.as_bytes(), &mut found)).unwrap();
            assert_eq!(masked, expected.replace('@', MASK), "{pattern}");
        }
    }
}
