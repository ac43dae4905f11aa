//! Validates streams and entries against the tenant's limits. Error messages match Loki's.
//!
//! The lines of a push share one buffer, its *body*, and each [`EntryRef`] holds offsets into it. Rejecting an
//! entry only removes its reference.

use std::ops::Range;
use std::sync::Arc;

use skald_formats::detected_level::add_detected_levels;
use skald_formats::state_report::{StateReport, is_report_stream};
use skald_ingestion_rules::Applied;
use skald_model::batch::Entries;
use skald_model::limits::{PushDecoding, RuleAction};
use skald_model::time::TimestampExt as _;
use skald_model::{
    Batch, BatchStream, EntryRef, LabelsRef, Limits, Push, Result, TenantId, Timestamp, rfc3339,
};
use skald_records::level::{DETECTED_LEVEL, Level};
use skald_rpc::DiscardReason;

use crate::prepared_limits::PreparedLimits;
use crate::rejections::RejectionsBuilder;
use crate::streams::{Stream, StreamCache};

/// A push after validation.
pub(crate) struct ValidatedPush {
    /// The accepted entries.
    pub(crate) batch: Batch,
    pub(crate) rejections: RejectionsBuilder,
    /// Size of accepted lines and structured metadata, excluding `detected_level`. Rate limits apply to it.
    pub(crate) bytes: u64,
    pub(crate) truncated_lines: u64,
    /// Total bytes removed from truncated lines.
    pub(crate) truncated_bytes: u64,
    /// What the ingestion rules have done to the valid entries.
    pub(crate) applied: Applied,
}

impl ValidatedPush {
    /// Returns the number of accepted entries.
    pub(crate) fn lines(&self) -> u64 {
        self.batch.entries.refs.len() as u64
    }
}

/// Resolves the streams of a push, filters out the entries that violate the limits, and applies the ingestion rules.
///
/// # Errors
///
/// With `loki_strict`, unparsable labels fail the whole push. Any other violation rejects only the affected
/// stream or entry.
pub(crate) fn validate(
    push: Push,
    cache: &StreamCache,
    tenant: &TenantId,
    prepared: &Arc<PreparedLimits>,
    now: Timestamp,
) -> Result<ValidatedPush> {
    let Push { streams, entries, .. } = push;
    let limits = &*prepared.limits;
    let mut validator = Validator::new(entries, streams.len(), limits, now);

    for pushed in streams {
        let range = pushed.entries.start as usize..pushed.entries.end as usize;
        let stream = match cache.resolve(tenant, &pushed.labels, prepared) {
            Ok(stream) => stream,
            Err(error) if limits.behavior.decoding == PushDecoding::Strict => return Err(error),
            Err(error) => {
                validator.reject_stream(range, DiscardReason::InvalidLabels, || error.message);
                continue;
            }
        };

        if !range.is_empty()
            && let Some(until) = prepared.policy_blocked_until(stream.policy.as_deref(), now)
        {
            let reason = DiscardReason::BlockedIngestionPolicy;
            validator.reject_stream(range, reason, || blocked_message(&stream, tenant, limits, until));
        } else if let Some(reason) = stream.discard_reason {
            validator.reject_stream(range, reason, || stream.rejection_message(reason, tenant, prepared));
        } else {
            validator.add_stream(stream, range);
        }
    }

    validator.finish(prepared)
}

/// Filters the entries of one push in place.
struct Validator<'a> {
    limits: &'a Limits,
    window: TimeWindow,
    /// The buffers of the push, without `refs`.
    entries: Entries,
    /// Compacted in place: `refs[..kept]` are the accepted entries. The streams are visited in the order of their
    /// entries, so an accepted entry never overwrites one that has yet to be checked.
    refs: Vec<EntryRef>,
    kept: usize,
    kept_bytes: u64,
    streams: Vec<BatchStream>,
    /// The level in the labels of each of `streams`.
    levels: Vec<Option<Level>>,
    rejections: RejectionsBuilder,
}

impl<'a> Validator<'a> {
    fn new(mut entries: Entries, stream_count: usize, limits: &'a Limits, now: Timestamp) -> Self {
        Self {
            limits,
            window: TimeWindow::new(limits, now),
            refs: std::mem::take(&mut entries.refs),
            entries,
            kept: 0,
            kept_bytes: 0,
            streams: Vec::with_capacity(stream_count),
            levels: Vec::new(),
            rejections: RejectionsBuilder::default(),
        }
    }

    /// Rejects all entries in `range`, with one message.
    fn reject_stream(
        &mut self,
        range: Range<usize>,
        reason: DiscardReason,
        message: impl FnOnce() -> String,
    ) {
        for index in range {
            self.rejections.record(index, reason, entry_bytes(&self.refs[index]));
        }
        self.rejections.add_message(message);
    }

    /// Keeps the valid entries in `range`, and `stream` if there are any.
    #[inline]
    fn add_stream(&mut self, stream: Stream, range: Range<usize>) {
        let first = self.kept;
        for index in range {
            if stream.has_reports && self.reject_invalid_report(&stream, index) {
                continue;
            }

            let mut entry = self.refs[index];
            match check_entry(&mut entry, &stream, &self.entries, &self.window, self.limits) {
                Ok(()) => {
                    self.refs[self.kept] = entry;
                    self.kept += 1;
                    self.kept_bytes += entry_bytes(&entry);
                }
                Err(reason) => {
                    self.rejections.record(index, reason, entry_bytes(&entry));
                    let metadata = self.entries.metadata(&entry);
                    self.rejections.add_message(|| {
                        rejection_message(reason, &stream, &entry, metadata, &self.window, self.limits)
                    });
                }
            }
        }
        if self.kept == first {
            return;
        }

        if self.limits.increment_duplicate_timestamp {
            increment_duplicate_timestamps(&mut self.refs[first..self.kept], &self.entries);
        }

        let entries = first as u32..self.kept as u32;
        self.streams.push(BatchStream { id: stream.id, labels: stream.labels, entries });
        self.levels.push(stream.level);
    }

    /// Returns `true` if it has rejected the entry at `index`.
    #[cold]
    fn reject_invalid_report(&mut self, stream: &Stream, index: usize) -> bool {
        let Err(error) = StateReport::parse(self.entries.line(&self.refs[index])) else { return false };
        self.reject_stream(index..index + 1, DiscardReason::InvalidStateReport, || {
            format!("entry for stream '{}' is not a valid state report: {error}", stream.labels)
        });
        true
    }

    fn finish(mut self, prepared: &PreparedLimits) -> Result<ValidatedPush> {
        self.refs.truncate(self.kept);
        self.entries.refs = self.refs;
        let mut batch = Batch { streams: self.streams, entries: self.entries };

        if let Some(detector) = &prepared.level_detector {
            add_detected_levels(&mut batch, &self.levels, detector);
        }

        // Rules can select by `detected_level`, and must see whole lines: a cut could leave half a secret.
        let rules = prepared.rules()?;
        let applied = rules.apply(&mut batch)?;
        let discarding =
            rules.rules().iter().zip(&applied.counts).filter(|(rule, _)| rule.action != RuleAction::Mask);
        let dropped_bytes: u64 = discarding.map(|(_, count)| count.bytes).sum();
        let truncated = truncate_lines(&mut batch, self.limits);

        Ok(ValidatedPush {
            batch,
            rejections: self.rejections,
            bytes: self.kept_bytes.saturating_sub(dropped_bytes + truncated.removed_bytes),
            truncated_lines: truncated.lines,
            truncated_bytes: truncated.removed_bytes,
            applied,
        })
    }
}

/// Returns the error message for a stream whose policy is blocked.
fn blocked_message(stream: &Stream, tenant: &TenantId, limits: &Limits, until: Timestamp) -> String {
    format!(
        "ingestion blocked for user {tenant} (policy: {}) until '{}' with status code '{}'",
        stream.policy.as_deref().unwrap_or_default(),
        rfc3339::format_seconds(until),
        limits.block_ingestion_status_code
    )
}

/// Moves each entry that has the same timestamp as its predecessor, but a different line, to one nanosecond
/// after that predecessor.
fn increment_duplicate_timestamps(refs: &mut [EntryRef], entries: &Entries) {
    // The timestamp of the last entry that was not moved.
    let Some(mut original) = refs.first().map(|entry| entry.timestamp) else { return };

    for i in 1..refs.len() {
        let previous = refs[i - 1];
        let entry = refs[i];
        let same_time = entry.timestamp == original || entry.timestamp == previous.timestamp;
        if same_time && entries.line(&previous) != entries.line(&entry) {
            refs[i].timestamp = previous.timestamp.saturating_add(1);
        } else {
            original = entry.timestamp;
        }
    }
}

/// Lines that were truncated to `max_line_size`.
#[derive(Default)]
struct TruncatedLines {
    lines: u64,
    removed_bytes: u64,
}

/// Cuts oversized lines other than state reports, if the tenant prefers that. A line that gets an identifier is copied to the end of the body.
fn truncate_lines(batch: &mut Batch, limits: &Limits) -> TruncatedLines {
    let mut truncated = TruncatedLines::default();
    if !limits.max_line_size_truncate || limits.max_line_size == 0 {
        return truncated;
    }

    let identifier = limits.max_line_size_truncate_identifier.as_bytes();
    let mut copies = Vec::new();
    let Batch { streams, entries } = batch;
    let logs = streams.iter().filter(|stream| !is_report_stream(&stream.labels));
    for index in logs.flat_map(|stream| stream.entries.clone()) {
        let entry = &mut entries.refs[index as usize];
        if entry.line_len as usize <= limits.max_line_size {
            continue;
        }

        let line = &entries.body[entry.line_start as usize..][..entry.line_len as usize];
        let kept = &line[..floor_char_boundary(line, limits.max_line_size.saturating_sub(identifier.len()))];
        truncated.lines += 1;
        truncated.removed_bytes += (line.len() - kept.len()) as u64;
        entry.line_len = kept.len() as u32;

        let start = entries.body.len() + copies.len();
        if !identifier.is_empty() && start + kept.len() + identifier.len() <= u32::MAX as usize {
            copies.extend_from_slice(kept);
            copies.extend_from_slice(identifier);
            entry.line_start = start as u32;
            entry.line_len += identifier.len() as u32;
        }
    }

    if !copies.is_empty() {
        entries.body = [&entries.body[..], &copies].concat().into();
    }
    truncated
}

/// The inclusive range of accepted timestamps.
struct TimeWindow {
    oldest: Timestamp,
    newest: Timestamp,
}

impl TimeWindow {
    fn new(limits: &Limits, now: Timestamp) -> Self {
        let cutoff = now.minus(limits.reject_old_samples_max_age);
        let oldest = if limits.reject_old_samples { cutoff } else { i64::MIN };
        Self { oldest, newest: now.plus(limits.creation_grace_period) }
    }
}

/// Returns the size of an entry's line and structured metadata.
pub(crate) fn entry_bytes(entry: &EntryRef) -> u64 {
    u64::from(entry.line_len) + u64::from(entry.metadata_len)
}

/// Checks an entry against the limits. An oversized line passes if it is to be truncated. A state report has its own size limit.
fn check_entry(
    entry: &mut EntryRef,
    stream: &Stream,
    entries: &Entries,
    window: &TimeWindow,
    limits: &Limits,
) -> std::result::Result<(), DiscardReason> {
    if entry.timestamp < window.oldest {
        return Err(DiscardReason::GreaterThanMaxSampleAge);
    }
    if entry.timestamp > window.newest {
        return Err(DiscardReason::TooFarInFuture);
    }

    let too_long = limits.max_line_size > 0 && entry.line_len as usize > limits.max_line_size;
    if too_long && !limits.max_line_size_truncate && !stream.has_reports {
        return Err(DiscardReason::LineTooLong);
    }

    // If metadata is not allowed and the entry has only a level, drop the level instead of rejecting the entry.
    // Skald's collector adds a level to syslog messages without the user asking for it.
    if !limits.allow_structured_metadata
        && entries.metadata(entry).iter().all(|(name, _)| name == DETECTED_LEVEL)
    {
        entry.metadata_len = 0;
    }
    if entry.metadata_len > 0 {
        check_metadata(entries.metadata(entry), limits)?;
    }
    Ok(())
}

fn check_metadata(metadata: LabelsRef<'_>, limits: &Limits) -> std::result::Result<(), DiscardReason> {
    if !limits.allow_structured_metadata {
        return Err(DiscardReason::DisallowedStructuredMetadata);
    }

    let size = metadata_size(metadata);
    if size.bytes > limits.max_structured_metadata_size {
        return Err(DiscardReason::StructuredMetadataTooLarge);
    }
    if size.pairs > limits.max_structured_metadata_entries_count {
        return Err(DiscardReason::StructuredMetadataTooMany);
    }
    Ok(())
}

#[derive(Default)]
struct MetadataSize {
    pairs: usize,
    /// The total size of the names and values.
    bytes: usize,
}

fn metadata_size(metadata: LabelsRef<'_>) -> MetadataSize {
    let mut size = MetadataSize::default();
    for (name, value) in metadata.iter_bytes() {
        size.pairs += 1;
        size.bytes += name.len() + value.len();
    }
    size
}

/// Returns the largest length up to `max` that does not split a UTF-8 character.
fn floor_char_boundary(line: &[u8], max: usize) -> usize {
    // Continuation bytes have the form `10xxxxxx`.
    (0..=max).rev().find(|i| line.get(*i).is_none_or(|b| b & 0xc0 != 0x80)).unwrap_or(0)
}

fn rejection_message(
    reason: DiscardReason,
    stream: &Stream,
    entry: &EntryRef,
    metadata: LabelsRef<'_>,
    window: &TimeWindow,
    limits: &Limits,
) -> String {
    let labels = &stream.labels;
    match reason {
        DiscardReason::LineTooLong => format!(
            "max entry size '{}' bytes exceeded for stream '{labels}' while adding an entry with length '{}' bytes",
            limits.max_line_size, entry.line_len
        ),
        DiscardReason::GreaterThanMaxSampleAge => format!(
            "entry for stream '{labels}' has timestamp too old: {}, oldest acceptable timestamp is: {}",
            rfc3339::format_seconds(entry.timestamp),
            rfc3339::format_seconds(window.oldest)
        ),
        DiscardReason::TooFarInFuture => {
            let time = rfc3339::format_seconds(entry.timestamp);
            format!("entry for stream '{labels}' has timestamp too new: {time}")
        }
        DiscardReason::DisallowedStructuredMetadata => format!(
            "stream '{labels}' includes structured metadata, but this feature is disallowed. {}",
            advice("allow_structured_metadata", "enable")
        ),
        DiscardReason::StructuredMetadataTooLarge => format!(
            "stream '{labels}' has structured metadata too large: '{}' bytes, limit: '{}' bytes. {}",
            metadata_size(metadata).bytes,
            limits.max_structured_metadata_size,
            advice("max_structured_metadata_size", "increase")
        ),
        DiscardReason::StructuredMetadataTooMany => format!(
            "stream '{labels}' has too many structured metadata labels: '{}', limit: '{}'. {}",
            metadata_size(metadata).pairs,
            limits.max_structured_metadata_entries_count,
            advice("max_structured_metadata_entries_count", "increase")
        ),
        // The other reasons reject a whole stream or come from ingesters, and have their own messages.
        _ => format!("stream '{labels}' rejected: {}", reason.as_str()),
    }
}

fn advice(setting: &str, verb: &str) -> String {
    format!("Please see `limits_config.{setting}` or contact your Loki administrator to {verb} it")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rejections::RejectionCount;
    use skald_model::limits::{Behavior, PolicySelector};
    use skald_model::{Kind, Labels, PushLabels, PushStream};

    /// Builds a push. Each stream is given as its `app` label and its `(timestamp, line)` entries.
    fn push(streams: &[(&str, &[(i64, &str)])]) -> Push {
        let mut out = Push::default();
        let mut body = Vec::new();
        for (app, entries) in streams {
            let start = out.entries.refs.len() as u32;
            for &(timestamp, line) in *entries {
                let line_start = body.len() as u32;
                let line_len = line.len() as u32;
                let entry = EntryRef { timestamp, line_start, line_len, metadata_start: 0, metadata_len: 0 };
                out.entries.refs.push(entry);
                body.extend_from_slice(line.as_bytes());
            }
            let labels = PushLabels::Set(Labels::from_pairs([("app", *app)]));
            out.streams.push(PushStream { labels, entries: start..out.entries.refs.len() as u32 });
        }
        out.entries = Entries { body: body.into(), ..out.entries };
        out
    }

    fn validate_push(p: Push, limits: impl Into<Arc<Limits>>) -> ValidatedPush {
        let tenant = TenantId::new("t").unwrap();
        let prepared = Arc::new(PreparedLimits::new(limits.into()));
        validate(p, &StreamCache::new(1 << 20), &tenant, &prepared, 0).unwrap()
    }

    fn lines_and_error(p: Push, limits: impl Into<Arc<Limits>>) -> (Vec<String>, Option<String>) {
        let limits = limits.into();
        let v = validate_push(p, limits.clone());
        let lines = v.batch.streams.iter().flat_map(|s| {
            v.batch.stream_entries(s).iter().map(|e| {
                let line = String::from_utf8_lossy(v.batch.entries.line(e));
                format!("{} {line}", s.labels.get("app").unwrap())
            })
        });
        (lines.collect(), v.rejections.to_error(&limits).map(|e| e.message))
    }

    #[test]
    fn keeps_valid_entries_of_mixed_push() {
        let limits = Limits { max_line_size: 4, reject_old_samples: false, ..Limits::default() };
        let p = push(&[
            ("a", &[(1, "ok"), (2, "too long"), (3, "fine")]),
            ("b", &[(1, "loooong")]),
            ("c", &[(5, "x")]),
        ]);
        let (lines, error) = lines_and_error(p, limits);
        assert_eq!(lines, ["a ok", "a fine", "c x"]);
        let error = error.unwrap();
        assert!(error.starts_with("2 errors: max entry size '4' bytes exceeded for stream '{app=\"a\""));
    }

    #[test]
    fn rejects_only_malformed_state_reports() {
        let valid = r#"{"id":"7","state":"failed"}"#;
        let mut p = push(&[("a", &[(0, r#"{"id":"7","state":"broken"}"#), (0, valid)]), ("b", &[(0, "x")])]);
        p.streams[0].labels = PushLabels::Text(r#"{app="a", stream="run_state"}"#.into());

        let (lines, error) = lines_and_error(p, Limits::default());
        assert_eq!(lines, [format!("a {valid}"), "b x".to_owned()]);
        assert!(error.unwrap().contains("is not a valid state report: unknown variant `broken`"));
    }

    #[test]
    fn stores_a_state_report_whole_whatever_the_line_limit() {
        let report = r#"{"id":"7","state":"failed"}"#;
        for max_line_size_truncate in [false, true] {
            let mut p = push(&[("a", &[(0, report)])]);
            p.streams[0].labels = PushLabels::Text(r#"{app="a", stream="run_state"}"#.into());

            let limits = Limits { max_line_size: 4, max_line_size_truncate, ..Limits::default() };
            assert_eq!(lines_and_error(p, limits), (vec![format!("a {report}")], None));
        }
    }

    #[test]
    fn reports_rejected_entries_by_their_index_in_push() {
        let limits = Limits { max_line_size: 4, ..Limits::default() };
        let mut p = push(&[("a", &[(0, "too long"), (0, "ok")]), ("b", &[(0, "x")]), ("c", &[(0, "y")])]);
        p.streams[1].labels = PushLabels::Text("{b=".into());
        let v = validate_push(p.clone(), limits.clone());
        assert_eq!(v.batch.entries.refs.len(), 2);
        let mut from_ingester = skald_rpc::Rejections::default();
        from_ingester.reject(1..2, DiscardReason::StreamLimit);
        let expected = [
            (0, DiscardReason::LineTooLong),
            (2, DiscardReason::InvalidLabels),
            (3, DiscardReason::StreamLimit),
        ];
        assert_eq!(v.rejections.build(from_ingester, &limits).iter().collect::<Vec<_>>(), expected);

        let strict = Arc::new(PreparedLimits::new(Arc::new(Limits { behavior: Behavior::LOKI, ..limits })));
        assert!(validate(p, &StreamCache::new(1 << 20), &TenantId::new("t").unwrap(), &strict, 0).is_err());
    }

    #[test]
    fn truncates_at_char_boundary() {
        let limits = Limits { max_line_size: 4, max_line_size_truncate: true, ..Limits::default() };
        let (lines, error) = lines_and_error(push(&[("a", &[(0, "abcüz")])]), limits);
        assert_eq!(lines, ["a abc"]);
        assert_eq!(error, None);
    }

    #[test]
    fn truncation_identifier_fits_within_limit() {
        let limits = Limits {
            max_line_size: 6,
            max_line_size_truncate: true,
            max_line_size_truncate_identifier: "...".into(),
            ..Limits::default()
        };
        let p = push(&[("a", &[(0, "short"), (1, "too long"), (2, "fine"), (3, "übermässig")])]);
        let v = validate_push(p.clone(), limits.clone());
        // The identifier leaves 3 bytes for the text, so the two long lines, of 8 and 12 bytes, lose 5 and 9.
        assert_eq!((v.truncated_lines, v.truncated_bytes), (2, 5 + 9));
        assert_eq!(lines_and_error(p, limits.clone()).0, ["a short", "a too...", "a fine", "a üb..."]);
        let p = push(&[("a", &[(0, ""), (1, "too long")])]);
        assert_eq!(lines_and_error(p, limits).0, ["a ", "a too..."]);
    }

    #[test]
    fn increments_duplicate_timestamps() {
        let limits = Limits { increment_duplicate_timestamp: true, ..Limits::default() };
        let entries = [(5, "a"), (5, "b"), (5, "c"), (5, "c"), (9, "d"), (9, "e"), (10, "f")];
        let v = validate_push(push(&[("a", &entries)]), limits);
        let timestamps: Vec<_> = v.batch.entries.refs.iter().map(|e| e.timestamp).collect();
        assert_eq!(timestamps, [5, 6, 7, 5, 9, 10, 11]);
    }

    #[test]
    fn rejects_only_streams_of_blocked_policy() {
        let selector = PolicySelector { selector: r#"{app="b"}"#.to_owned(), priority: 0 };
        let limits = Limits {
            policy_stream_mapping: [("p".to_owned(), vec![selector])].into(),
            block_ingestion_policy_until: [("p".to_owned(), 3_600_000_000_000)].into(),
            ..Limits::default()
        };
        let v = validate_push(push(&[("a", &[(0, "x")]), ("b", &[(0, "y"), (0, "z")])]), limits.clone());
        // Two entries are rejected, with two bytes in total.
        assert_eq!(
            v.rejections.counts,
            [RejectionCount { reason: DiscardReason::BlockedIngestionPolicy, entries: 2, bytes: 2 }]
        );
        assert_eq!(v.batch.streams.len(), 1);
        let error = v.rejections.to_error(&limits).unwrap();
        assert_eq!(error.kind, Kind::Blocked(260));
        assert_eq!(
            error.message,
            "ingestion blocked for user t (policy: p) until '1970-01-01T01:00:00Z' with status code '260'"
        );
        let silent = Limits { block_ingestion_status_code: 200, ..limits };
        assert!(v.rejections.build(skald_rpc::Rejections::default(), &silent).to_error().is_none());
    }

    #[test]
    fn adds_detected_level() {
        let v = validate_push(push(&[("a", &[(0, "level=warn x"), (0, "y")])]), Limits::default());
        let levels: Vec<_> =
            v.batch.entries.refs.iter().map(|e| v.batch.entries.metadata(e).to_string()).collect();
        assert_eq!(levels, [r#"{detected_level="warn"}"#, r#"{detected_level="unknown"}"#]);
        assert_eq!(v.bytes, 13, "detected_level should not count toward the rate limit");
        let off = Limits { discover_log_levels: false, ..Limits::default() };
        let v = validate_push(push(&[("a", &[(0, "level=warn x")])]), off);
        assert_eq!(v.batch.entries.refs[0].metadata_len, 0);
    }

    #[test]
    fn rejects_entries_outside_time_window() {
        let future = 2_051_222_400_000_000_000;
        let p = push(&[("a", &[(0, "now"), (future, "new"), (-8 * 86_400_000_000_000, "old")])]);
        let (lines, error) = lines_and_error(p, Limits::default());
        assert_eq!(lines, ["a now"]);
        let error = error.unwrap();
        assert!(error.contains("has timestamp too new: 2035-01-01T00:00:00Z"), "{error}");
        let too_old = "too old: 1969-12-24T00:00:00Z, oldest acceptable timestamp is: 1969-12-25";
        assert!(error.contains(too_old), "{error}");
    }

    #[test]
    fn masks_before_it_truncates() {
        let limits = Limits {
            max_line_size: 20,
            max_line_size_truncate: true,
            mask_credentials: true,
            ..Limits::default()
        };
        let pushed = push(&[("a", &[(0, "redis://ada:hunter2hunter2@cache")])]);
        assert_eq!(lines_and_error(pushed, limits).0, ["a redis://ada:<masked>"]);
    }
}
