//! Says what to do about an incident.

use std::fmt;

use serde::{Deserialize, Serialize};
use skald_model::{LabelsRef, rfc3339};
use skald_records::Record;
use skald_records::signature::title;

use crate::cause::diagnosis::{Diagnosis, look_up};
use crate::events::event::signature;
use crate::outcome::finding::{Confidence, Rfc3339, Status};
use crate::reading::known::{self, Category, KnownFailures, RetryVerdict};

/// What to do about a run. It is empty without an incident.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NextStep {
    /// Whether to retry.
    pub verdict: Option<RetryVerdict>,
    /// One sentence, or empty.
    pub advice: String,
    /// A page about this kind of failure, or empty.
    pub link: String,
    /// How often its signature has occurred. It depends on the reader, so events and lists lack it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seen: Option<Seen>,
}

/// The incidents with one signature.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Seen {
    /// Their number.
    pub times: u64,
    /// When the first occurred.
    pub first: Rfc3339,
}

impl Diagnosis {
    pub(crate) fn next_step(&self, site: &KnownFailures) -> NextStep {
        let Some(cause) = self.findings.first() else { return NextStep::default() };
        if !self.status.is_incident() && (self.status != Status::Waiting || cause.recovered) {
            return NextStep::default();
        }

        let known = look_up(cause, site);
        let mut advice = known.map_or_default(|known| known.advice.clone());
        // A bug in the handling of a passing fault shows only with that fault.
        let exceptions = Record::read(&cause.text, LabelsRef::EMPTY).exceptions;
        let mut chain = exceptions
            .iter()
            .filter_map(|exception| known::built_in(&title(&exception.kind, &exception.whole_message())));
        let has_passing_root =
            chain.any(|known| matches!(known.verdict, RetryVerdict::Retry | RetryVerdict::RetryElsewhere));
        let is_certain = (cause.confidence == Confidence::High && !has_passing_root)
            || site.find_cause(&cause.message).is_some();
        let verdict = match known.map_or_default(|known| known.verdict) {
            RetryVerdict::Unknown
                if self.kernel_fault.is_some() && self.category == Some(Category::Hardware) =>
            {
                RetryVerdict::RetryElsewhere
            }
            RetryVerdict::Unknown | RetryVerdict::FixFirst
                if self.repeated.as_ref() == Some(&signature(&cause.message)) =>
            {
                advice = format!("It has failed twice in this way, without progress. {advice}")
                    .trim_end()
                    .to_owned();
                RetryVerdict::FixFirst
            }
            RetryVerdict::FixFirst if !is_certain => RetryVerdict::Unknown,
            verdict => verdict,
        };
        NextStep {
            verdict: Some(verdict),
            advice,
            link: known.map_or_default(|known| known.link.clone()),
            seen: None,
        }
    }
}

impl fmt::Display for Seen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = rfc3339::format_seconds(self.first.0);
        write!(f, "Seen {} times, first on {}", self.times, time.split('T').next().unwrap_or_default())
    }
}
