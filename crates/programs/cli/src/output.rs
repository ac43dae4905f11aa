//! Output formatting for log entries: default, raw, JSON Lines and CSV.

use std::collections::BTreeMap;
use std::io::{self, Write};

use serde::Serialize;
use skald_formats::{csv, terminal};
use skald_model::labels::format_borrowed_pairs;

use crate::flags::OutputFormat;
use crate::response::{Entry, LabelMap};
use crate::time::{self, Zone};

/// ANSI escape codes.
mod style {
    pub(super) const RESET: &str = "\x1b[0m";
    pub(super) const DIM: &str = "\x1b[2m";
    pub(super) const BOLD_RED: &str = "\x1b[1;31m";
    pub(super) const RED: &str = "\x1b[31m";
    pub(super) const GREEN: &str = "\x1b[32m";
    pub(super) const YELLOW: &str = "\x1b[33m";
    pub(super) const BLUE: &str = "\x1b[34m";
    pub(super) const CYAN: &str = "\x1b[36m";
}

/// Flags that select the displayed labels and time zone.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Output")]
pub(crate) struct DisplayFlags {
    /// Do not print labels
    #[arg(long)]
    pub(crate) no_labels: bool,
    /// Print only this label; may be repeated
    #[arg(long, value_name = "NAME")]
    pub(crate) include_label: Vec<String>,
    /// Do not print this label; may be repeated
    #[arg(long, value_name = "NAME")]
    pub(crate) exclude_label: Vec<String>,
    /// Print labels common to all entries on every line instead of once
    #[arg(long)]
    pub(crate) include_common_labels: bool,
    /// Print timestamps in UTC instead of the local time zone
    #[arg(long)]
    pub(crate) utc: bool,
}

impl DisplayFlags {
    pub(crate) fn zone(&self) -> Zone {
        if self.utc { Zone::Utc } else { Zone::Local }
    }

    fn shows_label(&self, name: &str) -> bool {
        let included = self.include_label.is_empty() || self.include_label.iter().any(|n| n == name);
        included && !self.exclude_label.iter().any(|n| n == name)
    }
}

/// Why an entry is printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryRole {
    Match,
    /// A neighbor of a match, which is dimmed if color is enabled.
    Context,
}

/// Formats log entries. Keeps track of common labels and the CSV header across pages.
#[derive(Debug)]
pub(crate) struct Printer {
    format: OutputFormat,
    display: DisplayFlags,
    use_color: bool,
    /// Labels shared by all entries so far, or `None` before the first page.
    common: Option<LabelMap>,
    has_csv_header: bool,
    buffer: String,
}

/// One JSON Lines record. `skald push --format jsonl` accepts the same format.
#[derive(Serialize)]
struct JsonLine<'a> {
    timestamp: String,
    labels: &'a LabelMap,
    line: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    metadata: &'a LabelMap,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    parsed: &'a LabelMap,
}

impl Printer {
    pub(crate) fn new(format: OutputFormat, display: DisplayFlags, use_color: bool) -> Self {
        Self { format, display, use_color, common: None, has_csv_header: false, buffer: String::new() }
    }

    /// Narrows the common labels, which are omitted from each line, to those that `entries` also share.
    /// Returns the formatted set for the first page, unless it is empty, and whenever it shrinks.
    pub(crate) fn update_common_labels(&mut self, entries: &[Entry]) -> Option<String> {
        if self.format != OutputFormat::Default
            || self.display.no_labels
            || self.display.include_common_labels
        {
            return None;
        }

        let (first, rest) = entries.split_first()?;
        let is_first_page = self.common.is_none();
        let mut common = match self.common.take() {
            Some(common) => common,
            None => first.all_labels().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        };

        let previous_len = common.len();
        let unchecked = if is_first_page { rest } else { entries };
        for entry in unchecked {
            if common.is_empty() {
                break;
            }
            common.retain(|name, value| entry.all_labels().any(|label| label == (name, value)));
        }

        let changed = if is_first_page { !common.is_empty() } else { common.len() < previous_len };
        let text = changed.then(|| format_label_map(&common));
        self.common = Some(common);
        text
    }

    pub(crate) fn write(&mut self, out: &mut impl Write, entries: &[Entry]) -> io::Result<()> {
        entries.iter().try_for_each(|entry| self.write_entry(out, entry, EntryRole::Match))
    }

    pub(crate) fn write_entry(
        &mut self,
        out: &mut impl Write,
        entry: &Entry,
        role: EntryRole,
    ) -> io::Result<()> {
        match self.format {
            OutputFormat::Raw => {
                out.write_all(entry.line.as_bytes())?;
                out.write_all(b"\n")
            }
            OutputFormat::Jsonl => {
                let line = JsonLine {
                    timestamp: time::format_exact(entry.timestamp),
                    labels: &entry.labels,
                    line: &entry.line,
                    metadata: &entry.metadata,
                    parsed: &entry.parsed,
                };
                serde_json::to_writer(&mut *out, &line).map_err(io::Error::from)?;
                out.write_all(b"\n")
            }
            OutputFormat::Csv => self.write_csv(out, entry),
            OutputFormat::Default => self.write_default(out, entry, role),
        }
    }

    /// Writes the timestamp, labels and line as a CSV record. Each `--include-label` gets its own column.
    fn write_csv(&mut self, out: &mut impl Write, entry: &Entry) -> io::Result<()> {
        let label_set =
            format_borrowed_pairs(entry.all_labels().filter(|(name, _)| self.display.shows_label(name)));
        let time = time::format_exact(entry.timestamp);

        let mut columns = vec![("timestamp", &*time)];
        for name in &self.display.include_label {
            columns.push((name, entry.label(name).unwrap_or_default()));
        }
        if self.display.include_label.is_empty() && !self.display.no_labels {
            columns.push(("labels", &label_set));
        }
        columns.push(("line", &entry.line));

        if !self.has_csv_header {
            self.has_csv_header = true;
            write_csv(out, columns.iter().map(|(name, _)| *name))?;
        }
        write_csv(out, columns.iter().map(|(_, value)| *value))
    }

    fn write_default(&mut self, out: &mut impl Write, entry: &Entry, role: EntryRole) -> io::Result<()> {
        self.buffer.clear();
        let timestamp = time::format_millis(entry.timestamp, self.display.zone());
        if self.use_color {
            self.buffer.extend([style::DIM, &timestamp, style::RESET, " "]);
        } else {
            self.buffer.extend([&*timestamp, " "]);
        }

        if !self.display.no_labels {
            let labels =
                format_borrowed_pairs(entry.all_labels().filter(|(name, _)| self.shows_on_each_line(name)));
            if self.use_color {
                self.buffer.extend([level_color(entry), &labels, style::RESET, " "]);
            } else {
                self.buffer.extend([&*labels, " "]);
            }
        }

        if self.use_color && role == EntryRole::Context {
            self.buffer.extend([style::DIM, &entry.line, style::RESET]);
        } else {
            self.buffer.push_str(&entry.line);
        }
        self.buffer.push('\n');
        // This format is for people, also if it reaches their terminal through a pipe.
        out.write_all(terminal::sanitize(self.buffer.as_bytes()).as_bytes())
    }

    fn shows_on_each_line(&self, label: &str) -> bool {
        let is_common = self.common.as_ref().is_some_and(|common| common.contains_key(label));
        !is_common && self.display.shows_label(label)
    }
}

/// Labels that may hold the log level, in order of precedence.
const LEVEL_LABELS: [&str; 4] = ["detected_level", "level", "severity", "lvl"];

/// Returns the ANSI color code for the log level of `entry`.
fn level_color(entry: &Entry) -> &'static str {
    let level = LEVEL_LABELS.iter().find_map(|name| entry.label(name)).unwrap_or_default();
    match level.to_ascii_lowercase().as_str() {
        "critical" | "fatal" | "panic" | "alert" | "emergency" => style::BOLD_RED,
        "error" | "err" => style::RED,
        "warn" | "warning" => style::YELLOW,
        "info" | "notice" => style::GREEN,
        "debug" | "trace" => style::BLUE,
        _ => style::CYAN,
    }
}

/// Writes one CSV record (RFC 4180), whose fields a spreadsheet does not evaluate.
pub(crate) fn write_csv<'a>(
    out: &mut impl Write,
    fields: impl IntoIterator<Item = &'a str>,
) -> io::Result<()> {
    let mut record = Vec::new();
    for (index, field) in fields.into_iter().enumerate() {
        if index > 0 {
            record.push(b',');
        }
        csv::write_field(&mut record, field.as_bytes());
    }
    record.extend_from_slice(b"\r\n");
    out.write_all(&record)
}

/// Formats labels as `{name="value", …}`.
pub(crate) fn format_label_map(labels: &LabelMap) -> String {
    format_borrowed_pairs(labels.iter().map(|(name, value)| (name.as_str(), value.as_str())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::tests::{self as fixtures, label_map, stream};

    fn entry(line: &str, labels: &[(&str, &str)], metadata: &[(&str, &str)]) -> Entry {
        let entry = fixtures::entry(1_700_000_000_123_456_789, line);
        Entry { labels: stream(labels), metadata: label_map(metadata), ..entry }
    }

    fn render(printer: &mut Printer, entries: &[Entry]) -> String {
        let mut out = Vec::new();
        printer.write(&mut out, entries).unwrap();
        String::from_utf8(out).unwrap()
    }

    fn utc() -> DisplayFlags {
        DisplayFlags { utc: true, ..DisplayFlags::default() }
    }

    #[test]
    fn reports_common_labels_once() {
        let mut printer = Printer::new(OutputFormat::Default, utc(), false);
        let page = [
            entry("one", &[("app", "x"), ("pod", "1")], &[("level", "info")]),
            entry("two", &[("app", "x"), ("pod", "2")], &[("level", "info")]),
        ];
        assert_eq!(printer.update_common_labels(&page).unwrap(), r#"{app="x", level="info"}"#);
        let expected = "2023-11-14T22:13:20.123Z {pod=\"1\"} one\n2023-11-14T22:13:20.123Z {pod=\"2\"} two\n";
        assert_eq!(render(&mut printer, &page), expected);
        assert_eq!(printer.update_common_labels(&page), None, "nothing changed");
        let page = [entry("three", &[("app", "x"), ("pod", "1")], &[("level", "warn")])];
        assert_eq!(printer.update_common_labels(&page).unwrap(), r#"{app="x"}"#);
        assert_eq!(
            render(&mut printer, &page),
            "2023-11-14T22:13:20.123Z {pod=\"1\", level=\"warn\"} three\n"
        );
    }

    #[test]
    fn filters_labels_by_name() {
        let entries = [entry("x", &[("a", "1"), ("b", "2"), ("c", "3")], &[])];
        let render_with = |display: DisplayFlags| {
            render(&mut Printer::new(OutputFormat::Default, display, false), &entries)
        };
        let time = "2023-11-14T22:13:20.123Z";
        let names = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect();
        assert_eq!(render_with(DisplayFlags { no_labels: true, ..utc() }), format!("{time} x\n"));
        assert_eq!(
            render_with(DisplayFlags { include_label: names(&["b"]), ..utc() }),
            format!("{time} {{b=\"2\"}} x\n")
        );
        assert_eq!(
            render_with(DisplayFlags { exclude_label: names(&["a", "b"]), ..utc() }),
            format!("{time} {{c=\"3\"}} x\n")
        );
    }

    #[test]
    fn color_preserves_text() {
        let entries = [entry("x", &[("a", "1")], &[])];
        let colored = render(&mut Printer::new(OutputFormat::Default, utc(), true), &entries);
        assert!(colored.contains("\x1b["));
        let mut plain = String::new();
        let mut rest = colored.as_str();
        while let Some((before, after)) = rest.split_once('\x1b') {
            plain.push_str(before);
            rest = after.split_once('m').unwrap().1;
        }
        plain.push_str(rest);
        assert_eq!(plain, render(&mut Printer::new(OutputFormat::Default, utc(), false), &entries));
    }

    #[test]
    fn colors_labels_by_level() {
        let color =
            |labels: &[(&str, &str)], metadata: &[(&str, &str)]| level_color(&entry("x", labels, metadata));
        assert_eq!(color(&[("app", "x")], &[("detected_level", "error")]), "\x1b[31m");
        assert_eq!(color(&[("level", "WARN")], &[]), "\x1b[33m");
        assert_eq!(color(&[("app", "error")], &[]), "\x1b[36m");
    }

    #[test]
    fn writes_csv_header_and_keeps_fields_text() {
        let entries =
            [entry("a, \"b\"", &[("app", "x"), ("pod", "@1")], &[]), entry("=1+1", &[("app", "y")], &[])];
        let render_with = |display| render(&mut Printer::new(OutputFormat::Csv, display, false), &entries);
        let time = "2023-11-14T22:13:20.123456789Z";
        let include_label = vec!["pod".to_owned(), "app".to_owned()];
        assert_eq!(
            render_with(DisplayFlags { include_label, ..utc() }),
            format!("timestamp,pod,app,line\r\n{time},\"'@1\",x,\"a, \"\"b\"\"\"\r\n{time},,y,\"'=1+1\"\r\n")
        );
        assert!(render_with(utc()).starts_with("timestamp,labels,line\r\n"));
        assert!(render_with(utc()).contains(r#","{app=""y""}","#));
    }

    #[test]
    fn renders_raw_and_jsonl() {
        let entries = [entry("a \"b\"", &[("app", "x")], &[("t", "1")])];
        let render = |format| render(&mut Printer::new(format, DisplayFlags::default(), true), &entries);
        assert_eq!(render(OutputFormat::Raw), "a \"b\"\n");
        assert_eq!(
            render(OutputFormat::Jsonl),
            "{\"timestamp\":\"2023-11-14T22:13:20.123456789Z\",\"labels\":{\"app\":\"x\"},\
             \"line\":\"a \\\"b\\\"\",\"metadata\":{\"t\":\"1\"}}\n"
        );
    }
}
