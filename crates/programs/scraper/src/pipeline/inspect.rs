//! The `-inspect` mode, which prints a diff of each entry after each stage for debugging pipelines.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;

use skald_gotext::{Time, layout};

use super::buffer::{BufferView, Release};
use super::entry::{BufferedEntry, Entry, NameId, NameInterner, ValueRef};
use super::stage::{Context, Flow, Stage};

/// Wraps a stage and prints its changes to stderr.
pub(super) struct InspectedStage {
    pub(super) name: String,
    pub(super) names: NameInterner,
    pub(super) stage: Box<dyn Stage>,
}

impl Stage for InspectedStage {
    fn run(&mut self, entry: &mut Entry<'_>, ctx: &mut Context<'_>) -> Flow {
        let before = snapshot(entry, &self.names);
        let flow = self.stage.run(entry, ctx);
        let after = if flow == Flow::Stop { None } else { Some(snapshot(entry, &self.names)) };
        print_diff(&self.name, &before, after.as_ref());
        flow
    }

    fn inputs(&self) -> Option<Vec<NameId>> {
        // Disable output pruning, so that the diff also shows values that no stage reads.
        None
    }

    fn buffer(&self) -> Option<&dyn BufferView> {
        self.stage.buffer()
    }

    fn release(&mut self, release: Release) -> Vec<BufferedEntry> {
        self.stage.release(release)
    }

    fn restore_started_streams(&mut self, hashes: &[u64]) {
        self.stage.restore_started_streams(hashes);
    }
}

/// Returns the line, timestamp, labels, extracted values and structured metadata, keyed by display name.
fn snapshot(entry: &Entry<'_>, names: &NameInterner) -> BTreeMap<String, String> {
    let time = Time::from_nanos(i128::from(entry.time.timestamp()));
    let mut fields = BTreeMap::from([
        ("line".to_owned(), text(entry.line())),
        ("time".to_owned(), layout::format(&time, "2006-01-02T15:04:05.999999999Z07:00")),
    ]);

    for (name, value) in entry.labels() {
        fields.insert(format!("label {}", names.resolve(name)), text(value));
    }
    for (name, value) in entry.extracted() {
        let value = match value {
            ValueRef::Null => "null".to_owned(),
            ValueRef::Bool(flag) => flag.to_string(),
            ValueRef::Number(number) => number.to_string(),
            ValueRef::Text(bytes) => text(bytes),
        };
        fields.insert(format!("value {}", names.resolve(name)), value);
    }
    for (name, value) in entry.metadata() {
        fields.insert(format!("metadata {}", names.resolve(name)), text(value));
    }
    fields
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[expect(clippy::print_stderr, reason = "output requested with -inspect")]
fn print_diff(stage: &str, before: &BTreeMap<String, String>, after: Option<&BTreeMap<String, String>>) {
    let diff = format_diff(stage, before, after, std::io::stderr().is_terminal());
    eprint!("{}", skald_formats::terminal::sanitize(diff.as_bytes()));
}

/// Formats a stage's changes, one per line. `after` is `None` if the stage dropped or buffered the entry.
fn format_diff(
    stage: &str,
    before: &BTreeMap<String, String>,
    after: Option<&BTreeMap<String, String>>,
    use_color: bool,
) -> String {
    let [red, green, bold, reset] =
        if use_color { ["\x1b[31m", "\x1b[32m", "\x1b[1m", "\x1b[0m"] } else { [""; 4] };
    let mut out = format!("{bold}[inspect: {stage} stage]{reset}\n");
    let Some(after) = after else {
        return out + &format!("  {red}entry dropped or buffered:{reset} {}\n", before["line"]);
    };

    let fields: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    for field in fields.into_iter().filter(|field| before.get(*field) != after.get(*field)) {
        if let Some(value) = before.get(field) {
            out += &format!("  {red}- {field}: {value}{reset}\n");
        }
        if let Some(value) = after.get(field) {
            out += &format!("  {green}+ {field}: {value}{reset}\n");
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_omits_unchanged_fields() {
        let fields = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
        };
        let before = fields(&[("line", "a b"), ("label job", "x")]);
        let after = fields(&[("line", "b"), ("label job", "x"), ("value first", "a")]);
        assert_eq!(
            format_diff("regex", &before, Some(&after), false),
            "[inspect: regex stage]\n  - line: a b\n  + line: b\n  + value first: a\n"
        );
        assert!(format_diff("drop", &before, None, false).ends_with("a b\n"));
    }
}
