//! Encodes large responses piece by piece.

use std::sync::Arc;

use skald_model::Result;
use skald_rpc::memory::QueryReservation;

/// Approximate size of a chunk of a response body. A smaller response is sent whole.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;

/// The state of a body after a chunk.
pub(crate) enum Progress {
    Unfinished,
    Complete,
}

/// Incrementally encodes a response body.
pub(crate) trait BodyWriter: Send + 'static {
    /// Appends about [`CHUNK_BYTES`], or less if that would take long.
    fn write_chunk(&mut self, out: &mut Vec<u8>) -> Result<Progress>;
}

/// Incrementally encodes the elements of a response's result array.
pub(crate) trait RowWriter: Send + 'static {
    /// Appends the next row. Returns `false` if there are no more rows.
    fn write_next(&mut self, out: &mut Vec<u8>) -> bool;
}

/// A JSON document with one large array.
pub(crate) struct JsonDocument {
    /// The JSON before the first row.
    pub(crate) prefix: Vec<u8>,
    pub(crate) rows: Box<dyn RowWriter>,
    /// The JSON after the last row.
    pub(crate) suffix: Vec<u8>,
    /// The query frontend's reservation for the rows.
    pub(crate) _reservation: Option<Arc<QueryReservation>>,
}

impl BodyWriter for JsonDocument {
    fn write_chunk(&mut self, out: &mut Vec<u8>) -> Result<Progress> {
        out.append(&mut self.prefix);
        while out.len() < CHUNK_BYTES {
            if !self.rows.write_next(out) {
                out.append(&mut self.suffix);
                return Ok(Progress::Complete);
            }
        }
        Ok(Progress::Unfinished)
    }
}

/// Writes each item of a list as a row.
pub(crate) struct ListWriter<T> {
    items: std::iter::Enumerate<std::vec::IntoIter<T>>,
    write: fn(&mut Vec<u8>, &T),
}

impl<T> ListWriter<T> {
    pub(crate) fn new(items: Vec<T>, write: fn(&mut Vec<u8>, &T)) -> Box<Self> {
        Box::new(Self { items: items.into_iter().enumerate(), write })
    }
}

impl<T: Send + 'static> RowWriter for ListWriter<T> {
    fn write_next(&mut self, out: &mut Vec<u8>) -> bool {
        let Some((index, item)) = self.items.next() else { return false };
        if index > 0 {
            out.push(b',');
        }
        (self.write)(out, &item);
        true
    }
}
