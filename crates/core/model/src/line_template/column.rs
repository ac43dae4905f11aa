//! The templates of a row group, in a front-coded dictionary that is searched without decoding it.
//!
//! Sorted templates share more than half of their text with the previous one, so each stores only the rest. The shared prefix
//! never ends inside a *word*, a run of ASCII letters and non-ASCII characters. Every word is therefore stored in one piece,
//! and belongs to that template and to the following ones that share it:
//!
//! ```text
//! template             shared  suffix
//! cache error: full    0       cache error: full
//! cache error: gone    13      gone
//! cache evicted ◦      6       evicted ◦
//! ```

use super::{is_wildcard, verbatim_fragments};
use crate::required::{Clause, ClauseSearch, RequiredLiteral};

/// Each suffix follows the length of the shared prefix as a `u16`, and its own length as a `u32`.
const HEADER_BYTES: usize = size_of::<u16>() + size_of::<u32>();

/// The line template of each row of a row group.
///
/// ```
/// use skald_model::line_template::{TemplateColumn, WordSearch};
///
/// let dictionary = TemplateColumn::encode_dictionary(&[b"disk error: full", b"disk error: gone", b"disk ok"]);
/// let column = TemplateColumn::new(dictionary, vec![2, 0, 1]).unwrap();
/// assert_eq!(column.map(&WordSearch::for_lowercase(b"error"), 0, <[u8]>::len), [16, 16, 0]);
/// ```
#[derive(Clone, Debug)]
pub struct TemplateColumn {
    dictionary: Vec<u8>,
    entries: Vec<Entry>,
    codes: Vec<u16>,
}

/// A template: `shared` bytes of the previous one, and then `start..end` of the dictionary.
#[derive(Clone, Copy, Debug)]
struct Entry {
    shared: usize,
    start: usize,
    end: usize,
}

impl Entry {
    fn template_len(self) -> usize {
        self.shared + self.end - self.start
    }
}

/// Finds the templates that have some words. It may also find others.
#[derive(Clone, Debug)]
pub struct WordSearch(Option<ClauseSearch>);

impl WordSearch {
    /// Finds every template.
    pub const ALL: Self = Self(None);

    /// Finds the templates whose lines may satisfy all `clauses`.
    pub(super) fn new(clauses: &[Clause<'_>]) -> Self {
        let words: Vec<_> =
            clauses.iter().flat_map(|clause| clause.fragments(clause.unless, verbatim_words)).collect();
        Self(ClauseSearch::new(&words))
    }

    /// Finds the templates whose lines may contain the lowercase `text` in any ASCII case.
    pub fn for_lowercase(text: &[u8]) -> Self {
        Self::new(&[Clause { literals: vec![RequiredLiteral { text, folded: true }], ..Clause::default() }])
    }
}

fn verbatim_words(text: &[u8]) -> Vec<&[u8]> {
    verbatim_fragments(text)
        .into_iter()
        .flat_map(|fragment| fragment.split(|byte| !is_word_byte(*byte)))
        .collect()
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphabetic() || !(byte.is_ascii() || is_wildcard(byte))
}

fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    const CHUNK_BYTES: usize = 8;
    let chunks = std::iter::zip(a.as_chunks::<CHUNK_BYTES>().0, b.as_chunks::<CHUNK_BYTES>().0);
    let len = CHUNK_BYTES * chunks.take_while(|(a, b)| a == b).count();
    len + std::iter::zip(&a[len..], &b[len..]).take_while(|(a, b)| a == b).count()
}

impl TemplateColumn {
    /// Encodes `templates`, which take the least room if they are sorted.
    pub fn encode_dictionary(templates: &[&[u8]]) -> Vec<u8> {
        let mut dictionary = Vec::new();
        let mut previous: &[u8] = &[];
        for template in templates {
            let common = common_prefix_len(previous, template).min(u16::MAX.into());
            let shared =
                template[..common].iter().rposition(|byte| !is_word_byte(*byte)).map_or(0, |last| last + 1);

            dictionary.extend_from_slice(&(shared as u16).to_le_bytes());
            dictionary.extend_from_slice(&((template.len() - shared) as u32).to_le_bytes());
            dictionary.extend_from_slice(&template[shared..]);
            previous = template;
        }
        dictionary
    }

    /// Creates a column from an [encoded](Self::encode_dictionary) `dictionary` and the index of each row's template.
    /// Returns `None` if either is malformed.
    pub fn new(dictionary: Vec<u8>, codes: Vec<u16>) -> Option<Self> {
        let count = usize::from(codes.iter().copied().fold(0, u16::max)) + 1;
        let mut entries = Vec::with_capacity(count);
        let mut entry = Entry { shared: 0, start: 0, end: 0 };
        for _ in 0..count {
            let [low, high, len @ ..] = *dictionary.get(entry.end..)?.first_chunk::<HEADER_BYTES>()?;
            let shared = usize::from(u16::from_le_bytes([low, high]));
            if shared > entry.template_len() {
                return None;
            }

            let start = entry.end + HEADER_BYTES;
            entry = Entry { shared, start, end: start + u32::from_le_bytes(len) as usize };
            entries.push(entry);
        }
        (entry.end == dictionary.len()).then_some(Self { dictionary, entries, codes })
    }

    /// Returns the index of each row's template.
    #[inline]
    pub fn codes(&self) -> &[u16] {
        &self.codes
    }

    /// Returns the number of distinct templates.
    pub fn code_count(&self) -> usize {
        self.entries.len()
    }

    /// Returns a table, indexed by code, with the result of `map` for the templates that `search` finds, and with `otherwise`
    /// for the others.
    pub fn map<T: Clone>(
        &self,
        search: &WordSearch,
        otherwise: T,
        mut map: impl FnMut(&[u8]) -> T,
    ) -> Vec<T> {
        let mut results = vec![otherwise; self.entries.len()];
        let mut template = Vec::new();
        let mut next = 0;
        for code in self.find(search) {
            self.advance(&mut template, &self.entries[next..=code]);
            results[code] = map(&template);
            next = code + 1;
        }
        results
    }

    /// Turns a table that is indexed by code into one that is indexed by row.
    pub fn by_row<T: Copy>(&self, by_code: &[T]) -> impl Iterator<Item = T> {
        self.codes.iter().map(move |code| by_code[usize::from(*code)])
    }

    /// Returns the codes that `search` finds, in ascending order.
    fn find(&self, search: &WordSearch) -> Vec<usize> {
        let Some(search) = search.0.as_ref().filter(|search| search.applies_to(&self.dictionary)) else {
            return (0..self.entries.len()).collect();
        };

        let mut codes = Vec::new();
        let mut next = 0;
        search.for_each_hit(&self.dictionary, |hit| {
            let first = next + self.entries[next..].iter().take_while(|entry| entry.end <= hit).count();
            let Entry { shared, start, .. } = self.entries[first];
            let offset = shared + hit.saturating_sub(start);

            // Further hits in these templates have a larger offset, so no later template shares them.
            next = first
                + 1
                + self.entries[first + 1..].iter().take_while(|entry| entry.shared > offset).count();
            codes.extend(first..next);
            self.entries[next - 1].end
        });
        codes
    }

    /// Replaces `template`, which precedes `entries`, with the last of them. Going backwards copies each byte only once.
    fn advance(&self, template: &mut Vec<u8>, entries: &[Entry]) {
        let mut missing = entries.last().map_or(0, |last| last.template_len());
        template.resize(missing, 0);
        for entry in entries.iter().rev() {
            if entry.shared < missing {
                template[entry.shared..missing]
                    .copy_from_slice(&self.dictionary[entry.start..][..missing - entry.shared]);
                missing = entry.shared;
            }
        }
    }

    /// Returns the approximate memory use in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.dictionary.capacity() + size_of_val(&self.entries[..]) + size_of_val(&self.codes[..])
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn finds_and_decodes_every_template_with_the_text(
            templates in prop::collection::btree_set("[xyYéè :]{0,9}", 1..60),
            text in "[xyé ]{1,4}",
        ) {
            let bytes: Vec<_> = templates.iter().map(String::as_bytes).collect();
            let column = TemplateColumn::new(TemplateColumn::encode_dictionary(&bytes), (0..bytes.len() as u16).collect()).unwrap();
            let found = column.map(&WordSearch::for_lowercase(text.as_bytes()), None, |template| Some(template.to_vec()));

            for (template, found) in templates.iter().zip(found) {
                match found {
                    Some(found) => prop_assert_eq!(found, template.as_bytes()),
                    None => prop_assert!(!template.to_ascii_lowercase().contains(&text), "missed {template}"),
                }
            }
        }
    }

    #[test]
    fn rejects_malformed_dictionaries() {
        let dictionary = TemplateColumn::encode_dictionary(&[b"a b", b"a c"]);
        assert!(TemplateColumn::new(dictionary.clone(), vec![0, 1]).is_some());
        assert!(TemplateColumn::new(dictionary.clone(), vec![0, 2]).is_none());
        assert!(TemplateColumn::new(dictionary[..dictionary.len() - 1].to_vec(), vec![0, 1]).is_none());
        assert!(TemplateColumn::new(dictionary[HEADER_BYTES + 3..].to_vec(), vec![0]).is_none());
    }
}
