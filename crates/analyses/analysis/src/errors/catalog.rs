//! Tells the kinds of records, and finds the words by which a search tells them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::Hasher as _;

use rustc_hash::{FxHashMap, FxHasher};
use skald_model::{LabelsRef, LogEntry};
use skald_records::Record;
use skald_records::envelope::EXCEPTION_ATTRIBUTES;
use skald_records::level::Level;
use skald_records::origin::{Origin, Part};
use skald_records::signature::{error_code, shape, title};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::ErrorKind;
use crate::patterns::{LEVEL, SERVICE, service};
use crate::records::read_record;

/// Further kinds are left out.
const MAX_BYTES: usize = 12 << 20;
/// The memory of a kind, apart from its example.
const KIND_BYTES: usize = 1024;
const MAX_MESSAGE_CHARS: usize = 500;
const MAX_PHRASES: usize = 6;
const MIN_PHRASE_BYTES: usize = 3;

/// The kinds of the records that were classified. A kind is known by the hash of its service and its signature.
#[derive(Default)]
pub(super) struct Catalog {
    /// Whether it is for a report, which has only errors, and describes them. Otherwise any record has a kind.
    pub(super) is_for_report: bool,
    described: BTreeMap<u64, Described>,
    by_outline: FxHashMap<u64, Option<Class>>,
    pub(super) bytes: usize,
}

/// What the text of a record says about it.
#[derive(Clone, Copy)]
pub(super) struct Class {
    pub(super) kind: u64,
    /// Whether it looks like a part of a stack trace.
    pub(super) is_fragment: bool,
}

struct Described {
    kind: ErrorKind,
    /// What all lead lines contain besides the signature. It stands in for the frame, which is on another line.
    wording: Vec<String>,
    /// Whether all lead lines have the level of an error.
    has_level: bool,
}

/// Returns a hash in which the records of a service agree that differ only in IDs, and in numbers other than an error code.
pub(super) fn outline(entries: &[LogEntry]) -> u64 {
    let mut hasher = FxHasher::default();
    hasher.write(Origin::for_entry(&entries[0]).get(Part::Service).unwrap_or_default().as_bytes());
    hasher.write_u8(has_error_level(&entries[0]).into());
    for entry in entries {
        hasher.write(error_code(&line(entry)).unwrap_or_default().as_bytes());
    }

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

    /// Classifies the record that is stored in `entries`. Returns `None` if it does not count, or if a report has no room for its kind.
    pub(super) fn classify(&mut self, outline: u64, entries: &[LogEntry], lead: &LogEntry) -> Option<Class> {
        if let Some(known) = self.by_outline.get(&outline) {
            return *known;
        }
        let class = self.add(entries, lead);
        self.by_outline.insert(outline, class);
        class
    }

    fn add(&mut self, entries: &[LogEntry], lead: &LogEntry) -> Option<Class> {
        let (record, text) = read_record(entries);
        let signature = record.signature();
        let owner = Origin::for_entry(lead).get(Part::Service).unwrap_or_default();
        let class = Class {
            kind: xxh3_64_with_seed(signature.as_bytes(), xxh3_64(owner.as_bytes())),
            is_fragment: !record.exceptions.is_empty()
                && record.exceptions.iter().all(|exception| exception.frames.len() <= 1)
                && !with_attributes(&text, &entries[0]).trim_end().contains('\n'),
        };
        if !self.is_for_report {
            return Some(class);
        }
        if !record.is_error() && !has_error_level(&entries[0]) {
            return None;
        }

        let lead_text = with_attributes(&line(lead), lead);
        if !self.described.contains_key(&class.kind) && !self.is_full() {
            let example = with_attributes(&text, &entries[0]);
            let mut described = Described::new(service(&lead.labels.stream), signature, &record, example);
            if entries.len() > 1 {
                described.wording = phrases(&shape(&Record::read(&lead_text, LabelsRef::EMPTY).message));
            }
            self.bytes += KIND_BYTES + described.kind.example.len();
            self.described.insert(class.kind, described);
        }

        let Described { kind, wording, has_level } = self.described.get_mut(&class.kind)?;
        *has_level &= has_error_level(lead);
        if entries.len() > 1 {
            kind.exact_term.clear();
        }
        for phrases in [&mut kind.phrases, wording] {
            phrases.retain(|phrase| lead_text.contains(phrase));
        }
        Some(class)
    }

    /// Returns the kinds with their hashes, without counts and times.
    pub(super) fn into_kinds(self) -> impl Iterator<Item = (u64, ErrorKind)> {
        let described = self.described.into_iter();
        described.map(|(hash, described)| (hash, ErrorKind { search: described.search(), ..described.kind }))
    }
}

pub(super) fn level(entry: &LogEntry) -> Level {
    let stated = entry.labels.structured_metadata.get(LEVEL).or_else(|| entry.labels.stream.get(LEVEL));
    stated.and_then(Level::from_name).unwrap_or(Level::Unknown)
}

pub(super) fn has_error_level(entry: &LogEntry) -> bool {
    level(entry).is_error()
}

impl Described {
    fn new(service: &str, signature: String, record: &Record, example: String) -> Self {
        let causes = record.exceptions.iter().take_while(|exception| !exception.is_context);
        let titles = causes.map(|exception| first_row(&title(&exception.kind, &exception.message)));
        // The words around a frame are not in the log.
        let quoted =
            if record.exceptions.is_empty() { signature.clone() } else { signature.replace(" in ", "…") };

        Self {
            wording: Vec::new(),
            has_level: true,
            kind: ErrorKind {
                message: first_row(&record.message),
                exceptions: titles.filter(|title| !title.is_empty()).collect(),
                phrases: phrases(&quoted),
                exact_term: skald_logql::pipeline::signature_condition(&signature),
                signature,
                service: service.to_owned(),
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
