//! AST printers: Loki's pretty and single-line formats, and a lossless canonical form.

use std::fmt::{self, Write as _};

use skald_gotext::strings::quote;

use crate::ast::*;
use crate::units::{
    format_bytes, format_float, format_float_short, format_go_duration, format_prometheus_duration,
};

/// Pretty-prints a query as Loki's `format_query` endpoint does. Expressions longer than 100 bytes are
/// wrapped and indented.
pub fn format_query(expr: &Expr) -> String {
    let printer = Printer { lossless: false, is_one_line: false };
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
    let printer = Printer { lossless: false, is_one_line: true };
    match expr {
        Expr::Log(log) => printer.log(log),
        Expr::Metric(metric) => printer.metric(metric),
    }
}

/// Returns the canonical form of a query, which is used as a cache key. Queries with equal ASTs have the same
/// canonical form. Unlike [`format_query`], it does not round values, so parsing it yields the same AST.
///
/// The label policy of a [restricted](super::restrict) query becomes a prefix, which only
/// [`parse_canonical`](super::parse_canonical) accepts.
pub fn canonical(expr: &Expr) -> String {
    let printer = Printer { lossless: true, is_one_line: false };
    // All selectors of a query have the same policy, so stop at the first.
    let prefix = super::try_for_each_selector(expr, &mut |selector| Err(selector.policy.prefix()));
    let query = match expr {
        Expr::Log(log) => printer.log(log),
        Expr::Metric(metric) => printer.metric(metric),
    };
    prefix.err().unwrap_or_default() + &query
}

impl fmt::Display for Stage {
    /// Formats the stage as it appears in Loki's error messages.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Printer { lossless: false, is_one_line: false }.stage(self))
    }
}

#[derive(Clone, Copy)]
struct Printer {
    /// Whether to print byte sizes and literals so that they round-trip.
    lossless: bool,
    /// Whether to print an extra space in place of an absent group modifier, as Loki does for rule queries.
    is_one_line: bool,
}

/// Expressions longer than this many bytes are wrapped.
const MAX_LINE_WIDTH: usize = 100;
/// Bounds the size of the output, in which each of thousands of stages may have a line.
const MAX_INDENT_LEVEL: usize = 32;
/// Each level of nesting takes at least five bytes, as in `sum()`.
const MAX_ONE_LINE_DEPTH: usize = MAX_LINE_WIDTH / 5;

fn is_deeper_than(expr: &MetricExpr, depth: usize) -> bool {
    let is_deep = |inner: &MetricExpr| depth == 0 || is_deeper_than(inner, depth - 1);
    match expr {
        MetricExpr::Vector(v) => is_deep(&v.inner),
        MetricExpr::LabelReplace(r) => is_deep(&r.inner),
        MetricExpr::Binary(b) => is_deep(&b.left) || is_deep(&b.right),
        MetricExpr::Range(_) | MetricExpr::Literal(_) | MetricExpr::VectorLiteral(_) => false,
    }
}

fn indent(level: usize) -> String {
    "  ".repeat(level.min(MAX_INDENT_LEVEL))
}

impl Printer {
    fn log(self, log: &LogExpr) -> String {
        let mut out = selector(&log.selector);
        for stage in &log.stages {
            out.push(' ');
            out.push_str(&self.stage(stage));
        }
        if let Some(range) = log.range {
            let _ = write!(out, " [{}]", format_prometheus_duration(range));
        }
        out
    }

    fn stage(self, stage: &Stage) -> String {
        match stage {
            Stage::LineFilter(filter) => line_filter(filter),
            Stage::Json(extractions) if extractions.is_empty() => "| json".into(),
            Stage::Json(list) => format!("| json {}", extractions(list)),
            Stage::Logfmt { strict, keep_empty, extractions: list } => {
                let mut out = String::from("| logfmt");
                if *strict {
                    out.push_str(" --strict");
                }
                if *keep_empty {
                    out.push_str(" --keep-empty");
                }
                if !list.is_empty() {
                    let _ = write!(out, " {}", extractions(list));
                }
                out
            }
            Stage::Regexp(e) => format!("| regexp {}", quote(e)),
            Stage::Pattern(e) => format!("| pattern {}", quote(e)),
            Stage::Unpack => "| unpack".into(),
            Stage::LabelFilter(filter) => format!("| {}", self.label_filter(filter)),
            Stage::LineFormat(template) => format!("| line_format {}", quote(template)),
            Stage::LabelFormat(formats) => {
                let list: Vec<String> = formats
                    .iter()
                    .map(|f| match &f.value {
                        LabelFormatValue::Rename(source) => format!("{}={source}", f.name),
                        LabelFormatValue::Template(template) => format!("{}={}", f.name, quote(template)),
                    })
                    .collect();
                format!("| label_format {}", list.join(","))
            }
            Stage::Decolorize => "| decolorize".into(),
            Stage::Drop(list) => format!("| drop {}", names_or_matchers(list)),
            Stage::Keep(list) => format!("| keep {}", names_or_matchers(list)),
        }
    }

    fn label_filter(self, filter: &LabelFilter) -> String {
        match filter {
            LabelFilter::Matcher(m) => matcher(m),
            LabelFilter::Number(name, op, v) => format!("{name}{}{}", op.as_str(), format_float(*v)),
            LabelFilter::Duration(name, op, v) => format!("{name}{}{}", op.as_str(), format_go_duration(*v)),
            LabelFilter::Bytes(name, op, v) if self.lossless => format!("{name}{}{v}B", op.as_str()),
            LabelFilter::Bytes(name, op, v) => format!("{name}{}{}", op.as_str(), format_bytes(*v)),
            LabelFilter::Ip { name, negated: negative, pattern } => {
                format!("{name}{}ip({})", if *negative { "!=" } else { "=" }, quote(pattern))
            }
            LabelFilter::And(a, b) => format!("( {} , {} )", self.label_filter(a), self.label_filter(b)),
            LabelFilter::Or(a, b) => format!("( {} or {} )", self.label_filter(a), self.label_filter(b)),
        }
    }

    fn unwrap(self, unwrap: &Unwrap) -> String {
        let mut out = match unwrap.conversion {
            Conversion::Number | Conversion::Hash => format!("| unwrap {}", unwrap.label),
            Conversion::Duration => format!("| unwrap duration({})", unwrap.label),
            Conversion::DurationSeconds => format!("| unwrap duration_seconds({})", unwrap.label),
            Conversion::Bytes => format!("| unwrap bytes({})", unwrap.label),
        };
        for filter in &unwrap.filters {
            let _ = write!(out, " | {}", self.label_filter(filter));
        }
        out
    }

    fn range(self, range: &RangeAggregation) -> String {
        let mut out = format!("{}(", range.function.name);
        if let Some(argument) = first_argument(range) {
            let _ = write!(out, "{argument},");
        }
        out.push_str(&self.log(&range.log));
        if let Some(unwrap) = unwrap_clause(range) {
            let _ = write!(out, " {}", self.unwrap(unwrap));
        }
        let _ = write!(out, "[{}]", format_prometheus_duration(range.interval));
        if range.offset != 0 {
            let _ = write!(out, " offset {}", format_go_duration(range.offset));
        }
        out.push(')');
        if let Some(grouping) = &range.grouping {
            out.push_str(&self::grouping(grouping));
        }
        out
    }

    fn metric(self, expr: &MetricExpr) -> String {
        match expr {
            MetricExpr::Range(range) => self.range(range),
            MetricExpr::Vector(v) => {
                let mut out = String::from(v.function.name);
                if let Some(grouping) = &v.grouping {
                    out.push_str(&self::grouping(grouping));
                }
                out.push('(');
                if let Some(p) = v.parameter {
                    let _ = write!(out, "{p},");
                }
                let _ = write!(out, "{})", self.metric(&v.inner));
                out
            }
            MetricExpr::Binary(b) => {
                let has_gap = self.is_one_line
                    && b.matching.explicit
                    && b.matching.cardinality == Cardinality::OneToOne;
                let gap = if has_gap { " " } else { "" };
                format!("({} {}{gap} {})", self.metric(&b.left), operator(b), self.metric(&b.right))
            }
            // A bare "-0" would be lexed as a duration.
            MetricExpr::Literal(v) if *v == 0.0 && v.is_sign_negative() => "-0.0".into(),
            // NaN and infinities have no literal syntax, so print expressions that constant-fold to them.
            MetricExpr::Literal(v) if self.lossless && v.is_nan() => "(0 / 0)".into(),
            MetricExpr::Literal(v) if self.lossless && v.is_infinite() => {
                if *v > 0.0 {
                    "(2 ^ 1024)".into()
                } else {
                    "(-2 ^ 1025)".into()
                }
            }
            MetricExpr::Literal(v) => format_float_short(*v),
            MetricExpr::LabelReplace(r) => format!(
                "label_replace({},{},{},{},{})",
                self.metric(&r.inner),
                quote(&r.destination),
                quote(&r.replacement),
                quote(&r.source),
                quote(&r.pattern)
            ),
            MetricExpr::VectorLiteral(v) if self.lossless => format!("vector({})", format_float_short(*v)),
            MetricExpr::VectorLiteral(v) => format!("vector({v:.6})"),
        }
    }

    fn pretty_log(self, log: &LogExpr, level: usize) -> String {
        let flat = self.log(log);
        if flat.len() <= MAX_LINE_WIDTH || log.stages.is_empty() {
            return indent(level) + &flat;
        }
        let mut out = indent(level) + &selector(&log.selector);
        for stage in &log.stages {
            let _ = write!(out, "\n{}{}", indent(level + 1), self.stage(stage));
        }
        if let Some(range) = log.range {
            let _ = write!(out, " [{}]", format_prometheus_duration(range));
        }
        out
    }

    fn pretty_metric(self, expr: &MetricExpr, level: usize, out: &mut String) {
        let margin = indent(level);
        // Trying one line at every level of a deep query would take cubic time.
        if !is_deeper_than(expr, MAX_ONE_LINE_DEPTH) {
            let flat = self.metric(expr);
            if flat.len() <= MAX_LINE_WIDTH {
                return out.extend([margin, flat]);
            }
        }

        let inner = indent(level + 1);
        match expr {
            MetricExpr::Range(range) => {
                let _ = writeln!(out, "{margin}{}(", range.function.name);
                if let Some(argument) = first_argument(range) {
                    let _ = writeln!(out, "{inner}{argument},");
                }
                out.push_str(&self.pretty_log(&range.log, level + 1));
                if let Some(unwrap) = unwrap_clause(range) {
                    let _ = write!(out, "\n{}{}", indent(level + 2), self.unwrap(unwrap));
                }
                let _ = write!(out, " [{}]", format_prometheus_duration(range.interval));
                if range.offset != 0 {
                    let _ = write!(out, " offset {}", format_prometheus_offset(range.offset));
                }
                let _ = write!(out, "\n{margin})");
                out.push_str(&range.grouping.as_ref().map(pretty_grouping).unwrap_or_default());
            }
            MetricExpr::Vector(v) => {
                let grouping = v.grouping.as_ref().map(pretty_grouping).unwrap_or_default();
                let _ = writeln!(out, "{margin}{}{grouping}(", v.function.name);
                if let Some(p) = v.parameter {
                    let _ = writeln!(out, "{inner}{p},");
                }
                self.pretty_metric(&v.inner, level + 1, out);
                let _ = write!(out, "\n{margin})");
            }
            MetricExpr::Binary(b) => {
                self.pretty_metric(&b.left, level + 1, out);
                let _ = writeln!(out, "\n{margin}{}", operator(b));
                self.pretty_metric(&b.right, level + 1, out);
            }
            MetricExpr::LabelReplace(r) => {
                let _ = writeln!(out, "{margin}label_replace(");
                self.pretty_metric(&r.inner, level + 1, out);
                for argument in [&r.destination, &r.replacement, &r.source, &r.pattern] {
                    let _ = write!(out, ",\n{inner}{}", quote(argument));
                }
                let _ = write!(out, "\n{margin})");
            }
            MetricExpr::Literal(_) | MetricExpr::VectorLiteral(_) => out.extend([margin, self.metric(expr)]),
        }
    }
}

/// Returns the argument that precedes the log range: a quantile, or the label of `approx_count_distinct`.
fn first_argument(range: &RangeAggregation) -> Option<String> {
    match &range.unwrap {
        Some(Unwrap { label, conversion: Conversion::Hash, .. }) => Some(label.clone()),
        _ => range.parameter.map(format_float_short),
    }
}

fn unwrap_clause(range: &RangeAggregation) -> Option<&Unwrap> {
    range.unwrap.as_ref().filter(|unwrap| unwrap.conversion != Conversion::Hash)
}

fn format_prometheus_offset(nanos: i64) -> String {
    match nanos {
        0.. => format_prometheus_duration(nanos),
        _ => format!("-{}", format_prometheus_duration(nanos.saturating_neg())),
    }
}

fn selector(selector: &skald_model::Selector) -> String {
    let list: Vec<String> = selector.matchers.iter().map(matcher).collect();
    format!("{{{}}}", list.join(", "))
}

fn matcher(m: &skald_model::Matcher) -> String {
    format!("{}{}{}", m.name, m.op.as_str(), quote(&m.value))
}

fn line_filter(filter: &LineFilter) -> String {
    let alternatives: Vec<String> = filter
        .alternatives
        .iter()
        .map(|a| match a {
            LineOperand::Text(text) => quote(text),
            LineOperand::Regex(regex) => quote(regex.pattern()),
            LineOperand::Pattern(pattern) => format!("pattern({})", quote(pattern)),
            LineOperand::Anywhere(text) => format!("anywhere({})", quote(text)),
            LineOperand::Field(condition) => format!("field({})", quote(condition)),
            LineOperand::Ip(pattern) => format!("ip({})", quote(pattern)),
        })
        .collect();
    format!("{} {}", filter.op.as_str(), alternatives.join(" or "))
}

fn extractions(list: &[Extraction]) -> String {
    let list: Vec<String> = list.iter().map(|e| format!("{}={}", e.name, quote(&e.expression))).collect();
    list.join(",")
}

fn names_or_matchers(list: &[NameOrMatcher]) -> String {
    let list: Vec<String> = list
        .iter()
        .map(|p| match p {
            NameOrMatcher::Name(name) => name.clone(),
            NameOrMatcher::Matcher(m) => matcher(m),
        })
        .collect();
    list.join(",")
}

fn grouping(g: &Grouping) -> String {
    format!(" {} ({})", if g.without { "without" } else { "by" }, g.labels.join(","))
}

fn pretty_grouping(g: &Grouping) -> String {
    format!(" {} ({})", if g.without { "without" } else { "by" }, g.labels.join(", "))
}

/// Formats a binary operator with its modifiers.
fn operator(b: &Binary) -> String {
    let mut out = String::from(b.op.as_str());
    if b.returns_bool {
        out.push_str(" bool");
    }
    if b.matching.explicit {
        let keyword = if b.matching.on { "on" } else { "ignoring" };
        let _ = write!(out, " {keyword} ({})", b.matching.labels.join(","));
    }
    let group = match b.matching.cardinality {
        Cardinality::OneToOne => return out,
        Cardinality::ManyToOne => "group_left",
        Cardinality::OneToMany => "group_right",
    };
    let _ = write!(out, " {group} ({})", b.matching.include.join(","));
    out
}
