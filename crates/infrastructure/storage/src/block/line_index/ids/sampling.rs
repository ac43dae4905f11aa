//! Selects the anchors inside a long token, such that a substring selects only anchors that the token selects too.

use super::{MIN_ID_LEN, anchor_hash, fold_case};
use crate::block::delta::load_u64_le;

/// A trace ID has 25 anchors, and therefore two disjoint windows.
const WINDOW_ANCHORS: usize = 12;

/// How a filter selects anchors.
#[derive(Clone, Copy, Debug)]
pub(super) enum Sampling {
    /// One anchor in eight, each on its own. This also serves short substrings, but selects none from one trace ID
    /// in thirty.
    ByHash,
    /// The lowest-ranked anchor of every window, about one in six (*winnowing*; Schleimer, Wilkerson and Aiken,
    /// 2003). Nearly every block has a long token, so a day index needs anchors for every trace ID.
    Minimizers,
}

impl Sampling {
    /// Appends the hashes of the sampled anchors of `token` to `hashes`.
    #[inline]
    pub(super) fn add_anchors(self, token: &[u8], hashes: &mut Vec<u64>) {
        match self {
            Self::ByHash => {
                hashes.extend(anchors(token).filter(|anchor| rank(*anchor) >> 61 == 0).map(anchor_hash));
            }
            Self::Minimizers => {
                let mut previous = None;
                for window in token.windows(WINDOW_ANCHORS + MIN_ID_LEN - 1) {
                    let minimizer = anchors(window).min_by_key(|anchor| rank(*anchor));
                    if minimizer != previous {
                        hashes.extend(minimizer.map(anchor_hash));
                        previous = minimizer;
                    }
                }
            }
        }
    }
}

#[inline]
fn anchors(text: &[u8]) -> impl Iterator<Item = u64> {
    text.windows(MIN_ID_LEN).map(|bytes| load_u64_le(bytes, 0))
}

/// A multiplicative hash that is independent of [`anchor_hash`], so that the selected anchors fill a filter evenly.
#[inline]
fn rank(anchor: u64) -> u64 {
    fold_case(anchor).wrapping_mul(0xa076_1d64_78bd_642f)
}
