//! Requests of JSON documents: [`json_lines`] and Elasticsearch [`bulk`].
//!
//! Each document is stored verbatim as the line of an entry, so `| json` can extract all of its fields.
//! Request parameters select the fields that supply the timestamp and labels. Entries point into the request
//! body, which is copied only to repair invalid Unicode.
//!
//! # Guarantees
//!
//! - A record that cannot be stored is reported, and does not affect the others.
//! - Equal records of one request are all stored, in order.
//! - A request whose records have their own timestamps is stored once, even if it is sent again. Those of rsyslog are
//!   the exception, because its equal lines cannot be told from a retry.

mod builder;
pub mod bulk;
pub mod json_lines;
mod mapping;
mod values;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use skald_model::{Limits, Timestamp};

use crate::arrival::ArrivalClock;
use crate::budget::{DecodeBudget, DecodeError};
use crate::surrogates::{lone_surrogates, replace_lone_surrogates};
use crate::{lines, text, utf8};

pub use self::builder::DocumentPush;
pub use self::mapping::FieldMapping;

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

/// Converts UTF-16, and replaces invalid UTF-8 and escapes of unpaired surrogates. A valid body is not copied.
fn repair_json(body: Bytes, budget: &mut DecodeBudget) -> Result<Bytes, DecodeError> {
    let body = text::repair(body, budget)?;
    if lone_surrogates(&body).next().is_none() {
        return Ok(body);
    }
    budget.try_reserve(body.len())?;
    Ok(replace_lone_surrogates(&body).into_owned().into())
}

#[cfg(test)]
mod tests;
