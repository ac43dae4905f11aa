//! Deterministic tests of the file source. They poll it directly, with a simulated clock and no threads.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use prometheus::IntGauge;

use super::*;
use crate::config::TargetGroup;
use crate::feed::{BatchConfig, ClientLabels, Delivery};
use crate::metrics::Metrics;
use crate::pipeline::{NameInterner, Pipeline};
use crate::relabel::Relabeling;
use crate::sources::PushRequest;

const SECOND: i64 = 1_000_000_000;

/// Tails `*.log` in a directory. The source pushes lines into the feed, which seals them into batches called
/// deliveries. The test pops and acknowledges the deliveries itself, in place of a client.
struct Collector {
    source: FileSource,
    feed: Feed,
    positions: Arc<Positions>,
    now: Timestamp,
}

impl Collector {
    /// Starts a collector whose clock reads `now`. It resumes from any positions saved in `dir`, so a second
    /// call simulates a restart.
    fn start(dir: &Path, now: Timestamp) -> Self {
        let mut config = Config::default();
        config.positions.filename = dir.join("positions.yaml").display().to_string();
        let positions = Positions::load(&config.positions, false).unwrap();
        let (registry, metrics) = (Arc::new(TargetRegistry::default()), Metrics::new().unwrap());
        let path = ("__path__".to_owned(), dir.join("*.log").display().to_string());
        let group = TargetGroup { targets: vec![], labels: [path].into() };
        registry.sync(&[Arc::new(group)], &Relabeling::default(), "", &IntGauge::new("a", "a").unwrap());
        let (scrape, files) = (ScrapeConfig::default(), metrics.files.clone());
        let source =
            FileSource::new(&scrape, &config, registry, positions.clone(), files, Arc::default()).unwrap();
        let batch_config =
            BatchConfig { clients: vec![ClientLabels::default()], max_bytes: 1000, ..BatchConfig::default() };
        let names = NameInterner::default();
        let pipeline = Pipeline::compile(&[], &names, &metrics, false).unwrap();
        let feed = Feed::new(pipeline, names, Arc::new(batch_config), None, metrics);
        Self { source, feed, positions, now }
    }

    /// Polls for `nanos` of simulated time and returns the deliveries without acknowledging them.
    fn read(&mut self, nanos: i64) -> Vec<Delivery> {
        let mut deliveries = vec![];
        let end = self.now + nanos;
        while self.now < end {
            self.now += SECOND / 4;
            while self.source.poll(&mut self.feed, self.now) == PollResult::More {
                self.feed.tick(self.now);
                deliveries.extend(std::iter::from_fn(|| self.feed.pop_delivery()));
            }
            self.feed.tick(self.now);
            deliveries.extend(std::iter::from_fn(|| self.feed.pop_delivery()));
        }
        deliveries
    }

    /// Polls for `nanos` of simulated time without popping deliveries, as during an outage.
    fn run_with_backpressure(&mut self, nanos: i64) {
        let end = self.now + nanos;
        while self.now < end {
            self.now += SECOND / 4;
            self.source.poll(&mut self.feed, self.now);
        }
        assert!(self.feed.is_full());
    }

    /// Polls for one second, acknowledges the deliveries and returns their lines.
    fn lines(&mut self) -> Vec<String> {
        self.lines_within(SECOND)
    }

    fn lines_within(&mut self, nanos: i64) -> Vec<String> {
        let deliveries = self.read(nanos);
        deliveries.iter().for_each(Delivery::acknowledge);
        entries(&deliveries).into_iter().map(|(_, line)| line).collect()
    }
}

fn entries(deliveries: &[Delivery]) -> Vec<(Timestamp, String)> {
    let pushes = deliveries.iter().flat_map(|delivery| &delivery.pushes[0]);
    let requests = pushes.map(|push| PushRequest::from_snappy(&push.batch.body, 1 << 20).unwrap());
    let entries = requests.flat_map(|request| request.streams).flat_map(|stream| stream.entries);
    entries.map(|entry| (entry.timestamp(), String::from_utf8(entry.line).unwrap())).collect()
}

fn append(path: &Path, text: &str) {
    OpenOptions::new().append(true).create(true).open(path).unwrap().write_all(text.as_bytes()).unwrap();
}

#[test]
fn waits_for_end_of_partial_line() {
    let (dir, log) = setup("one\nha");
    let mut collector = Collector::start(dir.path(), 0);
    assert_eq!(collector.lines(), ["one"]);
    append(&log, "lf\n\n");
    assert_eq!(collector.lines(), ["half", ""]);
}

#[test]
fn starts_most_recently_modified_file_first() {
    let dir = tempfile::tempdir().unwrap();
    for number in 0..=MAX_NEW_TAILERS_PER_POLL {
        let path = dir.path().join(format!("{number:03}.log"));
        append(&path, "one\n");
        let is_last = number == MAX_NEW_TAILERS_PER_POLL;
        let mtime = SystemTime::UNIX_EPOCH + Duration::from_secs(if is_last { 2 } else { 1 });
        fs::File::open(path).unwrap().set_modified(mtime).unwrap();
    }
    let mut collector = Collector::start(dir.path(), 0);
    collector.source.poll(&mut collector.feed, SECOND);
    let last = dir.path().join(format!("{MAX_NEW_TAILERS_PER_POLL:03}.log"));
    assert!(collector.source.tailers.keys().any(|(path, _)| **path == *last));
    assert_eq!(collector.source.tailers.len(), MAX_NEW_TAILERS_PER_POLL);
    assert_eq!(collector.lines().len(), MAX_NEW_TAILERS_PER_POLL + 1);
}

#[test]
fn follows_multiple_rotations_between_polls() {
    let (dir, log, mut collector) = setup_with_one_line();
    for number in 2..5 {
        append(&log, &format!("{number}\n"));
        fs::rename(&log, dir.path().join(format!("a.log.2024010{number}"))).unwrap();
    }
    append(&log, "5\n");
    assert_eq!(collector.lines(), ["2", "3", "4", "5"]);
    // The writer still has the last rotated file open.
    append(&dir.path().join("a.log.20240104"), "late\n");
    assert_eq!(collector.lines(), ["late"]);
    assert!(collector.lines_within(20 * SECOND).is_empty());
}

#[test]
fn resumes_in_rotated_and_compressed_files_after_restart() {
    let (dir, log) = setup("1\n2\n");
    let mut collector = Collector::start(dir.path(), 0);
    assert_eq!(collector.lines(), ["1", "2"]);
    append(&log, "3\n");
    collector.positions.save();
    drop(collector);

    compress(&log, &dir.path().join("a.log.20240101.gz"));
    fs::remove_file(&log).unwrap();
    fs::write(dir.path().join("a.log.20240102"), "4\n").unwrap();
    append(&log, "5\n");
    let mut collector = Collector::start(dir.path(), 0);
    assert_eq!(collector.lines(), ["3", "4", "5"]);
}

#[test]
fn resends_unacknowledged_lines_with_same_timestamps() {
    let (dir, _) = setup("1\n2\n3\n");
    let mut collector = Collector::start(dir.path(), 1000 * SECOND);
    let first = collector.read(SECOND);
    assert!(first[0].has_generated_timestamps);
    collector.positions.save();
    drop(collector);
    let mut collector = Collector::start(dir.path(), 2000 * SECOND);
    assert_eq!(entries(&collector.read(SECOND)), entries(&first));
}

#[test]
fn reads_truncated_and_recreated_files_from_start() {
    let (dir, log) = setup("first\nsecond\n");
    let mut collector = Collector::start(dir.path(), 0);
    assert_eq!(collector.lines(), ["first", "second"]);
    fs::write(&log, "").unwrap();
    assert!(collector.lines().is_empty());
    append(&log, "third\n");
    assert_eq!(collector.lines(), ["third"]);
    fs::remove_file(&log).unwrap();
    assert!(collector.lines_within(3 * SECOND).is_empty());
    append(&log, "again\n");
    // Allow for the periodic scan, which runs every 10 seconds, to find the recreated file.
    assert_eq!(collector.lines_within(11 * SECOND), ["again"]);
}

#[test]
fn follows_copytruncate_rotation() {
    let (dir, log, mut collector) = setup_with_one_line();
    let mut copies = 0;
    let mut rotate = || {
        copies += 1;
        copy_truncate(&log, copies);
    };
    append(&log, "2\n");
    rotate();
    append(&log, "3\n");
    rotate();
    assert_eq!(collector.lines(), ["2", "3"]);
    // Rotate again before any of the new content has been read.
    append(&log, "4\n");
    rotate();
    append(&log, "5, which is longer than what was there before\n");
    assert_eq!(collector.lines(), ["4", "5, which is longer than what was there before"]);
    collector.positions.save();
    drop(collector);
    append(&log, "6\n");
    rotate();
    append(&log, "7\n");
    let mut collector = Collector::start(dir.path(), 0);
    assert_eq!(collector.lines(), ["6", "7"]);
    append(&log, "8\n");
    rotate();
    assert_eq!(collector.lines(), ["8"]);
}

/// Returns a temporary directory and the path of `a.log` in it, which contains `text`.
fn setup(text: &str) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("a.log");
    append(&log, text);
    (dir, log)
}

/// Like [`setup`], but also returns a collector that has read the file's only line, `1`.
fn setup_with_one_line() -> (tempfile::TempDir, PathBuf, Collector) {
    let (dir, log) = setup("1\n");
    let mut collector = Collector::start(dir.path(), 0);
    assert_eq!(collector.lines(), ["1"]);
    (dir, log, collector)
}

/// Writes enough lines to fill the feed and trigger backpressure.
fn write_backlog(path: &Path) {
    append(path, &format!("{}\n", "x".repeat(600)).repeat(10));
}

/// Performs only the copy step of logrotate's `copytruncate`. `number` becomes the suffix of the copy's name.
fn copy(log: &Path, number: u32) {
    fs::copy(log, log.with_file_name(format!("a.log-{number:010}"))).unwrap();
}

fn truncate(log: &Path) {
    OpenOptions::new().write(true).truncate(true).open(log).unwrap();
}

fn copy_truncate(log: &Path, number: u32) {
    copy(log, number);
    truncate(log);
}

#[test]
fn detects_copytruncate_before_first_read() {
    // Kill the collector while the file is empty, before its first line is read, or not at all.
    for (is_written, is_killed) in [(false, true), (true, true), (true, false)] {
        let (dir, log, mut collector) = setup_with_one_line();
        copy_truncate(&log, 1);
        assert!(collector.lines().is_empty());
        // Wait until the tailer has closed the copy.
        assert!(collector.lines_within(30 * SECOND).is_empty());
        if is_written {
            append(&log, "2\n");
        }
        if is_killed {
            collector.positions.save();
            collector = Collector::start(dir.path(), 100 * SECOND);
        }
        if !is_written {
            append(&log, "2\n");
        }
        copy_truncate(&log, 2);
        append(&log, "3\n");
        copy_truncate(&log, 3);
        append(&log, "4\n");
        let mut lines = collector.lines();
        lines.sort();
        assert_eq!(lines, ["2", "3", "4"], "{is_written} {is_killed}");
        collector.positions.save();
        assert!(Collector::start(dir.path(), 200 * SECOND).lines().is_empty());
    }
}

#[test]
fn preserves_timestamps_across_copytruncate() {
    let (dir, log) = setup("1\n2\n");
    let mut collector = Collector::start(dir.path(), 1000 * SECOND);
    let first = entries(&collector.read(SECOND));
    collector.positions.save();
    // After the restart, backpressure from another file prevents reading this one before it is truncated.
    write_backlog(&dir.path().join("0.log"));
    let mut collector = Collector::start(dir.path(), 2000 * SECOND);
    collector.run_with_backpressure(SECOND);
    copy_truncate(&log, 1);
    append(&log, "3\n");
    collector.run_with_backpressure(SECOND);
    let mut entries = entries(&collector.read(2 * SECOND));
    // Ignore the long lines of the backlog.
    entries.retain(|(_, line)| line.len() == 1);
    assert_eq!(entries[..2], first);
    assert_eq!(entries[2].1, "3");
}

#[test]
fn ignores_copy_until_truncation() {
    let (dir, log, mut collector) = setup_with_one_line();
    append(&log, "2\n");
    copy_truncate(&log, 1);
    append(&log, "3, in two copies\n");
    // The collector sees the second copy before the next truncation, both now and after a restart.
    copy(&log, 2);
    assert_eq!(collector.lines(), ["2", "3, in two copies"]);
    collector.positions.save();
    let mut collector = Collector::start(dir.path(), 100 * SECOND);
    assert!(collector.lines().is_empty());
    append(&log, "lost, since the copy does not have it\n");
    truncate(&log);
    append(&log, "4\n");
    assert_eq!(collector.lines(), ["4"]);
}

#[test]
fn detects_truncation_after_restart_despite_regrowth() {
    let (dir, log, collector) = setup_with_one_line();
    collector.positions.save();
    let mut collector = Collector::start(dir.path(), 100 * SECOND);
    assert!(collector.lines().is_empty());
    append(&log, "2\n");
    copy_truncate(&log, 1);
    append(&log, "3, and more than there was\n");
    assert_eq!(collector.lines(), ["2", "3, and more than there was"]);
}

#[test]
fn reads_immediately_compressed_copies() {
    let (dir, log, mut collector) = setup_with_one_line();
    append(&log, "2\n");
    compress(&log, &dir.path().join("a.log.1.gz"));
    truncate(&log);
    append(&log, "3\n");
    assert_eq!(collector.lines(), ["2", "3"]);
}

fn compress(path: &Path, destination: &Path) {
    let mut encoder = flate2::write::GzEncoder::new(vec![], flate2::Compression::fast());
    encoder.write_all(&fs::read(path).unwrap()).unwrap();
    fs::write(destination, encoder.finish().unwrap()).unwrap();
}

#[test]
fn reads_last_line_of_idle_file_after_rotation() {
    for is_copytruncate in [false, true] {
        let (dir, log) = setup("1\n");
        let mut collector = Collector::start(dir.path(), 0);
        assert_eq!(collector.lines_within(30 * SECOND), ["1"]);
        append(&log, "2\n");
        if is_copytruncate {
            copy_truncate(&log, 1);
        } else {
            fs::rename(&log, dir.path().join("a.log.1")).unwrap();
        }
        append(&log, "3\n");
        assert_eq!(collector.lines(), ["2", "3"], "{is_copytruncate}");
    }
}

#[test]
fn keeps_rotated_files_open_during_outage() {
    let (dir, log, mut collector) = setup_with_one_line();
    // This file's deliveries are not consumed, so backpressure stops all reading.
    write_backlog(&dir.path().join("0.log"));
    collector.run_with_backpressure(2 * SECOND);
    append(&log, "2\n");
    fs::rename(&log, dir.path().join("a.log.1")).unwrap();
    append(&log, "3\n");
    collector.run_with_backpressure(60 * SECOND);
    let mut lines = collector.lines_within(2 * SECOND);
    // Ignore the long lines of the backlog.
    lines.retain(|line| line.len() == 1);
    assert_eq!(lines, ["2", "3"]);
}

#[test]
fn recreated_path_does_not_reread_rotated_files() {
    for is_compressed in [false, true] {
        let (dir, log, mut collector) = setup_with_one_line();
        let rotated = dir.path().join("a.log.1");
        fs::rename(&log, &rotated).unwrap();
        if is_compressed {
            compress(&rotated, &dir.path().join("a.log.1.gz"));
            fs::remove_file(&rotated).unwrap();
        }
        assert!(collector.lines_within(5 * SECOND).is_empty());
        collector.positions.save();
        append(&log, "2\n");
        assert_eq!(collector.lines_within(11 * SECOND), ["2"], "{is_compressed}");
    }
}

/// The sidecar (`positions.yaml.files`) is written before the positions file. Restoring the old positions
/// file simulates a crash between the two writes.
#[test]
fn recovers_from_crash_between_sidecar_and_positions_writes() {
    let (dir, log) = setup("1, which is longer than what follows\n");
    let positions = dir.path().join("positions.yaml");
    let mut collector = Collector::start(dir.path(), 0);
    assert_eq!(collector.lines(), ["1, which is longer than what follows"]);
    collector.positions.save();
    let old = fs::read(&positions).unwrap();
    append(&log, "2\n");
    fs::rename(&log, dir.path().join("a.log.1")).unwrap();
    append(&log, "3\n");
    collector.read(SECOND);
    collector.positions.save();
    fs::write(&positions, old).unwrap();
    assert_eq!(Collector::start(dir.path(), 100 * SECOND).lines(), ["2", "3"]);
}

#[test]
fn recovers_from_crash_before_first_positions_write() {
    let (dir, log) = setup("1\n");
    // A directory at the path of the temporary file makes every write of the positions file fail.
    let obstacle = dir.path().join("positions.yaml-new");
    fs::create_dir(&obstacle).unwrap();
    let mut collector = Collector::start(dir.path(), 0);
    collector.read(SECOND);
    fs::rename(&log, dir.path().join("a.log.1")).unwrap();
    append(&log, "2\n");
    collector.read(SECOND);
    collector.positions.save();
    fs::remove_dir(&obstacle).unwrap();
    assert_eq!(Collector::start(dir.path(), 100 * SECOND).lines(), ["1", "2"]);
}

/// A file is rotated while the collector is down. The next process saves its positions and exits before it
/// opens any file. The one after that must still read the rotated file.
#[test]
fn short_run_does_not_hide_earlier_rotations() {
    let dir = tempfile::tempdir().unwrap();
    let (log, rotated) = (dir.path().join("a.log"), dir.path().join("a.log.1"));
    Collector::start(dir.path(), 0);
    append(&rotated, "1\n");
    // Set mtimes explicitly, because file system timestamps are coarse.
    let first = fs::metadata(&rotated).unwrap().modified().unwrap();
    let set_mtime = |path: &Path, seconds: u64| {
        let file = OpenOptions::new().append(true).open(path).unwrap();
        file.set_modified(first + std::time::Duration::from_secs(seconds)).unwrap();
    };
    set_mtime(&rotated, 1);
    append(&log, "2\n");
    let short_run = Collector::start(dir.path(), 10 * SECOND);
    // Change an unrelated entry, so that the save has something to write.
    short_run.positions.set_cursor("cursor-x", "1");
    assert!(short_run.positions.save());
    set_mtime(&dir.path().join("positions.yaml.files"), 2);
    assert_eq!(Collector::start(dir.path(), 100 * SECOND).lines(), ["1", "2"]);
}

#[test]
fn resumes_from_promtail_positions() {
    let (dir, log) = setup("skip\nread\n");
    let positions = dir.path().join("positions.yaml");
    fs::write(&positions, format!("positions:\n  {}: \"5\"\n", log.display())).unwrap();
    let mut collector = Collector::start(dir.path(), 0);
    assert_eq!(collector.lines(), ["read"]);
    collector.positions.save();
    let saved = fs::read_to_string(positions).unwrap();
    assert!(saved.contains(": \"10\""), "{saved}");
}
