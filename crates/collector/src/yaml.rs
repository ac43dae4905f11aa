//! A YAML 1.1 parser compatible with Go's `yaml.v2`, which Promtail uses for its configuration.
//!
//! A document is parsed into a tree of [`Node`]s that preserve scalars verbatim. A scalar is interpreted as a
//! number or boolean only if the target type requires one, so the label values `010` and `yes` remain
//! strings. Anchors, aliases and merge keys are resolved. Duplicate keys are rejected. Errors include the
//! line number.

mod deserialize;
mod scalar;

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use saphyr_parser::{Event, Parser, ScalarStyle};

pub(crate) use scalar::Scalar;

/// The maximum number of nodes that aliases may expand to. Guards against "billion laughs" documents.
const MAX_NODES: usize = 1_000_000;

/// The maximum nesting depth of a document.
const MAX_DEPTH: usize = 100;

/// A scalar, sequence or mapping.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    /// The 1-based line number at which the node starts.
    line: usize,
    /// The number of nodes in this subtree, including the node itself.
    node_count: usize,
    kind: NodeKind,
}

#[derive(Clone, Debug)]
enum NodeKind {
    Scalar {
        text: Arc<str>,
        /// Whether the scalar is unquoted and untagged, so that it may resolve to a number, a boolean or
        /// null.
        plain: bool,
    },
    Sequence(Arc<Vec<Node>>),
    Mapping(Arc<Vec<(Node, Node)>>),
}

/// A syntax or deserialization error, with the line number if known.
#[derive(Clone, Debug)]
pub(crate) struct Error {
    line: Option<usize>,
    message: String,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(f, "line {line}: {}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

impl std::error::Error for Error {}

impl Error {
    fn new(line: usize, message: impl Into<String>) -> Self {
        Self { line: Some(line), message: message.into() }
    }
}

impl Node {
    /// Parses the first document in `text`. Input without a document yields an empty mapping.
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let mut builder = TreeBuilder::default();
        for event in Parser::new_from_str(text) {
            let (event, span) =
                event.map_err(|e| Error::new(e.marker().line(), format!("yaml: {}", e.info())))?;
            if matches!(event, Event::DocumentEnd) {
                break;
            }
            builder.handle_event(event, span.start.line())?;
        }
        Ok(builder.root.unwrap_or_else(|| Node::mapping(1, vec![])))
    }

    fn mapping(line: usize, pairs: Vec<(Node, Node)>) -> Self {
        let node_count =
            1 + pairs.iter().map(|(key, value)| key.node_count + value.node_count).sum::<usize>();
        Self { line, node_count, kind: NodeKind::Mapping(Arc::new(pairs)) }
    }

    fn scalar(line: usize, text: &str, plain: bool) -> Self {
        Self { line, node_count: 1, kind: NodeKind::Scalar { text: text.into(), plain } }
    }

    /// Returns the source text if the node is a scalar.
    fn as_str(&self) -> Option<&str> {
        match &self.kind {
            NodeKind::Scalar { text, .. } => Some(text),
            NodeKind::Sequence(_) | NodeKind::Mapping(_) => None,
        }
    }

    fn is_null(&self) -> bool {
        matches!(&self.kind, NodeKind::Scalar { text, plain: true } if Scalar::resolve(text) == Scalar::Null)
    }

    /// Sets the value at a key path to the plain scalar `text`, creating mappings as needed. Used for
    /// command-line overrides.
    pub(crate) fn set(&mut self, path: &[&str], text: &str) {
        let Some((key, rest)) = path.split_first() else {
            *self = Node::scalar(self.line, text, true);
            return;
        };
        if !matches!(self.kind, NodeKind::Mapping(_)) {
            *self = Node::mapping(self.line, vec![]);
        }
        let NodeKind::Mapping(pairs) = &mut self.kind else { return };
        let pairs = Arc::make_mut(pairs);
        let index = pairs.iter().position(|(name, _)| name.as_str() == Some(key)).unwrap_or_else(|| {
            pairs.push((Node::scalar(0, key, false), Node::mapping(0, vec![])));
            pairs.len() - 1
        });
        pairs[index].1.set(rest, text);
    }
}

/// Builds a tree from parser events.
#[derive(Default)]
struct TreeBuilder {
    root: Option<Node>,
    stack: Vec<OpenCollection>,
    anchors: HashMap<usize, Node>,
    aliased_nodes: usize,
}

/// A sequence or mapping that is still being parsed.
struct OpenCollection {
    line: usize,
    /// The parser's ID of the collection's anchor, or 0 if it has none.
    anchor: usize,
    is_mapping: bool,
    items: Vec<Node>,
}

impl TreeBuilder {
    fn handle_event(&mut self, event: Event<'_>, line: usize) -> Result<(), Error> {
        match event {
            Event::Scalar(text, style, anchor, tag) => {
                let plain = style == ScalarStyle::Plain && tag.is_none();
                self.add(Node::scalar(line, &text, plain), anchor)
            }
            Event::SequenceStart(anchor, _) => self.start_collection(line, anchor, false),
            Event::MappingStart(anchor, _) => self.start_collection(line, anchor, true),
            Event::SequenceEnd | Event::MappingEnd => {
                let Some(open) = self.stack.pop() else { return Ok(()) };
                let node = if open.is_mapping {
                    Node::mapping(open.line, collect_pairs(open.items)?)
                } else {
                    let node_count = 1 + open.items.iter().map(|item| item.node_count).sum::<usize>();
                    Node { line: open.line, node_count, kind: NodeKind::Sequence(Arc::new(open.items)) }
                };
                self.add(node, open.anchor)
            }
            Event::Alias(anchor) => {
                let unknown = || Error::new(line, "yaml: unknown anchor referenced");
                let node = self.anchors.get(&anchor).cloned().ok_or_else(unknown)?;
                self.aliased_nodes += node.node_count;
                if self.aliased_nodes > MAX_NODES {
                    return Err(Error::new(line, "yaml: document contains excessive aliasing"));
                }
                self.add(node, 0)
            }
            Event::Nothing
            | Event::StreamStart
            | Event::StreamEnd
            | Event::DocumentStart(_)
            | Event::DocumentEnd => Ok(()),
        }
    }

    fn start_collection(&mut self, line: usize, anchor: usize, is_mapping: bool) -> Result<(), Error> {
        if self.stack.len() >= MAX_DEPTH {
            return Err(Error::new(line, format!("yaml: nested deeper than {MAX_DEPTH} levels")));
        }
        self.stack.push(OpenCollection { line, anchor, is_mapping, items: vec![] });
        Ok(())
    }

    fn add(&mut self, node: Node, anchor: usize) -> Result<(), Error> {
        if anchor > 0 {
            self.anchors.insert(anchor, node.clone());
        }
        match self.stack.last_mut() {
            Some(open) => open.items.push(node),
            None => self.root = Some(node),
        }
        Ok(())
    }
}

/// Pairs up alternating keys and values, expanding merge keys (`<<`).
fn collect_pairs(items: Vec<Node>) -> Result<Vec<(Node, Node)>, Error> {
    let mut pairs: Vec<(Node, Node)> = Vec::with_capacity(items.len() / 2);
    let mut items = items.into_iter();
    while let (Some(key), Some(value)) = (items.next(), items.next()) {
        if key.as_str() == Some("<<") {
            merge(&mut pairs, &value)?;
        } else {
            add_pair(&mut pairs, key, value)?;
        }
    }
    Ok(pairs)
}

fn add_pair(pairs: &mut Vec<(Node, Node)>, key: Node, value: Node) -> Result<(), Error> {
    if let Some(text) = key.as_str()
        && pairs.iter().any(|(other, _)| other.as_str() == Some(text))
    {
        return Err(Error::new(key.line, format!("key {text:?} already set in map")));
    }
    pairs.push((key, value));
    Ok(())
}

fn merge(pairs: &mut Vec<(Node, Node)>, value: &Node) -> Result<(), Error> {
    match &value.kind {
        NodeKind::Mapping(merged) => {
            merged.iter().try_for_each(|(key, value)| add_pair(pairs, key.clone(), value.clone()))
        }
        NodeKind::Sequence(maps) => maps.iter().try_for_each(|map| merge(pairs, map)),
        NodeKind::Scalar { .. } => {
            Err(Error::new(value.line, "yaml: map merge requires map or sequence of maps as the value"))
        }
    }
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
        let node = Node::parse(text).map_err(|e| e.to_string())?;
        Sample::deserialize(&node).map_err(|e| e.to_string())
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
        let maps: BTreeMap<String, BTreeMap<String, String>> =
            Deserialize::deserialize(&Node::parse("a: &t {x: '1'}\nb: {<<: *t, y: '2'}").unwrap()).unwrap();
        assert_eq!(maps["b"].len(), 2);
    }

    #[test]
    fn errors_include_line_and_field() {
        for (text, expected) in [
            ("number: 1\nnope: 2", "line 2: field nope not found"),
            ("number: many", "line 1: invalid value: expected an int, got \"many\""),
            ("on: {}", "line 1"),
            ("texts: {a: 1, a: 2}", "already set in map"),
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
        assert!(Node::parse(&text).unwrap_err().to_string().contains("excessive aliasing"));
    }

    #[test]
    fn set_overrides_and_creates_values() {
        let mut node = Node::parse("number: 1").unwrap();
        node.set(&["number"], "2");
        node.set(&["texts", "a"], "b");
        let sample = Sample::deserialize(&node).unwrap();
        assert_eq!((sample.number, sample.texts["a"].as_str()), (2, "b"));
    }
}
