//! Decides when and in which order the entries of a script arrive, and sends them.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use skald_model::time::{MINUTE, SECOND, TimestampExt as _};
use skald_model::{Push, TenantId, Timestamp};
use tokio::time::sleep;

use super::transcript::{Entry, Source};
use crate::runs::agent;
use crate::runs::program::{HOUR, MAX_LATENESS};
use crate::trace::trace_event;
use crate::{Cluster, rng};

/// How long lines wait for a push, unless a report takes them along.
const LINE_WAIT: i64 = 20 * SECOND;

/// How the entries of a script arrive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Arrival {
    /// As they are written.
    #[default]
    Prompt,
    /// The lines of some senders come minutes after their reports, and so a cause after its message.
    LinesLate,
    /// The reports of some senders come minutes after their lines.
    ReportsLate,
    /// All that some senders write comes after later commands, by this many minutes. It is shuffled, and some of it is repeated.
    Spooled { minutes: i64 },
    /// Each push is delayed by up to two minutes, and some are repeated.
    Shuffled,
    /// The script ran this many hours ago, and is imported as history.
    Imported { hours: i64 },
}

/// The pushes of a script.
#[derive(Default)]
pub(in crate::runs) struct Spool {
    pub(super) arrival: Arrival,
    /// By the time at which they are due.
    pushes: BTreeMap<Timestamp, Vec<Entry>>,
    /// When each push so far was acknowledged.
    acknowledged_at: Mutex<Vec<Timestamp>>,
}

impl Arrival {
    pub(super) fn generate() -> Self {
        match rng::below(100) {
            0..30 => Self::Prompt,
            30..42 => Self::LinesLate,
            42..52 => Self::ReportsLate,
            52..72 => Self::Spooled { minutes: rng::pick(&[2, 5, 12]) },
            72..75 => Self::Spooled { minutes: 130 },
            75..88 => Self::Shuffled,
            _ => Self::Imported { hours: rng::pick(&[1, 1, 20, 70]) },
        }
    }

    /// Returns how long before its first push the script has started.
    pub(super) fn age(self) -> i64 {
        if let Self::Imported { hours } = self { hours * HOUR } else { 0 }
    }
}

impl Spool {
    /// Plans the pushes of `sources`. An import is due at `import_time`.
    pub(super) fn new(sources: Vec<Source>, arrival: Arrival, import_time: Timestamp) -> Self {
        let mut spool = Self { arrival, ..Self::default() };
        // A few senders suffice to put a long sweep out of order.
        let late_share = (8.0 / sources.len() as f64).min(0.4);
        let certainly_late = sources[rng::index(sources.len())].launch;
        for source in sources {
            let is_late = source.launch == certainly_late || rng::chance(late_share);
            spool.add(source, is_late, import_time);
        }
        spool
    }

    fn add(&mut self, Source { lines, reports, .. }: Source, is_late: bool, import_time: Timestamp) {
        let end = reports.last().expect("each sender reports").time;
        let lag = (1 + rng::below(3) as i64) * MINUTE;
        let line_pushes = lines.chunk_by(|a, b| a.time / LINE_WAIT == b.time / LINE_WAIT).map(|lines| {
            let due = end.min((lines[0].time / LINE_WAIT + 1) * LINE_WAIT);
            (due, lines, Arrival::LinesLate)
        });
        let report_pushes = reports.chunks(1).map(|report| (report[0].time, report, Arrival::ReportsLate));

        for (prompt_time, entries, lagging) in line_pushes.chain(report_pushes) {
            let within = |span: i64| rng::below((span / SECOND / 5) as u64) as i64 * 5 * SECOND;
            let earliest = match self.arrival {
                Arrival::Imported { .. } => import_time,
                Arrival::Spooled { minutes } if is_late => end + minutes * MINUTE,
                arrival if is_late && arrival == lagging => prompt_time + lag,
                _ => prompt_time,
            };
            let is_shuffled = self.arrival == Arrival::Shuffled
                || (is_late && matches!(self.arrival, Arrival::Spooled { .. }));
            if !is_shuffled {
                self.plan(earliest, entries);
                continue;
            }

            self.plan(earliest + within(2 * MINUTE), entries);
            if rng::chance(0.2) {
                self.plan(earliest + within(4 * MINUTE), entries);
            }
        }
    }

    /// What is due within the same second shares a push.
    fn plan(&mut self, due: Timestamp, entries: &[Entry]) {
        self.pushes.entry((due / SECOND + 1) * SECOND).or_default().extend_from_slice(entries);
    }

    pub(in crate::runs) async fn send(&self, cluster: &Cluster, tenant: &TenantId) {
        for (due, entries) in &self.pushes {
            sleep(due.since(cluster.now())).await;
            let is_history = self.is_import();
            let lines = || entries.iter().map(|entry| (&entry.labels, entry.time, entry.text.as_str()));
            agent::push(cluster, tenant, || Push {
                imported: is_history,
                is_history,
                ..Push::from_lines(lines())
            })
            .await;

            self.acknowledged_at.lock().push(cluster.now());
            for Entry { labels, time, text } in entries.iter().filter(|entry| !entry.text.starts_with("INFO"))
            {
                trace_event!(
                    cluster.0.trace,
                    "sent {labels} of {:?} ago: {text}",
                    cluster.now().since(*time)
                );
            }
        }
    }

    /// Returns the time until a random push that is yet to be sent, if there is one.
    pub(in crate::runs) fn time_to_some_push(&self, now: Timestamp) -> Option<Duration> {
        let future = Vec::from_iter(self.pushes.range(now..).map(|(due, _)| due.since(now)));
        (!future.is_empty()).then(|| rng::pick(&future))
    }

    pub(in crate::runs) fn entry_count(&self) -> usize {
        self.pushes.values().map(Vec::len).sum()
    }

    pub(in crate::runs) fn is_import(&self) -> bool {
        matches!(self.arrival, Arrival::Imported { .. })
    }

    /// Returns `true` if an outage has made an entry too late to be news.
    pub(super) fn has_late_entries(&self) -> bool {
        let acknowledged_at = self.acknowledged_at.lock();
        let mut pushes = self.pushes.values().zip(&*acknowledged_at);
        pushes.any(|(entries, time)| entries.iter().any(|entry| time - entry.time > MAX_LATENESS))
    }

    /// Returns when the last push with a line that contains `text` was acknowledged.
    pub(super) fn last_arrival(&self, text: &str) -> Option<Timestamp> {
        let acknowledged_at = self.acknowledged_at.lock();
        let mut pushes = self.pushes.values().zip(&*acknowledged_at);
        pushes
            .rfind(|(entries, _)| entries.iter().any(|entry| entry.text.contains(text)))
            .map(|(_, time)| *time)
    }
}
