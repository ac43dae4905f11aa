//! Finds the mistakes in `pipeline_stages` that compile, but would lose or leak lines in silence.
//!
//! This is apart from compilation, because lines that wait in a spool must pass through the stages that they were received for.

use std::cell::Cell;

use serde::de::value::Error;
use serde::de::{DeserializeOwned, Error as _, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};
use serde_json::{Map, Value as Yaml};
use skald_config::yaml::from_json;
use skald_ingestion_rules::groups_miss_the_secret;
use skald_model::label_text::is_label_name;
use skald_regex::{Mode, Regex};

use super::{capture, cri, filter, geoip, json, labels, launcher, multiline, template, timestamp, traceback};

/// Text that no expression is meant to match.
const UNLIKELY_LINE: &[u8] = b"\x01 \x02";

const GROUPS_MISS: &str = "only the groups are replaced, so the rest of a match stays; put the secret in (…), and the rest in (?:…)";

/// Parts of an expression or of its replacement that show that a `replace` stage is meant to hide something.
const SIGNS_OF_MASK: [&str; 14] = [
    "**", "xxx", "###", "redact", "mask", "hidden", "remov", "hash", "passw", "pwd", "secret", "token",
    "key", "auth",
];

/// A mistake in a stage.
#[derive(Debug, PartialEq, Eq)]
pub struct Mistake {
    /// Names the stage, the effect and the remedy.
    pub message: String,
    /// Whether the configuration must be refused. Otherwise a warning suffices, so that Promtail's files load.
    pub is_fatal: bool,
}

/// Returns the mistakes in `stages`. Skips what [`Pipeline::compile`](super::Pipeline::compile) refuses.
pub fn find_mistakes(stages: &[Yaml]) -> Vec<Mistake> {
    let mut flat = Vec::new();
    flatten(stages, &mut flat);

    let mut mistakes = Vec::new();
    for (index, stage) in flat.iter().enumerate() {
        let name = stage.name;
        let mut report = |problem: String, is_fatal| {
            mistakes.push(Mistake { message: format!("{name} stage: {problem}"), is_fatal });
        };
        for problem in stage.unknown_keys() {
            report(problem, stage.discards_or_masks());
        }
        if let Some(problem) = stage.empty_condition() {
            report(problem, true);
        }
        if stage.name == "replace" && stage.regex().as_ref().is_some_and(groups_miss_the_secret) {
            report(GROUPS_MISS.to_owned(), stage.writes_mask());
        }
        if let Some(problem) = stage.false_promise().or_else(|| stage.lost_result(&flat[index + 1..])) {
            report(problem, false);
        }
    }
    mistakes
}

struct StageText<'a> {
    name: &'a str,
    config: &'a Yaml,
}

/// Lists the stages in the order in which they run, with those that are nested in them.
fn flatten<'a>(stages: &'a [Yaml], flat: &mut Vec<StageText<'a>>) {
    for (name, config) in stages.iter().filter_map(Yaml::as_object).flatten() {
        let stage = StageText { name, config };
        let nested = match stage.name {
            "pipeline" => Some(config),
            "match" => stage.get("stages"),
            _ => None,
        };
        flat.push(stage);
        flatten(nested.and_then(Yaml::as_array).map_or(&[], Vec::as_slice), flat);
    }
}

impl<'a> StageText<'a> {
    fn unknown_keys(&self) -> Vec<String> {
        let Some(known) = known_keys(self.name) else { return vec![] };
        let keys = self.config.as_object().into_iter().flat_map(Map::keys);
        let unknown = keys.filter(|key| !known.iter().any(|known| known.eq_ignore_ascii_case(key)));
        unknown.map(|key| format!("unknown key {key}; known keys are {}", known.join(", "))).collect()
    }

    /// Returns `true` if a setting that this stage ignores could drop other lines, or leave a secret in one.
    fn discards_or_masks(&self) -> bool {
        match self.name {
            "drop" | "sampling" | "limit" | "replace" | "template" => true,
            "match" => self.text("action") == "drop",
            "json" => self.get("drop_malformed").is_some_and(|value| from_json(value) == Ok(true)),
            _ => false,
        }
    }

    /// Returns `true` if this `replace` stage is meant to hide text, rather than to reword it.
    fn writes_mask(&self) -> bool {
        let text = format!("{} {}", self.text("expression"), self.text("replace")).to_lowercase();
        SIGNS_OF_MASK.iter().any(|sign| text.contains(sign))
    }

    /// Describes a condition that lacks its value, as after the expansion of an unset variable.
    fn empty_condition(&self) -> Option<String> {
        let is_blank =
            |key: &str| self.get(key).is_some_and(|value| value.is_null() || (value == "" && key != "value"));
        match self.name {
            "drop" => {
                let keys = ["source", "expression", "value", "older_than", "longer_than"];
                if let Some(key) = keys.into_iter().find(|key| is_blank(key)) {
                    return Some(format!(
                        "{key} is empty, so other lines would be dropped; set it or remove it"
                    ));
                }

                let is_zero = |key: &&str| {
                    let text = self.text(key);
                    text.starts_with('0') && !text.contains(|c| matches!(c, '1'..='9'))
                };
                let mut conditions = keys.into_iter().filter(|key| self.get(key).is_some());
                let key = conditions.next().filter(|key| key.ends_with("_than") && is_zero(key))?;
                conditions
                    .all(|key| is_zero(&key))
                    .then(|| format!("{key} is zero, so every line would be dropped"))
            }
            "sampling" if self.get("rate").is_none() || is_blank("rate") => {
                Some("rate is missing, so every line would be dropped".to_owned())
            }
            "match"
                if self.text("action") == "drop" && filter::has_empty_condition(&self.text("selector")) =>
            {
                Some("the selector has an empty condition, so every line would be dropped".to_owned())
            }
            _ => None,
        }
    }

    /// Describes a stage that does not select or extract what it seems to.
    fn false_promise(&self) -> Option<String> {
        match self.name {
            "regex" if !self.has_named_group() => Some(
                "the expression has no named group such as (?P<name>…), so it extracts nothing".to_owned(),
            ),
            "drop" if self.get("value").is_some_and(|value| value == "") => {
                Some("value is empty, so lines that lack the source are dropped too".to_owned())
            }
            "drop"
                if self
                    .config
                    .as_object()?
                    .keys()
                    .all(|key| key == "expression" || key == "drop_counter_reason") =>
            {
                let regex = self.regex()?;
                let matches_all = regex.is_match(b"") && regex.is_match(UNLIKELY_LINE);
                matches_all.then(|| "the expression matches every line".to_owned())
            }
            "labeldrop" | "labelallow" => {
                let mut names = self.config.as_array()?.iter().filter_map(Yaml::as_str);
                let name =
                    names.find(|name| !is_label_name(name) && name.contains(['*', '+', '|', '[', ',']))?;
                Some(format!("{name} matches no label; list each name, without patterns"))
            }
            _ => None,
        }
    }

    /// Describes a change that the `later` stages never send.
    fn lost_result(&self, later: &[Self]) -> Option<String> {
        if !matches!(self.name, "replace" | "template") || self.has_named_group() {
            return None;
        }

        let source = self.text("source");
        if source.is_empty() {
            // The line is replaced by a value that was extracted before it was changed.
            let may_read_line = |stage: &&Self| {
                matches!(stage.name, "json" | "logfmt" | "regex" | "template" | "cri" | "docker" | "match")
                    || stage.name == "replace" && stage.get("source").is_some()
            };
            let next = later.iter().find(|stage| stage.name == "output" || may_read_line(stage))?;
            return (next.name == "output").then(|| {
                "a later output stage discards the changed line; move this stage after it".to_owned()
            });
        }

        let is_read = later
            .iter()
            .any(|stage| stage.name == "eventlogmessage" || stage.config.to_string().contains(&source));
        (!is_read).then(|| {
            format!("no later stage reads {source}, so the line stays as it is; add `output: {{source: {source}}}`")
        })
    }

    fn has_named_group(&self) -> bool {
        self.regex().is_some_and(|regex| regex.groups().iter().any(Option::is_some))
    }

    fn regex(&self) -> Option<Regex> {
        Regex::new(&from_json::<String>(self.get("expression")?).ok()?, Mode::Search).ok()
    }

    fn text(&self, key: &str) -> String {
        self.get(key).and_then(|value| from_json(value).ok()).unwrap_or_default()
    }

    fn get(&self, key: &str) -> Option<&'a Yaml> {
        let (_, value) = self.config.as_object()?.iter().find(|(name, _)| name.eq_ignore_ascii_case(key))?;
        Some(value)
    }
}

/// Returns the keys of a stage, or `None` if it has none, or if the user chooses them.
pub(super) fn known_keys(stage: &str) -> Option<&'static [&'static str]> {
    Some(match stage {
        "cri" => fields::<cri::CriConfig>(),
        "drop" => fields::<filter::DropConfig>(),
        "eventlogmessage" => fields::<labels::EventLogMessageConfig>(),
        "geoip" => fields::<geoip::GeoipConfig>(),
        "json" => fields::<json::JsonConfig>(),
        "launcher" => fields::<launcher::LauncherConfig>(),
        "limit" => fields::<filter::LimitConfig>(),
        "logfmt" => fields::<capture::LogfmtConfig>(),
        "match" => fields::<filter::MatchConfig>(),
        "multiline" => fields::<multiline::MultilineConfig>(),
        "output" => fields::<labels::OutputConfig>(),
        "pack" => fields::<labels::PackConfig>(),
        "regex" => &["expression", "source"],
        "replace" => fields::<capture::RegexConfig>(),
        "sampling" => fields::<filter::SamplingConfig>(),
        "template" => fields::<template::TemplateConfig>(),
        "tenant" => fields::<labels::TenantConfig>(),
        "timestamp" => fields::<timestamp::TimestampConfig>(),
        "traceback" => fields::<traceback::TracebackConfig>(),
        _ => return None,
    })
}

/// Returns the names of the fields of a struct, which it tells its deserializer.
fn fields<T: DeserializeOwned>() -> &'static [&'static str] {
    let fields = Cell::default();
    let _ = T::deserialize(FieldRecorder(&fields));
    fields.get()
}

struct FieldRecorder<'a>(&'a Cell<&'static [&'static str]>);

impl<'de> Deserializer<'de> for FieldRecorder<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("no value"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.set(fields);
        self.deserialize_any(visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(stages: &str) -> Vec<Mistake> {
        find_mistakes(&skald_config::yaml::from_str::<Vec<Yaml>>(&format!("[{stages}]")).unwrap())
    }

    #[track_caller]
    fn check(cases: &[(&str, &str)], expected_fatal: bool) {
        for (stages, expected) in cases {
            let mistakes = find(stages);
            let is_expected =
                |mistake: &Mistake| mistake.is_fatal == expected_fatal && mistake.message.contains(expected);
            assert!(mistakes.iter().any(is_expected), "{stages}: {mistakes:?}");
        }
    }

    #[test]
    fn mistakes_that_drop_or_leak_lines_are_fatal() {
        let cases = [
            ("drop: {source: level, valeu: debug}", "unknown key valeu"),
            ("match: {selector: '{a=\"b\"}', stages: [drop: {source: a, regex: b}]}", "unknown key regex"),
            ("match: {selector: '{a=\"b\"}', action: drop, expression: x}", "unknown key expression"),
            ("replace: {expression: (x), replacement: y}", "unknown key replacement"),
            ("json: {expressions: {a: }, sorce: b, drop_malformed: yes}", "unknown key sorce"),
            ("drop: {expression: ''}", "expression is empty"),
            ("drop: {source: level, value: }", "value is empty"),
            ("drop: {longer_than: 0}", "longer_than is zero"),
            ("drop: {older_than: 0s}", "older_than is zero"),
            ("sampling: {}", "rate is missing"),
            (r"replace: {expression: '(?i)(\w*password\w*)\s*[=:]\S+'}", "only the groups"),
            (r"replace: {expression: '(password|token)=\S+'}", "only the groups"),
            (r"replace: {expression: 'password=(\S)+'}", "only the groups"),
            (r"replace: {expression: '(\d{4} ){3}\d{4}', replace: '****'}", "only the groups"),
            ("match: {selector: '{a=\"b\"} |= \"\"', action: drop}", "empty condition"),
        ];
        check(&cases, true);
    }

    #[test]
    fn other_mistakes_are_warnings() {
        let cases = [
            ("timestamp: {source: t, format: Unix, zone: UTC}", "unknown key zone"),
            ("regex: {expression: '(a)'}", "no named group"),
            ("drop: {expression: 'debug|'}", "every line"),
            ("drop: {source: a, value: ''}", "lack the source"),
            (r"replace: {expression: '(WARN|WARNING) \w+', replace: warn}", "only the groups"),
            ("labeldrop: ['secret_.*']", "matches no label"),
            (
                "json: {expressions: {msg: }}, replace: {source: msg, expression: (x)}",
                "no later stage reads msg",
            ),
            ("json: {expressions: {msg: }}, replace: {expression: (x)}, output: {source: msg}", "discards"),
        ];
        check(&cases, false);
    }

    #[test]
    fn accepts_sound_stages() {
        let stages =
            "json: {expressions: {msg: }}, replace: {source: msg, Expression: (x)}, output: {source: msg},
            drop: {source: msg, value: 0}, drop: {expression: '^$'}, sampling: {rate: 0}, labels: {any: },
            match: {selector: '{a=\"b\"} |= \"c\"', action: drop, pipeline_name: d}";
        assert_eq!(find(stages), []);
    }
}
