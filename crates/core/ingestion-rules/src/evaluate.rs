//! Decides what happens to one entry.

use std::ops::Range;

use skald_formats::state_report;
use skald_logql::PipelineTask;
use skald_model::labels::pack_pair_bytes;
use skald_model::{Labels, LabelsRef, Timestamp};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::MASK;
use crate::credentials::{self, AnchorMap, LineSearch};
use crate::regex_mask::RegexMask;
use crate::reports;
use crate::rules::{Effect, Rule, RuleSet};
use crate::spans;

/// What happens to an entry.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It is stored as it is.
    Keep,
    /// It is not stored.
    Drop,
    /// It is stored with this line and structured metadata.
    Mask {
        /// The masked line.
        line: Vec<u8>,
        /// The masked structured metadata, in [packed](Labels::packed) form.
        metadata: Vec<u8>,
    },
}

/// What one rule has done. An entry that several rules would discard counts for the first, and for no mask.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// The entries that the rule has masked or discarded.
    pub entries: u64,
    /// The size of the masked text, or of the discarded lines.
    pub bytes: u64,
}

/// Applies a [`RuleSet`] to the entries of one stream after another, and counts the outcomes.
#[derive(Debug)]
pub struct Evaluator<'a> {
    rules: &'a [Rule],
    /// Parallel to `rules`. Created on first use.
    pipelines: Vec<Option<PipelineTask>>,
    counts: Vec<Count>,
    stream: Labels,
    has_reports: bool,
    /// The rules whose selector matches `stream`: those that discard, and then the masks.
    selected: Vec<usize>,
    credentials: LineSearch,
}

/// An entry, and which of its parts are worth searching for credentials.
#[derive(Clone, Copy)]
pub(crate) struct Entry<'a> {
    pub(crate) timestamp: Timestamp,
    pub(crate) line: &'a [u8],
    pub(crate) metadata: LabelsRef<'a>,
    /// The anchors of a buffer that has the line at `line_offset`.
    pub(crate) line_anchors: &'a AnchorMap,
    pub(crate) line_offset: usize,
    pub(crate) metadata_has_anchor: bool,
}

/// The text to mask in one entry.
#[derive(Default)]
struct Findings {
    line: Vec<Range<usize>>,
    metadata: Vec<ValueSpan>,
}

/// A part of a value of structured metadata.
struct ValueSpan {
    /// The position of the pair.
    pair: usize,
    span: Range<usize>,
}

impl<'a> Evaluator<'a> {
    /// Creates an evaluator. Call [`Self::start_stream`] before the first entry.
    pub fn new(rules: &'a RuleSet) -> Self {
        let rules = rules.rules();
        Self {
            rules,
            pipelines: rules.iter().map(|_| None).collect(),
            counts: vec![Count::default(); rules.len()],
            stream: Labels::empty(),
            has_reports: false,
            selected: Vec::new(),
            credentials: LineSearch::default(),
        }
    }

    /// Sets the stream of the following entries.
    pub fn start_stream(&mut self, labels: &Labels) {
        let rules = self.rules;
        if self.stream != *labels {
            self.credentials = LineSearch::default();
        }
        self.stream = labels.clone();
        self.has_reports = labels.get(state_report::LABEL) == Some(state_report::LABEL_VALUE);
        self.selected.clear();
        self.selected.extend(
            (0..rules.len()).filter(|index| rules[*index].compiled.selector.matches(labels.as_ref())),
        );
        self.selected.sort_by_key(|index| !matches!(rules[*index].effect, Effect::Discard { .. }));
    }

    /// Returns what each rule has done so far, in the order of [`RuleSet::rules`].
    pub fn counts(&self) -> &[Count] {
        &self.counts
    }

    /// Returns what happens to an entry of the current stream.
    pub fn evaluate(&mut self, timestamp: Timestamp, line: &[u8], metadata: LabelsRef<'_>) -> Outcome {
        self.evaluate_entry(&Entry {
            timestamp,
            line,
            metadata,
            line_anchors: &AnchorMap::new(line),
            line_offset: 0,
            metadata_has_anchor: true,
        })
    }

    #[inline]
    pub(crate) fn evaluate_entry(&mut self, entry: &Entry<'_>) -> Outcome {
        if self.has_reports {
            return self.evaluate_report(entry);
        }

        let mut findings = Findings::default();
        for position in 0..self.selected.len() {
            let index = self.selected[position];
            let bytes = match &self.rules[index].effect {
                Effect::Discard { rate, seed } => {
                    if !is_sampled(entry, *rate, *seed) && self.passes_filters(index, entry) == Some(true) {
                        self.count(index, entry.line.len());
                        return Outcome::Drop;
                    }
                    0
                }
                // If the filters fail to run, masking is the safe choice.
                Effect::MaskRegex(_) if self.passes_filters(index, entry) == Some(false) => 0,
                Effect::MaskRegex(regex) => findings.add_matches(regex, entry),
                Effect::MaskCredentials => findings.add_credentials(entry, &mut self.credentials),
            };
            if bytes > 0 {
                self.count(index, bytes);
            }
        }

        findings.mask(entry)
    }

    /// The status of a run rests on its reports, so they are never discarded, and stay valid. A mask sees the whole line, and
    /// then each string as if it were a line, because an escape can hide a match.
    #[cold]
    fn evaluate_report(&mut self, entry: &Entry<'_>) -> Outcome {
        let mut findings = Findings::default();
        for position in 0..self.selected.len() {
            let index = self.selected[position];
            let whole = self.find_masked(index, entry);
            let spans = reports::spans_in_strings(entry.line, whole.line, |text| {
                let line_anchors = &AnchorMap::new(text);
                let string =
                    Entry { line: text, metadata: LabelsRef::EMPTY, line_anchors, line_offset: 0, ..*entry };
                self.find_masked(index, &string).line
            });

            let in_metadata = whole.metadata.iter().map(|found| &found.span);
            let bytes = spans.iter().chain(in_metadata).map(Range::len).sum();
            if bytes > 0 {
                self.count(index, bytes);
            }
            findings.line.extend(spans);
            findings.metadata.extend(whole.metadata);
        }

        match findings.mask(entry) {
            Outcome::Mask { line, metadata } => Outcome::Mask { line: state_report::repair(line), metadata },
            outcome => outcome,
        }
    }

    /// Returns what the rule `index` masks in `entry`, whatever entries came before it.
    fn find_masked(&mut self, index: usize, entry: &Entry<'_>) -> Findings {
        let mut findings = Findings::default();
        match &self.rules[index].effect {
            Effect::Discard { .. } => 0,
            Effect::MaskRegex(_) if self.passes_filters(index, entry) == Some(false) => 0,
            Effect::MaskRegex(regex) => findings.add_matches(regex, entry),
            Effect::MaskCredentials => findings.add_credentials(entry, &mut LineSearch::default()),
        };
        findings
    }

    /// Returns `None` if the entry exceeds the bounds of a pipeline.
    fn passes_filters(&mut self, index: usize, entry: &Entry<'_>) -> Option<bool> {
        let Rule { compiled: query, effect, .. } = &self.rules[index];
        if !query.predicate.matches(entry.line) {
            return Some(false);
        }

        let Some(pipeline) = &query.pipeline else { return Some(true) };
        let task = self.pipelines[index].get_or_insert_with(|| match effect {
            Effect::Discard { .. } => pipeline.task().requiring_certainty(),
            Effect::MaskRegex(_) | Effect::MaskCredentials => pipeline.task(),
        });
        task.accepts(entry.timestamp, entry.line, &self.stream, entry.metadata).ok()
    }

    fn count(&mut self, index: usize, bytes: usize) {
        self.counts[index].entries += 1;
        self.counts[index].bytes += bytes as u64;
    }
}

/// Returns `true` for the fraction `rate` of all entries, and always for the same ones.
fn is_sampled(entry: &Entry<'_>, rate: f64, seed: u64) -> bool {
    const HASHES: f64 = (1u64 << f64::MANTISSA_DIGITS) as f64;
    let hash = || {
        let time_seed = xxh3_64_with_seed(&entry.timestamp.to_le_bytes(), seed);
        xxh3_64_with_seed(entry.line, time_seed) >> (u64::BITS - f64::MANTISSA_DIGITS)
    };
    rate > 0.0 && (hash() as f64) < rate * HASHES
}

impl Findings {
    /// Returns the number of bytes that it has found, other than earlier masks.
    fn add_matches(&mut self, regex: &RegexMask, entry: &Entry<'_>) -> usize {
        let mut bytes = 0;
        regex.find(entry.line, |span| {
            if entry.line[span.clone()] != *MASK.as_bytes() {
                bytes += span.len();
                self.line.push(span);
            }
        });
        for (pair, (_, value)) in entry.metadata.iter_bytes().enumerate() {
            regex.find(value, |span| {
                if value[span.clone()] != *MASK.as_bytes() {
                    bytes += span.len();
                    self.metadata.push(ValueSpan { pair, span });
                }
            });
        }
        bytes
    }

    /// Returns the number of bytes that it has found.
    #[inline]
    fn add_credentials(&mut self, entry: &Entry<'_>, search: &mut LineSearch) -> usize {
        let mut bytes = 0;
        for span in search.find(entry.line, entry.line_anchors, entry.line_offset) {
            bytes += span.len();
            self.line.push(span);
        }

        if entry.metadata_has_anchor {
            for (pair, (name, value)) in entry.metadata.iter_bytes().enumerate() {
                for span in credentials::find_in_field(name, value) {
                    bytes += span.len();
                    self.metadata.push(ValueSpan { pair, span });
                }
            }
        }
        bytes
    }

    #[inline]
    fn mask(mut self, entry: &Entry<'_>) -> Outcome {
        if self.line.is_empty() && self.metadata.is_empty() {
            return Outcome::Keep;
        }

        self.metadata.sort_by_key(|found| found.pair);
        let mut found = self.metadata.into_iter().peekable();

        let mut metadata = Vec::new();
        for (pair, (name, value)) in entry.metadata.iter_bytes().enumerate() {
            let in_value = std::iter::from_fn(|| found.next_if(|found| found.pair == pair));
            let mut value_spans: Vec<_> = in_value.map(|found| found.span).collect();
            pack_pair_bytes(&mut metadata, name, &spans::replace(value, &mut value_spans));
        }
        Outcome::Mask { line: spans::replace(entry.line, &mut self.line), metadata }
    }
}
