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
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use skald_model::Timestamp;
use skald_relabel::{Relabeling, TargetLabels};
use skald_runtime::{CancellationToken, Clock as _, SystemClock, blocking};
use skald_scraper::{AckPosition, Checkpoint, FileId, IncomingLine, LineBatch, Outbox, Positions};

use super::SourceContext;
use crate::config::Journal;
use crate::metrics::Metrics;
use file::{EntryHeader, Header, Id128, JournalFile};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Interval for checking at shutdown whether the last entries were delivered.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum wait for that delivery.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

const MAX_ENTRIES_PER_POLL: usize = 1000;

const NANOS_PER_MICRO: u32 = 1000;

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
    /// Files and directories that failed to open on the last attempt. Tracked to avoid repeated warnings.
    unreadable_paths: HashSet<PathBuf>,
    /// The cursor saved by the previous run.
    start_cursor: Cursor,
    /// Entries older than this timestamp, in microseconds, are skipped (`max_age`).
    min_realtime: u64,
    /// The unacknowledged entries, oldest first.
    in_flight: VecDeque<InFlightEntry>,
    last_batch_id: u64,
    /// All batches with an ID below its position are acknowledged.
    checkpoint: Arc<Checkpoint>,
}

struct InFlightEntry {
    batch_id: u64,
    cursor: String,
}

/// An unread entry, and the index of its file.
struct NextEntry {
    file_index: usize,
    entry: EntryHeader,
}

/// The position of an entry in the journal.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Cursor {
    seqnum_id: Id128,
    seqnum: u64,
    realtime: u64,
}

impl JournalSource {
    pub(crate) fn new(job: &str, config: Journal, context: SourceContext) -> Self {
        let SourceContext { relabeling, positions, metrics, .. } = context;
        let cursor_key = format!("cursor-{job}");
        let min_realtime =
            SystemClock.now() / i64::from(NANOS_PER_MICRO) - config.max_age.0.as_micros() as i64;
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
            // File I/O blocks, so the source moves to the blocking pool and back for each poll.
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
        while let Some(entry) =
            self.in_flight.pop_front_if(|entry| entry.batch_id < self.checkpoint.position())
        {
            last = Some(entry.cursor);
        }
        if let Some(cursor) = last {
            self.positions.set_cursor(&self.cursor_key, &cursor);
        }
    }

    /// Returns the next entries in write order, one batch per entry.
    fn poll(&mut self) -> Vec<LineBatch> {
        self.refresh_files();

        // journald may append while the headers are being read, so one pass could see an entry in one file
        // but miss an earlier entry in another. To preserve order, take the highest sequence number from a
        // first pass, reread the headers, and accept only entries up to that number.
        let max_seqnums = self.max_seqnums();
        let headers: Vec<_> = self.files.iter().map(|file| file.header().ok()).collect();

        let mut batches = vec![];
        for _ in 0..MAX_ENTRIES_PER_POLL {
            let Some(NextEntry { file_index, entry }) = self.oldest_entry(&headers, &max_seqnums) else {
                break;
            };
            self.files[file_index].advance();

            let seqnum_id = self.files[file_index].seqnum_id;
            if self.is_skipped(seqnum_id, entry.seqnum, entry.realtime) {
                continue;
            }
            match self.files[file_index].read_fields(&entry) {
                Ok(fields) => batches.extend(self.build_batch(&seqnum_id, &entry, &fields)),
                Err(error) => tracing::warn!(%error, "failed to read journal entry"),
            }
        }
        batches
    }

    /// Returns the highest sequence number of each series.
    fn max_seqnums(&self) -> HashMap<Id128, u64> {
        let mut max_seqnums = HashMap::new();
        for file in &self.files {
            let tail_seqnum = file.header().map_or(0, |header| header.tail_seqnum);
            let max_seqnum = max_seqnums.entry(file.seqnum_id).or_default();
            *max_seqnum = tail_seqnum.max(*max_seqnum);
        }
        max_seqnums
    }

    /// Returns the oldest unread entry of all files, up to `max_seqnums`.
    /// `headers` has one element per file, which is `None` if that file's header could not be read.
    fn oldest_entry(
        &mut self,
        headers: &[Option<Header>],
        max_seqnums: &HashMap<Id128, u64>,
    ) -> Option<NextEntry> {
        let files = self.files.iter_mut().zip(headers).enumerate();
        let next_entries = files.filter_map(|(file_index, (file, header))| {
            let entry = peek_unless_corrupt(file, header.as_ref()?)?;
            (entry.seqnum <= max_seqnums[&file.seqnum_id]).then_some(NextEntry { file_index, entry })
        });
        next_entries.min_by_key(|next| (next.entry.realtime, next.entry.seqnum))
    }

    /// Opens new files and closes finished ones.
    fn refresh_files(&mut self) {
        self.files.retain(|file| {
            let is_finished = file.is_finished();
            if is_finished && file.is_archived() {
                self.finished_paths.retain(|path| path.exists());
                self.finished_paths.insert(file.path.clone());
            }
            !is_finished
        });

        for path in self.list_journal_files() {
            let id = fs::metadata(&path).ok().map(|metadata| FileId::from_metadata(&metadata));
            if let Some(open_file) = self.files.iter_mut().find(|file| Some(file.id) == id) {
                open_file.path = path;
            } else if !self.finished_paths.contains(&path) {
                self.open_file(path);
            }
        }
    }

    /// Lists the journal files in the journal directories and in their per-machine subdirectories.
    fn list_journal_files(&mut self) -> Vec<PathBuf> {
        let mut files = vec![];
        for dir in self.directories() {
            for path in self.list_dir(&dir) {
                // A link may lead to a directory that the collector cannot reach, which deserves the warning.
                if path.is_dir() || (path.is_symlink() && !path.exists()) {
                    files.extend(self.list_dir(&path));
                } else {
                    files.push(path);
                }
            }
        }

        files.retain(|path| {
            path.extension().is_some_and(|extension| extension == "journal" || extension == "journal~")
        });
        files.sort();
        files
    }

    fn directories(&self) -> Vec<PathBuf> {
        if !self.config.path.is_empty() {
            return vec![PathBuf::from(&self.config.path)];
        }

        // Most machines have only one of the default directories. If both are missing, that deserves the warning.
        let mut dirs = DEFAULT_DIRS.map(PathBuf::from).to_vec();
        if dirs.iter().any(|dir| dir.exists()) {
            dirs.retain(|dir| dir.exists());
        }
        dirs
    }

    /// Returns the entries of `dir`, or none and a warning if it cannot be read.
    fn list_dir(&mut self, dir: &Path) -> Vec<PathBuf> {
        match fs::read_dir(dir) {
            Ok(entries) => {
                self.unreadable_paths.remove(dir);
                entries.flatten().map(|entry| entry.path()).collect()
            }
            Err(error) => {
                if self.unreadable_paths.insert(dir.to_owned()) {
                    tracing::warn!(
                        path = %dir.display(),
                        %error,
                        "failed to read journal directory, so its entries are not collected; check `journal.path`, and that the collector is in the group systemd-journal"
                    );
                }
                vec![]
            }
        }
    }

    fn open_file(&mut self, path: PathBuf) {
        let file = match JournalFile::open(&path) {
            Ok(file) => file,
            // journald may have just created the file and not yet written its header.
            Err(error) => {
                if self.unreadable_paths.insert(path.clone()) {
                    tracing::warn!(path = %path.display(), %error, "failed to open journal file");
                }
                return;
            }
        };
        self.unreadable_paths.remove(&path);

        if file.is_archived()
            && let Ok(header) = file.header()
            && self.is_skipped(file.seqnum_id, header.tail_seqnum, header.tail_realtime)
        {
            self.finished_paths.insert(path);
        } else {
            self.files.push(file);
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
        let fields = parse_fields(fields);
        if !is_match(&self.config.matches, &fields) {
            return None;
        }

        let labels = self.labels(&fields);
        let text = if labels.is_empty() {
            None
        } else if self.config.json {
            serde_json::to_string(&fields).ok()
        } else {
            fields.get("MESSAGE").cloned()
        };
        let Some(text) = text else {
            self.metrics.sources.journal_errors.inc();
            return None;
        };

        self.metrics.sources.journal_lines.inc();
        self.last_batch_id += 1;
        self.in_flight.push_back(InFlightEntry {
            batch_id: self.last_batch_id,
            cursor: format_cursor(seqnum_id, entry),
        });

        let timestamp = Timestamp::try_from(entry.realtime.saturating_mul(NANOS_PER_MICRO.into())).ok();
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

/// Returns the next entry of a file. A read error marks the file as corrupt.
fn peek_unless_corrupt(file: &mut JournalFile, header: &Header) -> Option<EntryHeader> {
    if file.is_corrupt {
        return None;
    }
    file.peek(header).unwrap_or_else(|error| {
        let path = file.path.display();
        tracing::warn!(%path, %error, "failed to read journal file, skipping its remaining entries");
        file.is_corrupt = true;
        None
    })
}

/// Returns `true` if each field that `matches` names has one of the values given for it, as in `journalctl`.
fn is_match(matches: &str, fields: &BTreeMap<String, String>) -> bool {
    let pairs = matches.split_whitespace().filter_map(|pair| pair.split_once('='));
    pairs.clone().all(|(name, _)| {
        fields.get(name).is_some_and(|value| pairs.clone().any(|pair| pair == (name, value.as_str())))
    })
}

/// Splits `NAME=value` fields. If a name is repeated, its last value wins.
fn parse_fields(fields: &[Arc<[u8]>]) -> BTreeMap<String, String> {
    let mut parsed = BTreeMap::new();
    for field in fields {
        if let Some((name, value)) = String::from_utf8_lossy(field).split_once('=') {
            parsed.insert(name.to_owned(), value.to_owned());
        }
    }
    parsed
}

/// Formats an entry's cursor in systemd's format.
fn format_cursor(seqnum_id: &Id128, entry: &EntryHeader) -> String {
    let EntryHeader { seqnum, realtime, monotonic, boot_id, xor_hash, .. } = entry;
    let seqnum_id = u128::from_be_bytes(*seqnum_id);
    let boot_id = u128::from_be_bytes(*boot_id);
    format!("s={seqnum_id:032x};i={seqnum:x};b={boot_id:032x};m={monotonic:x};t={realtime:x};x={xor_hash:x}")
}

impl Cursor {
    fn parse(text: &str) -> Option<Self> {
        let parts: HashMap<&str, &str> = text.split(';').filter_map(|part| part.split_once('=')).collect();
        Some(Self {
            seqnum_id: u128::from_str_radix(parts.get("s")?, 16).ok()?.to_be_bytes(),
            seqnum: u64::from_str_radix(parts.get("i")?, 16).ok()?,
            realtime: u64::from_str_radix(parts.get("t")?, 16).ok()?,
        })
    }

    /// Returns `true` if the cursor precedes the entry. Sequence numbers compare only within a `seqnum_id`.
    fn is_before(&self, seqnum_id: Id128, seqnum: u64, realtime: u64) -> bool {
        if seqnum_id == self.seqnum_id { seqnum > self.seqnum } else { realtime > self.realtime }
    }
}

#[cfg(test)]
mod tests;
