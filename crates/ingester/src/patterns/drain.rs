//! Template clustering with the Drain algorithm (He et al., "Drain: An Online Log Parsing Approach with Fixed
//! Depth Tree", ICWS 2017).
//!
//! A line is compared only with templates that have the same token count and first word. If the most similar
//! one reaches the similarity threshold, the line joins it and the differing tokens become variables.
//! Otherwise the line starts a new template.

use rustc_hash::FxHashMap;

use super::tokenizer::{Token, TokenKind, shape_hash};

/// Percentage of a line's non-separator tokens that must match a template.
const MIN_SIMILARITY_PERCENT: usize = 65;
/// Maximum number of first words with their own group, per token count. Other lines share an overflow group.
const MAX_FIRST_WORDS: usize = 24;
/// The shape cache is cleared when it reaches this many entries per template.
const CACHED_SHAPES_PER_TEMPLATE: usize = 8;
/// Estimated memory per template, excluding its text and tokens.
const TEMPLATE_OVERHEAD_BYTES: usize = 160;

/// The templates of one service, with LRU eviction.
#[derive(Debug, Default)]
pub(super) struct DrainTree {
    slots: Vec<Slot>,
    /// Maps a line's hash without its variables ([`shape_hash`]) to its template, which skips the similarity
    /// search.
    shape_cache: FxHashMap<u64, TemplateId>,
    /// The slots of the templates that a line is compared with.
    groups: FxHashMap<GroupKey, Vec<u32>>,
    /// First-word hashes that have their own group, by token count.
    first_words: FxHashMap<u16, Vec<u64>>,
    /// Logical clock for LRU eviction.
    clock: u64,
    memory_bytes: usize,
}

/// A generational index of a template. Becomes invalid when the template is evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct TemplateId {
    slot: u32,
    generation: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct GroupKey {
    token_count: u16,
    first_word: u64,
}

#[derive(Debug)]
struct Slot {
    generation: u32,
    template: Template,
    group: GroupKey,
    last_used: u64,
}

/// A line with some of its tokens replaced by variables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Template {
    /// The concatenated token text. The text of variables may be omitted.
    text: Vec<u8>,
    /// Each token's end offset in `text`, and its kind.
    tokens: Vec<(u32, TokenKind)>,
}

impl DrainTree {
    /// Returns the template that matches a line, creating one if needed. At `max_templates`, evicts the least
    /// recently used template first. If `max_templates` is 0, returns `None` instead of creating a template.
    pub(super) fn insert(
        &mut self,
        line: &[u8],
        tokens: &[Token],
        max_templates: usize,
    ) -> Option<TemplateId> {
        self.clock += 1;
        let shape = shape_hash(line, tokens);
        if let Some(id) = self.shape_cache.get(&shape).copied()
            && self.contains(id)
        {
            self.slots[id.slot as usize].last_used = self.clock;
            return Some(id);
        }
        let group = self.group_key(line, tokens);
        let id = match self.best_match(group, line, tokens) {
            Some(slot) => {
                let found = &mut self.slots[slot as usize];
                found.template.generalize(line, tokens);
                found.last_used = self.clock;
                TemplateId { slot, generation: found.generation }
            }
            None if max_templates == 0 => return None,
            None => self.add(group, Template::from_line(line, tokens), max_templates),
        };
        if self.shape_cache.len() >= self.slots.len() * CACHED_SHAPES_PER_TEMPLATE {
            self.shape_cache.clear();
        }
        self.shape_cache.insert(shape, id);
        Some(id)
    }

    /// Adds a template that was loaded from disk.
    pub(super) fn restore(&mut self, template: Template, max_templates: usize) -> TemplateId {
        self.clock += 1;
        let (line, tokens) = template.to_line();
        let group = self.group_key(&line, &tokens);
        self.add(group, template, max_templates.max(1))
    }

    pub(super) fn get(&self, id: TemplateId) -> Option<&Template> {
        self.contains(id).then(|| &self.slots[id.slot as usize].template)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns the approximate memory usage in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        // A cache entry takes 16 bytes, plus hash table overhead.
        self.memory_bytes + self.shape_cache.capacity() * 24
    }

    fn contains(&self, id: TemplateId) -> bool {
        self.slots.get(id.slot as usize).is_some_and(|s| s.generation == id.generation)
    }

    fn group_key(&mut self, line: &[u8], tokens: &[Token]) -> GroupKey {
        let first = tokens.iter().find(|t| t.kind == TokenKind::Word);
        // 0 is reserved for the overflow group and for lines without a word.
        let first_word = first.map_or(0, |t| shape_hash(line, std::slice::from_ref(t)) | 1);
        let token_count = tokens.len() as u16;
        let first_words = self.first_words.entry(token_count).or_default();
        if !first_words.contains(&first_word) {
            if first_words.len() >= MAX_FIRST_WORDS {
                return GroupKey { token_count, first_word: 0 };
            }
            first_words.push(first_word);
        }
        GroupKey { token_count, first_word }
    }

    fn best_match(&self, group: GroupKey, line: &[u8], tokens: &[Token]) -> Option<u32> {
        let slots = self.groups.get(&group)?;
        let words = tokens.iter().filter(|t| t.kind != TokenKind::Separator).count();
        let threshold = (words * MIN_SIMILARITY_PERCENT).div_ceil(100);
        let scores = slots
            .iter()
            .map(|slot| (self.slots[*slot as usize].template.count_matching(line, tokens), *slot));
        // Break ties in favor of the lowest slot.
        let best = scores.max_by_key(|(matching, slot)| (*matching, std::cmp::Reverse(*slot)))?;
        (best.0 >= threshold).then_some(best.1)
    }

    fn add(&mut self, group: GroupKey, template: Template, max_templates: usize) -> TemplateId {
        self.memory_bytes += template.memory_bytes();
        let last_used = self.clock;
        let slot = if self.slots.len() < max_templates {
            self.slots.push(Slot { generation: 0, template, group, last_used });
            self.slots.len() - 1
        } else {
            let victim = self.slots.iter().enumerate().min_by_key(|(_, s)| s.last_used).map_or(0, |(i, _)| i);
            let slot = &mut self.slots[victim];
            self.memory_bytes -= slot.template.memory_bytes();
            if let Some(slots) = self.groups.get_mut(&slot.group) {
                slots.retain(|s| *s != victim as u32);
                if slots.is_empty() {
                    self.groups.remove(&slot.group);
                }
            }
            *slot = Slot { generation: slot.generation.wrapping_add(1), template, group, last_used };
            victim
        };
        self.groups.entry(group).or_default().push(slot as u32);
        TemplateId { slot: slot as u32, generation: self.slots[slot].generation }
    }
}

impl Template {
    fn from_line(line: &[u8], tokens: &[Token]) -> Self {
        let mut template = Self { text: Vec::new(), tokens: Vec::with_capacity(tokens.len()) };
        for token in tokens {
            if token.kind != TokenKind::Variable {
                template.text.extend_from_slice(&line[token.start as usize..token.end as usize]);
            }
            template.tokens.push((template.text.len() as u32, token.kind));
        }
        template
    }

    /// Rebuilds a template from [`Template::parts`]. Returns `None` if the text is not UTF-8 or the token
    /// offsets are invalid.
    pub(super) fn from_parts(text: Vec<u8>, tokens: Vec<(u32, TokenKind)>) -> Option<Self> {
        std::str::from_utf8(&text).ok()?;
        let mut start = 0;
        for (end, _) in &tokens {
            text.get(start..*end as usize)?;
            start = *end as usize;
        }
        Some(Self { text, tokens })
    }

    /// Returns the text and the token table, for serialization.
    pub(super) fn parts(&self) -> (&[u8], &[(u32, TokenKind)]) {
        (&self.text, &self.tokens)
    }

    fn iter_tokens(&self) -> impl Iterator<Item = (&[u8], TokenKind)> {
        let mut start = 0;
        self.tokens.iter().map(move |(end, kind)| {
            let token_text = &self.text[start..*end as usize];
            start = *end as usize;
            (token_text, *kind)
        })
    }

    /// Converts the template back to a tokenized line. Variables may be empty.
    fn to_line(&self) -> (Vec<u8>, Vec<Token>) {
        let mut start = 0;
        let token = |(end, kind): &(u32, TokenKind)| {
            let token = Token { start, end: *end, kind: *kind };
            start = *end;
            token
        };
        (self.text.clone(), self.tokens.iter().map(token).collect())
    }

    /// Counts the words and variables that match the line at the same position. Token counts must be equal.
    fn count_matching(&self, line: &[u8], tokens: &[Token]) -> usize {
        let is_match = |((token_text, kind), token): &((&[u8], TokenKind), &Token)| match (kind, token.kind) {
            (TokenKind::Separator, _) | (_, TokenKind::Separator) => false,
            (TokenKind::Variable, TokenKind::Variable) => true,
            _ => *token_text == &line[token.start as usize..token.end as usize],
        };
        self.iter_tokens().zip(tokens).filter(is_match).count()
    }

    /// Turns every token that differs from the line into a variable.
    fn generalize(&mut self, line: &[u8], tokens: &[Token]) {
        let mut start = 0;
        for ((end, kind), token) in self.tokens.iter_mut().zip(tokens) {
            let token_text = &self.text[start..*end as usize];
            start = *end as usize;
            if token.kind != *kind || token_text != &line[token.start as usize..token.end as usize] {
                *kind = TokenKind::Variable;
            }
        }
    }

    /// Renders the template in LogQL pattern filter syntax.
    pub(super) fn render(&self) -> String {
        let mut out: Vec<u8> = Vec::with_capacity(self.text.len() + 16);
        let mut after_variable = false;
        let mut pending_joiner: &[u8] = &[];
        for (token_text, kind) in self.iter_tokens() {
            match kind {
                TokenKind::Variable => {
                    // Collapse `<_>:<_>` into `<_>`.
                    if !after_variable {
                        out.extend_from_slice(b"<_>");
                    }
                    (after_variable, pending_joiner) = (true, &[]);
                }
                _ if after_variable && pending_joiner.is_empty() && is_joiner(token_text) => {
                    pending_joiner = token_text
                }
                _ => {
                    out.extend_from_slice(std::mem::take(&mut pending_joiner));
                    out.extend_from_slice(token_text);
                    after_variable = false;
                }
            }
        }
        out.extend_from_slice(pending_joiner);
        String::from_utf8(out).unwrap_or_default()
    }

    fn memory_bytes(&self) -> usize {
        TEMPLATE_OVERHEAD_BYTES
            + self.text.capacity()
            + self.tokens.capacity() * size_of::<(u32, TokenKind)>()
    }
}

/// Returns `true` for separators that occur within timestamps, addresses and paths.
fn is_joiner(separator: &[u8]) -> bool {
    matches!(separator, b":" | b"/" | b"," | b"://")
}
