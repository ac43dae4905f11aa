//! Finds the settings and versions that a run logs.
//!
//! Most values that differ between two runs are IDs or measurements, so the rules prefer missing a setting to reporting
//! one of those.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use rustc_hash::FxHashSet;

use crate::normalize::without_colors;
use crate::pattern::Pattern;

/// Longer lines are skipped.
const MAX_LINE_BYTES: usize = 16 << 10;
const MAX_NAME_BYTES: usize = 80;
/// Words in the names of IDs, addresses, times and measurements.
const NOT_SETTINGS: &str = "id pid tid uid uuid hash seed run job task attempt rank worker device gpu user pod node \
    host hostname ip addr address port dir path file line ts time timestamp date day took elapsed duration latency \
    eta ms s sec secs seconds minutes loss acc accuracy score ppl perplexity reward norm mean avg throughput speed \
    mem memory free used usage util available allocated bytes count total";

static OTHER_WORDS: LazyLock<FxHashSet<&str>> = LazyLock::new(|| NOT_SETTINGS.split(' ').collect());
static VERSION: Pattern = Pattern::new(r"^v?\d{1,2}\.\d{1,2}\.\d{1,3}(\.?[a-z+-].*)?$");
/// A choice such as `adamw` or `bf16`.
static CHOICE: Pattern = Pattern::new(r"^[A-Za-z][A-Za-z_]{1,19}\d{0,2}$");
static HYPERPARAMETER: Pattern = Pattern::new(
    r"(?i)batch.?size|(?:^|[_.-])(?:lr|bs)$|learning.rate|epochs$|max.steps|seq\w*.len|max.\w*len|accum|world.size|nproc|(?:num|n).(?:gpus|nodes|workers|layers)|parallel.size|precision|dtype$|^[bf][fp]16$|^optim(?:izer)?$|weight.decay|dropout|lora.r|memory.utilization",
);
/// Spares splitting most lines into words.
static HAS_VALUE: Pattern = Pattern::new(r#"[A-Za-z]\w*[\s"']*[=:|]|--\w|\.\.\. |\d\.\d+\.\d|ersion"#);
/// Settings whose value is any name.
static NAMED_INPUT: Pattern = Pattern::new(r"(?i)^(?:model|dataset)(?:.name(?:.or.path)?)?$");
/// Lines that report progress, or that quote source code or a model's layers.
static NO_SETTINGS: Pattern =
    Pattern::new(r#"(?i)(?:\b|global_)(?:step|epoch|iter|iteration)\W+\d|\d%\||^\s+\(\w+\): |File ""#);

/// A name with a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assignment<'a> {
    /// The word before the value, without the dashes of a flag.
    pub name: &'a str,
    /// One word.
    pub value: &'a str,
    /// Whether the name and the value look like those of a setting.
    pub is_setting: bool,
}

/// Collects the settings that have a single value.
#[derive(Debug, Default)]
pub(crate) struct Constants(BTreeMap<String, Option<String>>);

impl Constants {
    pub(crate) fn add(&mut self, line: &str) {
        for found in assignments(&without_colors(line)).into_iter().filter(|found| found.is_setting) {
            let value = self.0.entry(found.name.to_owned()).or_insert_with(|| Some(found.value.to_owned()));
            value.take_if(|value| value != found.value);
        }
    }

    pub(crate) fn into_values(self) -> impl Iterator<Item = (String, String)> {
        self.0.into_iter().filter_map(|(name, value)| Some((name, value?)))
    }
}

/// Returns `true` for the names of the settings that people vary most, such as the batch size.
pub fn is_hyperparameter(name: &str) -> bool {
    HYPERPARAMETER.is_match(name)
}

/// Returns the assignments, flags and versions in `line`.
pub fn assignments(line: &str) -> Vec<Assignment<'_>> {
    // A long list of arguments may have one such as `epoch=10`.
    let is_list = line.contains("Namespace(") || line.contains(" --");
    if line.len() > MAX_LINE_BYTES || !HAS_VALUE.is_match(line) || (!is_list && NO_SETTINGS.is_match(line)) {
        return Vec::new();
    }

    let mut words: Vec<_> = words(line).collect();
    // Megatron and DeepSpeed fill the space between a name and its value with dots.
    if let Some(dots) = words.iter().skip(1).position(|[word, _]| word.starts_with("...")) {
        words[dots][1] = "=";
        words.remove(dots + 1);
    }
    (0..words.len()).filter_map(|index| assignment(&words[index..])).collect()
}

/// Returns the assignment with which `words` start.
fn assignment<'a>(words: &[[&'a str; 2]]) -> Option<Assignment<'a>> {
    let [[word, gap], [value, after], later @ ..] = words else { return None };
    let name = word.trim_start_matches('-');
    let value = value.trim_end_matches('.');
    if name.len().max(value.len()) > MAX_NAME_BYTES || !name.contains(|c: char| c.is_ascii_alphabetic()) {
        return None;
    }

    let is_numeric = value.starts_with(|first: char| first.is_ascii_digit());
    if (value.contains('.') && VERSION.is_match(value)) || (is_numeric && name.ends_with("ersion")) {
        return Some(Assignment { name, value, is_setting: true });
    }
    let is_assigned = assigns(gap)
        || word.starts_with("--")
        || (matches!(gap.trim(), ":" | "|") && is_hyperparameter(name));
    if !is_assigned {
        return None;
    }

    let is_other =
        name.to_ascii_lowercase().split(['_', '.', '/', '-']).any(|word| OTHER_WORDS.contains(word))
            || name.ends_with("Id")
            || name.ends_with("Error");
    // A unit or prose follows.
    let continues = *after == " " && gap.contains(':') && later.first().is_some_and(|[_, gap]| !assigns(gap));
    let is_whole = !continues && !after.starts_with([':', '=', '(', '[']);
    let is_chosen = !is_other && (is_round(value) || CHOICE.is_match(value));
    let is_known = (is_hyperparameter(name) && value.parse::<f64>().is_ok()) || NAMED_INPUT.is_match(name);
    Some(Assignment { name, value, is_setting: is_whole && (is_chosen || is_known) })
}

/// A bare colon is part of a time, an address or a source location.
fn assigns(gap: &str) -> bool {
    gap != ":" && matches!(gap.trim_matches([' ', '\t', '"', '\'']), "=" | ":")
}

/// Returns each word of `line` with the text up to the next.
fn words(line: &str) -> impl Iterator<Item = [&str; 2]> {
    let is_word = |byte: u8| byte.is_ascii_alphanumeric() || b"_.+/%-".contains(&byte);
    let length = move |text: &str, of_word| text.bytes().take_while(|byte| is_word(*byte) == of_word).count();
    let mut rest = &line[length(line, false)..];
    std::iter::from_fn(move || {
        let (word, after) = rest.split_at(length(rest, true));
        let gap;
        (gap, rest) = after.split_at(length(after, false));
        (!word.is_empty()).then_some([word, gap])
    })
}

/// Returns `true` for a number that a person would choose, such as `3e-05` or `4096`.
fn is_round(text: &str) -> bool {
    let digits = text.split(['e', 'E']).next().unwrap_or(text).replace(['.', '-', '+'], "");
    text.parse::<f64>()
        .is_ok_and(|number| digits.trim_matches('0').len() <= 3 || (number < 1e7 && number % 256.0 == 0.0))
}
