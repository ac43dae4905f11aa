//! Compiles the site's known failures once for each version of their file.

use std::sync::Arc;

use parking_lot::Mutex;
use skald_diagnosis::KnownFailures;
use skald_model::TenantLimits;

static LATEST: Mutex<Option<(Arc<String>, Arc<KnownFailures>)>> = Mutex::new(None);

pub(crate) fn known_failures(limits: &dyn TenantLimits) -> Arc<KnownFailures> {
    let Some(text) = limits.known_failures() else { return Arc::default() };
    let mut latest = LATEST.lock();
    latest.take_if(|(compiled, _)| *compiled != text);

    // The file was validated when it was loaded.
    let (_, known) =
        latest.get_or_insert_with(|| (text.clone(), KnownFailures::parse(&text).unwrap_or_default().into()));
    known.clone()
}
