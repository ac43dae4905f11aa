//! The handlers of all routes except pushes, by topic.

pub(crate) mod active_queries;
pub(crate) mod analysis;
pub mod cluster;
pub(crate) mod compactor;
pub(crate) mod deletes;
pub(crate) mod detected;
pub(crate) mod drilldown;
pub(crate) mod entries;
pub(crate) mod mcp;
pub(crate) mod query;
pub(crate) mod rules;
pub(crate) mod searches;
pub mod status;
pub(crate) mod tail;
pub(crate) mod ui;
pub(crate) mod volume;
