//! Shrinks a [`ShapeTable`] by merging shapes where they are most varied.
//!
//! The table counts log lines by shape. Random text can produce unboundedly many shapes, so a full table is
//! *generalized* in up to two phases:
//!
//! 1. A [cluster](crate::cluster) is replaced with a pattern such as `user <_> left`.
//! 2. A *family*, whose shapes start with the same tokens, is truncated to a pattern such as `request body: <*>`.
//!
//! A pattern that replaced many shapes becomes a *rule*, under which later matching shapes are counted
//! directly. Frequent shapes and shapes with an outcome, such as `failed`, are truncated last.

use std::cmp::Reverse;

use rustc_hash::FxHashMap;
use skald_model::Cancellation;
use xxhash_rust::xxh3::xxh3_64;

use crate::ShapeTable;
use crate::cluster::{WeightedShape, cluster};
use crate::pattern::{ANY, WORD, is_blank};
use crate::token::{Role, tokenize};
use crate::vocabulary::{contains_outcome, is_significant};

/// The numbers of tokens to which crowded families are truncated, in the order in which they are tried.
const PREFIX_TOKENS: [usize; 10] = [32, 16, 12, 8, 6, 4, 3, 2, 1, 0];
/// The index of the empty prefix in [`PREFIX_TOKENS`].
const EMPTY_PREFIX: usize = PREFIX_TOKENS.len() - 1;
const MIN_FAMILY_SHAPES: usize = 2;
/// A family is *crowded* if it has at least one in this many of the table's shapes.
const CROWDED_FRACTION: usize = 16;
/// A shape with at least this many lines is a recurring message rather than random text.
const FREQUENT_LINES: u64 = 8;
const MAX_RULES: usize = 64;
/// The number of slots in [`Rules::recent`].
const RECENT_SHAPES: usize = 4096;

/// The patterns that replaced many shapes, newest first. A new shape that matches one is generalized on arrival, which
/// is about twenty times cheaper than letting the table fill up and shrinking it again.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Rules {
    patterns: Vec<Box<[u8]>>,
    /// A direct-mapped cache of the hashes of shapes in which a rule hid free text. A shape that is seen a second
    /// time is a recurring message, and bypasses the rules.
    recent: Vec<u64>,
}

/// A shape that can be truncated.
struct Truncatable {
    text: String,
    /// For each token count in [`PREFIX_TOKENS`], the byte length of that prefix, or `None` if no token follows it.
    prefixes: [Option<usize>; PREFIX_TOKENS.len()],
    /// Whether the shape is frequent or has an outcome.
    is_notable: bool,
    is_merged: bool,
}

/// Which families one round of truncation merges.
#[derive(Clone, Copy)]
struct Round {
    /// An index into [`PREFIX_TOKENS`].
    prefix: usize,
    min_shapes: usize,
    spares_notable: bool,
}

/// Shapes that start alike.
struct Family {
    prefix: String,
    members: Vec<usize>,
}

/// What the wildcards of a rule hide of a shape.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Loss {
    /// Only single words and quoted strings.
    Values,
    /// Several words that are not in quotes.
    Text,
}

/// Merges shapes until `table` takes about `target_bytes`, or has nothing left to merge. The work is linear
/// in the size of the table, and is amortized over the lines that fill it again.
#[cold]
pub(crate) fn generalize(table: &mut ShapeTable, rules: &mut Rules, target_bytes: usize) {
    merge_clusters(table, rules, target_bytes);
    // Truncation loses much more detail, so it runs only if the table is still over 50% above the target.
    if table.memory_bytes() > target_bytes + target_bytes / 2 {
        truncate_families(table, rules, target_bytes);
    }
}

/// Replaces the largest clusters with their patterns. Pattern mining would merge most of these shapes anyway.
fn merge_clusters(table: &mut ShapeTable, rules: &mut Rules, target_bytes: usize) {
    let mut owned: Vec<_> =
        table.iter().map(|(shape, stats)| (shape.to_owned(), stats.extent.lines)).collect();
    owned.sort_unstable();
    let shapes: Vec<_> = owned.iter().map(|(text, lines)| WeightedShape { text, lines: *lines }).collect();

    let mut clusters = cluster(&shapes, &Cancellation::default()).unwrap_or_default();
    clusters.sort_unstable_by_key(|cluster| (Reverse(cluster.shapes.len()), cluster.shapes[0]));

    for cluster in clusters.iter().filter(|cluster| cluster.shapes.len() > 1) {
        // Large clusters are always merged and become rules. Smaller ones are merged only until the target is met.
        if cluster.shapes.len() >= shapes.len() / MAX_RULES {
            rules.push(&cluster.pattern.0);
        } else if table.memory_bytes() <= target_bytes {
            return;
        }
        for shape in &cluster.shapes {
            table.replace(shapes[*shape].text, &cluster.pattern.0);
        }
    }
}

/// Replaces families with their prefix and a wildcard.
fn truncate_families(table: &mut ShapeTable, rules: &mut Rules, target_bytes: usize) {
    let mut shapes: Vec<_> =
        table.iter().map(|(shape, stats)| Truncatable::new(shape, stats.extent.lines)).collect();
    let crowded = (shapes.len() / CROWDED_FRACTION).max(MIN_FAMILY_SHAPES);

    for round in rounds(crowded) {
        for Family { prefix, members } in find_families(&shapes, round) {
            let general = format!("{prefix}{}", char::from(ANY));
            if round.prefix != EMPTY_PREFIX && members.len() >= crowded {
                rules.push(&general);
            }
            for index in members {
                table.replace(&shapes[index].text, &general);
                shapes[index].is_merged = true;
            }

            if table.memory_bytes() <= target_bytes {
                return;
            }
            // A later round may merge the new pattern into a shorter prefix.
            shapes.push(Truncatable::new(&general, FREQUENT_LINES));
        }
    }

    // The target is still missed only if a few shapes have huge histograms. Merge them into a single wildcard.
    for shape in shapes.iter().filter(|shape| !shape.text.is_empty()) {
        table.replace(&shape.text, &char::from(ANY).to_string());
    }
}

/// Returns the rounds of truncation, starting with those that lose least. A crowded family has `crowded` shapes.
fn rounds(crowded: usize) -> Vec<Round> {
    // The square root gives a second, much lower threshold that still grows with the table.
    let few = crowded.isqrt().max(MIN_FAMILY_SHAPES);
    let mut rounds = Vec::new();
    for spares_notable in [true, false] {
        // The empty prefix makes one family of unrelated lines, so it comes after all smaller families.
        rounds.extend((0..EMPTY_PREFIX).map(|prefix| Round { prefix, min_shapes: crowded, spares_notable }));
        rounds.extend((0..=EMPTY_PREFIX).map(|prefix| Round { prefix, min_shapes: few, spares_notable }));
    }
    rounds
}

/// Returns the families that `round` merges, largest first.
fn find_families(shapes: &[Truncatable], round: Round) -> Vec<Family> {
    let mut by_prefix: FxHashMap<&str, Vec<usize>> = FxHashMap::default();
    for (index, shape) in shapes.iter().enumerate() {
        let is_spared = shape.is_merged || (round.spares_notable && shape.is_notable);
        if !is_spared && let Some(length) = shape.prefixes[round.prefix] {
            by_prefix.entry(&shape.text[..length]).or_default().push(index);
        }
    }

    let mut families: Vec<_> = by_prefix
        .into_iter()
        .filter(|(_, members)| members.len() >= round.min_shapes)
        .map(|(prefix, members)| Family { prefix: prefix.to_owned(), members })
        .collect();
    families
        .sort_unstable_by(|a, b| b.members.len().cmp(&a.members.len()).then_with(|| a.prefix.cmp(&b.prefix)));
    families
}

impl Rules {
    /// Returns the generalized shape under which to count a new `shape`, if there is one.
    pub(crate) fn apply(&mut self, shape: &[u8]) -> Option<&[u8]> {
        for pattern in &self.patterns {
            let Some(loss) = match_rule(pattern, shape) else { continue };
            if loss == Loss::Text {
                let hash = xxh3_64(shape);
                self.recent.resize(RECENT_SHAPES, 0);
                let slot = &mut self.recent[hash as usize % RECENT_SHAPES];
                if *slot == hash {
                    return None;
                }
                *slot = hash;
            }
            return Some(pattern);
        }
        None
    }

    fn push(&mut self, pattern: &str) {
        self.patterns.retain(|other| **other != *pattern.as_bytes());
        self.patterns.insert(0, pattern.as_bytes().into());
        self.patterns.truncate(MAX_RULES);
    }
}

/// Returns what `pattern` hides of `shape`, if it matches without backtracking and without hiding an outcome.
fn match_rule(pattern: &[u8], shape: &[u8]) -> Option<Loss> {
    let mut wildcards = memchr::memchr2_iter(WORD, ANY, pattern).peekable();
    let mut rest = shape.strip_prefix(&pattern[..*wildcards.peek()?])?;
    let mut loss = Loss::Values;

    while let Some(wildcard) = wildcards.next() {
        let literal = &pattern[wildcard + 1..wildcards.peek().copied().unwrap_or(pattern.len())];
        // The wildcard takes at least one byte, and extends to the next occurrence of the literal's first byte.
        let length = match literal.first() {
            Some(first) => 1 + memchr::memchr(*first, rest.get(1..)?)?,
            None => rest.len(),
        };
        let hidden = str::from_utf8(&rest[..length]).ok().filter(|hidden| !hidden.is_empty())?;
        rest = rest[length..].strip_prefix(literal)?;

        // The hidden text is a single word, a quoted string or free text. The `WORD` wildcard matches only the first.
        if !hidden.bytes().any(is_blank) {
            if is_significant(hidden) {
                return None;
            }
        } else if pattern[wildcard] == WORD {
            return None;
        } else if literal.first() != Some(&b'"') {
            if contains_outcome(hidden) {
                return None;
            }
            loss = Loss::Text;
        }
    }
    rest.is_empty().then_some(loss)
}

impl Truncatable {
    fn new(text: &str, lines: u64) -> Self {
        let tokens = tokenize(text);
        let mut prefixes = PREFIX_TOKENS.map(|count| tokens.get(count).map(|token| token.range().start));
        prefixes[EMPTY_PREFIX] = if text.is_empty() { None } else { Some(0) };

        // `Role::Outcome` also covers log levels, which most lines have. Only failures and successes make a shape
        // notable.
        let has_outcome =
            tokens.iter().any(|token| token.role == Role::Outcome && contains_outcome(&text[token.range()]));
        let is_notable = lines >= FREQUENT_LINES || has_outcome;
        Self { text: text.to_owned(), prefixes, is_notable, is_merged: false }
    }
}
