//! Finds API keys, tokens and passwords in text.
//!
//! An *anchor* is a literal that is part of a credential or precedes one, such as `hf_` or `assw`. A vectorized search
//! finds all anchors, and only their surroundings are inspected:
//!
//! - `formats` has the keys that are known by their own shape.
//! - `assignments` has the values that are known by their name, such as `api_key=…`.
//! - `pem` has the private keys, which may take several lines.
//!
//! An inspection that finds nothing reads a bounded number of bytes, or up to the next delimiter of its kind, so
//! the search takes linear time.
//!
//! The `mask` functions serve messages that leave Skald. They also search for `phrases`, which is too slow for ingestion.

mod assignments;
mod formats;
mod pem;
mod phrases;
mod values;

use std::ops::Range;
use std::sync::LazyLock;

use aho_corasick::{AhoCorasick, AhoCorasickKind, Anchored, Input, MatchKind, StartKind};

use self::formats::{KEY_FORMATS, KeyFormat};
use self::pem::PemRows;
use crate::spans;

/// Finds a credential, given a text and the position of an anchor in it.
type Locate = fn(&[u8], Range<usize>) -> Option<Range<usize>>;

/// The anchors other than the prefixes of [`KEY_FORMATS`]. A search for more than 64 is not vectorized.
const CONTEXT_ANCHORS: [(&str, Locate); 27] = [
    ("://", formats::url_password),
    ("PRIVATE KEY", pem::private_key),
    ("wandb login", formats::wandb_login),
    ("wandb.login", formats::wandb_login),
    ("oken", assignments::locate),
    ("OKEN", assignments::locate),
    ("ecret", assignments::locate),
    ("ECRET", assignments::locate),
    ("assw", assignments::locate),
    ("ASSW", assignments::locate),
    ("assphrase", assignments::locate),
    ("ASSPHRASE", assignments::locate),
    ("_PASS", assignments::locate),
    ("_pass", assignments::locate),
    ("PWD", assignments::locate),
    ("Pwd", assignments::locate),
    ("pwd", assignments::locate),
    ("key", assignments::locate),
    ("Key", assignments::locate),
    ("KEY", assignments::locate),
    ("earer", assignments::locate),
    ("EARER", assignments::locate),
    ("uthorization", assignments::locate),
    ("UTHORIZATION", assignments::locate),
    ("ignature", assignments::locate),
    ("IGNATURE", assignments::locate),
    ("sig=", formats::shared_access_signature),
];

/// The length of the shortest anchors.
const SHORT_ANCHOR_BYTES: usize = 3;

/// Tells which anchor starts at a position.
static ANCHORS: LazyLock<AhoCorasick> = LazyLock::new(|| compile(StartKind::Anchored, |_| true));

/// Find all anchors. A search picks its candidates by as many bytes as its shortest anchor has, so two are faster than one.
static SEARCHES: LazyLock<[AhoCorasick; 2]> = LazyLock::new(|| {
    [
        compile(StartKind::Unanchored, |anchor| anchor.len() == SHORT_ANCHOR_BYTES),
        compile(StartKind::Unanchored, |anchor| anchor.len() > SHORT_ANCHOR_BYTES),
    ]
});

const WORD_BITS: usize = u64::BITS as usize;

fn compile(start_kind: StartKind, is_included: fn(&&str) -> bool) -> AhoCorasick {
    let prefixes = KEY_FORMATS.iter().map(|format| format.prefix);
    AhoCorasick::builder()
        .match_kind(MatchKind::LeftmostFirst)
        .start_kind(start_kind)
        .kind(Some(AhoCorasickKind::DFA))
        .build(prefixes.chain(CONTEXT_ANCHORS.map(|(anchor, _)| anchor)).filter(is_included))
        .expect("the anchors are few and short")
}

/// Returns `text` with its credentials masked.
///
/// ```
/// let masked = skald_ingestion_rules::credentials::mask("postgres://ada:hunter2@db/runs");
/// assert_eq!(masked, "postgres://ada:<masked>@db/runs");
/// ```
pub fn mask(text: &str) -> String {
    spans::replace_in_text(text, &mut find_in_text(text.as_bytes()))
}

/// Returns the `value` of a label or field with its credentials masked. The `name` may tell that all of it is one.
///
/// ```
/// assert_eq!(skald_ingestion_rules::credentials::mask_field("db_password", "hunter2"), "<masked>");
/// ```
pub fn mask_field(name: &str, value: &str) -> String {
    let mut found = find_in_text(value.as_bytes());
    found.extend(assignments::locate_in_field(name.as_bytes(), value.as_bytes()));
    spans::replace_in_text(value, &mut found)
}

/// Returns the masked `value` of a label if its `name` tells that it is a credential. Apart from that name, no mask could know.
pub fn mask_by_name(name: &str, value: &str) -> Option<String> {
    let span = assignments::locate_in_field(name.as_bytes(), value.as_bytes())?;
    Some(spans::replace_in_text(value, &mut [span]))
}

/// Masks the credentials in consecutive `lines`, the oldest first. A credential may continue from one line to the next.
pub fn mask_lines<'a>(lines: impl Iterator<Item = &'a mut String>) {
    let mut search = LineSearch::default();
    for line in lines {
        let anchors = AnchorMap::new(line.as_bytes());
        let mut found: Vec<_> =
            search.find(line.as_bytes(), &anchors, 0).chain(phrases::find(line.as_bytes())).collect();
        *line = spans::replace_in_text(line, &mut found);
    }
}

/// Like [`find`], for a text that leaves Skald. It may have been cut out of a PEM key.
pub(crate) fn find_in_text(text: &[u8]) -> Vec<Range<usize>> {
    let mut found = find(text);
    found.extend(phrases::find(text));
    let mut rows = PemRows::default();
    let mut start = 0;
    for row in text.split(|byte| *byte == b'\n') {
        found.extend(rows.find(row, true).map(|span| start + span.start..start + span.end));
        start += row.len() + 1;
    }
    found
}

/// Returns the positions of the credentials in `text`.
fn find(text: &[u8]) -> Vec<Range<usize>> {
    AnchorMap::new(text).find(text, 0).collect()
}

/// Returns the positions of the credentials in the `value` of a field.
pub(crate) fn find_in_field(name: &[u8], value: &[u8]) -> impl Iterator<Item = Range<usize>> {
    assignments::locate_in_field(name, value).into_iter().chain(find(value))
}

/// Finds the credential that belongs to the anchor at `start`.
fn locate(text: &[u8], start: usize) -> Option<Range<usize>> {
    let anchor = ANCHORS.find(Input::new(text).span(start..text.len()).anchored(Anchored::Yes))?;
    let index = anchor.pattern().as_usize();
    match index.checked_sub(KEY_FORMATS.len()) {
        Some(index) => CONTEXT_ANCHORS[index].1(text, anchor.range()),
        None => KeyFormat::locate(&KEY_FORMATS[index], text, anchor.range()),
    }
}

/// Finds the credentials in the lines of one stream, and remembers what a line says about the following ones.
#[derive(Debug, Default)]
pub(crate) struct LineSearch {
    previous_line: PreviousLine,
    pem: PemRows,
}

impl LineSearch {
    /// Returns the positions of the credentials in the next `line`, which is the part of the buffer of `anchors` from `offset` on.
    #[inline]
    pub(crate) fn find<'a>(
        &mut self,
        line: &'a [u8],
        anchors: &'a AnchorMap,
        offset: usize,
    ) -> impl Iterator<Item = Range<usize>> + use<'a> {
        let has_anchor = anchors.first_in(offset..offset + line.len()).is_some();
        let value = self.previous_line.take_value(line);
        if has_anchor {
            self.previous_line.set(line);
        }
        anchors.find(line, offset).chain(value).chain(self.pem.find(line, has_anchor))
    }
}

/// The end of a stream's previous line, if it may be a name whose value follows, as in YAML that is logged line by line.
#[derive(Debug, Default)]
struct PreviousLine(Vec<u8>);

impl PreviousLine {
    const MAX_BYTES: usize = 96;

    fn set(&mut self, line: &[u8]) {
        self.0.extend_from_slice(&line[line.len().saturating_sub(Self::MAX_BYTES)..]);
    }

    /// Finds a credential in `line` that the previous line names, and forgets that line.
    #[inline]
    fn take_value(&mut self, line: &[u8]) -> Option<Range<usize>> {
        if self.0.is_empty() {
            return None;
        }

        let span = self.locate_value(line);
        self.0.clear();
        span
    }

    fn locate_value(&self, line: &[u8]) -> Option<Range<usize>> {
        // The line may have a prefix, such as a rank.
        let key = memchr::memmem::find(&line[..line.len().min(Self::MAX_BYTES)], b"alue")?.checked_sub(1)?;
        let joined = [&self.0, &b"\n"[..], &line[key..]].concat();

        let offset = self.0.len() + 1;
        let span = find(&joined).into_iter().find(|span| span.start >= offset)?;
        Some(key + span.start - offset..key + span.end - offset)
    }
}

/// Where the anchors of a buffer start. Searching a whole request is much faster than searching each of its lines.
#[derive(Default)]
pub(crate) struct AnchorMap {
    /// One bit for each byte, up to the last anchor.
    words: Vec<u64>,
}

impl AnchorMap {
    pub(crate) fn new(buffer: &[u8]) -> Self {
        let mut words = Vec::new();
        for search in &*SEARCHES {
            let mut position = 0;
            while let Some(anchor) = search.find(Input::new(buffer).span(position..buffer.len())) {
                let word = anchor.start() / WORD_BITS;
                words.resize(words.len().max(word + 1), 0);
                words[word] |= 1 << (anchor.start() % WORD_BITS);
                // Anchors may overlap.
                position = anchor.start() + 1;
            }
        }
        Self { words }
    }

    /// Returns the start of the first anchor in `range` of the buffer.
    #[inline]
    pub(crate) fn first_in(&self, range: Range<usize>) -> Option<usize> {
        let mut position = range.start;
        while position < range.end {
            let bits = self.words.get(position / WORD_BITS)? >> (position % WORD_BITS);
            if bits != 0 {
                return Some(position + bits.trailing_zeros() as usize).filter(|start| *start < range.end);
            }
            position = (position + 1).next_multiple_of(WORD_BITS);
        }
        None
    }

    /// Returns the positions of the credentials in `text`, which is the part of the buffer from `offset` on.
    #[inline]
    pub(crate) fn find(&self, text: &[u8], offset: usize) -> impl Iterator<Item = Range<usize>> {
        let mut position = 0;
        std::iter::from_fn(move || {
            loop {
                let start = self.first_in(offset + position..offset + text.len())? - offset;
                position = start + 1;
                if let Some(span) = locate(text, start) {
                    position = position.max(span.end);
                    return Some(span);
                }
            }
        })
    }
}

#[cfg(test)]
mod tests;
