//! The pattern miner: templates per tenant and service, and line counts per stream, template and log level.
//!
//! A *template* is a line whose variable tokens are replaced by `<_>` (see [`super::drain`]). Counts are
//! stored by *tick*, an interval of [`TICK_SECONDS`].

use std::collections::BTreeMap;
use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};
use skald_model::time::SECOND;
use skald_model::{Batch, BatchStream, Labels, Selector, StreamId, TenantId, TimeRange, Timestamp};
use skald_removal::CompiledDelete;
use skald_rpc::patterns::PatternSeries;

use super::Config;
use super::counts::{Series, TICK_SECONDS};
use super::drain::{DrainTree, Template, TemplateId};
use super::sampler::Sampler;
use super::tokenizer::Tokenizer;

/// The log levels by which counts are grouped, as in Loki.
pub(super) const LEVELS: [&str; 8] =
    ["unknown", "trace", "debug", "info", "warn", "error", "critical", "fatal"];
/// Per-service sampling limit, so that one high-volume service cannot starve the others.
const MAX_SERVICE_LINES_PER_SECOND: u64 = 1000;
/// Estimated memory per stream and per series, excluding labels and counts.
const STREAM_OVERHEAD_BYTES: usize = 128;
const SERIES_OVERHEAD_BYTES: usize = 64;
/// Under memory pressure, only this many recent ticks keep full resolution.
const FINE_TICKS_UNDER_PRESSURE: u32 = 30;

/// Mines and counts the log patterns of all tenants.
#[derive(Debug)]
pub(crate) struct Miner {
    pub(super) config: Config,
    pub(super) tenants: FxHashMap<TenantId, TenantPatterns>,
    tokenizer: Tokenizer,
    sampler: Sampler,
    /// Approximate memory usage. Recomputed by [`Miner::compact`] and updated incrementally in between.
    memory_bytes: usize,
    max_service_lines_per_second: u64,
    /// LSN of the last mined WAL record.
    pub(super) lsn: u64,
}

#[derive(Debug, Default)]
pub(super) struct TenantPatterns {
    pub(super) services: FxHashMap<Box<str>, ServicePatterns>,
    pub(super) streams: FxHashMap<StreamId, Labels>,
}

#[derive(Debug, Default)]
pub(super) struct ServicePatterns {
    pub(super) tree: DrainTree,
    sampler: Sampler,
    pub(super) series: FxHashMap<SeriesKey, Series>,
}

/// Identifies a count series within a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct SeriesKey {
    pub(super) stream: StreamId,
    pub(super) template: TemplateId,
    /// Index into [`LEVELS`].
    pub(super) level: u8,
}

/// Line counts by mining outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MiningStats {
    /// Lines that were sampled and tokenized.
    pub(crate) lines: u64,
    /// Lines that were skipped, usually by sampling.
    pub(crate) sampled_out: u64,
    /// Lines that were not counted because the memory budget was exhausted.
    pub(crate) dropped: u64,
}

impl Miner {
    pub(super) fn new(config: Config) -> Self {
        Self {
            config,
            tenants: FxHashMap::default(),
            tokenizer: Tokenizer::default(),
            sampler: Sampler::default(),
            memory_bytes: 0,
            max_service_lines_per_second: MAX_SERVICE_LINES_PER_SECOND,
            lsn: 0,
        }
    }

    pub(super) fn disable_sampling(&mut self) {
        self.max_service_lines_per_second = u64::MAX;
        self.config.max_lines_per_second = u64::MAX;
    }

    /// Samples and mines the lines of one stream of a batch.
    ///
    /// `received` is the Unix second in which the batch arrived. Counts are multiplied by `batch_weight` to
    /// compensate for skipped batches.
    pub(super) fn mine(
        &mut self,
        tenant: &TenantId,
        batch: &Batch,
        stream: &BatchStream,
        received: i64,
        now: Timestamp,
        batch_weight: u64,
    ) -> MiningStats {
        let Self { config, tenants, tokenizer, sampler, memory_bytes, max_service_lines_per_second, .. } =
            self;
        let mut stats = MiningStats::default();
        let entries = batch.stream_entries(stream);
        let lines = entries.len() as u64;
        if !tenants.contains_key(tenant) {
            tenants.insert(tenant.clone(), TenantPatterns::default());
        }
        let Some(tenant_patterns) = tenants.get_mut(tenant) else { return stats };
        let name = stream.labels.get("service_name").unwrap_or("unknown_service");
        let has_capacity = *memory_bytes < config.max_bytes as usize;
        if !tenant_patterns.services.contains_key(name) {
            if !has_capacity {
                stats.dropped = lines;
                return stats;
            }
            tenant_patterns.services.insert(name.into(), ServicePatterns::default());
            *memory_bytes += size_of::<ServicePatterns>() + name.len();
        }
        let Some(service) = tenant_patterns.services.get_mut(name) else { return stats };
        let second = now.div_euclid(SECOND);
        // One in `weight` lines is mined. The stricter of the per-service and the global rate limit applies.
        let weight = service.sampler.weight(lines, second, *max_service_lines_per_second);
        let weight = weight.max(sampler.weight(lines.div_ceil(weight), second, config.max_lines_per_second));
        let oldest = now.saturating_sub(config.retain_for.as_nanos() as i64);
        let newest = now.saturating_add(super::MAX_FUTURE_NANOS);
        let stream_level = level_from_labels(&stream.labels);
        let count = u32::try_from(weight.saturating_mul(batch_weight)).unwrap_or(u32::MAX);
        for index in service.sampler.sample(lines, weight) {
            let entry = &entries[index as usize];
            let line = batch.entries.line(entry);
            if line.is_empty()
                || !(oldest..newest).contains(&entry.timestamp)
                || std::str::from_utf8(line).is_err()
            {
                continue;
            }
            stats.lines += 1;
            let before = service.tree.memory_bytes();
            let max_templates = if has_capacity { config.max_clusters } else { 0 };
            let template = service.tree.insert(line, tokenizer.tokenize(line), max_templates);
            *memory_bytes = (*memory_bytes + service.tree.memory_bytes()).saturating_sub(before);
            let Some(template) = template else {
                stats.dropped += weight;
                continue;
            };
            let level = batch.entries.metadata(entry).get("detected_level").map_or(stream_level, parse_level);
            let key = SeriesKey { stream: stream.id, template, level };
            let series = match service.series.get_mut(&key) {
                Some(series) => series,
                None if !has_capacity => {
                    stats.dropped += weight;
                    continue;
                }
                None => {
                    if tenant_patterns.streams.insert(stream.id, stream.labels.clone()).is_none() {
                        *memory_bytes += STREAM_OVERHEAD_BYTES + stream.labels.packed().len();
                    }
                    *memory_bytes += SERIES_OVERHEAD_BYTES;
                    let series = service.series.entry(key).or_default();
                    series.first_received = received;
                    series
                }
            };
            series.first_received = series.first_received.min(received);
            let before = series.memory_bytes();
            series.add(to_tick(entry.timestamp), count, to_tick(now));
            *memory_bytes += series.memory_bytes() - before;
        }
        stats.sampled_out = lines.saturating_sub(stats.lines + stats.dropped);
        stats
    }

    /// Drops every series that may have counted a deleted line, and returns `true` if there was one. This
    /// also hides the text, because templates without a series are neither returned nor saved.
    pub(super) fn apply_deletes(&mut self, tenant: &TenantId, deletes: &[Arc<CompiledDelete>]) -> bool {
        let Some(TenantPatterns { services, streams }) = self.tenants.get_mut(tenant) else { return false };
        let is_deleted = |key: &SeriesKey, series: &mut Series| {
            deletes.iter().filter(|delete| series.first_received <= delete.rule().accepted).any(|delete| {
                let (start, end) = to_tick_range(delete.rule().range);
                series.overlaps(start, end)
                    && streams.get(&key.stream).is_some_and(|l| delete.matches_stream(l.as_ref()))
            })
        };
        services.values_mut().map(|service| service.series.extract_if(is_deleted).count()).sum::<usize>() > 0
    }

    /// Downsamples and expires old counts. Above 90% of the memory budget, downsamples further and then
    /// evicts rare series.
    pub(super) fn compact(&mut self, now: Timestamp) {
        let retention = (self.config.retain_for.as_secs() as i64 / TICK_SECONDS).max(1) as u32;
        let now = to_tick(now);
        self.downsample(now, retention, u32::MAX);
        if self.memory_bytes > self.config.max_bytes as usize / 10 * 9 {
            self.downsample(now, retention, FINE_TICKS_UNDER_PRESSURE);
        }
        if self.memory_bytes > self.config.max_bytes as usize / 10 * 9 {
            self.evict_rare_series();
            self.downsample(now, retention, FINE_TICKS_UNDER_PRESSURE);
        }
    }

    /// Returns the approximate memory usage in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Downsamples all series, drops what has become empty, and recomputes `memory_bytes`. Arguments are in
    /// ticks.
    fn downsample(&mut self, now: u32, retention: u32, max_fine_age: u32) {
        self.memory_bytes = 0;
        self.tenants.retain(|_, tenant| {
            let mut live_streams = FxHashSet::default();
            tenant.services.retain(|name, service| {
                let ServicePatterns { tree, series, .. } = service;
                series.retain(|key, series| {
                    tree.get(key.template).is_some() && series.downsample(now, retention, max_fine_age)
                });
                if series.capacity() > 4 * series.len() + 16 {
                    series.shrink_to_fit();
                }
                live_streams.extend(series.keys().map(|k| k.stream));
                if service.series.is_empty() {
                    return false;
                }
                self.memory_bytes += size_of::<ServicePatterns>() + name.len() + service.tree.memory_bytes();
                self.memory_bytes +=
                    service.series.values().map(|s| SERIES_OVERHEAD_BYTES + s.memory_bytes()).sum::<usize>();
                true
            });
            tenant.streams.retain(|id, _| live_streams.contains(id));
            self.memory_bytes +=
                tenant.streams.values().map(|l| STREAM_OVERHEAD_BYTES + l.packed().len()).sum::<usize>();
            !tenant.services.is_empty()
        });
    }

    /// Evicts the half of all series with the lowest totals.
    fn evict_rare_series(&mut self) {
        let services = || self.tenants.values().flat_map(|t| t.services.values());
        let mut totals: Vec<u64> = services().flat_map(|s| s.series.values().map(Series::total)).collect();
        if totals.is_empty() {
            return;
        }
        let keep = totals.len() / 2;
        let (_, median, upper) = totals.select_nth_unstable(keep);
        let median = *median;
        let above = upper.iter().filter(|total| **total > median).count();
        // Keep just enough of the series that tie with the median to retain half of all series.
        let mut ties_to_keep = keep.saturating_sub(above);
        for service in self.tenants.values_mut().flat_map(|t| t.services.values_mut()) {
            service.series.retain(|_, series| {
                let total = series.total();
                if total == median && ties_to_keep > 0 {
                    ties_to_keep -= 1;
                    return true;
                }
                total > median
            });
        }
    }

    /// Returns the streams that match `selector`, with their line counts in `range`.
    pub(super) fn streams(
        &self,
        tenant: &TenantId,
        selector: &Selector,
        range: TimeRange,
    ) -> Vec<(StreamId, u64)> {
        let Some(tenant) = self.tenants.get(tenant) else { return Vec::new() };
        let (start, end) = to_tick_range(range);
        let mut totals: FxHashMap<StreamId, u64> = FxHashMap::default();
        for (key, series) in tenant.services.values().flat_map(|s| &s.series) {
            if tenant.streams.get(&key.stream).is_some_and(|l| selector.matches(l.as_ref())) {
                let total = totals.entry(key.stream).or_default();
                series.for_each_tick(start, end, |_, count| *total += count);
            }
        }
        totals.into_iter().filter(|(_, count)| *count > 0).collect()
    }

    /// Returns the patterns of the streams that match `selector` and are not in `exclude`. Counts are aligned
    /// to multiples of `step` nanoseconds, at least one tick.
    pub(super) fn patterns(
        &self,
        tenant: &TenantId,
        selector: &Selector,
        range: TimeRange,
        step: i64,
        exclude: &[StreamId],
    ) -> Vec<PatternSeries> {
        let Some(tenant) = self.tenants.get(tenant) else { return Vec::new() };
        let exclude: FxHashSet<StreamId> = exclude.iter().copied().collect();
        let select = |(id, labels): (&StreamId, &Labels)| {
            (!exclude.contains(id) && selector.matches(labels.as_ref())).then_some(*id)
        };
        let streams: FxHashSet<StreamId> = tenant.streams.iter().filter_map(select).collect();
        let (start, end) = to_tick_range(range);
        let step_seconds = (step.max(0) / SECOND).max(TICK_SECONDS);
        let mut merged: BTreeMap<(String, u8), BTreeMap<i64, u64>> = BTreeMap::new();
        for service in tenant.services.values() {
            let mut by_template: FxHashMap<(TemplateId, u8), BTreeMap<i64, u64>> = FxHashMap::default();
            for (key, series) in service.series.iter().filter(|(key, _)| streams.contains(&key.stream)) {
                let samples = by_template.entry((key.template, key.level)).or_default();
                series.for_each_tick(start, end, |tick, count| {
                    let second = tick * TICK_SECONDS;
                    *samples.entry(second - second.rem_euclid(step_seconds)).or_default() += count;
                });
            }
            for ((id, level), samples) in by_template.into_iter().filter(|(_, samples)| !samples.is_empty()) {
                let Some(template) = service.tree.get(id).map(Template::render) else { continue };
                let merged_samples = merged.entry((template, level)).or_default();
                for (second, count) in samples {
                    *merged_samples.entry(second).or_default() += count;
                }
            }
        }
        let series = |((pattern, level), samples): ((String, u8), BTreeMap<i64, u64>)| PatternSeries {
            pattern,
            level: LEVELS[usize::from(level)].to_owned(),
            samples: samples.into_iter().collect(),
        };
        PatternSeries::merge_all(merged.into_iter().map(series))
    }
}

fn to_tick(t: Timestamp) -> u32 {
    u32::try_from(t.div_euclid(TICK_SECONDS * SECOND)).unwrap_or(if t < 0 { 0 } else { u32::MAX })
}

/// Returns the half-open range of ticks that overlap `range`.
fn to_tick_range(range: TimeRange) -> (i64, i64) {
    let tick = TICK_SECONDS * SECOND;
    (range.start.div_euclid(tick), range.end.saturating_sub(1).div_euclid(tick).saturating_add(1))
}

/// Returns the index in [`LEVELS`] of the level in a stream's labels.
fn level_from_labels(labels: &Labels) -> u8 {
    ["detected_level", "level", "severity"].iter().find_map(|name| labels.get(name)).map_or(0, parse_level)
}

/// Returns the index of a level name or alias in [`LEVELS`], or 0 (`unknown`).
fn parse_level(text: &str) -> u8 {
    let is_any = |names: &[&str]| names.iter().any(|n| text.eq_ignore_ascii_case(n));
    let name = match text {
        _ if is_any(&["warning", "wrn"]) => "warn",
        _ if is_any(&["err", "eror"]) => "error",
        _ if is_any(&["information", "inf", "notice"]) => "info",
        _ if is_any(&["crit"]) => "critical",
        _ if is_any(&["dbg"]) => "debug",
        _ if is_any(&["trc"]) => "trace",
        _ => text,
    };
    LEVELS.iter().position(|l| name.eq_ignore_ascii_case(l)).unwrap_or(0) as u8
}
