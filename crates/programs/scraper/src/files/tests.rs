//! Deterministic tests of the file source. They poll it directly, with a simulated clock and no threads.

mod identity;
mod lines;
mod model;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use prometheus::IntGauge;
use skald_model::time::{MINUTE, SECOND};
use skald_relabel::Relabeling;

use super::descriptors::DescriptorBudget;
use super::*;
use crate::decode::{SentEntry, decode_batch};
use crate::feed::{BatchConfig, ClientLabels};
use crate::metrics::JobMetrics;
use crate::pipeline::Pipeline;

/// An entry as the server identifies it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    timestamp: Timestamp,
    labels: String,
    line: String,
}

/// The state of the path between collector and server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Network {
    Healthy,
    /// The server stores entries, but its responses are lost. Only a restart may follow.
    Unacknowledged,
    Down,
}

/// A directory of logs, a collector with one job, and a server that deduplicates.
struct Site {
    dir: tempfile::TempDir,
    /// The mtime of the last write. Real mtimes are too coarse to order the steps of a test.
    mtime: Cell<SystemTime>,
    /// The labels of each target, with patterns relative to the directory of the logs.
    targets: Vec<Vec<(&'static str, String)>>,
    config: FileSourceConfig,
    pipeline_stages: Vec<serde_json::Value>,
    has_events: bool,
    max_descriptors: usize,
    collector: Option<(FileSource, Feed)>,
    now: Timestamp,
    stored: BTreeSet<Entry>,
    /// The entries that were stored since the last call to [`Site::lines`].
    new_entries: Vec<Entry>,
}

impl Site {
    fn new(pattern: &str) -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            mtime: Cell::new(SystemTime::now() + Duration::from_secs(3600)),
            targets: vec![vec![("__path__", pattern.into())]],
            config: FileSourceConfig {
                poll_interval: Duration::from_millis(250),
                sync_period: Duration::from_secs(1),
                ..FileSourceConfig::default()
            },
            pipeline_stages: vec![],
            has_events: true,
            max_descriptors: 100,
            collector: None,
            now: 1000 * SECOND,
            stored: BTreeSet::new(),
            new_entries: vec![],
        }
    }

    /// Returns a site whose collector has delivered `text` from `a.log`.
    fn with_log(pattern: &str, text: &str) -> Self {
        let mut site = Self::new(pattern);
        site.append("a.log", text);
        assert_eq!(site.lines(2), text.lines().collect::<Vec<_>>());
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("logs").join(name)
    }

    fn open(&self, name: &str, options: &mut OpenOptions) -> File {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        options.create(true).open(self.path(name)).unwrap()
    }

    fn write_to(&self, mut file: File, bytes: &[u8]) {
        file.write_all(bytes).unwrap();
        self.mtime.set(self.mtime.get() + Duration::from_millis(1));
        file.set_modified(self.mtime.get()).unwrap();
    }

    fn append(&self, name: &str, text: &str) {
        self.write_to(self.open(name, OpenOptions::new().append(true)), text.as_bytes());
    }

    /// Overwrites a file in place.
    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        self.write_to(self.open(name, OpenOptions::new().write(true).truncate(true)), bytes.as_ref());
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).unwrap()
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }

    fn remove(&self, name: &str) {
        fs::remove_file(self.path(name)).unwrap();
    }

    fn copy(&self, from: &str, to: &str) {
        self.write(to, self.read(from));
    }

    fn copy_truncate(&self, from: &str, to: &str) {
        self.copy(from, to);
        self.write(from, "");
    }

    /// Does what `gzip` does.
    fn compress(&self, name: &str) {
        self.write(&format!("{name}.gz"), gzip(&self.read(name)));
        self.remove(name);
    }

    /// Gives a file another inode and keeps its mtime, as `rsync -a` does.
    fn replace(&self, name: &str) {
        self.copy(name, "../replacement");
        let modified = fs::metadata(self.path(name)).unwrap().modified().unwrap();
        File::open(self.path("../replacement")).unwrap().set_modified(modified).unwrap();
        self.rename("../replacement", name);
    }

    fn positions_path(&self) -> PathBuf {
        self.dir.path().join("positions.yaml")
    }

    fn start(&mut self) {
        let filename = self.positions_path().display().to_string();
        let positions =
            Positions::load(&PositionsConfig { filename, ..PositionsConfig::default() }, false).unwrap();
        let metrics = JobMetrics::new(&prometheus::Registry::new()).unwrap();
        let source = FileSource::new(&self.config, Arc::default(), positions, &metrics, Arc::default());
        let mut source = source.unwrap();
        source.tracker.descriptors = DescriptorBudget::new(self.max_descriptors);
        if !self.has_events {
            source.watcher = FileWatcher::disabled();
        }
        let batch_config =
            BatchConfig { clients: vec![ClientLabels::default()], max_bytes: 1000, ..BatchConfig::default() };
        let pipeline = Pipeline::compile(&self.pipeline_stages, &metrics, false).unwrap();
        self.collector = Some((source, Feed::new(pipeline, Arc::new(batch_config), None, metrics)));
        self.sync_targets();
    }

    /// Passes `targets` to the running collector, as service discovery does.
    fn sync_targets(&self) {
        let label = |(name, value): &(&str, String)| {
            let is_pattern = name.starts_with("__path");
            (
                (*name).to_owned(),
                if is_pattern { self.path(value).display().to_string() } else { value.clone() },
            )
        };
        let group =
            |labels: &Vec<_>| TargetGroup { targets: vec![], labels: labels.iter().map(label).collect() };
        let groups: Vec<_> = self.targets.iter().map(group).map(Arc::new).collect();
        if let Some((source, _)) = &self.collector {
            source.registry.sync(&groups, &Relabeling::default(), "", &IntGauge::new("a", "a").unwrap());
        }
    }

    fn source(&self) -> &FileSource {
        &self.collector.as_ref().unwrap().0
    }

    /// Stops the collector after a save. The next run starts it again.
    fn stop(&mut self) {
        self.collector.iter().for_each(|(source, _)| assert!(source.tracker.positions.save_final()));
        self.kill();
    }

    fn kill(&mut self) {
        self.collector = None;
        self.now += 100 * SECOND;
    }

    /// Runs the collector for `seconds` of simulated time.
    fn run(&mut self, seconds: i64, network: Network) {
        for _ in 0..4 * seconds {
            self.step(network);
        }
    }

    /// Advances the clock by the poll interval, and polls until the collector has to wait.
    fn step(&mut self, network: Network) {
        if self.collector.is_none() {
            self.start();
        }
        self.now += SECOND / 4;
        let (source, feed) = self.collector.as_mut().unwrap();
        loop {
            let result = source.poll(feed, self.now);
            feed.tick(self.now);
            while network != Network::Down
                && let Some(delivery) = feed.pop_delivery()
            {
                source.tracker.positions.save_read_times();
                let requests = delivery.pushes[0].iter().map(|push| decode_batch(&push.batch.body).unwrap());
                for SentEntry { labels, line } in requests.flatten() {
                    let entry = Entry {
                        timestamp: line.timestamp.unwrap(),
                        labels,
                        line: String::from_utf8(line.text).unwrap(),
                    };
                    self.new_entries.extend(self.stored.insert(entry.clone()).then_some(entry));
                }
                if network == Network::Healthy {
                    delivery.acknowledge();
                }
            }
            if result != PollResult::More || feed.is_full() {
                return;
            }
        }
    }

    /// Runs the collector and returns the new entries, ordered by timestamp.
    fn entries(&mut self, seconds: i64) -> Vec<Entry> {
        self.run(seconds, Network::Healthy);
        self.new_entries.sort();
        std::mem::take(&mut self.new_entries)
    }

    fn lines(&mut self, seconds: i64) -> Vec<String> {
        self.entries(seconds).into_iter().map(|entry| entry.line).collect()
    }

    /// Asserts that exactly these lines arrive, in any order.
    #[track_caller]
    fn expect(&mut self, lines: &[&str]) {
        let mut actual = self.lines(20);
        let mut expected = lines.to_vec();
        actual.sort();
        expected.sort_unstable();
        assert_eq!(actual, expected);
    }

    /// Makes the feed apply backpressure, with lines that [`Site::short_lines`] ignores.
    fn fill_feed(&mut self) {
        self.append("backlog.log", &format!("{}\n", "x".repeat(600)).repeat(20));
        self.run(2, Network::Down);
        assert!(self.collector.as_ref().unwrap().1.is_full());
    }

    fn short_lines(&mut self) -> Vec<String> {
        self.lines(10).into_iter().filter(|line| line.len() < 600).collect()
    }
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(vec![], flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// Returns 40 lines, which are longer than a fingerprint's window together.
fn banner() -> String {
    (0..40).map(|index| format!("setting {index} {}\n", ".".repeat(40))).collect()
}

fn set_modified(path: &Path, seconds: u64) {
    File::open(path).unwrap().set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)).unwrap();
}

#[test]
fn starts_most_recently_modified_file_first() {
    let mut site = Site::new("*.log");
    (0..=MAX_PATHS_PER_POLL)
        .for_each(|number| site.append(&format!("{number:03}.log"), &format!("{number}\n")));
    let lines = site.lines(1);
    assert_eq!((lines.len(), &lines[0]), (MAX_PATHS_PER_POLL + 1, &MAX_PATHS_PER_POLL.to_string()));
}

#[test]
fn reads_more_active_files_than_it_may_keep_open() {
    for max_descriptors in [0, 3] {
        let mut site = Site { max_descriptors, ..Site::new("*.log") };
        for round in 0..2 {
            (0..10).for_each(|file| site.append(&format!("{file}.log"), &format!("{file} {round}\n")));
            assert_eq!(site.lines(1).len(), 10);
            assert!(
                site.source().tracker.table.files().filter(|file| file.descriptor_path().is_some()).count()
                    <= max_descriptors
            );
        }
    }
}

#[test]
fn finds_changes_without_file_events() {
    let mut site = Site { has_events: false, ..Site::new("*/*.log") };
    site.append("a/a.log", "1\n");
    site.expect(&["1"]);
    site.append("a/a.log", "2\n");
    site.append("b/a.log", "3\n");
    assert_eq!(site.lines(2), ["2", "3"]);
}

#[test]
fn resumes_from_promtail_positions() {
    for (position, expected) in [(5, &["read"][..]), (99, &["skip", "read"])] {
        let mut site = Site::new("*.log");
        site.append("a.log", "skip\nread\n");
        let yaml = |position| format!("positions:\n  {}: \"{position}\"\n", site.path("a.log").display());
        let before = yaml(position);
        let after = yaml(10);
        fs::write(site.positions_path(), before).unwrap();
        site.expect(expected);
        site.stop();
        assert_eq!(fs::read_to_string(site.positions_path()).unwrap(), after);
    }
}

#[test]
fn recovers_from_crash_between_sidecar_and_positions_writes() {
    let mut site = Site::with_log("*.log", "1, which is longer than what follows\n");
    site.stop();
    // A directory at the path of the temporary file makes writes of the positions file fail.
    fs::create_dir(site.dir.path().join("positions.yaml-new")).unwrap();
    site.append("a.log", "2\n");
    site.rename("a.log", "a.log.1");
    site.append("a.log", "3\n");
    site.run(1, Network::Down);
    assert!(!site.source().tracker.positions.save_final());
    site.kill();
    assert_eq!(site.lines(1), ["2", "3"]);
}

#[test]
fn changed_target_neither_resends_nor_skips() {
    for is_restart in [false, true] {
        let mut site = Site::with_log("*.log", "1\n");
        site.append("a.log", "2\n");
        site.run(1, if is_restart { Network::Unacknowledged } else { Network::Down });
        if is_restart {
            site.kill();
            site.config.job_name = "renamed".into();
        }
        site.targets = vec![vec![("__path__", "a.*".into()), ("team", "new".into())]];
        site.sync_targets();
        site.append("a.log", "3\n");
        let entries = site.entries(20);
        let entries: Vec<_> =
            entries.iter().map(|entry| (&*entry.line, entry.labels.contains("new"))).collect();
        assert_eq!(entries, [("2", false), ("3", true)]);
    }
}

#[test]
fn removed_target_drains_and_resumes_when_it_returns() {
    let mut site = Site::with_log("*.log", "1\n");
    let targets = std::mem::take(&mut site.targets);
    site.sync_targets();
    site.append("a.log", "last words");
    site.expect(&["last words"]);
    site.append("a.log", "\n2\n");
    site.expect(&[]);
    site.targets = targets;
    site.sync_targets();
    site.expect(&["2"]);
}

#[test]
fn two_targets_read_one_file_independently() {
    let mut site = Site::new("*.log");
    site.targets.push(vec![("__path__", "a.log".into()), ("team", "other".into())]);
    site.append("a.log", "1\n");
    site.expect(&["1", "1"]);
    site.stop();
    site.append("a.log", "2\n");
    site.rename("a.log", "a.log.1");
    site.expect(&["2", "2"]);
}

#[test]
fn target_with_an_owner_reads_no_file_of_another() {
    use std::os::unix::fs::{MetadataExt as _, symlink};

    let mut site = Site::new("*.log");
    site.append("secret", "1\n");
    symlink(site.path("secret"), site.path("a.log")).unwrap();
    let owner = fs::metadata(site.path("secret")).unwrap().uid();

    site.targets[0].push((OWNER_LABEL, (owner + 1).to_string()));
    site.expect(&[]);

    site.targets[0][1].1 = owner.to_string();
    site.sync_targets();
    site.expect(&["1"]);
}
