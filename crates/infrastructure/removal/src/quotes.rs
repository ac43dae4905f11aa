//! Finds the [events] that may quote the entries of a delete request.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skald_logql::Expr;
use skald_model::{Labels, MatchOp, Matcher, Selector, TimeRange, events};
use xxhash_rust::xxh3::xxh3_64;

/// An event lists at most this many values of its mixed labels. A label whose values do not fit is left out, and may have any value.
const MAX_LISTED_VALUES: usize = 512;
/// This many matchers of a request are looked up in that list.
const MAX_LOOKUPS: usize = 4;

/// An [`EventLabels`] keeps this many values of a label, and this many labels.
const MAX_KNOWN: usize = 128;

/// The labels of the streams that the events of a tenant draw on, as hashes. It tells which requests can erase no event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventLabels {
    /// The values by the name. `None` if they are too many.
    values: BTreeMap<u32, Option<BTreeSet<u32>>>,
    /// Whether a name has found no room.
    is_partial: bool,
}

impl EventLabels {
    /// Notes that an event draws on `stream`. Returns `true` if that has changed anything.
    pub fn add(&mut self, stream: &Labels) -> bool {
        let mut has_changed = false;
        for (name, value) in stream.iter() {
            let key = hash(name, "");
            if self.values.len() >= MAX_KNOWN && !self.values.contains_key(&key) {
                has_changed |= !std::mem::replace(&mut self.is_partial, true);
                continue;
            }
            let values = self.values.entry(key).or_insert_with(|| Some(BTreeSet::new()));
            has_changed |= values.as_mut().is_some_and(|values| values.insert(hash(name, value)));
            values.take_if(|values| values.len() > MAX_KNOWN);
        }
        has_changed
    }

    /// Returns `false` if a request with the log `query` erases no event of a run.
    pub fn may_be_erased_by(&self, query: &str) -> bool {
        let Ok(Expr::Log(log)) = skald_logql::parse(query) else { return true };
        let may_match = |matcher: &Matcher| match self.values.get(&hash(&matcher.name, "")) {
            Some(Some(values)) => values.contains(&hash(&matcher.name, &matcher.value)),
            Some(None) => true,
            None => self.is_partial,
        };
        !matches_logs(&log.selector) || lookups(&log.selector).all(may_match)
    }
}

/// Returns the matchers whose values are looked up.
fn lookups(selector: &Selector) -> impl Iterator<Item = &Matcher> {
    let equalities = selector.matchers.iter().filter(|own| own.op == MatchOp::Equal && !own.value.is_empty());
    equalities.filter(|matcher| can_filter(matcher)).take(MAX_LOOKUPS)
}

/// Not every name of a label can stand in a filter, and `__error__` means something else there. Without the filter, more events match,
/// not fewer.
fn can_filter(matcher: &Matcher) -> bool {
    !matcher.name.starts_with("__")
        && skald_logql::parse(&format!(r#"{{a="b"}} | ({matcher} or a="b")"#)).is_ok()
}

/// Returns the field `mixed` of an event that was derived from `streams`: a hash for each label in which they differ, and one for each
/// of its values. A request for one pod then spares the runs of other pods.
pub fn list_mixed_labels<'a>(streams: impl IntoIterator<Item = &'a Labels> + Clone) -> String {
    let shared = events::shared_labels(streams.clone());
    let mut values = BTreeMap::<_, BTreeSet<_>>::new();
    for (name, value) in streams.into_iter().flat_map(Labels::iter) {
        if shared.get(name) == Some(events::MIXED) {
            values.entry(name).or_default().insert(value);
        }
    }

    let mut labels = Vec::from_iter(values);
    labels.sort_by_key(|(_, values)| values.len());
    let mut list = String::new();
    let mut count = 0;
    for (name, values) in labels {
        count += values.len();
        if count <= MAX_LISTED_VALUES {
            list.extend([""].into_iter().chain(values).map(|value| token(name, value)));
        }
    }
    list
}

fn token(name: &str, value: &str) -> String {
    format!("#{:08x}", hash(name, value))
}

fn hash(name: &str, value: &str) -> u32 {
    xxh3_64(format!("{name}={value}").as_bytes()) as u32
}

/// Returns `false` if `selector` can match only streams of events.
pub fn matches_logs(selector: &Selector) -> bool {
    selector.matchers.iter().all(|matcher| &*matcher.name != events::LABEL || matcher.matches_empty())
}

/// Returns a log query for the events that may draw on an entry in `range` which the log `query` selects. Returns `None` if `query`
/// is invalid or selects only events.
///
/// An event does not have the whole lines that it draws on, so the filters of `query` cannot be evaluated on it, and are ignored.
/// The result has a regular expression only where the selector has one. Otherwise a few hundred plain requests would exhaust the
/// tenant's budget for them.
pub fn select_events(query: &str, range: TimeRange) -> Option<String> {
    let Ok(Expr::Log(log)) = skald_logql::parse(query) else { return None };
    if !matches_logs(&log.selector) {
        return None;
    }

    let mut selection = events::derived_selector().to_string();
    // The event of a node draws on all runs, and has none of their labels.
    let of_node = Matcher::equal(events::LABEL, events::NODE);
    for matcher in log.selector.matchers.iter().filter(|matcher| can_filter(matcher)) {
        selection +=
            &format!(" | ({matcher} or {} or {of_node})", Matcher::equal(&matcher.name, events::MIXED));
    }

    for (index, matcher) in lookups(&log.selector).enumerate() {
        let [name, value] = ["", &matcher.value].map(|value| token(&matcher.name, value));
        selection += &format!(
            r#" | pattern "<_>{name}<lists_{index}>" | pattern "<_>{value}<has_{index}>" | lists_{index}="" or has_{index}!="""#
        );
    }

    let [start, end] = events::to_sources(range);
    let sources = r#"json sources_start="sources[0]", sources_end="sources[1]""#;
    let overlap = format!("sources_start <= {} and sources_end >= {}", end.max(0), start.max(0));
    // An event whose sources are unknown may draw on any entry.
    Some(format!(r#"{selection} | {sources} | sources_end="" or __error__!="" or ({overlap})"#))
}
