//! Finds the suspect nodes in the events of runs.

use std::collections::BTreeSet;
use std::time::Duration;

use rustc_hash::FxHashSet;
use serde::{Deserialize, Serialize};
use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::summary::{Group, GroupBy, Tally};
use skald_logql::syntax::quote;
use skald_model::time::TimestampExt as _;
use skald_model::{Direction, Result, TimeRange, Timestamp, events};

use super::history::STARTED;
use super::{EventReader, Kinds, PAGE_EVENTS, selector};
use crate::MAX_REACH;
use crate::discovery::SEEN_BYTES;

/// The runs of this long count.
const PERIOD: Duration = Duration::from_hours(7 * 24);

/// Records that a node is suspect.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeEvent {
    event: String,
    level: String,
    /// The name of the node.
    pub node: String,
    /// Why it is suspect, in words.
    evidence: String,
    runs: u64,
    failures: u64,
    lost_gpu_hours: f64,
    /// See [`events::to_sources`].
    sources: [i64; 2],
}

impl NodeEvent {
    /// A node has at most one event in this time.
    pub const REPEAT_INTERVAL: Duration = Duration::from_hours(24);

    /// Returns the events that are due at `now`: one for each of `candidates` that is suspect and has no recent one.
    ///
    /// # Errors
    /// See [`Analyzer::summarize`].
    pub async fn due(
        analyzer: &Analyzer,
        candidates: &BTreeSet<String>,
        now: Timestamp,
    ) -> Result<Vec<Self>> {
        let recent = Selection {
            query: format!("{{{}={}}}", events::LABEL, quote(events::NODE)),
            range: TimeRange::inclusive(now.minus(Self::REPEAT_INTERVAL), now),
        };
        let mut candidates = candidates.clone();
        for entry in &analyzer.all_entries(&recent, Direction::Backward, PAGE_EVENTS).await? {
            candidates.remove(&serde_json::from_slice::<Self>(&entry.line).unwrap_or_default().node);
        }
        if candidates.is_empty() {
            return Ok(Vec::new());
        }

        let tally = tally_runs(analyzer, TimeRange::inclusive(now.minus(PERIOD), now)).await?;
        let summary = analyzer.compute(move |_| Ok(tally.finish())).await?;
        Ok(summary
            .groups
            .iter()
            .filter(|group| candidates.contains(&group.name))
            .filter_map(|group| Self::new(group, now))
            .collect())
    }

    fn new(group: &Group, now: Timestamp) -> Option<Self> {
        let suspicion = group.suspicion.as_ref().filter(|suspicion| suspicion.is_suspect)?;
        Some(Self {
            event: "suspect".to_owned(),
            level: "warn".to_owned(),
            node: group.name.clone(),
            evidence: suspicion.to_string(),
            runs: group.totals.runs,
            failures: suspicion.failures,
            lost_gpu_hours: group.totals.lost_gpu_hours,
            sources: events::to_sources(TimeRange::inclusive(now.minus(PERIOD + MAX_REACH), now)),
        })
    }

    /// Returns the event as a JSON object.
    pub fn to_line(&self) -> String {
        serde_json::to_string(self).expect("strings and numbers are serializable")
    }
}

/// Adds up the runs whose state has changed in `range`, each as of its latest event.
async fn tally_runs(analyzer: &Analyzer, range: TimeRange) -> Result<Tally> {
    let changes =
        Selection { query: selector(Kinds::Changes, &[]), range }.with_stages(&format!("!= {STARTED}"));
    let mut reader = EventReader::for_selection(analyzer, changes);

    let mut tally = Tally::new(GroupBy::Node);
    let mut seen = FxHashSet::default();
    while let Some(events) = reader.next_page().await? {
        analyzer.memory.charge(SEEN_BYTES * events.len())?;
        for event in events.iter().filter(|event| !event.is_aside && seen.insert(event.locator.key.digest()))
        {
            tally.add(&event.run);
        }
    }
    Ok(tally)
}
