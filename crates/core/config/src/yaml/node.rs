//! The tree of a document.

use std::sync::Arc;

use serde_json::Value;

use super::scalar::{Scalar, Schema};

/// The line number of a node that does not come from a file.
const NO_LINE: usize = 0;

/// A scalar, sequence or mapping. A reference to it is a serde `Deserializer`. Cheap to clone.
#[derive(Clone)]
pub struct Node {
    pub(super) line: usize,
    pub(super) kind: NodeKind,
}

#[derive(Clone)]
pub(super) enum NodeKind {
    Scalar {
        text: Arc<str>,
        /// The rules that decide whether the text is a number, a boolean or null. `None` if the scalar is quoted
        /// or tagged as text, and so is always a string.
        schema: Option<Schema>,
    },
    Sequence(Arc<Vec<Node>>),
    Mapping(Arc<Vec<(Node, Node)>>),
}

impl Node {
    pub(super) fn scalar(line: usize, text: &str, schema: Option<Schema>) -> Self {
        Self { line, kind: NodeKind::Scalar { text: text.into(), schema } }
    }

    pub(super) fn sequence(line: usize, items: Vec<Node>) -> Self {
        Self { line, kind: NodeKind::Sequence(Arc::new(items)) }
    }

    pub(super) fn mapping(line: usize, pairs: Vec<(Node, Node)>) -> Self {
        Self { line, kind: NodeKind::Mapping(Arc::new(pairs)) }
    }

    /// Converts JSON, such as a Kubernetes object, so that it is deserialized by the rules of a file. A string is
    /// also read as a number or a boolean if the target type requires one.
    pub fn from_json(value: &Value) -> Self {
        match value {
            Value::String(text) => Self::scalar(NO_LINE, text, Some(Schema::Text)),
            Value::Array(items) => Self::sequence(NO_LINE, items.iter().map(Self::from_json).collect()),
            Value::Object(map) => {
                let pairs =
                    map.iter().map(|(key, value)| (Self::scalar(NO_LINE, key, None), Self::from_json(value)));
                Self::mapping(NO_LINE, pairs.collect())
            }
            scalar => Self::scalar(NO_LINE, &scalar.to_string(), Some(Schema::Core)),
        }
    }

    /// Returns the 1-based line at which the node starts, or 0 if it is not from a file.
    pub fn line(&self) -> usize {
        self.line
    }

    /// Returns the source text if the node is a scalar.
    pub fn as_str(&self) -> Option<&str> {
        match &self.kind {
            NodeKind::Scalar { text, .. } => Some(text),
            NodeKind::Sequence(_) | NodeKind::Mapping(_) => None,
        }
    }

    /// Returns `true` for `null`, `~` and a missing value.
    pub fn is_null(&self) -> bool {
        matches!(&self.kind, NodeKind::Scalar { text, schema: Some(schema) } if schema.resolve(text) == Scalar::Null)
    }

    /// Returns the items of a sequence. Other nodes have none.
    pub fn items(&self) -> &[Node] {
        if let NodeKind::Sequence(items) = &self.kind { items } else { &[] }
    }

    /// Returns the keys and values of a mapping. Other nodes have none.
    pub fn pairs(&self) -> &[(Node, Node)] {
        if let NodeKind::Mapping(pairs) = &self.kind { pairs } else { &[] }
    }

    /// Returns the value of `key` in a mapping, unless it is null.
    pub fn get(&self, key: &str) -> Option<&Node> {
        let (_, value) = self.pairs().iter().find(|(name, _)| name.as_str() == Some(key))?;
        (!value.is_null()).then_some(value)
    }

    /// Sets the value at a key path to the plain scalar `text`, creating mappings as needed. Used for
    /// command-line overrides.
    pub fn set(&mut self, path: &[&str], text: &str) {
        let Some((key, rest)) = path.split_first() else {
            *self = if text.is_empty() {
                Node::default()
            } else {
                Node::scalar(NO_LINE, text, Some(Schema::Text))
            };
            return;
        };

        if !matches!(self.kind, NodeKind::Mapping(_)) {
            *self = Node::mapping(self.line, vec![]);
        }
        let NodeKind::Mapping(pairs) = &mut self.kind else { return };
        let pairs = Arc::make_mut(pairs);

        if let Some((_, value)) = pairs.iter_mut().find(|(name, _)| name.as_str() == Some(key)) {
            value.set(rest, text);
        } else {
            let mut value = Node::mapping(NO_LINE, vec![]);
            value.set(rest, text);
            pairs.push((Node::scalar(NO_LINE, key, None), value));
        }
    }
}

impl Default for Node {
    /// Returns null.
    fn default() -> Self {
        Self::scalar(NO_LINE, "", Some(Schema::Core))
    }
}

/// Omits the content, which may have secrets.
impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("line", &self.line).finish_non_exhaustive()
    }
}
