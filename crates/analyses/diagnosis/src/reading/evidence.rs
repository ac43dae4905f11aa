//! The input of a diagnosis.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skald_model::{TimeRange, Timestamp};

use crate::reading::heartbeats::Heartbeats;
use crate::reading::job::Job;
use crate::reading::known::KnownFailures;
use crate::reading::line::Line;
use crate::reading::ranks;
use crate::reading::rhythm::{Rhythm, longest_pauses};
use crate::reading::workers::Activity;

/// What is known about a run.
#[derive(Debug, Default)]
pub struct Evidence {
    /// Counts that cover all lines of the run.
    pub activities: Vec<Activity>,
    /// Some of the lines, sorted by time. They must include the last ones of each source.
    pub lines: Vec<Line>,
    /// The first lines of the sources whose start is not in `lines`. They count only for the [`Facts`](crate::Facts)
    /// and the planned length, because a gap after their steps would look like silence.
    pub head: Vec<Line>,
    /// The lines that processes keep repeating without making progress. If there are any, `lines` must also include
    /// the last non-heartbeat lines of the run, and of each process that sends heartbeats.
    pub heartbeats: Heartbeats,
    /// The node of each [`Origin::host`](crate::Origin::host), as labels state it. It is empty for a pod whose node is unknown.
    pub nodes: BTreeMap<String, String>,
    /// The longest pause that the run has stated in a label.
    pub max_pause: Option<Duration>,
    /// The site's own known failures.
    pub site: Arc<KnownFailures>,
    /// The address under which people reach MLflow, or empty.
    pub mlflow_url: String,
    pub(crate) job: Option<Job>,
    /// Gives the event of the job's state its time.
    pub(crate) job_line: Line,
    pub(crate) pauses: Vec<TimeRange>,
    pub(crate) step_pauses: Vec<TimeRange>,
}

impl Evidence {
    /// The number of lines at the start of each source in which settings are found.
    pub const HEAD_LINES: usize = 300;

    /// Returns the evidence of a run that has only `lines`, and no containers that restart.
    pub fn from_lines(mut lines: Vec<Line>) -> Self {
        lines.sort_by_key(|line| line.time);

        let mut activities = BTreeMap::new();
        for line in &lines {
            activities.entry(&line.origin).or_insert_with(|| Activity::for_line(line)).add(line);
        }
        let mut evidence = Self { activities: activities.into_values().collect(), lines, ..Self::default() };
        evidence.drop_doubtful_ranks();
        evidence.heartbeats = Heartbeats::new(&evidence.lines);
        evidence.set_rhythm(Rhythm::new(&evidence.lines));
        evidence
    }

    /// Adds what the platform says about a run whose last line has this `time`.
    pub fn add_job(&mut self, job: Job, time: Timestamp) {
        self.job_line.time = if job.is_repeated { job.end().map_or(time, |end| end.max(time)) } else { time };
        self.job = Some(job);
    }

    /// Returns what the platform says about the run.
    pub fn job(&self) -> Option<&Job> {
        self.job.as_ref()
    }

    /// Learns how long the run usually pauses.
    pub fn set_rhythm(&mut self, mut rhythm: Rhythm) {
        rhythm.lines.sort_unstable();
        rhythm.steps.sort_unstable();
        self.pauses = longest_pauses(&rhythm.lines);
        self.step_pauses = longest_pauses(&rhythm.steps);
    }

    /// Removes the ranks of lines that only look as if a launcher had numbered them, such as R's `[1] "done"`.
    pub fn drop_doubtful_ranks(&mut self) {
        ranks::drop_doubtful(&mut self.lines, &mut self.activities);
    }
}
