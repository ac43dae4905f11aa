//! The responses of `/api/v1/status` and `/api/v1/rejections`, which the server and its clients share.
//!
//! Times are in RFC 3339. Each type is displayed as the text that the command line and the MCP tools show.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What is wrong with a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// One sentence, which names the root cause or says that there is none.
    pub summary: String,
    /// The root cause comes first. The list is empty if the cluster is healthy.
    pub findings: Vec<Finding>,
}

/// A *finding* describes one fault to a person who has to decide what to do about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The kind of fault, such as `disk_full`.
    pub fault: String,
    /// What is wrong, and where.
    pub what: String,
    /// The members that have the fault. The list is empty if the fault lies elsewhere, or if the caller may not know them.
    pub members: Vec<String>,
    /// The tenant, if only one is affected.
    pub tenant: Option<String>,
    /// When the fault was first seen, if that is known.
    pub since: Option<String>,
    /// What users notice.
    pub effect: String,
    /// What to do.
    pub action: String,
}

/// The pushes that the distributors of a cluster have rejected in the last hour.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectionList {
    /// The newest comes first.
    pub rejections: Vec<Rejection>,
    /// The number of distributors that did not answer. Unless it is 0, there may be more rejections.
    pub unknown_distributors: usize,
}

/// The pushes of one tenant that were rejected for one reason, in whole or in part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rejection {
    /// The tenant that was pushed to.
    pub tenant: String,
    /// A name such as `line_too_long`.
    pub reason: String,
    /// The number of pushes.
    pub pushes: u64,
    /// The number of rejected lines, or `None` if a push was rejected before its lines were counted.
    pub lines: Option<u64>,
    /// The setting that would admit the lines, if there is one.
    pub setting: Option<String>,
    /// The time of the first push.
    pub first: String,
    /// The time of the last push.
    pub last: String,
    /// The address, the account and the user agent of the last push, as far as they are known.
    pub sender: String,
    /// The error that the last push got.
    pub example: String,
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.summary)?;
        for (index, Finding { what, since, effect, action, .. }) in self.findings.iter().enumerate() {
            // The summary has said what the first finding is.
            if index > 0 {
                write!(f, "\n\n{what}")?;
            }
            let since = since.as_deref().unwrap_or("unknown");
            write!(f, "\n  Seen since: {since}\n  Effect:     {effect}\n  What to do: {action}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { reason, pushes, sender, example, .. } = self;
        if let Some(lines) = self.lines {
            write!(f, "{lines} {} in ", if lines == 1 { "line" } else { "lines" })?;
        }
        let noun = if *pushes == 1 { "push" } else { "pushes" };
        write!(f, "{pushes} {noun}, the last from {sender}, for the reason {reason}")?;
        if let Some(setting) = &self.setting {
            write!(f, " ({setting})")?;
        }
        // The rest of a long error is mostly the labels of the stream.
        write!(f, ": {:.300}", example.lines().next().unwrap_or_default())
    }
}
