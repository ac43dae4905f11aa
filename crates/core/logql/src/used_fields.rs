//! Static analysis of the line fields that a query references.

use std::collections::BTreeSet;

use skald_model::Selector;

use crate::ast::{Expr, Grouping, LabelFormat, LabelFormatValue, LogExpr, MetricExpr, NameOrMatcher, Stage};
use crate::pipeline::source_names;

/// Maximum number of labels tracked at once. This keeps the analysis linear in the query length.
const MAX_LABELS: usize = 64;

/// Returns the fields that a query references, named as the `json` and `logfmt` stages name them.
///
/// Labels that appear in the stream selector are excluded. Other stream labels are indistinguishable from
/// fields. Fields used by explicit extractions (`json a="b"`) or templates are also excluded, because those
/// stages always read the line.
pub fn used_fields(expr: &Expr) -> BTreeSet<&str> {
    let mut used = BTreeSet::new();
    match expr {
        Expr::Log(log) => visit_log(log, BTreeSet::new(), &mut used),
        Expr::Metric(metric) => visit_metric(metric, BTreeSet::new(), &mut used),
    }
    used
}

/// Collects the fields used by `expr`, given the output labels `needed` by its parent.
fn visit_metric<'q>(expr: &'q MetricExpr, mut needed: BTreeSet<&'q str>, used: &mut BTreeSet<&'q str>) {
    match expr {
        MetricExpr::Range(range) => {
            extend_capped(&mut needed, by_labels(range.grouping.as_ref()));
            if let Some(unwrap) = &range.unwrap {
                extend_capped(&mut needed, [unwrap.label.as_str()]);
                extend_capped(&mut needed, unwrap.filters.iter().flat_map(|filter| filter.label_names()));
            }
            visit_log(&range.log, needed, used);
        }
        MetricExpr::Vector(vector) => {
            extend_capped(&mut needed, by_labels(vector.grouping.as_ref()));
            visit_metric(&vector.inner, needed, used);
        }
        MetricExpr::Binary(binary) => {
            visit_metric(&binary.left, needed.clone(), used);
            visit_metric(&binary.right, needed, used);
        }
        MetricExpr::LabelReplace(replace) => {
            needed.remove(&*replace.destination);
            extend_capped(&mut needed, [replace.source.as_str()]);
            visit_metric(&replace.inner, needed, used);
        }
        MetricExpr::Literal(_) | MetricExpr::VectorLiteral(_) => {}
    }
}

/// Collects the fields used by a log query, propagating the `needed` labels backward through its stages.
fn visit_log<'q>(log: &'q LogExpr, mut needed: BTreeSet<&'q str>, used: &mut BTreeSet<&'q str>) {
    for stage in log.stages.iter().rev() {
        match stage {
            Stage::Json(extractions) | Stage::Logfmt { extractions, .. } if extractions.is_empty() => {
                used.extend(needed.iter().filter_map(|label| source_field(label, &log.selector)));
            }
            Stage::Json(extractions) | Stage::Logfmt { extractions, .. } => {
                needed.retain(|label| extractions.iter().all(|extraction| extraction.name != **label));
            }
            Stage::LabelFilter(filter) => extend_capped(&mut needed, filter.label_names()),
            Stage::LabelFormat(formats) => {
                needed.retain(|label| formats.iter().all(|format| format.name != **label));
                extend_capped(&mut needed, formats.iter().filter_map(renamed_label));
            }
            Stage::Keep(operands) => extend_capped(&mut needed, operands.iter().map(operand_label)),
            Stage::Drop(operands) => {
                let conditions =
                    operands.iter().filter(|operand| matches!(operand, NameOrMatcher::Matcher(_)));
                extend_capped(&mut needed, conditions.map(operand_label));
            }
            Stage::LineFilter(_) | Stage::LineFormat(_) | Stage::Decolorize => {}
            Stage::Regexp(_) | Stage::Pattern(_) | Stage::Unpack => {}
        }
    }
}

fn by_labels(grouping: Option<&Grouping>) -> impl Iterator<Item = &str> {
    grouping.and_then(Grouping::by_labels).unwrap_or_default().iter().map(String::as_str)
}

fn renamed_label(format: &LabelFormat) -> Option<&str> {
    match &format.value {
        LabelFormatValue::Rename(source) => Some(source),
        LabelFormatValue::Template(_) => None,
    }
}

fn operand_label(operand: &NameOrMatcher) -> &str {
    match operand {
        NameOrMatcher::Name(name) => name,
        NameOrMatcher::Matcher(matcher) => &matcher.name,
    }
}

fn extend_capped<'q>(needed: &mut BTreeSet<&'q str>, labels: impl IntoIterator<Item = &'q str>) {
    for label in labels {
        if needed.len() < MAX_LABELS {
            needed.insert(label);
        }
    }
}

/// Returns the field that `label` is extracted from, or `None` if it cannot come from a field.
fn source_field<'q>(label: &'q str, selector: &Selector) -> Option<&'q str> {
    // Stages generate labels such as `__error__`, and `detected_level` is structured metadata on every entry.
    if label.starts_with("__") || label == "detected_level" {
        return None;
    }
    let is_stream_label = selector.matchers.iter().any(|matcher| *matcher.name == *label);
    if is_stream_label {
        return None;
    }

    // A field that collides with a stream label is extracted under a suffixed name.
    source_names(label).last()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_used_fields(query: &str) -> String {
        let expr = crate::parse(query).unwrap();
        used_fields(&expr).into_iter().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn finds_fields_used_by_stages() {
        for (stages, expected) in [
            ("", ""),
            ("| json", ""),
            ("| level=`error`", ""),
            ("| json | level=`error` and (status >= 500 or ms > 5ms)", "level ms status"),
            ("| a=`x` | logfmt | b=`y` |= `text` | __error__=`` | detected_level=`info`", "b"),
            ("| json | keep level, status=`5` | drop method, path=`/`", "level path status"),
            ("| json | label_format severity=level | severity=`error` | app=`a`", "level"),
            ("| json | label_format x=`{{.level}}` | x=`error`", ""),
            ("| json | app_extracted=`b`", "app"),
            ("| json a=`b.c` | a=`1` | d=`2`", ""),
            ("| logfmt | json a=`b.c` | a=`1` | d=`2`", "d"),
            ("| regexp `(?P<a>.)` | a=`b`", ""),
        ] {
            assert_eq!(format_used_fields(&format!("{{app=\"a\"}} {stages}")), expected, "{stages}");
        }
    }

    #[test]
    fn finds_fields_used_by_aggregations() {
        for (query, expected) in [
            ("sum by (app, pod, level) (count_over_time({app=`a`} | json [1m]))", "level pod"),
            ("sum without (pod) (count_over_time({app=`a`} | json [1m]))", ""),
            ("quantile_over_time(0.9, {a=`b`} | json | unwrap duration(d) | d > 5 [1m]) by (path)", "d path"),
            ("sum by (x) (rate({a=`b`} | json | l=`e` [1m]) / rate({a=`b`} | logfmt [1m])) > 5", "l x"),
            (
                "sum by (class) (label_replace(rate({a=`b`} | json [1m]), `class`, `$1`, `status`, `(.).*`))",
                "status",
            ),
            ("topk(5, sum by (path) (rate({a=`b`} | json [1m])))", "path"),
            ("vector(1)", ""),
        ] {
            assert_eq!(format_used_fields(query), expected, "{query}");
        }
    }
}
