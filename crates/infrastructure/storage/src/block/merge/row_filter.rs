//! Row-level filter for streams that a rewrite removes only in part.

use std::sync::Arc;

use skald_model::{LabelsRef, Timestamp};

use crate::block::line_index::LineIndexKeys;

/// Returns `true` to keep a row, given its timestamp, line and structured metadata.
type RowPredicate = dyn FnMut(Timestamp, &[u8], LabelsRef<'_>) -> bool + Send;

/// Decides for each row of a stream whether a rewrite keeps it.
pub struct RowFilter {
    keeps: Box<RowPredicate>,
    /// The line of every removed row matches at least one of these. `None` if any line may be removed.
    pub(super) removal_keys: Option<Vec<Arc<LineIndexKeys>>>,
}

impl RowFilter {
    /// Creates a filter that keeps the rows for which `keeps` returns `true`.
    pub fn new(keeps: impl FnMut(Timestamp, &[u8], LabelsRef<'_>) -> bool + Send + 'static) -> Self {
        Self { keeps: Box::new(keeps), removal_keys: None }
    }

    /// Lets the rewrite skip the filter for pages in which the block's text indexes find none of `keys`. Each
    /// element holds the search strings of one line filter. The caller guarantees that the line of every
    /// removed row matches at least one element.
    ///
    /// Lookups are cached by pointer, so equal keys should share an `Arc`.
    #[must_use]
    pub fn with_removal_keys(self, keys: Option<Vec<Arc<LineIndexKeys>>>) -> Self {
        Self { removal_keys: keys, ..self }
    }

    /// Returns `true` if the row is kept.
    pub fn keeps(&mut self, timestamp: Timestamp, line: &[u8], metadata: LabelsRef<'_>) -> bool {
        (self.keeps)(timestamp, line, metadata)
    }
}

impl std::fmt::Debug for RowFilter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RowFilter").field("removal_keys", &self.removal_keys).finish_non_exhaustive()
    }
}
