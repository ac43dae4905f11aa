//! The `regex`, `replace` and `logfmt` stages.
//!
//! They parse the line, or one value of the entry's extracted map, and store their results in that map for
//! later stages.

use std::collections::BTreeMap;

use regex_automata::util::captures::Captures;
use rustc_hash::FxHashSet;
use serde::Deserialize;
use serde_json::Value as Yaml;
use skald_regex::{Mode, Regex};

use super::entry::{Entry, NameId, NameInterner, Span, Value, ValueRef};
use super::json::repair_surrogates;
use super::stage::{Context, Flow, Stage, parse_config};
use super::template::StageTemplate;

#[derive(Default, Deserialize)]
#[serde(default)]
struct RegexConfig {
    expression: String,
    source: Option<String>,
    replace: String,
}

impl RegexConfig {
    fn parse(value: Yaml, names: &NameInterner) -> Result<(Self, Regex, Option<NameId>), String> {
        let config: RegexConfig = parse_config(value)?;
        if config.expression.is_empty() {
            return Err("expression is required".into());
        }
        if config.source.as_deref() == Some("") {
            return Err("empty source".into());
        }
        let regex = Regex::new(&config.expression, Mode::Search)
            .map_err(|e| format!("could not compile regular expression: {e}"))?;
        let source = config.source.as_ref().map(|name| names.intern(name));
        Ok((config, regex, source))
    }
}

/// Returns a stage's input: the extracted value `source` if one is configured, otherwise the line.
fn input_span(entry: &mut Entry<'_>, source: Option<NameId>) -> Option<Span> {
    source.map_or(Some(entry.line_span()), |source| entry.value_span(source))
}

/// The `regex` stage: stores named capture groups in the extracted map.
pub(super) struct RegexStage {
    regex: Regex,
    source: Option<NameId>,
    /// The index and name of each capture group that some stage reads.
    groups: Vec<(usize, NameId)>,
    captures: Captures,
    /// Caches the last input and whether it matched. Sources such as the file name repeat for many lines.
    last_match: Option<(Vec<u8>, bool)>,
}

impl RegexStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self, String> {
        let (_, regex, source) = RegexConfig::parse(value, names)?;
        let named = regex.groups().iter().enumerate();
        let groups = named.filter_map(|(i, name)| Some((i + 1, names.intern(name.as_deref()?)))).collect();
        let captures = regex.engine().create_captures();
        Ok(Self { regex, source, groups, captures, last_match: None })
    }

    /// Returns `true` if `text` matches, and leaves the groups in `self.captures`. Skips the search if no
    /// stage reads any group.
    fn matches(&mut self, text: &[u8]) -> bool {
        if self.groups.is_empty() {
            return false;
        }
        match &mut self.last_match {
            Some((last_input, matched)) if self.source.is_some() => {
                if last_input != text {
                    last_input.clear();
                    last_input.extend_from_slice(text);
                    self.regex.engine().captures(text, &mut self.captures);
                    *matched = self.captures.is_match();
                }
                *matched
            }
            _ => {
                self.regex.engine().captures(text, &mut self.captures);
                let matched = self.captures.is_match();
                if self.source.is_some() {
                    self.last_match = Some((text.to_vec(), matched));
                }
                matched
            }
        }
    }
}

impl Stage for RegexStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        let Some(input) = input_span(entry, self.source) else { return Flow::Next };
        if self.matches(entry.bytes(input)) {
            for (group, name) in &self.groups {
                let span = self.captures.get_group(*group);
                let value = span.map_or(input.slice(0, 0), |span| input.slice(span.start, span.end));
                entry.set_value(*name, Some(Value::Text(value)));
            }
        }
        Flow::Next
    }

    fn visit_inputs(&self, visit: &mut dyn FnMut(NameId)) -> bool {
        self.source.into_iter().for_each(visit);
        true
    }

    fn prune_outputs(&mut self, needed: &FxHashSet<NameId>) {
        self.groups.retain(|(_, name)| needed.contains(name));
    }
}

/// The `replace` stage: replaces each capture group with the output of a template.
pub(super) struct ReplaceStage {
    regex: Regex,
    source: Option<NameId>,
    groups: Vec<Option<NameId>>,
    template: StageTemplate,
}

impl ReplaceStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self, String> {
        let (config, regex, source) = RegexConfig::parse(value, names)?;
        let groups = regex.groups().iter().map(|name| Some(names.intern(name.as_deref()?))).collect();
        let template = StageTemplate::new(&config.replace, names)?;
        Ok(Self { regex, source, groups, template })
    }

    /// Returns `text` with all capture groups replaced, or `None` if nothing matches or the template fails.
    /// Appends the replacement of each named group of the first match to `named`.
    fn replace(&self, entry: &Entry<'_>, text: &[u8], named: &mut Vec<(NameId, Vec<u8>)>) -> Option<Vec<u8>> {
        let mut out = vec![];
        let mut written = 0;
        let mut replacement = vec![];
        let mut matched = false;
        for captures in self.regex.engine().captures_iter(text) {
            let is_first_match = !std::mem::replace(&mut matched, true);
            for (group, name) in self.groups.iter().enumerate() {
                let Some(span) = captures.get_group(group + 1) else { continue };
                let old = &text[span.start..span.end];
                replacement.clear();
                self.template.execute(entry, Some(ValueRef::Text(old)), &mut replacement).ok()?;
                // Skip groups nested in one that was already replaced.
                if span.start >= written {
                    out.extend_from_slice(&text[written..span.start]);
                    out.extend_from_slice(&replacement);
                    written = span.end;
                }
                if let Some(name) = name.filter(|_| is_first_match) {
                    named.push((name, replacement.clone()));
                }
            }
        }
        out.extend_from_slice(&text[written..]);
        matched.then_some(out)
    }
}

impl Stage for ReplaceStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        let Some(input) = input_span(entry, self.source) else { return Flow::Next };
        let mut named = vec![];
        let Some(out) = self.replace(entry, entry.bytes(input), &mut named) else { return Flow::Next };
        let out = entry.alloc(&out);
        match self.source {
            Some(source) => entry.set_value(source, Some(Value::Text(out))),
            None => entry.set_line(out),
        }
        for (name, value) in named {
            let value = entry.alloc(&value);
            entry.set_value(name, Some(Value::Text(value)));
        }
        Flow::Next
    }

    fn visit_inputs(&self, visit: &mut dyn FnMut(NameId)) -> bool {
        self.source.into_iter().for_each(&mut *visit);
        self.template.visit_inputs(visit)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LogfmtConfig {
    mapping: BTreeMap<String, Option<String>>,
    source: Option<String>,
}

/// The `logfmt` stage: extracts values from `key=value` pairs.
pub(super) struct LogfmtStage {
    source: Option<NameId>,
    mapping: Vec<(Box<[u8]>, NameId)>,
}

impl LogfmtStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self, String> {
        let config: LogfmtConfig = parse_config(value)?;
        if config.mapping.is_empty() {
            return Err("logfmt mapping is required".into());
        }
        if config.source.as_deref() == Some("") {
            return Err("empty source".into());
        }
        let mapping = config.mapping.into_iter().map(|(name, key)| {
            let key = key.filter(|key| !key.is_empty()).unwrap_or_else(|| name.clone());
            (key.into_bytes().into(), names.intern(&name))
        });
        Ok(Self { source: config.source.map(|name| names.intern(&name)), mapping: mapping.collect() })
    }
}

impl Stage for LogfmtStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        let Some(input) = input_span(entry, self.source) else { return Flow::Next };
        let mut offset = 0;
        while let Some(pair) = next_pair(entry.bytes(input), &mut offset) {
            let key = &entry.bytes(input)[pair.key.0..pair.key.1];
            let Some((_, name)) = self.mapping.iter().find(|(mapped, _)| **mapped == *key) else { continue };
            let value = input.slice(pair.value.0, pair.value.1);
            let value = if pair.is_escaped {
                let quoted = format!("\"{}\"", String::from_utf8_lossy(entry.bytes(value)));
                let Ok(unescaped) = serde_json::from_str::<String>(&repair_surrogates(&quoted)) else {
                    break;
                };
                entry.alloc(unescaped.as_bytes())
            } else {
                value
            };
            entry.set_value(*name, Some(Value::Text(value)));
        }
        Flow::Next
    }

    fn visit_inputs(&self, visit: &mut dyn FnMut(NameId)) -> bool {
        self.source.into_iter().for_each(visit);
        true
    }

    fn prune_outputs(&mut self, needed: &FxHashSet<NameId>) {
        self.mapping.retain(|(_, name)| needed.contains(name));
    }
}

/// The start and end offsets of a key and its value.
struct LogfmtPair {
    key: (usize, usize),
    value: (usize, usize),
    is_escaped: bool,
}

/// Parses the pair at `offset` and advances past it. Like Go's decoder, stops at the first malformed pair.
fn next_pair(text: &[u8], offset: &mut usize) -> Option<LogfmtPair> {
    let scan_while = |from: usize, predicate: fn(u8) -> bool| {
        from + text[from..].iter().take_while(|b| predicate(**b)).count()
    };
    let start = scan_while(*offset, |b| b <= b' ');
    let end = scan_while(start, |b| b > b' ' && b != b'=' && b != b'"');
    if end == start {
        return None;
    }
    let key = (start, end);
    match text.get(end) {
        Some(b'=') => {}
        Some(b'"') => return None,
        _ => {
            *offset = end;
            return Some(LogfmtPair { key, value: (end, end), is_escaped: false });
        }
    }
    let from = end + 1;
    if text.get(from) != Some(&b'"') {
        let to = scan_while(from, |b| b > b' ' && b != b'=' && b != b'"');
        if text.get(to).is_some_and(|b| *b > b' ') {
            return None;
        }
        *offset = to;
        return Some(LogfmtPair { key, value: (from, to), is_escaped: false });
    }
    let mut to = from + 1;
    let mut is_escaped = false;
    loop {
        match text.get(to)? {
            b'"' => break,
            b'\\' => (to, is_escaped) = (to + 2, true),
            _ => to += 1,
        }
    }
    *offset = to + 1;
    Some(LogfmtPair { key, value: (from + 1, to), is_escaped })
}
