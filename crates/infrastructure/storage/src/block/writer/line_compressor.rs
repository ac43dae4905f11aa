//! Chooses how each page of lines is compressed.
//!
//! [Strong](Compression::Strong) compression searches thoroughly, which takes nearly half of a merge's time. Lines
//! that follow a few templates, such as progress reports, get almost as small from nearby matches alone. An occasional
//! *trial* compresses a page both ways to detect them.

use super::{Compression, FAST_ZSTD_LEVEL};
use crate::block::error::Result;
use crate::block::page::{Compressor, Tuning};

const PAGES_PER_TRIAL: usize = 16;
/// Nearby matches suffice if they leave a page at most this many times as large as a thorough search does.
const MAX_NEARBY_GROWTH: f64 = 1.11;
/// A trial applies to the following pages as long as their compression ratio differs by at most this fraction.
const MAX_RATIO_CHANGE: f64 = 0.05;

/// Compresses the line pages of one block, in order.
pub(super) struct LineCompressor {
    main: Compressor,
    /// `None` if `main` is just as fast.
    nearby: Option<Compressor>,
    /// The compression ratio of `nearby` in the last trial, if it sufficed.
    accepted_ratio: Option<f64>,
    pages: usize,
}

impl LineCompressor {
    pub(super) fn new(compression: Compression) -> Result<Self> {
        let (main, nearby) = match compression {
            Compression::Fast => (Compressor::new(FAST_ZSTD_LEVEL)?, None),
            Compression::Strong => {
                (Compressor::tuned(Tuning::THOROUGH)?, Some(Compressor::tuned(Tuning::NEARBY)?))
            }
        };
        Ok(Self { main, nearby, accepted_ratio: None, pages: 0 })
    }

    /// Compresses the next page, like [`Compressor::compress_parts`].
    pub(super) fn compress(&mut self, parts: &[&[u8]]) -> Result<&[u8]> {
        let is_trial_due = self.pages.is_multiple_of(PAGES_PER_TRIAL);
        self.pages += 1;
        let nearby = match &mut self.nearby {
            Some(nearby) if is_trial_due || self.accepted_ratio.is_some() => nearby.compress_parts(parts)?,
            _ => return self.main.compress_parts(parts),
        };

        let uncompressed_size: usize = parts.iter().map(|part| part.len()).sum();
        let ratio = uncompressed_size as f64 / nearby.len() as f64;
        let is_alike =
            self.accepted_ratio.is_some_and(|accepted| (ratio / accepted - 1.0).abs() <= MAX_RATIO_CHANGE);
        if is_alike && !is_trial_due {
            return Ok(nearby);
        }

        let thorough = self.main.compress_parts(parts)?;
        let is_sufficient = nearby.len() as f64 <= MAX_NEARBY_GROWTH * thorough.len() as f64;
        self.accepted_ratio = is_sufficient.then_some(ratio);
        Ok(if nearby.len() < thorough.len() { nearby } else { thorough })
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    fn page(line: impl Fn(u64) -> String) -> Vec<u8> {
        (0..5000u64).flat_map(|n| line(xxh3_64(&n.to_le_bytes())).into_bytes()).collect()
    }

    #[test]
    fn searches_thoroughly_once_the_lines_change() {
        let progress = page(|random| format!("INFO the worker has read {:06} rows", random % 1_000_000));
        let recurring = page(|random| format!("{:016x}", xxh3_64(&(random % 500).to_le_bytes())));

        let mut compressor = LineCompressor::new(Compression::Strong).unwrap();
        compressor.compress(&[&progress]).unwrap();
        for (page, expected) in
            [(&progress, Tuning::NEARBY), (&recurring, Tuning::THOROUGH), (&recurring, Tuning::THOROUGH)]
        {
            let expected = Compressor::tuned(expected).unwrap().compress_parts(&[page]).unwrap().len();
            assert_eq!(compressor.compress(&[page]).unwrap().len(), expected);
        }
    }
}
