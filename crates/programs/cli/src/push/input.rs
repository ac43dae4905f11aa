//! The input side of `skald push`: turns files and standard input into entries.
//!
//! ```text
//! walk ─► reader, decode (thread) ─► bounded channel ─► parser (lines, timestamps) ─► Input::next
//! ```
//!
//! A problem with one input is reported, and does not affect the others.

mod parser;
mod reader;
#[cfg(test)]
mod tests;
mod timestamps;
mod traces;

use std::ffi::OsString;
use std::fs::File;
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result};
use clap::builder::ArgPredicate;
use skald_model::time::TimestampExt as _;
use skald_model::{Labels, LabelsBuilder, TimeRange};
use skald_records::line_time::DateOrder;
use skald_runtime::{CancellationToken, Clock as _, SystemClock};
use tokio::sync::mpsc;

use super::entry::{InputEntry, InputFormat};
use super::limits::{ServerLimits, is_import_forbidden};
use super::signals::ReadMode;
use crate::files::decode::Medium;
use crate::files::walk;
use crate::http::Client;
use crate::reporter::{Reporter, format_count, format_quantity};
use crate::time::{InputZone, parse_date_order};
pub(super) use parser::Parser;
use parser::Sources;
use reader::{Event, Reader};
use timestamps::TimestampMode;

/// The `job` label if no `--label` is given, because a stream needs at least one label.
const DEFAULT_JOB: &str = "skald-push";
/// The label for the path of a file, as in the collector.
const FILENAME_LABEL: &str = "filename";
/// Chunks of up to 64 KiB to buffer before backpressure blocks the reader thread.
const CHANNEL_CAPACITY: usize = 128;

/// The flags that describe the input.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct InputFlags {
    /// Files and directories to push, which may be compressed; reads stdin if omitted or -
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Input format
    #[arg(short, long, value_enum, default_value_t = InputFormat::Lines)]
    format: InputFormat,
    /// Label to add to every entry; may be repeated [default: job=skald-push]
    #[arg(short, long = "label", value_name = "NAME=VALUE", value_parser = parse_name_value)]
    labels: Vec<(String, String)>,
    /// Structured metadata to add to every entry; may be repeated
    #[arg(short, long = "metadata", value_name = "NAME=VALUE", value_parser = parse_name_value)]
    metadata: Vec<(String, String)>,
    /// Which timestamps the entries get; with --exec, the default is now
    #[arg(long, value_enum, value_name = "MODE", default_value_t = TimestampMode::Auto)]
    #[arg(default_value_if("exec", ArgPredicate::IsPresent, "now"))]
    timestamps: TimestampMode,
    /// Time zone of timestamps that name none: UTC, Europe/Berlin or +05:30 [default: local time]
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true)]
    timezone: Option<InputZone>,
    /// What comes first in dates such as 11/03/25: day, month or year [default: what fits each file]
    #[arg(long, value_name = "PART", value_parser = parse_date_order)]
    date_order: Option<DateOrder>,
    /// Make each stack trace one entry, together with the line that logged it
    #[arg(long, conflicts_with = "format")]
    join_traces: bool,
    /// Copy stdin to stdout
    #[arg(long)]
    pub(super) tee: bool,
    /// Run this command, which takes all remaining arguments, and push its output and whether it still runs
    #[arg(long, value_name = "COMMAND", num_args = 1.., allow_hyphen_values = true)]
    #[arg(conflicts_with_all = ["paths", "format", "resume"])]
    pub(super) exec: Vec<OsString>,
}

fn parse_name_value(text: &str) -> Result<(String, String)> {
    let (name, value) = text.split_once('=').with_context(|| format!("{text:?}: expected NAME=VALUE"))?;
    Ok((name.trim().to_owned(), value.to_owned()))
}

impl InputFlags {
    /// Returns the flags that read text files with their own timestamps.
    pub(super) fn for_files(
        paths: Vec<PathBuf>,
        timezone: Option<InputZone>,
        date_order: Option<DateOrder>,
    ) -> Self {
        Self {
            paths,
            format: InputFormat::Lines,
            labels: vec![("job".to_owned(), "files".to_owned())],
            metadata: Vec::new(),
            timestamps: TimestampMode::File,
            timezone,
            date_order,
            join_traces: true,
            tee: false,
            exec: Vec::new(),
        }
    }

    /// Adds the labels that no flag has set.
    pub(super) fn with_default_labels(mut self, defaults: &Labels) -> Self {
        let own = self.labels(None);
        self.labels =
            defaults.iter().chain(own.iter()).map(|(name, value)| (name.into(), value.into())).collect();
        self
    }

    /// Returns how reading continues after a signal. With mixed inputs, the mode that continues longest applies:
    /// `ReadMode` is ordered from files (stop at once) over a terminal to a pipe (read to its end).
    pub(super) fn read_mode(&self) -> ReadMode {
        let longest = self.paths.iter().map(|path| read_mode_for_path(path)).max();
        longest.unwrap_or_else(|| read_mode_for_path(Path::new(walk::STDIN)))
    }

    pub(super) fn is_import(&self) -> bool {
        self.timestamps.keeps_any_age()
    }

    /// Returns the client to push with.
    ///
    /// `--timestamps line` can produce entries that are too old for an ordinary push. In that mode, the client
    /// marks its pushes as imports, which may have entries of any age, unless the server forbids imports. `is_history` states that
    /// nobody needs to be notified of the entries.
    pub(super) async fn push_client(
        &self,
        client: &Client,
        reporter: &Reporter,
        is_history: bool,
    ) -> Result<Client> {
        if !self.is_import() {
            return Ok(client.clone());
        }

        let importer = client.for_imports(is_history)?;
        if !is_import_forbidden(&importer).await {
            return Ok(importer);
        }

        reporter.warn(
            "the server does not permit imports and will reject entries older than \
             reject_old_samples_max_age; they need the import permission or auth.imports_open",
        );
        Ok(client.clone())
    }

    /// Returns the labels of the entries from `path`. JSON input carries its own, so it gets only the flags.
    pub(super) fn labels(&self, path: Option<&Path>) -> Labels {
        let mut labels = LabelsBuilder::default();
        if self.format == InputFormat::Lines {
            if self.labels.is_empty() {
                labels.set("job", DEFAULT_JOB);
            }
            if let Some(path) = path {
                labels.set(FILENAME_LABEL, &escape_path(path));
            }
        }

        for (name, value) in &self.labels {
            labels.set(name, value);
        }
        labels.build()
    }
}

fn read_mode_for_path(path: &Path) -> ReadMode {
    let is_stdin = path == Path::new(walk::STDIN);
    let metadata = if is_stdin {
        std::io::stdin().as_fd().try_clone_to_owned().and_then(|fd| File::from(fd).metadata())
    } else {
        path.metadata()
    };

    match metadata.map(|metadata| metadata.file_type()) {
        Ok(kind) if kind.is_fifo() || kind.is_socket() => ReadMode::Pipe,
        Ok(kind) if !is_stdin && (kind.is_file() || kind.is_dir()) => ReadMode::Files,
        _ => ReadMode::Terminal,
    }
}

/// Escapes invalid UTF-8 as `\xff`. Replacing it could merge the streams of two files.
fn escape_path(path: &Path) -> String {
    let mut text = String::new();
    for chunk in path.as_os_str().as_bytes().utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// A stream of entries from all inputs.
#[derive(Debug)]
pub(super) struct Input {
    events: mpsc::Receiver<Event>,
    bytes_read: Arc<AtomicU64>,
    /// The combined size of the inputs, if it is known.
    total_bytes: Option<u64>,
    medium: Medium,
    parser: Parser,
}

impl Input {
    /// Lists the files, starts to read them, and requests the tenant's limits from the server.
    ///
    /// The reader thread cancels the token `ended` to announce that it has reached the end of the last input.
    /// Entries may still be buffered for [`Input::next`] at that time.
    ///
    /// # Errors
    /// Fails if a path on the command line does not exist, or if two labels would get one name.
    pub(super) async fn open(
        flags: &InputFlags,
        client: &Client,
        reporter: &Reporter,
        ended: CancellationToken,
    ) -> Result<Self> {
        for path in flags.paths.iter().filter(|path| *path != Path::new(walk::STDIN)) {
            if let Err(error) = path.metadata() {
                // `skald push python3 train.py` names a command.
                let is_command = flags.paths.len() > 1 && *path == flags.paths[0];
                let tip = if is_command {
                    "; to run a command, use `skald push --exec COMMAND ARGUMENT…`"
                } else {
                    ""
                };
                anyhow::bail!("failed to open {}: {error}{tip}", path.display());
            }
        }
        let stdin = [PathBuf::from(walk::STDIN)];
        let listing = walk::list(if flags.paths.is_empty() { &stdin } else { &flags.paths });

        let (sender, events) = mpsc::channel(CHANNEL_CAPACITY);
        let bytes_read = Arc::new(AtomicU64::new(0));
        let reader = Reader { events: sender, bytes_read: bytes_read.clone(), tee: flags.tee };
        reader.spawn(listing.files, ended).context("failed to spawn reader thread")?;

        let mut parser = Parser::new(flags.clone(), ServerLimits::fetch(client).await, reporter.clone());
        for problem in &listing.skipped {
            parser.report(problem);
        }
        for message in &listing.withheld {
            reporter.warn(message);
        }

        // The listing has a total size only if all inputs are regular files.
        let total_bytes = listing.total_bytes;
        let medium = if total_bytes.is_some() { Medium::File } else { Medium::Pipe };
        Ok(Self { events, bytes_read, total_bytes, medium, parser })
    }

    /// Returns the next entries, or `None` at the end of the input. This method is cancel safe.
    pub(super) async fn next(&mut self) -> Option<Vec<InputEntry>> {
        while self.parser.entries.is_empty() {
            // The parser holds back some text from a pipe, and releases it if no more input arrives by a deadline.
            // Pending input takes precedence over that deadline.
            let wait = self.parser.deadline().map(|deadline| deadline.since(SystemClock.now()));
            let received = tokio::select! {
                biased;
                received = self.events.recv() => received,
                () = tokio::time::sleep(wait.unwrap_or_default()), if wait.is_some() => {
                    self.parser.handle_idle(SystemClock.now());
                    continue;
                }
            };

            let Some(event) = received else {
                self.parser.end_source(SystemClock.now());
                break;
            };
            self.parser.handle(event, SystemClock.now());
        }

        let entries = std::mem::take(&mut self.parser.entries);
        if entries.is_empty() { None } else { Some(entries) }
    }

    /// Stops reading. [`Input::next`] still returns what was read from a pipe, including a partial line.
    pub(super) fn close(&mut self) {
        self.events.close();
        if self.medium() == Medium::File {
            // Discard the buffered text. The user can push the files again, and a line that was cut off here would
            // then be stored both in part and in full.
            while self.events.try_recv().is_ok() {}
            self.parser.discard_source();
        }
    }

    /// Returns [`Medium::Pipe`] if any input is not a regular file, and therefore cannot be read again.
    pub(super) fn medium(&self) -> Medium {
        self.medium
    }

    /// Returns the fraction of the input that was read, if its size is known.
    pub(super) fn fraction_read(&self) -> Option<f64> {
        self.total_bytes.map(|total| self.bytes_read.load(Ordering::Relaxed) as f64 / total.max(1) as f64)
    }

    /// Returns `true` if no input was skipped, cut short or invalid.
    pub(super) fn is_complete(&self) -> bool {
        self.parser.incomplete_inputs == 0 && self.parser.invalid_lines == 0
    }

    /// Returns the times of the entries so far, if there are any.
    pub(super) fn time_range(&self) -> Option<TimeRange> {
        self.parser.extent.time_range()
    }

    /// Prints what was guessed about the times of the files.
    pub(super) fn print_guesses(&self) {
        for (guess, Sources { first, count }) in &self.parser.guesses {
            let others =
                if *count > 1 { format!(" and {} more", format_count(count - 1)) } else { String::new() };
            self.parser.reporter.info(&format!("{first}{others}: {}", guess.describe()));
        }
    }

    /// Prints what was not read, and a query for the entries that were. `flags` are appended to the query.
    pub(super) fn print_summary(&self, flags: &str) {
        self.print_guesses();
        let Parser { reporter, incomplete_inputs, invalid_lines, extent, .. } = &self.parser;
        if *incomplete_inputs > 0 {
            let inputs = format_quantity(*incomplete_inputs, "input was", "inputs were");
            reporter.warn(&format!("{inputs} skipped or read only in part"));
        }
        if *invalid_lines > 0 {
            reporter.warn(&format!("{} input lines were invalid", format_count(*invalid_lines)));
        }
        if let Some(hint) = extent.query_hint() {
            reporter.info(&format!("{hint}{flags}"));
        }
    }
}
