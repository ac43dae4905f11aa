//! The structured metadata values of a page, as text for the line indexes.

use skald_model::LabelsRef;

/// The values of consecutive rows, each followed by a space. A value that repeats the previous row's is omitted, so
/// constant metadata takes no space, however many rows a page has.
#[derive(Default)]
pub(crate) struct MetadataText {
    text: Vec<u8>,
    /// The packed structured metadata of the previous row.
    previous: Vec<u8>,
}

impl MetadataText {
    pub(crate) fn add_row(&mut self, metadata: LabelsRef<'_>) {
        if self.previous == metadata.packed() {
            return;
        }

        let mut previous = LabelsRef::from_trusted(&self.previous).iter_bytes().map(|(_, value)| value);
        for (_, value) in metadata.iter_bytes() {
            if previous.next() != Some(value) {
                self.text.extend_from_slice(value);
                self.text.push(b' ');
            }
        }
        drop(previous);
        metadata.packed().clone_into(&mut self.previous);
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.text
    }

    /// Starts the next page.
    pub(crate) fn clear(&mut self) {
        self.text.clear();
        self.previous.clear();
    }
}
