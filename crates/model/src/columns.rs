//! Columnar row batches and projections, for queries that do not read lines.

use std::sync::Arc;

use crate::labels::Labels;
use crate::line_fields::FieldColumns;
use crate::time::Timestamp;

/// Rows of one stream, without their lines.
#[derive(Clone, Copy, Debug)]
pub struct RowColumns<'a> {
    /// Each row's timestamp in ascending order, accurate to the requested [`TimePrecision`].
    pub times: &'a [Timestamp],
    /// Each row's line length in bytes, or substitutes with the same sum per [`TimePrecision`] bucket. Empty
    /// if lengths were not requested.
    pub lengths: &'a [u32],
    /// Dictionary of the rows' structured metadata sets.
    pub metadata: &'a [Labels],
    /// Each row's index into `metadata`. Empty if all rows use the first set.
    pub sets: &'a [u8],
    /// The field columns, if the query reads fields.
    pub fields: Option<FieldColumns<'a>>,
}

/// The timestamp precision that a query requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimePrecision {
    /// Any timestamp between the first and the last row is equivalent.
    Any,
    /// Buckets of `n` nanoseconds: all timestamps in `(k * n, (k + 1) * n]` are equivalent.
    Multiples(i64),
}

/// The structured metadata that a query reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetadataProjection {
    /// All metadata.
    All,
    /// Only metadata with these names.
    Names(Arc<[String]>),
}

impl MetadataProjection {
    /// Returns a projection that selects no metadata.
    pub fn empty() -> Self {
        Self::Names(Arc::from([]))
    }

    /// Returns `true` if the query reads no metadata.
    pub fn is_empty(&self) -> bool {
        matches!(self, Self::Names(names) if names.is_empty())
    }

    /// Returns `true` if the query reads the metadata called `name`.
    pub fn includes(&self, name: &str) -> bool {
        match self {
            Self::All => true,
            Self::Names(names) => names.iter().any(|n| n == name),
        }
    }
}

/// A predicate on the value of a stream label or, if the stream has no such label, of structured metadata.
#[derive(Clone)]
pub struct LabelCondition {
    name: Arc<str>,
    predicate: Arc<dyn Fn(&str) -> bool + Send + Sync>,
    /// The expected value, for an equality condition.
    value: Option<Arc<str>>,
}

impl LabelCondition {
    /// Creates the condition `name == value`.
    pub fn equal(name: &str, value: &str) -> Self {
        let value: Arc<str> = value.into();
        let expected = value.clone();
        Self { value: Some(value), ..Self::new(name, move |found| *found == *expected) }
    }

    /// Creates a condition on the label `name`. A missing label is treated as empty.
    pub fn new(name: &str, predicate: impl Fn(&str) -> bool + Send + Sync + 'static) -> Self {
        Self { name: name.into(), predicate: Arc::new(predicate), value: None }
    }

    /// Returns the name of the label.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the expected value if this is an equality condition.
    pub fn value(&self) -> Option<&str> {
        self.value.as_deref()
    }

    /// Returns `true` if entries whose label has this value may match.
    pub fn matches(&self, value: &str) -> bool {
        (self.predicate)(value)
    }
}

impl std::fmt::Debug for LabelCondition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("LabelCondition").field(&self.name).finish()
    }
}
