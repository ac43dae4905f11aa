//! Reads and writes YAML, with the parser and the emitter of `serde-saphyr`.
//!
//! A document is parsed into a tree of [`Node`]s that keep scalars verbatim, with their line numbers. As in Go, a scalar
//! is a number or a boolean only if the target type requires one, so the label values `010` and `yes` remain strings.
//! Anchors, aliases and merge keys are resolved within a budget. Duplicate keys are rejected.
//!
//! An [`Error`] names the line, but never quotes it, nor a value that stands in place of a section.

mod deserialize;
mod error;
mod node;
mod parse;
mod scalar;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize as _, Deserializer, Serialize};
use serde_json::Value;

pub use self::error::{Error, ErrorKind};
pub use self::node::Node;
pub use self::parse::{Options, documents, parse, parse_first};
pub use self::scalar::Schema;

/// Deserializes the only document of `text`, with the default [`Options`].
///
/// # Errors
/// Fails if the document is malformed, or is not a `T`.
pub fn from_str<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    T::deserialize(&parse(text, Options::default())?)
}

/// Deserializes a tree that was read from YAML or from flags. As in a file, the target type decides whether a scalar is
/// text, a number or a boolean.
///
/// # Errors
/// Fails if `value` is not a `T`.
pub fn from_json<T: DeserializeOwned>(value: &Value) -> Result<T, Error> {
    T::deserialize(&Node::from_json(value))
}

/// The `deserialize_with` function for a field with `#[serde(flatten)]`. Serde would otherwise choose the types of its
/// scalars without regard to the target.
///
/// # Errors
/// Fails if the keys are not those of a `T`. The message names the invalid key.
pub fn flattened<'de, D: Deserializer<'de>, T: DeserializeOwned>(deserializer: D) -> Result<T, D::Error> {
    from_json(&Value::deserialize(deserializer)?)
        .map_err(|error| D::Error::custom(format_args!("{}: {error}", error.path.join("."))))
}

/// Serializes `value` as a document in block style. Long lines are not folded.
///
/// # Errors
/// Fails if the `Serialize` implementation does.
pub fn to_string(value: &impl Serialize) -> Result<String, Error> {
    let options = serde_saphyr::ser_options! { compact_list_indent: true, folded_wrap_chars: usize::MAX };
    serde_saphyr::to_string_with_options(value, options).map_err(Error::custom)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Sample {
        texts: BTreeMap<String, String>,
        number: u16,
        on: bool,
        list: Vec<f64>,
        maybe: Option<String>,
    }

    fn parse_sample(text: &str) -> Result<Sample, String> {
        from_str(text).map_err(|e| e.to_string())
    }

    #[test]
    fn resolves_scalars_by_target_type() {
        let sample = parse_sample(
            "texts: {a: yes, b: 010, c: 1e3, d: 12:30:45, e: }\nnumber: 010\non: yes\nlist: [1, .5]",
        )
        .unwrap();
        let texts = [("a", "yes"), ("b", "010"), ("c", "1e3"), ("d", "12:30:45"), ("e", "")];
        assert_eq!(sample.texts, BTreeMap::from(texts.map(|(k, v)| (k.to_owned(), v.to_owned()))));
        assert_eq!((sample.number, sample.on, sample.list, sample.maybe), (8, true, vec![1.0, 0.5], None));
    }

    #[test]
    fn expands_aliases_and_merge_keys() {
        let sample = parse_sample("texts: &t {a: x}\nmaybe: y").unwrap();
        assert_eq!(sample.maybe.as_deref(), Some("y"));
        let maps: BTreeMap<String, BTreeMap<String, String>> = Deserialize::deserialize(
            &parse("a: &t {x: '1'}\nb: {<<: *t, y: '2'}", Options::default()).unwrap(),
        )
        .unwrap();
        assert_eq!(maps["b"].len(), 2);
    }

    #[test]
    fn errors_include_line_and_field() {
        for (text, expected) in [
            ("number: 1\nnope: 2", "line 2: field nope not found"),
            ("number: many", "line 1: invalid value: expected an int, got \"many\""),
            ("number: 1\n---\non: yes", "line 3: expected one YAML document"),
            ("on: {}", "line 1"),
            ("texts: {a: 1, a: 2}", "duplicate key a, first defined on line 1"),
            ("texts: &a {x: 1}\nmaybe: *b", "line 2"),
            ("a: [", "line"),
        ] {
            let error = parse_sample(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn rejects_excessive_aliasing() {
        let mut text = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for i in 1..9 {
            let last = format!("*a{}, ", i - 1).repeat(10);
            text.push_str(&format!("a{i}: &a{i} [{last}]\n"));
        }
        assert!(parse(&text, Options::default()).unwrap_err().to_string().contains("excessive aliasing"));
    }

    #[test]
    fn accepts_tags_and_long_comments() {
        let text = format!("---\nnumber: !!int 5\nlist:\n{}- 1\n---\n", "# off\n".repeat(999));
        assert_eq!(parse_sample(&text).unwrap(), Sample { number: 5, list: vec![1.0], ..Sample::default() });
    }

    #[test]
    fn own_keys_override_merged_ones() {
        let value: serde_json::Value =
            from_str("[&a {x: 1, z: 1}, &b {z: 2}, {x: 3, <<: [*a, *b]}]").unwrap();
        assert_eq!(value[2], serde_json::json!({"x": 3, "z": 1}));
    }

    #[test]
    fn aliases_cannot_deepen_a_document_without_limit() {
        let text: String = (0..200).map(|n| format!("- &a{} [*a{n}]\n", n + 1)).collect();
        let error = parse(&format!("- &a0 x\n{text}"), Options::default()).unwrap_err();
        assert_eq!(error.kind, ErrorKind::TooDeep);
    }

    #[test]
    fn errors_omit_misplaced_secrets() {
        for text in
            ["texts: hunter2", "list: hunter2", "{maybe: a,hunter2}", "maybe: 'hunter2", "maybe: *hunter2"]
        {
            let error = parse_sample(text).unwrap_err();
            assert!(error.starts_with("line ") && !error.contains("hunter2"), "{error}");
        }
    }

    proptest::proptest! {
        #[test]
        fn strings_round_trip(text in "[ a0.:#'\"\t\r\n|é{~-]{0,9}|yes|n|010|1_0|1e3|null|<<") {
            let value = serde_json::json!({"list": [{&text: &text}]});
            proptest::prop_assert_eq!(from_str::<Value>(&to_string(&value).unwrap()).unwrap(), value);
        }

        #[test]
        fn text_keeps_its_spelling_in_an_untyped_tree(
            text in "[-+]?[0-9][0-9._eExF]{0,5}|[0-9]{17,30}|[.]5|[.]inf|True|FALSE|true|no|on",
        ) {
            let tree: Value = from_str(&format!("texts: {{{text}: {text}}}\nmaybe: {text}")).unwrap();
            let sample: Sample = from_json(&tree).unwrap();
            proptest::prop_assert_eq!(sample.texts, BTreeMap::from([(text.clone(), text.clone())]));
            proptest::prop_assert_eq!(sample.maybe, Some(text));
        }
    }

    #[test]
    fn set_overrides_and_creates_values() {
        let mut node = parse("number: 1", Options::default()).unwrap();
        node.set(&["number"], "2");
        node.set(&["texts", "a"], "b");
        let sample = Sample::deserialize(&node).unwrap();
        assert_eq!((sample.number, sample.texts["a"].as_str()), (2, "b"));
    }

    #[test]
    fn numbers_and_booleans_of_any_spelling_survive_an_untyped_tree() {
        let tree: Value = from_str("{number: 1e3, on: True, list: [0.10, .5, 0x1F, 1_000]}").unwrap();
        let expected =
            Sample { number: 1000, on: true, list: vec![0.1, 0.5, 31.0, 1000.0], ..Sample::default() };
        assert_eq!(from_json::<Sample>(&tree).unwrap(), expected);
        assert_eq!(from_json::<u64>(&u64::MAX.into()), Ok(u64::MAX));

        let error = from_json::<BTreeMap<String, Sample>>(&serde_json::json!({"a": {"on": ""}})).unwrap_err();
        assert_eq!(error.path, ["a", "on"]);
    }
}
