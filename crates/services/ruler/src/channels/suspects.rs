//! Keeps a notification to which a receiver objects from holding up the others. It does no I/O.
//!
//! A status such as 403 can mean a revoked URL, or a firewall that dislikes one quoted line. The notifications of such a message
//! are *suspects*. They are tried again in halves, and in turns with the other notifications of the channel.

use std::collections::{BTreeSet, VecDeque};

/// The IDs of notifications.
pub(super) type Ids = BTreeSet<String>;

/// The suspects of one channel.
#[derive(Debug, Default)]
pub(super) struct Suspects {
    /// Each is a message. The first has waited longest.
    parts: VecDeque<Ids>,
    is_their_turn: bool,
}

impl Suspects {
    /// Returns those of the `waiting` notifications that the next message may have.
    pub(super) fn choose(&mut self, mut waiting: Ids) -> Ids {
        for part in &mut self.parts {
            part.retain(|id| waiting.remove(id));
        }
        self.parts.retain(|part| !part.is_empty());

        match self.parts.front() {
            Some(part) if self.is_their_turn || waiting.is_empty() => part.clone(),
            _ => waiting,
        }
    }

    pub(super) fn record_objection(&mut self, mut ids: Ids) {
        self.end_turn(&ids);

        let middle = ids.iter().nth(ids.len() / 2).cloned().unwrap_or_default();
        let second_half = ids.split_off(&middle);
        self.parts.extend([ids, second_half]);
    }

    /// If a suspect is accepted, the channel may have been mended, so the rest need not go one by one.
    pub(super) fn record_delivery(&mut self, ids: &Ids) {
        self.end_turn(ids);

        if !self.is_their_turn {
            self.parts = [self.parts.drain(..).flatten().collect()].into();
        }
    }

    fn end_turn(&mut self, sent: &Ids) {
        self.is_their_turn = self.parts.iter().all(|part| part.is_disjoint(sent));
        for part in &mut self.parts {
            part.retain(|id| !sent.contains(id));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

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
