//! Resource limits that keep a short query from using excessive CPU or memory.

use crate::error::Error;

skald_config::with_defaults! {
    /// Per-query resource limits from the `querier` configuration section.
    ///
    /// They bound costs that depend on the query string. Memory that grows with the result is reserved separately
    /// by the component that holds it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct QueryBounds {
        /// Maximum total memory of the query's regular expressions, in bytes (`querier.query_expression_bytes`).
        pub expression_bytes: usize = 16 << 20,
        /// Maximum bytes that pipeline stages may produce per entry (`querier.query_entry_bytes`). Each entry
        /// gets an extra allowance proportional to its line length.
        pub entry_bytes: usize = 2 << 20,
        /// Maximum template evaluation steps per entry (`querier.query_entry_steps`).
        pub entry_steps: u64 = 1_000_000,
        /// Maximum memory of a table of line shapes, in bytes (a quarter of `querier.max_query_memory`). A larger
        /// table is generalized.
        pub shape_table_bytes: usize = 32 << 20,
    }
}

impl QueryBounds {
    /// Returns the error for exceeding [`Self::expression_bytes`].
    pub fn regex_memory_error(&self) -> Error {
        Error::over_limit(
            "querier.query_expression_bytes",
            format!(
                "query regular expressions exceed the memory limit of {} bytes (setting \
             querier.query_expression_bytes); use fewer or simpler expressions",
                self.expression_bytes
            ),
        )
    }

    /// Returns the error for exceeding [`Self::entry_bytes`].
    pub fn entry_bytes_error(&self) -> Error {
        Error::over_limit(
            "querier.query_entry_bytes",
            format!(
                "pipeline output exceeds the limit of {} bytes per entry (setting querier.query_entry_bytes)",
                self.entry_bytes
            ),
        )
    }

    /// Returns the error for exceeding [`Self::entry_steps`].
    pub fn entry_steps_error(&self) -> Error {
        Error::over_limit(
            "querier.query_entry_steps",
            format!(
                "template evaluation exceeds the limit of {} steps per entry (setting querier.query_entry_steps)",
                self.entry_steps
            ),
        )
    }
}
