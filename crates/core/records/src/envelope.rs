//! Unwraps the *envelopes* of a line: JSON, logfmt, the console format of structlog, and the prefixes of syslog and of container runtimes, however they are nested.
//!
//! ```
//! use skald_model::LabelsRef;
//! use skald_records::envelope::Contents;
//!
//! let contents = Contents::new(r#"log="{\"msg\":\"saved\",\"step\":7}""#, LabelsRef::EMPTY);
//! assert_eq!((&*contents.message, contents.fields.get("step")), ("saved", Some("7")));
//! ```

mod console;
mod fields;

use std::borrow::Cow;
use std::hash::BuildHasher as _;

use rustc_hash::FxBuildHasher;
use skald_model::LabelsRef;

pub use self::console::split_string;
pub use self::fields::Fields;
use crate::header::process_prefix_len;
use crate::level::Level;
use crate::pattern::Pattern;
use crate::signature::title;
use crate::trace::{PYTHON_FRAME, PYTHON_START};

/// The structured metadata in which OpenTelemetry's `exception.*` attributes are stored.
pub const EXCEPTION_ATTRIBUTES: [&str; 3] = ["exception_type", "exception_message", "exception_stacktrace"];

/// A regular expression for what precedes the text in an envelope, for queries that cannot unwrap it.
pub const LEAD_PATTERN: &str = r#"(?:.*?\b(?i:log|message|msg|event|text|body|_entry)\\*(?:": ?|=)\\*["']|[^\[]*?\d\d:\d\d:\d\d\S* (?:\S+ ){0,6}?)"#;

const MAX_DEPTH: usize = 6;

/// The fields in which loggers put the message. Some use several.
const MESSAGE_KEYS: [&str; 3] = ["msg", "message", "event"];
/// The fields that hold it otherwise, among them those of shippers.
const TEXT_KEYS: [&str; 12] = [
    "log",
    "_entry",
    "_msg",
    "body",
    "@message",
    "@m",
    "@mt",
    "RenderedMessage",
    "MessageTemplate",
    "textPayload",
    "short_message",
    "fields.message",
];
pub(crate) const ERROR_KEYS: [&str; 2] = ["error", "err"];
const STACK_KEYS: [&str; 16] = [
    "exception.stacktrace",
    "attributes.exception.stacktrace",
    "error.stack_trace",
    "error.stack",
    "err.stack",
    "exc_info",
    "exc_text",
    "exception",
    "error_detail",
    "traceback",
    "stack_trace",
    "stacktrace",
    "stack",
    "throwable",
    "thrown.extendedStackTrace",
    "@x",
];
/// The fields with the type and the message of an exception.
const EXCEPTION_KEYS: [[&str; 2]; 6] = [
    ["exception.type", "exception.message"],
    ["attributes.exception.type", "attributes.exception.message"],
    ["error.type", "error.message"],
    ["error.kind", "error.message"],
    ["err.type", "err.message"],
    ["thrown.name", "thrown.message"],
];

/// The fields with which shippers say where a line was written.
const WRITER_KEYS: [&str; 6] =
    ["stream", "_HOSTNAME", "_PID", "container_id", "kubernetes.pod_name", "kubernetes.container_name"];

/// The prefix of a container runtime or a CI system, and the header of RFC 5424.
static TRANSPORT: Pattern = Pattern::new(concat!(
    r"^(?:\d{4}-\d\d-\d\dT[\d:]{8}(?:\S+ std(?:out|err) [FP]|\.\d{7,9}Z)",
    r"|<\d{1,3}>1 (?:\S+ ){5}(?:-|(?:\[[^\]]*\])+))(?: |$)",
));
/// The time and the host that syslog daemons and `journalctl` write.
static SYSLOG: Pattern = Pattern::new(
    r"^(?:<\d{1,3}>)?(?:[A-Z][a-z]{2} [ \d]\d [\d:.]{8,15}|\d{4}-\d\d-\d\dT[\d:.]{8,15}[+-]\d\d:?\d\d) [a-z0-9][\w.-]*(?: |$)",
);
static SYSLOG_TAG: Pattern = Pattern::new(r"^(?:[\w./@-]+\[\d+\]|[a-z][a-z0-9_./-]*):(?: |$)");
/// Words that begin a message, although they stand where a host or a tag would.
static MESSAGE_WORD: Pattern = Pattern::new(
    r"^(?:step|epoch|iter\w*|loss|rank|at|\d+|srun|slurmstepd\S*|wandb|socket\.\w+):?$|^[a-z]+(?:ing|ed)$",
);

/// What the envelopes of a line hold.
#[derive(Debug)]
pub struct Contents<'a> {
    /// The innermost text, which may have a prefix, a header and several rows. It is the line itself if that has no envelope.
    pub message: Cow<'a, str>,
    /// The exception in a field or in attributes, as its runtime would print it, or empty.
    pub exception: String,
    /// The other fields of the envelopes.
    pub fields: Fields,
    /// Whether syslog or the journal has given the line a priority.
    pub has_priority: bool,
    /// A hash of the host, the process and the standard stream that the envelopes name, or 0. A record has only one writer.
    pub writer: u64,
}

impl<'a> Contents<'a> {
    /// Unwraps `line`. `attributes` is its structured metadata.
    pub fn new(line: &'a str, attributes: LabelsRef<'_>) -> Self {
        let [kind, message, stack] =
            EXCEPTION_ATTRIBUTES.map(|name| attributes.get(name).unwrap_or_default());
        let mut contents = Self {
            message: line.into(),
            exception: format_exception(kind, message, stack),
            fields: Fields::default(),
            has_priority: false,
            writer: 0,
        };

        if line.trim_end().contains('\n') && line.lines().take(2).all(is_wrapped) {
            contents.unwrap_joined(line);
            return contents;
        }
        for _ in 0..MAX_DEPTH {
            let inner =
                strip_transport(&contents.message, &mut contents.writer).or_else(|| contents.unwrap_fields());
            let Some(inner) = inner else { break };
            contents.message = inner.into();
        }

        for name in WRITER_KEYS.iter().filter_map(|key| contents.fields.get(key)) {
            add_writer(&mut contents.writer, name);
        }
        contents.has_priority =
            contents.was_wrapped() && (line.starts_with('<') || contents.fields.get("PRIORITY").is_some());

        // A logger's formatter may have put the exception into the message as well.
        if contents.message.contains(contents.exception.trim()) {
            contents.exception.clear();
        }
        contents
    }

    /// Returns `true` if the line had an envelope, or an exception in its attributes.
    pub fn was_wrapped(&self) -> bool {
        matches!(self.message, Cow::Owned(_)) || !self.exception.is_empty()
    }

    /// Returns `true` if a structured logger wrote the line, and not only a shipper wrapped it.
    pub fn is_structured(&self) -> bool {
        ["level", "levelname", "log.level", "severity"].iter().any(|name| self.fields.get(name).is_some())
    }

    /// Returns the record as a plain logger would write it: the message, and then the exception.
    pub fn into_text(self) -> Cow<'a, str> {
        if self.exception.is_empty() {
            self.message
        } else {
            format!("{}\n{}", self.message, self.exception).into()
        }
    }

    /// Unwraps lines that were joined with their envelopes. The fields are those of the first.
    fn unwrap_joined(&mut self, lines: &str) {
        let mut rows = Vec::new();
        for line in lines.lines() {
            let mut contents = Contents::new(line, LabelsRef::EMPTY);
            if rows.is_empty() {
                self.fields = std::mem::take(&mut contents.fields);
                self.writer = contents.writer;
            }
            rows.push(contents.into_text());
        }
        self.message = rows.join("\n").into();
    }

    /// Returns the text in the message, if that is a structured record, and keeps its fields.
    fn unwrap_fields(&mut self) -> Option<String> {
        let mut rest = &*self.message;
        for _ in 0..MAX_DEPTH {
            let Some(len) = process_prefix_len(rest) else { break };
            rest = &rest[len..];
        }
        let prefix = &self.message[..self.message.len() - rest.len()];

        let mut fields = Fields::parse(rest).or_else(|| console::parse(rest))?;
        // The fields of a Kubernetes event say more than its message.
        if fields.get("reason").is_some() && fields.get("kind").or(fields.get("exit_code")).is_some() {
            return None;
        }

        let exception = take_exception(&mut fields);
        let message = take_message(&mut fields);
        self.fields.prepend(fields);
        if !exception.is_empty() {
            self.exception = exception;
        } else if message.is_none() {
            return None;
        }
        Some(format!("{prefix}{}", message.unwrap_or_default().trim_end_matches(['\n', '\r'])))
    }
}

fn is_wrapped(line: &str) -> bool {
    Contents::new(line, LabelsRef::EMPTY).was_wrapped()
}

fn add_writer(writer: &mut u64, name: &str) {
    *writer = FxBuildHasher.hash_one((*writer, name));
}

/// The name of a program counts only with a process ID, because syslog-ng takes the first word of any line for one.
fn strip_transport(line: &str, writer: &mut u64) -> Option<String> {
    if let Some(prefix) = TRANSPORT.find(line) {
        match Vec::from_iter(line[..prefix.end].split_whitespace().take(5))[..] {
            [_, stream, _] => add_writer(writer, stream),
            [_, _, host, _, pid] => {
                add_writer(writer, host);
                if pid.parse::<u32>().is_ok() {
                    add_writer(writer, pid);
                }
            }
            _ => {}
        }
        return Some(line[prefix.end..].to_owned());
    }

    let (header, mut rest) = line.split_at(SYSLOG.find(line)?.end);
    let host = header.split_whitespace().next_back().filter(|word| !begins_message(word))?;
    add_writer(writer, host);
    if let Some(tag) = SYSLOG_TAG.find(rest).filter(|tag| !begins_message(rest[..tag.end].trim_end())) {
        if let Some(process) = rest[..tag.end].trim_end().strip_suffix("]:") {
            add_writer(writer, process);
        }
        rest = &rest[tag.end..];
    }
    // rsyslog writes control characters in octal.
    Some(rest.replace("#012", "\n").replace("#011", "\t").replace("#015", "\r").replace("#033", "\x1b"))
}

fn begins_message(word: &str) -> bool {
    MESSAGE_WORD.is_match(word) || (word.len() > 3 && Level::from_name(word.trim_end_matches(':')).is_some())
}

fn take_message(fields: &mut Fields) -> Option<String> {
    // loguru has the traceback only in its formatted text.
    if fields.get("record.message").is_some() {
        return fields.take("text");
    }

    let mut parts: Vec<_> = MESSAGE_KEYS.iter().filter_map(|key| fields.take(key)).collect();
    if parts.is_empty() {
        parts.extend(TEXT_KEYS.iter().find_map(|key| fields.take(key)));
    }
    let errors = ERROR_KEYS.iter().filter_map(|key| fields.get(key));
    parts.extend(errors.filter(|error| is_text(error)).map(str::to_owned));
    parts.dedup();
    (!parts.is_empty()).then(|| parts.join(": "))
}

fn is_text(value: &str) -> bool {
    !matches!(value, "" | "true" | "false" | "True" | "False" | "None" | "nil" | "<nil>")
        && value.parse::<f64>().is_err()
}

fn take_exception(fields: &mut Fields) -> String {
    // A single word is something else, as in `stack=production`.
    let key = STACK_KEYS.iter().find(|key| fields.get(key).is_some_and(|stack| stack.contains([' ', '\n'])));
    let stack = key.and_then(|key| fields.take(key)).unwrap_or_default();

    let mut candidates =
        EXCEPTION_KEYS.iter().map(|keys| keys.map(|key| fields.get(key).unwrap_or_default()));
    let [kind, message] = candidates.find(|[kind, _]| !kind.is_empty()).unwrap_or_default();
    format_exception(kind, message, &stack)
}

/// Completes a `stack` that is missing, or that has only frames.
fn format_exception(kind: &str, message: &str, stack: &str) -> String {
    let stack = stack.trim_end();
    let class = kind.rsplit('.').next().unwrap_or_default();
    if stack.is_empty() {
        title(kind, message)
    } else if stack.trim_start().starts_with(PYTHON_FRAME) {
        format!("{PYTHON_START}:\n{stack}\n{}", title(kind, message))
    } else if stack.contains(class) {
        stack.to_owned()
    } else {
        format!("{}\n{stack}", title(kind, message))
    }
}
