//! Applies a tenant's masks to what is recorded of a rejected push, whose entries no ingestion rule has seen.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use skald_ingestion_rules::{MASK, RuleSet};
use skald_model::Limits;
use skald_model::limits::IngestionRule;

/// Compiling takes long, and a sender repeats its mistake. Each set can take 8 MiB.
const MAX_CACHED: usize = 4;

/// The rules that were used last, the newest first.
#[derive(Default)]
pub(super) struct Masks(Mutex<VecDeque<Compiled>>);

struct Compiled {
    settings: Vec<IngestionRule>,
    rules: Arc<RuleSet>,
}

impl Masks {
    /// Returns the first `max_bytes` of `text`, without credentials and without what the masks in `limits` match.
    pub(super) fn apply(&self, limits: Option<&Limits>, text: &str, max_bytes: usize) -> String {
        let settings = limits.map_or(&[][..], |limits| &limits.ingestion_rules);
        let Some(rules) = self.compile(settings) else { return MASK.to_owned() };

        let masked = rules.mask_text(text);
        masked[..masked.floor_char_boundary(max_bytes)].trim_end().to_owned()
    }

    /// Returns `None` if the rules are invalid.
    fn compile(&self, settings: &[IngestionRule]) -> Option<Arc<RuleSet>> {
        if let Some(cached) = self.0.lock().iter().find(|cached| cached.settings == settings) {
            return Some(cached.rules.clone());
        }

        let mask_credentials = true;
        let rules = Arc::new(RuleSet::new(settings, mask_credentials).ok()?);
        let mut cache = self.0.lock();
        cache.push_front(Compiled { settings: settings.to_vec(), rules: rules.clone() });
        cache.truncate(MAX_CACHED);
        Some(rules)
    }
}
