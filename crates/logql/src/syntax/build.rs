//! Semantic actions, which build the AST as the parser reduces productions.
//!
//! Semantic errors, such as an invalid operand or regex, are deferred until the input is known to be
//! syntactically valid. The first one is then reported.

use skald_model::{MatchOp, Matcher, Selector};
use skald_regex::{Mode, Regex, RegexBudget};

use super::MAX_DEPTH;
use super::grammar::{Grammar, SemanticAction};
use super::lex::{Lexeme, Value};
use crate::ast::*;
use crate::error::ParseError;
use crate::functions::{RangeFunction, SampleSource, VectorFunction, VectorKind};
use crate::metric::apply_binary_op;
use crate::units;

/// A semantic value on the parser stack.
enum Node {
    Empty,
    /// A keyword, operator, identifier, number or flag: its token name and source text.
    Token(&'static str, String),
    String(String),
    Duration(i64),
    Bytes(u64),
    List(Vec<Node>),
    Expr(Expr),
    Log(LogExpr),
    Selector(Selector),
    Matcher(Matcher),
    Stage(Stage),
    LineFilter(LineFilter),
    LineOperand(LineOperand),
    Extraction(Extraction),
    LabelFilter(LabelFilter),
    LabelFormat(LabelFormat),
    NameOrMatcher(NameOrMatcher),
    Unwrap(Unwrap),
    Offset(i64),
    Range(LogRange),
    Grouping(Grouping),
    /// The modifiers of a binary operator: whether it has `bool`, and its vector matching.
    Modifier(bool, VectorMatching),
    Literal(f64),
}

struct LogRange {
    log: LogExpr,
    unwrap: Option<Unwrap>,
    interval: i64,
    offset: i64,
}

/// Maintains the parser's value stack.
pub(super) struct AstBuilder<'a> {
    grammar: &'a Grammar,
    /// Whether to round byte sizes as Loki does.
    rounds_bytes: bool,
    /// Semantic values with their AST depths.
    stack: Vec<(Node, u32)>,
    error: Option<ParseError>,
    regex_budget: &'a mut RegexBudget,
}

/// The values of a production's right-hand side, consumed left to right.
struct Children(std::vec::IntoIter<Node>);

const GRAMMAR_INVARIANT: &str = "child node is guaranteed by the grammar";

impl Children {
    fn find_map<T>(&mut self, f: impl Fn(Node) -> Option<T>) -> Option<T> {
        self.0.find_map(f)
    }
    /// Returns the next identifier, string or number.
    fn next_text(&mut self) -> Option<String> {
        self.find_map(|n| match n {
            Node::String(t) => Some(t),
            Node::Token("IDENTIFIER" | "NUMBER", t) => Some(t),
            _ => None,
        })
    }
    fn next_token(&mut self) -> (&'static str, String) {
        self.find_map(|n| if let Node::Token(name, text) = n { Some((name, text)) } else { None })
            .expect(GRAMMAR_INVARIANT)
    }
    fn next_list(&mut self) -> Vec<Node> {
        self.find_map(|n| if let Node::List(list) = n { Some(list) } else { None }).unwrap_or_default()
    }
    fn next_metric(&mut self) -> MetricExpr {
        self.find_map(|n| match n {
            Node::Expr(Expr::Metric(m)) => Some(m),
            Node::Literal(v) => Some(MetricExpr::Literal(v)),
            _ => None,
        })
        .expect(GRAMMAR_INVARIANT)
    }
    fn next_label_filter(&mut self) -> LabelFilter {
        self.find_map(|n| match n {
            Node::LabelFilter(f) => Some(f),
            Node::Matcher(m) => Some(LabelFilter::Matcher(m)),
            _ => None,
        })
        .expect(GRAMMAR_INVARIANT)
    }
}

fn token_texts(nodes: Vec<Node>) -> Vec<String> {
    nodes.into_iter().filter_map(|n| if let Node::Token(_, t) = n { Some(t) } else { None }).collect()
}

impl<'a> AstBuilder<'a> {
    pub(super) fn new(grammar: &'a Grammar, rounds_bytes: bool, regex_budget: &'a mut RegexBudget) -> Self {
        Self { grammar, rounds_bytes, stack: Vec::new(), error: None, regex_budget }
    }

    pub(super) fn shift(&mut self, lexeme: Lexeme<'_>) {
        let node = match lexeme.value {
            Value::Text(text) => Node::Token(self.grammar.name(lexeme.token), text.to_owned()),
            Value::String(text) => Node::String(text),
            Value::Duration(nanos) => Node::Duration(nanos),
            // Loki's frontend prints the query and its queriers reparse it. Printing rounds byte sizes, so
            // `77GiB` becomes 83 GB.
            Value::Bytes(bytes) if self.rounds_bytes => {
                Node::Bytes(units::parse_bytes(&units::format_bytes(bytes)).unwrap_or(bytes))
            }
            Value::Bytes(bytes) => Node::Bytes(bytes),
        };
        self.stack.push((node, 0));
    }

    pub(super) fn finish(mut self) -> Result<Expr, ParseError> {
        if let Some(error) = self.error {
            return Err(error);
        }
        match self.stack.pop() {
            Some((Node::Expr(expr), _)) => Ok(expr),
            Some((Node::Literal(v), _)) => Ok(Expr::Metric(MetricExpr::Literal(v))),
            _ => Err(ParseError::without_position("syntax error: unexpected $end")),
        }
    }

    /// Replaces the top `len` values of the stack with the result of the semantic action of `rule`.
    pub(super) fn reduce(&mut self, rule: u16, len: usize) -> Result<(), ParseError> {
        let action = self.grammar.actions[rule as usize];
        let children = self.stack.split_off(self.stack.len() - len);
        let adds_level = matches!(
            action,
            SemanticAction::Binary
                | SemanticAction::VectorAggregation
                | SemanticAction::LabelReplace
                | SemanticAction::LabelAnd
                | SemanticAction::LabelOr
        );
        let depth = children.iter().map(|(_, d)| *d).max().unwrap_or(0) + u32::from(adds_level);
        if depth > MAX_DEPTH {
            return Err(ParseError::without_position(format!(
                "query is nested too deeply (limit {MAX_DEPTH})"
            )));
        }
        let children: Vec<Node> = children.into_iter().map(|(n, _)| n).collect();
        let node = self.apply_action(action, children);
        self.stack.push((node, depth));
        Ok(())
    }

    /// Records a semantic error, unless one is already recorded.
    fn record_error(&mut self, message: impl Into<String>) {
        self.error.get_or_insert(ParseError::without_position(message));
    }

    fn apply_action(&mut self, action: SemanticAction, nodes: Vec<Node>) -> Node {
        if let SemanticAction::Pass = action {
            return pass_through(nodes);
        }
        if let SemanticAction::List = action {
            return list(nodes);
        }
        if let SemanticAction::LogRange | SemanticAction::LogQuery | SemanticAction::TrailingRange = action {
            return log(action, nodes);
        }
        let mut children = Children(nodes.into_iter());
        match action {
            SemanticAction::Pass
            | SemanticAction::List
            | SemanticAction::LogRange
            | SemanticAction::LogQuery
            | SemanticAction::TrailingRange
            | SemanticAction::Empty => Node::Empty,
            SemanticAction::Selector => {
                let as_matcher = |n| if let Node::Matcher(m) = n { Some(m) } else { None };
                Node::Selector(Selector::new(
                    children.next_list().into_iter().filter_map(as_matcher).collect(),
                ))
            }
            SemanticAction::Matcher => self.matcher(children),
            SemanticAction::LineFilter | SemanticAction::LineOr | SemanticAction::LineOperand => {
                self.line_filter(action, children)
            }
            SemanticAction::Json => Node::Stage(Stage::Json(extractions(children.next_list()))),
            SemanticAction::Logfmt => logfmt(children),
            SemanticAction::Regexp => self.regexp(children),
            SemanticAction::Pattern => self.pattern(children),
            SemanticAction::Unpack => Node::Stage(Stage::Unpack),
            SemanticAction::Extraction => {
                let name = children.next_text().expect(GRAMMAR_INVARIANT);
                let expression = children.next_text().unwrap_or_else(|| name.clone());
                Node::Extraction(Extraction { name, expression })
            }
            SemanticAction::LabelComparison => label_comparison(children),
            SemanticAction::LabelAnd => Node::LabelFilter(LabelFilter::And(
                children.next_label_filter().into(),
                children.next_label_filter().into(),
            )),
            SemanticAction::LabelOr => Node::LabelFilter(LabelFilter::Or(
                children.next_label_filter().into(),
                children.next_label_filter().into(),
            )),
            SemanticAction::LineFormat => {
                Node::Stage(Stage::LineFormat(children.next_text().expect(GRAMMAR_INVARIANT)))
            }
            SemanticAction::Decolorize => Node::Stage(Stage::Decolorize),
            SemanticAction::LabelFormats => {
                let as_label_format = |n| if let Node::LabelFormat(f) = n { Some(f) } else { None };
                Node::Stage(Stage::LabelFormat(
                    children.next_list().into_iter().filter_map(as_label_format).collect(),
                ))
            }
            SemanticAction::LabelFormat => label_format(children),
            SemanticAction::NameOrMatcher => Node::NameOrMatcher(match children.0.next() {
                Some(Node::Matcher(m)) => NameOrMatcher::Matcher(m),
                Some(Node::Token(_, name)) => NameOrMatcher::Name(name),
                _ => NameOrMatcher::Name(String::new()),
            }),
            SemanticAction::Drop | SemanticAction::Keep => {
                let as_operand = |n| if let Node::NameOrMatcher(p) = n { Some(p) } else { None };
                let operands = children.next_list().into_iter().filter_map(as_operand).collect();
                Node::Stage(if action == SemanticAction::Drop {
                    Stage::Drop(operands)
                } else {
                    Stage::Keep(operands)
                })
            }
            SemanticAction::Unwrap => unwrap(children),
            SemanticAction::UnwrapFilter => {
                let mut unwrap = children
                    .find_map(|n| if let Node::Unwrap(u) = n { Some(u) } else { None })
                    .expect(GRAMMAR_INVARIANT);
                unwrap.filters.push(children.next_label_filter());
                Node::Unwrap(unwrap)
            }
            SemanticAction::Offset => Node::Offset(
                children
                    .find_map(|n| if let Node::Duration(d) = n { Some(d) } else { None })
                    .expect(GRAMMAR_INVARIANT),
            ),
            SemanticAction::RangeAggregation => self.range_aggregation(children),
            SemanticAction::VectorAggregation => self.vector_aggregation(children),
            SemanticAction::Binary => self.binary(children),
            SemanticAction::Literal => self.literal(children),
            SemanticAction::LabelReplace => self.label_replace(children),
            SemanticAction::Vector => {
                let text = children.0.find_map(|n| match n {
                    Node::Token("NUMBER", t) => Some(t),
                    _ => None,
                });
                Node::Expr(Expr::Metric(MetricExpr::VectorLiteral(
                    self.number(&text.expect(GRAMMAR_INVARIANT)),
                )))
            }
            SemanticAction::Grouping => {
                let (keyword, _) = children.next_token();
                Node::Grouping(Grouping {
                    without: keyword == "without",
                    labels: token_texts(children.next_list()),
                })
            }
            SemanticAction::Modifier => modifier(children),
        }
    }

    fn number(&mut self, text: &str) -> f64 {
        units::parse_go_float(text).unwrap_or_else(|e| {
            self.record_error(format!("unable to parse literal as a float: {e}"));
            0.0
        })
    }

    fn literal(&mut self, mut children: Children) -> Node {
        let (name, text) = children.next_token();
        Node::Literal(match name {
            "NUMBER" => self.number(&text),
            sign => {
                let (_, text) = children.next_token();
                let value = self.number(&text);
                if sign == "-" { -value } else { value }
            }
        })
    }

    fn matcher(&mut self, mut children: Children) -> Node {
        let (_, name) = children.next_token();
        let op = MatchOp::parse(children.next_token().0).expect(GRAMMAR_INVARIANT);
        let value = children.next_text().expect(GRAMMAR_INVARIANT);
        Node::Matcher(Matcher::with_budget(&name, op, &value, self.regex_budget).unwrap_or_else(|e| {
            self.record_error(e.to_string());
            Matcher::new(&name, MatchOp::Equal, &value).expect("equality matchers are infallible")
        }))
    }

    fn regexp(&mut self, mut children: Children) -> Node {
        let text = children.next_text().expect(GRAMMAR_INVARIANT);
        if let Err(e) = crate::pipeline::check_regexp(&text, self.regex_budget) {
            self.record_error(format!("invalid regexp parser: {e}"));
        }
        Node::Stage(Stage::Regexp(text))
    }

    fn pattern(&mut self, mut children: Children) -> Node {
        let text = children.next_text().expect(GRAMMAR_INVARIANT);
        if let Err(e) = crate::pipeline::check_pattern(&text) {
            self.record_error(format!("invalid pattern parser: {e}"));
        }
        Node::Stage(Stage::Pattern(text))
    }

    fn range_aggregation(&mut self, mut children: Children) -> Node {
        let function = RangeFunction::from_token(children.next_token().0).expect(GRAMMAR_INVARIANT);
        let mut parameter = None;
        let mut label = None;
        let mut range = None;
        let mut grouping = None;
        for node in children.0 {
            match node {
                Node::Token("NUMBER", text) => parameter = Some(text),
                Node::Token("IDENTIFIER", name) => label = Some(name),
                Node::Range(r) => range = Some(r),
                Node::Grouping(g) => grouping = Some(g),
                _ => {}
            }
        }
        let LogRange { log, unwrap, interval, offset } = range.expect(GRAMMAR_INVARIANT);
        let name = function.name;
        match &parameter {
            Some(text) if !function.has_parameter => {
                self.record_error(format!("parameter {text} not supported for operation {name}"));
            }
            None if function.has_parameter => {
                self.record_error(format!("parameter required for operation {name}"));
            }
            _ if grouping.is_some() && !function.allows_grouping => {
                self.record_error(format!("grouping not allowed for {name} aggregation"));
            }
            _ if unwrap.is_some() && !function.sample_source.allows_unwrap() => {
                self.record_error(format!("invalid aggregation {name} with unwrap"));
            }
            _ if unwrap.is_none() && function.sample_source == SampleSource::Unwrapped => {
                self.record_error(format!("invalid aggregation {name} without unwrap"));
            }
            _ => {}
        }
        let parameter = parameter.map(|text| {
            units::parse_go_float(&text).unwrap_or_else(|e| {
                self.record_error(format!("invalid parameter for operation {name}: {e}"));
                0.0
            })
        });
        // Only `approx_count_distinct` takes a label argument. The AST represents it as an `unwrap` that
        // hashes the label's values.
        let unwrap =
            label.map(|label| Unwrap { label, conversion: Conversion::Hash, filters: vec![] }).or(unwrap);
        let range = RangeAggregation { function, parameter, log, unwrap, interval, offset, grouping };
        Node::Expr(Expr::Metric(MetricExpr::Range(range.into())))
    }

    fn vector_aggregation(&mut self, mut children: Children) -> Node {
        let function = VectorFunction::from_token(children.next_token().0).expect(GRAMMAR_INVARIANT);
        let mut parameter = None;
        let mut inner = None;
        let mut grouping = None;
        for node in children.0 {
            match node {
                Node::Token("NUMBER", text) => parameter = Some(text),
                Node::Expr(Expr::Metric(m)) => inner = Some(m),
                Node::Literal(v) => inner = Some(MetricExpr::Literal(v)),
                Node::Grouping(g) => grouping = Some(g),
                _ => {}
            }
        }
        let name = function.name;
        let mut count = None;
        if let VectorKind::TopK { approximate, .. } = function.kind {
            match parameter.as_ref().map(|t| (t, t.parse::<i64>())) {
                None => self.record_error(format!("parameter required for operation {name}")),
                Some((text, Err(_))) => self.record_error(format!("invalid parameter {name}({text},")),
                Some((text, Ok(k))) if k <= 0 => {
                    self.record_error(format!("invalid parameter (must be greater than 0) {name}({text}"));
                }
                Some((_, Ok(k))) => count = Some(k),
            }
            if approximate && grouping.is_some() {
                self.record_error(format!("grouping not allowed for {name} aggregation"));
            }
        } else if let Some(text) = parameter {
            self.record_error(format!("unsupported parameter for operation {name}({text},"));
        }
        let vector = VectorAggregation {
            function,
            parameter: count,
            inner: inner.expect(GRAMMAR_INVARIANT),
            grouping,
        };
        Node::Expr(Expr::Metric(MetricExpr::Vector(vector.into())))
    }

    fn binary(&mut self, children: Children) -> Node {
        let mut op = None;
        let mut modifier = None;
        let mut operands = vec![];
        for node in children.0 {
            match node {
                Node::Token(name, _) => op = Some(name),
                Node::Modifier(returns_bool, matching) => modifier = Some((returns_bool, matching)),
                Node::Expr(e) => operands.push(e),
                Node::Literal(v) => operands.push(Expr::Metric(MetricExpr::Literal(v))),
                _ => {}
            }
        }
        let name = op.expect(GRAMMAR_INVARIANT);
        let op = BinaryOp::parse(name).expect(GRAMMAR_INVARIANT);
        let right = operands.pop().expect(GRAMMAR_INVARIANT);
        let left = operands.pop().expect(GRAMMAR_INVARIANT);
        let mut check_operand = |expr: Expr, which: &str| match expr {
            Expr::Metric(MetricExpr::Literal(v)) if op.as_set_op().is_some() => {
                self.record_error(format!(
                    "unexpected literal for {which} leg of logical/set binary operation ({name}): {v:.6}"
                ));
                MetricExpr::Literal(v)
            }
            Expr::Metric(m) => m,
            Expr::Log(log) => {
                let kind = if log.stages.is_empty() { "MatchersExpr" } else { "PipelineExpr" };
                self.record_error(format!(
                    "unexpected type for {which} leg of binary operation ({name}): *syntax.{kind}"
                ));
                MetricExpr::Literal(0.0)
            }
        };
        let left = check_operand(left, "left");
        let right = check_operand(right, "right");
        if let (MetricExpr::Literal(a), MetricExpr::Literal(b)) = (&left, &right) {
            return Node::Literal(apply_binary_op(op, *a, *b));
        }
        let (returns_bool, matching) = modifier.unwrap_or_default();
        let binary = Binary { op, returns_bool, matching, left, right };
        Node::Expr(Expr::Metric(MetricExpr::Binary(binary.into())))
    }

    fn line_filter(&mut self, action: SemanticAction, mut children: Children) -> Node {
        let mut filter = match action {
            SemanticAction::LineOperand => {
                return Node::LineOperand(match children.0.next() {
                    Some(Node::String(text)) => LineOperand::Text(text),
                    Some(Node::Token("pattern", _)) => {
                        LineOperand::Pattern(children.next_text().expect(GRAMMAR_INVARIANT))
                    }
                    Some(Node::Token("OPERAND", name)) => {
                        let text = children.next_text().expect(GRAMMAR_INVARIANT);
                        if name.eq_ignore_ascii_case("field") {
                            LineOperand::Field(text)
                        } else {
                            LineOperand::Anywhere(text)
                        }
                    }
                    _ => LineOperand::Ip(children.next_text().expect(GRAMMAR_INVARIANT)),
                });
            }
            SemanticAction::LineFilter => LineFilter {
                op: LineOp::parse(children.next_token().0).expect(GRAMMAR_INVARIANT),
                alternatives: vec![],
            },
            _ => children
                .find_map(|n| if let Node::LineFilter(f) = n { Some(f) } else { None })
                .expect(GRAMMAR_INVARIANT),
        };
        for node in children.0 {
            let Node::LineOperand(operand) = node else { continue };
            filter.alternatives.push(match (operand, filter.op) {
                (LineOperand::Text(text), LineOp::Matches | LineOp::NotMatches) => {
                    // An invalid regex is an error only once the query matches a stream.
                    let regex = self.regex_budget.compile(&text, Mode::Search);
                    regex.map_or(LineOperand::Text(text), LineOperand::Regex)
                }
                (operand, _) => operand,
            });
        }
        Node::LineFilter(filter)
    }

    fn label_replace(&mut self, mut children: Children) -> Node {
        let inner = children.next_metric();
        let mut text = || children.next_text().expect(GRAMMAR_INVARIANT);
        let destination = text();
        let replacement = text();
        let source = text();
        let pattern = text();
        let regex = self.regex_budget.compile(&pattern, Mode::Anchored).unwrap_or_else(|e| {
            // Loki compiles the regex with explicit anchors, which appear in its error message.
            let anchored = format!("^(?:{pattern})$");
            let error = self.regex_budget.compile(&anchored, Mode::Search).err().unwrap_or(e);
            self.record_error(format!("invalid regex in label_replace: {error}"));
            Regex::new("", Mode::Anchored).expect("empty regex is valid")
        });
        let replace = LabelReplace { inner, destination, replacement, source, pattern, regex };
        Node::Expr(Expr::Metric(MetricExpr::LabelReplace(replace.into())))
    }
}

/// Returns the first child that is neither empty nor a plain token, falling back to the last token.
fn pass_through(nodes: Vec<Node>) -> Node {
    let mut token = Node::Empty;
    for node in nodes {
        match node {
            Node::Empty => {}
            Node::Token(..) => token = node,
            node => return node,
        }
    }
    token
}

fn list(nodes: Vec<Node>) -> Node {
    let mut nodes = nodes.into_iter();
    match (nodes.next(), nodes.next_back()) {
        // `items , item` and `items item`
        (Some(Node::List(mut items)), Some(item)) => {
            items.push(item);
            Node::List(items)
        }
        (Some(item), _) => Node::List(vec![item]),
        _ => Node::List(vec![]),
    }
}

/// Combines selector, pipeline, unwrap, range and offset, in any order that the grammar allows.
fn log(action: SemanticAction, nodes: Vec<Node>) -> Node {
    let mut log = LogExpr { selector: Selector::default(), stages: vec![], range: None };
    let mut unwrap = None;
    let mut interval = None;
    let mut offset = 0;
    for node in nodes {
        match node {
            Node::Log(l) => log = l,
            Node::Selector(s) => log.selector = s,
            Node::List(items) => log.stages = stages(items),
            Node::Unwrap(u) => unwrap = Some(u),
            Node::Duration(d) => interval = Some(d),
            Node::Offset(o) => offset = o,
            _ => {}
        }
    }
    match (action, interval) {
        (SemanticAction::LogQuery, _) => Node::Expr(Expr::Log(log)),
        (SemanticAction::TrailingRange, range) => Node::Expr(Expr::Log(LogExpr { range, ..log })),
        (_, Some(interval)) => Node::Range(LogRange { log, unwrap, interval, offset }),
        _ => Node::Log(log),
    }
}

fn stages(nodes: Vec<Node>) -> Vec<Stage> {
    let mut out = vec![];
    for node in nodes {
        match node {
            Node::Stage(s) => out.push(s),
            Node::LabelFilter(f) => out.push(Stage::LabelFilter(f)),
            Node::Matcher(m) => out.push(Stage::LabelFilter(LabelFilter::Matcher(m))),
            Node::LineFilter(f) => out.push(Stage::LineFilter(f)),
            Node::List(list) => out.extend(stages(list)),
            _ => {}
        }
    }
    out
}

fn extractions(nodes: Vec<Node>) -> Vec<Extraction> {
    nodes.into_iter().filter_map(|n| if let Node::Extraction(e) = n { Some(e) } else { None }).collect()
}

fn logfmt(children: Children) -> Node {
    let mut strict = false;
    let mut keep_empty = false;
    let mut labels = vec![];
    for node in children.0 {
        let Node::List(list) = node else { continue };
        if let Some(Node::Token(..)) = list.first() {
            let flags = token_texts(list);
            strict = flags.iter().any(|f| f == "--strict");
            keep_empty = flags.iter().any(|f| f == "--keep-empty");
        } else {
            labels = extractions(list);
        }
    }
    Node::Stage(Stage::Logfmt { strict, keep_empty, extractions: labels })
}

fn label_comparison(mut children: Children) -> Node {
    let (_, name) = children.next_token();
    let (operator, _) = children.next_token();
    let comparison =
        Comparison::parse(if operator == "=" { "==" } else { operator }).expect(GRAMMAR_INVARIANT);
    let filter = children.find_map(|n| match n {
        Node::Literal(v) => Some(LabelFilter::Number(name.clone(), comparison, v)),
        Node::Duration(d) => Some(LabelFilter::Duration(name.clone(), comparison, d)),
        Node::Bytes(b) => Some(LabelFilter::Bytes(name.clone(), comparison, b)),
        Node::String(pattern) => {
            Some(LabelFilter::Ip { name: name.clone(), negated: operator == "!=", pattern })
        }
        _ => None,
    });
    Node::LabelFilter(filter.expect(GRAMMAR_INVARIANT))
}

fn label_format(mut children: Children) -> Node {
    let (_, name) = children.next_token();
    let value = children.find_map(|n| match n {
        Node::String(t) => Some(LabelFormatValue::Template(t)),
        Node::Token("IDENTIFIER", source) => Some(LabelFormatValue::Rename(source)),
        _ => None,
    });
    Node::LabelFormat(LabelFormat { name, value: value.expect(GRAMMAR_INVARIANT) })
}

fn unwrap(children: Children) -> Node {
    let mut conversion = Conversion::Number;
    let mut label = String::new();
    for node in children.0 {
        match node {
            Node::Token("BYTES_CONV", _) => conversion = Conversion::Bytes,
            Node::Token("DURATION_CONV", _) => conversion = Conversion::Duration,
            Node::Token("DURATION_SECONDS_CONV", _) => conversion = Conversion::DurationSeconds,
            Node::Token("IDENTIFIER", name) => label = name,
            _ => {}
        }
    }
    Node::Unwrap(Unwrap { label, conversion, filters: vec![] })
}

fn modifier(children: Children) -> Node {
    let mut returns_bool = false;
    let mut matching = VectorMatching::default();
    let mut has_group_modifier = false;
    for node in children.0 {
        match node {
            Node::Modifier(b, m) => (returns_bool, matching) = (b, m),
            Node::Token("bool", _) => returns_bool = true,
            Node::Token(keyword @ ("on" | "ignoring"), _) => {
                matching.explicit = true;
                matching.on = keyword == "on";
            }
            Node::Token(keyword @ ("group_left" | "group_right"), _) => {
                has_group_modifier = true;
                matching.cardinality =
                    if keyword == "group_left" { Cardinality::ManyToOne } else { Cardinality::OneToMany };
            }
            Node::List(labels) if has_group_modifier => matching.include = token_texts(labels),
            Node::List(labels) => matching.labels = token_texts(labels),
            _ => {}
        }
    }
    Node::Modifier(returns_bool, matching)
}
