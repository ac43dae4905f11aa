//! The names, letters and numbers that logging libraries use for levels.
//!
//! Syslog's names map as in Grafana's table of log levels, and those of `java.util.logging` as in the
//! appendix of the OpenTelemetry logs data model.

use super::Level;

/// How clearly a line sets a word apart from prose, from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Emphasis {
    /// `error text`
    None,
    /// `error: text`, or a column of its own.
    Separator,
    /// `[error]`, `<error>` or `|error|`
    Brackets,
    /// `ERROR`
    Uppercase,
}

/// A level name.
#[derive(Clone, Copy, Debug)]
pub(super) struct Name {
    pub(super) level: Level,
    /// The emphasis that the name needs in free text. Names that usually mean something else need more.
    pub(super) min_emphasis: Emphasis,
}

impl Name {
    /// Looks up a word, ignoring ASCII case.
    #[inline]
    pub(super) fn parse(word: &[u8]) -> Option<Self> {
        let mut buffer = [0; "informational".len()];
        let lowercase = buffer.get_mut(..word.len())?;
        for (to, from) in lowercase.iter_mut().zip(word) {
            *to = from.to_ascii_lowercase();
        }

        let (level, min_emphasis) = match &*lowercase {
            b"trace" => (Level::Trace, Emphasis::None),
            b"trc" | b"trce" => (Level::Trace, Emphasis::Separator),
            b"verbose" | b"silly" => (Level::Trace, Emphasis::Brackets),
            b"finest" | b"vrb" | b"trac" => (Level::Trace, Emphasis::Uppercase),
            b"debug" => (Level::Debug, Emphasis::None),
            b"dbg" | b"dbug" | b"debu" => (Level::Debug, Emphasis::Separator),
            b"fine" | b"finer" | b"config" => (Level::Debug, Emphasis::Uppercase),
            b"info" => (Level::Info, Emphasis::None),
            b"notice" => (Level::Info, Emphasis::Separator),
            b"information" | b"informational" | b"note" => (Level::Info, Emphasis::Brackets),
            b"inf" | b"success" | b"log" => (Level::Info, Emphasis::Uppercase),
            b"warn" | b"warning" => (Level::Warn, Emphasis::None),
            b"wrn" => (Level::Warn, Emphasis::Separator),
            b"error" => (Level::Error, Emphasis::None),
            b"err" | b"erro" | b"eror" | b"severe" | b"fail" => (Level::Error, Emphasis::Separator),
            b"critical" => (Level::Critical, Emphasis::None),
            b"crit" | b"emerg" | b"emergency" | b"dpanic" => (Level::Critical, Emphasis::Separator),
            b"alert" => (Level::Critical, Emphasis::Brackets),
            b"fatal" => (Level::Fatal, Emphasis::None),
            b"panic" | b"ftl" | b"fata" => (Level::Fatal, Emphasis::Separator),
            _ => return None,
        };
        Some(Self { level, min_emphasis })
    }
}

/// Parses the value of a level field: a name, a letter, or a name with a sublevel such as `ERROR2`.
pub(super) fn parse_value(value: &[u8]) -> Option<Level> {
    match value.trim_ascii() {
        [letter] => parse_letter(letter.to_ascii_uppercase()),
        [name @ .., b'+' | b'-', b'1'..=b'9'] | [name @ .., b'1'..=b'9'] | name => {
            Name::parse(name).map(|name| name.level)
        }
    }
}

/// Parses the one-letter level of glog and its relatives.
pub(super) fn parse_letter(letter: u8) -> Option<Level> {
    match letter {
        b'V' => Some(Level::Trace),
        b'D' => Some(Level::Debug),
        b'I' => Some(Level::Info),
        b'W' => Some(Level::Warn),
        b'E' => Some(Level::Error),
        b'C' => Some(Level::Critical),
        b'F' => Some(Level::Fatal),
        _ => None,
    }
}

/// A numbering of levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scale {
    /// `SeverityNumber` of the OpenTelemetry logs data model.
    OpenTelemetry,
    /// The severities of RFC 5424.
    Syslog,
    /// Python's `logging` module.
    Python,
    /// Bunyan and pino.
    Bunyan,
}

impl Scale {
    pub(super) fn parse(self, digits: &[u8]) -> Option<Level> {
        let number = str::from_utf8(digits).ok()?.parse().ok()?;
        self.level(number)
    }

    pub(super) fn level(self, number: i64) -> Option<Level> {
        use Scale::{Bunyan, OpenTelemetry, Python, Syslog};

        Some(match (self, number) {
            (OpenTelemetry, 1..=4) | (Python, 1..=9) | (Bunyan, 10) => Level::Trace,
            (OpenTelemetry, 5..=8) | (Syslog, 7) | (Python, 10..=19) | (Bunyan, 20) => Level::Debug,
            (OpenTelemetry, 9..=12) | (Syslog, 5 | 6) | (Python, 20..=29) | (Bunyan, 30) => Level::Info,
            (OpenTelemetry, 13..=16) | (Syslog, 4) | (Python, 30..=39) | (Bunyan, 40) => Level::Warn,
            (OpenTelemetry, 17..=20) | (Syslog, 3) | (Python, 40..=49) | (Bunyan, 50) => Level::Error,
            (Syslog, 0..=2) | (Python, 50) => Level::Critical,
            (OpenTelemetry, 21..=24) | (Bunyan, 60) => Level::Fatal,
            _ => return None,
        })
    }
}
