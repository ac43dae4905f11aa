//! Groups shapes that have the same keywords, after finding the keywords that are variables.

use std::ops::Range;

use skald_model::{Cancellation, Result};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::Pattern;
use crate::align::{Aligned, Member, align, outlier_limit};
use crate::token::{Role, Token, tokenize};

/// The number of words that make a variable if they occur in the same position of otherwise equal lines.
const FEW_WORDS: usize = 4;
/// The number of words that do so after a noun such as `user`.
const FEW_NAMES: usize = 3;
/// The number of words that do so if the lines only start alike, or have hardly any other keywords.
const MANY_WORDS: usize = 12;
/// The number of words that make even a [`Role::Strong`] keyword a variable.
const VERY_MANY_WORDS: usize = 32;
/// The number of keywords that a line needs beside a variable for the variable to be evident.
const MIN_CONTEXT: usize = 2;
/// Finding a variable can make lines equal that reveal another one.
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

/// Clusters distinct shapes. The result depends on their order only in its own order.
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
        node.sort_by_key(|index| shapes[*index].next_word());

        let has_enough_words = children(shapes, node).nth(FEW_NAMES - 1).is_some();
        if has_enough_words {
            for index in find_variables(shapes, node) {
                let shape = &mut shapes[index];
                shape.keywords.remove(shape.cursor);
                removed += 1;
            }
            node.sort_by_key(|index| shapes[*index].next_word());
        }

        for child in children(shapes, node) {
            if child.len() >= FEW_NAMES && shapes[child[0]].next_word().is_some() {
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

/// Splits a sorted node of the trie by the next word.
fn children<'n>(shapes: &[Shape<'_>], node: &'n [usize]) -> impl Iterator<Item = &'n [usize]> {
    node.chunk_by(|a, b| shapes[*a].next_word() == shapes[*b].next_word())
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
        let Some(keyword) = shape.keyword(0) else { continue };
        let min_words = match keyword.role {
            Role::Outcome => continue,
            Role::Name => FEW_NAMES,
            _ if shape.keywords.len() > MIN_CONTEXT => FEW_WORDS,
            _ => MANY_WORDS,
        };
        let context = Context { hash: keyword.suffix, min_words };
        occurrences.push(Occurrence { context, word: keyword.hash, shape: index });

        // Variables that change together leave no two lines otherwise equal.
        if let Some(next) = shape.keyword(1) {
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
            shapes[word[0].shape].keyword(0).is_some_and(|keyword| keyword.role <= Role::Word)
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

    fn rewind(&mut self) {
        self.cursor = 0;
        let mut suffix = 0;
        for keyword in self.keywords.iter_mut().rev() {
            keyword.suffix = suffix;
            suffix = mix(keyword.hash, suffix);
        }
    }

    fn keyword(&self, ahead: usize) -> Option<Keyword> {
        self.keywords.get(self.cursor + ahead).copied()
    }

    /// Returns the hash of the keyword at the cursor.
    #[inline]
    fn next_word(&self) -> Option<u64> {
        self.keyword(0).map(|keyword| keyword.hash)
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
        let anchors = self.keywords.iter().map(|keyword| keyword.token.into()).collect();
        Member { index, text: self.text, lines: self.lines, tokens: &self.tokens, anchors }
    }
}

fn mix(value: u64, hash: u64) -> u64 {
    xxh3_64_with_seed(&value.to_le_bytes(), hash)
}
