//! Shrinks a [`ShapeTable`] by merging shapes where they are most varied.

use std::cmp::Reverse;

use rustc_hash::FxHashMap;
use skald_model::Cancellation;

use xxhash_rust::xxh3::xxh3_64;

use crate::ShapeTable;
use crate::cluster::cluster;
use crate::pattern::{ANY, WORD, is_blank};
use crate::token::{Role, tokenize};
use crate::vocabulary::{contains_outcome, is_significant};

/// The numbers of tokens to which crowded families are truncated, in the order in which they are tried.
const PREFIX_TOKENS: [usize; 10] = [32, 16, 12, 8, 6, 4, 3, 2, 1, 0];
/// A family is crowded if it has this fraction of all shapes.
const CROWDED_FRACTION: usize = 16;
/// A shape with this many lines is not the noise that fills a table.
const FREQUENT_LINES: u64 = 8;
const MAX_RULES: usize = 64;
const RECENT_SHAPES: usize = 4096;

/// The patterns that filled a table. Their new shapes are generalized on arrival, which is some twenty times
/// cheaper than filling the table again.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Rules {
    patterns: Vec<Box<[u8]>>,
    /// The hashes of recent shapes whose text a rule dropped. A shape that recurs is not noise.
    recent: Vec<u64>,
}

/// A shape that can be truncated.
struct Truncatable {
    text: String,
    /// The length of the text before each of [`PREFIX_TOKENS`], if it has that many.
    prefixes: [Option<usize>; PREFIX_TOKENS.len()],
    /// Whether the shape is frequent or has an outcome.
    is_notable: bool,
    is_merged: bool,
}

/// Merges shapes until `table` takes about `target_bytes`, or has nothing left to merge. The work is linear
/// in the size of the table, and is amortized over the lines that fill it again.
#[cold]
pub(crate) fn generalize(table: &mut ShapeTable, rules: &mut Rules, target_bytes: usize) {
    merge_clusters(table, rules, target_bytes);
    // Truncation loses much more, so it is a last resort for when too little memory was freed.
    if table.memory_bytes() > target_bytes + target_bytes / 2 {
        truncate_families(table, rules, target_bytes);
    }
}

/// Replaces the largest clusters with their patterns, which loses little that mining would have kept.
fn merge_clusters(table: &mut ShapeTable, rules: &mut Rules, target_bytes: usize) {
    let mut owned: Vec<_> =
        table.iter().map(|(shape, stats)| (shape.to_owned(), stats.extent.lines)).collect();
    owned.sort_unstable();
    let shapes: Vec<_> = owned.iter().map(|(shape, lines)| (shape.as_str(), *lines)).collect();
    let mut clusters = cluster(&shapes, &Cancellation::default()).unwrap_or_default();
    clusters.sort_unstable_by_key(|cluster| (Reverse(cluster.shapes.len()), cluster.shapes[0]));
    for cluster in clusters.iter().filter(|cluster| cluster.shapes.len() > 1) {
        if cluster.shapes.len() >= shapes.len() / MAX_RULES {
            rules.push(&cluster.pattern.0);
        } else if table.memory_bytes() <= target_bytes {
            return;
        }
        cluster.shapes.iter().for_each(|shape| table.replace(shapes[*shape].0, &cluster.pattern.0));
    }
}

/// Replaces *families*, shapes that start alike, with their prefix and a wildcard.
fn truncate_families(table: &mut ShapeTable, rules: &mut Rules, target_bytes: usize) {
    let mut shapes: Vec<_> =
        table.iter().map(|(shape, stats)| Truncatable::new(shape, stats.extent.lines)).collect();
    let crowded = (shapes.len() / CROWDED_FRACTION).max(2);
    let last = PREFIX_TOKENS.len() - 1;
    // The empty prefix makes one family of unrelated lines, so it comes after all smaller families.
    let sweeps = [(crowded, 0..last), (crowded.isqrt().max(2), 0..last + 1)];
    for spares_notable in [true, false] {
        for (min_shapes, depth) in
            sweeps.iter().flat_map(|(min, depths)| depths.clone().map(|depth| (*min, depth)))
        {
            let mut families: FxHashMap<&str, Vec<usize>> = FxHashMap::default();
            for (index, shape) in shapes.iter().enumerate() {
                let is_spared = shape.is_merged || (spares_notable && shape.is_notable);
                if let Some(length) = shape.prefixes[depth].filter(|_| !is_spared) {
                    families.entry(&shape.text[..length]).or_default().push(index);
                }
            }
            let families = families.into_iter().filter(|(_, members)| members.len() >= min_shapes);
            let mut families: Vec<_> =
                families.map(|(prefix, members)| (prefix.to_owned(), members)).collect();
            families.sort_unstable_by(|a, b| (b.1.len(), &a.0).cmp(&(a.1.len(), &b.0)));
            for (mut general, members) in families {
                general.push(ANY.into());
                if depth < last && members.len() >= crowded {
                    rules.push(&general);
                }
                for index in members {
                    table.replace(&shapes[index].text, &general);
                    shapes[index].is_merged = true;
                }
                if table.memory_bytes() <= target_bytes {
                    return;
                }
                shapes.push(Truncatable::new(&general, FREQUENT_LINES));
            }
        }
    }
    // Only a few shapes with huge histograms get here.
    for shape in shapes.iter().filter(|shape| !shape.text.is_empty()) {
        table.replace(&shape.text, &char::from(ANY).to_string());
    }
}

impl Rules {
    /// Returns the generalized shape under which to count a new `shape`, if there is one.
    pub(crate) fn apply(&mut self, shape: &[u8]) -> Option<&[u8]> {
        let (pattern, drops_text) =
            self.patterns.iter().find_map(|pattern| Some((pattern, absorbs(pattern, shape)?)))?;
        if drops_text {
            let hash = xxh3_64(shape);
            self.recent.resize(RECENT_SHAPES, 0);
            if std::mem::replace(&mut self.recent[hash as usize % RECENT_SHAPES], hash) == hash {
                return None;
            }
        }
        Some(pattern)
    }

    fn push(&mut self, pattern: &str) {
        self.patterns.retain(|other| **other != *pattern.as_bytes());
        self.patterns.insert(0, pattern.as_bytes().into());
        self.patterns.truncate(MAX_RULES);
    }
}

/// Returns `Some` if `pattern` matches `shape` without backtracking and without hiding an outcome, with `true`
/// if it hides several words that are not in quotes.
fn absorbs(pattern: &[u8], shape: &[u8]) -> Option<bool> {
    let mut wildcards = memchr::memchr2_iter(WORD, ANY, pattern).peekable();
    let mut rest = shape.strip_prefix(&pattern[..*wildcards.peek()?])?;
    let mut drops_text = false;
    while let Some(wildcard) = wildcards.next() {
        let literal = &pattern[wildcard + 1..wildcards.peek().copied().unwrap_or(pattern.len())];
        let length = match literal.first() {
            Some(first) => 1 + memchr::memchr(*first, rest.get(1..)?)?,
            None => rest.len(),
        };
        let hidden = str::from_utf8(&rest[..length]).ok().filter(|hidden| !hidden.is_empty())?;
        rest = rest[length..].strip_prefix(literal)?;
        if !hidden.bytes().any(is_blank) {
            (!is_significant(hidden)).then_some(())?;
        } else if pattern[wildcard] == WORD {
            return None;
        } else if literal.first() != Some(&b'"') {
            (!contains_outcome(hidden)).then_some(())?;
            drops_text = true;
        }
    }
    rest.is_empty().then_some(drops_text)
}

impl Truncatable {
    fn new(text: &str, lines: u64) -> Self {
        let tokens = tokenize(text);
        let prefix = |count: usize| match count {
            0 => (!text.is_empty()).then_some(0),
            _ => tokens.get(count).map(|token| token.range().start),
        };
        // A level says nothing about a line, so only failures and successes count.
        let has_outcome =
            tokens.iter().any(|token| token.role == Role::Outcome && contains_outcome(&text[token.range()]));
        let is_notable = lines >= FREQUENT_LINES || has_outcome;
        Self { text: text.to_owned(), prefixes: PREFIX_TOKENS.map(prefix), is_notable, is_merged: false }
    }
}
