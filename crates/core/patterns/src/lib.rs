//! Log patterns: the shapes of lines, mergeable summaries, and pattern mining.
//!
//! The *shape* of a line is the line with its values, such as numbers and IDs, masked. It depends on nothing
//! but the line, so queriers and ingesters count shapes independently, in [`Summary`]s that merge in any
//! order. [`mine`] then groups the shapes of a query into [`Pattern`]s.
//!
//! The crate does no I/O and does not know LogQL.
//!
//! ```
//! use skald_patterns::{ShapeTable, Shaper, mine};
//!
//! let mut table = ShapeTable::default();
//! let mut shaper = Shaper::default();
//! for line in ["read 512 bytes from /etc/hosts", "read 64 bytes from /dev/zero"] {
//!     table.add(&mut shaper, 0, line.as_bytes(), 0);
//! }
//! let mined = mine(&[&table], &skald_model::Cancellation::default())?;
//! assert_eq!(mined.patterns[0].pattern.to_string(), "read <#> bytes from <_>");
//! # Ok::<(), skald_model::Error>(())
//! ```

mod align;
mod classes;
mod cluster;
mod codec;
mod extent;
mod generalize;
mod index;
mod miner;
mod pattern;
mod sample;
mod shape;
mod summary;
mod table;
#[cfg(test)]
mod tests;
mod token;
mod vocabulary;

pub use extent::Extent;
pub use miner::{Mined, MinedPattern, mine};
pub use pattern::{ParsePatternError, Pattern};
pub use sample::{Sample, SampledEntry};
pub use shape::Shaper;
pub use summary::Summary;
pub use table::{CountedShape, Example, LineStats, ShapeTable};
