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
        let spelling = |keyword: &str, uppercase_bits: u8| {
            let letter =
                |(i, c): (usize, char)| if uppercase_bits >> i & 1 == 1 { c.to_ascii_uppercase() } else { c };
            keyword.char_indices().take(3).map(letter).collect()
        };
        let mut prefixes: Vec<String> =
            KEYWORDS.iter().flat_map(|(keyword, _)| [0, 1, 7].map(|bits| spelling(keyword, bits))).collect();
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
        let rank = |name: &str| self.label_names.iter().position(|field| field == name);
        labels.iter().filter_map(|(name, value)| Some((rank(name)?, value))).min().map(|(_, value)| value)
    }

    pub(super) fn detect_in_labels(&self, labels: LabelsRef<'_>) -> Option<Level> {
        Some(parse_value(self.level_label(labels)?.as_bytes()).unwrap_or(Level::Unknown))
    }

    pub(super) fn detect_in_metadata(&self, metadata: LabelsRef<'_>) -> Option<Level> {
        self.detect_in_labels(metadata).or_else(|| {
            let Ok(number) = metadata.get("severity_number")?.parse() else { return Some(Level::Info) };
            Some(Scale::OpenTelemetry.level(number).unwrap_or(Level::Unknown))
        })
    }

    pub(super) fn detect_in_line(&self, line: &[u8]) -> Option<Level> {
        let field = match line.trim_ascii_start() {
            object @ [b'{', ..] => self.fields.json_fields(object).next(),
            _ => self.fields.logfmt_fields(line).next(),
        };
        field.and_then(|field| parse_value(field.scalar())).or_else(|| self.first_keyword(line))
    }

    fn first_keyword(&self, line: &[u8]) -> Option<Level> {
        let is_word_byte = |b: &u8| b.is_ascii_alphanumeric() || *b == b'_';
        let mut from = 0;
        loop {
            let start = self.keyword_prefixes.as_ref()?.find(line, from)?.start();
            let (before, rest) = line.split_at(start);
            if !before.last().is_some_and(is_word_byte) {
                // One more than the longest keyword.
                let len = rest.iter().take(12).take_while(|b| is_word_byte(b)).count();
                if let Some(level) = parse_value(&rest[..len]) {
                    return Some(level);
                }
            }
            from = start + 1;
        }
    }
}

fn parse_value(value: &[u8]) -> Option<Level> {
    KEYWORDS.iter().find(|(name, _)| value.eq_ignore_ascii_case(name.as_bytes())).map(|(_, level)| *level)
}
