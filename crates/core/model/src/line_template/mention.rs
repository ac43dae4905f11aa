//! Finds how a line template mentions the name of a field.

use memchr::memmem::Finder;

use super::{TemplateColumn, WordSearch, verbatim_fragments};

/// How the lines of a template contain the last word of a name, in any ASCII case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Mention {
    /// Not at all, or without the first word.
    None = 0,
    /// Once, in `"name":` or `name=`.
    Key = 1,
    /// In another way, or that is not known.
    Other = 2,
}

/// Searches templates for a name.
///
/// ```
/// use skald_model::line_template::{Mention, NameSearch};
///
/// let mut search = NameSearch::new(b"http_status", b"status");
/// assert_eq!(search.find(b"GET / http_status=ok"), Mention::Key);
/// assert_eq!(search.find(b"bad status http_status=ok"), Mention::Other);
/// assert_eq!(search.find(b"status=ok"), Mention::None);
/// ```
#[derive(Debug)]
pub struct NameSearch<'a> {
    name: &'a [u8],
    last_word: Finder<'a>,
    /// A template has this wherever its line has the last word.
    fragment: Finder<'a>,
    /// The same for the first word, if the name has several.
    first_fragment: Option<Finder<'a>>,
    lowercase: Vec<u8>,
}

impl<'a> NameSearch<'a> {
    /// Creates a search for `name`, which ends with the lowercase `last_word`.
    pub fn new(name: &'a [u8], last_word: &'a [u8]) -> Self {
        let first_word = name
            .iter()
            .position(|byte| !byte.is_ascii_alphanumeric())
            .map(|end| name[..end].to_ascii_lowercase());
        Self {
            name,
            last_word: Finder::new(last_word),
            fragment: Finder::new(longest_fragment(last_word)),
            first_fragment: first_word.map(|word| Finder::new(longest_fragment(&word)).into_owned()),
            lowercase: Vec::new(),
        }
    }

    /// Returns for each code of `templates` how its lines mention the name.
    pub fn find_all(&mut self, templates: &TemplateColumn) -> Vec<Mention> {
        templates.map(&WordSearch::for_lowercase(self.last_word.needle()), Mention::None, |template| {
            self.find(template)
        })
    }

    /// Returns how the lines of `template` mention the name.
    pub fn find(&mut self, template: &[u8]) -> Mention {
        template.clone_into(&mut self.lowercase);
        self.lowercase.make_ascii_lowercase();
        let Some(first) = self.fragment.find(&self.lowercase) else { return Mention::None };

        if self.may_be_rewritten() {
            return Mention::Other;
        }
        if self.first_fragment.as_ref().is_some_and(|fragment| fragment.find(&self.lowercase).is_none()) {
            return Mention::None;
        }

        let is_unique =
            self.lowercase.get(first + 1..).is_some_and(|rest| self.fragment.find(rest).is_none());
        if is_unique && self.is_key() { Mention::Key } else { Mention::Other }
    }

    /// An escape could spell the name a second time, or change the value. Parsers also replace U+FFFD with a space.
    fn may_be_rewritten(&self) -> bool {
        const REPLACEMENT: &[u8] = "\u{fffd}".as_bytes();
        let text = &self.lowercase;
        memchr::memchr2_iter(b'\\', REPLACEMENT[0], text)
            .any(|offset| text[offset] == b'\\' || text[offset..].starts_with(REPLACEMENT))
    }

    fn is_key(&self) -> bool {
        let Some(word) = self.last_word.find(&self.lowercase) else { return false };
        let (head, after) = self.lowercase.split_at(word + self.last_word.needle().len());
        let (before, name) = head.split_at(head.len().saturating_sub(self.name.len()));
        name.eq_ignore_ascii_case(self.name)
            && matches!((before, after), ([.., b'"'], [b'"', b':', ..]) | ([] | [.., b' '], [b'=', ..]))
    }
}

fn longest_fragment(word: &[u8]) -> &[u8] {
    verbatim_fragments(word).into_iter().max_by_key(|fragment| fragment.len()).unwrap_or_default()
}
