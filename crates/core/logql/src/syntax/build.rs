//! Semantic actions, which build the AST as the parser reduces productions.
//!
//! Each action receives the values of a production's right-hand side as [`Children`]. For `app = "x"`, they are
//! `Token("IDENTIFIER", "app")`, `Token("=", "=")` and `String("x")`, and the action returns a `Matcher`. Several
//! productions can share an action, so actions pick their children by type rather than by position.
//!
//! Semantic errors, such as an invalid operand or regex, are deferred until the input is known to be
//! syntactically valid. The first one is then reported. Until then, a placeholder stands in for the invalid value.

use std::time::Duration;

use skald_model::time::duration;
use skald_model::{MatchOp, Matcher, Selector};
use skald_regex::{Mode, Regex, RegexBudget};

use super::MAX_DEPTH;
use super::grammar::{Grammar, SemanticAction};
use super::lex::{Lexeme, Value};
use crate::ast::*;
use crate::error::ParseError;
use crate::functions::{RangeFunction, SampleSource, VectorFunction, VectorKind};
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
    EntryOperand(EntryOperand),
    Extraction(Extraction),
    LabelFilter(LabelFilter),
    LabelFormat(LabelFormat),
    NameOrMatcher(NameOrMatcher),
    Unwrap(Unwrap),
    Offset(i64),
    Range(LogRange),
    Grouping(Grouping),
    Modifier(Modifier),
    Literal(f64),
}

/// The modifiers of a binary operator.
#[derive(Default)]
struct Modifier {
    returns_bool: bool,
    matching: VectorMatching,
}

/// A semantic value with the depth of its AST.
struct StackItem {
    node: Node,
    depth: u32,
}

struct LogRange {
    log: LogExpr,
    unwrap: Option<Unwrap>,
    interval: Duration,
    offset_nanos: i64,
}

/// Maintains the parser's value stack.
pub(super) struct AstBuilder<'a> {
    grammar: &'a Grammar,
    /// Whether to round byte sizes as Loki does.
    rounds_bytes: bool,
    stack: Vec<StackItem>,
    error: Option<ParseError>,
    regex_budget: &'a mut RegexBudget,
}

/// The values of a production's right-hand side, consumed left to right.
struct Children(std::vec::IntoIter<Node>);

const GRAMMAR_INVARIANT: &str = "child node is guaranteed by the grammar";

/// Returns a function that unwraps one variant of [`Node`], and returns `None` for the others.
macro_rules! variant {
    ($variant:path) => {
        |node| if let $variant(value) = node { Some(value) } else { None }
    };
}

/// Each method skips the children before the one that it returns.
impl Children {
    /// Returns the next child that `select` accepts. The production must have one.
    fn next<T>(&mut self, select: impl Fn(Node) -> Option<T>) -> T {
        self.0.find_map(select).expect(GRAMMAR_INVARIANT)
    }

    /// Returns the next identifier, string or number.
    fn next_text(&mut self) -> String {
        self.next(Node::into_text)
    }

    /// Returns the name of the next token.
    fn next_token(&mut self) -> &'static str {
        self.next(|node| if let Node::Token(name, _) = node { Some(name) } else { None })
    }

    /// Returns the items of the next list, or none if the production has no list.
    fn next_list<T>(&mut self, select: impl Fn(Node) -> Option<T>) -> Vec<T> {
        let items = self.0.find_map(variant!(Node::List)).unwrap_or_default();
        items.into_iter().filter_map(select).collect()
    }
}

impl Node {
    fn metric(expr: MetricExpr) -> Self {
        Node::Expr(Expr::Metric(expr))
    }

    fn into_text(self) -> Option<String> {
        match self {
            Node::String(text) | Node::Token("IDENTIFIER" | "NUMBER", text) => Some(text),
            _ => None,
        }
    }

    fn into_expr(self) -> Option<Expr> {
        match self {
            Node::Expr(expr) => Some(expr),
            Node::Literal(value) => Some(Expr::Metric(MetricExpr::Literal(value))),
            _ => None,
        }
    }

    fn into_metric(self) -> Option<MetricExpr> {
        match self.into_expr()? {
            Expr::Metric(metric) => Some(metric),
            Expr::Log(_) => None,
        }
    }

    fn into_label_filter(self) -> Option<LabelFilter> {
        match self {
            Node::LabelFilter(filter) => Some(filter),
            Node::Matcher(matcher) => Some(LabelFilter::Matcher(matcher)),
            _ => None,
        }
    }
}

fn token_texts(nodes: Vec<Node>) -> Vec<String> {
    nodes
        .into_iter()
        .filter_map(|node| if let Node::Token(_, text) = node { Some(text) } else { None })
        .collect()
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
        self.stack.push(StackItem { node, depth: 0 });
    }

    pub(super) fn finish(mut self) -> Result<Expr, ParseError> {
        if let Some(error) = self.error {
            return Err(error);
        }
        let root = self.stack.pop().and_then(|item| item.node.into_expr());
        root.ok_or_else(|| ParseError::without_position("syntax error: unexpected $end"))
    }

    /// Replaces the top `len` values of the stack with the result of the semantic action of `rule`.
    pub(super) fn reduce(&mut self, rule: u16, len: usize) -> Result<(), ParseError> {
        let action = self.grammar.actions[rule as usize];
        let children = self.stack.split_off(self.stack.len() - len);

        let child_depth = children.iter().map(|child| child.depth).max().unwrap_or(0);
        let depth = if adds_level(action) { child_depth + 1 } else { child_depth };
        if depth > MAX_DEPTH {
            return Err(ParseError::without_position(format!(
                "query is nested too deeply (limit {MAX_DEPTH})"
            )));
        }

        let nodes: Vec<Node> = children.into_iter().map(|child| child.node).collect();
        let node = self.apply_action(action, Children(nodes.into_iter()));
        self.stack.push(StackItem { node, depth });
        Ok(())
    }

    /// Records a semantic error, unless one is already recorded.
    fn record_error(&mut self, message: impl Into<String>) {
        self.error.get_or_insert(ParseError::without_position(message));
    }

    fn apply_action(&mut self, action: SemanticAction, mut children: Children) -> Node {
        use SemanticAction as Action;

        match action {
            Action::Pass => pass_through(children),
            Action::List => list(children),
            Action::Empty => Node::Empty,

            Action::LogRange | Action::LogQuery | Action::TrailingRange => log(action, children),
            Action::Selector => Node::Selector(Selector::new(children.next_list(variant!(Node::Matcher)))),
            Action::Matcher => self.matcher(children),

            Action::LineFilter => self.line_filter(children),
            Action::LineOr => self.add_line_operand(children.next(variant!(Node::LineFilter)), children),
            Action::LineOperand => line_operand(children),
            Action::EntryOperand => entry_operand(children),
            Action::EntryRegex => self.entry_regex(children),
            Action::EntryNot => {
                let operand = children.next(variant!(Node::EntryOperand));
                Node::LineOperand(LineOperand::Entry(EntryOperand::Not(operand.into())))
            }
            Action::LabelComparison => label_comparison(children),
            Action::LabelAnd => combine_filters(LabelFilter::And, children),
            Action::LabelOr => combine_filters(LabelFilter::Or, children),

            Action::Json => Node::Stage(Stage::Json(children.next_list(variant!(Node::Extraction)))),
            Action::Logfmt => logfmt(children),
            Action::Regexp => self.regexp(children),
            Action::Pattern => self.pattern(children),
            Action::Field => self.field(children),
            Action::Unpack => Node::Stage(Stage::Unpack),
            Action::Extraction => extraction(children),

            Action::LineFormat => Node::Stage(Stage::LineFormat(children.next_text())),
            Action::Decolorize => Node::Stage(Stage::Decolorize),
            Action::LabelFormats => {
                Node::Stage(Stage::LabelFormat(children.next_list(variant!(Node::LabelFormat))))
            }
            Action::LabelFormat => label_format(children),
            Action::Drop => Node::Stage(Stage::Drop(children.next_list(variant!(Node::NameOrMatcher)))),
            Action::Keep => Node::Stage(Stage::Keep(children.next_list(variant!(Node::NameOrMatcher)))),
            Action::NameOrMatcher => name_or_matcher(children),

            Action::Unwrap => unwrap(children),
            Action::UnwrapFilter => unwrap_filter(children),
            Action::Offset => Node::Offset(children.next(variant!(Node::Duration))),
            Action::RangeAggregation => self.range_aggregation(children),
            Action::VectorAggregation => self.vector_aggregation(children),
            Action::Grouping => grouping(children),
            Action::Binary => self.binary(children),
            Action::Modifier => modifier(children),
            Action::LabelReplace => self.label_replace(children),
            Action::Literal => self.literal(children),
            Action::Vector => Node::metric(MetricExpr::VectorLiteral(self.number(&children.next_text()))),
        }
    }

    fn number(&mut self, text: &str) -> f64 {
        units::parse_go_float(text).unwrap_or_else(|e| {
            self.record_error(format!("unable to parse literal as a float: {e}"));
            0.0
        })
    }

    fn literal(&mut self, mut children: Children) -> Node {
        let is_negative = matches!(children.0.as_slice(), [Node::Token("-", _), ..]);
        let magnitude = self.number(&children.next_text());
        Node::Literal(if is_negative { -magnitude } else { magnitude })
    }

    fn matcher(&mut self, mut children: Children) -> Node {
        let name = children.next_text();
        let op = MatchOp::parse(children.next_token()).expect(GRAMMAR_INVARIANT);
        let value = children.next_text();

        Node::Matcher(Matcher::with_budget(&name, op, &value, self.regex_budget).unwrap_or_else(|e| {
            self.record_error(e.to_string());
            Matcher::new(&name, MatchOp::Equal, &value).expect("equality matchers are infallible")
        }))
    }

    fn regexp(&mut self, mut children: Children) -> Node {
        let text = children.next_text();
        if let Err(e) = crate::pipeline::check_regexp(&text, self.regex_budget) {
            self.record_error(format!("invalid regexp parser: {e}"));
        }
        Node::Stage(Stage::Regexp(text))
    }

    fn pattern(&mut self, mut children: Children) -> Node {
        let text = children.next_text();
        if let Err(e) = crate::pipeline::pattern::Pattern::for_parser(&text) {
            self.record_error(format!("invalid pattern parser: {e}"));
        }
        Node::Stage(Stage::Pattern(text))
    }

    fn field(&mut self, children: Children) -> Node {
        match entry_operand(children) {
            Node::EntryOperand(EntryOperand::Field(name)) if crate::pipeline::is_field_name(&name) => {
                Node::Stage(Stage::Field(name))
            }
            _ => {
                self.record_error(
                    r#"expected a stage such as field("status"); an entry filter follows |= or !="#,
                );
                Node::Stage(Stage::Field(String::new()))
            }
        }
    }

    fn range_aggregation(&mut self, mut children: Children) -> Node {
        let function = RangeFunction::from_token(children.next_token()).expect(GRAMMAR_INVARIANT);
        let mut parameter = None;
        let mut label = None;
        let mut range = None;
        let mut grouping = None;
        for node in children.0 {
            match node {
                Node::Token("NUMBER", text) => parameter = Some(text),
                Node::Token("IDENTIFIER", name) => label = Some(name),
                Node::Range(parsed) => range = Some(parsed),
                Node::Grouping(parsed) => grouping = Some(parsed),
                _ => {}
            }
        }
        let LogRange { log, unwrap, interval, offset_nanos } = range.expect(GRAMMAR_INVARIANT);

        let name = function.name;
        if let Some(message) =
            range_argument_error(function, parameter.as_deref(), unwrap.as_ref(), grouping.as_ref())
        {
            self.record_error(message);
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
        let range = RangeAggregation { function, parameter, log, unwrap, interval, offset_nanos, grouping };
        Node::metric(MetricExpr::Range(range.into()))
    }

    fn vector_aggregation(&mut self, mut children: Children) -> Node {
        let function = VectorFunction::from_token(children.next_token()).expect(GRAMMAR_INVARIANT);
        let mut parameter = None;
        let mut inner = None;
        let mut grouping = None;
        for node in children.0 {
            match node {
                Node::Token("NUMBER", text) => parameter = Some(text),
                Node::Grouping(parsed) => grouping = Some(parsed),
                Node::Expr(_) | Node::Literal(_) => inner = node.into_metric(),
                _ => {}
            }
        }
        let inner = inner.expect(GRAMMAR_INVARIANT);

        let parameter = self.vector_parameter(function, parameter.as_deref());
        if matches!(function.kind, VectorKind::TopK { approximate: true, .. }) && grouping.is_some() {
            self.record_error(format!("grouping not allowed for {} aggregation", function.name));
        }

        let vector = VectorAggregation { function, parameter, inner, grouping };
        Node::metric(MetricExpr::Vector(vector.into()))
    }

    /// Parses the `k` of `topk` and its relatives. No other function may have a parameter.
    fn vector_parameter(&mut self, function: &VectorFunction, text: Option<&str>) -> Option<i64> {
        let name = function.name;
        // The unbalanced parentheses are part of Loki's messages.
        let message = match (function.kind, text) {
            (VectorKind::TopK { .. }, Some(text)) => match text.parse::<i64>() {
                Ok(k) if k > 0 => return Some(k),
                Ok(_) => format!("invalid parameter (must be greater than 0) {name}({text}"),
                Err(_) => format!("invalid parameter {name}({text},"),
            },
            (VectorKind::TopK { .. }, None) => format!("parameter required for operation {name}"),
            (_, Some(text)) => format!("unsupported parameter for operation {name}({text},"),
            (_, None) => return None,
        };
        self.record_error(message);
        None
    }

    fn binary(&mut self, mut children: Children) -> Node {
        let left = children.next(Node::into_expr);
        let op = BinaryOp::parse(children.next_token()).expect(GRAMMAR_INVARIANT);
        // Without modifiers, this child is empty.
        let modifier = children.0.next().and_then(variant!(Node::Modifier));
        let right = children.next(Node::into_expr);

        let left = self.check_operand(op, left, "left");
        let right = self.check_operand(op, right, "right");
        if let (MetricExpr::Literal(left), MetricExpr::Literal(right)) = (&left, &right) {
            return Node::Literal(op.apply(*left, *right));
        }

        let Modifier { returns_bool, matching } = modifier.unwrap_or_default();
        let binary = Binary { op, returns_bool, matching, left, right };
        Node::metric(MetricExpr::Binary(binary.into()))
    }

    /// Records an error if `op` does not accept `operand`. A placeholder stands in for a log query.
    fn check_operand(&mut self, op: BinaryOp, operand: Expr, side: &str) -> MetricExpr {
        let name = op.as_str();
        match operand {
            Expr::Metric(MetricExpr::Literal(value)) if op.is_set_op() => {
                self.record_error(format!(
                    "unexpected literal for {side} leg of logical/set binary operation ({name}): {value:.6}"
                ));
                MetricExpr::Literal(value)
            }
            Expr::Metric(metric) => metric,
            Expr::Log(log) => {
                let kind = if log.stages.is_empty() { "MatchersExpr" } else { "PipelineExpr" };
                self.record_error(format!(
                    "unexpected type for {side} leg of binary operation ({name}): *syntax.{kind}"
                ));
                MetricExpr::Literal(0.0)
            }
        }
    }

    fn line_filter(&mut self, mut children: Children) -> Node {
        let op = LineOp::parse(children.next_token()).expect(GRAMMAR_INVARIANT);
        self.add_line_operand(LineFilter { op, alternatives: vec![] }, children)
    }

    fn add_line_operand(&mut self, mut filter: LineFilter, mut children: Children) -> Node {
        let mut operand = children.next(variant!(Node::LineOperand));
        // An invalid regex stays text. It is an error only once the query matches a stream.
        if matches!(filter.op, LineOp::Matches | LineOp::NotMatches)
            && let LineOperand::Text(text) = &operand
            && let Ok(regex) = self.regex_budget.compile(text, Mode::Search)
        {
            operand = LineOperand::Regex(regex);
        }

        filter.alternatives.push(operand);
        Node::LineFilter(filter)
    }

    fn entry_regex(&mut self, Children(nodes): Children) -> Node {
        let mut arguments: Vec<_> = nodes.filter_map(variant!(Node::String)).collect();
        let pattern = arguments.pop().expect(GRAMMAR_INVARIANT);
        let name = arguments.pop();

        let mode = if name.is_some() { Mode::Anchored } else { Mode::Search };
        Node::EntryOperand(match (self.regex_budget.compile(&pattern, mode), name) {
            (Ok(regex), Some(name)) => EntryOperand::FieldRegex(name, regex),
            (Ok(regex), None) => EntryOperand::LineRegex(regex),
            (Err(error), _) => {
                self.record_error(error.to_string());
                EntryOperand::Line(pattern)
            }
        })
    }

    fn label_replace(&mut self, mut children: Children) -> Node {
        let inner = children.next(Node::into_metric);
        let destination = children.next_text();
        let replacement = children.next_text();
        let source = children.next_text();
        let pattern = children.next_text();

        let regex = self.regex_budget.compile(&pattern, Mode::Anchored).unwrap_or_else(|e| {
            // Loki compiles the regex with explicit anchors, which appear in its error message.
            let anchored = format!("^(?:{pattern})$");
            let error = self.regex_budget.compile(&anchored, Mode::Search).err().unwrap_or(e);
            self.record_error(format!("invalid regex in label_replace: {error}"));
            Regex::new("", Mode::Anchored).expect("empty regex is valid")
        });

        let replace = LabelReplace { inner, destination, replacement, source, pattern, regex };
        Node::metric(MetricExpr::LabelReplace(replace.into()))
    }
}

/// Returns `true` if the node that `action` builds counts toward [`MAX_DEPTH`].
fn adds_level(action: SemanticAction) -> bool {
    use SemanticAction::{Binary, LabelAnd, LabelOr, LabelReplace, VectorAggregation};
    matches!(action, Binary | VectorAggregation | LabelReplace | LabelAnd | LabelOr)
}

/// Returns Loki's message if a range aggregation lacks an argument or clause, or has one that it does not take.
fn range_argument_error(
    function: &RangeFunction,
    parameter: Option<&str>,
    unwrap: Option<&Unwrap>,
    grouping: Option<&Grouping>,
) -> Option<String> {
    let name = function.name;
    if let Some(text) = parameter
        && !function.has_parameter
    {
        Some(format!("parameter {text} not supported for operation {name}"))
    } else if parameter.is_none() && function.has_parameter {
        Some(format!("parameter required for operation {name}"))
    } else if grouping.is_some() && !function.allows_grouping {
        Some(format!("grouping not allowed for {name} aggregation"))
    } else if unwrap.is_some() && !function.sample_source.allows_unwrap() {
        Some(format!("invalid aggregation {name} with unwrap"))
    } else if unwrap.is_none() && function.sample_source == SampleSource::Unwrapped {
        Some(format!("invalid aggregation {name} without unwrap"))
    } else {
        None
    }
}

/// Returns the first child that is neither empty nor a plain token, falling back to the last token.
fn pass_through(Children(nodes): Children) -> Node {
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

/// Starts a list, or appends the last child to the list in the first child.
fn list(Children(mut nodes): Children) -> Node {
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
fn log(action: SemanticAction, Children(nodes): Children) -> Node {
    let mut log = LogExpr { selector: Selector::default(), stages: vec![], range: None };
    let mut unwrap = None;
    let mut interval = None;
    let mut offset_nanos = 0;
    for node in nodes {
        match node {
            Node::Log(parsed) => log = parsed,
            Node::Selector(selector) => log.selector = selector,
            Node::List(items) => log.stages = stages(items),
            Node::Unwrap(parsed) => unwrap = Some(parsed),
            Node::Duration(nanos) => interval = Some(duration(nanos)),
            Node::Offset(nanos) => offset_nanos = nanos,
            _ => {}
        }
    }

    match (action, interval) {
        (SemanticAction::LogQuery, _) => Node::Expr(Expr::Log(log)),
        (SemanticAction::TrailingRange, range) => Node::Expr(Expr::Log(LogExpr { range, ..log })),
        (_, Some(interval)) => Node::Range(LogRange { log, unwrap, interval, offset_nanos }),
        _ => Node::Log(log),
    }
}

fn stages(nodes: Vec<Node>) -> Vec<Stage> {
    let mut out = vec![];
    for node in nodes {
        match node {
            Node::Stage(stage) => out.push(stage),
            Node::LineFilter(filter) => out.push(Stage::LineFilter(filter)),
            Node::List(list) => out.extend(stages(list)),
            other => out.extend(other.into_label_filter().map(Stage::LabelFilter)),
        }
    }
    out
}

fn line_operand(mut children: Children) -> Node {
    Node::LineOperand(match children.0.next() {
        Some(Node::String(text)) => LineOperand::Text(text),
        Some(Node::Token("pattern", _)) => LineOperand::Pattern(children.next_text()),
        Some(Node::EntryOperand(operand)) => LineOperand::Entry(operand),
        _ => LineOperand::Ip(children.next_text()),
    })
}

fn entry_operand(mut children: Children) -> Node {
    let name = children.next(|node| if let Node::Token(_, name) = node { Some(name) } else { None });
    let text = children.next_text();
    Node::EntryOperand(match name.to_ascii_lowercase().as_str() {
        "field" => EntryOperand::Field(text),
        "label" => EntryOperand::Label(text),
        "token" => EntryOperand::Token(text),
        "line" => EntryOperand::Line(text),
        _ => EntryOperand::Anywhere(text),
    })
}

fn extraction(mut children: Children) -> Node {
    let name = children.next_text();
    let expression = children.0.find_map(Node::into_text).unwrap_or_else(|| name.clone());
    Node::Extraction(Extraction { name, expression })
}

fn logfmt(children: Children) -> Node {
    let mut strict = false;
    let mut keep_empty = false;
    let mut labels = vec![];
    for node in children.0 {
        let Node::List(list) = node else { continue };
        // The stage has up to two lists: its flags, which are tokens, and its extractions.
        if let Some(Node::Token(..)) = list.first() {
            let flags = token_texts(list);
            strict = flags.iter().any(|f| f == "--strict");
            keep_empty = flags.iter().any(|f| f == "--keep-empty");
        } else {
            labels = list.into_iter().filter_map(variant!(Node::Extraction)).collect();
        }
    }
    Node::Stage(Stage::Logfmt { strict, keep_empty, extractions: labels })
}

fn label_comparison(mut children: Children) -> Node {
    let name = children.next_text();
    let operator = children.next_token();
    let comparison =
        Comparison::parse(if operator == "=" { "==" } else { operator }).expect(GRAMMAR_INVARIANT);

    let compare = |operand| Some(LabelFilter::Compare(name.clone(), comparison, operand));
    let filter = children.next(|node| match node {
        Node::Literal(value) => compare(Quantity::Number(value)),
        Node::Duration(nanos) => compare(Quantity::Duration(nanos)),
        Node::Bytes(bytes) => compare(Quantity::Bytes(bytes)),
        Node::String(pattern) => {
            Some(LabelFilter::Ip { name: name.clone(), negated: operator == "!=", pattern })
        }
        _ => None,
    });
    Node::LabelFilter(filter)
}

fn combine_filters(
    combine: fn(Box<LabelFilter>, Box<LabelFilter>) -> LabelFilter,
    mut children: Children,
) -> Node {
    let left = children.next(Node::into_label_filter);
    let right = children.next(Node::into_label_filter);
    Node::LabelFilter(combine(left.into(), right.into()))
}

fn label_format(mut children: Children) -> Node {
    let name = children.next_text();
    let value = children.next(|node| match node {
        Node::String(template) => Some(LabelFormatValue::Template(template)),
        Node::Token("IDENTIFIER", source) => Some(LabelFormatValue::Rename(source)),
        _ => None,
    });
    Node::LabelFormat(LabelFormat { name, value })
}

fn name_or_matcher(mut children: Children) -> Node {
    Node::NameOrMatcher(children.next(|node| match node {
        Node::Matcher(matcher) => Some(NameOrMatcher::Matcher(matcher)),
        other => other.into_text().map(NameOrMatcher::Name),
    }))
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

fn unwrap_filter(mut children: Children) -> Node {
    let mut unwrap = children.next(variant!(Node::Unwrap));
    unwrap.filters.push(children.next(Node::into_label_filter));
    Node::Unwrap(unwrap)
}

fn grouping(mut children: Children) -> Node {
    let without = children.next_token() == "without";
    Node::Grouping(Grouping { without, labels: children.next_list(Node::into_text) })
}

/// Builds the modifiers of a binary operator. A list of labels belongs to the keyword before it.
fn modifier(children: Children) -> Node {
    let mut modifier = Modifier::default();
    for node in children.0 {
        let matching = &mut modifier.matching;
        let has_group_modifier = matching.cardinality != Cardinality::OneToOne;
        match node {
            Node::Modifier(earlier) => modifier = earlier,
            Node::Token("bool", _) => modifier.returns_bool = true,
            Node::Token(keyword @ ("on" | "ignoring"), _) => {
                matching.explicit = true;
                matching.on = keyword == "on";
            }
            Node::Token("group_left", _) => matching.cardinality = Cardinality::ManyToOne,
            Node::Token("group_right", _) => matching.cardinality = Cardinality::OneToMany,
            Node::List(labels) if has_group_modifier => matching.include = token_texts(labels),
            Node::List(labels) => matching.labels = token_texts(labels),
            _ => {}
        }
    }
    Node::Modifier(modifier)
}
