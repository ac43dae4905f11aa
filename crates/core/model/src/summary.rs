//! The parameters of a summary: one scan that counts the entries of a log query for an analysis.

/// What a summary computes. Every group gets its number of entries and their exact time span. The default
/// computes only those, for one group, and reads no line that the query does not need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SummarySpec {
    /// The labels to group by, as in LogQL's `by (…)`: stream labels, structured metadata or extracted labels.
    pub group_by: Vec<String>,
    /// Whether to count the lines by shape, after the query's pipeline.
    pub shapes: bool,
    /// The resolution of each shape's histogram in nanoseconds, or 0 for no histograms.
    pub step: i64,
    /// Whether to sample the entries, and count those of each stream.
    pub sample: bool,
}
