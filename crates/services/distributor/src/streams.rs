//! Parses and validates pushed labels, and caches the resulting stream by tenant and raw labels.

use std::sync::Arc;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use skald_formats::{state_report, utf8};
use skald_model::label_text::{LabelTextError, is_label_name, parse_label_set, parse_pushed_labels};
use skald_model::limits::PushDecoding;
use skald_model::{Error, Labels, Limits, PushLabels, Result, StreamId, TenantId, events};
use skald_records::level::Level;
use skald_rpc::DiscardReason;

use crate::prepared_limits::PreparedLimits;
use crate::rejections::bounded_message;

const SERVICE_NAME: &str = "service_name";
/// Approximates the map entry and the three allocations of a cached stream.
const ENTRY_OVERHEAD_BYTES: usize = 300;

/// A parsed label set with its stream ID and validation result.
#[derive(Clone, Debug)]
pub(crate) struct Stream {
    pub(crate) id: StreamId,
    pub(crate) labels: Labels,
    /// Set if the labels violate the tenant's limits. If there were too many to parse, `labels` is empty.
    pub(crate) discard_reason: Option<DiscardReason>,
    /// The number of labels that count toward the limit. A `service_name` that the distributor added does not.
    pushed_label_count: usize,
    /// The level detected in the labels, if level detection is enabled.
    pub(crate) level: Option<Level>,
    /// The policy from `policy_stream_mapping` that matches the labels.
    pub(crate) policy: Option<Arc<str>>,
    /// Whether each of its lines must be a [state report](state_report).
    pub(crate) has_reports: bool,
}

#[derive(PartialEq, Eq, Hash)]
struct Key {
    tenant: TenantId,
    labels: PushLabels,
}

struct CachedStream {
    /// The limits that `stream` was parsed with.
    limits: Arc<PreparedLimits>,
    stream: Stream,
}

/// Two-generation cache of parsed streams, which approximates LRU eviction. When the young generation exceeds
/// half of `max_bytes`, it replaces the old one. An entry is valid only for the limits it was parsed with.
pub(crate) struct StreamCache {
    generations: Mutex<Generations>,
    max_bytes: usize,
}

#[derive(Default)]
struct Generations {
    young: FxHashMap<Key, CachedStream>,
    old: FxHashMap<Key, CachedStream>,
    young_bytes: usize,
}

impl StreamCache {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self { generations: Mutex::default(), max_bytes }
    }

    /// Returns the stream for `labels`, parsing them on a cache miss. Adds `service_name` if it is missing.
    pub(crate) fn resolve(
        &self,
        tenant: &TenantId,
        labels: &PushLabels,
        prepared: &Arc<PreparedLimits>,
    ) -> Result<Stream> {
        let key = Key { tenant: tenant.clone(), labels: detach(labels) };
        if let Some(cached) = self.get(&key, prepared) {
            return Ok(cached);
        }

        let stream = parse(tenant, labels, prepared)?;
        let size = entry_size(&key, &stream);
        // An entry this large would evict many others, so it is not cached.
        if size > self.max_bytes / 4 {
            return Ok(stream);
        }

        let mut generations = self.generations.lock();
        generations.young_bytes += size;
        generations.young.insert(key, CachedStream { limits: prepared.clone(), stream: stream.clone() });
        if generations.young_bytes > self.max_bytes / 2 {
            generations.old = std::mem::take(&mut generations.young);
            generations.young_bytes = 0;
        }
        Ok(stream)
    }

    fn get(&self, key: &Key, prepared: &Arc<PreparedLimits>) -> Option<Stream> {
        let mut generations = self.generations.lock();
        if let Some(cached) = generations.young.get(key) {
            return Arc::ptr_eq(&cached.limits, prepared).then(|| cached.stream.clone());
        }

        // Promote the entry to the young generation, so that active streams are not evicted.
        let (key, cached) = generations.old.remove_entry(key)?;
        if !Arc::ptr_eq(&cached.limits, prepared) {
            return None;
        }
        let stream = cached.stream.clone();
        generations.young_bytes += entry_size(&key, &stream);
        generations.young.insert(key, cached);
        Some(stream)
    }
}

/// Copies the labels, so that a cache key does not keep the whole request body alive.
fn detach(labels: &PushLabels) -> PushLabels {
    match labels {
        PushLabels::Text(text) => PushLabels::Text(bytes::Bytes::copy_from_slice(text)),
        PushLabels::Set(set) => PushLabels::Set(set.clone()),
    }
}

pub(crate) fn labels_len(labels: &PushLabels) -> usize {
    match labels {
        PushLabels::Text(text) => text.len(),
        PushLabels::Set(set) => set.packed().len(),
    }
}

fn entry_size(key: &Key, stream: &Stream) -> usize {
    labels_len(&key.labels) + stream.labels.packed().len() + ENTRY_OVERHEAD_BYTES
}

fn parse_labels(labels: &PushLabels, limits: &Limits) -> std::result::Result<Labels, LabelTextError> {
    let max_names = limits.max_parsed_label_names();
    let parse =
        if limits.behavior.decoding == PushDecoding::Strict { parse_label_set } else { parse_pushed_labels };
    match labels {
        PushLabels::Text(text) => parse(&utf8::repair(text), max_names),
        PushLabels::Set(set) if set.len() <= max_names && is_canonical(set) => Ok(set.clone()),
        // As in Loki, the labels go through the text parser, so that invalid names produce the same errors.
        PushLabels::Set(set) => parse(&set.to_string(), max_names),
    }
}

/// Returns `true` if printing and parsing would leave `labels` as they are.
fn is_canonical(labels: &Labels) -> bool {
    labels.as_ref().iter_bytes().is_sorted_by(|a, b| a.0 < b.0)
        && labels.iter().all(|(name, value)| is_label_name(name) && name != "__name__" && !value.is_empty())
}

fn parse(tenant: &TenantId, labels: &PushLabels, prepared: &PreparedLimits) -> Result<Stream> {
    let limits = &*prepared.limits;
    let parsed = match parse_labels(labels, limits) {
        Ok(parsed) => parsed,
        Err(LabelTextError::TooMany(_)) => return Ok(Stream::with_too_many_labels()),
        Err(e @ LabelTextError::Syntax(_)) => {
            return Err(Error::invalid(bounded_message(&format!("couldn't parse labels: {e}"))));
        }
        Err(LabelTextError::Duplicate { pairs, name }) => {
            return Err(duplicate_label_error(pairs, name, limits));
        }
    };

    if !prepared.limits.allows_events
        && let Some((name, _)) = parsed.iter().find(|(name, _)| events::is_reserved(name))
    {
        return Err(Error::invalid(format!("the label {name} is reserved for the events that Skald writes")));
    }

    let pushed_label_count = parsed.len();
    let labels = with_service_name(parsed, limits);
    let policy = prepared.policy_for(labels.as_ref());

    let mut discard_reason = check_label_limits(&labels, pushed_label_count, limits);
    if discard_reason.is_none() && !prepared.missing_labels(policy.as_deref(), labels.as_ref()).is_empty() {
        discard_reason = Some(DiscardReason::MissingEnforcedLabels);
    }

    Ok(Stream {
        id: StreamId::new(tenant, labels.as_ref()),
        discard_reason,
        pushed_label_count,
        level: prepared
            .level_detector
            .as_ref()
            .and_then(|detector| detector.detect_in_labels(labels.as_ref())),
        policy,
        has_reports: state_report::is_report_stream(&labels),
        labels,
    })
}

/// Builds the error for a repeated label `name`. It quotes the labels with the `service_name` they would get.
fn duplicate_label_error(mut pairs: Vec<(String, String)>, name: String, limits: &Limits) -> Error {
    let service = discover_service_name(
        |wanted| pairs.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str()),
        limits,
    );
    if let Some(service) = service.map(str::to_owned) {
        pairs.push((SERVICE_NAME.to_owned(), service));
        pairs.sort();
    }

    let error = LabelTextError::Duplicate { pairs, name };
    Error::invalid(bounded_message(&error.to_string()))
}

impl Stream {
    fn with_too_many_labels() -> Self {
        Self {
            id: StreamId(0),
            labels: Labels::empty(),
            discard_reason: Some(DiscardReason::MaxLabelNamesPerSeries),
            pushed_label_count: 0,
            level: None,
            policy: None,
            has_reports: false,
        }
    }

    /// Returns Loki's error message for a stream that is rejected for `reason`.
    pub(crate) fn rejection_message(
        &self,
        reason: DiscardReason,
        tenant: &TenantId,
        prepared: &PreparedLimits,
    ) -> String {
        let limits = &*prepared.limits;
        let labels = &self.labels;

        match reason {
            DiscardReason::MaxLabelNamesPerSeries if labels.is_empty() => format!(
                "entry for a stream with more than {} label names; limit {} (limits_config.max_label_names_per_series)",
                limits.max_parsed_label_names(),
                limits.max_label_names_per_series
            ),
            DiscardReason::MaxLabelNamesPerSeries => {
                let count = self.pushed_label_count;
                let limit = limits.max_label_names_per_series;
                format!("entry for stream '{labels}' has {count} label names; limit {limit}")
            }
            DiscardReason::LabelNameTooLong => {
                let too_long = labels.iter().find(|(name, _)| name.len() > limits.max_label_name_length);
                let (name, _) = too_long.unwrap_or_default();
                format!("stream '{labels}' has label name too long: '{name}'")
            }
            DiscardReason::LabelValueTooLong => {
                let too_long = labels.iter().find(|(_, value)| value.len() > limits.max_label_value_length);
                let (_, value) = too_long.unwrap_or_default();
                format!("stream '{labels}' has label value too long: '{value}'")
            }
            DiscardReason::MissingEnforcedLabels => {
                let missing = prepared.missing_labels(self.policy.as_deref(), labels.as_ref()).join(",");
                format!("missing required labels {missing} for user {tenant} for stream {labels}")
            }
            other => format!("stream '{labels}' rejected: {}", other.as_str()),
        }
    }
}

/// Adds `service_name` if it is missing.
fn with_service_name(labels: Labels, limits: &Limits) -> Labels {
    let Some(name) = discover_service_name(|name| labels.get(name), limits) else { return labels };
    Labels::from_pairs(labels.iter().chain([(SERVICE_NAME, name)]))
}

/// Returns the `service_name` to add: the value of the first label in `limits.discover_service_name` that is
/// present, or `unknown_service`. Returns `None` if the stream already has one or discovery is disabled.
fn discover_service_name<'l>(label: impl Fn(&str) -> Option<&'l str>, limits: &Limits) -> Option<&'l str> {
    if limits.discover_service_name.is_empty() || label(SERVICE_NAME).is_some() {
        return None;
    }
    let discovered = limits.discover_service_name.iter().find_map(|name| label(name));
    Some(discovered.unwrap_or("unknown_service"))
}

fn check_label_limits(labels: &Labels, pushed_label_count: usize, limits: &Limits) -> Option<DiscardReason> {
    if pushed_label_count > limits.max_label_names_per_series {
        return Some(DiscardReason::MaxLabelNamesPerSeries);
    }

    for (name, value) in labels.as_ref().iter_bytes() {
        if name.len() > limits.max_label_name_length {
            return Some(DiscardReason::LabelNameTooLong);
        }
        if value.len() > limits.max_label_value_length {
            return Some(DiscardReason::LabelValueTooLong);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(cache: &StreamCache, text: &str, prepared: &Arc<PreparedLimits>) -> Result<String> {
        let tenant = TenantId::new("t").unwrap();
        let labels = PushLabels::Text(bytes::Bytes::copy_from_slice(text.as_bytes()));
        cache.resolve(&tenant, &labels, prepared).map(|s| s.labels.to_string())
    }

    fn prepared(limits: Limits) -> Arc<PreparedLimits> {
        Arc::new(PreparedLimits::new(limits.into()))
    }

    #[test]
    fn rejects_stream_without_enforced_labels() {
        let prepared =
            prepared(Limits { enforced_labels: vec!["team".into(), "env".into()], ..Limits::default() });
        let tenant = TenantId::new("t").unwrap();
        let labels = PushLabels::Set(Labels::from_pairs([("app", "x"), ("env", "e")]));
        let stream = StreamCache::new(1 << 20).resolve(&tenant, &labels, &prepared).unwrap();
        assert_eq!(stream.discard_reason, Some(DiscardReason::MissingEnforcedLabels));
        let text = stream.rejection_message(DiscardReason::MissingEnforcedLabels, &tenant, &prepared);
        assert!(text.starts_with("missing required labels team for user t for stream {app=\"x\""), "{text}");
    }

    #[test]
    fn rejects_too_many_labels_and_stops_parsing_early() {
        let prepared = prepared(Limits::loki());
        let rejection = |names: usize, suffix: &str| {
            let labels: Vec<_> = (0..names).map(|i| format!("l{i}=\"x\"")).collect();
            let text = PushLabels::Text(format!("{{{}{suffix}", labels.join(",")).into());
            let tenant = TenantId::new("t").unwrap();
            let stream = StreamCache::new(1 << 20).resolve(&tenant, &text, &prepared).unwrap();
            stream.discard_reason.map(|reason| stream.rejection_message(reason, &tenant, &prepared))
        };
        assert_eq!(rejection(15, "}"), None);
        assert!(rejection(16, "}").unwrap().ends_with("has 16 label names; limit 15"));
        // Parsing stops after twice the limit plus 1000 names, so it never reaches the invalid suffix.
        let message = rejection(60_000, "unparsed suffix").unwrap();
        assert!(message.contains("more than 1030 label names; limit 15"));
    }

    #[test]
    fn duplicate_label_error_includes_service_name() {
        let cache = StreamCache::new(1 << 20);
        let error = resolve(&cache, r#"{b="1", app="x", b="2"}"#, &prepared(Limits::default())).unwrap_err();
        let text = r#"stream '{app="x", b="1", b="2", service_name="x"}' has duplicate label name: 'b'"#;
        assert_eq!(error.message, text);
    }

    #[test]
    fn discovers_service_name_in_configured_order() {
        let cache = StreamCache::new(1 << 20);
        let limits = prepared(Limits::default());
        for _ in 0..2 {
            let labels = resolve(&cache, r#"{job="j", app="a"}"#, &limits).unwrap();
            assert_eq!(labels, r#"{app="a", job="j", service_name="a"}"#);
        }
        assert_eq!(resolve(&cache, "{}", &limits).unwrap(), r#"{service_name="unknown_service"}"#);
        let off = prepared(Limits { discover_service_name: vec![], ..Limits::default() });
        assert_eq!(resolve(&cache, r#"{job="j", app="a"}"#, &off).unwrap(), r#"{app="a", job="j"}"#);
    }

    #[test]
    fn eviction_does_not_change_results() {
        let cache = StreamCache::new(1000);
        let limits = prepared(Limits::default());
        for i in 0..200 {
            let name = i % 7;
            let labels = resolve(&cache, &format!(r#"{{app="{name}"}}"#), &limits).unwrap();
            assert_eq!(labels, format!(r#"{{app="{name}", service_name="{name}"}}"#));
        }
        let generations = cache.generations.lock();
        assert!(generations.young.len() + generations.old.len() <= 7);
    }
}
