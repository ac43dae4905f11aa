//! Regular expressions that live as long as the process, and that any thread may search.
//!
//! A search builds the states of a lazy DFA in a *cache*, which can grow to megabytes. The library picks one of nine caches by the ID
//! of the thread, so the changing threads of a pool build every state nine times, over days. Here, a thread takes another cache only
//! when its own is in use.

use std::cell::Cell;
use std::sync::{Mutex, MutexGuard, PoisonError};

use regex_automata::meta::{Cache, Config, Regex};
use regex_automata::util::syntax;

/// Further concurrent searches wait.
const MAX_CACHES: usize = 32;

thread_local! {
    /// The slot that this thread tries first. Busy threads settle on different ones, and then share no cache line.
    static PREFERRED_SLOT: Cell<usize> = const { Cell::new(0) };
}

/// One or more regular expressions over bytes, with ASCII classes.
#[derive(Debug)]
pub struct Automaton {
    regex: Regex,
    slots: Box<[Slot; MAX_CACHES]>,
}

#[derive(Debug, Default)]
#[repr(align(64))]
struct Slot(Mutex<Option<Box<Cache>>>);

impl Automaton {
    /// Compiles built-in `patterns`.
    ///
    /// # Panics
    /// Panics if one is invalid.
    pub fn new(patterns: &[impl AsRef<str>], config: Config) -> Self {
        let regex = Regex::builder()
            .syntax(syntax::Config::new().unicode(false).utf8(false))
            .configure(config.utf8_empty(false))
            .build_many(patterns);
        Self { regex: regex.expect("the patterns are valid"), slots: Box::default() }
    }

    /// Lends a cache to `search`, for methods such as [`Regex::search_with`].
    pub fn with_cache<T>(&self, search: impl FnOnce(&Regex, &mut Cache) -> T) -> T {
        let mut slot = self.lock_slot();
        search(&self.regex, slot.get_or_insert_with(|| Box::new(self.regex.create_cache())))
    }

    fn lock_slot(&self) -> MutexGuard<'_, Option<Box<Cache>>> {
        let Slot(preferred) = &self.slots[PREFERRED_SLOT.get()];
        if let Ok(guard) = preferred.try_lock() {
            return guard;
        }

        for (index, Slot(slot)) in self.slots.iter().enumerate() {
            if let Ok(guard) = slot.try_lock() {
                PREFERRED_SLOT.set(index);
                return guard;
            }
        }
        preferred.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn has_as_many_caches_as_concurrent_searches() {
        let automaton = Automaton::new(&["a+"], Config::new());
        let caches = || automaton.slots.iter().filter(|Slot(slot)| slot.lock().unwrap().is_some()).count();
        let search_on_new_threads = || {
            for _ in 0..20 {
                std::thread::scope(|scope| drop(scope.spawn(|| automaton.with_cache(|_, _| ()))));
            }
        };

        search_on_new_threads();
        assert_eq!(caches(), 1);
        automaton.with_cache(|_, _| search_on_new_threads());
        assert_eq!(caches(), 2);
    }
}
