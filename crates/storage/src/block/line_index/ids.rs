//! The id filter tells for each line page which ids are *not* in it.
//!
//! A token is a longest run of ASCII letters and digits inside one line, compared in lower case. It is id-like if it
//! has at least eight characters and a digit. The filter keeps the *anchors* of every id-like token, which are its
//! first and its last eight bytes, with the pages that have them. It also keeps the set of the lengths of each page's
//! id-like tokens.
//!
//! If a line contains a needle, each id-like run of the needle is inside some token of the line, which is then id-like,
//! too. So for a run `t` of the needle, and a page that has such a line:
//!
//! * `t` follows another character of the needle: a token begins exactly where `t` does, its first anchor is in;
//! * `t` is followed by another character of the needle: a token ends where `t` does, its last anchor is in;
//! * otherwise the token may reach beyond `t`: a token at least as long is in the page, and if none is longer, it is
//!   `t` itself, and both anchors are in.
//!
//! So there are no false negatives, wherever in a line the needle lies and wherever a user cuts an id.
//!
//! Pages are taken together in *windows*. The hashes of a window's anchors are divided into equal *buckets*, and the
//! filter lists the pages of each bucket. A list is short, and an id that is not there mostly finds no page that is in both
//! lists.
//!
//! The lists of neighbouring buckets are a *slice* of about a kilobyte. The *head* of the filter tells where slices are. So whoever
//! searches reads the head once, and then two slices for each id, however large the filter is.
//!
//! ```text
//! head:   u32 CRC-32 of what follows · u32 pages · u32 windows · per window: u32 pages, buckets, bits, bytes of its slices
//!         · per page: u64 lengths (bit 63: 63 or more) · per window and slice: u32 end, u32 CRC-32 of the slice
//! slices: those of one window after the other
//! ```
//!
//! A slice has so many buckets that `bucket in the slice * pages of the window + page` is less than 32,768 for all of its
//! pairs. These numbers ascend. Of each distance, less one, the slice has the part above `bits` bits as so many zeros
//! and a one, then the lower `bits` bits. It begins with the lowest bit of its first byte.
//!
//! Older builds wrote head and slices as one section, with smaller slices, and without these checksums.

mod build;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

pub use build::{BuiltIdFilter, IdFilterBuilder};

use super::keys::IdRun;
use super::page_set::PageSet;
use super::{ID_LEN, LineIndexKeys};
use crate::block::error::{Result, corrupt};
use crate::block::fetched::FetchedBytes;
use crate::cache::Weigh;

/// Bytes of the checksum of a head.
const CRC: usize = 4;
const HEAD: usize = 8;
const WINDOW_HEAD: usize = 16;
/// Most pages of a window: a gigabyte of lines. With more, the builder would keep more keys.
const WINDOW_PAGES: usize = 4096;

/// A filter with no more bytes is read as a whole from a bucket, or from a local directory, because that takes one request less.
const WHOLE_MAX_OF_BUCKET: u64 = 1 << 20;
const WHOLE_MAX_OF_DIRECTORY: u64 = 64 << 10;

/// The places of a filter's parts in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdFilterPlace {
    /// The slices.
    pub slices: Range<u64>,
    /// The head, which follows on them.
    pub head: Range<u64>,
}

impl IdFilterPlace {
    /// Returns the place of a filter that ends at `end`; `None` if its head has no bytes.
    pub fn new(end: u64, head_bytes: u64, slices_bytes: u64) -> Option<Self> {
        let start = end.checked_sub(head_bytes).filter(|_| head_bytes > 0)?;
        Some(Self { slices: start.checked_sub(slices_bytes)?..start, head: start..end })
    }

    /// Returns the bytes to read first: all of a small filter, and the head of a large one.
    pub fn first_read(&self, is_in_bucket: bool) -> Range<u64> {
        let whole_max = if is_in_bucket { WHOLE_MAX_OF_BUCKET } else { WHOLE_MAX_OF_DIRECTORY };
        let is_small = self.head.end - self.slices.start <= whole_max;
        if is_small { self.slices.start..self.head.end } else { self.head.clone() }
    }
}

/// The id filter of one block, used as it is stored. Clones share the bytes.
#[derive(Clone, Debug)]
pub struct IdFilter {
    head: Bytes,
    pages: usize,
    windows: Arc<[Window]>,
    /// The slices that were read. A slice that is missing here excludes no page.
    slices: FetchedBytes,
}

/// A form in which filters are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    /// The head and the slices lie apart.
    Apart,
    /// They are one section, as in blocks of older builds.
    Joined,
}

impl Form {
    /// Returns the number of pairs of a bucket and a page that a slice can tell apart.
    const fn slice_pairs(self) -> u32 {
        match self {
            Self::Apart => 32_768,
            Self::Joined => 4096,
        }
    }

    /// Returns the bytes that the head has for each slice.
    const fn slice_record(self) -> usize {
        match self {
            Self::Apart => 8,
            Self::Joined => 4,
        }
    }
}

/// A window, and where its slices are.
#[derive(Clone, Debug)]
struct Window {
    form: Form,
    pages: Range<usize>,
    buckets: u32,
    /// Number of bits of a distance that are stored as they are.
    bits: u32,
    /// The position of the slices' ends in the head.
    ends: usize,
    slices: Range<u64>,
}

impl IdFilter {
    /// Reads a filter. `fetched` has its head, and perhaps slices.
    pub fn read(place: &IdFilterPlace, fetched: FetchedBytes) -> Result<Self> {
        let (start, end) = (place.head.start, place.head.end);
        let head = fetched.bytes(&place.head).ok_or(crate::block::Error::NotFetched { start, end })?;
        let filter = Self::open(head, start)?;
        Ok(if fetched.has(&place.slices) { filter.with_slices(fetched) } else { filter })
    }

    /// Reads a head that begins at `offset` of the file. The slices lie before it.
    pub fn open(mut head: Bytes, offset: u64) -> Result<Self> {
        if head.len() < CRC {
            return Err(damaged("cut short"));
        }
        let crc = head.split_to(CRC);
        if crc != crc32fast::hash(&head).to_le_bytes()[..] {
            return Err(damaged("the checksum of its head does not match"));
        }
        let (pages, mut windows, ends) = read_windows(&head, Form::Apart)?;
        let bytes = windows.last().map_or(0, |w| w.slices.end);
        if ends != head.len() || bytes > offset {
            return Err(damaged("its length is not what it tells"));
        }
        windows.iter_mut().for_each(|w| w.shift(offset - bytes));
        Ok(Self { head, pages, windows: windows.into(), slices: FetchedBytes::new() })
    }

    /// Reads a section of an older build, whose checksum has been verified.
    pub fn open_joined(section: Bytes) -> Result<Self> {
        let (pages, mut windows, ends) = read_windows(&section, Form::Joined)?;
        if ends as u64 + windows.last().map_or(0, |w| w.slices.end) != section.len() as u64 {
            return Err(damaged("its length is not what it tells"));
        }
        windows.iter_mut().for_each(|w| w.shift(ends as u64));
        let slices = FetchedBytes::whole(section.clone());
        Ok(Self { head: section, pages, windows: windows.into(), slices })
    }

    /// Returns the same filter with these slices.
    #[must_use]
    pub fn with_slices(&self, slices: FetchedBytes) -> Self {
        Self { slices, ..self.clone() }
    }

    /// The slices that were read.
    #[cfg(test)]
    pub(super) fn slices(&self) -> &FetchedBytes {
        &self.slices
    }

    /// Returns the places of the slices that tell the pages of all ids in `keys`, without those that are here.
    pub fn missing_slices<'a>(&self, keys: impl IntoIterator<Item = &'a LineIndexKeys>) -> Vec<Range<u64>> {
        let runs = keys.into_iter().flat_map(LineIndexKeys::ids);
        let anchors: Vec<u64> = runs.flat_map(|run| [run.first, run.last]).collect();
        let places = self.windows.iter().flat_map(|window| {
            anchors.iter().filter_map(|anchor| self.slice_place(window, window.slice_of(*anchor).0))
        });
        places.map(|(place, _)| place).filter(|p| !p.is_empty() && !self.slices.has(p)).collect()
    }

    /// Number of line pages.
    pub fn pages(&self) -> usize {
        self.pages
    }

    /// Bytes of the head; of the whole filter in blocks of older builds.
    pub(crate) fn head_len(&self) -> usize {
        self.head.len()
    }

    /// Bytes of memory that the filter takes.
    pub fn memory_bytes(&self) -> usize {
        self.weight()
    }

    /// Number of pages without any id.
    pub fn empty_pages(&self) -> usize {
        (0..self.pages).filter(|page| self.lengths(*page) == 0).count()
    }

    /// The pages that may hold a run of a needle.
    pub(super) fn pages_of(&self, run: &IdRun) -> PageSet {
        let (first, last) = (self.pages_with(run.first), self.pages_with(run.last));
        let may_hold =
            |page: &usize| run.fits(self.lengths(*page), || first.contains(*page), || last.contains(*page));
        (0..self.pages).filter(may_hold).collect()
    }

    /// The pages that may have an anchor.
    fn pages_with(&self, hash: u64) -> PageSet {
        let mut found = PageSet::default();
        for window in &*self.windows {
            let (slice, wanted) = window.slice_of(hash);
            let pages = window.pages.len() as u32;
            let pairs = wanted * pages..(wanted + 1) * pages;
            let Some(slice) = self.slice(window, slice) else {
                window.pages.clone().for_each(|page| found.insert(page as u32));
                continue;
            };
            for_each_pair(slice, window.bits, |pair| {
                if pairs.contains(&pair) {
                    found.insert(window.pages.start as u32 + pair - pairs.start);
                }
                pair < pairs.end
            });
        }
        found
    }

    /// The lengths of the page's id-like tokens, as a set of bits.
    fn lengths(&self, page: usize) -> u64 {
        let at = HEAD + self.windows.len() * WINDOW_HEAD + page * 8;
        u64::from_le_bytes(self.head[at..at + 8].try_into().expect("eight bytes"))
    }

    /// Returns a slice, if it was read and is sound.
    fn slice(&self, window: &Window, number: usize) -> Option<&[u8]> {
        let (place, crc) = self.slice_place(window, number)?;
        let slice = self.slices.get(place).ok()?;
        crc.is_none_or(|crc| crc32fast::hash(slice) == crc).then_some(slice)
    }

    /// Returns the place of a slice and its checksum, if it has one.
    fn slice_place(&self, window: &Window, number: usize) -> Option<(Range<u64>, Option<u32>)> {
        let record = |number: usize| {
            let at = window.ends + number * window.form.slice_record();
            self.head.get(at..at + window.form.slice_record())
        };
        let four = |record: &[u8], at: usize| Some(u32::from_le_bytes(*record.get(at..)?.first_chunk()?));
        let end = |number: usize| four(record(number)?, 0).map(u64::from);
        let (start, end) = (if number == 0 { 0 } else { end(number - 1)? }, end(number)?);
        let place = window.slices.start + start..window.slices.start + end;
        let crc = four(record(number)?, 4);
        (place.start <= place.end && place.end <= window.slices.end).then_some((place, crc))
    }
}

impl Weigh for IdFilter {
    fn weight(&self) -> usize {
        self.head.len() + self.slices.len() + self.windows.len() * size_of::<Window>()
    }
}

/// Reads the number of pages, the windows, and the position after the ends of the slices. The places of slices begin with 0.
fn read_windows(head: &[u8], form: Form) -> Result<(usize, Vec<Window>, usize)> {
    let number = |at: usize| {
        let four = head.get(at..).and_then(<[u8]>::first_chunk).ok_or_else(|| damaged("cut short"))?;
        Ok::<_, crate::block::Error>(u32::from_le_bytes(*four) as usize)
    };
    let (pages, count) = (number(0)?, number(4)?);
    if count > pages {
        return Err(damaged("more windows than pages"));
    }
    let mut windows = Vec::with_capacity(count.min(head.len() / WINDOW_HEAD));
    let (mut first, mut ends, mut slices) = (0, HEAD + count * WINDOW_HEAD + pages * 8, 0);
    for i in 0..count {
        let at = HEAD + i * WINDOW_HEAD;
        let (pages, buckets) = (number(at)?, number(at + 4)? as u32);
        let (bits, bytes) = (number(at + 8)? as u32, number(at + 12)? as u64);
        if pages == 0 || pages > WINDOW_PAGES || buckets == 0 || bits > 16 {
            return Err(damaged("a window is not as one can be"));
        }
        let pages = first..first + pages;
        let window = Window { form, pages, buckets, bits, ends, slices: slices..slices + bytes };
        first = window.pages.end;
        ends += window.count_slices() * form.slice_record();
        slices += bytes;
        windows.push(window);
    }
    if first != pages || ends > head.len() {
        return Err(damaged("its length is not what it tells"));
    }
    Ok((pages, windows, ends))
}

fn damaged(what: &str) -> crate::block::Error {
    corrupt("id filter", what)
}

impl Window {
    fn buckets_of_slice(&self) -> u32 {
        buckets_of_slice(self.form, self.pages.len())
    }

    fn count_slices(&self) -> usize {
        self.buckets.div_ceil(self.buckets_of_slice()) as usize
    }

    /// Returns the number of the slice that has an anchor's bucket, and the number of the bucket in it.
    fn slice_of(&self, hash: u64) -> (usize, u32) {
        let bucket = bucket_of(key_of(hash), self.buckets);
        ((bucket / self.buckets_of_slice()) as usize, bucket % self.buckets_of_slice())
    }

    fn shift(&mut self, by: u64) {
        self.slices = self.slices.start + by..self.slices.end + by;
    }
}

/// Number of buckets in a slice of a window with so many pages.
fn buckets_of_slice(form: Form, pages: usize) -> u32 {
    (form.slice_pairs() / pages as u32).max(1)
}

/// The part of an anchor's hash that decides on its bucket.
fn key_of(hash: u64) -> u32 {
    (hash >> 32) as u32
}

#[inline]
fn bucket_of(key: u32, buckets: u32) -> u32 {
    ((u64::from(key) * u64::from(buckets)) >> 32) as u32
}

/// Calls `each` with the pairs of a slice in order, until it returns false.
fn for_each_pair(slice: &[u8], bits: u32, mut each: impl FnMut(u32) -> bool) {
    let (mut rest, mut word, mut filled) = (slice, 0u64, 0);
    let mut refill = |word: &mut u64, filled: &mut u32| {
        while *filled <= 56
            && let Some((byte, after)) = rest.split_first()
        {
            *word |= u64::from(*byte) << *filled;
            *filled += 8;
            rest = after;
        }
    };
    let mut next = 0u32;
    loop {
        let mut high = 0;
        refill(&mut word, &mut filled);
        while word == 0 {
            // Zeros to the end of the slice fill up its last byte.
            if filled == 0 {
                return;
            }
            high += filled;
            filled = 0;
            refill(&mut word, &mut filled);
        }
        let zeros = word.trailing_zeros();
        high += zeros;
        word = word >> zeros >> 1;
        filled -= zeros + 1;
        refill(&mut word, &mut filled);
        let low = word & ((1 << bits) - 1);
        word >>= bits;
        filled = filled.saturating_sub(bits);
        let pair = next.saturating_add(high << bits | low as u32);
        if !each(pair) {
            return;
        }
        next = pair.saturating_add(1);
    }
}
