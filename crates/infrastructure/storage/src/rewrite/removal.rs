//! Row filter that applies delete requests and retention during a rewrite.

use std::ops::Deref;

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

/// A [`Removal`] that drops the rows that either of two others drops.
pub(crate) struct Union<A, B>(pub(crate) A, pub(crate) B);

impl<A, B> Removal for Union<A, B>
where
    A: Deref<Target: Removal> + Send + Sync,
    B: Deref<Target: Removal> + Send + Sync,
{
    fn verdict(
        &self,
        origin: &BlockOrigin,
        labels: LabelsRef<'_>,
        min_ts: Timestamp,
        max_ts: Timestamp,
    ) -> Verdict<RowFilter> {
        match [self.0.verdict(origin, labels, min_ts, max_ts), self.1.verdict(origin, labels, min_ts, max_ts)]
        {
            [Verdict::Drop, _] | [_, Verdict::Drop] => Verdict::Drop,
            [Verdict::Keep, verdict] | [verdict, Verdict::Keep] => verdict,
            [Verdict::Check(mut first), Verdict::Check(mut second)] => {
                Verdict::Check(RowFilter::new(move |timestamp, line, metadata| {
                    first.keeps(timestamp, line, metadata) && second.keeps(timestamp, line, metadata)
                }))
            }
        }
    }

    fn generation(&self) -> u64 {
        self.0.generation().max(self.1.generation())
    }
}
