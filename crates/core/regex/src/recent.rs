//! Remembers small expressions that were compiled recently.
//!
//! A query is parsed by the frontend and again for each of its tasks, and dashboards and the monitor repeat their queries. Compiling a
//! short expression takes longer than most searches with it.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;

use crate::{Mode, Regex};

/// When the expressions exceed this size together, all are forgotten.
const MAX_BYTES: usize = 2 << 20;
const MAX_EXPRESSION_BYTES: usize = MAX_BYTES / 16;

static RECENT: LazyLock<Mutex<Recent>> = LazyLock::new(Mutex::default);

/// All that a compiled expression depends on, given that it fits its budget.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct Key {
    pub(crate) pattern: Arc<str>,
    pub(crate) mode: Mode,
    /// The capacity of its lazy DFA, if it has one.
    pub(crate) cache_bytes: Option<usize>,
}

#[derive(Default)]
struct Recent {
    expressions: HashMap<Key, Regex>,
    bytes: usize,
}

pub(crate) fn get(key: &Key) -> Option<Regex> {
    RECENT.lock().expressions.get(key).map(without_caches)
}

pub(crate) fn insert(key: Key, regex: &Regex) {
    let bytes = regex.memory_bytes();
    if bytes > MAX_EXPRESSION_BYTES || regex.cancellable.is_some() {
        return;
    }

    let mut recent = RECENT.lock();
    if recent.bytes + bytes > MAX_BYTES {
        *recent = Recent::default();
    }
    recent.bytes += bytes;
    recent.expressions.insert(key, without_caches(regex));
}

/// A clone of the engine shares only the automata, so the search caches of a query end with it.
fn without_caches(regex: &Regex) -> Regex {
    Regex { engine: Arc::new((*regex.engine).clone()), ..regex.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RegexBudget;

    #[test]
    fn remembered_expression_has_the_same_mode_and_charge() {
        let compile = |mode| {
            let mut budget = RegexBudget::standalone();
            let regex = budget.compile("re(mem)+ber", mode).unwrap();
            (regex.is_match(b"I remember"), budget.used())
        };
        let first = [Mode::Search, Mode::Anchored].map(compile);
        assert_eq!(first.map(|(is_match, _)| is_match), [true, false]);
        assert_eq!([Mode::Search, Mode::Anchored].map(compile), first);
    }
}
