//! AST printers: Loki's pretty and single-line formats, and a lossless canonical form.
//!
//! The AST stores `approx_count_distinct(user, …)` as an `unwrap` of `user` with `Conversion::Hash`. The query has
//! no `unwrap` clause, so the printers write that label as the function's first argument.

use std::fmt;
use std::time::Duration;

use skald_literals::strings::quote;
use skald_model::time::nanos;

use crate::ast::*;
use crate::units::{
    format_bytes, format_float, format_float_short, format_go_duration, format_prometheus_duration,
};

/// Pretty-prints a query as Loki's `format_query` endpoint does. Expressions longer than 100 bytes are
/// wrapped and indented.
pub fn format_query(expr: &Expr) -> String {
    let printer = Printer::Loki;
    match expr {
        Expr::Log(log) => printer.pretty_log(log, 0),
        Expr::Metric(metric) => {
            let mut out = String::new();
            printer.pretty_metric(metric, 0, &mut out);
            out
        }
    }
}

/// Formats a query on a single line, as Loki displays it.
pub fn format_one_line(expr: &Expr) -> String {
    Printer::LokiRule.print_query(expr)
}

/// Returns the canonical form of a query, which is used as a cache key. Queries with equal ASTs have the same
/// canonical form. Unlike [`format_query`], it does not round values, so parsing it yields the same AST.
///
/// The label policy of a [restricted](super::restrict) query becomes a prefix, which only
/// [`parse_canonical`](super::parse_canonical) accepts.
pub fn canonical(expr: &Expr) -> String {
    policy_prefix(expr) + &Printer::Lossless.print_query(expr)
}

/// Returns the prefix that encodes the query's label policy, which is the same in all of its selectors.
fn policy_prefix(expr: &Expr) -> String {
    expr.selectors().first().map_or_default(|selector| selector.policy.prefix())
}

impl fmt::Display for Stage {
    /// Formats the stage as it appears in Loki's error messages.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Printer::Loki.print_stage(self))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Printer {
    /// Rounds byte sizes and literals, as Loki does.
    Loki,
    /// Also prints an extra space in place of an absent group modifier, as Loki does for rule queries.
    LokiRule,
    /// Prints byte sizes and literals so that they round-trip.
    Lossless,
}

/// Expressions longer than this many bytes are wrapped.
const MAX_LINE_WIDTH: usize = 100;
/// Bounds the size of the output, in which each of thousands of stages may have a line.
const MAX_INDENT_LEVEL: usize = 32;
/// A deeper expression cannot fit on one line, because each level takes at least five bytes, as in `sum()`.
const MAX_ONE_LINE_DEPTH: usize = MAX_LINE_WIDTH / 5;

fn is_deeper_than(expr: &MetricExpr, depth: usize) -> bool {
    expr.operands().into_iter().any(|operand| depth == 0 || is_deeper_than(operand, depth - 1))
}

fn indent(level: usize) -> String {
    "  ".repeat(level.min(MAX_INDENT_LEVEL))
}

impl Printer {
    fn print_query(self, expr: &Expr) -> String {
        match expr {
            Expr::Log(log) => self.print_log(log),
            Expr::Metric(metric) => self.print_metric(metric),
        }
    }

    fn print_log(self, log: &LogExpr) -> String {
        let mut out = print_selector(&log.selector);
        for stage in &log.stages {
            out.push(' ');
            out.push_str(&self.print_stage(stage));
        }
        if let Some(range) = log.range {
            out.push_str(&format!(" {}", format_interval(range)));
        }
        out
    }

    fn print_stage(self, stage: &Stage) -> String {
        match stage {
            Stage::LineFilter(filter) => print_line_filter(filter),
            Stage::Json(extractions) if extractions.is_empty() => "| json".into(),
            Stage::Json(list) => format!("| json {}", join(list, ",", print_extraction)),
            Stage::Logfmt { strict, keep_empty, extractions: list } => {
                let mut out = String::from("| logfmt");
                if *strict {
                    out.push_str(" --strict");
                }
                if *keep_empty {
                    out.push_str(" --keep-empty");
                }
                if !list.is_empty() {
                    out.push_str(&format!(" {}", join(list, ",", print_extraction)));
                }
                out
            }
            Stage::Regexp(expression) => format!("| regexp {}", quote(expression)),
            Stage::Pattern(expression) => format!("| pattern {}", quote(expression)),
            Stage::Field(name) => format!("| field({})", quote(name)),
            Stage::Unpack => "| unpack".into(),
            Stage::LabelFilter(filter) => {
                let text = self.print_label_filter(filter);
                let (name, rest) = text.split_at(text.find('!').unwrap_or(0));
                if super::is_stage_before_line_filter(name, rest) {
                    format!("| ({text})")
                } else {
                    format!("| {text}")
                }
            }
            Stage::LineFormat(template) => format!("| line_format {}", quote(template)),
            Stage::LabelFormat(formats) => {
                format!("| label_format {}", join(formats, ",", print_label_format))
            }
            Stage::Decolorize => "| decolorize".into(),
            Stage::Drop(list) => format!("| drop {}", join(list, ",", print_name_or_matcher)),
            Stage::Keep(list) => format!("| keep {}", join(list, ",", print_name_or_matcher)),
        }
    }

    fn print_label_filter(self, filter: &LabelFilter) -> String {
        match filter {
            LabelFilter::Matcher(m) => print_matcher(m),
            LabelFilter::Compare(name, op, operand) => {
                let operand = match *operand {
                    Quantity::Number(number) => format_float(number),
                    Quantity::Duration(nanos) => format_go_duration(nanos),
                    Quantity::Bytes(bytes) if self == Self::Lossless => format!("{bytes}B"),
                    Quantity::Bytes(bytes) => format_bytes(bytes),
                };
                format!("{name}{}{operand}", op.as_str())
            }
            LabelFilter::Ip { name, negated, pattern } => {
                let op = if *negated { "!=" } else { "=" };
                format!("{name}{op}ip({})", quote(pattern))
            }
            LabelFilter::And(a, b) => {
                format!("( {} , {} )", self.print_label_filter(a), self.print_label_filter(b))
            }
            LabelFilter::Or(a, b) => {
                format!("( {} or {} )", self.print_label_filter(a), self.print_label_filter(b))
            }
        }
    }

    /// Formats the `unwrap` clause of `range` and the filters after it, if the query has such a clause.
    fn print_unwrap(self, range: &RangeAggregation) -> Option<String> {
        let unwrap = range.unwrap.as_ref()?;
        let mut out = match unwrap.conversion {
            Conversion::Hash => return None,
            Conversion::Number => format!("| unwrap {}", unwrap.label),
            Conversion::Duration => format!("| unwrap duration({})", unwrap.label),
            Conversion::DurationSeconds => format!("| unwrap duration_seconds({})", unwrap.label),
            Conversion::Bytes => format!("| unwrap bytes({})", unwrap.label),
        };
        for filter in &unwrap.filters {
            out.push_str(&format!(" | {}", self.print_label_filter(filter)));
        }
        Some(out)
    }

    fn print_range(self, range: &RangeAggregation) -> String {
        let mut out = format!("{}(", range.function.name);
        if let Some(argument) = first_argument(range) {
            out.push_str(&format!("{argument},"));
        }

        out.push_str(&self.print_log(&range.log));
        if let Some(clause) = self.print_unwrap(range) {
            out.push_str(&format!(" {clause}"));
        }
        out.push_str(&format_interval(range.interval));
        if range.offset_nanos != 0 {
            out.push_str(&format!(" offset {}", format_go_duration(range.offset_nanos)));
        }

        out.push(')');
        out + &print_grouping(range.grouping.as_ref(), ",")
    }

    fn print_metric(self, expr: &MetricExpr) -> String {
        match expr {
            MetricExpr::Range(range) => self.print_range(range),
            MetricExpr::Vector(vector) => {
                let name = vector.function.name;
                let grouping = print_grouping(vector.grouping.as_ref(), ",");
                let parameter = vector.parameter.map_or_default(|k| format!("{k},"));
                format!("{name}{grouping}({parameter}{})", self.print_metric(&vector.inner))
            }
            MetricExpr::Binary(binary) => {
                let left = self.print_metric(&binary.left);
                let right = self.print_metric(&binary.right);
                format!("({left} {} {right})", self.print_operator(binary))
            }
            MetricExpr::LabelReplace(replace) => {
                format!(
                    "label_replace({},{})",
                    self.print_metric(&replace.inner),
                    replace_arguments(replace).join(",")
                )
            }
            MetricExpr::Literal(value) => self.print_literal(*value),
            MetricExpr::VectorLiteral(value) if self == Self::Lossless => {
                format!("vector({})", format_float_short(*value))
            }
            MetricExpr::VectorLiteral(value) => format!("vector({value:.6})"),
        }
    }

    fn print_literal(self, value: f64) -> String {
        // A bare "-0" would be lexed as a duration.
        if value == 0.0 && value.is_sign_negative() {
            return "-0.0".into();
        }
        if self != Self::Lossless || value.is_finite() {
            return format_float_short(value);
        }

        // NaN and infinities have no literal syntax, so print expressions that constant-fold to them.
        match value {
            f64::INFINITY => "(2 ^ 1024)".into(),
            f64::NEG_INFINITY => "(-2 ^ 1025)".into(),
            _ => "(0 / 0)".into(),
        }
    }

    /// Formats a binary operator with its modifiers.
    fn print_operator(self, binary: &Binary) -> String {
        let matching = &binary.matching;
        let mut out = String::from(binary.op.as_str());
        if binary.returns_bool {
            out.push_str(" bool");
        }
        if matching.explicit {
            let keyword = if matching.on { "on" } else { "ignoring" };
            out.push_str(&format!(" {keyword} ({})", matching.labels.join(",")));
        }

        match matching.cardinality {
            Cardinality::OneToOne if self == Self::LokiRule && matching.explicit => out + " ",
            Cardinality::OneToOne => out,
            Cardinality::ManyToOne => format!("{out} group_left ({})", matching.include.join(",")),
            Cardinality::OneToMany => format!("{out} group_right ({})", matching.include.join(",")),
        }
    }

    fn pretty_log(self, log: &LogExpr, level: usize) -> String {
        let flat = self.print_log(log);
        if flat.len() <= MAX_LINE_WIDTH || log.stages.is_empty() {
            return indent(level) + &flat;
        }

        let mut out = indent(level) + &print_selector(&log.selector);
        for stage in &log.stages {
            out.push_str(&format!("\n{}{}", indent(level + 1), self.print_stage(stage)));
        }
        if let Some(range) = log.range {
            out.push_str(&format!(" {}", format_interval(range)));
        }
        out
    }

    fn pretty_metric(self, expr: &MetricExpr, level: usize, out: &mut String) {
        let margin = indent(level);
        // Trying one line at every level of a deep query would take cubic time.
        if !is_deeper_than(expr, MAX_ONE_LINE_DEPTH) {
            let flat = self.print_metric(expr);
            if flat.len() <= MAX_LINE_WIDTH {
                out.extend([margin, flat]);
                return;
            }
        }

        let inner_margin = indent(level + 1);
        match expr {
            MetricExpr::Range(range) => self.pretty_range(range, level, out),
            MetricExpr::Vector(vector) => {
                let grouping = print_grouping(vector.grouping.as_ref(), ", ");
                out.push_str(&format!("{margin}{}{grouping}(\n", vector.function.name));
                if let Some(k) = vector.parameter {
                    out.push_str(&format!("{inner_margin}{k},\n"));
                }
                self.pretty_metric(&vector.inner, level + 1, out);
                out.extend(["\n", &margin, ")"]);
            }
            MetricExpr::Binary(binary) => {
                self.pretty_metric(&binary.left, level + 1, out);
                out.push_str(&format!("\n{margin}{}\n", self.print_operator(binary)));
                self.pretty_metric(&binary.right, level + 1, out);
            }
            MetricExpr::LabelReplace(replace) => {
                out.extend([&margin, "label_replace(\n"]);
                self.pretty_metric(&replace.inner, level + 1, out);
                for argument in &replace_arguments(replace) {
                    out.extend([",\n", &inner_margin, argument]);
                }
                out.extend(["\n", &margin, ")"]);
            }
            MetricExpr::Literal(_) | MetricExpr::VectorLiteral(_) => {
                out.extend([margin, self.print_metric(expr)]);
            }
        }
    }

    fn pretty_range(self, range: &RangeAggregation, level: usize, out: &mut String) {
        let margin = indent(level);
        let inner_margin = indent(level + 1);
        out.push_str(&format!("{margin}{}(\n", range.function.name));
        if let Some(argument) = first_argument(range) {
            out.push_str(&format!("{inner_margin}{argument},\n"));
        }

        out.push_str(&self.pretty_log(&range.log, level + 1));
        if let Some(clause) = self.print_unwrap(range) {
            out.push_str(&format!("\n{}{clause}", indent(level + 2)));
        }
        out.push_str(&format!(" {}", format_interval(range.interval)));
        if range.offset_nanos != 0 {
            out.push_str(&format!(" offset {}", format_prometheus_offset(range.offset_nanos)));
        }

        out.push_str(&format!("\n{margin})"));
        out.push_str(&print_grouping(range.grouping.as_ref(), ", "));
    }
}

/// Returns the argument that precedes the log range: a quantile, or the label of `approx_count_distinct`.
fn first_argument(range: &RangeAggregation) -> Option<String> {
    match &range.unwrap {
        Some(Unwrap { label, conversion: Conversion::Hash, .. }) => Some(label.clone()),
        _ => range.parameter.map(format_float_short),
    }
}

fn format_interval(range: Duration) -> String {
    format!("[{}]", format_prometheus_duration(nanos(range)))
}

fn format_prometheus_offset(nanos: i64) -> String {
    match nanos {
        0.. => format_prometheus_duration(nanos),
        _ => format!("-{}", format_prometheus_duration(nanos.saturating_neg())),
    }
}

fn print_selector(selector: &skald_model::Selector) -> String {
    format!("{{{}}}", join(&selector.matchers, ", ", print_matcher))
}

fn print_matcher(matcher: &skald_model::Matcher) -> String {
    format!("{}{}{}", matcher.name, matcher.op.as_str(), quote(&matcher.value))
}

fn print_line_filter(filter: &LineFilter) -> String {
    format!("{} {}", filter.op.as_str(), join(&filter.alternatives, " or ", print_line_operand))
}

fn print_line_operand(operand: &LineOperand) -> String {
    match operand {
        LineOperand::Text(text) => quote(text),
        LineOperand::Regex(regex) => quote(regex.pattern()),
        LineOperand::Pattern(pattern) => format!("pattern({})", quote(pattern)),
        LineOperand::Entry(operand) => print_entry_operand(operand),
        LineOperand::Ip(pattern) => format!("ip({})", quote(pattern)),
    }
}

fn print_entry_operand(operand: &EntryOperand) -> String {
    match operand {
        EntryOperand::Token(text) => format!("token({})", quote(text)),
        EntryOperand::Anywhere(text) => format!("anywhere({})", quote(text)),
        EntryOperand::Line(text) => format!("line({})", quote(text)),
        EntryOperand::Label(name) => format!("label({})", quote(name)),
        EntryOperand::Field(condition) => format!("field({})", quote(condition)),
        EntryOperand::LineRegex(regex) => format!("regex({})", quote(regex.pattern())),
        EntryOperand::FieldRegex(name, regex) => {
            format!("regex({}, {})", quote(name), quote(regex.pattern()))
        }
        EntryOperand::Not(operand) => format!("not({})", print_entry_operand(operand)),
    }
}

fn print_extraction(Extraction { name, expression }: &Extraction) -> String {
    format!("{name}={}", quote(expression))
}

fn print_label_format(LabelFormat { name, value }: &LabelFormat) -> String {
    match value {
        LabelFormatValue::Rename(source) => format!("{name}={source}"),
        LabelFormatValue::Template(template) => format!("{name}={}", quote(template)),
    }
}

fn print_name_or_matcher(operand: &NameOrMatcher) -> String {
    match operand {
        NameOrMatcher::Name(name) => name.clone(),
        NameOrMatcher::Matcher(condition) => print_matcher(condition),
    }
}

/// Formats a `by` or `without` clause with a leading space, or nothing if there is none.
fn print_grouping(grouping: Option<&Grouping>, separator: &str) -> String {
    let Some(grouping) = grouping else { return String::new() };
    let keyword = if grouping.without { "without" } else { "by" };
    format!(" {keyword} ({})", grouping.labels.join(separator))
}

/// Returns the quoted string arguments of `label_replace`.
fn replace_arguments(replace: &LabelReplace) -> [String; 4] {
    [&replace.destination, &replace.replacement, &replace.source, &replace.pattern].map(|text| quote(text))
}

fn join<T>(items: &[T], separator: &str, print: fn(&T) -> String) -> String {
    let printed: Vec<String> = items.iter().map(print).collect();
    printed.join(separator)
}
