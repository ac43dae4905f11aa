//! Size budget that determines which fields of a row group get a column.

use super::FieldOptions;

/// Added to the budget regardless of the size of the lines.
const BASE_BUDGET_BYTES: u64 = 4096;
/// The budget for queried fields is this multiple of the budget for all other fields.
const QUERIED_BUDGET_FACTOR: u64 = 4;

/// A row group's remaining column bytes. Queried fields have their own budget, to not displace small columns.
pub(super) struct ColumnBudget<'o> {
    options: &'o FieldOptions,
    remaining_queried: u64,
    remaining_other: u64,
}

impl<'o> ColumnBudget<'o> {
    /// Creates the budget for a row group with `line_bytes` of compressed lines.
    pub(super) fn new(options: &'o FieldOptions, line_bytes: u64) -> Self {
        let budget = line_bytes * u64::from(options.budget_percent) / 100 + BASE_BUDGET_BYTES;
        Self { options, remaining_queried: budget * QUERIED_BUDGET_FACTOR, remaining_other: budget }
    }

    /// Returns the selection order: preferred fields first, then the most queried, then the smallest.
    pub(super) fn sort_key(&self, name: &str, bytes: usize) -> (bool, usize, usize) {
        (!self.options.preferred.iter().any(|preferred| preferred == name), self.usage_rank(name), bytes)
    }

    /// Reserves `bytes` for a field's column. Returns `false` if it does not fit or the field is excluded.
    /// Call in [`Self::sort_key`] order.
    pub(super) fn try_reserve(&mut self, name: &str, bytes: usize) -> bool {
        let remaining = match self.usage_rank(name) {
            usize::MAX => &mut self.remaining_other,
            _ => &mut self.remaining_queried,
        };
        let rest = remaining
            .checked_sub(bytes as u64)
            .filter(|_| !self.options.excluded.iter().any(|excluded| excluded == name));
        *remaining = rest.unwrap_or(*remaining);
        rest.is_some()
    }

    /// Returns the field's rank by query usage (0 is the most used), or `usize::MAX` if it is not queried.
    fn usage_rank(&self, name: &str) -> usize {
        self.options.queried.iter().position(|queried| queried == name).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use skald_model::FieldReaderFactory;

    use super::*;

    /// Returns the fields selected for 96,000 bytes of compressed lines. The budget is 35,584 bytes for
    /// queried fields and 8,896 bytes for the others.
    fn selected(preferred: &[&str], queried: &[&str], excluded: &[&str]) -> String {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let options = FieldOptions {
            readers: FieldReaderFactory(|| unreachable!("the test parses no lines")),
            budget_percent: 5,
            preferred: names(preferred),
            queried: names(queried),
            excluded: names(excluded),
        };
        let mut budget = ColumnBudget::new(&options, 96_000);
        let mut fields =
            [("latency", 30_000), ("size", 9000), ("path", 5000), ("level", 100), ("method", 4000)];
        fields.sort_by_key(|(name, bytes)| budget.sort_key(name, *bytes));
        let selected = fields.iter().filter(|(name, bytes)| budget.try_reserve(name, *bytes));
        selected.map(|(name, _)| *name).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn selects_preferred_then_queried_then_smallest() {
        assert_eq!(selected(&[], &[], &[]), "level method");
        assert_eq!(selected(&["path"], &[], &[]), "path level");
        assert_eq!(selected(&[], &["latency", "size"], &[]), "latency level method");
        assert_eq!(selected(&[], &["size", "latency", "path"], &[]), "size path level method");
        assert_eq!(selected(&["latency"], &["size", "latency"], &[]), "latency level method");
        assert_eq!(selected(&["path"], &["latency"], &["latency", "path", "level"]), "method");
    }
}
