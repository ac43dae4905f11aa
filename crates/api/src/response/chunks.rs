//! Encodes large responses piece by piece.

/// Incrementally encodes the elements of a response's result array.
pub(crate) trait RowWriter: Send + 'static {
    /// Appends the next row. Returns `false` if there are no more rows.
    fn write_next(&mut self, out: &mut Vec<u8>) -> bool;
}
