//! Keeps a notification to which a receiver objects from holding up the others. It does no I/O.
//!
//! A refusal can mean a revoked URL, a message that is too large, or a firewall that dislikes one quoted line. The notifications of
//! a refused message are *suspects*. They are tried again in messages that halve with each refusal, and in turns with the other
//! notifications of the channel.

use std::collections::BTreeSet;

/// The IDs of notifications.
pub(super) type Ids = BTreeSet<String>;

/// The suspects of one channel.
#[derive(Debug, Default)]
pub(super) struct Suspects {
    /// The first has waited longest since it was refused.
    queue: Vec<String>,
    /// The most suspects that a message may have, or `None` for all.
    limit: Option<usize>,
    is_their_turn: bool,
}

impl Suspects {
    /// Returns those of the `waiting` notifications that the next message may have.
    pub(super) fn choose(&mut self, mut waiting: Ids) -> Ids {
        self.queue.retain(|id| waiting.remove(id));
        if self.queue.is_empty() {
            self.limit = None;
            return waiting;
        }

        if self.is_their_turn || waiting.is_empty() {
            self.queue.iter().take(self.limit.unwrap_or(usize::MAX)).cloned().collect()
        } else {
            waiting
        }
    }

    pub(super) fn record_objection(&mut self, ids: Ids) {
        self.end_turn(&ids);

        let half = ids.len().div_ceil(2);
        self.limit = Some(self.limit.map_or(half, |limit| limit.min(half)));
        self.queue.extend(ids);
    }

    /// If a suspect is accepted, the channel may have been mended, so the rest need not go one by one.
    pub(super) fn record_delivery(&mut self, ids: &Ids) {
        self.end_turn(ids);

        if !self.is_their_turn {
            self.limit = None;
        }
    }

    fn end_turn(&mut self, sent: &Ids) {
        self.is_their_turn = !self.queue.iter().any(|id| sent.contains(id));
        self.queue.retain(|id| !sent.contains(id));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn halves_a_message_until_it_is_small_enough() {
        let mut waiting: Ids = (0..40).map(|id| id.to_string()).collect();
        let mut suspects = Suspects::default();

        let mut sizes = Vec::new();
        while !waiting.is_empty() {
            let message = suspects.choose(waiting.clone());
            sizes.push(message.len());
            if message.len() > 15 {
                suspects.record_objection(message);
            } else {
                waiting = &waiting - &message;
                suspects.record_delivery(&message);
            }
        }
        assert_eq!(sizes, [40, 20, 10, 30, 15, 15]);
    }

    proptest! {
        #[test]
        fn delivers_all_others_even_in_a_storm(are_refused in prop::collection::vec(prop::bool::weighted(0.2), 1..16)) {
            let ids = are_refused.iter().enumerate().map(|(index, is_refused)| format!("{index} {is_refused}"));
            let mut waiting = Ids::from_iter(ids);
            let mut suspects = Suspects::default();

            // Each of n deliveries takes at most 2n attempts, and as many go to the later notifications.
            for attempt in 0..1000 {
                waiting.insert(format!("later {attempt}"));
                let message = suspects.choose(waiting.clone());
                if message.iter().any(|id| id.ends_with("true")) {
                    suspects.record_objection(message);
                } else {
                    waiting = &waiting - &message;
                    suspects.record_delivery(&message);
                }
            }

            prop_assert!(!waiting.iter().any(|id| id.ends_with("false")), "{waiting:?}");
            prop_assert!(waiting.iter().filter(|id| id.starts_with("later")).count() <= 1, "{waiting:?}");
        }
    }
}
