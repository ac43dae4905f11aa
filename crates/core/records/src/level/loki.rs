//! Level detection by keyword, like Loki's, for tenants with `loki_strict`.
//!
//! The first source that is present decides, even if it holds no known level. A line without a level field
//! has the level of its first keyword, wherever that is.

use skald_model::{LabelsRef, Limits};

use super::Level;
use super::fields::label_name;
use super::names::Scale;
use super::search::{FieldFinder, MultiSearcher};

/// Level names and their abbreviations.
const KEYWORDS: [(&str, Level); 14] = [
    ("trace", Level::Trace),
    ("trc", Level::Trace),
    ("debug", Level::Debug),
    ("dbg", Level::Debug),
    ("info", Level::Info),
    ("inf", Level::Info),
    ("information", Level::Info),
    ("warn", Level::Warn),
    ("wrn", Level::Warn),
    ("warning", Level::Warn),
    ("error", Level::Error),
    ("err", Level::Error),
    ("critical", Level::Critical),
    ("fatal", Level::Fatal),
];
const MAX_KEYWORD_BYTES: usize = "information".len();

#[derive(Debug)]
pub(super) struct LokiDetector {
    /// The `log_level_fields`, normalized to valid label names.
    label_names: Vec<String>,
    fields: FieldFinder,
    /// Matches the first three letters of the keywords, in lowercase, title case or uppercase.
    keyword_prefixes: Option<MultiSearcher>,
}

impl LokiDetector {
    pub(super) fn new(limits: &Limits) -> Self {
        let names: Vec<&str> = limits.log_level_fields.iter().map(String::as_str).collect();

        let mut prefixes: Vec<String> =
            KEYWORDS.iter().flat_map(|(keyword, _)| spellings(&keyword[..3])).collect();
        prefixes.sort_unstable();
        prefixes.dedup();

        Self {
            label_names: names.iter().copied().map(label_name).collect(),
            fields: FieldFinder::new(&names, limits.log_level_from_json_max_depth),
            keyword_prefixes: MultiSearcher::new(&prefixes),
        }
    }

    /// Returns the value of the level label that comes first in `log_level_fields`.
    fn level_label<'a>(&self, labels: LabelsRef<'a>) -> Option<&'a str> {
        let ranked = labels.iter().filter_map(|(name, value)| {
            let rank = self.label_names.iter().position(|field| field == name)?;
            Some((rank, value))
        });
        ranked.min().map(|(_, value)| value)
    }

    pub(super) fn detect_in_labels(&self, labels: LabelsRef<'_>) -> Option<Level> {
        let value = self.level_label(labels)?;
        Some(parse_value(value.as_bytes()).unwrap_or(Level::Unknown))
    }

    pub(super) fn detect_in_metadata(&self, metadata: LabelsRef<'_>) -> Option<Level> {
        if let Some(level) = self.detect_in_labels(metadata) {
            return Some(level);
        }

        let Ok(number) = metadata.get("severity_number")?.parse() else { return Some(Level::Info) };
        Some(Scale::OpenTelemetry.level(number).unwrap_or(Level::Unknown))
    }

    pub(super) fn detect_in_line(&self, line: &[u8]) -> Option<Level> {
        let field = match line.trim_ascii_start() {
            object @ [b'{', ..] => self.fields.json_fields(object).next(),
            _ => self.fields.logfmt_fields(line).next(),
        };
        field.and_then(|field| parse_value(field.scalar())).or_else(|| self.first_keyword(line))
    }

    fn first_keyword(&self, line: &[u8]) -> Option<Level> {
        let mut from = 0;
        loop {
            let start = self.keyword_prefixes.as_ref()?.find(line, from)?.start();
            let (before, rest) = line.split_at(start);
            if !before.last().copied().is_some_and(is_word_byte) {
                let len = rest.iter().take(MAX_KEYWORD_BYTES + 1).take_while(|&&b| is_word_byte(b)).count();
                if let Some(level) = parse_value(&rest[..len]) {
                    return Some(level);
                }
            }
            from = start + 1;
        }
    }
}

/// Returns a lowercase word as it is, in title case and in uppercase.
fn spellings(word: &str) -> [String; 3] {
    let (initial, rest) = word.split_at(1);
    [word.to_owned(), initial.to_ascii_uppercase() + rest, word.to_ascii_uppercase()]
}

#[inline]
fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

fn parse_value(value: &[u8]) -> Option<Level> {
    KEYWORDS.iter().find(|(name, _)| value.eq_ignore_ascii_case(name.as_bytes())).map(|(_, level)| *level)
}
