//! The term `pattern("…")`. A *slot* is a placeholder with a name, such as `<user:_>`, and becomes a field.

use std::sync::LazyLock;

use regex::Regex;
use skald_logql::syntax::quote;
use skald_model::{Error, Result};
use skald_patterns::Pattern;

pub(super) static TERM: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r#"pattern\(("(?:[^"\\]|\\.)*")\)"#).expect("the expression is valid"));
static PLACEHOLDER: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"<(?:([A-Za-z][A-Za-z0-9_]*):)?([#_*]|\.\.\.)>").expect("the expression is valid")
});

#[derive(Clone, Debug, PartialEq)]
pub(super) struct PatternTerm {
    /// The pattern with its names.
    pub(super) text: String,
    pattern: Pattern,
    /// The name of each placeholder, or empty.
    pub(super) names: Vec<String>,
}

impl PatternTerm {
    /// Parses the term with which `text` starts, if it does, and advances past it.
    pub(super) fn take(text: &mut &str) -> Result<Option<Self>> {
        let Some(term) = TERM.captures(text).filter(|term| text.starts_with(&term[0])) else {
            return Ok(None);
        };
        let Some(mut quoted) = super::parse_log_query(&format!("{{a={}}}", &term[1])) else {
            return Ok(None);
        };
        *text = &text[term[0].len()..];

        let text = quoted.selector.matchers.remove(0).value.into_string();
        let pattern = Pattern::parse(&PLACEHOLDER.replace_all(&text, "<$2>"))
            .map_err(|e| Error::invalid(e.to_string()))?;
        let placeholders = PLACEHOLDER.captures_iter(&text);
        let names =
            placeholders.map(|found| found.get(1).map_or("", |name| name.as_str()).to_owned()).collect();
        Ok(Some(Self { text, pattern, names }))
    }

    pub(super) fn operand(&self) -> String {
        format!("pattern({})", quote(&self.pattern.to_string()))
    }

    /// Returns the stage that extracts the slots, if there are any.
    pub(super) fn parser(&self) -> Option<String> {
        let has_slots = self.names.iter().any(|name| !name.is_empty());
        has_slots.then(|| format!("| regexp {}", quote(&self.pattern.to_capturing_regex(&self.names))))
    }
}
