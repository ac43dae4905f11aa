//! Works off the backlog of old logs, a day at a time.

use std::collections::BTreeMap;

use skald_diagnosis::Status;
use skald_model::time::TimestampExt as _;
use skald_model::{Result, TimeRange};
use skald_runs::events::{EventReader, Kinds};
use skald_runs::watch::{Reach, Sighting};
use tokio::time::Instant;

use super::Tenant;
use super::check::{MAX_EVENT_DELAY, Watch};
use crate::schedule::{Schedule, Standing};

/// A part of the backlog that has been searched for runs.
pub(super) struct Sweep {
    pub(super) range: TimeRange,
    /// Its runs that are yet to be examined.
    runs: Vec<Sighting>,
}

impl Tenant {
    pub(super) fn has_backlog(&self) -> bool {
        self.sweep.is_some() || !self.backlog.is_empty()
    }

    /// Works until `deadline`, taking a turn for each step, so that a large backlog does not hold up those of other tenants.
    pub(super) async fn sweep(&mut self, deadline: Instant) -> Result<()> {
        let context = self.context.clone();
        while self.has_backlog()
            && let Some(_turn) = context.background_turn(deadline).await
        {
            self.sweep_step().await?;
        }
        Ok(())
    }

    /// Examines one run, or searches one day for runs.
    async fn sweep_step(&mut self) -> Result<()> {
        if let Some(sighting) = self.sweep.as_ref().and_then(|sweep| sweep.runs.last()) {
            self.check_old_run(&sighting.clone()).await?;
            self.sweep.as_mut().and_then(|sweep| sweep.runs.pop());
            return Ok(());
        }

        self.sweep = None;
        let Some(range) = self.backlog.pop_day() else { return Ok(()) };
        let runs = self.unrecorded_runs(range).await;
        let runs = self.unless_permanent(runs, "find old runs").inspect_err(|_| self.backlog.add(range))?;
        self.sweep = Some(Sweep { range, runs: runs.unwrap_or_default() });
        Ok(())
    }

    /// Returns the runs in `range`, other than those whose recorded end accounts for their lines.
    async fn unrecorded_runs(&self, range: TimeRange) -> Result<Vec<Sighting>> {
        let analyzer = self.analyzer()?;
        let mut runs = self.search_old_logs(range).await?;
        if runs.is_empty() {
            return Ok(runs);
        }

        let mut latest = BTreeMap::new();
        let mut reader = EventReader::new(
            &analyzer,
            Kinds::Changes,
            &[],
            TimeRange::new(range.start, range.end.plus(MAX_EVENT_DELAY)),
        );
        while let Some(events) = reader.next_page().await? {
            for event in events {
                let recorded =
                    event.kind.is_final().then_some((event.time, event.run.lines, event.run.status));
                latest.entry(event.locator.key).or_insert(recorded);
            }
        }

        runs.retain(|run| match latest.get(&run.locator.key) {
            // A traceback that has arrived since does not name the run.
            Some(Some((_, _, Status::Stopped))) if run.is_named_in_lines => true,
            Some(Some((time, lines, _))) => run.locator.last > *time || run.output.lines > *lines,
            _ => true,
        });
        runs.sort_by_key(|run| run.locator.last);
        Ok(runs)
    }

    async fn check_old_run(&mut self, sighting: &Sighting) -> Result<()> {
        let now = self.now();
        if let Some(watch) = self.watched.get_mut(&sighting.locator.key) {
            watch.add_sighting(sighting, now);
            watch.schedule.follow_up(now);
            return Ok(());
        }

        let standing = if sighting.is_doubtful { Standing::Doubtful } else { Standing::New };
        let mut watch = Watch::new(Schedule::new(sighting.locator.clone(), standing, now));
        watch.add_sighting(sighting, now);
        let reach = watch.schedule.due(now).map_or(Reach::Unknown, |due| due.reach);
        self.check(&mut watch, reach).await?;

        if matches!(watch.schedule.standing, Standing::New | Standing::Open) {
            self.keep(watch);
        }
        Ok(())
    }
}
