//! The executed plan of a query: the steps that ran, and the cheaper ones that could not be used.
//!
//! A *step* here is a part of execution, such as an index lookup. It is unrelated to the `step` of a range
//! query.

use serde::{Deserialize, Serialize};

/// A step of query execution, in the order in which steps run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Scans the entries in the memory of ingesters.
    Ingester,
    /// Prunes blocks by the time ranges and labels in the Delta log.
    DeltaLog,
    /// Prunes blocks, or aggregates their precomputed counts, with an index that covers many blocks of a day.
    DayIndex,
    /// Takes the result for a block from the results cache.
    ResultsCache,
    /// Finds the rows of a block that an earlier block also has.
    Deduplication,
    /// Aggregates a block's precomputed counts instead of its rows.
    Rollup,
    /// Selects the rows of the matching streams.
    StreamIndex,
    /// Skips the pages of lines that cannot contain an identifier, such as a trace ID, that the query
    /// searches for.
    IdFilter,
    /// Skips the pages of lines that cannot contain a word, IP address or short identifier that the query
    /// searches for.
    TermIndex,
    /// Skips the pages of lines that cannot contain a number of five to seven digits that the query searches for.
    NumberFilter,
    /// Evaluates label filters on columns.
    ColumnFilter,
    /// Evaluates line filters on line templates.
    Templates,
    /// Reads timestamps and columns, and aggregates them in a metric query.
    Columns,
    /// Decompresses lines, and runs the line filters and the pipeline on them.
    Lines,
}

impl Step {
    /// All steps, in order.
    pub const ALL: [Self; 14] = [
        Self::Ingester,
        Self::DeltaLog,
        Self::DayIndex,
        Self::ResultsCache,
        Self::Deduplication,
        Self::Rollup,
        Self::StreamIndex,
        Self::IdFilter,
        Self::TermIndex,
        Self::NumberFilter,
        Self::ColumnFilter,
        Self::Templates,
        Self::Columns,
        Self::Lines,
    ];

    /// Returns the name used in the API and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ingester => "ingester",
            Self::DeltaLog => "delta_log",
            Self::DayIndex => "day_index",
            Self::ResultsCache => "results_cache",
            Self::Deduplication => "deduplication",
            Self::Rollup => "rollup",
            Self::StreamIndex => "stream_index",
            Self::IdFilter => "id_filter",
            Self::TermIndex => "term_index",
            Self::NumberFilter => "number_filter",
            Self::ColumnFilter => "column_filter",
            Self::Templates => "templates",
            Self::Columns => "columns",
            Self::Lines => "lines",
        }
    }
}

/// The work of one step, summed over blocks and tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StepStats {
    /// Blocks that the step ran on. For [`Step::DeltaLog`], the blocks that remain.
    pub blocks: u64,
    /// Line pages that an index left as candidates, or that [`Step::Lines`] decompressed.
    pub pages: u64,
    /// Rows that the step produced. For [`Step::Deduplication`], the duplicates.
    pub rows: u64,
    /// Bytes read from blocks, as stored, or line bytes scanned in ingesters.
    pub bytes: u64,
    /// Time in the step. Steps run concurrently, so the sum may exceed the query's duration.
    pub seconds: f64,
}

impl StepStats {
    /// Adds the step's work on other blocks.
    pub fn merge(&mut self, other: &Self) {
        self.blocks += other.blocks;
        self.pages += other.pages;
        self.rows += other.rows;
        self.bytes += other.bytes;
        self.seconds += other.seconds;
    }
}

/// A reason why a step was not used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejection {
    /// The step that would have been cheaper.
    pub step: Step,
    /// The reason, for users.
    pub reason: String,
    /// The number of blocks for which the reason applied, whether to the whole block or to a part of it.
    pub blocks: u64,
}

/// Maximum number of distinct rejections in a plan. Reasons may contain names from the query.
const MAX_REJECTIONS: usize = 32;

/// What a query did, step by step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Explain {
    /// The steps that ran, in order.
    pub steps: Vec<(Step, StepStats)>,
    /// The steps that were rejected, and why.
    pub rejections: Vec<Rejection>,
}

impl Explain {
    /// Returns the statistics of `step`, if it ran.
    pub fn get(&self, step: Step) -> Option<&StepStats> {
        self.steps.iter().find(|(found, _)| *found == step).map(|(_, stats)| stats)
    }

    /// Returns the statistics of `step`, and records that it ran.
    pub fn step(&mut self, step: Step) -> &mut StepStats {
        let index = self.steps.partition_point(|(found, _)| *found < step);
        if self.steps.get(index).is_none_or(|(found, _)| *found != step) {
            self.steps.insert(index, (step, StepStats::default()));
        }
        &mut self.steps[index].1
    }

    /// Records that `step` was rejected for the block that this plan describes. Repeats have no effect.
    pub fn reject(&mut self, step: Step, reason: &str) {
        if let Some(rejection) = self.rejection(step, reason) {
            rejection.blocks = 1;
        }
    }

    /// Records that `step` was rejected for that many more `blocks`.
    pub fn reject_blocks(&mut self, step: Step, reason: &str, blocks: u64) {
        if let Some(rejection) = self.rejection(step, reason) {
            rejection.blocks += blocks;
        }
    }

    /// Adds the plan of other blocks or tasks.
    pub fn merge(&mut self, other: &Self) {
        for (step, added) in &other.steps {
            self.step(*step).merge(added);
        }
        for added in &other.rejections {
            self.reject_blocks(added.step, &added.reason, added.blocks);
        }
    }

    /// Finds or inserts a rejection, keeping the list sorted. Returns `None` if it is new and the list is full.
    fn rejection(&mut self, step: Step, reason: &str) -> Option<&mut Rejection> {
        let index = match self.rejections.binary_search_by_key(&(step, reason), |r| (r.step, &r.reason)) {
            Ok(index) => index,
            Err(_) if self.rejections.len() == MAX_REJECTIONS => return None,
            Err(index) => {
                self.rejections.insert(index, Rejection { step, reason: reason.to_owned(), blocks: 0 });
                index
            }
        };
        Some(&mut self.rejections[index])
    }
}
