//! Finds the *aliases* of a run: its names and IDs in other tools. An alias finds a run, but never creates or merges runs.
//!
//! MLflow's client prints the name and the address of its run when the run ends, also after an exception:
//!
//! ```text
//! 🏃 View run wise-squirrel-849 at: http://mlflow:5000/#/experiments/1/runs/d1a24e6ccb9e4037b1dd0842f48b5e3c
//! ```

use std::collections::{BTreeMap, BTreeSet};

use skald_records::pattern::Pattern;

use crate::reading::line::Line;

/// Text that every line with an alias contains.
pub const MARK: &str = "View run ";
/// The key of MLflow's page in [`Run::links`](crate::Run::links).
pub const MLFLOW: &str = "MLflow";
/// A sweep has a run of MLflow for each trial. A search finds all of them, but the run lists only the last ones.
const MAX_MLFLOW_RUNS: usize = 8;

/// Apart from its credentials, the address has none of the characters with which it could break out of a link in a chat message.
static MLFLOW_RUN: Pattern = Pattern::new(
    r"View run [^\n]{1,250}? at: https?://(?:[^\s/@]{1,255}@)?[\w.:\[\]-]{1,255}(?:/[A-Za-z0-9._~%/#-]{0,255})?/experiments/\d{1,20}/runs/[0-9a-f]{32}\b",
);

/// A run of MLflow.
#[derive(Debug, PartialEq, Eq)]
pub struct MlflowRun<'a> {
    /// Its name, such as `wise-squirrel-849`.
    pub name: &'a str,
    /// Its ID of 32 hexadecimal digits.
    pub id: &'a str,
    /// The address of its page, without credentials.
    pub link: String,
}

/// See [`Run::aliases`](crate::Run::aliases) and [`Run::links`](crate::Run::links).
#[derive(Default)]
pub(crate) struct Aliases {
    pub(crate) names: BTreeSet<String>,
    pub(crate) links: BTreeMap<String, String>,
}

impl<'a> MlflowRun<'a> {
    /// Returns the run that `line` announces.
    pub fn read(line: &'a str) -> Option<Self> {
        let (name, link) = line[MLFLOW_RUN.find(line)?].strip_prefix(MARK)?.rsplit_once(" at: ")?;
        let (scheme, rest) = link.split_once("://")?;
        Some(Self {
            name,
            id: link.rsplit('/').next()?,
            link: format!("{scheme}://{}", rest.rsplit('@').next()?),
        })
    }
}

impl Aliases {
    /// Reads `lines`, which are oldest first. The link leads to the run of MLflow that has ended last, which is the parent of nested runs.
    /// Unless `mlflow_url` is empty, it replaces the address of the server.
    pub(crate) fn new<'a>(lines: impl DoubleEndedIterator<Item = &'a Line>, mlflow_url: &str) -> Self {
        let mut aliases = Self::default();
        for run in lines.rev().filter_map(|line| MlflowRun::read(&line.text)).take(MAX_MLFLOW_RUNS) {
            aliases.names.extend([run.name, run.id].map(str::to_owned));
            let link = match run.link.split_once("/#/") {
                Some((_, page)) if !mlflow_url.is_empty() => {
                    format!("{}/#/{page}", mlflow_url.trim_end_matches('/'))
                }
                _ => run.link,
            };
            aliases.links.entry(MLFLOW.to_owned()).or_insert(link);
        }
        aliases
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "d1a24e6ccb9e4037b1dd0842f48b5e3c";

    #[test]
    fn reads_only_plain_web_addresses() {
        let read = |server: &str| {
            let line = format!("🏃 View run lr at: 0.1 at: {server}/#/experiments/1/runs/{ID}.");
            MlflowRun::read(&line).map(|run| [run.name, run.id, &run.link].join(" "))
        };
        let link = format!("https://ml.example.com/mlflow/#/experiments/1/runs/{ID}");
        assert_eq!(read("https://ada:secret@ml.example.com/mlflow"), Some(format!("lr at: 0.1 {ID} {link}")));

        for server in ["javascript:alert(1)//", "file:///mlruns", "http://a/|x><b"] {
            assert_eq!(read(server), None, "{server}");
        }
    }
}
