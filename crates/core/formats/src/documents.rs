//! Newline-delimited formats: plain [`text`], [`json_lines`] and Elasticsearch [`bulk`].
//!
//! Each line or document is stored verbatim as the line of an entry, so `| json` can extract all of its fields.
//! Request parameters select the fields that supply the timestamp and labels. Entries point into the request
//! body, which is copied only to repair invalid Unicode.
//!
//! # Guarantees
//!
//! - A record that cannot be stored is reported, and does not affect the others.
//! - Equal records of one request are all stored, in order.
//! - A request whose records have their own timestamps is stored once, even if it is sent again.

mod builder;
pub mod bulk;
pub mod json_lines;
mod mapping;
mod repair;
pub mod text;
mod values;

use std::ops::Range;
use std::sync::Arc;

use skald_model::{Limits, Timestamp};

use crate::arrival::ArrivalClock;
use crate::{lines, utf8};

pub use self::builder::DocumentPush;
pub use self::mapping::FieldMapping;
pub use self::repair::replace_lone_surrogates;

/// What a decoder needs besides the body.
pub struct DecodeContext {
    /// Supplies the timestamp and the labels of each record.
    pub mapping: FieldMapping,
    /// The limits of the tenant.
    pub limits: Arc<Limits>,
    /// Timestamps the records that have no time of their own.
    pub arrival: Arc<ArrivalClock>,
    /// When the request arrived.
    pub now: Timestamp,
}

/// A line of the body, without its terminator.
#[derive(Clone, Debug)]
struct Line {
    /// Starts at 1.
    number: u32,
    range: Range<usize>,
}

/// Yields the lines of newline-delimited JSON: skips blank lines and byte order marks.
fn json_records(body: &[u8]) -> impl Iterator<Item = Line> + Clone {
    lines::ranges(body).zip(1..).filter_map(|(range, number)| {
        let text = utf8::strip_bom(&body[range.clone()]);
        if text.trim_ascii().is_empty() {
            return None;
        }
        Some(Line { number, range: range.end - text.len()..range.end })
    })
}

#[cfg(test)]
mod tests;
