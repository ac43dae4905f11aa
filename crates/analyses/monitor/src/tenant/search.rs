//! Finds the runs in a time range, without reading the lines of [crowded](crate::crowds) services.

use std::collections::BTreeSet;

use skald_model::time::TimestampExt as _;
use skald_model::{Kind, Result, TimeRange};
use skald_runs::watch::{self, Search, Sighting};

use super::Tenant;
use crate::crowds::PastCrowds;
use crate::schedule::Standing;

/// How many queries may look for the services that have too many IDs to read.
const MAX_SEARCHES: usize = 64;
/// How many samples may look for them in old logs. The busiest services fill the first one.
const MAX_SAMPLES: usize = 4;

impl Tenant {
    /// Adds the sightings of `range`, and notices the services that are crowded.
    pub(super) async fn search_new_logs(&mut self, range: TimeRange) -> Result<()> {
        let known = self.crowds.services(self.now());
        match self.search(range, Search::OtherLines(&known)).await? {
            Some(sightings) => self.add_uncrowded(sightings, range),
            None => {
                let services = watch::services(&self.analyzer()?, range).await?;
                self.search_in_parts(range, &services - &known).await?;
            }
        }

        let crowded = self.crowds.services(self.now());
        let found: Vec<_> = crowded.difference(&known).collect();
        if let Some(example) = found.first() {
            let message =
                "services log too many IDs of runs; for an hour, only their stream labels identify runs";
            tracing::warn!(tenant = self.id.as_str(), services = found.len(), example, "{message}");
            self.watched.retain(|_, watch| {
                let is_crowded =
                    watch.naming_service.as_ref().is_some_and(|service| crowded.contains(service));
                !is_crowded || watch.schedule.standing != Standing::New
            });
        }

        let sightings = self.sightings(range, Search::Labels(&crowded)).await?;
        self.add_sightings(sightings);
        Ok(())
    }

    /// Returns the sightings of a `range` of old logs.
    pub(super) async fn search_old_logs(&self, range: TimeRange) -> Result<Vec<Sighting>> {
        let mut unread = self.crowded_services(range).await?;
        let sightings = self.search(range, Search::OtherLines(&unread)).await?;
        if sightings.is_none() {
            unread = watch::services(&self.analyzer()?, range).await?;
        }

        let mut sightings = sightings.unwrap_or_default();
        let crowds = PastCrowds::new(&sightings);
        sightings.retain(|sighting| !crowds.contains(sighting));
        self.log_past_crowds(&crowds.into_services());

        sightings.extend(self.sightings(range, Search::Labels(&unread)).await?);
        Ok(sightings)
    }

    /// Returns the services that are crowded now, or in a sample of a `range` of old logs.
    async fn crowded_services(&self, range: TimeRange) -> Result<BTreeSet<String>> {
        let analyzer = self.analyzer()?;
        let limits = self.context.services.limits.for_tenant(&self.id);
        let mut crowded = self.crowds.services(self.now());

        for _ in 0..MAX_SAMPLES {
            let sample = watch::sample(&analyzer, &limits, range, Search::OtherLines(&crowded)).await;
            let found = PastCrowds::new(&within_limits(sample)?.unwrap_or_default()).into_services();
            if found.is_empty() {
                break;
            }
            self.log_past_crowds(&found);
            crowded.extend(found);
        }
        Ok(crowded)
    }

    fn log_past_crowds(&self, services: &BTreeSet<String>) {
        if let Some(example) = services.first() {
            let message = "services log too many IDs of runs; in a day of old logs, those IDs get no events";
            tracing::info!(tenant = self.id.as_str(), services = services.len(), example, "{message}");
        }
    }

    /// Halves `services` until each part can be read. What cannot is crowded.
    async fn search_in_parts(&mut self, range: TimeRange, services: BTreeSet<String>) -> Result<()> {
        let mut too_large = vec![services];
        let mut searches = 0;
        while let Some(mut first) = too_large.pop() {
            let middle = first.iter().nth(first.len() / 2).cloned().unwrap_or_default();
            if first.len() < 2 || searches >= MAX_SEARCHES {
                for service in &first {
                    self.crowds.add_service(service, self.now());
                }
                continue;
            }

            let second = first.split_off(&middle);
            for half in [first, second] {
                searches += 1;
                match self.search(range, Search::Lines(&half)).await? {
                    Some(sightings) => self.add_uncrowded(sightings, range),
                    None => too_large.push(half),
                }
            }
        }
        Ok(())
    }

    /// Returns `None` if the search exceeds a limit on queries.
    async fn search(&self, range: TimeRange, search: Search<'_>) -> Result<Option<Vec<Sighting>>> {
        within_limits(self.sightings(range, search).await)
    }

    async fn sightings(&self, range: TimeRange, search: Search<'_>) -> Result<Vec<Sighting>> {
        let limits = self.context.services.limits.for_tenant(&self.id);
        watch::sightings(&self.analyzer()?, &limits, range, search).await
    }

    fn add_uncrowded(&mut self, mut sightings: Vec<Sighting>, range: TimeRange) {
        let now = self.now();
        let is_new = |sighting: &&Sighting| !self.watched.contains_key(&sighting.locator.key);
        let new = sightings.iter().filter(|sighting| sighting.is_named_in_lines).filter(is_new);
        self.crowds.add_runs(new.flat_map(|sighting| &sighting.writers), range.end.since(range.start), now);

        let crowded = self.crowds.services(now);
        sightings.retain(|sighting| {
            !sighting.is_named_in_lines
                || sighting.writers.iter().any(|writer| !crowded.contains(&writer.service))
        });
        self.add_sightings(sightings);
    }
}

/// Returns `None` if a query has exceeded a limit, and would do so again.
fn within_limits<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        // A frontend of version 0.2 does not name the limit.
        Err(error) if error.kind == Kind::InvalidArgument => Ok(None),
        result => result.map(Some),
    }
}
