//! Finds the settings and versions that a run logs.
//!
//! Most values that differ between two runs are IDs or measurements, so the rules prefer missing a setting to reporting
//! one of those.

use std::sync::LazyLock;

use rustc_hash::FxHashSet;
use skald_records::pattern::Pattern;

/// Longer lines are skipped.
const MAX_LINE_BYTES: usize = 16 << 10;
const MAX_NAME_BYTES: usize = 80;
/// A round number has at most this many significant digits, or is a small multiple of [`BINARY_UNIT`].
const MAX_ROUND_DIGITS: usize = 3;
const BINARY_UNIT: f64 = 256.0;
const MAX_BINARY_SIZE: f64 = 1e7;
/// Words in the names of IDs, addresses, times and measurements.
const NOT_SETTINGS: &str = "id pid tid uid uuid hash seed run job task attempt rank worker device gpu user pod node \
    host hostname ip addr address port dir path file line ts time timestamp date day took elapsed duration latency \
    eta ms s sec secs seconds minutes loss acc accuracy score ppl perplexity reward norm mean avg throughput speed \
    mem memory free used usage util available allocated bytes count total error warning fatal";

/// The keys with which loggers and Airflow describe a record or a task.
static RECORD_KEY: Pattern = Pattern::new(
    r"(?i)^(?:message|msg|event|log|level(?:name|no)?|severity|logger(?:.?name)?|lineno|module|func.?name|(?:thread|process)(?:.?name)?|stream|chan|category|map_index|try_number|state|status|exitcode|was|bundle_version|dep_context|AIRFLOW_CTX_\w+)$",
);
static OTHER_WORDS: LazyLock<FxHashSet<&str>> = LazyLock::new(|| NOT_SETTINGS.split(' ').collect());
static VERSION: Pattern = Pattern::new(r"^v?\d{1,2}\.\d{1,2}\.\d{1,3}(\.?[a-z+-].*)?$");
/// A choice such as `adamw` or `bf16`.
static CHOICE: Pattern = Pattern::new(r"^[A-Za-z][A-Za-z_]{1,19}\d{0,2}$");
static HYPERPARAMETER: Pattern = Pattern::new(
    r"(?i)batch.?size|(?:^|[_.-])(?:lr|bs)$|learning.rate|epochs$|max.steps|seq\w*.len|max.\w*len|accum|world.size|nproc|(?:num|n).(?:gpus|nodes|workers|layers)|parallel.size|precision|dtype$|^[bf][fp]16$|^optim(?:izer)?$|weight.decay|dropout|lora.r|memory.utilization",
);
/// A quick test for any assignment, flag or version, which avoids splitting most lines into words.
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

/// A word of a line.
struct Word<'a> {
    text: &'a str,
    /// The text up to the next word.
    gap: &'a str,
}

/// Returns `true` for the names of the settings that people vary most, such as the batch size.
pub fn is_hyperparameter(name: &str) -> bool {
    HYPERPARAMETER.is_match(name)
}

/// Returns the assignments, flags and versions in `line`.
pub fn assignments(line: &str) -> Vec<Assignment<'_>> {
    // A list of arguments is searched even if an argument such as `epoch=10` makes it look like progress.
    let is_list = line.contains("Namespace(") || line.contains(" --");
    if line.len() > MAX_LINE_BYTES || !HAS_VALUE.is_match(line) || (!is_list && NO_SETTINGS.is_match(line)) {
        return Vec::new();
    }

    let mut words = words(line);
    // Megatron and DeepSpeed fill the space between a name and its value with dots.
    if let Some(name_index) = words.windows(2).position(|pair| pair[1].text.starts_with("...")) {
        words[name_index].gap = "=";
        words.remove(name_index + 1);
    }
    (0..words.len()).filter_map(|index| assignment(&words[index..])).collect()
}

/// Returns the assignment with which `words` start.
fn assignment<'a>(words: &[Word<'a>]) -> Option<Assignment<'a>> {
    let [name_word, value_word, later @ ..] = words else { return None };
    let name = name_word.text.trim_start_matches('-');
    let value = value_word.text.trim_end_matches('.');
    if name.len().max(value.len()) > MAX_NAME_BYTES || !name.contains(|c: char| c.is_ascii_alphabetic()) {
        return None;
    }
    if is_version(name, value) {
        return Some(Assignment { name, value, is_setting: true });
    }

    let is_assigned = assigns(name_word.gap)
        || name_word.text.starts_with("--")
        || (matches!(name_word.gap.trim(), ":" | "|") && is_hyperparameter(name));
    if !is_assigned {
        return None;
    }

    // In `timeout: 30 seconds`, a unit or prose follows, so the first word is not the whole value.
    let continues = value_word.gap == " "
        && name_word.gap.contains([':', '"', '\''])
        && later.first().is_some_and(|next| !assigns(next.gap));
    let is_whole = !continues && !value_word.gap.starts_with([':', '=', '(', '[']);
    Some(Assignment { name, value, is_setting: is_whole && looks_like_setting(name, value) })
}

fn is_version(name: &str, value: &str) -> bool {
    let is_numeric = value.starts_with(|first: char| first.is_ascii_digit());
    (value.contains('.') && VERSION.is_match(value)) || (is_numeric && name.ends_with("ersion"))
}

fn looks_like_setting(name: &str, value: &str) -> bool {
    let is_chosen = !names_something_else(name) && (is_round(value) || CHOICE.is_match(value));
    let is_known = (is_hyperparameter(name) && value.parse::<f64>().is_ok()) || NAMED_INPUT.is_match(name);
    // `context=context` is source code.
    (is_chosen || is_known) && name != value && !RECORD_KEY.is_match(name)
}

fn names_something_else(name: &str) -> bool {
    name.to_ascii_lowercase().split(['_', '.', '/', '-']).any(|word| OTHER_WORDS.contains(word))
        || name.ends_with("Id")
        || name.ends_with("Error")
}

/// Returns `true` if `gap`, the text between two words, is an assignment operator. A colon without spaces or quotes
/// is not, because it belongs to a time, an address or a source location.
fn assigns(gap: &str) -> bool {
    gap != ":" && matches!(gap.trim_matches([' ', '\t', '"', '\'']), "=" | ":")
}

fn words(line: &str) -> Vec<Word<'_>> {
    let mut words = Vec::new();
    let mut rest = &line[gap_len(line)..];
    while !rest.is_empty() {
        let word_len = rest.bytes().take_while(is_word_byte).count();
        let (text, after) = rest.split_at(word_len);
        let (gap, after) = after.split_at(gap_len(after));
        words.push(Word { text, gap });
        rest = after;
    }
    words
}

#[inline]
fn gap_len(text: &str) -> usize {
    text.bytes().take_while(|byte| !is_word_byte(byte)).count()
}

#[inline]
fn is_word_byte(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || b"_.+/%-".contains(byte)
}

/// Returns `true` for a number that a person would choose, such as `3e-05` or `4096`.
fn is_round(text: &str) -> bool {
    let Ok(number) = text.parse::<f64>() else { return false };
    let mantissa = text.split(['e', 'E']).next().unwrap_or(text);
    let significant_digits = mantissa.replace(['.', '-', '+'], "").trim_matches('0').len();
    significant_digits <= MAX_ROUND_DIGITS || (number < MAX_BINARY_SIZE && number % BINARY_UNIT == 0.0)
}
