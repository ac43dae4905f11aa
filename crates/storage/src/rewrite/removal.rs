//! Row filter that applies delete requests and retention during a rewrite.

use skald_model::{LabelsRef, Timestamp, Verdict};

pub use crate::block::merge::RowFilter;
use crate::table::BlockOrigin;

/// Decides which rows a rewrite drops.
pub trait Removal: Send + Sync {
    /// Returns the verdict for one stream of an input block, whose rows span `min_ts..=max_ts`. `origin`
    /// records when the block's entries were received.
    fn verdict(
        &self,
        origin: &BlockOrigin,
        labels: LabelsRef<'_>,
        min_ts: Timestamp,
        max_ts: Timestamp,
    ) -> Verdict<RowFilter>;

    /// Returns the generation that this filter has caught up with.
    ///
    /// The filter applies all delete requests up to this generation. The output blocks record it, so that those
    /// requests are not applied to them again.
    fn generation(&self) -> u64;
}

/// A [`Removal`] that retains every row.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeepAll {
    /// The generation up to which all delete requests are already applied to all inputs.
    pub generation: u64,
}

impl Removal for KeepAll {
    fn verdict(&self, _: &BlockOrigin, _: LabelsRef<'_>, _: Timestamp, _: Timestamp) -> Verdict<RowFilter> {
        Verdict::Keep
    }

    fn generation(&self) -> u64 {
        self.generation
    }
}
