//! The shape of a line.

/// Computes the shapes of lines. It holds only a buffer.
#[derive(Clone, Debug, Default)]
pub struct Shaper {
    buffer: Vec<u8>,
}

impl Shaper {
    /// Returns the shape of `line`: opaque bytes that are equal for lines that differ only in their values.
    pub fn shape(&mut self, line: &[u8]) -> &[u8] {
        self.buffer.clear();
        for word in line.chunk_by(|a, b| a.is_ascii_alphanumeric() == b.is_ascii_alphanumeric()) {
            self.buffer.extend_from_slice(if word.iter().any(u8::is_ascii_digit) { b"<#>" } else { word });
        }
        &self.buffer
    }
}
