//! Batching: groups entries by stream and encodes them in the wire format as they arrive.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use prometheus::IntCounterVec;
use rustc_hash::FxHashMap;
use skald_formats::lines::{self, MAX_LINE_BYTES};
use skald_formats::{state_report, utf8};
use skald_model::Timestamp;
use skald_model::labels::format_borrowed_pairs;
use skald_model::time::TimestampExt as _;
use skald_sender::{Compressor, EncodedEntries, Push};
use smallvec::SmallVec;

use super::timestamps::{StreamTimestamps, Timestamps};
use crate::metrics::BatchMetrics;
use crate::pipeline::{Context, Entry, NameId, NameInterner, TENANT_LABEL, TimeSource};

/// Structured metadata of a source that is sent as `detected_level`, unless relabeling or the pipeline sets a
/// level.
pub const FALLBACK_LEVEL: &str = "__level";

const LEVEL_NAMES: [&[u8]; 3] = [b"detected_level", b"level", b"severity"];

/// The stream cache may always hold this many streams.
const MIN_CACHED_STREAMS: usize = 1_000;

/// A larger cache is cleared if it holds more than this many streams for each one in the sealed batch.
const CACHED_PER_ACTIVE_STREAM: usize = 8;

/// The labels of a batch may take this many times `max_bytes`, and at least [`MIN_LABEL_LIMIT_BYTES`].
const LABEL_LIMIT_FACTOR: u64 = 4;
const MIN_LABEL_LIMIT_BYTES: u64 = 1 << 20;

/// Maximum buffer capacity that a stream retains between batches.
const MAX_RETAINED_STREAM_BYTES: usize = 64 << 10;

/// The names and values of an entry's structured metadata.
type Metadata<'a> = SmallVec<(&'a [u8], &'a [u8]), 8>;

/// The labels and the tenant that a client adds to entries.
#[derive(Clone, Debug, Default)]
pub struct ClientLabels {
    /// The client's `host` label in metrics.
    pub host: String,
    /// The tenant of entries that do not name one.
    pub tenant: String,
    /// External labels. An entry's own label of the same name takes precedence.
    pub external: BTreeMap<String, String>,
}

/// Batch limits, and the clients that batches are encoded for.
#[derive(Clone, Debug, Default)]
pub struct BatchConfig {
    /// Each client gets its own encoding of every batch.
    pub clients: Vec<ClientLabels>,
    /// Size of lines and metadata at which a batch is sealed.
    pub max_bytes: u64,
    /// Age at which a batch is sealed.
    pub max_wait: Duration,
    /// Maximum number of streams; 0 means unlimited.
    pub max_streams: usize,
    /// Maximum line length; 0 means unlimited.
    pub max_line_bytes: usize,
    /// Whether longer lines are truncated. Otherwise they are dropped.
    pub truncate_lines: bool,
    /// Whether labels that start with `__` are sent.
    pub keep_internal_labels: bool,
}

/// The open batch of a job.
pub(super) struct Batch {
    config: Arc<BatchConfig>,
    names: NameInterner,
    /// The label that marks state reports.
    report_label: NameId,
    /// Caches the names of structured metadata, because resolving one takes a lock.
    metadata_names: FxHashMap<NameId, Arc<str>>,
    metrics: BatchMetrics,
    streams: Vec<Stream>,
    /// Stream indexes by label key, a cheap byte encoding of an entry's labels that
    /// [`Entry::write_label_key`] produces. The value is `None` if the stream limit rejected the stream.
    /// Equal labels can have different keys, so a miss here falls back to `by_labels`.
    by_key: FxHashMap<Box<[u8]>, Option<usize>>,
    by_labels: HashMap<Vec<(String, String)>, usize>,
    /// Fast path: the stream of the previous entry, which the next entry usually shares.
    last_stream: Option<usize>,
    /// The label key of `last_stream`.
    last_key: Vec<u8>,
    /// Scratch buffer for the current entry's label key.
    key: Vec<u8>,
    /// Indexes of the streams that have entries in this batch.
    active_streams: Vec<usize>,
    bytes: u64,
    /// Size of the formatted labels of the active streams.
    label_bytes: u64,
    opened_at: Option<Timestamp>,
    has_generated_timestamps: bool,
    compressor: Compressor,
}

pub(super) struct SealedBatch {
    /// The pushes of each client.
    pub(super) pushes: Vec<Vec<Push>>,
    pub(super) has_generated_timestamps: bool,
}

struct Stream {
    /// One element per client.
    client_labels: Vec<SentLabels>,
    entries: EncodedEntries,
    entry_count: u64,
    bytes: u64,
    timestamps: StreamTimestamps,
    /// Whether a label has one of [`LEVEL_NAMES`].
    has_level: bool,
}

/// How one client identifies a stream to its server.
struct SentLabels {
    tenant: Arc<str>,
    /// The labels, in the form `{a="b"}`.
    formatted: String,
}

impl Batch {
    pub(super) fn new(config: Arc<BatchConfig>, names: NameInterner, metrics: BatchMetrics) -> Self {
        Self {
            config,
            report_label: names.intern(state_report::LABEL),
            names,
            metadata_names: FxHashMap::default(),
            metrics,
            streams: vec![],
            by_key: FxHashMap::default(),
            by_labels: HashMap::new(),
            last_stream: None,
            last_key: vec![],
            key: vec![],
            active_streams: vec![],
            bytes: 0,
            label_bytes: 0,
            opened_at: None,
            has_generated_timestamps: false,
            compressor: Compressor::default(),
        }
    }

    /// Starts the `max_wait` timer unless it is running.
    ///
    /// The caller also does this for lines that the pipeline drops. The saved read position only moves past
    /// a line after a batch has been sealed, so even an empty batch needs a deadline.
    pub(super) fn start_timer(&mut self, now: Timestamp) {
        self.opened_at.get_or_insert(now);
    }

    /// Returns the time at which the batch must be sealed.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.opened_at.map(|opened_at| opened_at.plus(self.config.max_wait))
    }

    /// Returns `true` if the batch has reached its size limit. Labels have a looser limit of their own, which
    /// bounds a batch of many streams with short lines.
    pub(super) fn is_full(&self) -> bool {
        let max_label_bytes =
            self.config.max_bytes.saturating_mul(LABEL_LIMIT_FACTOR).max(MIN_LABEL_LIMIT_BYTES);
        self.bytes >= self.config.max_bytes || self.label_bytes >= max_label_bytes
    }

    /// Adds an entry, enforcing the line length and stream limits. `timestamps` is the state of its file.
    pub(super) fn add(&mut self, entry: &Entry<'_>, timestamps: &mut Timestamps, ctx: &Context<'_>) {
        self.start_timer(ctx.now);
        let Some(line) = self.limit_line_length(entry) else { return };
        let Some(index) = self.stream_index(entry) else {
            self.count_dropped("stream_limited", line.len());
            return;
        };

        let stream = &mut self.streams[index];
        if stream.entry_count == 0 {
            self.active_streams.push(index);
            self.label_bytes +=
                stream.client_labels.iter().map(|labels| labels.formatted.len() as u64).sum::<u64>();
        }

        for (name, _) in entry.metadata() {
            self.metadata_names.entry(name).or_insert_with(|| self.names.resolve(name));
        }
        let mut metadata = Metadata::new();
        for (name, value) in entry.metadata() {
            let name = self.metadata_names[&name].as_bytes();
            // If a name is repeated, its first value wins.
            if !metadata.iter().any(|(other, _)| *other == name) {
                metadata.push((name, value));
            }
        }
        resolve_fallback_level(&mut metadata, stream.has_level);

        let metadata_bytes: usize = metadata.iter().map(|(name, value)| name.len() + value.len()).sum();
        let mut add = |text: &[u8], piece: Option<u32>| {
            let timestamp = timestamps.assign(entry, text, piece, &mut stream.timestamps);
            stream.entries.add(timestamp, text, &metadata);
            stream.entry_count += 1;
            stream.bytes += (text.len() + metadata_bytes) as u64;
            self.bytes += (text.len() + metadata_bytes) as u64;
        };

        // A line that the server would reject as too long is sent in pieces. If `max_line_size` is above the
        // default limit, the server is assumed to accept lines of that size.
        let max_piece = self.config.max_line_bytes.max(MAX_LINE_BYTES);
        match oversized_text(line, max_piece) {
            None => add(line, None),
            Some(text) => {
                ctx.metrics.split.inc();
                for (text, piece) in lines::split(text.as_bytes(), max_piece).zip(0..) {
                    add(text, Some(piece));
                }
            }
        }
        self.has_generated_timestamps |= entry.time.source == TimeSource::Generated;
    }

    /// Applies `max_line_size`. Returns `None` if the line is dropped.
    #[inline]
    fn limit_line_length<'l>(&self, entry: &'l Entry<'_>) -> Option<&'l [u8]> {
        let line = entry.line();
        let max_bytes = self.config.max_line_bytes;
        if max_bytes == 0 || line.len() <= max_bytes || self.is_exempt(entry) {
            return Some(line);
        }
        if !self.config.truncate_lines {
            self.count_dropped("line_too_long", line.len());
            return None;
        }

        let BatchMetrics { mutated_entries, mutated_bytes, .. } = &self.metrics;
        self.count(mutated_entries, mutated_bytes, "line_too_long", line.len() - max_bytes);
        Some(&line[..max_bytes])
    }

    /// The limits on lines and streams spare state reports, on which the status of a run rests.
    fn is_exempt(&self, entry: &Entry<'_>) -> bool {
        entry.label(self.report_label) == Some(state_report::LABEL_VALUE.as_bytes())
    }

    fn count_dropped(&self, reason: &str, size: usize) {
        self.count(&self.metrics.dropped_entries, &self.metrics.dropped_bytes, reason, size);
    }

    fn count(&self, entries: &IntCounterVec, bytes: &IntCounterVec, reason: &str, size: usize) {
        for client in &self.config.clients {
            let labels = [client.host.as_str(), reason, client.tenant.as_str()];
            entries.with_label_values(&labels).inc();
            bytes.with_label_values(&labels).inc_by(size as u64);
        }
    }

    /// Returns the index of the entry's stream, or `None` if a new stream would exceed `max_streams`.
    fn stream_index(&mut self, entry: &Entry<'_>) -> Option<usize> {
        entry.write_label_key(&mut self.key);
        if self.last_stream.is_some() && self.key == self.last_key {
            return self.last_stream;
        }

        let index = match self.by_key.get(self.key.as_slice()) {
            Some(index) => *index,
            None => {
                let index = self.find_or_create_stream(entry);
                self.by_key.insert(self.key.as_slice().into(), index);
                index
            }
        };
        std::mem::swap(&mut self.key, &mut self.last_key);
        self.last_stream = index;
        index
    }

    fn find_or_create_stream(&mut self, entry: &Entry<'_>) -> Option<usize> {
        let mut labels: Vec<_> = entry
            .labels()
            .map(|(name, value)| {
                (self.names.resolve(name).to_string(), String::from_utf8_lossy(value).into_owned())
            })
            .collect();
        labels.sort();

        if let Some(index) = self.by_labels.get(&labels) {
            return Some(*index);
        }
        if self.config.max_streams > 0
            && self.by_labels.len() >= self.config.max_streams
            && !self.is_exempt(entry)
        {
            return None;
        }

        let BatchConfig { clients, keep_internal_labels, .. } = &*self.config;
        let client_labels =
            clients.iter().map(|client| format_for_client(client, &labels, *keep_internal_labels)).collect();
        let index = self.streams.len();
        self.streams.push(Stream {
            client_labels,
            entries: EncodedEntries::default(),
            entry_count: 0,
            bytes: 0,
            timestamps: StreamTimestamps::new(&labels),
            has_level: labels.iter().any(|(name, _)| LEVEL_NAMES.contains(&name.as_bytes())),
        });
        self.by_labels.insert(labels, index);
        Some(index)
    }

    /// Seals and resets the batch.
    pub(super) fn seal(&mut self) -> SealedBatch {
        let clients = 0..self.config.clients.len();
        let pushes = clients.map(|client| self.encode_pushes(client)).collect();

        let max_cached = MIN_CACHED_STREAMS.max(CACHED_PER_ACTIVE_STREAM * self.active_streams.len());
        for index in self.active_streams.drain(..) {
            let stream = &mut self.streams[index];
            stream.entries.clear(MAX_RETAINED_STREAM_BYTES);
            stream.entry_count = 0;
            stream.bytes = 0;
        }

        if self.by_key.len() > max_cached {
            // This batch used few of the cached streams. Start over, so that the map stays small and fast.
            self.by_key = FxHashMap::default();
            self.last_stream = None;
            // `max_streams` counts every stream ever seen, so streams can be evicted only if it is disabled.
            if self.config.max_streams == 0 {
                self.by_labels = HashMap::new();
                self.streams = vec![];
            }
        }

        self.bytes = 0;
        self.label_bytes = 0;
        self.opened_at = None;
        SealedBatch { pushes, has_generated_timestamps: std::mem::take(&mut self.has_generated_timestamps) }
    }

    /// Encodes one push per tenant for a client.
    fn encode_pushes(&mut self, client: usize) -> Vec<Push> {
        let Self { streams, active_streams, compressor, .. } = self;
        let mut tenants: BTreeMap<&str, Vec<&Stream>> = BTreeMap::new();
        for index in active_streams.iter() {
            let stream = &streams[*index];
            tenants.entry(&stream.client_labels[client].tenant).or_default().push(stream);
        }

        let mut pushes = vec![];
        for (tenant, streams) in tenants {
            let encoded_streams: Vec<_> = streams
                .iter()
                .map(|stream| (stream.client_labels[client].formatted.as_str(), &stream.entries))
                .collect();
            let entries = streams.iter().map(|stream| stream.entry_count).sum();
            let bytes = streams.iter().map(|stream| stream.bytes).sum();
            match compressor.encode(entries, &encoded_streams) {
                Ok(batch) => pushes.push(Push { tenant: tenant.to_owned(), batch, bytes }),
                Err(error) => {
                    tracing::error!(%error, entries, "failed to encode batch, dropping its entries");
                }
            }
        }
        pushes
    }
}

/// Renames [`FALLBACK_LEVEL`] to `detected_level`, or removes it if the entry has a level already.
fn resolve_fallback_level(metadata: &mut Metadata<'_>, has_level_label: bool) {
    let Some(index) = metadata.iter().position(|(name, _)| *name == FALLBACK_LEVEL.as_bytes()) else {
        return;
    };
    if has_level_label || metadata.iter().any(|(name, _)| LEVEL_NAMES.contains(name)) {
        metadata.remove(index);
    } else {
        metadata[index].0 = b"detected_level";
    }
}

/// Returns the text that the server would store for `line`, if that exceeds `max_bytes`. The server replaces
/// each invalid byte with the three bytes of U+FFFD.
fn oversized_text(line: &[u8], max_bytes: usize) -> Option<Cow<'_, str>> {
    if line.len() <= max_bytes / char::REPLACEMENT_CHARACTER.len_utf8() {
        return None;
    }
    let text = utf8::repair(line);
    (text.len() > max_bytes).then_some(text)
}

/// Returns the tenant and the formatted labels that `client` sends for a stream.
fn format_for_client(client: &ClientLabels, labels: &[(String, String)], keep_internal: bool) -> SentLabels {
    let mut merged: BTreeMap<&str, &str> =
        client.external.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    merged.extend(labels.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    let tenant = merged.remove(TENANT_LABEL).unwrap_or(&client.tenant).into();

    let sent = merged.into_iter().filter(|(name, _)| keep_internal || !name.starts_with("__"));
    SentLabels { tenant, formatted: format_borrowed_pairs(sent) }
}
