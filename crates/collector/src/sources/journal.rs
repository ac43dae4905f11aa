//! systemd journal source.
//!
//! Parses journal files directly instead of using libsystemd, which would have to be installed wherever the
//! collector runs and be at least as new as the journald that wrote the files. Entries from all files are
//! merged in write order, so a single cursor records the delivery progress. The cursor is stored in
//! Promtail's format.
//!
//! The field names are systemd's. `seqnum` is an entry's sequence number, and `seqnum_id` identifies the
//! series that it belongs to, which can span several files. `realtime` is the wall-clock time in
//! microseconds, and the *tail* of a file is its last entry.

mod file;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use skald_model::Timestamp;
use skald_runtime::{CancellationToken, Clock as _, SystemClock, blocking};

use super::{AckPosition, IncomingLine, LineBatch, Outbox};
use crate::config::Journal;
use crate::feed::Checkpoint;
use crate::files::{FileId, Positions};
use crate::metrics::Metrics;
use file::{EntryHeader, Header, Id128, JournalFile};
use skald_relabel::{Relabeling, TargetLabels};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Interval for checking at shutdown whether the last entries were delivered.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum wait for that delivery.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

const MAX_ENTRIES_PER_POLL: usize = 1000;

/// The journal directories to read if `path` is not set.
const DEFAULT_DIRS: [&str; 2] = ["/var/log/journal", "/run/log/journal"];

/// Priority keywords, indexed by syslog priority.
const PRIORITIES: [&str; 8] = ["emerg", "alert", "crit", "error", "warning", "notice", "info", "debug"];

/// Tails the systemd journal.
pub(crate) struct JournalSource {
    config: Journal,
    relabeling: Relabeling,
    positions: Arc<Positions>,
    metrics: Metrics,
    /// The key of the cursor in the positions file.
    cursor_key: String,
    files: Vec<JournalFile>,
    /// Archived files that have no entries left to read.
    finished_paths: HashSet<PathBuf>,
    /// Files that failed to open on the last attempt. Tracked to avoid repeated warnings.
    unreadable_paths: HashSet<PathBuf>,
    /// The cursor saved by the previous run.
    start_cursor: Cursor,
    /// Entries older than this timestamp, in microseconds, are skipped (`max_age`).
    min_realtime: u64,
    /// The batch ID and cursor of each unacknowledged entry, oldest first.
    in_flight: VecDeque<(u64, String)>,
    last_batch_id: u64,
    /// All batches with an ID below its position are acknowledged.
    checkpoint: Arc<Checkpoint>,
}

/// The position of an entry in the journal.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Cursor {
    seqnum_id: Id128,
    seqnum: u64,
    realtime: u64,
}

impl JournalSource {
    pub(crate) fn new(
        job: &str,
        config: Journal,
        relabeling: Relabeling,
        positions: Arc<Positions>,
        metrics: Metrics,
    ) -> Self {
        let cursor_key = format!("cursor-{job}");
        let min_realtime = SystemClock.now() / 1000 - config.max_age.0.as_micros() as i64;
        let start_cursor =
            positions.cursor(&cursor_key).as_deref().and_then(Cursor::parse).unwrap_or_default();
        Self {
            config,
            relabeling,
            positions,
            metrics,
            cursor_key,
            files: vec![],
            finished_paths: HashSet::new(),
            unreadable_paths: HashSet::new(),
            start_cursor,
            min_realtime: min_realtime.max(0).unsigned_abs(),
            in_flight: VecDeque::new(),
            last_batch_id: 0,
            checkpoint: Checkpoint::new(0),
        }
    }

    /// Reads entries until `stop` is cancelled.
    pub(crate) async fn run(mut self, outbox: Outbox, stop: CancellationToken) {
        loop {
            let polled = blocking(move || {
                self.commit_cursor();
                let batches = self.poll();
                (self, batches)
            });
            let Ok((source, batches)) = polled.await else { return };
            self = source;
            let delay = if batches.is_empty() { POLL_INTERVAL } else { Duration::ZERO };
            let send = async {
                for batch in batches {
                    outbox.send(batch).await;
                }
                tokio::time::sleep(delay).await;
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return self.drain(outbox).await,
                () = send => {}
            }
        }
    }

    /// Waits for in-flight entries to be delivered, then commits the final cursor.
    async fn drain(mut self, outbox: Outbox) {
        drop(outbox);
        let delivered = async {
            // The job holds a reference to the checkpoint while any entry is in flight.
            while Arc::strong_count(&self.checkpoint) > 1 {
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, delivered).await;
        self.commit_cursor();
    }

    /// Stores the cursor of the last acknowledged entry in the positions.
    fn commit_cursor(&mut self) {
        let mut last = None;
        while let Some((_, cursor)) =
            self.in_flight.pop_front_if(|(batch_id, _)| *batch_id < self.checkpoint.position())
        {
            last = Some(cursor);
        }
        if let Some(cursor) = last {
            self.positions.set_cursor(&self.cursor_key, &cursor);
        }
    }

    /// Returns the next entries in write order, one batch per entry.
    fn poll(&mut self) -> Vec<LineBatch> {
        self.refresh_files();
        let headers: Vec<_> = self.files.iter().map(|file| file.header().ok()).collect();
        // journald may append while the headers are being read, so one pass could see an entry in one file
        // but miss an earlier entry in another. To preserve order, take the highest sequence number from a
        // first pass, reread the headers, and accept only entries up to that number.
        let mut max_seqnums: HashMap<Id128, u64> = HashMap::new();
        for (file, header) in self.files.iter().zip(&headers) {
            let tail_seqnum = header.map_or(0, |header| header.tail_seqnum);
            let max_seqnum = max_seqnums.entry(file.seqnum_id).or_default();
            *max_seqnum = tail_seqnum.max(*max_seqnum);
        }
        let headers: Vec<_> = self.files.iter().map(|file| file.header().ok()).collect();
        let mut batches: Vec<LineBatch> = vec![];
        for _ in 0..MAX_ENTRIES_PER_POLL {
            let mut next: Option<(usize, EntryHeader)> = None;
            for (index, (file, header)) in self.files.iter_mut().zip(&headers).enumerate() {
                let entry = header.filter(|_| !file.is_corrupt).and_then(|header| {
                    file.peek(&header).unwrap_or_else(|error| {
                        let path = file.path.display();
                        tracing::warn!(%path, %error, "failed to read journal file, skipping its remaining entries");
                        file.is_corrupt = true;
                        None
                    })
                });
                let Some(entry) = entry.filter(|entry| entry.seqnum <= max_seqnums[&file.seqnum_id]) else {
                    continue;
                };
                let is_older = |(_, other): &(usize, EntryHeader)| {
                    (entry.realtime, entry.seqnum) < (other.realtime, other.seqnum)
                };
                if next.as_ref().is_none_or(is_older) {
                    next = Some((index, entry));
                }
            }
            let Some((index, entry)) = next else { break };
            self.files[index].advance();
            let file = &self.files[index];
            if self.is_skipped(file.seqnum_id, entry.seqnum, entry.realtime) {
                continue;
            }
            match self.files[index].read_fields(&entry) {
                Ok(fields) => {
                    let seqnum_id = self.files[index].seqnum_id;
                    batches.extend(self.build_batch(&seqnum_id, &entry, &fields));
                }
                Err(error) => tracing::warn!(%error, "failed to read journal entry"),
            }
        }
        batches
    }

    /// Opens new files and closes finished ones.
    fn refresh_files(&mut self) {
        let dirs = match self.config.path.as_str() {
            "" => DEFAULT_DIRS.map(PathBuf::from).to_vec(),
            path => vec![PathBuf::from(path)],
        };
        self.files.retain(|file| {
            let is_finished = file.is_finished();
            if is_finished && file.is_archived() {
                self.finished_paths.retain(|path| path.exists());
                self.finished_paths.insert(file.path.clone());
            }
            !is_finished
        });
        for path in dirs.iter().flat_map(|dir| list_journal_files(dir)) {
            let Ok(metadata) = fs::metadata(&path) else { continue };
            let id = FileId::from_metadata(&metadata);
            if let Some(open_file) = self.files.iter_mut().find(|file| file.id == id) {
                open_file.path = path;
                continue;
            }
            if self.finished_paths.contains(&path) {
                continue;
            }
            match JournalFile::open(&path) {
                Ok(file) => {
                    self.unreadable_paths.remove(&path);
                    let is_skipped = |header: Header| {
                        self.is_skipped(file.seqnum_id, header.tail_seqnum, header.tail_realtime)
                    };
                    if file.is_archived() && file.header().is_ok_and(is_skipped) {
                        self.finished_paths.insert(path);
                    } else {
                        self.files.push(file);
                    }
                }
                // journald may have just created the file and not yet written its header.
                Err(error) => {
                    if self.unreadable_paths.insert(path.clone()) {
                        tracing::warn!(path = %path.display(), %error, "failed to open journal file");
                    }
                }
            }
        }
    }

    /// Returns `true` if an entry is older than `max_age` or was delivered by the previous run.
    fn is_skipped(&self, seqnum_id: Id128, seqnum: u64, realtime: u64) -> bool {
        realtime < self.min_realtime || !self.start_cursor.is_before(seqnum_id, seqnum, realtime)
    }

    /// Converts an entry to a batch. Returns `None` if it fails `matches`, or lacks a message or labels.
    fn build_batch(
        &mut self,
        seqnum_id: &Id128,
        entry: &EntryHeader,
        fields: &[Arc<[u8]>],
    ) -> Option<LineBatch> {
        let fields: BTreeMap<String, String> = fields
            .iter()
            .filter_map(|field| {
                let separator = field.iter().position(|byte| *byte == b'=')?;
                let to_string = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                Some((to_string(&field[..separator]), to_string(&field[separator + 1..])))
            })
            .collect();
        let mut matches = self.config.matches.split_whitespace().filter_map(|pair| pair.split_once('='));
        if !matches.all(|(name, value)| fields.get(name).is_some_and(|text| text == value)) {
            return None;
        }
        let labels = self.labels(&fields);
        let text = if self.config.json {
            serde_json::to_string(&fields).ok()
        } else {
            fields.get("MESSAGE").cloned()
        };
        let Some(text) = text.filter(|_| !labels.is_empty()) else {
            self.metrics.journal_errors.inc();
            return None;
        };
        self.metrics.journal_lines.inc();
        self.last_batch_id += 1;
        self.in_flight.push_back((self.last_batch_id, format_cursor(seqnum_id, entry)));
        let timestamp = Timestamp::try_from(entry.realtime.saturating_mul(1000)).ok();
        Some(LineBatch {
            labels,
            lines: vec![IncomingLine { timestamp, text: text.into_bytes(), metadata: vec![] }],
            ack: Some(AckPosition { checkpoint: self.checkpoint.clone(), position: self.last_batch_id }),
            ..LineBatch::default()
        })
    }

    fn labels(&self, fields: &BTreeMap<String, String>) -> Vec<(String, String)> {
        let mut labels: TargetLabels = self.config.labels.clone();
        for (name, value) in fields {
            labels.insert(format!("__journal_{}", name.to_lowercase()), value.clone());
        }
        let priority = fields.get("PRIORITY").and_then(|text| text.parse::<usize>().ok());
        if let Some(keyword) = priority.and_then(|priority| PRIORITIES.get(priority)) {
            labels.insert("__journal_priority_keyword".into(), (*keyword).to_owned());
        }
        if !self.relabeling.apply(&mut labels) {
            return vec![];
        }
        labels.into_iter().filter(|(name, value)| !name.starts_with("__") && !value.is_empty()).collect()
    }
}

/// Lists the journal files in `dir` and in its per-machine subdirectories.
fn list_journal_files(dir: &Path) -> Vec<PathBuf> {
    let entries = |dir: &Path| {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).collect::<Vec<_>>()
    };
    let (subdirs, files): (Vec<_>, Vec<_>) = entries(dir).into_iter().partition(|path| path.is_dir());
    let mut files: Vec<_> = files.into_iter().chain(subdirs.iter().flat_map(|dir| entries(dir))).collect();
    files.retain(|path| {
        path.extension().is_some_and(|extension| extension == "journal" || extension == "journal~")
    });
    files.sort();
    files
}

/// Formats an entry's cursor in systemd's format.
fn format_cursor(seqnum_id: &Id128, entry: &EntryHeader) -> String {
    let hex = |id: &Id128| {
        id.iter().fold(String::new(), |mut text, byte| {
            // Writing to a `String` cannot fail.
            let _ = write!(text, "{byte:02x}");
            text
        })
    };
    let EntryHeader { seqnum, realtime, monotonic, boot_id, xor_hash, .. } = entry;
    let seqnum_id = hex(seqnum_id);
    let boot_id = hex(boot_id);
    format!("s={seqnum_id};i={seqnum:x};b={boot_id};m={monotonic:x};t={realtime:x};x={xor_hash:x}")
}

impl Cursor {
    fn parse(text: &str) -> Option<Self> {
        let parts: HashMap<&str, &str> = text.split(';').filter_map(|part| part.split_once('=')).collect();
        let parse_hex = |name: &str| u64::from_str_radix(parts.get(name)?, 16).ok();
        let seqnum_id = u128::from_str_radix(parts.get("s")?, 16).ok()?;
        Some(Self { seqnum_id: seqnum_id.to_be_bytes(), seqnum: parse_hex("i")?, realtime: parse_hex("t")? })
    }

    /// Returns `true` if the cursor precedes the entry. Sequence numbers compare only within a `seqnum_id`.
    fn is_before(&self, seqnum_id: Id128, seqnum: u64, realtime: u64) -> bool {
        if seqnum_id == self.seqnum_id { seqnum > self.seqnum } else { realtime > self.realtime }
    }
}

#[cfg(test)]
mod tests;
