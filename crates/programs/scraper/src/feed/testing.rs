//! A feed between an in-memory file and a deduplicating server, for tests.

use std::collections::BTreeSet;
use std::sync::Arc;

use skald_model::time::SECOND;
use skald_model::{Timestamp, rfc3339};

use super::checkpoint::Snapshot;
use super::{BatchConfig, Checkpoint, ClientLabels, Delivery, Feed};
use crate::decode::{SentEntry, decode_batch};
use crate::metrics::JobMetrics;
use crate::pipeline::{LabelSet, Origin, Pipeline};

/// The read time of each file's first byte.
const READ_TIME: Timestamp = 1_700_000_000 * SECOND;

/// An entry as the server stores it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stored {
    pub(crate) timestamp: Timestamp,
    pub(crate) labels: String,
    pub(crate) metadata: Vec<(String, String)>,
    pub(crate) line: String,
}

/// Runs lines through a feed, and stores the deliveries.
pub(crate) struct Harness {
    pub(crate) feed: Feed,
    pub(crate) metrics: JobMetrics,
    pub(crate) stored: BTreeSet<Stored>,
    pub(crate) now: Timestamp,
    stages: String,
    files: Vec<TestFile>,
}

struct TestFile {
    name: String,
    labels: Arc<LabelSet>,
    checkpoint: Arc<Checkpoint>,
    /// The lines and their positions.
    lines: Vec<(u64, Vec<u8>)>,
    len: u64,
}

/// Formats a line of the CRI format. `rest` is the stream, the flag and the content.
pub(crate) fn cri(timestamp: Timestamp, rest: &str) -> String {
    let seconds = rfc3339::format_seconds(timestamp);
    format!("{}.{:09}Z {rest}", seconds.trim_end_matches('Z'), timestamp % SECOND)
}

impl Harness {
    /// Creates a harness with the file number 0.
    pub(crate) fn new(stages: &str) -> Self {
        let metrics = JobMetrics::new(&prometheus::Registry::new()).unwrap();
        let feed = new_feed(stages, &metrics);
        let stored = BTreeSet::new();
        let stages = stages.to_owned();
        let mut harness = Self { feed, metrics, stored, now: READ_TIME, stages, files: vec![] };
        harness.add_file("a");
        harness
    }

    /// Adds a file and returns its number. One with the name of an earlier file continues that after a
    /// rotation.
    pub(crate) fn add_file(&mut self, name: &str) -> usize {
        let same_name = self.files.iter().find(|file| file.name == name).map(|file| file.labels.clone());
        let labels = same_name.unwrap_or_else(|| self.feed.new_label_set([("filename", name)]));
        let checkpoint = Checkpoint::new(0);
        self.feed.register_file(self.files.len() as u32 + 1, checkpoint.clone());
        self.files.push(TestFile { name: name.into(), labels, checkpoint, lines: vec![], len: 0 });
        self.files.len() - 1
    }

    /// Appends lines to the file number 0, and reads them.
    pub(crate) fn write<T: AsRef<[u8]>>(&mut self, lines: impl IntoIterator<Item = T>) {
        for line in lines {
            self.write_to(0, line.as_ref());
        }
    }

    pub(crate) fn write_to(&mut self, number: usize, line: &[u8]) {
        let file = &mut self.files[number];
        let start = file.len;
        file.lines.push((start, line.to_vec()));
        file.len += line.len() as u64 + 1;
        self.read(number, start, line);
    }

    fn read(&mut self, number: usize, start: u64, line: &[u8]) {
        let origin = Origin { file: number as u32 + 1, start };
        let mut writer = self.feed.line_writer(line, &self.files[number].labels, self.now);
        writer.push(0, line.len(), READ_TIME + start as i64, origin, start + line.len() as u64 + 1);
    }

    /// Advances the clock, and delivers and acknowledges the entries.
    pub(crate) fn wait(&mut self, nanos: i64) {
        self.send(nanos).iter().for_each(Delivery::acknowledge);
    }

    /// Advances the clock, and delivers the entries without acknowledging them.
    pub(crate) fn send(&mut self, nanos: i64) -> Vec<Delivery> {
        let mut deliveries = self.store_ready();
        self.now += nanos;
        for _ in 0..2 {
            self.feed.tick(self.now);
            deliveries.extend(self.store_ready());
        }
        deliveries
    }

    /// Stops the feed as a shutdown does, and returns the stored lines.
    pub(crate) fn finish(&mut self) -> Vec<String> {
        self.feed.finish(self.now);
        self.wait(0);
        self.lines()
    }

    /// Replaces the feed as after a crash, and reads the files from their persisted checkpoints.
    pub(crate) fn restart(&mut self) {
        self.feed = new_feed(&self.stages, &self.metrics);
        for number in 0..self.files.len() {
            let Snapshot { position, state } = self.snapshot(number);
            let state = serde_json::from_str(&serde_json::to_string(&state).unwrap()).unwrap();

            let file = &mut self.files[number];
            file.checkpoint = Checkpoint::restore(position, state, None);
            file.labels = self.feed.new_label_set([("filename", file.name.as_str())]);
            self.feed.register_file(number as u32 + 1, file.checkpoint.clone());

            for (start, line) in file.lines.clone().into_iter().filter(|(start, _)| *start >= position) {
                self.read(number, start, &line);
            }
        }
    }

    pub(crate) fn snapshot(&self, number: usize) -> Snapshot {
        self.files[number].checkpoint.snapshot()
    }

    pub(crate) fn is_acknowledged(&self) -> bool {
        self.files.iter().all(|file| file.checkpoint.position() == file.len)
    }

    /// Returns the stored lines in the order of their timestamps.
    pub(crate) fn lines(&self) -> Vec<String> {
        self.stored.iter().map(|entry| entry.line.clone()).collect()
    }

    fn store_ready(&mut self) -> Vec<Delivery> {
        let deliveries: Vec<Delivery> = std::iter::from_fn(|| self.feed.pop_delivery()).collect();
        for push in deliveries.iter().flat_map(|delivery| &delivery.pushes[0]) {
            for SentEntry { labels, line } in decode_batch(&push.batch.body).unwrap() {
                self.stored.insert(Stored {
                    timestamp: line.timestamp.unwrap(),
                    labels,
                    metadata: line.metadata,
                    line: String::from_utf8(line.text).unwrap(),
                });
            }
        }
        deliveries
    }
}

fn new_feed(stages: &str, metrics: &JobMetrics) -> Feed {
    let stages = skald_config::yaml::from_str::<Vec<_>>(stages).unwrap();
    let pipeline = Pipeline::compile(&stages, metrics, false).unwrap();
    let clients = vec![ClientLabels::default()];
    let config = BatchConfig { clients, max_bytes: 1 << 20, ..BatchConfig::default() };
    Feed::new(pipeline, Arc::new(config), None, metrics.clone())
}
