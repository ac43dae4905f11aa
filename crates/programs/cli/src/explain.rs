//! The executed plan that `skald query --explain` prints.
//!
//! A step is one stage of query execution, such as an index lookup, with the blocks, Parquet
//! pages and rows that it processed. A rejection says why a cheaper step was not used.

use std::io::{self, Write};

use serde::Deserialize;
use skald_logql::units::format_bytes;
use skald_model::{Step, StepStats};

use crate::reporter::format_count;
use crate::table::Align::{Left, Right};
use crate::table::write_table;

/// The `stats.explain` object of a response. Step names are strings rather than `Step` values, because a
/// newer server may report steps that this client does not know.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Plan {
    steps: Vec<ExecutedStep>,
    rejections: Vec<Rejection>,
}

#[derive(Clone, Debug, Deserialize)]
struct ExecutedStep {
    step: String,
    #[serde(flatten)]
    stats: StepStats,
}

#[derive(Clone, Debug, Deserialize)]
struct Rejection {
    step: String,
    reason: String,
    blocks: u64,
}

impl Plan {
    /// Adds the plan from another response. A paginated query sends several requests, and the server reports
    /// a separate plan for each.
    pub(crate) fn merge(&mut self, other: Self) {
        for added in other.steps {
            match self.steps.iter_mut().find(|found| found.step == added.step) {
                Some(found) => found.stats.merge(&added.stats),
                None => self.steps.push(added),
            }
        }

        for added in other.rejections {
            match self
                .rejections
                .iter_mut()
                .find(|found| found.step == added.step && found.reason == added.reason)
            {
                Some(found) => found.blocks += added.blocks,
                None => self.rejections.push(added),
            }
        }

        self.steps.sort_by_key(|executed| execution_order(&executed.step));
        self.rejections.sort_by_key(|rejection| execution_order(&rejection.step));
    }

    /// Writes a table of the steps and, if there are any, a table of the rejections.
    pub(crate) fn write(&self, out: &mut impl Write) -> io::Result<()> {
        let rows: Vec<_> = self.steps.iter().map(ExecutedStep::to_row).collect();
        let header = ["STEP", "BLOCKS", "PAGES", "ROWS", "BYTES", "TIME"];
        write_table(out, header, &rows, [Left, Right, Right, Right, Right, Right])?;
        if self.rejections.is_empty() {
            return Ok(());
        }

        let rows: Vec<_> = self.rejections.iter().map(Rejection::to_row).collect();
        writeln!(out)?;
        write_table(out, ["REJECTED", "BLOCKS", "REASON"], &rows, [Left, Right, Left])
    }
}

impl ExecutedStep {
    fn to_row(&self) -> [String; 6] {
        let StepStats { blocks, pages, rows, bytes, seconds } = self.stats;
        [
            self.step.clone(),
            format_nonzero(blocks, format_count),
            format_nonzero(pages, format_count),
            format_nonzero(rows, format_count),
            format_nonzero(bytes, format_bytes),
            format_nonzero(seconds, |seconds| format!("{:.1} ms", seconds * 1e3)),
        ]
    }
}

impl Rejection {
    fn to_row(&self) -> [String; 3] {
        [self.step.clone(), format_count(self.blocks), self.reason.clone()]
    }
}

/// Most steps report only some of the numbers, so a zero is shown as a dash.
fn format_nonzero<T: Default + PartialOrd>(number: T, format: impl Fn(T) -> String) -> String {
    if number > T::default() { format(number) } else { "-".to_owned() }
}

/// Returns the position of a step in a plan. Unknown steps are last.
fn execution_order(name: &str) -> usize {
    Step::ALL.iter().position(|step| step.name() == name).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::response::QueryStats;

    /// Builds the statistics of one response of a paginated query. Each of `steps` reports the same numbers,
    /// and each of `reasons` is a rejection of the step `columns` for one block.
    fn page(steps: &[&str], reasons: &[&str]) -> QueryStats {
        let step =
            |step| json!({"step": step, "blocks": 1, "pages": 0, "rows": 600, "bytes": 40, "seconds": 1});
        let steps: Value = steps.iter().map(step).collect();
        let rejections: Value =
            reasons.iter().map(|reason| json!({"step": "columns", "reason": reason, "blocks": 1})).collect();
        let stats = json!({"summary": {}, "explain": {"steps": steps, "rejections": rejections}});
        QueryStats::from_response(json!({"data": {"stats": stats}}).to_string().as_bytes())
    }

    #[test]
    fn sums_pages_in_execution_order() {
        let mut stats = page(&["lines", "new_index"], &["disabled"]);
        stats.add(page(&["delta_log", "lines"], &["disabled", "field a has no column"]));
        let mut out = Vec::new();
        stats.plan.unwrap().write(&mut out).unwrap();
        let expected = "\
STEP       BLOCKS  PAGES   ROWS  BYTES       TIME
delta_log       1      -    600    40B  1000.0 ms
lines           2      -  1,200    80B  2000.0 ms
new_index       1      -    600    40B  1000.0 ms

REJECTED  BLOCKS  REASON
columns        2  disabled
columns        1  field a has no column
";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }
}
