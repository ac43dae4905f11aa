//! A *signature* identifies a kind of error. It is the same across hosts, ranks, IDs and restarts, and depends on no other record.
//!
//! It is the type of the root cause and the innermost frame of the program's own code, or else the shape of the message:
//!
//! ```text
//! KeyError in checkout (views.py)
//! RuntimeError: CUDA out of memory in step (train.py)      this type says too little without its first words
//! lost node … after … s
//! ```

use crate::pattern::Pattern;
use crate::trace::beginning;
use crate::{Exception, Frame};

const MAX_SHAPE_CHARS: usize = 100;
const MAX_MESSAGE_WORDS: usize = 4;
const MAX_REASON_WORDS: usize = 6;

/// Paths, addresses, host names, and words with digits other than names such as `S3UploadFailed`.
static VARIABLE: Pattern = Pattern::new(concat!(
    r#"[^\s'"(]*[/@][^\s'")]*|\b[A-Z]:\\[^\s'"]*|\b[a-z0-9-]+(?:\.[a-z0-9-]+)*\.(?:com|org|net|io|edu|gov|local|internal|svc)(?::\d+)?(?<after>[^\w.]|$)"#,
    r"|\b(?<keep>[A-Za-z_][\w.]*(?:Error|Exception)|[A-Z][A-Za-z]*\d\d?(?:[A-Z][a-z]{2,}){2,})\b",
    r"|\b[\w.-]*\d(?:[\w.:-]*\w)?|\b[a-f]{8,}\b",
));
/// The value of a key, and a quoted name, unless it names a part of the program, a command or a kind of error.
static VALUE: Pattern = Pattern::new(concat!(
    r#"(?<keep>(?:Error:|named?|attribute|argument) '[^' ]*'|Command '\['[^' ]*'|['"]\w+(?i:error|exception)['"])"#,
    r#"|(?<before>\w=)[^\s"',)\]]+|\B'[^' ]+'\B|\B"[^" ]+"\B"#,
));
/// What follows the first sentence of a message.
static ELABORATION: Pattern = Pattern::new(r"\. [A-Z]|; |\n| \((?:after|at) ");
static CLAUSE_END: Pattern = Pattern::new("[:.;] | = ");
/// An exception's type, or several words. Anything else at the end of a message is data.
static PROSE: Pattern =
    Pattern::new(r"^[\w.]+(?:Error|Exception)\b|^(?:[A-Za-z']+|…)(?: (?:[A-Za-z']+|…))* [A-Za-z]+\b");
/// A list has the same shape at any length.
static REPETITION: Pattern = Pattern::new("…(?:[ ,:]*…)+");

/// The types that programs use for any error.
static GENERIC_TYPE: Pattern = Pattern::new(concat!(
    r"(?:^|[.:])(?:(?:Runtime|Type|Attribute|OS|IO|Accelerator|DistBackend)?(?:Error|Exception)|runtime_error|Throwable)$",
    r"|^(?:|panic|terminate|Assertion|.* .*|\w+Sanitizer)$",
));
/// The files and functions of runtimes, and generated ones.
static RUNTIME: Pattern = Pattern::new(concat!(
    r"^(?:java|javax|jdk|sun|com\.sun|scala|kotlinx?|System|runtime|reflect|testing|log)[./][\w$(]{3}|^runtime/|^panic$|^created by |\$\$|\$Proxy",
    r"|^node:|^internal/|^<(?:frozen|string|anonymous|unknown)|^/rustc/|^library/|/go[\d.-]*/src/[a-z/]+/\w+\.go$",
    r"|^(?:std|core|google|absl|c10|__\w+)::|^(?:_Z|_*(?:abort|raise|gsignal|clone)$|__(?:cxa|libc|GI|assert))",
));
/// Those of installed packages and of common frameworks.
static LIBRARY: Pattern = Pattern::new(concat!(
    r"-packages[/\\]|[/\\][Ll]ib(?:64)?(?:/python|\\)|node_modules|/pkg/mod/|/vendor/|@v\d|\.cargo/",
    r"|^(?:org\.(?:apache|springframework|hibernate|eclipse|jboss|junit|postgresql|mybatis|glassfish)|jakarta|reactor|okhttp3",
    r"|com\.(?:google|fasterxml|mysql|zaxxer|amazonaws|mongodb)|io\.(?:netty|grpc|undertow|lettuce)|redis\.clients)\.",
));
/// What differs between builds: the numbers of closures, and hashes.
static SERIAL: Pattern = Pattern::new(r"[0-9a-f]{8,}|\d+");

/// Returns the part of `message` that is the same whenever the error occurs: its first sentence, with `…` for each value.
///
/// ```
/// let shape = skald_records::signature::shape("cannot read /data/7.bin on gpu7. Try again");
/// assert_eq!(shape, "cannot read … on …");
/// ```
pub fn shape(message: &str) -> String {
    let message = beginning(message.trim());
    let sentence = &message[..ELABORATION.find(message).map_or(message.len(), |rest| rest.start)];
    let masked = mask(&VALUE, &mask(&VARIABLE, sentence));

    let mut shape = REPETITION.replace_all(&masked, "…");
    if let Some((end, _)) = shape.char_indices().nth(MAX_SHAPE_CHARS) {
        shape.replace_range(shape[..end].trim_end_matches('…').len().., "…");
    }
    shape
}

/// Returns the shape of the last clause in the first row of `message`, where a wrapped error has its cause.
///
/// ```
/// let reason = skald_records::signature::reason("failed to save: rpc error: desc = disk 7 is full");
/// assert_eq!(reason, "disk … is full");
/// ```
pub fn reason(message: &str) -> String {
    let row = message.trim().lines().next().unwrap_or_default();
    shape(&row[CLAUSE_END.find_all(row).last().map_or(0, |separator| separator.end)..])
}

/// Returns the shape of `message`, followed by its reason if that lies beyond it.
pub(crate) fn for_message(message: &str) -> String {
    let shape = shape(message);
    let reason = reason(message);
    let prose = &reason[PROSE.find(&reason).unwrap_or_default()];
    let words =
        prose.trim_start_matches(['…', ' ']).split(' ').take(MAX_REASON_WORDS).collect::<Vec<_>>().join(" ");
    if shape.contains(&words) {
        shape
    } else {
        format!("{} … {words}", shape.trim_end_matches(['…', ' ']))
    }
}

/// Replaces the matches of `pattern` with `…`, apart from the groups `before` and `after`. A match of the group `keep` stays.
fn mask(pattern: &Pattern, text: &str) -> String {
    pattern.replace_each(text, |found| {
        if found.get_group_by_name("keep").is_some() { "$keep" } else { "${before}…$after" }
    })
}

/// Returns the signature of a record with this `message` and `chain` of exceptions.
pub(crate) fn for_record(message: &str, chain: &[Exception]) -> String {
    let causes = &chain[..chain
        .iter()
        .skip(1)
        .position(|exception| exception.is_context)
        .map_or(chain.len(), |last| last + 1)];
    let Some(root) = causes.last() else { return for_message(message) };
    // Libraries differ in whether they name the module.
    let kind = root.kind.rsplit('.').next().unwrap_or_default();
    let message = shape(if kind.is_empty() { message } else { &root.message });

    let frames = causes.iter().rev().flat_map(|exception| &exception.frames);
    let mut outside_runtime = frames.clone().filter(|frame| !frame.is_in(&RUNTIME));
    let own = outside_runtime.clone().find(|frame| !frame.is_in(&LIBRARY));
    let Some(frame) = own.or_else(|| outside_runtime.next()) else { return title(kind, &message) };

    // One call into a library can fail in many ways. A single word is a value, such as a key or a host.
    let is_vague = GENERIC_TYPE.is_match(kind) || frames.take(1).any(|innermost| innermost != frame);
    let count = if frame.function.is_empty() {
        usize::MAX
    } else if is_vague && message.contains(' ') {
        MAX_MESSAGE_WORDS
    } else {
        0
    };
    let words: Vec<_> = message.split_whitespace().take(count).collect();
    format!("{} in {}", title(kind, &words.join(" ")), frame.place()).trim_start().to_owned()
}

/// Returns the type and the message of an exception, as in `KeyError: 7`. Either may be empty.
pub fn title(kind: &str, message: &str) -> String {
    let separator = if kind.is_empty() || message.is_empty() { "" } else { ": " };
    [kind, separator, message].concat()
}

impl Frame {
    fn is_in(&self, code: &Pattern) -> bool {
        code.is_match(&self.file) || code.is_match(&self.function)
    }

    fn place(&self) -> String {
        let file = self.file.rsplit(['/', '\\']).next().unwrap_or_default();
        let place = match (self.function.as_str(), file) {
            (name, "") | ("", name) => name.to_owned(),
            (function, file) => format!("{function} ({file})"),
        };
        SERIAL.replace_all(&place, "…").chars().take(2 * MAX_SHAPE_CHARS).collect()
    }
}
