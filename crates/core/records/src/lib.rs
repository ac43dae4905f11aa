//! Reads what a log says, however it has traveled.
//!
//! A *record* is what a program logged in one call: a time, a level, a message, fields and an exception. The terms are those of
//! OpenTelemetry's log data model. On its way, a record gets wrapped, and may be cut into several entries:
//!
//! ```text
//! {"log":"[rank3]: 12:00:05 ERROR out of memory"}
//! ^       ^        ^              ^ the message
//! |       |        the header, which a logger adds
//! |       the process prefix, which a launcher adds
//! the envelope, which a shipper or a structured logger adds
//! ```
//!
//! [`Record::read`] takes all of that apart, and a [`Joiner`] finds the lines that belong together. Code that runs for each
//! entry asks only for the part that it needs: the [`level`], the [time](line_time), the [`rank`] or the [fields in its text](text_fields).
//! The [`origin`] of an entry is in its labels and its structured metadata.
//!
//! Formats are rows of data in `headers.txt` and `traces.txt`, each with an example that is tested. The crate does no I/O,
//! never changes a stored line, and takes time and memory in proportion to its input.
//!
//! # Example
//! ```
//! use skald_model::LabelsRef;
//! use skald_records::Record;
//!
//! let line = r#"{"log":"[rank3]: 12:00:05 ERROR lost node gpu7"}"#;
//! let record = Record::read(line, LabelsRef::EMPTY);
//! assert_eq!((record.rank, record.message.as_str()), (Some(3), "lost node gpu7"));
//! assert_eq!(record.signature(), "lost node …");
//! ```

pub mod access;
pub mod automaton;
pub mod envelope;
mod exception;
mod header;
mod joiner;
pub mod launcher;
pub mod level;
pub mod line_time;
pub mod origin;
pub mod pattern;
pub mod progress_bar;
pub mod rank;
mod record;
pub mod rows;
pub mod signature;
mod table;
#[cfg(test)]
mod tests;
pub mod text_fields;
pub mod trace;

pub use exception::{Exception, Frame};
pub use joiner::{Joiner, MAX_PAUSE, Scope};
pub use record::Record;
