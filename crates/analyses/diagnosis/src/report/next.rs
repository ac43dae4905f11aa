//! Says what to do about an incident, and how sure its cause is.

use std::fmt;

use serde::{Deserialize, Serialize};
use skald_model::rfc3339;
use skald_records::trace::Part;

use crate::events::event::{Event, Role, Severity};
use crate::outcome::timeline::after;
use crate::reading::known::{self, KnownFailure, KnownFailures};
use crate::report::run::{
    Category, Confidence, Diagnosis, Finding, FindingKind, Rfc3339, Run, Status, signature,
};

/// Whether it is worth running a job again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RetryVerdict {
    /// The fault is likely to pass.
    Retry,
    /// The fault is that of a node.
    RetryElsewhere,
    /// The same job would fail again.
    FixFirst,
    /// The logs do not tell.
    #[default]
    Unknown,
}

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
    /// Sets the category of a failure, and lowers the confidence in a cause whose kind is guessed or unknown.
    pub(crate) fn classify(&mut self, site: &KnownFailures) {
        let Some(cause) = self.findings.first_mut() else { return };
        if self.status != Status::Failed {
            return;
        }

        let known = look_up(cause, site);
        self.category = Some(known.and_then(|known| known.category).unwrap_or(Category::Unknown));
        let is_stated = cause.kind == FindingKind::Nan
            || known.is_some_and(|known| known.category.is_some() && !known.guess);
        if cause.confidence == Confidence::High && !is_stated {
            cause.confidence = Confidence::Medium;
        }
    }

    pub(crate) fn next_step(&self, site: &KnownFailures) -> NextStep {
        let Some(cause) = self.findings.first() else { return NextStep::default() };
        if !self.status.is_incident() {
            return NextStep::default();
        }

        let known = look_up(cause, site);
        let mut advice = known.map(|known| known.advice.clone()).unwrap_or_default();
        // A bug in the handling of a passing fault shows only with that fault.
        let mut chain =
            cause.text.lines().filter(|row| Part::new(row) == Part::Exception).filter_map(known::built_in);
        let has_passing_root =
            chain.any(|known| matches!(known.verdict, RetryVerdict::Retry | RetryVerdict::RetryElsewhere));
        let is_certain = (cause.confidence == Confidence::High && !has_passing_root)
            || site.find_cause(&cause.message).is_some();
        let verdict = match known.map(|known| known.verdict).unwrap_or_default() {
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
            link: known.map(|known| known.link.clone()).unwrap_or_default(),
            seen: None,
        }
    }
}

fn look_up<'k>(cause: &Finding, site: &'k KnownFailures) -> Option<&'k KnownFailure> {
    // The message of a long line has lost its middle.
    let own = site
        .find_cause(&cause.message)
        .or_else(|| site.find_cause(if cause.kind == FindingKind::Error { &cause.text } else { "" }));
    match own {
        Some((known, _)) => Some(known),
        None if cause.kind == FindingKind::Unexplained => None,
        // What the others say after a silence is no bug of theirs.
        None if cause.kind == FindingKind::Silent
            && matches!(known::category(&cause.message), Category::Code | Category::Data) =>
        {
            None
        }
        None => known::built_in(&cause.message),
    }
}

/// Returns the signature of the last crash of a task, if an earlier attempt ended with the same and got as far.
pub(crate) fn repeated_crash(events: &[Event<'_>], has_restarted: bool) -> Option<String> {
    let mut crashes = events
        .iter()
        .rev()
        .filter(|event| event.is_at_least(Severity::Crash) && event.has_role(Role::Specific));
    let last = crashes.next()?;
    let wanted = signature(&last.message());

    // The ranks of one attempt crash alike, too.
    let opening = signature(&events.first()?.text);
    let exit = events[..last.index]
        .iter()
        .rfind(|event| event.is_exit() || event.line.source.attempt < last.line.source.attempt)?;
    let starts_again = events[exit.index..last.index]
        .iter()
        .any(|event| event.is_routine() && signature(&event.text) == opening);
    let earlier = crashes.find(|crash| {
        crash.index <= exit.index
            && (crash.source == last.source || crash.line.source.attempt < last.line.source.attempt)
    })?;

    let (before, after) = events.split_at(exit.index);
    let has_progressed = position(after) > position(before)
        || (position(after).is_none() && after.iter().any(|event| event.progress.is_some()));
    ((has_restarted || starts_again) && !has_progressed && signature(&earlier.message()) == wanted)
        .then_some(wanted)
}

/// Returns the counters of the last step, outermost first.
fn position(events: &[Event<'_>]) -> Option<Vec<u64>> {
    let progress = events
        .iter()
        .filter_map(|event| event.progress.as_ref())
        .rfind(|progress| !progress.counters.is_empty())?;
    let mut counters = progress.counters.clone();
    counters.sort_by_key(|counter| std::cmp::Reverse(counter.unit));
    Some(counters.iter().map(|counter| counter.position).collect())
}

impl Run {
    /// Returns its verdict and advice in words, such as `retry elsewhere (not on gpu7). Exclude the node.`
    pub fn describe_verdict(&self) -> Option<String> {
        let verdict = self.next.verdict?;
        let place = if verdict == RetryVerdict::RetryElsewhere && !self.node.is_empty() {
            format!(" (not on {})", self.node)
        } else {
            String::new()
        };
        Some(
            format!("{}{place}. {}", verdict.to_string().replace('_', " "), self.next.advice)
                .trim_end()
                .to_owned(),
        )
    }
}

impl fmt::Display for RetryVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for Seen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = rfc3339::format_seconds(self.first.0);
        write!(f, "Seen {} times, first on {}", self.times, time.split('T').next().unwrap_or_default())
    }
}
