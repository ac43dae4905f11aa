//! Metric query planning and evaluation, as a two-phase aggregation.
//!
//! The leaves of the plan are range aggregations. In the partial phase, independent tasks compute a
//! [`PartialAggregate`] per leaf. In the final phase, the partial aggregates are merged and the rest of the
//! plan is evaluated over them.
//!
//! ```text
//! partial, per leaf and task:  RangeLeaf::observer → observe(entry)… → finish → PartialAggregate
//! final:                       PartialAggregate::merge → MetricQuery::evaluate → QueryValue
//! ```

mod aggregate;
mod alignment;
mod distinct;
mod encode;
mod evaluate;
mod finalize;
mod observe;
mod plan;
mod sketch;
mod window;

pub use aggregate::PartialAggregate;
pub use alignment::StepAlignment;
pub use encode::PartialDecodeError;
pub use evaluate::{QueryLimits, QueryValue, Sample, Series};
pub use observe::RangeObserver;
pub use plan::{MetricQuery, RangeLeaf};
pub use window::Steps;

use crate::ast::BinaryOp;

/// Applies a binary operator to two scalars. Comparisons return 1 or 0.
pub(crate) fn apply_binary_op(op: BinaryOp, left: f64, right: f64) -> f64 {
    match op {
        BinaryOp::Add => left + right,
        BinaryOp::Sub => left - right,
        BinaryOp::Mul => left * right,
        // Loki returns NaN for division by zero, unlike IEEE 754.
        BinaryOp::Div | BinaryOp::Mod if right == 0.0 => f64::NAN,
        BinaryOp::Div => left / right,
        BinaryOp::Mod => left % right,
        BinaryOp::Pow => left.powf(right),
        BinaryOp::Equal => from_bool(left == right),
        BinaryOp::NotEqual => from_bool(left != right),
        BinaryOp::Greater => from_bool(left > right),
        BinaryOp::GreaterOrEqual => from_bool(left >= right),
        BinaryOp::Less => from_bool(left < right),
        BinaryOp::LessOrEqual => from_bool(left <= right),
        // The parser rejects set operators with scalar operands.
        BinaryOp::Or | BinaryOp::And | BinaryOp::Unless => left,
    }
}

fn from_bool(holds: bool) -> f64 {
    if holds { 1.0 } else { 0.0 }
}

#[cfg(test)]
mod tests;
