//! Finds a loss that is not finite.

use std::collections::BTreeMap;

use skald_model::time::TimestampExt;
use skald_records::pattern::Pattern;

use crate::events::event::{Event, Kind};
use crate::outcome::finding::{Finding, FindingKind};
use crate::reading::times::MAX_CLOCK_SKEW;

static ABOUT_NAN: Pattern = Pattern::new(r"(?i)\b(?:nan|finite|inf)\b");

/// Returns `true` if `finding` is an error that a loss of NaN explains.
pub(crate) fn is_about_nan(finding: &Finding) -> bool {
    ABOUT_NAN.is_match(&finding.message)
}

/// Returns the first loss that is not finite. If the run ends with such losses, it is the first of those.
pub(crate) fn first_nan(events: &[Event<'_>]) -> Option<Finding> {
    let mut nans = lasting_nans(events);
    let recovered = nans.is_empty();
    if recovered {
        nans.extend(events.iter().filter(|event| event.kind == Kind::Nan));
    }

    // Gradients spread a NaN to all ranks within one step, which can be shorter than the clock skew.
    let earliest = nans.iter().map(|event| event.time()).min()?;
    nans.retain(|event| event.time().since(earliest) <= MAX_CLOCK_SKEW);
    let first = nans.into_iter().min_by_key(|event| (event.step().unwrap_or(u64::MAX), event.time()))?;

    let value = if first.text.to_lowercase().contains("nan") { "NaN" } else { "infinite" };
    let lead = if recovered { "a loss that was" } else { "the loss became" };
    Some(Finding {
        message: format!("{lead} {value}: {}", first.message()),
        recovered,
        ..first.to_finding(FindingKind::Nan)
    })
}

/// Returns `true` if the last losses of a worker are several NaNs in a row.
pub(crate) fn is_repeated(events: &[Event<'_>]) -> bool {
    const MIN_NANS: usize = 3;

    lasting_nans(events).iter().any(|first| {
        let later = events.iter().rev().take_while(|event| event.index >= first.index);
        later.filter(|event| event.kind == Kind::Nan && event.worker == first.worker).count() >= MIN_NANS
    })
}

/// Returns, for each worker of each command, the first NaN that no finite loss follows.
fn lasting_nans<'a>(events: &'a [Event<'a>]) -> Vec<&'a Event<'a>> {
    let mut lasting = BTreeMap::new();
    for event in events {
        let key = (&event.worker, &event.line.source.command);
        if event.kind == Kind::Nan {
            lasting.entry(key).or_insert(event);
        } else if has_finite_loss(event) {
            lasting.remove(&key);
        }
    }
    lasting.into_values().collect()
}

fn has_finite_loss(event: &Event<'_>) -> bool {
    let has_loss = event.progress.as_ref().is_some_and(|progress| progress.has_loss);
    event.is_routine() && has_loss && !event.text.contains("train_loss  ")
}
