//! Finds where the message of a row begins.

use std::hash::BuildHasher as _;
use std::sync::LazyLock;

use rustc_hash::FxBuildHasher;
use serde::Deserialize;

use crate::launcher::{Prefix, process_tag_len};
use crate::level::Level;
use crate::pattern::Pattern;
use crate::table::{Table, variant};

/// The number of fields and prefixes, and the length of each. These bound the work for a row.
const MAX_FIELDS: usize = 32;
const MAX_FIELD_BYTES: usize = 400;

const SOURCE: &str = include_str!("headers.txt");
const LEVEL_NAMES: &str = "(?:TRACE|DEBUG|INFO|WARNING|WARN|ERROR|SEVERE|CRITICAL|FATAL)";

static FIELDS: LazyLock<Table<Field>> =
    LazyLock::new(|| Table::new(&SOURCE.replace("LEVEL", LEVEL_NAMES), variant));
static SEPARATOR: Pattern = Pattern::new(r"^(?: +[-|]\B|:| >>)");
/// The margin of the tracebacks in one of Python's exception groups.
static GROUP_MARGIN: Pattern = Pattern::new(r"^  +(?:[|+] Exception Group |\|(?: |$))");

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Field {
    Level,
    Time,
    Place,
}

/// What launchers and loggers have put before a message, however they are nested.
#[derive(Clone, Copy, Debug, Default)]
pub struct Header {
    /// A hash of the process prefixes, or 0 if there are none. It tells the processes in one log apart.
    pub process: u64,
    /// The same without the innermost prefix.
    pub(crate) parent: u64,
    /// The last level.
    pub level: Option<Level>,
    /// Whether a logger wrote or relayed the row.
    pub has_fields: bool,
    pub(crate) has_time: bool,
    /// Where the last process prefix ends.
    pub(crate) prefix_len: usize,
}

impl Header {
    /// Adds the header of `row`, and returns the message with its indentation.
    pub(crate) fn strip<'t>(&mut self, row: &'t str) -> &'t str {
        let mut rest = row;
        for _ in 0..MAX_FIELDS {
            // Behind a prefix, `   1: x` is indented code. `srun` is the outermost launcher.
            let is_indented = self.prefix_len > 0 && rest.starts_with("   ");
            if !is_indented && let Some(len) = process_prefix_len(rest) {
                self.add_process(&rest[..len]);
                rest = &rest[len..];
                self.prefix_len = row.len() - rest.len();
            } else if let Some(after) = self.strip_field(rest) {
                rest = after;
            } else if let Some(margin) = GROUP_MARGIN.find(rest) {
                rest = &rest[margin.end..];
            } else {
                break;
            }
        }
        rest
    }

    pub(crate) fn add_process(&mut self, prefix: &str) {
        self.parent = self.process;
        self.process = FxBuildHasher.hash_one((self.parent, prefix.trim()));
    }

    fn strip_field<'t>(&mut self, text: &'t str) -> Option<&'t str> {
        let text = text.trim_start_matches(' ');
        let found = FIELDS.find(&text[..text.floor_char_boundary(MAX_FIELD_BYTES)])?;
        let (field, rest) = text.split_at(found.len);
        match found.kind {
            Field::Level => self.level = level(field).or(self.level),
            Field::Time => self.has_time = true,
            // A part of Node's stack traces.
            Field::Place if field == "[cause]" => return None,
            Field::Place => {}
        }
        self.has_fields = true;

        let rest = &rest[SEPARATOR.find(rest).map_or(0, |separator| separator.end)..];
        Some(rest.trim_prefix(' '))
    }
}

/// Returns the level in a field that has one. A word in capitals comes first, because a logger may be named `gunicorn.error`.
fn level(field: &str) -> Option<Level> {
    let mut words = field.split(|c: char| !c.is_ascii_alphabetic());
    let capitals =
        words.clone().filter(|word| word.len() > 1 && word.bytes().all(|byte| byte.is_ascii_uppercase()));
    capitals.chain(words.find(|word| !word.is_empty())).find_map(Level::from_name)
}

/// Returns the length of the outermost process prefix, with the space after it.
pub(crate) fn process_prefix_len(text: &str) -> Option<usize> {
    let len = match process_tag_len(text.as_bytes()) {
        // The `[Rank 2]` of a program is a part of its message.
        0 => Prefix::parse_launcher(text.as_bytes())?.len,
        len => len,
    };

    // MPI writes no space.
    let has_space = text[len..].starts_with(' ') && !text[..len].ends_with(">:");
    Some(len + usize::from(has_space))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strips_each_example() {
        assert_eq!(FIELDS.faults(SOURCE), [""; 0]);
        for example in SOURCE.lines().filter_map(|line| line.strip_prefix("> ")) {
            assert_eq!(Header::default().strip(&format!("{example} disk full")), "disk full");
        }
    }
}
