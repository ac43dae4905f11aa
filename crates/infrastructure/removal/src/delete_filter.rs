//! Row-level filtering of deleted and expired entries, shared by queries, flushes and rewrites.
//!
//! Callers first ask `RemovalRules`, a tenant's retention rules and delete requests, for a verdict on a whole
//! stream. If the stream can be neither kept nor dropped entirely, the verdict contains `RowRules`: the time
//! ranges to keep, and the delete requests to evaluate on each row.

use skald_logql::PipelineTask;
use skald_model::{Cancellation, Labels, LabelsRef, Timestamp};

use crate::delete::CompiledDelete;
use crate::query_cache::EVALUATION_BOUNDS;
use crate::rows::RowRules;
use crate::rules::RemovalRules;

/// An entry to evaluate.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// The timestamp of the entry.
    pub timestamp: Timestamp,
    /// The Unix second at which the entry was received. `None` for entries in a block, where receive time is
    /// checked per block.
    pub received: Option<i64>,
    /// The log line.
    pub line: &'a [u8],
    /// The structured metadata.
    pub metadata: LabelsRef<'a>,
}

/// Evaluates [`RowRules`] on individual rows. It reuses its buffers, so use one filter per scan.
#[derive(Debug)]
pub struct DeleteFilter {
    rules: RemovalRules,
    /// The pipeline of each delete request, created lazily.
    pipelines: Vec<Option<PipelineTask>>,
    cancellation: Cancellation,
}

impl DeleteFilter {
    /// Creates a filter that evaluates the `RowRules` that `rules` returns for individual streams.
    pub fn new(rules: RemovalRules) -> Self {
        Self { rules, pipelines: Vec::new(), cancellation: Cancellation::default() }
    }

    /// Stops evaluating delete requests once `cancellation` fires. From then on, they match no entry.
    #[must_use]
    pub fn with_cancellation(mut self, cancellation: &Cancellation) -> Self {
        self.cancellation = cancellation.clone();
        self
    }

    /// Returns the rules that the filter was created with.
    pub fn rules(&self) -> &RemovalRules {
        &self.rules
    }

    /// Returns whether `entry` is kept. `labels` and `rules` must be those of the entry's stream.
    pub fn keeps(&mut self, rules: &RowRules, labels: &Labels, entry: Entry<'_>) -> bool {
        rules.kept_ranges.iter().any(|r| r.contains(entry.timestamp))
            && !rules.delete_indexes.iter().any(|index| self.matches_delete(*index as usize, labels, entry))
    }

    fn matches_delete(&mut self, index: usize, labels: &Labels, entry: Entry<'_>) -> bool {
        let CompiledDelete { rule, compiled, .. } = &*self.rules.deletes[index];
        let query = &compiled.query;
        if self.cancellation.is_cancelled()
            || !rule.range.contains(entry.timestamp)
            || entry.received.is_some_and(|second| second > rule.accepted)
            || !query.predicate.matches(entry.line)
        {
            return false;
        }

        let Some(pipeline) = &query.pipeline else { return true };
        if self.pipelines.len() <= index {
            self.pipelines.resize_with(index + 1, || None);
        }
        let task = self.pipelines[index].get_or_insert_with(|| {
            let mut task = pipeline.task().requiring_certainty();
            task.set_bounds(EVALUATION_BOUNDS, &self.cancellation);
            task
        });

        // An entry that exceeds the evaluation bounds is kept.
        task.accepts(entry.timestamp, entry.line, labels, entry.metadata).unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skald_model::TimeRange;
    use skald_model::removal::DeleteRule;

    use super::*;

    const LINES: [&str; 6] = [
        r#"{"status": 503, "from": "10.0.0.1"}"#,
        r#"{"status": 200, "from": "192.0.2.1", "level": "info"}"#,
        r#"{"status": "ok", "from": "nowhere", "level": "info"}"#,
        r#"{"status": "ok", "user": "ada"}"#,
        r#"{"user": "ada", "text": "cut o"#,
        "no JSON",
    ];

    /// Returns the positions of the [`LINES`] that a request with `stages` deletes.
    fn deleted(stages: &str) -> Vec<usize> {
        let query = format!(r#"{{app="a"}} {stages}"#).into();
        let delete =
            CompiledDelete::compile(DeleteRule { generation: 1, accepted: 0, range: TimeRange::ALL, query });
        let mut filter = DeleteFilter::new(RemovalRules {
            deletes: [Arc::new(delete.unwrap())].into(),
            ..RemovalRules::default()
        });

        let labels = Labels::from_pairs([("app", "a")]);
        let entry = |line: &'static str| Entry {
            timestamp: 0,
            received: None,
            line: line.as_bytes(),
            metadata: LabelsRef::EMPTY,
        };
        (0..LINES.len()).filter(|index| filter.matches_delete(0, &labels, entry(LINES[*index]))).collect()
    }

    #[test]
    fn keeps_what_a_filter_cannot_evaluate() {
        assert_eq!(deleted("| json | status > 500"), [0]);
        assert_eq!(deleted(r#"| json | __error__="" | status > 500"#), [0]);
        assert_eq!(deleted("| json | status > 500 | drop __error__"), [0]);
        assert_eq!(deleted(r#"| json | level != "info""#), [0, 3]);
        assert_eq!(deleted(r#"| json | drop __error__, __error_details__ | level != "info""#), [0, 3]);
        assert_eq!(deleted(r#"| json | from != ip("10.0.0.0/8")"#), [1]);
        assert_eq!(deleted(r#"| json | line_format "{{.level}}" != "info""#), [0, 3]);
    }

    #[test]
    fn deletes_what_certainly_matches_in_spite_of_an_error() {
        assert_eq!(deleted(r#"| json | status > 500 or user = "ada""#), [0, 3, 4]);
        assert_eq!(deleted(r#"| json | app = "a""#), [0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn deletes_errors_that_the_request_names() {
        assert_eq!(deleted(r#"| json | __error__ != """#), [4, 5]);
        assert_eq!(deleted(r#"| json | status > 500 | __error__ = "LabelFilterErr""#), [2, 3]);
    }
}
