//! Grammar-based query fuzzer, used by a property test, and by `cargo system-test fuzz-queries` and `fuzz-stored`.
//!
//! A seed determines the query, which is usually valid, the adversarial entries, and the timestamps. The
//! query runs as it would in a querier and a frontend, but with small resource limits. It must not panic or
//! violate the invariants of [`check`]. The caller is responsible for measuring time and memory.

mod entries;
mod queries;

use std::sync::Arc;

use anyhow::bail;
use bytes::Bytes;
use skald_logql::metric::{MetricQuery, PartialAggregate, RangeLeaf, Steps};
use skald_logql::{Expr, LogQuery, PlainLabels, canonical, emulate_loki_bugs, format_query, parse_with};
use skald_model::limits::Dialect;
use skald_model::time::SECOND;
use skald_model::{Cancellation, Error, Kind, Labels, QueryBounds, Result, Timestamp};
use skald_regex::RegexBudget;

/// The resource limits for fuzzed queries.
const BOUNDS: QueryBounds = QueryBounds {
    expression_bytes: 4 << 20,
    entry_bytes: 100_000,
    entry_steps: 20_000,
    shape_table_bytes: usize::MAX,
};

/// Metric queries that would need more memory are not evaluated.
const MAX_EVALUATION_BYTES: usize = 64 << 20;

/// A deterministic SplitMix64 random number generator.
#[derive(Clone, Debug)]
struct Rng(u64);

impl Rng {
    /// Creates a generator from `seed`.
    fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns a number in `0..n`. Panics if `n` is 0.
    fn below(&mut self, n: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((x ^ (x >> 31)) % n as u64) as usize
    }

    /// Returns `true` with probability `1 / n`.
    fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }

    /// Returns a random element of `items`.
    fn choose<'a, T: ?Sized>(&mut self, items: &[&'a T]) -> &'a T {
        items[self.below(items.len())]
    }
}

/// Generates the query for `seed`.
pub(crate) fn query(seed: u64) -> String {
    queries::query(&mut Rng::new(seed))
}

/// Runs the query for `seed`. Checks that its canonical form round-trips, that the output per entry is
/// bounded, and that only expected kinds of errors occur.
///
/// # Errors
/// Returns the violated invariant.
pub(crate) fn check(seed: u64) -> anyhow::Result<()> {
    let mut rng = Rng::new(seed);
    let text = queries::query(&mut rng);
    let dialect = if rng.one_in(2) { Dialect::Loki } else { Dialect::Extended };
    let Ok(expr) = parse_with(&text, dialect) else { return Ok(()) };
    let expr = if dialect == Dialect::Loki {
        let Ok(expr) = emulate_loki_bugs(expr, &mut RegexBudget::standalone()) else { return Ok(()) };
        expr
    } else {
        expr
    };

    check_round_trip(&expr)?;
    // Any output will do, as long as the printer does not panic.
    format_query(&expr);

    let entries = entries::generate(&mut rng);
    let result = match &expr {
        Expr::Log(log) => run_log(&LogQuery::compile(log), &entries),
        Expr::Metric(metric) => run_metric(&MetricQuery::compile(metric), &entries, &mut rng),
    };

    // A valid query may fail with these two kinds of errors. `run_log` and `run_metric` report a violated
    // invariant as an error of another kind.
    match result {
        Err(e) if !matches!(e.kind, Kind::InvalidArgument | Kind::Internal) => {
            bail!("{text} failed with {:?}: {e}", e.kind)
        }
        _ => Ok(()),
    }
}

fn check_round_trip(expr: &Expr) -> anyhow::Result<()> {
    let printed = canonical(expr);
    match parse_with(&printed, Dialect::Extended).map(|reparsed| canonical(&reparsed)) {
        Ok(reparsed) if reparsed == printed => Ok(()),
        Ok(reparsed) => bail!("{printed} reparses as {reparsed}"),
        Err(error) if error.is_too_large() => Ok(()),
        Err(error) => bail!("failed to reparse {printed}: {error}"),
    }
}

struct Entry {
    stream: Labels,
    timestamp: Timestamp,
    line: Bytes,
    metadata: Labels,
}

fn run_log(query: &LogQuery, entries: &[Entry]) -> Result<()> {
    let mut task = query.pipeline.as_ref().map(|pipeline| pipeline.task());
    let mut plain = PlainLabels::default();

    for Entry { stream, timestamp, line, metadata } in entries {
        if !query.selector.matches(stream.as_ref()) || !query.predicate.matches(line) {
            continue;
        }
        let Some(task) = &mut task else {
            plain.labels(stream, metadata.as_ref());
            continue;
        };

        task.set_bounds(BOUNDS, &Cancellation::default());
        let Some(processed) = task.process(*timestamp, line, stream, metadata.as_ref())? else { continue };

        // Templates may produce `entry_bytes` plus 8 copies of the line. The factor of 20 and the extra MiB are
        // generous headroom for label names and for template output that is copied into labels.
        let max_bytes = 20 * (BOUNDS.entry_bytes + 8 * line.len()) + (1 << 20);
        let bytes = processed.line.len()
            + processed.labels.parsed.packed().len()
            + processed.labels.stream.packed().len();
        if bytes > max_bytes {
            return Err(Error::new(
                Kind::LimitExceeded,
                format!("processed entry has {bytes} bytes, expected at most {max_bytes}"),
            ));
        }
    }
    Ok(())
}

fn run_metric(query: &MetricQuery, entries: &[Entry], rng: &mut Rng) -> Result<()> {
    // The entries span the first 20 seconds. The last two cases exercise overflow and negative timestamps.
    let steps = match rng.below(4) {
        0 => Steps::instant(20 * SECOND),
        1 => Steps::range(0, 40 * SECOND, SECOND),
        2 => Steps::range(i64::MIN / 2, i64::MAX / 2, i64::MAX / 50),
        _ => Steps::aligned(-5 * SECOND, 90 * SECOND, 7 * SECOND),
    };

    let mut merged = Vec::new();
    for leaf in query.leaves() {
        let mut partial = leaf.empty_aggregate();
        // Simulate two tasks.
        for half in entries.chunks(entries.len().div_ceil(2).max(1)) {
            partial.merge(run_task(leaf, steps, half)?);
        }
        merged.push(partial);
    }

    if query.estimate_evaluation_bytes(&merged, steps) > MAX_EVALUATION_BYTES {
        return Ok(());
    }
    query.evaluate(&merged, steps, 500)?;
    Ok(())
}

/// Aggregates `entries` as another node would, including the round trip through the wire format.
fn run_task(leaf: &Arc<RangeLeaf>, steps: Steps, entries: &[Entry]) -> Result<PartialAggregate> {
    let mut observer = leaf.observer(steps)?;
    observer.set_bounds(BOUNDS, &Cancellation::default());
    for Entry { stream, timestamp, line, metadata } in entries {
        if leaf.selector.matches(stream.as_ref()) && leaf.predicate.matches(line) {
            observer.observe(*timestamp, line, stream, metadata.as_ref())?;
        }
    }

    let encoded = observer.finish().encode();
    PartialAggregate::decode(&encoded)
        .map_err(|_| Error::new(Kind::Unavailable, "failed to decode partial aggregate"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn most_queries_are_valid() {
        let valid = (0..500).filter(|seed| skald_logql::parse(&query(*seed)).is_ok()).count();
        assert!(valid > 300, "{valid} of 500");
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]
        #[test]
        fn random_queries_satisfy_invariants(seed: u64) {
            prop_assert_eq!(check(seed).map_err(|finding| finding.to_string()), Ok(()));
        }
    }
}
