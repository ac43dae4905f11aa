//! *Known failures*: what a message means, and what to do about it. A site's file has the form of the built-in one, and comes first.
//!
//! ```
//! use skald_diagnosis::{Evidence, KnownFailures, Line, RetryVerdict};
//!
//! let site = KnownFailures::parse("- {name: license, pattern: no free seat, verdict: retry, example: there is no free seat}")?;
//! let mut evidence = Evidence::from_lines(vec![Line { text: "solver: no free seat".to_owned(), ..Line::default() }]);
//! evidence.site = site.into();
//! assert_eq!(evidence.diagnose(0).to_run(&evidence).next.verdict, Some(RetryVerdict::Retry));
//! # Ok::<(), skald_model::Error>(())
//! ```

use std::fmt;
use std::sync::LazyLock;

use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};
use skald_config::yaml::{self, Node};
use skald_model::{Error, LabelsRef, Result};
use skald_records::pattern::Pattern;

use crate::reading::line::Line;
use crate::reading::normalize;

const MAX_ENTRIES: usize = 500;
const MAX_REGEX_BYTES: usize = 1 << 20;
const MAX_ADVICE_BYTES: usize = 500;

static BUILT_IN: LazyLock<KnownFailures> = LazyLock::new(|| {
    KnownFailures::compile(include_str!("known_failures.yaml")).expect("the built-in file is valid")
});
/// Quoted names and directories, whose words say nothing about the category of an error.
static NAME: Pattern = Pattern::new(r"'[^' ]*'|\B/[^ ]*/");

/// The entries of one file.
#[derive(Debug, Default)]
pub struct KnownFailures(Vec<(Regex, KnownFailure)>);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KnownFailure {
    pub(crate) name: String,
    pattern: Patterns,
    example: String,
    #[serde(default)]
    pub(crate) role: Role,
    pub(crate) category: Option<Category>,
    /// Whether the message only suggests its category.
    #[serde(default)]
    pub(crate) guess: bool,
    #[serde(default)]
    pub(crate) verdict: RetryVerdict,
    #[serde(default)]
    pub(crate) advice: String,
    #[serde(default)]
    pub(crate) link: String,
}

#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "a regular expression, or a list of them")]
enum Patterns {
    One(String),
    Any(Vec<String>),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Role {
    #[default]
    Cause,
    Consequence,
    Harmless,
}

/// The kind of the cause of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Category {
    /// The memory of a GPU, a host or a container.
    OutOfMemory,
    /// A GPU or a node.
    Hardware,
    /// A connection or a collective.
    Network,
    /// The program, its arguments or its environment.
    Code,
    /// Missing or invalid input, or a full disk.
    Data,
    /// The scheduler's limit.
    TimeLimit,
    /// The scheduler took the resources back.
    Preempted,
    /// The logs do not tell.
    Unknown,
}

/// Whether it is worth running a job again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RetryVerdict {
    /// The fault is likely to pass.
    Retry,
    /// The fault is that of a node.
    RetryElsewhere,
    /// The same job would fail again.
    FixFirst,
    /// The logs do not tell.
    #[default]
    Unknown,
}

/// Returns the built-in entry for `message`.
pub(crate) fn built_in(message: &str) -> Option<&'static KnownFailure> {
    let general = BUILT_IN.find(&NAME.replace_all(message, "'"))?;
    // A name can tell more within the category, such as that a missing file is a temporary one.
    Some(BUILT_IN.find(message).filter(|specific| specific.category == general.category).unwrap_or(general))
}

pub(crate) fn category(message: &str) -> Category {
    built_in(message).and_then(|known| known.category).unwrap_or(Category::Unknown)
}

impl KnownFailures {
    /// Reads a YAML list, and tests the example of each entry.
    ///
    /// # Errors
    /// Names the first entry that is invalid, or that its example does not lead to.
    pub fn parse(text: &str) -> Result<Self> {
        let file = Self::compile(text)?;
        for (_, entry) in &file.0 {
            let lines = [Line::default().with_entry(entry.example.as_bytes(), LabelsRef::EMPTY)];
            let rows: Vec<_> = normalize::rows(&lines).into_iter().map(|row| row.text).collect();
            let problem = match rows.iter().find_map(|row| file.find(row)) {
                Some(found) if std::ptr::eq(found, entry) => continue,
                Some(earlier) => format!("its example matches the entry {:?} instead", earlier.name),
                None => format!(
                    "its pattern does not match its example, which without prefixes is {:?}",
                    rows.join("\n")
                ),
            };
            return Err(Error::invalid(format!("entry {:?}: {problem}", entry.name)));
        }
        Ok(file)
    }

    fn compile(text: &str) -> Result<Self> {
        let file = yaml::parse_first(text, yaml::Options::default())
            .map_err(|error| Error::invalid(error.to_string()))?;
        if !serde_json::Value::deserialize(&file)
            .is_ok_and(|file| file.as_array().is_some_and(|entries| entries.len() <= MAX_ENTRIES))
        {
            return Err(Error::invalid(format!("expected a list of at most {MAX_ENTRIES} entries, or `[]`")));
        }

        let mut entries = Vec::new();
        for node in file.items() {
            let name = node.get("name").and_then(Node::as_str).unwrap_or_default();
            let invalid = |cause| Error::invalid(format!("entry {name:?} in line {}: {cause}", node.line()));
            let entry = KnownFailure::deserialize(node).map_err(|error| invalid(error.to_string()))?;
            entries.push((entry.compile().map_err(|error| invalid(error.message))?, entry));
        }
        Ok(Self(entries))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn find(&self, text: &str) -> Option<&KnownFailure> {
        self.0.iter().find(|(regex, _)| regex.is_match(text.as_bytes())).map(|(_, entry)| entry)
    }

    /// Returns the entry that calls one of the rows of `text` a cause, and that row.
    pub(crate) fn find_cause<'t>(&self, text: &'t str) -> Option<(&KnownFailure, &'t str)> {
        // The statements in a traceback may quote any message.
        let mut rows = text.lines().enumerate().filter(|(index, row)| *index == 0 || !row.starts_with("  "));
        rows.find_map(|(_, row)| Some((self.find(row).filter(|entry| entry.role == Role::Cause)?, row)))
    }
}

impl KnownFailure {
    fn compile(&self) -> Result<Regex> {
        if self.advice.len().max(self.link.len()) > MAX_ADVICE_BYTES {
            return Err(Error::invalid(format!("advice and link may have {MAX_ADVICE_BYTES} bytes each")));
        }
        if !self.link.is_empty()
            && !["https://", "http://"].iter().any(|scheme| self.link.starts_with(scheme))
        {
            return Err(Error::invalid("link must begin with https:// or http://"));
        }

        let pattern = match &self.pattern {
            Patterns::One(pattern) => pattern.clone(),
            Patterns::Any(patterns) => format!("(?:{})", patterns.join(")|(?:")),
        };
        let regex = RegexBuilder::new(&pattern)
            .unicode(!pattern.is_ascii())
            .size_limit(MAX_REGEX_BYTES)
            .build()
            .map_err(|error| Error::invalid(error.to_string()))?;
        if regex.is_match(b"") { Err(Error::invalid("its pattern matches every line")) } else { Ok(regex) }
    }
}

impl Category {
    /// Returns `true` for failures that no other process or earlier error can have caused.
    pub(crate) fn is_local(self) -> bool {
        matches!(self, Self::OutOfMemory | Self::Hardware)
    }
}

impl fmt::Display for Category {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for RetryVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_built_in_example_leads_to_its_entry() {
        for (_, entry) in &BUILT_IN.0 {
            assert_eq!(built_in(&entry.example).map(|found| &found.name), Some(&entry.name));
        }
    }

    #[test]
    fn a_bad_entry_is_named() {
        for fields in [
            "pattern: '('",
            "pattern: b",
            "pattern: 'a|'",
            "pattern: a, verdict: again",
            "pattern: a, link: 'javascript:x'",
            "patern: a",
        ] {
            let error = KnownFailures::parse(&format!("- {{name: mine, example: a, {fields}}}")).unwrap_err();
            assert!(error.message.starts_with("entry \"mine\""), "{error}");
        }
        assert!(KnownFailures::parse("").is_err() && KnownFailures::parse("[]").is_ok());
    }
}
