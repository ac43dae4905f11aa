//! Finds API keys, tokens and passwords in text.
//!
//! An *anchor* is a literal that is part of a credential or precedes one, such as `hf_` or `assw`. One vectorized search
//! finds all anchors, and only their surroundings are inspected:
//!
//! - [`formats`] has the keys that are known by their own shape.
//! - [`assignments`] has the values that are known by their name, such as `api_key=…`.
//!
//! An inspection that finds nothing reads a bounded number of bytes, so the search takes linear time.

mod assignments;
mod formats;
mod values;

use std::ops::Range;
use std::sync::LazyLock;

use aho_corasick::{AhoCorasick, AhoCorasickKind, Input, MatchKind};

use self::formats::{KEY_FORMATS, KeyFormat};
use crate::spans;

/// Finds a credential, given a text and the position of an anchor in it.
type Locate = fn(&[u8], Range<usize>) -> Option<Range<usize>>;

/// The anchors other than the prefixes of [`KEY_FORMATS`]. With more than 64 in all, the search is not vectorized.
const CONTEXT_ANCHORS: [(&str, Locate); 19] = [
    ("://", formats::url_password),
    ("PRIVATE KEY", formats::private_key),
    ("wandb login", formats::wandb_login),
    ("wandb.login", formats::wandb_login),
    ("oken", assignments::locate),
    ("OKEN", assignments::locate),
    ("ecret", assignments::locate),
    ("ECRET", assignments::locate),
    ("assw", assignments::locate),
    ("ASSW", assignments::locate),
    ("assphrase", assignments::locate),
    ("key", assignments::locate),
    ("Key", assignments::locate),
    ("KEY", assignments::locate),
    ("earer", assignments::locate),
    ("uthorization", assignments::locate),
    ("UTHORIZATION", assignments::locate),
    ("ignature", assignments::locate),
    ("sig=", formats::shared_access_signature),
];

static ANCHORS: LazyLock<AhoCorasick> = LazyLock::new(|| {
    let prefixes = KEY_FORMATS.iter().map(|format| format.prefix);
    AhoCorasick::builder()
        .match_kind(MatchKind::LeftmostFirst)
        .kind(Some(AhoCorasickKind::DFA))
        .build(prefixes.chain(CONTEXT_ANCHORS.map(|(anchor, _)| anchor)))
        .expect("the anchors are few and short")
});

/// The resolution of an [`AnchorMap`].
const BLOCK_BYTES: usize = 16;

/// Returns `text` with its credentials masked.
///
/// ```
/// let masked = skald_ingestion_rules::credentials::mask("postgres://ada:hunter2@db/runs");
/// assert_eq!(masked, "postgres://ada:<masked>@db/runs");
/// ```
pub fn mask(text: &str) -> String {
    let mut found: Vec<_> = find(text.as_bytes()).collect();
    String::from_utf8_lossy(&spans::replace(text.as_bytes(), &mut found)).into_owned()
}

/// Returns the positions of the credentials in `text`.
pub(crate) fn find(text: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let mut position = 0;
    std::iter::from_fn(move || {
        loop {
            let anchor = ANCHORS.find(Input::new(text).span(position..text.len()))?;
            let index = anchor.pattern().as_usize();
            let found = match index.checked_sub(KEY_FORMATS.len()) {
                Some(index) => CONTEXT_ANCHORS[index].1(text, anchor.range()),
                None => KeyFormat::locate(&KEY_FORMATS[index], text, anchor.range()),
            };

            position = anchor.start() + 1;
            if let Some(span) = found {
                position = position.max(span.end);
                return Some(span);
            }
        }
    })
}

/// Returns the positions of the credentials in the `value` of a field.
pub(crate) fn find_in_field(name: &[u8], value: &[u8]) -> impl Iterator<Item = Range<usize>> {
    assignments::locate_in_field(name, value).into_iter().chain(find(value))
}

/// Where a buffer has anchors. Searching a whole request is much faster than searching each of its lines.
#[derive(Default)]
pub(crate) struct AnchorMap {
    /// One element for every [`BLOCK_BYTES`]. Empty if there is no anchor.
    blocks: Vec<bool>,
}

impl AnchorMap {
    pub(crate) fn new(buffer: &[u8]) -> Self {
        let mut blocks = Vec::new();
        for anchor in ANCHORS.find_iter(buffer) {
            blocks.resize(buffer.len() / BLOCK_BYTES + 1, false);
            // A match that starts in the framing before a line may conceal one in the line.
            blocks[anchor.start() / BLOCK_BYTES..=anchor.end() / BLOCK_BYTES].fill(true);
        }
        Self { blocks }
    }

    /// Returns `false` if the `len` bytes at `start` have no anchor.
    #[inline]
    pub(crate) fn may_overlap(&self, start: u32, len: u32) -> bool {
        let start = start as usize;
        let blocks = self.blocks.get(start / BLOCK_BYTES..(start + len as usize).div_ceil(BLOCK_BYTES));
        blocks.is_some_and(|blocks| blocks.contains(&true))
    }
}

#[cfg(test)]
mod tests;
