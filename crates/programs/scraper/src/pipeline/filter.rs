//! Filtering stages: `drop`, `limit`, `sampling` and `match`.

use anyhow::{Context as _, Result, bail};
use memchr::memmem::Finder;
use rustc_hash::FxHashMap;
use serde::Deserialize;
use serde_json::Value as Yaml;
use skald_config::units::Size;
use skald_literals::{strings, units};
use skald_model::{Timestamp, label_text};
use skald_regex::{Mode, Regex};

use super::entry::{Entry, NameId, NameInterner};
use super::stage::{Context, Flow, Stage, WeakString, parse_config};

/// The `reason` label of the entries that a `limit` stage drops.
const RATE_LIMIT_REASON: &str = "ratelimit_drop_stage";

const INVALID_SELECTOR: &str = "invalid selector syntax for match stage";

const DEFAULT_MAX_DISTINCT_LABELS: usize = 10_000;

const NANOS_PER_SECOND: f64 = 1_000_000_000.0;

#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
enum StringOrList {
    List(Vec<WeakString>),
    String(WeakString),
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct DropConfig {
    drop_counter_reason: Option<WeakString>,
    source: Option<StringOrList>,
    separator: Option<WeakString>,
    expression: Option<WeakString>,
    value: Option<WeakString>,
    older_than: Option<WeakString>,
    longer_than: Option<WeakString>,
}

/// The `drop` stage: drops entries that meet all configured criteria.
pub(super) struct DropStage {
    reason: String,
    sources: Vec<NameId>,
    separator: String,
    regex: Option<Regex>,
    value: Option<String>,
    /// May be negative, as in Promtail.
    older_than_nanos: Option<i64>,
    /// In bytes.
    longer_than: Option<usize>,
    /// Scratch buffer for the values of `sources`, joined by `separator`.
    joined: Vec<u8>,
}

fn non_empty_or(configured: Option<WeakString>, default: &str) -> String {
    configured.map(|text| text.0).filter(|text| !text.is_empty()).unwrap_or_else(|| default.into())
}

impl DropStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: DropConfig = parse_config(value)?;
        let sources: Vec<String> = match config.source {
            None => vec![],
            Some(StringOrList::String(text)) => vec![text.0],
            Some(StringOrList::List(list)) => list.into_iter().map(|text| text.0).collect(),
        };

        let has_no_criteria = sources.is_empty()
            && config.expression.is_none()
            && config.value.is_none()
            && config.older_than.is_none()
            && config.longer_than.is_none();
        if has_no_criteria {
            bail!(
                "drop stage config must contain at least one of `source`, `expression`, `older_than` or `longer_than`"
            );
        }
        if config.value.is_some() && config.expression.is_some() {
            bail!("drop stage: `value` and `expression` cannot be used together");
        }
        if config.value.is_some() && sources.is_empty() {
            bail!("drop stage: `value` requires `source`");
        }

        let regex = config.expression.map(|text| Regex::new(&text.0, Mode::Search)).transpose();
        let older_than = config.older_than.map(|text| units::parse_go_duration(&text.0)).transpose();
        let longer_than = config.longer_than.map(|text| Size::parse(&text.0).map(|size| size.0)).transpose();
        Ok(Self {
            reason: non_empty_or(config.drop_counter_reason, "drop_stage"),
            sources: sources.iter().map(|name| names.intern(name)).collect(),
            separator: non_empty_or(config.separator, ";"),
            regex: regex.context("drop stage regex compilation error")?,
            value: config.value.map(|text| text.0),
            older_than_nanos: older_than.context("drop stage: invalid `older_than`")?,
            longer_than: longer_than.context("drop stage: invalid `longer_than`")?,
            joined: vec![],
        })
    }

    fn should_drop(&mut self, entry: &mut Entry<'_>, now: Timestamp) -> bool {
        if self.longer_than.is_some_and(|bytes| entry.line().len() <= bytes) {
            return false;
        }
        if self.older_than_nanos.is_some_and(|age| entry.time.timestamp() >= now.saturating_sub(age)) {
            return false;
        }

        if self.sources.is_empty() {
            return self.regex.as_ref().is_none_or(|regex| regex.is_match(entry.line()));
        }
        if self.regex.is_none() && self.value.is_none() {
            // The `json` stage extracts null for a field that the line lacks.
            return self.sources.iter().all(|source| entry.value_span(*source).is_some());
        }

        self.joined.clear();
        let mut separator = "";
        for source in &self.sources {
            if entry.value(*source).is_some() {
                // A null has no text to compare.
                let Some(text) = entry.value_span(*source) else { return false };
                self.joined.extend_from_slice(separator.as_bytes());
                self.joined.extend_from_slice(entry.bytes(text));
                separator = &self.separator;
            }
        }

        self.regex.as_ref().is_none_or(|regex| regex.is_match(&self.joined))
            && self.value.as_ref().is_none_or(|value| value.as_bytes() == self.joined)
    }
}

impl Stage for DropStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        if !self.should_drop(entry, ctx.now) {
            return Flow::Next;
        }
        ctx.metrics.record_dropped(&self.reason);
        Flow::Stop
    }

    fn inputs(&self) -> Option<Vec<NameId>> {
        Some(self.sources.clone())
    }
}

/// A token bucket rate limiter.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RateLimiter {
    per_second: f64,
    burst: f64,
    tokens: f64,
    last_refill: Timestamp,
}

impl RateLimiter {
    pub(crate) fn new(per_second: f64, burst: f64) -> Self {
        Self { per_second, burst, tokens: burst, last_refill: 0 }
    }

    fn refill(&mut self, now: Timestamp) {
        let seconds = now.saturating_sub(self.last_refill).max(0) as f64 / NANOS_PER_SECOND;
        self.tokens = (self.tokens + seconds * self.per_second).min(self.burst);
        self.last_refill = now;
    }

    /// Takes a token if one is available.
    pub(crate) fn try_acquire(&mut self, now: Timestamp) -> bool {
        self.refill(now);
        let acquired = self.tokens >= 1.0;
        if acquired {
            self.tokens -= 1.0;
        }
        acquired
    }

    /// Takes a token, going into debt if necessary. Returns the time until which the caller must pause.
    pub(crate) fn reserve(&mut self, now: Timestamp) -> Timestamp {
        self.refill(now);
        self.tokens -= 1.0;
        if self.tokens < 0.0 {
            now.saturating_add((-self.tokens / self.per_second * NANOS_PER_SECOND) as i64)
        } else {
            now
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct LimitConfig {
    rate: WeakString,
    burst: WeakString,
    drop: WeakString,
    by_label_name: WeakString,
    max_distinct_labels: WeakString,
}

/// The `limit` stage: enforces a rate limit by dropping entries or by applying backpressure.
pub(super) struct LimitStage {
    limiter: RateLimiter,
    drop_excess: bool,
    /// The `by_label_name` label. If set, each of its values has its own limiter, a copy of `limiter`.
    label: Option<LimitLabel>,
    limiters_by_value: FxHashMap<Box<[u8]>, RateLimiter>,
    max_distinct_labels: usize,
}

struct LimitLabel {
    name: String,
    id: NameId,
}

impl LimitStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self> {
        let config: LimitConfig = parse_config(value)?;
        let rate: f64 = config.rate.parse("rate")?;
        let burst: u32 = config.burst.parse("burst")?;
        if rate <= 0.0 || burst == 0 {
            bail!("limit stage failed to parse rate or burst: both must be greater than 0");
        }

        let drop_excess = config.drop.is_true();
        let label = config.by_label_name.0;
        if !label.is_empty() && !drop_excess {
            bail!("limit stage: `by_label_name` can only be used with `drop`");
        }

        let max_distinct_labels: usize = config.max_distinct_labels.parse("max_distinct_labels")?;
        Ok(Self {
            limiter: RateLimiter::new(rate, f64::from(burst)),
            drop_excess,
            label: (!label.is_empty()).then(|| LimitLabel { id: names.intern(&label), name: label }),
            limiters_by_value: FxHashMap::default(),
            max_distinct_labels: if max_distinct_labels == 0 {
                DEFAULT_MAX_DISTINCT_LABELS
            } else {
                max_distinct_labels
            },
        })
    }

    /// Takes a token from the entry's limiter. An entry that lacks the `by_label_name` label is always
    /// allowed.
    fn try_acquire(&mut self, entry: &Entry<'_>, ctx: &Context<'_>) -> bool {
        let Some(label) = &self.label else { return self.limiter.try_acquire(ctx.now) };
        let Some(value) = entry.label(label.id) else { return true };

        if !self.limiters_by_value.contains_key(value) {
            if self.limiters_by_value.len() >= self.max_distinct_labels {
                self.limiters_by_value.clear();
            }
            let fresh = RateLimiter { tokens: self.limiter.burst, ..self.limiter };
            self.limiters_by_value.insert(value.into(), fresh);
        }

        let acquired =
            self.limiters_by_value.get_mut(value).is_some_and(|limiter| limiter.try_acquire(ctx.now));
        if !acquired {
            ctx.metrics.record_dropped_by_label(&label.name, &String::from_utf8_lossy(value));
        }
        acquired
    }
}

impl Stage for LimitStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        if !self.drop_excess {
            ctx.throttled_until = ctx.throttled_until.max(self.limiter.reserve(ctx.now));
            return Flow::Next;
        }

        if self.try_acquire(entry, ctx) {
            return Flow::Next;
        }
        ctx.metrics.record_dropped(RATE_LIMIT_REASON);
        Flow::Stop
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct SamplingConfig {
    rate: WeakString,
    drop_counter_reason: Option<WeakString>,
}

/// The `sampling` stage: keeps a random fraction of the entries.
pub(super) struct SamplingStage {
    rate: f64,
    reason: String,
}

impl SamplingStage {
    pub(super) fn new(value: Yaml) -> Result<Self> {
        let config: SamplingConfig = parse_config(value)?;
        let rate = config.rate.parse("rate")?;
        if !(0.0..=1.0).contains(&rate) {
            bail!("sampling stage failed to parse rate: it must be between 0.0 and 1.0");
        }
        Ok(Self { rate, reason: non_empty_or(config.drop_counter_reason, "sampling_stage") })
    }
}

impl Stage for SamplingStage {
    fn run(&mut self, _: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        if (skald_runtime::random() as f64 / u64::MAX as f64) < self.rate {
            return Flow::Next;
        }
        ctx.metrics.record_dropped(&self.reason);
        Flow::Stop
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct MatchConfig {
    selector: String,
    pub(super) stages: Option<Vec<Yaml>>,
    action: String,
    drop_counter_reason: Option<WeakString>,
    /// In Promtail, it only labels a metric.
    #[serde(rename = "pipeline_name")]
    _pipeline_name: WeakString,
}

/// The `match` stage: runs its nested stages on the entries that match a selector, or drops those entries.
pub(super) struct MatchStage {
    matchers: Vec<(NameId, skald_model::Matcher)>,
    filters: Vec<LineFilter>,
    /// The `reason` label of the drop counter. `Some` if the action is `drop`.
    drop_reason_label: Option<String>,
    /// The number of nested stages, which non-matching entries skip.
    pub(super) nested_stages: usize,
}

/// A LogQL line filter.
struct LineFilter {
    pattern: LinePattern,
    is_negated: bool,
    is_empty: bool,
}

enum LinePattern {
    Substring(Box<Finder<'static>>),
    Regex(Regex),
}

impl LineFilter {
    fn new(operator: &str, value: &str) -> Result<Self> {
        let pattern = match operator {
            "|=" | "!=" => LinePattern::Substring(Box::new(Finder::new(value).into_owned())),
            "|~" | "!~" => LinePattern::Regex(Regex::new(value, Mode::Search)?),
            _ => bail!("unexpected {operator:?}; only line filters may follow the stream selector"),
        };
        Ok(Self { pattern, is_negated: operator.starts_with('!'), is_empty: value.is_empty() })
    }

    #[inline]
    fn accepts(&self, line: &[u8]) -> bool {
        let is_match = match &self.pattern {
            LinePattern::Substring(finder) => finder.find(line).is_some(),
            LinePattern::Regex(regex) => regex.is_match(line),
        };
        is_match != self.is_negated
    }
}

impl MatchStage {
    pub(super) fn new(config: &MatchConfig, names: &NameInterner) -> Result<Self> {
        if config.selector.trim().is_empty() {
            bail!("selector statement required for match stage");
        }

        let drop_reason_label = match config.action.as_str() {
            "" | "keep" => None,
            "drop" => Some(non_empty_or(config.drop_counter_reason.clone(), "match_stage")),
            _ => bail!("match stage action should be 'keep' or 'drop'"),
        };

        let has_stages = config.stages.as_ref().is_some_and(|stages| !stages.is_empty());
        if drop_reason_label.is_some() && has_stages {
            bail!("match stage configured to drop entries cannot contains stages");
        }
        if drop_reason_label.is_none() && !has_stages {
            bail!("match stage requires at least one additional stage to be defined in '- stages'");
        }

        let Some(end) = find_selector_end(&config.selector) else {
            bail!("{INVALID_SELECTOR}: {}", config.selector);
        };
        let (selector, filters) = config.selector.split_at(end);
        let selector = label_text::parse_selector(selector).context(INVALID_SELECTOR)?;
        let matchers =
            selector.matchers.into_iter().map(|matcher| (names.intern(&matcher.name), matcher)).collect();
        let filters = parse_line_filters(filters).context(INVALID_SELECTOR)?;
        Ok(Self { matchers, filters, drop_reason_label, nested_stages: 0 })
    }

    pub(super) fn matches(&self, entry: &Entry<'_>) -> bool {
        self.matches_labels(entry, None) && self.matches_line(entry.line())
    }

    /// Returns `true` if `entry` passes the matchers of all labels but the `ignored` one.
    pub(super) fn matches_labels(&self, entry: &Entry<'_>, ignored: Option<NameId>) -> bool {
        self.matchers.iter().filter(|(name, _)| Some(*name) != ignored).all(|(name, matcher)| {
            let value = entry.label(*name).unwrap_or_default();
            matcher.matches(&String::from_utf8_lossy(value))
        })
    }

    pub(super) fn matches_line(&self, line: &[u8]) -> bool {
        self.filters.iter().all(|filter| filter.accepts(line))
    }
}

impl Stage for MatchStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        if !self.matches(entry) {
            return Flow::Skip(self.nested_stages);
        }
        if let Some(reason) = &self.drop_reason_label {
            ctx.metrics.record_dropped(reason);
            return Flow::Stop;
        }

        entry.extract_labels();
        Flow::Next
    }
}

/// Returns `true` if `selector` has no condition at all, or a line filter that every line passes.
pub(super) fn has_empty_condition(selector: &str) -> bool {
    let Some((labels, filters)) = find_selector_end(selector).map(|end| selector.split_at(end)) else {
        return false;
    };
    let Ok(filters) = parse_line_filters(filters) else { return false };

    let has_no_matcher =
        label_text::parse_selector(labels).is_ok_and(|selector| selector.matchers.is_empty());
    (has_no_matcher && filters.is_empty())
        || filters.iter().any(|filter| filter.is_empty && !filter.is_negated)
}

/// Returns the offset just past the selector's closing brace.
fn find_selector_end(text: &str) -> Option<usize> {
    let mut rest = text;
    loop {
        rest = &rest[rest.find(['"', '}'])?..];
        if rest.starts_with('}') {
            return Some(text.len() - rest.len() + 1);
        }
        rest = split_string_literal(rest)?.1;
    }
}

/// Parses the line filters that follow a selector.
fn parse_line_filters(text: &str) -> Result<Vec<LineFilter>> {
    let mut filters = vec![];
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        // All four operators are two bytes long.
        let (operator, operand) = rest.split_at_checked(2).with_context(|| format!("unexpected {rest:?}"))?;
        let (literal, after) = split_string_literal(operand.trim_start())
            .with_context(|| format!("expected a double-quoted string after {operator}"))?;
        let value = strings::unquote(literal).with_context(|| format!("invalid string literal {literal}"))?;

        filters.push(LineFilter::new(operator, &value)?);
        rest = after.trim_start();
    }
    Ok(filters)
}

/// Splits `text` after the double-quoted string that it starts with.
fn split_string_literal(text: &str) -> Option<(&str, &str)> {
    if !text.starts_with('"') {
        return None;
    }

    let mut escaped = false;
    for (offset, byte) in text.bytes().enumerate().skip(1) {
        if byte == b'"' && !escaped {
            return Some(text.split_at(offset + 1));
        }
        escaped = byte == b'\\' && !escaped;
    }
    None
}
