//! Plain text, timestamped on arrival. Entries point into the request body, which is copied only to repair invalid Unicode.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use skald_model::batch::Entries;
use skald_model::label_text::parse_pushed_labels;
use skald_model::{EntryRef, Error, Labels, Limits, Push, PushLabels, PushStream, Timestamp};

use crate::arrival::ArrivalClock;
use crate::budget::{DecodeBudget, DecodeError};
use crate::lines::{ranges, split};
use crate::state_report::is_report_stream;
use crate::utf8::{self, MAX_CHAR_BYTES, strip_bom};
use crate::utf16;

/// Decodes the body of one request.
pub struct Decoder {
    /// The stream of all entries.
    pub labels: Labels,
    /// The limits of the tenant.
    pub limits: Arc<Limits>,
    /// Timestamps the lines.
    pub arrival: Arc<ArrivalClock>,
    /// When the request arrived.
    pub now: Timestamp,
}

impl Decoder {
    /// Makes an entry of every line, including empty ones, and several of an oversized line.
    ///
    /// # Errors
    /// Fails if `budget` is too small, or the repaired text exceeds 4 GiB.
    pub fn decode(&self, body: Bytes, mut budget: DecodeBudget) -> Result<Push, DecodeError> {
        let body = repair(body, &mut budget)?;
        let body = body.slice_ref(strip_bom(&body));
        let max_bytes = max_piece_bytes(&self.labels, &self.limits);
        let count = pieces(&body, max_bytes).count();
        budget.try_reserve(count * size_of::<EntryRef>())?;

        let first_timestamp = self.arrival.reserve(count, self.now);
        let mut refs = Vec::with_capacity(count);
        for (line, timestamp) in pieces(&body, max_bytes).zip(first_timestamp..) {
            let line_len = line.end - line.start;
            refs.push(EntryRef {
                timestamp,
                line_start: line.start,
                line_len,
                metadata_start: 0,
                metadata_len: 0,
            });
        }

        let stream = PushStream { labels: PushLabels::Set(self.labels.clone()), entries: 0..count as u32 };
        let entries = Entries { body, refs, ..Entries::default() };
        Ok(Push { streams: vec![stream], entries, ..Push::default() })
    }
}

/// Parses the labels of a request, such as `{a="b"}`. An empty text means no labels.
///
/// # Errors
/// `InvalidArgument` if the labels are malformed or too many.
pub fn parse_labels(text: &str, limits: &Limits) -> Result<Labels, Error> {
    // The parser would skip leading text as a metric name.
    let text = text.trim();
    if !text.is_empty() && !text.starts_with('{') {
        return Err(Error::invalid(r#"couldn't parse labels: expected a set such as {job="backup"}"#));
    }
    let labels = parse_pushed_labels(text, usize::MAX)
        .map_err(|e| Error::invalid(format!("couldn't parse labels: {e}")))?;

    check_label_count(labels.len(), limits)?;
    Ok(labels)
}

/// Checks the number of labels that a request gives to every entry, so that it is rejected before it is decoded.
pub(crate) fn check_label_count(count: usize, limits: &Limits) -> Result<(), Error> {
    let limit = limits.max_label_names_per_series;
    if count > limit {
        return Err(Error::invalid(format!(
            "request assigns {count} labels to each entry; limit {limit} (see \
             limits_config.max_label_names_per_series)"
        )));
    }
    Ok(())
}

/// Converts UTF-16, or replaces each byte of invalid UTF-8.
pub(crate) fn repair(body: Bytes, budget: &mut DecodeBudget) -> Result<Bytes, DecodeError> {
    if simdutf8::basic::from_utf8(&body).is_ok() {
        return Ok(body);
    }

    if let Cow::Owned(converted) = utf16::convert(&body, budget)? {
        return Ok(converted.into());
    }

    budget.reserve_body(utf8::repaired_len(&body))?;
    Ok(utf8::repair(&body).into_owned().into())
}

/// Returns the size above which a line is split. Lines stay whole if the tenant prefers truncation, and so do state reports.
fn max_piece_bytes(labels: &Labels, limits: &Limits) -> usize {
    if limits.max_line_size == 0 || limits.max_line_size_truncate || is_report_stream(labels) {
        return usize::MAX;
    }
    // A piece must have space for any UTF-8 character.
    limits.max_line_size.max(MAX_CHAR_BYTES)
}

fn pieces(body: &[u8], max_bytes: usize) -> impl Iterator<Item = Range<u32>> {
    ranges(body).flat_map(move |line| {
        let mut end = line.start as u32;
        split(&body[line], max_bytes).map(move |piece| {
            let start = end;
            end += piece.len() as u32;
            start..end
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a decoder whose arrival times start at 0.
    fn decoder(limits: Limits) -> Decoder {
        Decoder { labels: Labels::empty(), limits: limits.into(), arrival: Arc::default(), now: 0 }
    }

    /// Formats each entry as `timestamp line`.
    fn decode(body: &[u8], decoder: &Decoder) -> Vec<String> {
        let Push { entries, .. } = decoder.decode(body.to_vec().into(), DecodeBudget::default()).unwrap();
        let describe = |entry: &EntryRef| {
            format!("{} {}", entry.timestamp, str::from_utf8(entries.line(entry)).unwrap())
        };
        entries.refs.iter().map(describe).collect()
    }

    #[test]
    fn rejects_labels_that_are_no_set() {
        for (labels, is_valid) in [("", true), (r#"{a="b"}"#, true), ("zz", false), (r#"zz{a="b"}"#, false)] {
            assert_eq!(parse_labels(labels, &Limits::default()).is_ok(), is_valid, "{labels}");
        }
    }

    #[test]
    fn keeps_every_line_in_order_across_requests() {
        let decoder = decoder(Limits::default());
        assert_eq!(
            decode(b"a\na\r\n\n \n1%\r2%\nbad \xff\xe2\x82", &decoder),
            ["0 a", "1 a", "2 ", "3  ", "4 1%\r2%", "5 bad \u{fffd}\u{fffd}\u{fffd}"]
        );
        assert_eq!(decode(b"a\n", &decoder), ["6 a"]);
        assert!(decode(b"", &decoder).is_empty());
    }

    #[test]
    fn splits_oversized_line_unless_it_is_truncated() {
        let limits = Limits { max_line_size: 4, ..Limits::default() };
        let split = decode("aaaaaaaaaaaü\nb".as_bytes(), &decoder(limits.clone()));
        assert_eq!(split, ["0 aaaa", "1 aaaa", "2 aaa", "3 ü", "4 b"]);
        let limits = Limits { max_line_size_truncate: true, ..limits };
        assert_eq!(decode(b"aaaaa", &decoder(limits)), ["0 aaaaa"]);
    }

    #[test]
    fn does_not_split_a_state_report() {
        let labels = Labels::from_pairs([("stream", "run_state")]);
        let decoder = Decoder { labels, ..decoder(Limits { max_line_size: 4, ..Limits::default() }) };
        assert_eq!(decode(b"aaaaa", &decoder), ["0 aaaaa"]);
    }

    #[test]
    fn converts_utf16_and_removes_byte_order_mark() {
        let text = "\u{feff}zwölf\r\n";
        let little_endian = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for body in [Vec::from(text), little_endian, big_endian] {
            assert_eq!(decode(&body, &decoder(Limits::default())), ["0 zwölf"]);
        }
    }

    #[test]
    fn stays_within_budget() {
        let body = Bytes::from("line\n".repeat(100));
        let budget = DecodeBudget { remaining_bytes: body.len(), ..DecodeBudget::default() };
        assert!(matches!(decoder(Limits::default()).decode(body, budget), Err(DecodeError::BudgetExceeded)));
    }
}
