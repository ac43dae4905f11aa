//! The canonical query of a leaf, which identifies its partial aggregates.

use std::time::Duration;

use skald_model::time::duration;

use super::plan::RangeLeaf;
use crate::ast::{
    Expr, Grouping, LabelFormatValue, LogExpr, MetricExpr, RangeAggregation, Stage, VectorAggregation,
};
use crate::functions::{AccumulatorKind, RANGE_FUNCTIONS, SampleSource, VectorFunction};
use crate::normalize::{normalize_selector, normalize_stages};
use crate::syntax::canonical;

/// A query whose only leaf has the same partial aggregates as another leaf. It has that leaf's label policy, selector,
/// pipeline, grouping and kind of sample, in normal form.
///
/// ```
/// use skald_logql::{Expr, MetricQuery, parse};
///
/// let Expr::Metric(expr) = parse(r#"sum by (b, a) (count_over_time({app=~"api"} |~ "error" [3h])) > 5"#)? else { panic!() };
/// let leaf = MetricQuery::compile(&expr).leaves()[0].to_query();
/// assert_eq!(leaf.with_range(std::time::Duration::from_secs(60)), r#"sum by (a,b)(rate({app="api"} |= "error"[1m]))"#);
/// # Ok::<(), skald_model::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct LeafQuery {
    range: RangeAggregation,
    /// The grouping, if only a `sum` around the function can express it.
    summed_by: Option<Grouping>,
}

impl RangeLeaf {
    /// Returns `true` if a partial aggregate of the leaf is worth keeping for later queries.
    pub fn is_cacheable(&self) -> bool {
        // `rate_counter` keeps every sample, in the order in which the aggregates are merged.
        self.deferred_error.is_none()
            && self.function.accumulator != AccumulatorKind::Samples
            && !self.stages.iter().any(reads_clock)
    }

    /// Returns the canonical query of the leaf. That of a summary cannot be parsed.
    pub fn to_query(&self) -> LeafQuery {
        // Functions such as `rate` and `count_over_time` differ only in how they finalize.
        let function = RANGE_FUNCTIONS.iter().find(|function| {
            function.accumulator == self.function.accumulator
                && (function.sample_source == SampleSource::LineLengths) == self.needs_line_length()
        });
        let function = function.unwrap_or(self.function);

        let mut grouping = self.grouping.clone();
        if let Some(Grouping { labels, .. }) = &mut grouping {
            labels.sort();
            labels.dedup();
        }

        let range = RangeAggregation {
            function,
            parameter: function.has_parameter.then_some(1.0),
            log: LogExpr {
                selector: normalize_selector(&self.selector),
                stages: normalize_stages(&self.stages),
                range: None,
            },
            unwrap: self.unwrap.clone(),
            interval: duration(self.interval_nanos),
            offset_nanos: self.offset_nanos,
            grouping: grouping.take_if(|_| function.allows_grouping),
        };
        LeafQuery { range, summed_by: grouping }
    }
}

impl LeafQuery {
    /// Returns the [canonical] text, with the leaf's own range and offset.
    pub fn text(&self) -> String {
        self.print(self.range.clone())
    }

    /// Returns the [canonical] text with a range of whole milliseconds, and without an offset.
    pub fn with_range(&self, interval: Duration) -> String {
        self.print(RangeAggregation { interval, offset_nanos: 0, ..self.range.clone() })
    }

    fn print(&self, range: RangeAggregation) -> String {
        let mut expr = MetricExpr::Range(Box::new(range));
        if self.summed_by.is_some() {
            let function = VectorFunction::from_token("SUM").expect("sum is a vector function");
            let grouping = self.summed_by.clone();
            expr = MetricExpr::Vector(Box::new(VectorAggregation {
                function,
                parameter: None,
                inner: expr,
                grouping,
            }));
        }
        canonical(&Expr::Metric(expr))
    }
}

fn reads_clock(stage: &Stage) -> bool {
    match stage {
        Stage::LineFormat(template) => calls_now(template),
        Stage::LabelFormat(formats) => formats.iter().any(
            |format| matches!(&format.value, LabelFormatValue::Template(template) if calls_now(template)),
        ),
        _ => false,
    }
}

fn calls_now(template: &str) -> bool {
    // `date` formats the current time if its argument is not a time.
    template.split(|c: char| !c.is_ascii_alphanumeric()).any(|word| matches!(word, "now" | "date"))
}
