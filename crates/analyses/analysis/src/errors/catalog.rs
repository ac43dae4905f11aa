//! Tells the kinds of records, and finds the words by which a search tells them.

use std::borrow::Cow;
use std::hash::Hasher as _;

use rustc_hash::{FxHashMap, FxHasher};
use skald_model::{LabelsRef, LogEntry};
use skald_records::Record;
use skald_records::envelope::EXCEPTION_ATTRIBUTES;
use skald_records::level::Level;
use skald_records::signature::{shape, title};

use super::ErrorKind;
use crate::patterns::{LEVEL, SERVICE, service};

/// Further kinds are left out.
const MAX_BYTES: usize = 12 << 20;
/// The memory of a kind, apart from its example.
const KIND_BYTES: usize = 1024;
const MAX_MESSAGE_CHARS: usize = 500;
const MAX_PHRASES: usize = 6;
const MIN_PHRASE_BYTES: usize = 3;

#[derive(Default)]
pub(super) struct Catalog {
    kinds: Vec<Described>,
    by_name: FxHashMap<[String; 2], usize>,
    by_outline: FxHashMap<u64, Option<usize>>,
    pub(super) bytes: usize,
}

struct Described {
    kind: ErrorKind,
    /// What all lead lines contain besides the signature. It stands in for the frame, which is on another line.
    wording: Vec<String>,
    starts_trace: bool,
    /// Whether all lead lines have the level of an error.
    has_level: bool,
}

/// Returns a hash in which the records of a service agree that differ only in numbers and IDs.
pub(super) fn outline(entries: &[LogEntry]) -> u64 {
    let mut hasher = FxHasher::default();
    hasher.write(service(&entries[0].labels.stream).as_bytes());

    let texts = entries.iter().map(|entry| &entry.line[..]).chain(attributes(&entries[0]).map(str::as_bytes));
    let is_separator = |byte: &u8| !byte.is_ascii_alphanumeric();
    for piece in texts.flat_map(|text| text.split_inclusive(is_separator)) {
        let (word, separator) =
            piece.split_at(piece.len() - usize::from(piece.last().is_some_and(is_separator)));
        if !is_value(word) {
            hasher.write(word);
        } else if separator == b":" {
            // `node7:` is a launcher's prefix, and `7node:` a part of the message.
            hasher.write_u8(word.last().is_some_and(u8::is_ascii_digit).into());
        }
        if !separator.is_ascii() {
            hasher.write(separator);
        }
    }
    hasher.finish()
}

/// Returns `true` if no signature can have `word`: it has a digit, and does not end like `S3Error` or `OAuth2TokenExpired`.
fn is_value(word: &[u8]) -> bool {
    let lowercase = word.iter().rev().take_while(|byte| byte.is_ascii_lowercase()).count();
    let is_name = lowercase >= 2 && word[..word.len() - lowercase].last().is_some_and(u8::is_ascii_uppercase);
    !is_name && word.iter().any(u8::is_ascii_digit)
}

impl Catalog {
    pub(super) fn is_full(&self) -> bool {
        self.bytes > MAX_BYTES
    }

    /// Returns `true` if the lines of `kind` look like a part of a stack trace.
    pub(super) fn starts_trace(&self, kind: usize) -> bool {
        self.kinds[kind].starts_trace
    }

    /// Returns the number of the kind of the record that is stored in `entries`, or `None` if there is no room for it.
    pub(super) fn classify(&mut self, outline: u64, entries: &[LogEntry], lead: &LogEntry) -> Option<usize> {
        if let Some(known) = self.by_outline.get(&outline) {
            return *known;
        }
        let kind = self.add(entries, lead);
        self.by_outline.insert(outline, kind);
        kind
    }

    fn add(&mut self, entries: &[LogEntry], lead: &LogEntry) -> Option<usize> {
        let labels = &entries[0].labels;
        let text = entries.iter().map(line).collect::<Vec<_>>().join("\n");
        let record = Record::read(&text, labels.structured_metadata.as_ref());
        let name = [service(&labels.stream).to_owned(), record.signature()];
        let lead_text = with_attributes(&line(lead), lead);

        if !self.by_name.contains_key(&name) && !self.is_full() {
            let mut described = Described::new(name.clone(), &record, with_attributes(&text, &entries[0]));
            if entries.len() > 1 {
                described.wording = phrases(&shape(&Record::read(&lead_text, LabelsRef::EMPTY).message));
            }
            self.bytes += KIND_BYTES + described.kind.example.len();
            self.by_name.insert(name.clone(), self.kinds.len());
            self.kinds.push(described);
        }

        let number = *self.by_name.get(&name)?;
        let Described { kind, wording, has_level, .. } = &mut self.kinds[number];
        *has_level &= lead
            .labels
            .structured_metadata
            .get(LEVEL)
            .and_then(Level::from_name)
            .is_some_and(Level::is_error);
        if entries.len() > 1 {
            kind.exact_term.clear();
        }
        for phrases in [&mut kind.phrases, wording] {
            phrases.retain(|phrase| lead_text.contains(phrase));
        }
        Some(number)
    }

    /// Returns the kinds by their numbers, without counts and times.
    pub(super) fn into_kinds(self) -> impl Iterator<Item = ErrorKind> {
        self.kinds.into_iter().map(|described| ErrorKind { search: described.search(), ..described.kind })
    }
}

impl Described {
    fn new([service, signature]: [String; 2], record: &Record, example: String) -> Self {
        let causes = record.exceptions.iter().take_while(|exception| !exception.is_context);
        let titles = causes.map(|exception| first_row(&title(&exception.kind, &exception.message)));
        // The words around a frame are not in the log.
        let quoted =
            if record.exceptions.is_empty() { signature.clone() } else { signature.replace(" in ", "…") };

        Self {
            starts_trace: !record.exceptions.is_empty()
                && record.exceptions.iter().all(|exception| exception.frames.len() <= 1)
                && !example.trim_end().contains('\n'),
            wording: Vec::new(),
            has_level: true,
            kind: ErrorKind {
                message: first_row(&record.message),
                exceptions: titles.filter(|title| !title.is_empty()).collect(),
                phrases: phrases(&quoted),
                exact_term: skald_logql::pipeline::signature_condition(&signature),
                signature,
                service,
                example,
                ..ErrorKind::default()
            },
        }
    }

    fn search(&self) -> String {
        let ErrorKind { service, phrases, .. } = &self.kind;
        let mut terms = Vec::new();
        if !service.is_empty() && !service.contains(['"', '“', '”']) {
            terms.push(format!("{SERVICE}:\"{service}\""));
        }
        terms.extend(self.has_level.then(|| "level>=error".to_owned()));

        let implied = |phrase: &&String| self.wording.iter().any(|longer| longer.contains(*phrase));
        let phrases = phrases.iter().filter(|phrase| !implied(phrase)).chain(&self.wording);
        terms.extend(phrases.take(MAX_PHRASES).map(|phrase| format!("\"{phrase}\"")));
        terms.join(" ")
    }
}

/// Splits a shape at its values, and at the characters that an envelope may escape.
fn phrases(shape: &str) -> Vec<String> {
    let pieces = shape
        .split(": ")
        .flat_map(|part| part.split(|c: char| c.is_control() || "…\"“”\\<>&()\u{fffd}".contains(c)));
    let trimmed = pieces.map(|piece| piece.trim_matches(|c: char| !c.is_alphanumeric()));
    trimmed.filter(|piece| piece.len() >= MIN_PHRASE_BYTES).map(str::to_owned).collect()
}

fn first_row(text: &str) -> String {
    text.chars().take_while(|c| *c != '\n').take(MAX_MESSAGE_CHARS).collect()
}

fn line(entry: &LogEntry) -> Cow<'_, str> {
    String::from_utf8_lossy(&entry.line)
}

fn attributes(entry: &LogEntry) -> impl Iterator<Item = &str> {
    EXCEPTION_ATTRIBUTES.iter().filter_map(|name| entry.labels.structured_metadata.get(name))
}

fn with_attributes(text: &str, entry: &LogEntry) -> String {
    [text].into_iter().chain(attributes(entry)).collect::<Vec<_>>().join("\n")
}
