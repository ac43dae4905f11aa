//! Answers the instant queries of a replay from range queries, so that a week takes 11 queries for each rule instead of 10,080.

use std::collections::HashMap;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use skald_model::time::nanos;
use skald_model::{Kind, LabelPolicy, Result, TenantId, TimeRange, Timestamp};
use skald_ruler::rules::RuleGroup;
use skald_ruler::{QueryClient, Sample};

use crate::commands::rules::queries::{HttpQueries, SamplesByTime, next_steps};

/// Runs the queries of one group, which is evaluated at the multiples of `step`, in ascending order.
pub(super) struct Prefetcher {
    server: HttpQueries,
    step: Duration,
    /// The time of the last query.
    end: Timestamp,
    /// By the query of each rule. Other queries, such as those of templates, go to the server.
    windows: Mutex<HashMap<String, Window>>,
}

/// The results of a query up to a time.
struct Window {
    last: Timestamp,
    /// `None` if the server has refused the range, for example for its number of series. Each step may still succeed.
    samples: Option<SamplesByTime>,
}

impl Prefetcher {
    pub(super) fn new(server: HttpQueries, group: &RuleGroup, step: Duration, end: Timestamp) -> Self {
        let empty = || Window { last: Timestamp::MIN, samples: None };
        let windows = group.rules.iter().map(|rule| (rule.expr.clone(), empty())).collect();
        Self { server, step, end, windows: Mutex::new(windows) }
    }

    /// Fetches the window that starts at `time`, if `query` is a rule's and its window has ended.
    async fn advance(&self, query: &str, time: Timestamp) -> Result<()> {
        let has_ended = self.windows.lock().get(query).is_some_and(|window| window.last < time);
        if !has_ended {
            return Ok(());
        }

        let steps = next_steps(time, self.end, self.step);
        let samples = match self.server.samples_by_time(query, &steps, self.step).await {
            Err(error) if error.kind == Kind::InvalidArgument => None,
            result => Some(result?),
        };
        self.windows.lock().insert(query.to_owned(), Window { last: *steps.end(), samples });
        Ok(())
    }

    fn prefetched(&self, query: &str, time: Timestamp) -> Option<Vec<Sample>> {
        let windows = self.windows.lock();
        let samples = windows.get(query)?.samples.as_ref()?;
        Some(samples.get(&time).cloned().unwrap_or_default())
    }
}

#[async_trait]
impl QueryClient for Prefetcher {
    async fn samples(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        query: &str,
        time: Timestamp,
        tags: &str,
    ) -> Result<Vec<Sample>> {
        debug_assert_eq!(time % nanos(self.step), 0, "servers align range queries to their step");
        self.advance(query, time).await?;
        match self.prefetched(query, time) {
            Some(samples) => Ok(samples),
            None => self.server.samples(tenant, policy, query, time, tags).await,
        }
    }

    async fn lines(
        &self,
        tenant: &TenantId,
        policy: &LabelPolicy,
        query: &str,
        range: TimeRange,
        limit: usize,
    ) -> Result<Vec<String>> {
        self.server.lines(tenant, policy, query, range, limit).await
    }
}
