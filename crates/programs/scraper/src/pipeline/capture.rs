//! The `regex`, `replace` and `logfmt` stages.
//!
//! They parse the line, or one value of the entry's extracted map, and store their results in that map for
//! later stages.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Context as _, Result, bail};
use regex_automata::util::captures::Captures;
use rustc_hash::FxHashSet;
use serde::Deserialize;
use serde_json::Value as Yaml;
use skald_formats::surrogates::replace_lone_surrogates;
use skald_regex::{Mode, Regex};

use super::entry::{Entry, NameId, NameInterner, Span, Value, ValueRef};
use super::stage::{Context, Flow, Stage, parse_config};
use super::template::StageTemplate;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct RegexConfig {
    expression: String,
    source: Option<String>,
    replace: String,
}

impl RegexConfig {
    /// Validates the settings and compiles the expression.
    fn compile(&self) -> Result<Regex> {
        if self.expression.is_empty() {
            bail!("expression is required");
        }
        if self.source.as_deref() == Some("") {
            bail!("empty source");
        }
        Regex::new(&self.expression, Mode::Search).context("could not compile regular expression")
    }
}

/// Returns a stage's input: the extracted value `source` if one is configured, otherwise the line.
fn input_span(entry: &mut Entry<'_>, source: Option<NameId>) -> Option<Span> {
    match source {
        Some(source) => entry.value_span(source),
        None => Some(entry.line_span()),
    }
}

/// The `regex` stage: stores named capture groups in the extracted map.
pub(super) struct RegexStage {
    regex: Regex,
    source: Option<NameId>,
    /// The index and name of each capture group that some stage reads.
    groups: Vec<(usize, NameId)>,
    captures: Captures,
    /// The value of `source` that `captures` belongs to. Sources such as the file name repeat for many lines.
    last_input: Option<Vec<u8>>,
}

impl RegexStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: RegexConfig = parse_config(value)?;
        let regex = config.compile()?;
        let source = config.source.map(|name| names.intern(&name));

        let numbered = (1..).zip(regex.groups());
        let groups =
            numbered.filter_map(|(index, name)| Some((index, names.intern(name.as_deref()?)))).collect();
        let captures = regex.engine().create_captures();
        Ok(Self { regex, source, groups, captures, last_input: None })
    }

    /// Returns `true` if `text` matches, and leaves the groups in `self.captures`. Skips the search if no
    /// stage reads any group.
    fn matches(&mut self, text: &[u8]) -> bool {
        if self.groups.is_empty() {
            return false;
        }

        if self.last_input.as_deref() != Some(text) {
            self.regex.engine().captures(text, &mut self.captures);
            if self.source.is_some() {
                text.clone_into(self.last_input.get_or_insert_default());
            }
        }
        self.captures.is_match()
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

    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(Vec::from_iter(self.source))
    }

    fn prune_outputs(&mut self, needed: &FxHashSet<NameId>) {
        self.groups.retain(|(_, name)| needed.contains(name));
    }
}

/// What replaces a group if the template fails. The group may be a secret, so it cannot stay.
const FAILED_REPLACEMENT: &[u8] = b"<template failed>";

/// The `replace` stage: replaces each capture group, or without groups the whole match, with the output of a template.
pub(super) struct ReplaceStage {
    regex: Regex,
    pub(super) source: Option<NameId>,
    /// The index and the name of each group to replace. Group 0 is the whole match.
    groups: Vec<(usize, Option<NameId>)>,
    template: StageTemplate,
}

impl ReplaceStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: RegexConfig = parse_config(value)?;
        let regex = config.compile()?;
        let source = config.source.map(|name| names.intern(&name));

        let group_names = regex.groups().iter().map(|name| Some(names.intern(name.as_deref()?)));
        let groups =
            if regex.groups().is_empty() { vec![(0, None)] } else { (1..).zip(group_names).collect() };
        let template = StageTemplate::new(&config.replace, names)?;
        Ok(Self { regex, source, groups, template })
    }

    /// Returns `text` with all capture groups replaced, or `None` if nothing matches.
    /// Appends the replacement of each named group of the first match to `named`.
    pub(super) fn replace(
        &self,
        entry: &Entry<'_>,
        text: &[u8],
        named: &mut Vec<(NameId, Vec<u8>)>,
    ) -> Option<Vec<u8>> {
        let mut out = vec![];
        let mut written = 0;
        let mut replacement = vec![];
        let mut matched = false;

        for captures in self.regex.engine().captures_iter(text) {
            let is_first_match = !matched;
            matched = true;
            let mut replaced_until = None;

            for (group, name) in &self.groups {
                let Some(span) = captures.get_group(*group) else { continue };
                let old = &text[span.start..span.end];
                replacement.clear();
                if self.template.execute(entry, Some(ValueRef::Text(old)), &mut replacement).is_err() {
                    FAILED_REPLACEMENT.clone_into(&mut replacement);
                }

                // Skip groups nested in one that was already replaced, even an empty one at its very end.
                if span.start >= written && replaced_until != Some(span.end) {
                    replaced_until = Some(span.end);
                    out.extend_from_slice(&text[written..span.start]);
                    out.extend_from_slice(&replacement);
                    written = span.end;
                }
                if is_first_match && let Some(name) = *name {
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

    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(self.template.inputs()?.into_iter().chain(self.source).collect())
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct LogfmtConfig {
    mapping: BTreeMap<String, Option<String>>,
    source: Option<String>,
}

/// The `logfmt` stage: extracts values from `key=value` pairs.
pub(super) struct LogfmtStage {
    source: Option<NameId>,
    /// Pairs of a logfmt key and the key of the extracted map that receives its value.
    mapping: Vec<(Box<[u8]>, NameId)>,
}

impl LogfmtStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: LogfmtConfig = parse_config(value)?;
        if config.mapping.is_empty() {
            bail!("logfmt mapping is required");
        }
        if config.source.as_deref() == Some("") {
            bail!("empty source");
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
            let key = &entry.bytes(input)[pair.key];
            let Some((_, name)) = self.mapping.iter().find(|(mapped, _)| **mapped == *key) else { continue };

            let value = input.slice(pair.value.start, pair.value.end);
            let value = if pair.is_escaped {
                // logfmt uses the escape sequences of JSON strings.
                let quoted = format!("\"{}\"", String::from_utf8_lossy(entry.bytes(value)));
                let repaired = replace_lone_surrogates(quoted.as_bytes());
                let Ok(unescaped) = serde_json::from_slice::<String>(&repaired) else {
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

    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(Vec::from_iter(self.source))
    }

    fn prune_outputs(&mut self, needed: &FxHashSet<NameId>) {
        self.mapping.retain(|(_, name)| needed.contains(name));
    }
}

/// The start and end offsets of a key and its value.
struct LogfmtPair {
    key: Range<usize>,
    value: Range<usize>,
    is_escaped: bool,
}

/// Parses the pair at `offset` and advances past it. Like Go's decoder, stops at the first malformed pair.
fn next_pair(text: &[u8], offset: &mut usize) -> Option<LogfmtPair> {
    let key_start = skip_while(text, *offset, |byte| byte <= b' ');
    let key = key_start..skip_while(text, key_start, is_bare);
    if key.is_empty() {
        return None;
    }

    match text[key.end..] {
        [b'=', b'"', ..] => {
            let pair = with_quoted_value(text, key)?;
            *offset = pair.value.end + 1;
            Some(pair)
        }
        [b'=', ..] => {
            let value = key.end + 1..skip_while(text, key.end + 1, is_bare);
            if text.get(value.end).is_some_and(|byte| *byte > b' ') {
                return None;
            }
            *offset = value.end;
            Some(LogfmtPair { key, value, is_escaped: false })
        }
        [b'"', ..] => None,
        _ => {
            *offset = key.end;
            Some(LogfmtPair { value: key.end..key.end, key, is_escaped: false })
        }
    }
}

/// Completes the pair whose key is followed by `="`. Returns `None` if the closing quote is missing.
#[inline]
fn with_quoted_value(text: &[u8], key: Range<usize>) -> Option<LogfmtPair> {
    let start = key.end + 2;
    let mut end = start;
    let mut is_escaped = false;
    loop {
        match text.get(end)? {
            b'"' => return Some(LogfmtPair { key, value: start..end, is_escaped }),
            b'\\' => {
                is_escaped = true;
                end += 2;
            }
            _ => end += 1,
        }
    }
}

/// Returns the first offset from `from` on whose byte does not satisfy `predicate`.
#[inline]
fn skip_while(text: &[u8], from: usize, predicate: impl Fn(u8) -> bool) -> usize {
    from + text[from..].iter().take_while(|byte| predicate(**byte)).count()
}

/// Returns `true` if the byte may occur in a key or in an unquoted value.
#[inline]
fn is_bare(byte: u8) -> bool {
    byte > b' ' && byte != b'=' && byte != b'"'
}
