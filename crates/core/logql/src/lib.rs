//! LogQL parser, planner and evaluator.
//!
//! [`parse`] turns a query string into an [`Expr`]. [`LogQuery::compile`] splits a log query into predicates
//! that can be pushed down to storage and a [`Pipeline`] that processes the remaining entries.
//! [`MetricQuery::compile`] plans a metric query as a two-phase aggregation over mergeable
//! [`PartialAggregate`]s.
//!
//! Results and error messages match Loki's, except for Loki's bugs, which [`emulate_loki_bugs`] reproduces.
//! [`parse_with`] can disable Skald's language extensions.
//!
//! The crate performs no I/O, spawns no tasks, and is independent of HTTP and the block format. Only the
//! template function `now` reads the clock.
//!
//! # Examples
//! ```
//! use skald_logql::{Expr, LogQuery, parse};
//!
//! let expr = parse(r#"{app="api"} |= "timeout" | logfmt"#)?;
//! let Expr::Log(log) = expr else { panic!("expected a log query") };
//! let query = LogQuery::compile(&log);
//!
//! // The line filter is pushed down. The parser stage stays in the pipeline.
//! assert!(query.predicate.matches(b"level=error msg=timeout"));
//! assert!(query.pipeline.is_some());
//! # Ok::<(), skald_logql::ParseError>(())
//! ```

pub mod ast;
pub mod error;
pub mod fields;
pub mod functions;
pub mod limits;
mod loki_bugs;
pub mod metric;
mod normalize;
pub mod pipeline;
pub mod plan;
pub mod syntax;
pub mod template;
pub mod tenants;

pub use ast::{Expr, LogExpr, MetricExpr};
pub use error::ParseError;
pub use loki_bugs::emulate_loki_bugs;
pub use metric::{MetricQuery, PartialAggregate, RangeLeaf, RangeObserver, Steps};
pub use pipeline::{
    ColumnFilter, Pipeline, PipelineTask, PlainLabels, ProcessedEntry, Unsupported, field_readers,
};
pub use plan::{LogQuery, PushdownFilters};
pub use skald_literals::units;
pub use skald_model::limits::Dialect;
pub use syntax::{
    canonical, format_one_line, format_query, ignore_pipeline_errors, parse, parse_canonical, parse_selector,
    parse_selector_with_budget, parse_with, parse_with_budget, restrict,
};
