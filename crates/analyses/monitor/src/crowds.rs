//! Tells services that mention IDs from workers that execute runs.
//!
//! A service is *crowded* if one of its processes names new runs faster than any could execute them, as a model server does that logs
//! an `experiment_id` with each request. Reading its lines would take all the monitor's time, so only its stream labels identify runs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skald_model::Timestamp;
use skald_model::time::{MINUTE, TimestampExt as _};
use skald_runs::watch::{Sighting, Writer};

/// The least time that a process spends on a run, on average.
const MIN_RUN_TIME: Duration = Duration::from_secs(30);
/// How many runs a process may be ahead of that pace.
const MAX_BURST: u32 = 30;
/// How long a service counts as crowded. For as long again, it is allowed no burst.
const CROWDED_TIME: Duration = Duration::from_hours(1);

#[derive(Debug, Default)]
pub(crate) struct Crowds {
    /// When each process would be done with the runs that it has named, by its hash.
    busy_until: BTreeMap<u64, Timestamp>,
    /// When each service was last found to be crowded.
    found_at: BTreeMap<String, Timestamp>,
}

impl Crowds {
    /// Counts a new run for each of `writers`, which have named them within a time range of `length`.
    pub(crate) fn add_runs<'a>(
        &mut self,
        writers: impl Iterator<Item = &'a Writer>,
        length: Duration,
        now: Timestamp,
    ) {
        self.busy_until.retain(|_, until| *until > now);
        self.found_at.retain(|_, time| now.since(*time) < CROWDED_TIME * 2);

        let mut crowded = BTreeSet::new();
        for Writer { service, process } in writers {
            let until = self.busy_until.entry(*process).or_insert(now.minus(length));
            *until = until.plus(MIN_RUN_TIME);

            let burst = if self.found_at.contains_key(service) { 1 } else { MAX_BURST };
            if until.since(now) > MIN_RUN_TIME * burst {
                *until = now.plus(MIN_RUN_TIME * burst);
                crowded.insert(service);
            }
        }

        for service in crowded {
            self.add_service(service, now);
        }
    }

    /// Makes `service` crowded.
    pub(crate) fn add_service(&mut self, service: &str, now: Timestamp) {
        self.found_at.insert(service.to_owned(), now);
    }

    /// Returns the services that are crowded.
    pub(crate) fn services(&self, now: Timestamp) -> BTreeSet<String> {
        let recent = self.found_at.iter().filter(|(_, time)| now.since(**time) < CROWDED_TIME);
        recent.map(|(service, _)| service.clone()).collect()
    }
}

/// The minutes in which each service of old logs was crowded.
pub(crate) struct PastCrowds(BTreeMap<String, BTreeSet<Timestamp>>);

impl PastCrowds {
    /// Counts the runs as if they had been sighted in the minute of their first line.
    pub(crate) fn new(sightings: &[Sighting]) -> Self {
        let mut by_minute = BTreeMap::<_, Vec<_>>::new();
        for sighting in sightings.iter().filter(|sighting| sighting.is_named_in_lines) {
            by_minute.entry(first_minute(sighting)).or_default().extend(&sighting.writers);
        }

        let mut crowds = Crowds::default();
        let mut minutes = BTreeMap::<_, BTreeSet<_>>::new();
        for (minute, writers) in by_minute {
            crowds.add_runs(writers.into_iter(), Duration::from_mins(1), minute);
            for service in crowds.services(minute) {
                minutes.entry(service).or_default().insert(minute);
            }
        }
        Self(minutes)
    }

    /// Returns `true` if only services that were crowded, or about to be, name the run.
    pub(crate) fn contains(&self, sighting: &Sighting) -> bool {
        let start = first_minute(sighting);
        let is_crowded = |writer: &Writer| {
            let next = self.0.get(&writer.service).and_then(|minutes| minutes.range(start..).next());
            next.is_some_and(|minute| minute.since(start) < CROWDED_TIME)
        };
        sighting.is_named_in_lines && sighting.writers.iter().all(is_crowded)
    }

    pub(crate) fn into_services(self) -> BTreeSet<String> {
        self.0.into_keys().collect()
    }
}

fn first_minute(sighting: &Sighting) -> Timestamp {
    sighting.locator.first.div_euclid(MINUTE) * MINUTE
}

#[cfg(test)]
mod tests {
    use skald_runs::watch::Locator;

    use super::*;

    const PASS: Duration = Duration::from_secs(10);

    /// Returns the first of `passes` after which the service is crowded. `processes` returns those that name a new run in a pass.
    fn first_crowded(
        crowds: &mut Crowds,
        passes: std::ops::Range<u32>,
        processes: impl Fn(u32) -> Vec<u64>,
    ) -> Option<u32> {
        passes.into_iter().find(|pass| {
            let now = Timestamp::default().plus(PASS * *pass);
            let writers: Vec<_> = processes(*pass)
                .into_iter()
                .map(|process| Writer { service: "api".to_owned(), process })
                .collect();
            crowds.add_runs(writers.iter(), PASS, now);
            !crowds.services(now).is_empty()
        })
    }

    #[test]
    fn a_crowd_in_old_logs_hides_only_the_runs_of_its_service_and_time() {
        let sighting = |service: &str, first| Sighting {
            locator: Locator { first, ..Locator::default() },
            is_named_in_lines: true,
            writers: vec![Writer { service: service.to_owned(), process: service.len() as u64 }],
            ..Sighting::default()
        };
        let requests: Vec<_> =
            (0..100).map(|index| sighting("api", 600 * MINUTE + index * MINUTE / 10)).collect();
        let mut runs: Vec<_> = (0..1000).map(|index| sighting("worker", index * MINUTE)).collect();
        runs.extend([sighting("api", 500 * MINUTE), sighting("api", 700 * MINUTE)]);

        let crowds = PastCrowds::new(&[&requests[..], &runs].concat());
        assert!(requests.iter().all(|request| crowds.contains(request)));
        assert!(!runs.iter().any(|run| crowds.contains(run)));
    }

    #[test]
    fn workers_are_never_crowded() {
        let many_short_lived = |pass| (0..1000).map(|pod| u64::from(pass * 1000 + pod)).collect();
        let sweep = |pass| if pass % 3 == 0 { vec![1] } else { Vec::new() };
        let driver_of_trials = |pass| if pass % 360 == 0 { vec![1; 24] } else { Vec::new() };

        assert_eq!(first_crowded(&mut Crowds::default(), 0..20, many_short_lived), None);
        assert_eq!(first_crowded(&mut Crowds::default(), 0..1000, sweep), None);
        assert_eq!(first_crowded(&mut Crowds::default(), 0..1000, driver_of_trials), None);
    }

    #[test]
    fn a_busy_service_is_crowded_at_once_and_a_quiet_one_within_minutes() {
        assert_eq!(first_crowded(&mut Crowds::default(), 0..1000, |_| vec![1; 400]), Some(0));
        assert_eq!(first_crowded(&mut Crowds::default(), 0..1000, |_| vec![1; 2]), Some(18));
    }

    #[test]
    fn a_service_is_read_again_after_an_hour_and_trusted_after_two() {
        for (pass, expected) in [(360, Some(360)), (720, None)] {
            let mut crowds = Crowds::default();
            crowds.add_service("api", Timestamp::default());
            assert_eq!(first_crowded(&mut crowds, pass..pass + 1, |_| vec![1; 2]), expected);
        }

        let mut crowds = Crowds::default();
        crowds.add_service("api", Timestamp::default());
        assert_eq!(first_crowded(&mut crowds, 360..361, |_| vec![1]), None);
    }
}
