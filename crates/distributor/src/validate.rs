//! Validates streams and entries against the tenant's limits. Error messages match Loki's.

use std::ops::Range;
use std::sync::Arc;

use skald_model::batch::Entries;
use skald_model::{
    Batch, BatchStream, EntryRef, LabelsRef, Limits, Push, Result, TenantId, Timestamp, rfc3339,
};
use skald_rpc::DiscardReason;

use crate::prepared_limits::PreparedLimits;
use crate::rejections::RejectionsBuilder;
use crate::streams::{Stream, StreamCache};
use skald_formats::level::{DETECTED_LEVEL, Level, add_detected_levels};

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
}

/// Resolves the streams of a push and filters out the entries that violate the limits.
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
    let Push { streams, mut entries, imported: _ } = push;
    let limits = &*prepared.limits;
    let window = TimeWindow::new(limits, now);
    let mut rejections = RejectionsBuilder::default();
    let mut batch = Batch { streams: Vec::with_capacity(streams.len()), ..Batch::default() };
    let mut levels: Vec<Option<Level>> = Vec::new();
    let mut truncated = TruncatedLines::default();
    let mut refs = std::mem::take(&mut entries.refs);
    // Filter `refs` in place. Stream ranges are ascending, so `kept` never overtakes the read index.
    let mut kept = 0usize;
    let mut bytes = 0;
    for pushed in streams {
        let first = kept;
        let range = pushed.entries.start as usize..pushed.entries.end as usize;
        let stream = match cache.resolve(tenant, &pushed.labels, prepared) {
            Ok(stream) => stream,
            Err(error) if limits.loki_strict => return Err(error),
            Err(error) => {
                range.for_each(|i| rejections.record(i, DiscardReason::InvalidLabels, entry_bytes(&refs[i])));
                rejections.add_message(|| error.message);
                continue;
            }
        };
        let blocked_until =
            prepared.policy_blocked_until(stream.policy.as_deref(), now).filter(|_| !range.is_empty());
        let blocked = blocked_until.map(|_| DiscardReason::BlockedIngestionPolicy);
        if let Some(reason) = blocked.or(stream.discard_reason) {
            range.for_each(|i| rejections.record(i, reason, entry_bytes(&refs[i])));
            rejections.add_message(|| match blocked_until {
                Some(until) => blocked_message(&stream, tenant, limits, until),
                None => stream.rejection_message(reason, tenant, prepared),
            });
            continue;
        }
        for i in range {
            let mut e = refs[i];
            match check_entry(&mut e, &entries, &window, limits, &mut truncated) {
                Ok(()) => {
                    refs[kept] = e;
                    kept += 1;
                    bytes += entry_bytes(&e);
                }
                Err(reason) => {
                    rejections.record(i, reason, entry_bytes(&e));
                    let metadata = entries.metadata(&e);
                    rejections
                        .add_message(|| rejection_message(reason, &stream, &e, metadata, &window, limits));
                }
            }
        }
        if kept > first {
            if limits.increment_duplicate_timestamp {
                increment_duplicate_timestamps(&mut refs[first..kept], &entries);
            }
            let range = first as u32..kept as u32;
            batch.streams.push(BatchStream { id: stream.id, labels: stream.labels, entries: range });
            levels.push(stream.level);
        }
    }
    refs.truncate(kept);
    entries.refs = refs;
    batch.entries = entries;
    if !limits.max_line_size_truncate_identifier.is_empty() {
        truncated.append_identifier(&mut batch, &limits.max_line_size_truncate_identifier);
    }
    if let Some(detector) = &prepared.level_detector {
        add_detected_levels(&mut batch, &levels, detector);
    }
    Ok(ValidatedPush {
        batch,
        rejections,
        bytes,
        truncated_lines: truncated.ranges.len() as u64,
        truncated_bytes: truncated.removed_bytes,
    })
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
    let Some(mut original) = refs.first().map(|e| e.timestamp) else { return };
    for i in 1..refs.len() {
        let previous = refs[i - 1];
        let e = refs[i];
        let same_time = e.timestamp == original || e.timestamp == previous.timestamp;
        if same_time && entries.line(&previous) != entries.line(&e) {
            refs[i].timestamp = previous.timestamp.saturating_add(1);
        } else {
            original = e.timestamp;
        }
    }
}

/// Lines that were truncated to `max_line_size`.
#[derive(Default)]
struct TruncatedLines {
    /// The range of each truncated line in the body. An offset alone could also be that of an empty line.
    ranges: Vec<Range<u32>>,
    removed_bytes: u64,
}

impl TruncatedLines {
    /// Appends `identifier` to each truncated line, copying the line to the end of the body to make space.
    fn append_identifier(&self, batch: &mut Batch, identifier: &str) {
        if self.ranges.is_empty() {
            return;
        }
        let entries = &mut batch.entries;
        let mut body = entries.body.to_vec();
        let mut ranges = self.ranges.iter().peekable();
        for e in &mut entries.refs {
            if ranges.next_if(|range| **range == (e.line_start..e.line_start + e.line_len)).is_none() {
                continue;
            }
            let start = body.len();
            if start + e.line_len as usize + identifier.len() > u32::MAX as usize {
                continue;
            }
            body.extend_from_within(e.line_start as usize..(e.line_start + e.line_len) as usize);
            body.extend_from_slice(identifier.as_bytes());
            (e.line_start, e.line_len) = (start as u32, (body.len() - start) as u32);
        }
        entries.body = body.into();
        // This field holds the body as the client compressed it, which no longer matches the modified body.
        entries.compressed = None;
    }
}

/// The inclusive range of accepted timestamps.
struct TimeWindow {
    oldest: Timestamp,
    newest: Timestamp,
}

impl TimeWindow {
    fn new(limits: &Limits, now: Timestamp) -> Self {
        let cutoff = now.saturating_sub(limits.reject_old_samples_max_age);
        let oldest = if limits.reject_old_samples { cutoff } else { i64::MIN };
        Self { oldest, newest: now.saturating_add(limits.creation_grace_period) }
    }
}

/// Returns the size of an entry's line and structured metadata.
pub(crate) fn entry_bytes(e: &EntryRef) -> u64 {
    u64::from(e.line_len) + u64::from(e.metadata_len)
}

/// Checks an entry against the limits. If enabled, truncates an oversized line instead of rejecting it.
fn check_entry(
    e: &mut EntryRef,
    entries: &Entries,
    window: &TimeWindow,
    limits: &Limits,
    truncated: &mut TruncatedLines,
) -> std::result::Result<(), DiscardReason> {
    if e.timestamp < window.oldest {
        return Err(DiscardReason::GreaterThanMaxSampleAge);
    }
    if e.timestamp > window.newest {
        return Err(DiscardReason::TooFarInFuture);
    }
    let too_long = limits.max_line_size > 0 && e.line_len as usize > limits.max_line_size;
    if too_long && !limits.max_line_size_truncate {
        return Err(DiscardReason::LineTooLong);
    }
    // The collector adds the level of a syslog message without being configured to, so it must not cost the entry.
    if !limits.allow_structured_metadata && entries.metadata(e).iter().all(|(name, _)| name == DETECTED_LEVEL)
    {
        e.metadata_len = 0;
    }
    if e.metadata_len > 0 {
        check_metadata(entries.metadata(e), limits)?;
    }
    if too_long {
        let max_len = limits.max_line_size.saturating_sub(limits.max_line_size_truncate_identifier.len());
        let len = floor_char_boundary(entries.line(e), max_len) as u32;
        truncated.ranges.push(e.line_start..e.line_start + len);
        truncated.removed_bytes += u64::from(e.line_len - len);
        e.line_len = len;
    }
    Ok(())
}

fn check_metadata(metadata: LabelsRef<'_>, limits: &Limits) -> std::result::Result<(), DiscardReason> {
    if !limits.allow_structured_metadata {
        return Err(DiscardReason::DisallowedStructuredMetadata);
    }
    let (count, bytes) = metadata_size(metadata);
    if bytes > limits.max_structured_metadata_size {
        return Err(DiscardReason::StructuredMetadataTooLarge);
    }
    if count > limits.max_structured_metadata_entries_count {
        return Err(DiscardReason::StructuredMetadataTooMany);
    }
    Ok(())
}

/// Returns the number of pairs and the total size of their names and values, in bytes.
fn metadata_size(metadata: LabelsRef<'_>) -> (usize, usize) {
    metadata.iter_bytes().fold((0, 0), |(n, b), (k, v)| (n + 1, b + k.len() + v.len()))
}

/// Returns the largest length up to `max` that does not split a UTF-8 character.
fn floor_char_boundary(line: &[u8], max: usize) -> usize {
    // Continuation bytes have the form `10xxxxxx`.
    (0..=max).rev().find(|i| line.get(*i).is_none_or(|b| b & 0xc0 != 0x80)).unwrap_or(0)
}

fn rejection_message(
    reason: DiscardReason,
    stream: &Stream,
    e: &EntryRef,
    metadata: LabelsRef<'_>,
    window: &TimeWindow,
    limits: &Limits,
) -> String {
    let labels = &stream.labels;
    let advice = |key: &str, verb: &str| {
        format!("Please see `limits_config.{key}` or contact your Loki administrator to {verb} it")
    };
    match reason {
        DiscardReason::LineTooLong => format!(
            "max entry size '{}' bytes exceeded for stream '{labels}' while adding an entry with length '{}' bytes",
            limits.max_line_size, e.line_len
        ),
        DiscardReason::GreaterThanMaxSampleAge => format!(
            "entry for stream '{labels}' has timestamp too old: {}, oldest acceptable timestamp is: {}",
            rfc3339::format_seconds(e.timestamp),
            rfc3339::format_seconds(window.oldest)
        ),
        DiscardReason::TooFarInFuture => {
            let time = rfc3339::format_seconds(e.timestamp);
            format!("entry for stream '{labels}' has timestamp too new: {time}")
        }
        DiscardReason::DisallowedStructuredMetadata => format!(
            "stream '{labels}' includes structured metadata, but this feature is disallowed. {}",
            advice("allow_structured_metadata", "enable")
        ),
        DiscardReason::StructuredMetadataTooLarge => format!(
            "stream '{labels}' has structured metadata too large: '{}' bytes, limit: '{}' bytes. {}",
            metadata_size(metadata).1,
            limits.max_structured_metadata_size,
            advice("max_structured_metadata_size", "increase")
        ),
        DiscardReason::StructuredMetadataTooMany => format!(
            "stream '{labels}' has too many structured metadata labels: '{}', limit: '{}'. {}",
            metadata_size(metadata).0,
            limits.max_structured_metadata_entries_count,
            advice("max_structured_metadata_entries_count", "increase")
        ),
        // The other reasons reject a whole stream or come from ingesters, and have their own messages.
        _ => format!("stream '{labels}' rejected: {}", reason.as_str()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skald_model::limits::PolicySelector;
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

        let strict = Arc::new(PreparedLimits::new(Arc::new(Limits { loki_strict: true, ..limits })));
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
        assert_eq!(v.rejections.counts, [(DiscardReason::BlockedIngestionPolicy, 2, 2)]);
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
}
