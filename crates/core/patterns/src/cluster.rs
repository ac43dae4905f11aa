//! Groups shapes that have the same keywords, after finding the keywords that are variables.
//!
//! The *keywords* of a shape are the tokens that may identify the kind of message. A keyword turns out to be a
//! *variable* if enough different words occur in its position:
//!
//! ```text
//! queue red is full
//! queue blue is full       Four words occur between the same keywords, so they are
//! queue green is full      variables, and the shapes form the cluster `queue <_> is full`.
//! queue gray is full
//! ```
//!
//! The search walks a trie of the keyword sequences, so the shapes of a node agree in all earlier keywords. It then
//! compares the shapes by *context*: the keywords that follow. *Outcomes*, such as `failed`, are never variables.

use std::ops::Range;

use skald_model::{Cancellation, Result};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::Pattern;
use crate::align::{Aligned, Member, align, outlier_limit};
use crate::token::{Role, Token, tokenize};

/// A position is a variable if this many different words occur there in shapes whose other keywords are equal.
const FEW_WORDS: usize = 4;
/// The threshold after a noun such as `user`. It is the lowest, so a trie node with fewer words has no variable.
const FEW_NAMES: usize = 3;
/// The threshold for shapes that only start alike, or that have hardly any other keywords.
const MANY_WORDS: usize = 12;
/// The threshold at which even a [`Role::Strong`] keyword, such as a verb, is a variable.
const VERY_MANY_WORDS: usize = 32;
/// [`FEW_WORDS`] applies only if a shape has at least this many keywords besides the variable.
const MIN_CONTEXT: usize = 2;
/// The search is repeated, because removing one variable can give shapes equal contexts and so reveal another.
const MAX_PASSES: usize = 3;

/// A shape and its number of lines.
#[derive(Clone, Copy)]
pub(crate) struct WeightedShape<'a> {
    pub(crate) text: &'a str,
    pub(crate) lines: u64,
}

/// Shapes of one kind, and a pattern that matches them.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) pattern: Pattern,
    /// The indexes of the shapes.
    pub(crate) shapes: Vec<usize>,
    /// The number of outcomes among the keywords.
    pub(crate) outcomes: usize,
}

struct Shape<'a> {
    text: &'a str,
    lines: u64,
    tokens: Vec<Token>,
    keywords: Vec<Keyword>,
    /// The index of the keyword that the search has reached.
    cursor: usize,
}

#[derive(Clone, Copy)]
struct Keyword {
    hash: u64,
    /// The hash of all later keywords.
    suffix: u64,
    /// The index in [`Shape::tokens`].
    token: u16,
    role: Role,
}

/// What the shapes of a cluster have in common. A collision of hashes only merges two clusters.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ClusterKey {
    hash: u64,
    keywords: usize,
    /// A wildcard cannot stand for nothing, so either all shapes have text before the keywords, or none.
    starts_with_keyword: bool,
    ends_with_keyword: bool,
}

/// A keyword that may be a variable. Sorting groups occurrences by context, and then by word.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Occurrence {
    context: Context,
    /// The hash of the keyword.
    word: u64,
    shape: usize,
}

/// What follows a keyword in its shape.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Context {
    hash: u64,
    /// The number of different words that make a variable here.
    min_words: usize,
}

/// Clusters distinct shapes. Reordering the input affects only the order of the output, not the grouping.
pub(crate) fn cluster(weighted: &[WeightedShape<'_>], cancellation: &Cancellation) -> Result<Vec<Cluster>> {
    let mut shapes = Vec::with_capacity(weighted.len());
    for shape in weighted {
        cancellation.check()?;
        shapes.push(Shape::new(shape.text, shape.lines));
    }

    for _ in 0..MAX_PASSES {
        let removed = remove_variables(&mut shapes, cancellation)?;
        if removed == 0 {
            break;
        }
    }

    let mut order: Vec<(ClusterKey, usize)> = shapes.iter().map(Shape::key).zip(0..).collect();
    order.sort_unstable();
    let mut clusters = Vec::new();
    for group in order.chunk_by(|(a, _), (b, _)| a == b) {
        cancellation.check()?;
        let members: Vec<_> = group.iter().map(|(_, index)| shapes[*index].member(*index)).collect();
        let keywords = &shapes[members[0].index].keywords;
        let outcomes = keywords.iter().filter(|keyword| keyword.role == Role::Outcome).count();
        for Aligned { pattern, shapes } in align(members) {
            clusters.push(Cluster { pattern, shapes, outcomes });
        }
    }
    Ok(clusters)
}

/// Walks the trie of the keywords, and removes those that are variables. Returns their number.
fn remove_variables(shapes: &mut [Shape<'_>], cancellation: &Cancellation) -> Result<usize> {
    shapes.iter_mut().for_each(Shape::rewind);
    let mut removed = 0;
    // Each node of the trie is a range of `order`: the shapes whose keywords before their cursors are equal.
    let mut order: Vec<usize> = (0..shapes.len()).collect();
    let root = 0..order.len();
    let mut nodes = vec![root];

    while let Some(Range { mut start, end }) = nodes.pop() {
        cancellation.check()?;
        let node = &mut order[start..end];
        node.sort_by_key(|index| shapes[*index].current_hash());

        let has_enough_words = children(shapes, node).nth(FEW_NAMES - 1).is_some();
        if has_enough_words {
            for index in find_variables(shapes, node) {
                let shape = &mut shapes[index];
                shape.keywords.remove(shape.cursor);
                removed += 1;
            }
            node.sort_by_key(|index| shapes[*index].current_hash());
        }

        for child in children(shapes, node) {
            if child.len() >= FEW_NAMES && shapes[child[0]].current_hash().is_some() {
                nodes.push(start..start + child.len());
            }
            start += child.len();
        }
        for index in node {
            shapes[*index].cursor += 1;
        }
    }
    Ok(removed)
}

/// Splits a sorted node of the trie by the keyword at the cursor.
fn children<'n>(shapes: &[Shape<'_>], node: &'n [usize]) -> impl Iterator<Item = &'n [usize]> {
    node.chunk_by(|a, b| shapes[*a].current_hash() == shapes[*b].current_hash())
}

/// Returns the shapes of `node` whose keyword at the cursor is a variable.
fn find_variables(shapes: &[Shape<'_>], node: &[usize]) -> Vec<usize> {
    let mut variables = Vec::new();
    for occurrences in sorted_occurrences(shapes, node).chunk_by(|a, b| a.context == b.context) {
        let min_words = occurrences[0].context.min_words;
        if occurrences.len() < min_words {
            continue;
        }

        let words = interchangeable_words(shapes, occurrences);
        if words.len() >= min_words {
            variables.extend(words.into_iter().flatten().map(|occurrence| occurrence.shape));
        }
    }

    variables.sort_unstable();
    variables.dedup();
    variables
}

/// Lists the keyword at the cursor of each shape of `node`, once for each of its contexts.
fn sorted_occurrences(shapes: &[Shape<'_>], node: &[usize]) -> Vec<Occurrence> {
    let mut occurrences = Vec::new();
    for &index in node {
        let shape = &shapes[index];
        let Some(keyword) = shape.current_keyword() else { continue };
        let min_words = match keyword.role {
            Role::Outcome => continue,
            Role::Name => FEW_NAMES,
            _ if shape.keywords.len() > MIN_CONTEXT => FEW_WORDS,
            _ => MANY_WORDS,
        };
        let context = Context { hash: keyword.suffix, min_words };
        occurrences.push(Occurrence { context, word: keyword.hash, shape: index });

        // If several variables change together, no two shapes have the same remaining keywords. A looser context with a
        // higher threshold covers that case: only the next keyword and the number of keywords must be equal.
        if let Some(next) = shape.following_keyword() {
            let context =
                Context { hash: mix(next.hash, shape.keywords.len() as u64), min_words: MANY_WORDS };
            occurrences.push(Occurrence { context, word: keyword.hash, shape: index });
        }
    }

    occurrences.sort_unstable();
    occurrences
}

/// Groups the `occurrences` of one context by word. Skips outliers, and strong words unless there are very many.
fn interchangeable_words<'o>(shapes: &[Shape<'_>], occurrences: &'o [Occurrence]) -> Vec<&'o [Occurrence]> {
    let mut words: Vec<_> = occurrences.chunk_by(|a, b| a.word == b.word).collect();
    if words.len() < VERY_MANY_WORDS {
        words.retain(|word| {
            shapes[word[0].shape].current_keyword().is_some_and(|keyword| keyword.role <= Role::Word)
        });
    }

    let limit = outlier_limit(words.iter().map(|word| total_lines(shapes, word)).collect());
    words.retain(|word| total_lines(shapes, word) > limit);
    words
}

fn total_lines(shapes: &[Shape<'_>], occurrences: &[Occurrence]) -> u64 {
    occurrences.iter().map(|occurrence| shapes[occurrence.shape].lines).fold(0, u64::saturating_add)
}

impl<'a> Shape<'a> {
    fn new(text: &'a str, lines: u64) -> Self {
        let tokens = tokenize(text);
        let mut keywords = Vec::new();
        for (token, index) in tokens.iter().zip(0..) {
            if token.role.is_keyword() {
                let hash = xxh3_64(text[token.range()].as_bytes());
                keywords.push(Keyword { hash, suffix: 0, token: index, role: token.role });
            }
        }
        Self { text, lines, tokens, keywords, cursor: 0 }
    }

    /// Prepares a pass: moves the cursor to the first keyword, and recomputes the suffix hashes.
    fn rewind(&mut self) {
        self.cursor = 0;
        let mut suffix = 0;
        for keyword in self.keywords.iter_mut().rev() {
            keyword.suffix = suffix;
            suffix = mix(keyword.hash, suffix);
        }
    }

    fn current_keyword(&self) -> Option<Keyword> {
        self.keywords.get(self.cursor).copied()
    }

    fn following_keyword(&self) -> Option<Keyword> {
        self.keywords.get(self.cursor + 1).copied()
    }

    /// Returns the hash of the keyword at the cursor.
    #[inline]
    fn current_hash(&self) -> Option<u64> {
        self.current_keyword().map(|keyword| keyword.hash)
    }

    fn key(&self) -> ClusterKey {
        let mut hash = self.keywords.iter().fold(0, |hash, keyword| mix(keyword.hash, hash));
        if self.keywords.len() < MIN_CONTEXT {
            // With so few keywords, the punctuation must be equal too.
            hash = self.mix_punctuation(hash);
        }

        let starts_with_keyword = match self.keywords.first() {
            Some(first) => self.range(first).start == 0,
            None => self.text.is_empty(),
        };
        let ends_with_keyword =
            self.keywords.last().is_some_and(|last| self.range(last).end == self.text.len());
        ClusterKey { hash, keywords: self.keywords.len(), starts_with_keyword, ends_with_keyword }
    }

    /// Adds the text between the tokens to `hash`.
    fn mix_punctuation(&self, mut hash: u64) -> u64 {
        let mut start = 0;
        for range in self.tokens.iter().map(|token| token.range()) {
            hash = xxh3_64_with_seed(&self.text.as_bytes()[start..range.start], hash);
            start = range.end;
        }
        xxh3_64_with_seed(&self.text.as_bytes()[start..], hash)
    }

    fn range(&self, keyword: &Keyword) -> Range<usize> {
        self.tokens[usize::from(keyword.token)].range()
    }

    fn member(&self, index: usize) -> Member<'_> {
        let keyword_tokens = self.keywords.iter().map(|keyword| keyword.token.into()).collect();
        Member { index, text: self.text, lines: self.lines, tokens: &self.tokens, keyword_tokens }
    }
}

fn mix(value: u64, hash: u64) -> u64 {
    xxh3_64_with_seed(&value.to_le_bytes(), hash)
}
