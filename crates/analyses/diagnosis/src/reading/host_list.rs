//! Expands Slurm's host lists, such as `rack[1-2]gpu[01-04,9]`. The work is proportional to the list and to the names that it gives.

use std::collections::BTreeSet;

use skald_records::pattern::Pattern;

/// Bounds the expansion of a list such as `gpu[1-999999999]`.
const MAX_NODES: usize = 16_384;
const MAX_NAME_BYTES: usize = 64;

/// One name of a host list, with its ranges.
static NAME: Pattern = Pattern::new(r"(?:[^,\[]|\[[^\]]*\])+");

/// A text, and the numbers of which one follows it.
struct Segment<'a> {
    text: &'a str,
    /// Empty for the text after the last bracket.
    ranges: Vec<Numbers>,
}

/// A range such as `01-04`.
struct Numbers {
    first: u64,
    count: u64,
    /// The digits of `first`, with its leading zeros.
    width: usize,
    /// How many numbers the earlier ranges of its segment have.
    offset: u64,
}

/// Returns the first names of `lists`. A name that is too long for a host is left out.
pub(crate) fn expand<'a>(lists: impl IntoIterator<Item = &'a str>) -> BTreeSet<String> {
    let patterns = lists.into_iter().flat_map(|list| NAME.find_all(list).map(|name| &list[name]));
    patterns.filter_map(parse).flat_map(names).take(MAX_NODES).collect()
}

fn parse(pattern: &str) -> Option<Vec<Segment<'_>>> {
    let segments = pattern.split_inclusive(']').map(Segment::parse).collect::<Option<Vec<_>>>()?;
    let shortest: usize = segments.iter().map(Segment::min_bytes).sum();
    (shortest <= MAX_NAME_BYTES).then_some(segments)
}

fn names(segments: Vec<Segment<'_>>) -> impl Iterator<Item = String> {
    let count = segments.iter().map(Segment::count).fold(1, u64::saturating_mul);
    (0..count).map(move |mut index| {
        // The last segment changes fastest.
        let mut parts = Vec::new();
        for segment in segments.iter().rev() {
            parts.push(segment.nth(index % segment.count()));
            index /= segment.count();
        }
        parts.into_iter().rev().collect()
    })
}

impl<'a> Segment<'a> {
    /// Returns `None` if its brackets hold no number.
    fn parse(part: &'a str) -> Option<Self> {
        let Some((text, list)) = part.trim_end_matches(']').split_once('[') else {
            return Some(Self { text: part, ranges: Vec::new() });
        };

        let mut ranges = Vec::new();
        let mut offset = 0;
        for range in list.split(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            if let (Ok(start), Ok(end)) = (first.parse::<u32>(), last.parse::<u32>())
                && start <= end
                && first.len() <= MAX_NAME_BYTES
            {
                let count = u64::from(end - start) + 1;
                ranges.push(Numbers { first: start.into(), count, width: first.len(), offset });
                offset += count;
            }
        }
        (!ranges.is_empty()).then_some(Self { text, ranges })
    }

    fn min_bytes(&self) -> usize {
        self.text.len() + self.ranges.iter().map(|range| range.width).max().unwrap_or(0)
    }

    fn count(&self) -> u64 {
        self.ranges.last().map_or(1, |last| last.offset + last.count)
    }

    fn nth(&self, index: u64) -> String {
        let preceding = &self.ranges[..self.ranges.partition_point(|range| range.offset <= index)];
        match preceding.last() {
            Some(Numbers { first, width, offset, .. }) => {
                format!("{}{:0width$}", self.text, first + index - offset)
            }
            None => self.text.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_ranges_with_their_leading_zeros() {
        assert_eq!(Vec::from_iter(expand(["g[09-10,3]a,c1"])), ["c1", "g09a", "g10a", "g3a"]);
        assert_eq!(Vec::from_iter(expand(["r[1-2]n[1,3]"])), ["r1n1", "r1n3", "r2n1", "r2n3"]);
        assert_eq!(expand(["g[1-4000000000]"]).len(), MAX_NODES);
    }

    #[test]
    fn a_pattern_without_valid_names_is_rejected_before_any_name_is_built() {
        let ranges = "[0-16383]".repeat(6);
        for ending in ["x".repeat(65), "[]".to_owned(), "[9-1]".to_owned(), "[1]".repeat(64)] {
            assert!(parse(&format!("{ranges}{ending}")).is_none(), "{ending}");
        }
    }
}
