//! Abstract syntax tree (AST) of LogQL.

use std::time::Duration;

use skald_model::{Matcher, Selector};
use skald_regex::Regex;

use crate::functions::{RangeFunction, VectorFunction};

/// Declares an operator enum with its symbols, so that printing and parsing cannot diverge.
macro_rules! operators {
    ($(#[$meta:meta])* $name:ident { $($(#[$variant_meta:meta])* $variant:ident $text:literal,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum $name { $($(#[$variant_meta])* $variant),* }

        impl $name {
            /// Returns the operator as Loki prints it.
            pub fn as_str(self) -> &'static str {
                match self { $($name::$variant => $text),* }
            }

            /// Parses an operator symbol.
            pub(crate) fn parse(text: &str) -> Option<Self> {
                match text { $($text => Some($name::$variant),)* _ => None }
            }
        }
    };
}

/// The root of a parsed query.
#[derive(Clone, Debug, PartialEq)]
pub enum Expr {
    /// A log query, which returns entries.
    Log(LogExpr),
    /// A metric query, which returns samples.
    Metric(MetricExpr),
}

impl Expr {
    /// Returns the selectors of the query, from left to right.
    pub fn selectors(&self) -> Vec<&Selector> {
        match self {
            Expr::Log(log) => vec![&log.selector],
            Expr::Metric(metric) => metric.ranges().map(|range| &range.log.selector).collect(),
        }
    }
}

/// A stream selector followed by a pipeline.
#[derive(Clone, Debug, PartialEq)]
pub struct LogExpr {
    /// The stream selector.
    pub selector: Selector,
    /// The pipeline stages, in execution order.
    pub stages: Vec<Stage>,
    /// A trailing `[range]` (a Skald extension). It restricts the query to that duration
    /// before its end time.
    pub range: Option<Duration>,
}

/// One stage of a pipeline.
#[derive(Clone, Debug, PartialEq)]
pub enum Stage {
    /// A line filter such as `|= "a" or "b"`.
    LineFilter(LineFilter),
    /// `| json`, with the labels to extract. An empty list extracts all.
    Json(Vec<Extraction>),
    /// `| logfmt`.
    Logfmt {
        /// `--strict`: malformed pairs are errors.
        strict: bool,
        /// `--keep-empty`: keys without a value are kept.
        keep_empty: bool,
        /// The labels to extract. An empty list extracts all.
        extractions: Vec<Extraction>,
    },
    /// `| regexp "…"`.
    Regexp(String),
    /// `| pattern "…"`.
    Pattern(String),
    /// `| field("…")`, which extracts the [field in the text](skald_records::text_fields) that has this name.
    Field(String),
    /// `| unpack`.
    Unpack,
    /// `| level="error" and …`.
    LabelFilter(LabelFilter),
    /// `| line_format "…"`.
    LineFormat(String),
    /// `| label_format a=b, c="…"`.
    LabelFormat(Vec<LabelFormat>),
    /// `| decolorize`.
    Decolorize,
    /// `| drop a, b="x"`.
    Drop(Vec<NameOrMatcher>),
    /// `| keep a, b="x"`.
    Keep(Vec<NameOrMatcher>),
}

impl Stage {
    /// Returns `true` if later stages may see another line.
    pub fn rewrites_line(&self) -> bool {
        matches!(self, Stage::LineFormat(_) | Stage::Unpack | Stage::Decolorize)
    }
}

operators! {
    /// Line filter operator.
    LineOp {
        /// The line contains the string.
        Contains "|=",
        /// The line does not contain the string.
        NotContains "!=",
        /// The regex matches anywhere in the line.
        Matches "|~",
        /// The regex matches nowhere in the line.
        NotMatches "!~",
        /// The pattern matches the line.
        Pattern "|>",
        /// The pattern does not match the line.
        NotPattern "!>",
    }
}

impl LineOp {
    /// Returns `true` if the operator drops matching lines.
    pub fn is_negated(self) -> bool {
        match self {
            LineOp::NotContains | LineOp::NotMatches | LineOp::NotPattern => true,
            LineOp::Contains | LineOp::Matches | LineOp::Pattern => false,
        }
    }
}

/// A line filter with one or more operands joined by `or`.
#[derive(Clone, Debug, PartialEq)]
pub struct LineFilter {
    /// The operator.
    pub op: LineOp,
    /// The operands; never empty. A line passes if any matches or, for a negated operator, if none does.
    pub alternatives: Vec<LineOperand>,
}

impl LineFilter {
    /// Returns `true` if an operand also tests the entry's labels.
    pub fn is_entry_filter(&self) -> bool {
        self.alternatives.iter().any(|operand| matches!(operand, LineOperand::Entry(_)))
    }
}

/// The operand of a line filter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LineOperand {
    /// A string or pattern; see [`skald_literals::strings`] for non-UTF-8 bytes. An invalid regex is also
    /// stored here, which defers its error until the filter is compiled.
    Text(String),
    /// A regular expression.
    Regex(Regex),
    /// `ip("…")`.
    Ip(String),
    /// `pattern("…")`, a mined pattern. Skald's extension.
    Pattern(String),
    /// An operand of an entry filter. Skald's extension.
    Entry(EntryOperand),
}

/// A test of the entry as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryOperand {
    /// `anywhere("…")`: text in the line, in structured metadata or in a stream label.
    Anywhere(String),
    /// `token("…")`: the same, as whole [tokens](skald_model::token).
    Token(String),
    /// `line("…")`: text in the line.
    Line(String),
    /// `field("status=500")`: a condition on a field, structured metadata or a stream label.
    Field(String),
    /// `label("pod")`: the stream has a label of this name.
    Label(String),
    /// `regex("…")`: a regular expression that matches somewhere in the line.
    LineRegex(Regex),
    /// `regex("pod", "api-.*")`: a regular expression that matches a whole value with this name.
    FieldRegex(String, Regex),
    /// `not(…)`, whose operand is not a `not` itself.
    Not(Box<EntryOperand>),
}

/// `name="expression"` in a `json` or `logfmt` stage. A bare `name` is short for `name="name"`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Extraction {
    /// The output label.
    pub name: String,
    /// The JSON path or logfmt key to extract.
    pub expression: String,
}

/// One assignment of `label_format`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelFormat {
    /// The label to set.
    pub name: String,
    /// Its new value.
    pub value: LabelFormatValue,
}

/// The right-hand side of a `label_format` assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LabelFormatValue {
    /// Moves the value from this source label, which is removed.
    Rename(String),
    /// A template.
    Template(String),
}

/// An operand of `drop` and `keep`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NameOrMatcher {
    /// Selects a label by name.
    Name(String),
    /// Selects a label if its value matches.
    Matcher(Matcher),
}

operators! {
    /// Comparison operator of a numeric label filter.
    Comparison {
        /// Equal; also written `=`.
        Equal "==",
        /// Not equal.
        NotEqual "!=",
        /// Greater than.
        Greater ">",
        /// Greater than or equal.
        GreaterOrEqual ">=",
        /// Less than.
        Less "<",
        /// Less than or equal.
        LessOrEqual "<=",
    }
}

impl Comparison {
    /// Evaluates `a <op> b`.
    pub fn compare<T: PartialOrd>(self, a: &T, b: &T) -> bool {
        match self {
            Comparison::Equal => a == b,
            Comparison::NotEqual => a != b,
            Comparison::Greater => a > b,
            Comparison::GreaterOrEqual => a >= b,
            Comparison::Less => a < b,
            Comparison::LessOrEqual => a <= b,
        }
    }
}

/// The operand of a numeric label filter. Its type decides how label values are parsed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Quantity {
    /// A number without a unit.
    Number(f64),
    /// A duration in nanoseconds.
    Duration(i64),
    /// A size in bytes.
    Bytes(u64),
}

/// A predicate on labels.
#[derive(Clone, Debug, PartialEq)]
pub enum LabelFilter {
    /// `level=~"err.*"`
    Matcher(Matcher),
    /// `status >= 500`, `latency > 250ms` or `size > 5MB`
    Compare(String, Comparison, Quantity),
    /// `addr = ip("10.0.0.0/8")`
    Ip {
        /// Label name.
        name: String,
        /// `!=` instead of `=`.
        negated: bool,
        /// An IP address, address range or CIDR block.
        pattern: String,
    },
    /// Conjunction: `a and b`, `a, b` or `a b`.
    And(Box<LabelFilter>, Box<LabelFilter>),
    /// Disjunction: `a or b`.
    Or(Box<LabelFilter>, Box<LabelFilter>),
}

impl LabelFilter {
    /// Returns the operands of a chain of `and`, or else the filter itself.
    pub(crate) fn conjuncts(&self) -> Vec<&Self> {
        match self {
            LabelFilter::And(left, right) => [left.conjuncts(), right.conjuncts()].concat(),
            _ => vec![self],
        }
    }

    /// Returns the names of the labels that the filter references.
    pub(crate) fn label_names(&self) -> Vec<&str> {
        match self {
            LabelFilter::Matcher(matcher) => vec![&matcher.name],
            LabelFilter::Compare(name, ..) | LabelFilter::Ip { name, .. } => vec![name],
            LabelFilter::And(a, b) | LabelFilter::Or(a, b) => [a.label_names(), b.label_names()].concat(),
        }
    }
}

/// `| unwrap …` with the filters that follow it.
#[derive(Clone, Debug, PartialEq)]
pub struct Unwrap {
    /// The label that supplies the sample value.
    pub label: String,
    /// The conversion applied to the label value.
    pub conversion: Conversion,
    /// Label filters applied after the conversion.
    pub filters: Vec<LabelFilter>,
}

/// How `unwrap` converts a label value to a sample value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conversion {
    /// Parses a floating-point number.
    Number,
    /// `duration()`: parses a Go duration into seconds.
    Duration,
    /// `duration_seconds()`: an alias of `duration()`.
    DurationSeconds,
    /// `bytes()`: parses a byte size.
    Bytes,
    /// Hashes the value, for the label argument of `approx_count_distinct`. It has no `unwrap` syntax.
    Hash,
}

/// A metric query or one of its subexpressions.
#[derive(Clone, Debug, PartialEq)]
pub enum MetricExpr {
    /// `rate({…}[5m])`
    Range(Box<RangeAggregation>),
    /// `sum by (a) (…)`
    Vector(Box<VectorAggregation>),
    /// `a + b`
    Binary(Box<Binary>),
    /// `5`
    Literal(f64),
    /// `label_replace(…)`
    LabelReplace(Box<LabelReplace>),
    /// `vector(5)`
    VectorLiteral(f64),
}

impl MetricExpr {
    /// Returns the direct subexpressions, from left to right.
    pub fn operands(&self) -> Vec<&Self> {
        match self {
            MetricExpr::Vector(vector) => vec![&vector.inner],
            MetricExpr::LabelReplace(replace) => vec![&replace.inner],
            MetricExpr::Binary(binary) => vec![&binary.left, &binary.right],
            MetricExpr::Range(_) | MetricExpr::Literal(_) | MetricExpr::VectorLiteral(_) => vec![],
        }
    }

    /// Returns this expression and all that it contains, each before its operands, and from left to right.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Self> {
        let mut pending = vec![self];
        std::iter::from_fn(move || {
            let node = pending.pop()?;
            pending.extend(node.operands().into_iter().rev());
            Some(node)
        })
    }

    /// Returns the range aggregations, from left to right.
    pub fn ranges(&self) -> impl Iterator<Item = &RangeAggregation> {
        self.nodes().filter_map(|node| if let Self::Range(range) = node { Some(&**range) } else { None })
    }

    /// Like [`Self::ranges`], but mutable.
    pub(crate) fn ranges_mut(&mut self) -> Vec<&mut RangeAggregation> {
        match self {
            MetricExpr::Range(range) => vec![range],
            MetricExpr::Vector(vector) => vector.inner.ranges_mut(),
            MetricExpr::LabelReplace(replace) => replace.inner.ranges_mut(),
            MetricExpr::Binary(binary) => {
                binary.left.ranges_mut().into_iter().chain(binary.right.ranges_mut()).collect()
            }
            MetricExpr::Literal(_) | MetricExpr::VectorLiteral(_) => vec![],
        }
    }
}

/// A range aggregation, which aggregates the entries in a sliding time window.
#[derive(Clone, Debug, PartialEq)]
pub struct RangeAggregation {
    /// The aggregation function.
    pub function: &'static RangeFunction,
    /// The quantile of `quantile_over_time`.
    pub parameter: Option<f64>,
    /// The input log query.
    pub log: LogExpr,
    /// The `unwrap` clause. Without one, the sample value is 1 or the line length, depending on the function.
    pub unwrap: Option<Unwrap>,
    /// The length of the window.
    pub interval: Duration,
    /// The `offset` modifier. A positive value shifts the window into the past.
    pub offset_nanos: i64,
    /// The `by` or `without` clause.
    pub grouping: Option<Grouping>,
}

/// `by (…)` or `without (…)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grouping {
    /// `without` instead of `by`.
    pub without: bool,
    /// Label names as written.
    pub labels: Vec<String>,
}

impl Grouping {
    /// Returns the labels of a `by` clause, or `None` for `without`.
    pub(crate) fn by_labels(&self) -> Option<&[String]> {
        if self.without { None } else { Some(&self.labels) }
    }
}

/// A vector aggregation, which aggregates across series at each step.
#[derive(Clone, Debug, PartialEq)]
pub struct VectorAggregation {
    /// The aggregation function.
    pub function: &'static VectorFunction,
    /// The `k` of `topk`, `bottomk` and `approx_topk`.
    pub parameter: Option<i64>,
    /// The input expression.
    pub inner: MetricExpr,
    /// The `by` or `without` clause.
    pub grouping: Option<Grouping>,
}

operators! {
    /// Binary operators.
    #[expect(missing_docs, reason = "named as in LogQL")]
    BinaryOp {
        Or "or",
        And "and",
        Unless "unless",
        Add "+",
        Sub "-",
        Mul "*",
        Div "/",
        Mod "%",
        Pow "^",
        Equal "==",
        NotEqual "!=",
        Greater ">",
        GreaterOrEqual ">=",
        Less "<",
        LessOrEqual "<=",
    }
}

impl BinaryOp {
    /// Applies the operator to two scalars. Comparisons return 1 or 0.
    pub(crate) fn apply(self, left: f64, right: f64) -> f64 {
        match self {
            BinaryOp::Add => left + right,
            BinaryOp::Sub => left - right,
            BinaryOp::Mul => left * right,
            // Loki returns NaN for division by zero, unlike IEEE 754.
            BinaryOp::Div | BinaryOp::Mod if right == 0.0 => f64::NAN,
            BinaryOp::Div => left / right,
            BinaryOp::Mod => left % right,
            BinaryOp::Pow => left.powf(right),
            BinaryOp::Equal => f64::from(left == right),
            BinaryOp::NotEqual => f64::from(left != right),
            BinaryOp::Greater => f64::from(left > right),
            BinaryOp::GreaterOrEqual => f64::from(left >= right),
            BinaryOp::Less => f64::from(left < right),
            BinaryOp::LessOrEqual => f64::from(left <= right),
            // The parser rejects set operators with scalar operands.
            BinaryOp::Or | BinaryOp::And | BinaryOp::Unless => left,
        }
    }

    /// Returns `true` for the logical/set operators, which ignore sample values.
    pub(crate) fn is_set_op(self) -> bool {
        matches!(self, BinaryOp::Or | BinaryOp::And | BinaryOp::Unless)
    }

    /// Returns `true` for comparison operators.
    pub fn is_comparison(self) -> bool {
        match self {
            BinaryOp::Equal | BinaryOp::NotEqual | BinaryOp::Greater => true,
            BinaryOp::GreaterOrEqual | BinaryOp::Less | BinaryOp::LessOrEqual => true,
            BinaryOp::Add | BinaryOp::Sub | BinaryOp::Mul | BinaryOp::Div | BinaryOp::Mod | BinaryOp::Pow => {
                false
            }
            BinaryOp::Or | BinaryOp::And | BinaryOp::Unless => false,
        }
    }
}

/// The cardinality of vector matching.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cardinality {
    /// No group modifier.
    #[default]
    OneToOne,
    /// `group_left`.
    ManyToOne,
    /// `group_right`.
    OneToMany,
}

/// How a binary operation matches the series of its operands, as in PromQL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VectorMatching {
    /// Whether the query specifies `on` or `ignoring`.
    pub explicit: bool,
    /// `on` instead of `ignoring`.
    pub on: bool,
    /// The labels of `on` or `ignoring`.
    pub labels: Vec<String>,
    /// The cardinality, set by `group_left` or `group_right`.
    pub cardinality: Cardinality,
    /// Labels to copy from the "one" side into the result.
    pub include: Vec<String>,
}

/// A binary operation.
#[derive(Clone, Debug, PartialEq)]
pub struct Binary {
    /// The operator.
    pub op: BinaryOp,
    /// The `bool` modifier: a comparison returns 0 or 1 instead of filtering.
    pub returns_bool: bool,
    /// The vector matching modifiers.
    pub matching: VectorMatching,
    /// The left operand.
    pub left: MetricExpr,
    /// The right operand.
    pub right: MetricExpr,
}

/// `label_replace(inner, destination, replacement, source, pattern)`.
#[derive(Clone, Debug, PartialEq)]
pub struct LabelReplace {
    /// The input expression.
    pub inner: MetricExpr,
    /// The label to set.
    pub destination: String,
    /// The new value, in which `$1`, `$2`, … refer to capture groups.
    pub replacement: String,
    /// The label to match.
    pub source: String,
    /// The regex as written in the query.
    pub pattern: String,
    /// The compiled regex, anchored at both ends.
    pub regex: Regex,
}
