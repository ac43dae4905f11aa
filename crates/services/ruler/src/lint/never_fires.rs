//! Finds alerts that wait for a count or a rate to drop to zero.
//!
//! A range without lines yields no series rather than the value 0. Every series of a count or a rate
//! therefore has a positive lower bound, and a comparison that requires a smaller value never has a result.

use skald_logql::MetricExpr;
use skald_logql::ast::{Binary, BinaryOp};
use skald_model::time::SECOND;

/// Reports an alerting query that never has a result.
pub(super) fn lint(metric: &MetricExpr) -> Option<String> {
    is_always_empty(metric).then(|| {
        "the alert never fires: a range without lines returns no series rather than 0; use \
         `absent_over_time(… [5m])`, or supply the zero with `(sum(…) or vector(0))`"
            .to_owned()
    })
}

fn is_always_empty(metric: &MetricExpr) -> bool {
    match metric {
        MetricExpr::Binary(binary) => match binary.op {
            BinaryOp::Or => is_always_empty(&binary.left) && is_always_empty(&binary.right),
            BinaryOp::Unless => is_always_empty(&binary.left),
            _ => is_unsatisfiable(binary) || is_always_empty(&binary.left) || is_always_empty(&binary.right),
        },
        MetricExpr::Vector(vector) => is_always_empty(&vector.inner),
        MetricExpr::LabelReplace(replace) => is_always_empty(&replace.inner),
        MetricExpr::Range(_) | MetricExpr::Literal(_) | MetricExpr::VectorLiteral(_) => false,
    }
}

/// Returns `true` for a comparison with a constant that no value of the other operand satisfies.
fn is_unsatisfiable(binary: &Binary) -> bool {
    use BinaryOp::{Equal, Greater, GreaterOrEqual, Less, LessOrEqual};

    if binary.returns_bool {
        return false;
    }
    let (operand, threshold) = match (constant(&binary.left), binary.op, constant(&binary.right)) {
        (None, Equal | Less | LessOrEqual, Some(threshold)) => (&binary.left, threshold),
        (Some(threshold), Equal | Greater | GreaterOrEqual, None) => (&binary.right, threshold),
        _ => return false,
    };

    let Some(bound) = lower_bound(operand) else { return false };
    let is_strict = matches!(binary.op, Less | Greater);
    if is_strict { bound >= threshold } else { bound > threshold }
}

fn constant(metric: &MetricExpr) -> Option<f64> {
    match metric {
        MetricExpr::Literal(value) | MetricExpr::VectorLiteral(value) => Some(*value),
        _ => None,
    }
}

/// Returns a positive lower bound on the values of all series, or `None` if no such bound is known.
fn lower_bound(metric: &MetricExpr) -> Option<f64> {
    match metric {
        MetricExpr::Literal(value) | MetricExpr::VectorLiteral(value) => (*value > 0.0).then_some(*value),
        MetricExpr::Range(range) if range.unwrap.is_some() => None,
        // A series has at least one line. Its bytes could be 0 if all lines are empty, but that case is ignored,
        // because an alert on zero bytes is meant to detect missing lines.
        MetricExpr::Range(range) => match range.function.name {
            "count_over_time" | "bytes_over_time" => Some(1.0),
            "rate" | "bytes_rate" => Some(SECOND as f64 / range.interval.as_nanos() as f64),
            _ => None,
        },
        MetricExpr::Vector(vector) => match vector.function.name {
            "count" => Some(1.0),
            "stddev" | "stdvar" => None,
            _ => lower_bound(&vector.inner),
        },
        MetricExpr::LabelReplace(replace) => lower_bound(&replace.inner),
        MetricExpr::Binary(binary) => binary_lower_bound(binary),
    }
}

fn binary_lower_bound(binary: &Binary) -> Option<f64> {
    let left = lower_bound(&binary.left)?;
    let right = lower_bound(&binary.right);
    match binary.op {
        BinaryOp::And | BinaryOp::Unless => Some(left),
        BinaryOp::Or => Some(left.min(right?)),
        BinaryOp::Add => Some(left + right?),
        BinaryOp::Mul => Some(left * right?),
        BinaryOp::Div if constant(&binary.right).is_some() => Some(left / right?),
        // A ratio can be arbitrarily small, but not 0.
        BinaryOp::Div => right.map(|_| f64::MIN_POSITIVE),
        _ => None,
    }
}
