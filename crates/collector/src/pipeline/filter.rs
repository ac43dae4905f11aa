//! Filtering stages: `drop`, `limit`, `sampling` and `match`.

use rustc_hash::FxHashMap;
use serde::Deserialize;
use serde_json::Value as Yaml;
use skald_gotext::{strings, units};
use skald_model::{Timestamp, label_text};
use skald_regex::{Mode, Regex};

use super::entry::{Entry, NameId, NameInterner};
use super::stage::{Context, Flow, Stage, WeakString, parse_config};
use crate::config::Size;

#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
enum StringOrList {
    List(Vec<WeakString>),
    String(WeakString),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DropConfig {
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
    /// In nanoseconds.
    older_than: Option<i64>,
    /// In bytes.
    longer_than: Option<usize>,
    /// Scratch buffer for the values of `sources`, joined by `separator`.
    joined: Vec<u8>,
}

fn non_empty_or(configured: Option<WeakString>, default: &str) -> String {
    configured.map(|text| text.0).filter(|text| !text.is_empty()).unwrap_or_else(|| default.into())
}

impl DropStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self, String> {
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
            return Err("drop stage config must contain at least one of `source`, `expression`, `older_than` or `longer_than`".into());
        }
        if config.value.is_some() && config.expression.is_some() {
            return Err("drop stage: `value` and `expression` cannot be used together".into());
        }
        if config.value.is_some() && sources.is_empty() {
            return Err("drop stage: `value` requires `source`".into());
        }
        let regex = config.expression.map(|text| Regex::new(&text.0, Mode::Search)).transpose();
        let older_than = config.older_than.map(|text| units::parse_go_duration(&text.0)).transpose();
        let longer_than = config.longer_than.map(|text| Size::parse(&text.0).map(|size| size.0)).transpose();
        Ok(Self {
            reason: non_empty_or(config.drop_counter_reason, "drop_stage"),
            sources: sources.iter().map(|name| names.intern(name)).collect(),
            separator: non_empty_or(config.separator, ";"),
            regex: regex.map_err(|e| format!("drop stage regex compilation error: {e}"))?,
            value: config.value.map(|text| text.0),
            older_than: older_than.map_err(|e| format!("drop stage: invalid `older_than`: {e}"))?,
            longer_than: longer_than.map_err(|e| format!("drop stage: invalid `longer_than`: {e}"))?,
            joined: vec![],
        })
    }

    fn should_drop(&mut self, entry: &mut Entry<'_>, now: Timestamp) -> bool {
        if self.longer_than.is_some_and(|bytes| entry.line().len() <= bytes) {
            return false;
        }
        if self.older_than.is_some_and(|age| entry.time.timestamp() >= now.saturating_sub(age)) {
            return false;
        }
        if self.sources.is_empty() {
            return self.regex.as_ref().is_none_or(|regex| regex.is_match(entry.line()));
        }
        if self.regex.is_none() && self.value.is_none() {
            return self.sources.iter().all(|source| entry.value(*source).is_some());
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

    fn visit_inputs(&self, visit: &mut dyn FnMut(NameId)) -> bool {
        self.sources.iter().for_each(|name| visit(*name));
        true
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
        let seconds = now.saturating_sub(self.last_refill).max(0) as f64 / 1e9;
        self.tokens = (self.tokens + seconds * self.per_second).min(self.burst);
        self.last_refill = now;
    }

    /// Takes a token if one is available.
    pub(crate) fn try_acquire(&mut self, now: Timestamp) -> bool {
        self.refill(now);
        let acquired = self.tokens >= 1.0;
        self.tokens -= f64::from(u8::from(acquired));
        acquired
    }

    /// Takes a token, going into debt if necessary. Returns the time until which the caller must pause.
    pub(crate) fn reserve(&mut self, now: Timestamp) -> Timestamp {
        self.refill(now);
        self.tokens -= 1.0;
        if self.tokens < 0.0 {
            now.saturating_add((-self.tokens / self.per_second * 1e9) as i64)
        } else {
            now
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LimitConfig {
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
    label: Option<(String, NameId)>,
    limiters_by_value: FxHashMap<Box<[u8]>, RateLimiter>,
    max_distinct_labels: usize,
}

impl LimitStage {
    pub(super) fn new(value: Yaml, names: &NameInterner) -> Result<Self, String> {
        let config: LimitConfig = parse_config(value)?;
        let rate: f64 = config.rate.parse("rate")?;
        let burst: u32 = config.burst.parse("burst")?;
        if rate <= 0.0 || burst == 0 {
            return Err("limit stage failed to parse rate or burst: both must be greater than 0".into());
        }
        let drop_excess = config.drop.is_true();
        let label = config.by_label_name.0;
        if !label.is_empty() && !drop_excess {
            return Err("limit stage: `by_label_name` can only be used with `drop`".into());
        }
        let max_distinct_labels: usize = config.max_distinct_labels.parse("max_distinct_labels")?;
        Ok(Self {
            limiter: RateLimiter::new(rate, f64::from(burst)),
            drop_excess,
            label: (!label.is_empty()).then(|| (label.clone(), names.intern(&label))),
            limiters_by_value: FxHashMap::default(),
            max_distinct_labels: if max_distinct_labels == 0 { 10_000 } else { max_distinct_labels },
        })
    }
}

impl Stage for LimitStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        const REASON: &str = "ratelimit_drop_stage";
        if let Some((label, name)) = &self.label {
            let Some(value) = entry.label(*name) else { return Flow::Next };
            if !self.limiters_by_value.contains_key(value) {
                if self.limiters_by_value.len() >= self.max_distinct_labels {
                    self.limiters_by_value.clear();
                }
                let fresh = RateLimiter { tokens: self.limiter.burst, ..self.limiter };
                self.limiters_by_value.insert(value.into(), fresh);
            }
            if self.limiters_by_value.get_mut(value).is_some_and(|limiter| limiter.try_acquire(ctx.now)) {
                return Flow::Next;
            }
            ctx.metrics.record_dropped(REASON);
            ctx.metrics.record_dropped_by_label(label, &String::from_utf8_lossy(value));
            return Flow::Stop;
        }
        if !self.drop_excess {
            ctx.throttled_until = ctx.throttled_until.max(self.limiter.reserve(ctx.now));
            return Flow::Next;
        }
        if self.limiter.try_acquire(ctx.now) {
            return Flow::Next;
        }
        ctx.metrics.record_dropped(REASON);
        Flow::Stop
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SamplingConfig {
    rate: WeakString,
    drop_counter_reason: Option<WeakString>,
}

/// The `sampling` stage: keeps a random fraction of the entries.
pub(super) struct SamplingStage {
    rate: f64,
    reason: String,
}

impl SamplingStage {
    pub(super) fn new(value: Yaml) -> Result<Self, String> {
        let config: SamplingConfig = parse_config(value)?;
        let rate = config.rate.parse("rate")?;
        if !(0.0..=1.0).contains(&rate) {
            return Err("sampling stage failed to parse rate: it must be between 0.0 and 1.0".into());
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

/// A LogQL line filter. The flag is `false` for the negated operators.
enum LineFilter {
    Contains(Box<memchr::memmem::Finder<'static>>, bool),
    Matches(Regex, bool),
}

impl MatchStage {
    pub(super) fn new(config: &MatchConfig, names: &NameInterner) -> Result<Self, String> {
        if config.selector.trim().is_empty() {
            return Err("selector statement required for match stage".into());
        }
        let drop_reason_label = match config.action.as_str() {
            "" | "keep" => None,
            "drop" => Some(non_empty_or(config.drop_counter_reason.clone(), "match_stage")),
            _ => return Err("match stage action should be 'keep' or 'drop'".into()),
        };
        let has_stages = config.stages.as_ref().is_some_and(|stages| !stages.is_empty());
        if drop_reason_label.is_some() && has_stages {
            return Err("match stage configured to drop entries cannot contains stages".into());
        }
        if drop_reason_label.is_none() && !has_stages {
            return Err(
                "match stage requires at least one additional stage to be defined in '- stages'".into()
            );
        }
        let invalid = |e: String| format!("invalid selector syntax for match stage: {e}");
        let end = find_selector_end(&config.selector).ok_or_else(|| invalid(config.selector.clone()))?;
        let selector =
            label_text::parse_selector(&config.selector[..end]).map_err(|e| invalid(e.to_string()))?;
        let matchers = selector.matchers.into_iter().map(|m| (names.intern(&m.name), m)).collect();
        let filters = parse_line_filters(&config.selector[end..]).map_err(invalid)?;
        Ok(Self { matchers, filters, drop_reason_label, nested_stages: 0 })
    }

    fn matches(&self, entry: &Entry<'_>) -> bool {
        let label = |name| entry.label(name).map_or("".into(), String::from_utf8_lossy);
        self.matchers.iter().all(|(name, matcher)| matcher.matches(&label(*name)))
            && self.filters.iter().all(|filter| match filter {
                LineFilter::Contains(finder, expected) => finder.find(entry.line()).is_some() == *expected,
                LineFilter::Matches(regex, expected) => regex.is_match(entry.line()) == *expected,
            })
    }
}

impl Stage for MatchStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        match (self.matches(entry), &self.drop_reason_label) {
            (true, None) => {
                entry.extract_labels();
                Flow::Next
            }
            (false, _) => Flow::Skip(self.nested_stages),
            (true, Some(reason)) => {
                ctx.metrics.record_dropped(reason);
                Flow::Stop
            }
        }
    }
}

/// Returns the offset just past the selector's closing brace.
fn find_selector_end(text: &str) -> Option<usize> {
    let mut quoted = false;
    let mut escaped = false;
    for (offset, byte) in text.bytes().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if quoted => escaped = true,
            b'"' => quoted = !quoted,
            b'}' if !quoted => return Some(offset + 1),
            _ => {}
        }
    }
    None
}

/// Parses the line filters that follow a selector.
fn parse_line_filters(text: &str) -> Result<Vec<LineFilter>, String> {
    let mut filters = vec![];
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (operator, after) = rest.split_at_checked(2).ok_or_else(|| format!("unexpected {rest:?}"))?;
        let literal = after.trim_start();
        let end = literal.strip_prefix('"').and_then(|inside| {
            let mut escaped = false;
            inside.bytes().position(|b| {
                let is_closing_quote = b == b'"' && !escaped;
                escaped = b == b'\\' && !escaped;
                is_closing_quote
            })
        });
        // The length of the literal, including both quotes.
        let end = end.ok_or_else(|| format!("expected a double-quoted string after {operator}"))? + 2;
        let value = strings::unquote(&literal[..end])
            .ok_or_else(|| format!("invalid string literal {}", &literal[..end]))?;
        let contains = || Box::new(memchr::memmem::Finder::new(value.as_bytes()).into_owned());
        filters.push(match operator {
            "|=" => LineFilter::Contains(contains(), true),
            "!=" => LineFilter::Contains(contains(), false),
            "|~" => LineFilter::Matches(Regex::new(&value, Mode::Search).map_err(|e| e.to_string())?, true),
            "!~" => LineFilter::Matches(Regex::new(&value, Mode::Search).map_err(|e| e.to_string())?, false),
            _ => {
                return Err(format!(
                    "unexpected {operator:?}; only line filters may follow the stream selector"
                ));
            }
        });
        rest = literal[end..].trim_start();
    }
    Ok(filters)
}
