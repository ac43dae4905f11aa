//! The entries and streams of a Loki push that its decoder skipped.

use std::fmt::Display;

use skald_model::push_report::PushReport;
use skald_model::{Error, Kind};

/// Maximum number of messages in a response. Further errors are only counted.
const MAX_MESSAGES: usize = 10;

/// Collects malformed records. A decoder that is given none fails the whole push instead, as Loki does.
///
/// A skipped stream stays in the push without entries, so that stream indexes match the request.
#[derive(Debug, Default)]
pub struct MalformedRecords {
    error_count: usize,
    messages: Vec<String>,
    /// In ascending order of streams.
    skipped: Vec<SkippedEntries>,
}

#[derive(Debug)]
struct SkippedEntries {
    stream: u32,
    entries: u64,
    bytes: u64,
}

impl MalformedRecords {
    pub(super) fn add_error(&mut self, error: &dyn Display) {
        self.error_count += 1;
        if self.messages.len() < MAX_MESSAGES {
            self.messages.push(error.to_string());
        }
    }

    /// Counts `entries` of the stream with the index `stream`, which take `bytes` of the request.
    pub(super) fn add_entries(&mut self, stream: usize, entries: usize, bytes: usize) {
        let stream = stream as u32;
        let entries = entries as u64;
        let bytes = bytes as u64;

        match self.skipped.last_mut() {
            Some(last) if last.stream == stream => {
                last.entries += entries;
                last.bytes += bytes;
            }
            _ => self.skipped.push(SkippedEntries { stream, entries, bytes }),
        }
    }

    /// Returns the error for the client, given the distributor's error for the well-formed entries.
    pub fn to_error(&self, rejection: Option<Error>) -> Option<Error> {
        let message = match &self.messages[..] {
            [] => return rejection,
            [one] => one.clone(),
            many => format!("{} errors: {}", self.error_count, many.join("; ")),
        };

        Some(match rejection {
            None => Error::invalid(message),
            Some(error) if error.kind == Kind::LimitExceeded => error,
            Some(error) => Error::invalid(format!("{message}; {error}")),
        })
    }

    /// Counts the skipped entries as invalid, unless their stream will be sent again.
    pub fn add_to_report(&self, report: &mut PushReport) {
        for skipped in &self.skipped {
            if report.throttled_streams.binary_search(&skipped.stream).is_err() {
                report.invalid_entries += skipped.entries;
                report.invalid_bytes += skipped.bytes;
            }
        }
    }
}
