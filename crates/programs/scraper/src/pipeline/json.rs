//! The `json` stage, which extracts values with JMESPath expressions.
//!
//! Simple paths (`a.b."odd-key"`) are extracted in one streaming pass that skips all other values. Other
//! expressions are evaluated on a parsed tree. The results go into the entry's extracted map.

use std::collections::BTreeMap;
use std::{fmt, io};

use anyhow::{Result, anyhow, bail};
use rustc_hash::FxHashSet;
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Value as Json, Value as Yaml};
use skald_formats::surrogates::replace_lone_surrogates;

use super::entry::{Entry, NameId, NameInterner, OwnedValue, Value, ValueRef};
use super::stage::{Context, Flow, Stage, parse_config};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct JsonConfig {
    expressions: BTreeMap<String, Option<String>>,
    source: Option<String>,
    drop_malformed: bool,
}

/// Extracts values from a JSON object.
pub(super) struct JsonStage {
    source: Option<NameId>,
    drop_malformed: bool,
    paths: PathTrie,
    expressions: Vec<(NameId, jmespath::Expression<'static>)>,
    extracted: Vec<(NameId, OwnedValue)>,
}

/// The simple paths to extract, as a trie of object keys.
#[derive(Clone, Debug, Default)]
struct PathTrie {
    /// The extracted map keys that receive the value at this node.
    names: Vec<NameId>,
    children: Vec<(Box<str>, PathTrie)>,
}

impl JsonStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: JsonConfig = parse_config(value)?;
        if config.expressions.is_empty() {
            bail!("JMES expression is required");
        }

        let mut paths = PathTrie::default();
        let mut expressions = vec![];
        for (name, text) in config.expressions {
            let text = text.filter(|text| !text.is_empty()).unwrap_or_else(|| name.clone());
            let name = names.intern(&name);
            let compiled = compile_expression(&text)?;
            match parse_simple_path(&text) {
                Some(path) => paths.insert(&path, name),
                None => expressions.push((name, compiled)),
            }
        }

        if config.source.as_deref() == Some("") {
            bail!("empty source");
        }
        let source = config.source.map(|name| names.intern(&name));
        Ok(Self { source, drop_malformed: config.drop_malformed, paths, expressions, extracted: vec![] })
    }

    /// Like [`JsonStage::extract`], after replacing invalid UTF-8 and unpaired surrogates. Go does that,
    /// whereas `serde_json` rejects them.
    fn extract_repaired(&mut self, text: &[u8]) -> bool {
        let lossy = String::from_utf8_lossy(text);
        let repaired = replace_lone_surrogates(lossy.as_bytes());
        *repaired != *text && self.extract(&repaired)
    }

    /// Fills `self.extracted`. Returns `false` if `text` is neither a JSON object nor null.
    fn extract(&mut self, text: &[u8]) -> bool {
        self.extracted.clear();
        let mut reader = serde_json::Deserializer::from_slice(text);
        let visitor = ObjectVisitor { paths: &self.paths, extracted: &mut self.extracted };
        if reader.deserialize_any(visitor).and_then(|()| reader.end()).is_err() {
            return false;
        }
        if self.expressions.is_empty() {
            return true;
        }

        let Ok(tree) = serde_json::from_slice::<jmespath::Variable>(text) else { return false };
        let tree = jmespath::Rcvar::new(tree);
        for (name, expression) in &self.expressions {
            let result = expression.search(&tree).ok().and_then(|value| serde_json::to_value(&*value).ok());
            self.extracted.push((*name, to_owned_value(result.unwrap_or(Json::Null))));
        }
        true
    }
}

impl Stage for JsonStage {
    fn run(&mut self, entry: &mut Entry<'_>, _: &mut Context<'_>) -> Flow {
        let text = match self.source {
            None => entry.line(),
            Some(source) => match entry.value(source) {
                Some(ValueRef::Text(text)) => text,
                // A missing or non-string source does not count as malformed.
                Some(ValueRef::Null | ValueRef::Bool(_) | ValueRef::Number(_)) | None => return Flow::Next,
            },
        };

        let is_json = self.extract(text) || self.extract_repaired(text);
        if !is_json {
            return if self.drop_malformed { Flow::Stop } else { Flow::Next };
        }

        for (name, value) in self.extracted.drain(..) {
            let value = value.copy_to(entry);
            entry.set_value(name, Some(value));
        }
        Flow::Next
    }

    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(Vec::from_iter(self.source))
    }

    fn prune_outputs(&mut self, needed: &FxHashSet<NameId>) {
        self.paths.retain(needed);
        self.expressions.retain(|(name, _)| needed.contains(name));
    }
}

pub(super) fn compile_expression(text: &str) -> Result<jmespath::Expression<'static>> {
    jmespath::compile(text)
        .map_err(|error| anyhow!("could not compile JMES expression {text:?}: {}", error.reason))
}

/// Returns the keys of a simple path, or `None` for any other expression.
fn parse_simple_path(text: &str) -> Option<Vec<String>> {
    let mut path = vec![];
    let mut rest = text.trim();
    loop {
        // The length of the next key, including both quotes if it has them. A key with escapes is not simple.
        let len = match rest.strip_prefix('"') {
            Some(quoted) => quoted.find(['"', '\\']).filter(|offset| quoted[*offset..].starts_with('"'))? + 2,
            None => rest.bytes().take_while(|b| b.is_ascii_alphanumeric() || *b == b'_').count(),
        };
        let key = rest[..len].trim_matches('"');
        if key.is_empty() || rest.starts_with(|c: char| c.is_ascii_digit()) {
            return None;
        }

        path.push(key.to_owned());
        rest = &rest[len..];
        match rest.strip_prefix('.') {
            Some(after) => rest = after,
            None => return rest.is_empty().then_some(path),
        }
    }
}

impl PathTrie {
    fn insert(&mut self, path: &[String], name: NameId) {
        let Some((key, rest)) = path.split_first() else {
            self.names.push(name);
            return;
        };

        let index = self.children.iter().position(|(child, _)| **child == **key).unwrap_or_else(|| {
            self.children.push((key.as_str().into(), PathTrie::default()));
            self.children.len() - 1
        });
        self.children[index].1.insert(rest, name);
    }

    fn retain(&mut self, needed: &FxHashSet<NameId>) {
        self.names.retain(|name| needed.contains(name));
        for (_, child) in &mut self.children {
            child.retain(needed);
        }
        self.children.retain(|(_, paths)| !paths.names.is_empty() || !paths.children.is_empty());
    }

    /// Extracts null for this node and all its descendants.
    fn extract_nulls(&self, extracted: &mut Vec<(NameId, OwnedValue)>) {
        extracted.extend(self.names.iter().map(|name| (*name, OwnedValue::Scalar(Value::Null))));
        for (_, child) in &self.children {
            child.extract_nulls(extracted);
        }
    }

    fn extract_from(&self, value: &Json, extracted: &mut Vec<(NameId, OwnedValue)>) {
        extracted.extend(self.names.iter().map(|name| (*name, to_owned_value(value.clone()))));
        for (key, paths) in &self.children {
            paths.extract_from(value.get(&**key).unwrap_or(&Json::Null), extracted);
        }
    }
}

/// Deserializes an object or null, and extracts the values that the trie selects.
struct ObjectVisitor<'p> {
    paths: &'p PathTrie,
    extracted: &'p mut Vec<(NameId, OwnedValue)>,
}

impl<'de> Visitor<'de> for ObjectVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        self.paths.extract_nulls(self.extracted);
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        // Missing keys yield null. For duplicate keys, the last value wins.
        self.paths.extract_nulls(self.extracted);
        while let Some(child) = map.next_key_seed(KeyVisitor { paths: self.paths })? {
            if let Some(paths) = child {
                map.next_value_seed(ValueVisitor { paths, extracted: self.extracted })?;
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(())
    }
}

/// Deserializes an object key and returns the matching child of the trie, if any.
struct KeyVisitor<'p> {
    paths: &'p PathTrie,
}

impl<'de, 'p> DeserializeSeed<'de> for KeyVisitor<'p> {
    type Value = Option<&'p PathTrie>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'p> Visitor<'_> for KeyVisitor<'p> {
    type Value = Option<&'p PathTrie>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E>(self, key: &str) -> Result<Self::Value, E> {
        Ok(self.paths.children.iter().find(|(name, _)| **name == *key).map(|(_, paths)| paths))
    }
}

/// Deserializes the value at a trie node.
struct ValueVisitor<'p> {
    paths: &'p PathTrie,
    extracted: &'p mut Vec<(NameId, OwnedValue)>,
}

impl ValueVisitor<'_> {
    fn extract_scalar(self, make_value: impl Fn() -> OwnedValue) {
        self.extracted.extend(self.paths.names.iter().map(|name| (*name, make_value())));
        for (_, child) in &self.paths.children {
            child.extract_nulls(self.extracted);
        }
    }
}

impl<'de> DeserializeSeed<'de> for ValueVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        self.paths.extract_nulls(self.extracted);
        Ok(())
    }

    fn visit_bool<E>(self, flag: bool) -> Result<(), E> {
        self.extract_scalar(|| OwnedValue::Scalar(Value::Bool(flag)));
        Ok(())
    }

    fn visit_i64<E: serde::de::Error>(self, number: i64) -> Result<(), E> {
        self.visit_f64(number as f64)
    }

    fn visit_u64<E: serde::de::Error>(self, number: u64) -> Result<(), E> {
        self.visit_f64(number as f64)
    }

    fn visit_f64<E>(self, number: f64) -> Result<(), E> {
        self.extract_scalar(|| OwnedValue::Scalar(Value::Number(number)));
        Ok(())
    }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        self.extract_scalar(|| OwnedValue::Text(text.into()));
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<(), A::Error> {
        let value = Json::deserialize(serde::de::value::SeqAccessDeserializer::new(seq))?;
        self.paths.extract_from(&value, self.extracted);
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        if self.paths.names.is_empty() {
            return ObjectVisitor { paths: self.paths, extracted: self.extracted }.visit_map(map);
        }
        // The object itself is extracted too, so it has to be parsed in full.
        let value = Json::deserialize(serde::de::value::MapAccessDeserializer::new(map))?;
        self.paths.extract_from(&value, self.extracted);
        Ok(())
    }
}

fn to_owned_value(value: Json) -> OwnedValue {
    match value {
        Json::Null => OwnedValue::Scalar(Value::Null),
        Json::Bool(flag) => OwnedValue::Scalar(Value::Bool(flag)),
        Json::Number(number) => OwnedValue::Scalar(Value::Number(number.as_f64().unwrap_or_default())),
        Json::String(text) => OwnedValue::Text(text.into_bytes()),
        Json::Array(_) | Json::Object(_) => OwnedValue::Text(to_go_json(&value).into_bytes()),
    }
}

/// Serializes like Go's `encoding/json`: `<`, `>` and `&` are escaped, and integral floats have no fraction.
pub(super) fn to_go_json(value: &impl serde::Serialize) -> String {
    let mut out = vec![];
    let mut writer = serde_json::Serializer::with_formatter(&mut out, GoFormatter);
    // Cannot fail: the writer is in memory and all keys are strings.
    let _ = value.serialize(&mut writer);
    String::from_utf8(out).unwrap_or_default()
}

struct GoFormatter;

impl serde_json::ser::Formatter for GoFormatter {
    fn write_string_fragment<W: ?Sized + io::Write>(&mut self, out: &mut W, text: &str) -> io::Result<()> {
        let mut rest = text;
        while let Some(offset) = rest.find(['<', '>', '&', '\u{2028}', '\u{2029}']) {
            out.write_all(&rest.as_bytes()[..offset])?;
            let c = rest[offset..].chars().next().unwrap_or_default();
            write!(out, "\\u{:04x}", c as u32)?;
            rest = &rest[offset + c.len_utf8()..];
        }
        out.write_all(rest.as_bytes())
    }

    // Go holds every number as a float.
    fn write_i64<W: ?Sized + io::Write>(&mut self, out: &mut W, number: i64) -> io::Result<()> {
        self.write_f64(out, number as f64)
    }

    fn write_u64<W: ?Sized + io::Write>(&mut self, out: &mut W, number: u64) -> io::Result<()> {
        self.write_f64(out, number as f64)
    }

    fn write_f64<W: ?Sized + io::Write>(&mut self, out: &mut W, number: f64) -> io::Result<()> {
        // Go uses exponent notation only outside of this range.
        if number == 0.0 || (1e-6..1e21).contains(&number.abs()) {
            write!(out, "{number}")
        } else {
            out.write_all(skald_literals::units::format_float_short(number).as_bytes())
        }
    }
}
