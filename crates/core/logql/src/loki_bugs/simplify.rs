//! Loki's simplification of label filter regexes to string comparisons.
//!
//! Loki reuses its line filter simplifier, which treats regexes as unanchored. As a result, `=~ "err.*"`
//! matches any value that *contains* `err`, while `=~ "err[a-z]*"` must match the entire value. Alternatives
//! with a common prefix also become substring searches, because Go parses `warn|write` as `w(arn|rite)`. See
//! the conformance case `label-filters-075`.

use regex_syntax::ast::{self, Ast, GroupKind, RepetitionKind};

/// The longest concatenation that Loki simplifies is `.*literal.*`.
const MAX_CONCAT_NODES: usize = 3;

/// A regex syntax tree, restricted to the constructs that can be simplified.
#[derive(Clone, Debug, PartialEq)]
enum Node {
    Empty,
    Literal(String),
    /// `.*`
    AnyStar,
    /// `.+`
    AnyPlus,
    Concat(Vec<Node>),
    Alternate(Vec<Node>),
    /// Any construct that prevents simplification.
    Other,
}

/// Returns Loki's simplification of `expression`, a disjunction of string comparisons, or `None` if Loki evaluates it as a
/// regex. The result is a regex for a label matcher, which is anchored and whose `.` matches newlines.
pub(crate) fn simplify_regex(expression: &str) -> Option<String> {
    // Only literals, `.`, `*`, `+`, `|` and groups are simplified, which Go and Rust parse identically.
    if expression.contains("(?") || expression.contains('\\') {
        return None;
    }
    let ast = ast::parse::Parser::new().parse(expression).ok()?;
    simplify(&to_node(&ast))
}

fn to_node(ast: &Ast) -> Node {
    match ast {
        Ast::Empty(_) => Node::Empty,
        Ast::Literal(literal) => Node::Literal(literal.c.to_string()),
        Ast::Group(group) if matches!(group.kind, GroupKind::CaptureIndex(_)) => to_node(&group.ast),
        Ast::Repetition(repeat) if matches!(*repeat.ast, Ast::Dot(_)) && repeat.greedy => {
            match repeat.op.kind {
                RepetitionKind::ZeroOrMore => Node::AnyStar,
                RepetitionKind::OneOrMore => Node::AnyPlus,
                _ => Node::Other,
            }
        }
        Ast::Concat(concat) => flatten_concat(&concat.asts),
        Ast::Alternation(alternation) => factor_alternation(alternation.asts.iter().map(to_node).collect()),
        _ => Node::Other,
    }
}

/// Joins adjacent literals, and inlines nested concatenations.
fn flatten_concat(parts: &[Ast]) -> Node {
    let mut nodes: Vec<Node> = vec![];
    for node in parts.iter().map(to_node) {
        match (nodes.last_mut(), node) {
            (Some(Node::Literal(previous)), Node::Literal(text)) => previous.push_str(&text),
            (_, Node::Concat(inner)) => nodes.extend(inner),
            (_, node) => nodes.push(node),
        }
    }
    if nodes.len() == 1 { nodes.remove(0) } else { Node::Concat(nodes) }
}

/// Returns the literal that `node` starts with, or an empty string.
fn literal_prefix(node: &Node) -> &str {
    match node {
        Node::Literal(text) => text,
        Node::Concat(nodes) => match nodes.first() {
            Some(Node::Literal(text)) => text,
            _ => "",
        },
        _ => "",
    }
}

fn strip_literal_prefix(node: Node, len: usize) -> Node {
    match node {
        Node::Literal(text) if text.len() == len => Node::Empty,
        Node::Literal(text) => Node::Literal(text[len..].to_owned()),
        Node::Concat(mut nodes) => {
            match strip_literal_prefix(nodes.remove(0), len) {
                Node::Empty => {}
                first => nodes.insert(0, first),
            }
            if nodes.len() == 1 { nodes.remove(0) } else { Node::Concat(nodes) }
        }
        other => other,
    }
}

fn common_prefix_len(a: &str, b: &str) -> usize {
    a.chars().zip(b.chars()).take_while(|(a, b)| a == b).map(|(shared, _)| shared.len_utf8()).sum()
}

/// Factors an alternation as Go's `regexp/syntax` does: adjacent branches share their common prefix, and
/// adjacent single characters become a class.
fn factor_alternation(nodes: Vec<Node>) -> Node {
    let mut out: Vec<Node> = vec![];
    // `run` collects adjacent branches whose first `prefix_len` bytes are equal.
    let mut run: Vec<Node> = vec![];
    let mut prefix_len = 0;

    for node in nodes {
        let common = match run.first() {
            None => 0,
            Some(first) => common_prefix_len(&literal_prefix(first)[..prefix_len], literal_prefix(&node)),
        };
        if common == 0 {
            out.extend(factor_run(std::mem::take(&mut run), prefix_len));
            prefix_len = literal_prefix(&node).len();
        } else {
            prefix_len = common;
        }
        run.push(node);
    }
    out.extend(factor_run(run, prefix_len));

    // Go would merge these branches into a character class, which Loki does not simplify.
    if out.windows(2).any(|pair| pair.iter().all(is_single_char)) {
        return Node::Other;
    }
    out.dedup_by(|a, b| matches!((a, b), (Node::Empty, Node::Empty)));
    if out.len() == 1 { out.remove(0) } else { Node::Alternate(out) }
}

/// Combines branches whose first `prefix_len` bytes are equal into one node. Returns `None` if there are none.
fn factor_run(mut run: Vec<Node>, prefix_len: usize) -> Option<Node> {
    if run.len() < 2 {
        return run.pop();
    }
    let prefix = literal_prefix(&run[0])[..prefix_len].to_owned();
    let suffixes = run.into_iter().map(|node| strip_literal_prefix(node, prefix_len)).collect();
    Some(Node::Concat(vec![Node::Literal(prefix), factor_alternation(suffixes)]))
}

fn is_single_char(node: &Node) -> bool {
    matches!(node, Node::Literal(text) if text.chars().count() == 1)
}

fn simplify(node: &Node) -> Option<String> {
    match node {
        Node::Empty | Node::AnyStar => Some(".*".to_owned()),
        Node::AnyPlus => Some(".+".to_owned()),
        Node::Literal(text) => Some(regex_syntax::escape(text)),
        Node::Alternate(nodes) => Some(nodes.iter().map(simplify).collect::<Option<Vec<_>>>()?.join("|")),
        Node::Concat(nodes) => simplify_concat(nodes, ""),
        Node::Other => None,
    }
}

fn contains(text: &str) -> String {
    format!(".*{}.*", regex_syntax::escape(text))
}

/// Simplifies a literal that is surrounded by `.*` or followed by an alternation. `prefix` is the literal text that an
/// enclosing concatenation puts before `nodes`. For example, `w(arn|rite)` becomes "contains `warn` or `write`".
fn simplify_concat(nodes: &[Node], prefix: &str) -> Option<String> {
    let nodes: Vec<&Node> = nodes.iter().filter(|node| **node != Node::Empty).collect();
    if nodes.len() > MAX_CONCAT_NODES {
        return None;
    }

    let mut literal = if prefix.is_empty() { None } else { Some(prefix.to_owned()) };
    let mut has_own_literal = false;
    let mut branches = vec![];
    for node in nodes {
        match node {
            Node::Literal(_) if has_own_literal => return None,
            Node::Literal(text) => {
                has_own_literal = true;
                literal.get_or_insert_default().push_str(text);
            }
            Node::Alternate(suffixes) => {
                for suffix in suffixes {
                    branches.push(simplify_suffix(literal.as_deref()?, suffix)?);
                }
            }
            Node::AnyStar => {}
            _ => return None,
        }
    }

    Some(if branches.is_empty() { contains(&literal?) } else { branches.join("|") })
}

/// Simplifies one branch of an alternation that follows `literal`.
fn simplify_suffix(literal: &str, suffix: &Node) -> Option<String> {
    match suffix {
        Node::Empty | Node::AnyStar => Some(contains(literal)),
        Node::Literal(text) => Some(contains(&format!("{literal}{text}"))),
        Node::Concat(nodes) => simplify_concat(nodes, literal),
        Node::AnyPlus | Node::Alternate(_) | Node::Other => None,
    }
}

#[cfg(test)]
mod tests {
    use skald_model::{MatchOp, Matcher};

    use super::*;

    #[track_caller]
    fn check(expression: &str, value: &str, expected: Option<bool>) {
        let matcher = |regex: String| Matcher::new("a", MatchOp::Match, &regex).unwrap();
        assert_eq!(
            simplify_regex(expression).map(|r| matcher(r).matches(value)),
            expected,
            "{expression} on {value}"
        );
    }

    #[test]
    fn matches_loki_simplification() {
        check("0.*", "9018", Some(true));
        check("err.*|warn", "stderr", Some(true));
        check("err.*|warn", "warning", Some(false));
        check("warn|error", "error", Some(true));
        check("warn|error", "errors", Some(false));
        check("warn|write", "unwarned", Some(true));
        check(".*a.*", "bab", Some(true));
        check("a-#&~].*", "\na-#&~]\n", Some(true));
        check(".*", "", Some(true));
        check(".+", "", Some(false));
        check("a[0-9]", "a1", None);
        check("a|b", "a", None);
        check("a.*b", "ab", None);
        check(r"a\.b", "a.b", None);
        check("(s|w).*", "x", None);
    }
}
