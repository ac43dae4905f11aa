//! The shipper's warnings. One of a loss that cannot be printed is saved beside the spools, and the next job prints it.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use skald_formats::terminal::sanitize;
use skald_runtime::PrivateDir;
use skald_supervisor::Feed;

/// The file in the directory of a saved warning.
const WARNING_FILE: &str = "warning";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Problem {
    /// Entries wait for the server.
    Outage,
    /// Entries could not be kept.
    Loss,
    /// The server refuses entries for good.
    Rejection,
    /// Output did not reach the file that it was written to.
    Output,
}

/// The entries that a warning is about.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Job,
    Background,
    /// Those of the abandoned spools.
    Spool,
}

/// Warns once of each kind of problem with each subject.
#[derive(Clone)]
pub(super) struct Warnings {
    feed: Feed,
    parent: PathBuf,
    /// Begins the names of the directories in `parent` that hold saved warnings.
    prefix: String,
    reported: Arc<Mutex<BTreeSet<(Subject, Problem)>>>,
}

impl Warnings {
    pub(super) fn new(feed: &Feed, parent: PathBuf, destination: &str) -> Self {
        let prefix = format!("skald-loss-{destination}-");
        Self { feed: feed.clone(), parent, prefix, reported: Arc::default() }
    }

    pub(super) fn warn(&self, subject: Subject, problem: Problem, text: &str) {
        if !self.reported.lock().unwrap_or_else(PoisonError::into_inner).insert((subject, problem)) {
            return;
        }

        let line = match subject {
            Subject::Job => text.to_owned(),
            Subject::Background => format!("after the command's exit, {text}"),
            Subject::Spool => format!("while sending a spool, {text}"),
        };
        // An outage leaves a spool, which the next job sends.
        if !self.print(&line) && problem != Problem::Outage {
            let _ = self.save(&line);
        }
    }

    /// Prints the newest saved warning with the number of the others, and deletes them all.
    pub(super) fn print_saved(&self) {
        let paths = PrivateDir::list(&self.parent, &self.prefix);
        let Some((newest, older)) = paths.split_last() else { return };
        let Ok(claimed) = PrivateDir::claim(newest) else { return };

        let saved = fs::read_to_string(newest.join(WARNING_FILE));
        let saved = saved.unwrap_or_else(|_| "some logs were lost".to_owned());
        let others = if older.is_empty() { String::new() } else { format!(" (and {} more)", older.len()) };
        if self.print(&format!("in an earlier job, {saved}{others}")) {
            let _ = claimed.remove();
            for path in older {
                let _ = PrivateDir::claim(path).and_then(PrivateDir::remove);
            }
        }
    }

    fn print(&self, text: &str) -> bool {
        self.feed.warn(&sanitize(text.replace('\n', " ").as_bytes()))
    }

    fn save(&self, line: &str) -> io::Result<()> {
        let dir = PrivateDir::create(&self.parent, &self.prefix)?;
        let path = dir.path().join(WARNING_FILE);
        fs::File::options().write(true).create_new(true).mode(0o600).open(path)?.write_all(line.as_bytes())
    }
}
