//! Random queries over odd entries, for tests and for `cargo system-test fuzz-queries`.
//!
//! A number decides everything: the text of a query that is valid for the most part, the entries, and the times. The query
//! runs as in a querier and a frontend, with small bounds. It must not panic, and must keep the laws that [`check`] knows.
//! The caller measures time and memory.

mod entries;
mod text;

use skald_model::{Cancellation, Error, Kind, Labels, LabelsRef, QueryBounds, Result, Timestamp};

use crate::metric::{MetricQuery, PartialState, QueryLimits, Steps};
use crate::{Expr, LogQuery, ParseOptions, PlainLabels, canonical, format_query, parse_with};

/// The bounds of a random query.
pub const BOUNDS: QueryBounds =
    QueryBounds { expression_bytes: 4 << 20, entry_bytes: 100_000, entry_steps: 20_000 };

/// Numbers that follow from the first one.
#[derive(Clone, Debug)]
pub struct Choices(u64);

impl Choices {
    /// Returns the choices that `seed` stands for.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns a number below `count`, which must not be 0.
    pub fn below(&mut self, count: usize) -> usize {
        // This is SplitMix64.
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((x ^ (x >> 31)) % count as u64) as usize
    }

    /// Returns true one time of `count`.
    pub fn one_of(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    /// Returns one of `all`.
    pub fn pick<'a, T: ?Sized>(&mut self, all: &[&'a T]) -> &'a T {
        all[self.below(all.len())]
    }
}

/// Returns the text of the query that `seed` stands for.
pub fn query(seed: u64) -> String {
    text::query(&mut Choices::new(seed))
}

/// Runs the query that `seed` stands for.
///
/// # Errors
/// Says which law is broken.
pub fn check(seed: u64) -> std::result::Result<(), String> {
    let mut choices = Choices::new(seed);
    let text = text::query(&mut choices);
    let options = ParseOptions { loki_strict: choices.one_of(2) };
    let Ok(expr) = parse_with(&text, options) else { return Ok(()) };
    let printed = canonical(&expr);
    match parse_with(&printed, ParseOptions::default()) {
        Ok(again) if canonical(&again) == printed => {}
        Ok(again) => return Err(format!("{printed} is read as {}", canonical(&again))),
        Err(e) if e.message.contains("too long") || e.message.contains("take more than") => {}
        Err(e) => return Err(format!("{printed} is not read again: {e}")),
    }
    let _ = format_query(&expr);
    let entries = entries::all(&mut choices);
    let outcome = match &expr {
        Expr::Log(log) => run_log(&LogQuery::compile(log), &entries),
        Expr::Metric(metric) => {
            MetricQuery::compile(metric).and_then(|query| run_metric(&query, &entries, &mut choices))
        }
    };
    match outcome {
        Err(e) if !matches!(e.kind, Kind::InvalidArgument | Kind::Internal) => {
            Err(format!("{text} fails with {:?}: {e}", e.kind))
        }
        _ => Ok(()),
    }
}

/// An entry of a stream.
type Entry = (Labels, Timestamp, bytes::Bytes, Labels);

fn run_log(query: &LogQuery, entries: &[Entry]) -> Result<()> {
    let mut task = query.pipeline.as_ref().map(|pipeline| pipeline.task());
    let mut plain = PlainLabels::default();
    for (stream, timestamp, line, metadata) in entries {
        if !query.selector.matches(stream.as_ref()) || !query.predicate.matches(line) {
            continue;
        }
        let Some(task) = &mut task else {
            plain.labels(stream, metadata.as_ref());
            continue;
        };
        task.hold_to(BOUNDS, &Cancellation::default());
        let Some(done) = task.process(*timestamp, line, stream, metadata.as_ref())? else { continue };
        // What a template writes may be copied to the labels, and there are names besides values.
        let most = 20 * (BOUNDS.entry_bytes + 8 * line.len()) + (1 << 20);
        let bytes = done.line.len() + done.labels.parsed.packed().len() + done.labels.stream.packed().len();
        if bytes > most {
            return Err(Error::new(
                Kind::LimitExceeded,
                format!("{bytes} bytes of one entry, at most {most}"),
            ));
        }
    }
    Ok(())
}

fn run_metric(query: &MetricQuery, entries: &[Entry], choices: &mut Choices) -> Result<()> {
    const SECOND: i64 = 1_000_000_000;
    let steps = match choices.below(4) {
        0 => Steps::instant(20 * SECOND),
        1 => Steps::range(0, 40 * SECOND, SECOND),
        2 => Steps::range(i64::MIN / 2, i64::MAX / 2, i64::MAX / 50),
        _ => Steps::aligned(-5 * SECOND, 90 * SECOND, 7 * SECOND),
    };
    let mut merged = Vec::new();
    for leaf in query.leaves() {
        let mut state = leaf.empty();
        // As two tasks would.
        for half in entries.chunks(entries.len().div_ceil(2).max(1)) {
            let mut observer = leaf.observer(steps)?;
            observer.hold_to(BOUNDS, &Cancellation::default());
            for (stream, timestamp, line, metadata) in half {
                if leaf.selector.matches(stream.as_ref()) && leaf.predicate.matches(line) {
                    let needs_some = !leaf.metadata_needs().is_nothing();
                    let metadata = if needs_some { metadata.as_ref() } else { LabelsRef::EMPTY };
                    observer.observe(*timestamp, line, stream, metadata)?;
                }
            }
            let encoded = observer.finish().encode();
            let malformed = |_| Error::new(Kind::Unavailable, "a state cannot be decoded");
            state.merge(PartialState::decode(&encoded).map_err(malformed)?);
        }
        merged.push(state);
    }
    if query.evaluation_bytes(&merged, steps) > 64 << 20 {
        return Ok(());
    }
    query.evaluate(&merged, steps, QueryLimits { max_series: 500 }).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn most_queries_are_valid() {
        let valid = (0..500).filter(|seed| crate::parse(&query(*seed)).is_ok()).count();
        assert!(valid > 300, "{valid} of 500");
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]
        #[test]
        fn random_queries_keep_to_their_bounds(seed: u64) {
            prop_assert_eq!(check(seed), Ok(()));
        }
    }
}
