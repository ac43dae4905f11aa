//! Remembers for which times each tenant has recently pushed entries.
//!
//! The monitor of runs reads only there. It thus spends nothing on an idle tenant, and misses no entry that arrives late.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use skald_model::time::{DAY, MINUTE, SECOND, TimestampExt as _};
use skald_model::{Batch, TenantId, TimeRange, Timestamp, events};
use skald_rpc::ingester::Arrivals;

/// How long an arrival is remembered.
const RETENTION: Duration = Duration::from_hours(1);
const HOUR: i64 = 60 * MINUTE;
/// The resolution for entries of the last hour. That of older ones is an hour.
const RECENT_SLOT: i64 = 10 * SECOND;
/// Older entries are ignored, as are those over an hour ahead. This bounds a tenant's slots to about 11,000.
const MAX_AGE: i64 = 400 * DAY;

/// When each slot last got an entry, by the slot's start and end.
type Slots = BTreeMap<(Timestamp, Timestamp), Timestamp>;

#[derive(Default)]
pub(crate) struct ArrivalLog(Mutex<State>);

#[derive(Default)]
struct State {
    tenants: BTreeMap<TenantId, Slots>,
    pruned_at: Timestamp,
}

impl ArrivalLog {
    /// Records that the entries of `batch` became visible `now`.
    pub(crate) fn record(&self, tenant: &TenantId, batch: &Batch, now: Timestamp) {
        let logs = batch.streams.iter().filter(|stream| stream.labels.get(events::LABEL).is_none());
        let entries = logs.flat_map(|stream| {
            &batch.entries.refs[stream.entries.start as usize..stream.entries.end as usize]
        });

        let mut found = Vec::<TimeRange>::new();
        for entry in entries {
            if !found.last().is_some_and(|slot| slot.contains(entry.timestamp)) {
                found.extend(slot(entry.timestamp, now));
            }
        }
        if found.is_empty() {
            return;
        }

        let mut state = self.0.lock();
        state.prune(now);
        let slots = state.tenants.entry(tenant.clone()).or_default();
        slots.extend(found.iter().map(|slot| ((slot.start, slot.end), now)));
    }

    /// Returns what has arrived since `start`.
    pub(crate) fn since(&self, start: Timestamp) -> Vec<Arrivals> {
        let mut arrivals = Vec::new();
        for (tenant, slots) in &self.0.lock().tenants {
            let recent = slots.iter().filter(|(_, arrived)| **arrived >= start);
            let ranges =
                TimeRange::merge(recent.map(|((start, end), _)| TimeRange::new(*start, *end)).collect());
            if !ranges.is_empty() {
                arrivals.push(Arrivals { tenant: tenant.clone(), ranges });
            }
        }
        arrivals
    }
}

impl State {
    fn prune(&mut self, now: Timestamp) {
        if now.abs_diff(self.pruned_at) < MINUTE.unsigned_abs() {
            return;
        }
        self.pruned_at = now;

        for slots in self.tenants.values_mut() {
            slots.retain(|_, arrived| now.since(*arrived) < RETENTION);
        }
        self.tenants.retain(|_, slots| !slots.is_empty());
    }
}

fn slot(timestamp: Timestamp, now: Timestamp) -> Option<TimeRange> {
    let age = now.saturating_sub(timestamp);
    if !(-HOUR..MAX_AGE).contains(&age) {
        return None;
    }

    let length = if age < HOUR { RECENT_SLOT } else { HOUR };
    let start = timestamp - timestamp.rem_euclid(length);
    Some(TimeRange::new(start, start + length))
}

#[cfg(test)]
mod tests {
    use skald_model::batch::Entries;
    use skald_model::{BatchStream, EntryRef, Labels, StreamId};

    use super::*;

    const NOW: Timestamp = 1000 * DAY;

    fn batch(label: &str, ages: &[i64]) -> Batch {
        let entry = |age: &i64| EntryRef {
            timestamp: NOW - age,
            line_start: 0,
            line_len: 0,
            metadata_start: 0,
            metadata_len: 0,
        };
        let labels = Labels::from_pairs([(label, "x")]);
        Batch {
            streams: vec![BatchStream { id: StreamId(1), labels, entries: 0..ages.len() as u32 }],
            entries: Entries { refs: ages.iter().map(entry).collect(), ..Entries::default() },
        }
    }

    #[test]
    fn reports_the_times_of_recently_pushed_logs() {
        let tenant = TenantId::new("t").unwrap();
        let log = ArrivalLog::default();
        log.record(&tenant, &batch("app", &[5 * MINUTE]), NOW - MINUTE);
        log.record(&tenant, &batch("app", &[SECOND, 15 * SECOND, DAY - 1, 500 * DAY]), NOW);
        log.record(&tenant, &batch(events::LABEL, &[2 * DAY]), NOW);

        let ranges =
            vec![TimeRange::new(NOW - DAY, NOW - DAY + HOUR), TimeRange::new(NOW - 20 * SECOND, NOW)];
        assert_eq!(log.since(NOW), [Arrivals { tenant, ranges }]);
        assert_eq!(log.since(NOW + 1), []);
    }
}
