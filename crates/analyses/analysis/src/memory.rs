//! Charges the memory of an analysis to the query memory budget.

use std::sync::Arc;

use skald_model::{Labels, Result};
use skald_patterns::Summary;
use skald_rpc::memory::QueryReservation;

use crate::compare::FIRST_IDEOGRAPH;

/// The estimated memory that mining needs for each shape, in addition to a copy of its statistics.
const SHAPE_BYTES: usize = 256;
/// The same for each word of a shape: its token and keyword.
const WORD_BYTES: usize = 48;

/// A reservation that the analysis resizes. That of a summary is taken over from the query frontend.
#[derive(Debug, Default)]
pub struct Reservation(pub Option<Arc<QueryReservation>>);

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.0.as_deref().map_or(0, QueryReservation::bytes)
    }

    /// See [`QueryReservation::resize`].
    pub async fn resize(&mut self, bytes: usize) -> Result<()> {
        match self.0.as_mut().and_then(Arc::get_mut) {
            Some(reservation) => reservation.resize(bytes).await,
            None => Ok(()),
        }
    }

    /// Reserves `bytes` more without waiting. See [`QueryReservation::grow_to`].
    pub(crate) fn grow_by(&mut self, bytes: usize) -> Result<()> {
        match self.0.as_mut().and_then(Arc::get_mut) {
            Some(reservation) => reservation.grow_to(reservation.bytes() + bytes),
            None => Ok(()),
        }
    }
}

/// Generalizes the shape tables of `groups` to a quarter of the largest, so that mining needs about the memory that
/// this frees. Small tables, such as that of the errors, stay exact. Returns the bytes that the analysis then needs.
pub(crate) fn shrink(groups: &mut [(Labels, Summary)]) -> usize {
    let largest = groups.iter().map(|(_, summary)| summary.shapes.memory_bytes()).max().unwrap_or(0);
    let mut bytes = 0;
    for (_, summary) in groups.iter_mut() {
        summary.shapes.shrink_to(largest / 4);
        bytes += 2 * summary.memory_bytes();
    }
    bytes + mining_bytes(groups)
}

/// Estimates the working memory for mining the shapes of `groups`.
pub(crate) fn mining_bytes(groups: &[(Labels, Summary)]) -> usize {
    let shapes = groups.iter().flat_map(|(_, summary)| summary.shapes.counts());
    shapes.map(|shape| SHAPE_BYTES + WORD_BYTES * count_words(shape.text)).sum()
}

fn count_words(text: &str) -> usize {
    let runs = text.split(|c: char| !c.is_alphabetic()).filter(|run| !run.is_empty());
    let ideographs = text.chars().filter(|c| *c >= FIRST_IDEOGRAPH);
    runs.count() + ideographs.count()
}
