//! Groups shapes that have the same keywords, after finding the keywords that are variables.

use std::ops::Range;

use skald_model::{Cancellation, Result};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::Pattern;
use crate::align::{Member, align, outlier_limit};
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

/// Clusters distinct shapes, each given with its number of lines. The result depends on their order only in
/// its own order.
pub(crate) fn cluster(shapes: &[(&str, u64)], cancellation: &Cancellation) -> Result<Vec<Cluster>> {
    let mut shapes: Vec<_> = shapes
        .iter()
        .map(|(text, lines)| cancellation.check().map(|()| Shape::new(text, *lines)))
        .collect::<std::result::Result<_, _>>()?;
    for _ in 0..MAX_PASSES {
        if !remove_variables(&mut shapes, cancellation)? {
            break;
        }
    }
    let mut order: Vec<_> = shapes.iter().map(Shape::key).zip(0..).collect();
    order.sort_unstable();
    let mut clusters = Vec::new();
    for group in order.chunk_by(|a, b| a.0 == b.0) {
        cancellation.check()?;
        let members: Vec<_> = group.iter().map(|(_, index)| shapes[*index].member(*index)).collect();
        let keywords = &shapes[group[0].1].keywords;
        let outcomes = keywords.iter().filter(|keyword| keyword.role == Role::Outcome).count();
        clusters.extend(align(members).into_iter().map(|(pattern, shapes)| Cluster {
            pattern,
            shapes,
            outcomes,
        }));
    }
    Ok(clusters)
}

/// Walks the trie of the keywords, and removes those that are variables. Returns `true` if there were any.
fn remove_variables(shapes: &mut [Shape<'_>], cancellation: &Cancellation) -> Result<bool> {
    shapes.iter_mut().for_each(Shape::rewind);
    let mut found = false;
    let mut order: Vec<usize> = (0..shapes.len()).collect();
    // Each node of the trie is a range of `order`: the shapes whose keywords before their cursors are equal.
    let mut nodes: Vec<Range<usize>> = Vec::from_iter(std::iter::once(0..order.len()));
    while let Some(Range { mut start, end }) = nodes.pop() {
        cancellation.check()?;
        let node = &mut order[start..end];
        let next = |shapes: &[Shape<'_>], index: usize| shapes[index].keyword(0).map(|keyword| keyword.hash);
        node.sort_by_key(|index| next(shapes, *index));
        if node.chunk_by(|a, b| next(shapes, *a) == next(shapes, *b)).nth(FEW_NAMES - 1).is_some() {
            for index in find_variables(shapes, node) {
                let shape = &mut shapes[index];
                shape.keywords.remove(shape.cursor);
                found = true;
            }
            node.sort_by_key(|index| next(shapes, *index));
        }
        for child in node.chunk_by(|a, b| next(shapes, *a) == next(shapes, *b)) {
            if child.len() >= FEW_NAMES && next(shapes, child[0]).is_some() {
                nodes.push(start..start + child.len());
            }
            start += child.len();
        }
        node.iter().for_each(|index| shapes[*index].cursor += 1);
    }
    Ok(found)
}

/// Returns the shapes of `node` whose keyword at the cursor is a variable.
fn find_variables(shapes: &[Shape<'_>], node: &[usize]) -> Vec<usize> {
    // The context of a word, the number of words that make a variable in it, the word, and its shape.
    let mut candidates = Vec::new();
    for index in node {
        let shape = &shapes[*index];
        let Some(keyword) = shape.keyword(0).filter(|keyword| keyword.role != Role::Outcome) else {
            continue;
        };
        let needed = match keyword.role {
            Role::Name => FEW_NAMES,
            _ if shape.keywords.len() > MIN_CONTEXT => FEW_WORDS,
            _ => MANY_WORDS,
        };
        candidates.push((keyword.suffix, needed, keyword.hash, *index));
        // Variables that change together leave no two lines otherwise equal.
        if let Some(next) = shape.keyword(1) {
            candidates.push((mix(next.hash, shape.keywords.len() as u64), MANY_WORDS, keyword.hash, *index));
        }
    }
    candidates.sort_unstable();
    let mut variables = Vec::new();
    let contexts = candidates.chunk_by(|a, b| (a.0, a.1) == (b.0, b.1));
    for context in contexts.filter(|context| context.len() >= context[0].1) {
        let lines = |word: &[(_, _, _, usize)]| {
            word.iter().fold(0u64, |sum, c| sum.saturating_add(shapes[c.3].lines))
        };
        let mut words: Vec<_> = context.chunk_by(|a, b| a.2 == b.2).collect();
        if words.len() < VERY_MANY_WORDS {
            words.retain(|word| {
                shapes[word[0].3].keyword(0).is_some_and(|keyword| keyword.role <= Role::Word)
            });
        }
        let limit = outlier_limit(words.iter().map(|word| lines(word)).collect());
        words.retain(|word| lines(word) > limit);
        if words.len() >= context[0].1 {
            variables.extend(words.into_iter().flatten().map(|candidate| candidate.3));
        }
    }
    variables.sort_unstable();
    variables.dedup();
    variables
}

impl<'a> Shape<'a> {
    fn new(text: &'a str, lines: u64) -> Self {
        let tokens = tokenize(text);
        let keywords =
            tokens.iter().zip(0..).filter(|(token, _)| token.role >= Role::Name).map(|(token, index)| {
                Keyword {
                    hash: xxh3_64(text[token.range()].as_bytes()),
                    suffix: 0,
                    token: index,
                    role: token.role,
                }
            });
        Self { text, lines, keywords: keywords.collect(), tokens, cursor: 0 }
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

    /// Returns what the shapes of a cluster have in common. A collision of hashes only merges two clusters.
    fn key(&self) -> (u64, usize, [bool; 2]) {
        let mut hash = self.keywords.iter().fold(0, |hash, keyword| mix(keyword.hash, hash));
        if self.keywords.len() < MIN_CONTEXT {
            // With so few keywords, the punctuation must be equal too.
            let mut start = 0;
            for range in self.tokens.iter().map(|token| token.range()) {
                hash = xxh3_64_with_seed(&self.text.as_bytes()[start..range.start], hash);
                start = range.end;
            }
            hash = xxh3_64_with_seed(&self.text.as_bytes()[start..], hash);
        }
        // A wildcard cannot stand for nothing, so either all shapes have text before the keywords, or none.
        let range = |keyword: &Keyword| self.tokens[usize::from(keyword.token)].range();
        let is_first =
            self.keywords.first().map_or(self.text.is_empty(), |keyword| range(keyword).start == 0);
        let is_last = self.keywords.last().is_some_and(|keyword| range(keyword).end == self.text.len());
        (hash, self.keywords.len(), [is_first, is_last])
    }

    fn member(&self, index: usize) -> Member<'_> {
        let anchors = self.keywords.iter().map(|keyword| keyword.token.into()).collect();
        Member { index, text: self.text, lines: self.lines, tokens: &self.tokens, anchors }
    }
}

fn mix(value: u64, hash: u64) -> u64 {
    xxh3_64_with_seed(&value.to_le_bytes(), hash)
}
