//! Metric query planning and evaluation, as a two-phase aggregation.
//!
//! The leaves of the plan are range aggregations. In the partial phase, independent tasks compute a
//! [`PartialAggregate`] per leaf. In the final phase, the partial aggregates are merged and the rest of the
//! plan is evaluated over them.
//!
//! ```text
//! partial, per leaf and task:  RangeLeaf::observer → observe(entry)… → finish → PartialAggregate
//! final:                       PartialAggregate::merge → MetricQuery::evaluate → QueryData
//! ```

mod aggregate;
mod distinct;
mod encode;
mod evaluate;
mod finalize;
mod grid;
mod leaf_query;
mod observe;
mod plan;
mod sketch;
mod window;

pub use aggregate::PartialAggregate;
pub use encode::PartialDecodeError;
pub use grid::{GridPlanner, Piece, PieceSource, Resolution};
pub use leaf_query::LeafQuery;
pub use observe::RangeObserver;
pub use plan::{MetricQuery, RangeLeaf};
pub use window::Steps;

#[cfg(test)]
mod tests;
