//! Builds [`Node`] trees from the events of a YAML parser.
//!
//! An *anchor* (`&name`) marks a node, and an *alias* (`*name`) repeats it. A *plain* scalar has no quotes, so it may
//! stand for a number, a boolean or null rather than a string.

use std::collections::HashMap;

use serde_saphyr::granit_parser::{self, Event, Parser, ScalarStyle};

use super::error::{Error, ErrorKind};
use super::node::{Node, NodeKind};
use super::scalar::Schema;

/// Maximum nesting depth, with aliases expanded. It protects the stack, because deserializers recurse.
const MAX_DEPTH: usize = 100;
/// The approximate memory of a deserialized node, without its text.
const NODE_BYTES: usize = 64;
/// The parser's anchor ID for a node that has no anchor.
const NO_ANCHOR: usize = 0;

/// Settings of the parser.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Decides the type of a plain scalar, such as `yes`, when the value being deserialized accepts any type.
    pub schema: Schema,
    /// How much memory aliases may add to the deserialized values. Guards against "billion laughs" documents.
    pub max_alias_bytes: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self { schema: Schema::Core, max_alias_bytes: 64 << 20 }
    }
}

/// Parses the only document of `text`. Without one, the result is null.
///
/// # Errors
/// Fails if the document is malformed, has a duplicate key, exceeds a limit, or is followed by another one.
pub fn parse(text: &str, options: Options) -> Result<Node, Error> {
    let mut documents =
        documents(text, options).filter(|document| !document.as_ref().is_ok_and(Node::is_null));
    let first = documents.next().transpose()?;
    match documents.next().transpose()? {
        Some(second) => Err(Error::invalid(second.line, "expected one YAML document; remove the --- above")),
        None => Ok(first.unwrap_or_default()),
    }
}

/// Like [`parse`], but ignores further documents, as Go programs do.
///
/// # Errors
/// Fails if the first document is invalid.
pub fn parse_first(text: &str, options: Options) -> Result<Node, Error> {
    // The parser rejects tabs as indentation, except at the very start of the text.
    if text.starts_with('\t') {
        return Err(Error::new(1, ErrorKind::Syntax("indent with spaces, not tabs".into())));
    }
    documents(text, options).next().transpose().map(Option::unwrap_or_default)
}

/// Yields the documents of `text`, up to the first error. See [`parse`].
pub fn documents(text: &str, options: Options) -> impl Iterator<Item = Result<Node, Error>> {
    let mut builder = TreeBuilder { options, stack: Vec::new(), anchors: HashMap::new(), alias_bytes: 0 };
    let mut parser_options = granit_parser::Options::default();
    // The parser would otherwise buffer comments, and fail on a long block of them.
    parser_options.emit_comments = false;
    parser_options.block_scalar_eof_without_line_feed = true;

    let documents =
        Parser::new_from_str_with_options(text, parser_options).filter_map(move |event| match event {
            Ok((event, span)) => builder.handle_event(event, span.start.line()).transpose(),
            Err(error) => Some(Err(Error::new(error.marker().line(), ErrorKind::Syntax(error.info())))),
        });

    // Yield the first error, and then stop.
    let mut has_failed = false;
    documents.take_while(move |document| {
        let follows_error = has_failed;
        has_failed = document.is_err();
        !follows_error
    })
}

struct TreeBuilder {
    options: Options,
    stack: Vec<OpenCollection>,
    anchors: HashMap<usize, Subtree>,
    alias_bytes: usize,
}

/// A complete node, and its size with aliases expanded.
#[derive(Clone)]
struct Subtree {
    node: Node,
    bytes: usize,
    depth: usize,
}

/// A sequence or mapping that is still being parsed.
struct OpenCollection {
    line: usize,
    /// The parser's ID of the collection's anchor, or [`NO_ANCHOR`].
    anchor: usize,
    items: Vec<Node>,
    bytes: usize,
    depth: usize,
}

impl TreeBuilder {
    /// Returns the root of a document once it is complete.
    fn handle_event(&mut self, event: Event<'_>, line: usize) -> Result<Option<Node>, Error> {
        match event {
            Event::Scalar { value: text, style, anchor_id, tag, .. } => {
                let is_plain = match tag {
                    // YAML reads an unquoted `!secret` as a tag on an empty value, which is rarely what was meant.
                    Some(tag) if text.is_empty() && !tag.is_yaml_core_schema() => {
                        return Err(Error::invalid(line, "quote a value that starts with !"));
                    }
                    Some(tag) => ["null", "bool", "int", "float"].contains(&tag.suffix()),
                    None => matches!(style, ScalarStyle::Plain { .. }),
                };

                let node = Node::scalar(line, &text, is_plain.then_some(self.options.schema));
                self.add(Subtree { node, bytes: NODE_BYTES + text.len(), depth: 0 }, anchor_id)
            }
            Event::SequenceStart { anchor_id, .. } | Event::MappingStart { anchor_id, .. } => {
                self.stack.push(OpenCollection {
                    line,
                    anchor: anchor_id,
                    items: Vec::new(),
                    bytes: NODE_BYTES,
                    depth: 1,
                });
                Ok(None)
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                let Some(OpenCollection { line, anchor, items, bytes, depth }) = self.stack.pop() else {
                    return Ok(None);
                };

                let node = match event {
                    Event::MappingEnd { .. } => Node::mapping(line, collect_pairs(&items)?),
                    _ => Node::sequence(line, items),
                };
                self.add(Subtree { node, bytes, depth }, anchor)
            }
            Event::Alias { anchor_id, .. } => self.add_alias(anchor_id, line),
            _ => Ok(None),
        }
    }

    /// Adds another copy of the subtree at `anchor`, and charges it to the budget for aliases.
    fn add_alias(&mut self, anchor: usize, line: usize) -> Result<Option<Node>, Error> {
        let Some(subtree) = self.anchors.get(&anchor).cloned() else {
            return Err(Error::new(line, ErrorKind::Syntax("an anchor contains itself".into())));
        };

        self.alias_bytes += subtree.bytes;
        if self.alias_bytes > self.options.max_alias_bytes {
            return Err(Error::new(line, ErrorKind::ExcessiveAliasing(self.options.max_alias_bytes)));
        }
        self.add(subtree, NO_ANCHOR)
    }

    /// Appends `subtree` to the innermost open collection. Without one, it is the root, and is returned.
    fn add(&mut self, subtree: Subtree, anchor: usize) -> Result<Option<Node>, Error> {
        if self.stack.len() + subtree.depth > MAX_DEPTH {
            return Err(Error::new(subtree.node.line, ErrorKind::TooDeep));
        }
        if anchor != NO_ANCHOR {
            self.anchors.insert(anchor, subtree.clone());
        }

        let Some(parent) = self.stack.last_mut() else { return Ok(Some(subtree.node)) };
        parent.bytes += subtree.bytes;
        parent.depth = parent.depth.max(subtree.depth + 1);
        parent.items.push(subtree.node);
        Ok(None)
    }
}

/// Pairs up alternating keys and values. A merge key (`<<`) adds the pairs whose keys are not yet set.
fn collect_pairs(items: &[Node]) -> Result<Vec<(Node, Node)>, Error> {
    let mut pairs = Vec::with_capacity(items.len() / 2);
    let mut lines = HashMap::new();
    let mut merged = Vec::new();

    for [key, value] in items.as_chunks().0 {
        let NodeKind::Scalar { text, schema } = &key.kind else {
            return Err(Error::invalid(
                key.line,
                "invalid key: expected a string; quote a value that starts with a brace",
            ));
        };

        // Only plain scalars have a schema. A quoted `"<<"` is an ordinary key.
        let is_merge_key = &**text == "<<" && schema.is_some();
        if is_merge_key {
            match &value.kind {
                NodeKind::Sequence(maps) => merged.extend(maps.iter()),
                _ => merged.push(value),
            }
        } else if let Some(first) = lines.insert(&**text, key.line) {
            return Err(Error::invalid(
                key.line,
                format!("duplicate key {text}, first defined on line {first}"),
            ));
        } else {
            // A key is never null, so that a tenant or a label can be called `null`.
            pairs.push((Node::scalar(key.line, text, schema.and(Some(Schema::Text))), value.clone()));
        }
    }

    for map in merged {
        if !matches!(map.kind, NodeKind::Mapping(_)) {
            return Err(Error::invalid(map.line, "the value of << must be a map or a list of maps"));
        }
        for (key, value) in map.pairs() {
            if lines.insert(key.as_str().unwrap_or_default(), key.line).is_none() {
                pairs.push((key.clone(), value.clone()));
            }
        }
    }
    Ok(pairs)
}
