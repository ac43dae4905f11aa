//! Log patterns: the shapes of lines, mergeable summaries, and pattern mining.
//!
//! The *shape* of a line is the line with its values, such as numbers and IDs, masked. It depends on nothing
//! but the line, so queriers and ingesters count shapes independently, in [`Summary`]s that merge in any
//! order. [`mine`] then groups the shapes of a query into [`Pattern`]s.
//!
//! The crate does no I/O and does not know LogQL.

mod codec;
mod extent;
mod miner;
mod pattern;
mod sample;
mod shape;
mod summary;
mod table;

pub use extent::Extent;
pub use miner::{Mined, MinedPattern, mine};
pub use pattern::Pattern;
pub use sample::{Sample, SampledEntry};
pub use shape::Shaper;
pub use summary::Summary;
pub use table::{Example, LineStats, ShapeTable};
