//! Stage 4 takes the [`Outcome`] of an attempt, and gives its findings, the cause first. It ranks the faults by what they explain.
//! The [`Diagnosis`](diagnosis::Diagnosis) holds the findings of all tasks, with the category and the [node](nodes) of the cause.
//!
//! When one rank fails, the others fail too, and often more loudly. Time alone does not identify the cause: clocks
//! differ between hosts, and a rank that is killed or hangs logs nothing.
//!
//! - The *peers* of a [worker](crate::reading::workers) are the other ranks, and a *collective* is an operation in which
//!   they all wait for each other. The *launcher* starts them and reports their exits.
//! - A [fault](crate::outcome::recovery) is either [overtaken or standing](crate::outcome). A *complaint* is an ordinary
//!   line with a word such as `failed`.
//! - The *distance* between two events is the number of routine lines between them.
//! - A *local* category, such as out of memory, cannot have been caused by another process.

mod collectives;
pub(crate) mod diagnosis;
pub mod kernel;
pub(crate) mod nodes;

use std::collections::{BTreeMap, BTreeSet};

use skald_records::trace;

use self::collectives::Reports;
use crate::events::event::{Event, Kind, Role, Severity, signature};
use crate::events::messages::{Meaning, Meanings};
use crate::outcome::circumstances::Circumstances;
use crate::outcome::finding::{Confidence, Finding, FindingKind, Status};
use crate::outcome::recovery::Faults;
use crate::outcome::timeline::{MAX_SHUTDOWN_LINES, Timeline};
use crate::outcome::{Ending, Outcome, completion, divergence, silent_workers};
use crate::reading::known::{self, Category};
use crate::reading::times::MAX_CLOCK_SKEW;
use crate::reading::workers::WorkerId;

const MAX_FOLLOW_UPS: usize = 32;
const MAX_SURVIVED_CRASHES: usize = 8;
/// Errors with at most this many routine lines between them are one burst.
const MAX_BURST_GAP: usize = 3;
/// The number of lines that are shown beside a cause without a traceback.
const CONTEXT_LINES: usize = 8;
/// With fewer workers, it means nothing that only one of them has no error.
const MIN_WORKERS_FOR_OUTLIER: usize = 3;

/// How an attempt ended, and why.
pub(crate) struct Explanation {
    pub(crate) status: Status,
    /// The cause first.
    pub(crate) findings: Vec<Finding>,
}

/// The faults that may have caused a failure.
struct Suspects<'s, 'a> {
    timeline: &'s Timeline<'a>,
    workers: &'s [&'s WorkerId],
    /// The standing faults in log order, without those that follow the loss of a peer.
    faults: Vec<&'a Event<'a>>,
    all: &'s Faults<'a>,
    /// The fault that describes each worker best.
    by_worker: BTreeMap<&'a WorkerId, &'a Event<'a>>,
    /// The first event that shows the failure.
    end: &'a Event<'a>,
}

enum Cause<'a> {
    Error(&'a Event<'a>),
    Silence(Vec<WorkerId>),
    /// What NCCL's reports point to.
    Collective(Vec<Finding>),
    /// The event shows that the run failed, but not why.
    Unexplained(&'a Event<'a>),
}

/// Finds the cause of the `outcome` of an attempt.
pub(crate) fn explain<'a>(
    timeline: &Timeline<'a>,
    circumstances: &Circumstances<'_>,
    outcome: Outcome<'a>,
) -> Explanation {
    let Ending { status, failure, mut findings } = outcome.ending;
    if let Some(end) = failure {
        let workers: Vec<_> =
            circumstances.workers.keys().copied().filter(|worker| worker.is_known()).collect();
        findings.splice(..0, Suspects::new(timeline, &outcome.faults, &workers, end).explain());
    }

    // A loss that is not finite is the cause, unless it recovered or the attempt ended for an unrelated reason.
    if let Some(nan) = outcome.nan {
        let may_follow =
            |end: &Finding| end.kind == FindingKind::Unexplained || divergence::is_about_nan(end);
        let is_related = !nan.recovered && findings.first().is_some_and(may_follow);
        if status == Status::Diverged || is_related {
            findings.insert(0, nan);
        } else {
            findings.push(nan);
        }
    }

    findings.extend(survived_crashes(&outcome.faults, status));
    Explanation { status, findings }
}

/// Returns the distinct exceptions that the attempt survived, latest first.
fn survived_crashes(faults: &Faults<'_>, status: Status) -> Vec<Finding> {
    let mut crashes = faults.overtaken.clone();
    let hangs_after_fault =
        matches!(status, Status::Stalled | Status::Lost | Status::Waiting) && !faults.decisive.is_empty();
    if !matches!(status, Status::Failed | Status::Cancelled | Status::Retrying) && !hangs_after_fault {
        crashes.extend(&faults.standing);
    }
    crashes.reverse();

    let mut seen = BTreeSet::new();
    crashes.retain(|crash| {
        crash.is_at_least(Severity::Caught)
            && crash.has_role(Role::Specific)
            && seen.insert(signature(&crash.message()))
    });
    let findings =
        crashes.iter().take(MAX_SURVIVED_CRASHES).map(|crash| crash.to_finding(FindingKind::Error));
    findings.map(|finding| Finding { recovered: true, ..finding }).collect()
}

impl Cause<'_> {
    fn is(&self, fault: &Event<'_>) -> bool {
        match self {
            Self::Error(event) | Self::Unexplained(event) => event.index == fault.index,
            Self::Silence(_) | Self::Collective(_) => false,
        }
    }
}

impl<'s, 'a> Suspects<'s, 'a> {
    fn new(
        timeline: &'s Timeline<'a>,
        all: &'s Faults<'a>,
        workers: &'s [&'s WorkerId],
        end: &'a Event<'a>,
    ) -> Self {
        // What a worker says after it has lost a peer is a consequence.
        let mut without_peer = BTreeSet::new();
        let exits: Vec<_> =
            all.standing.iter().copied().filter(|fault| fault.is_exit() || fault.is_stop_signal()).collect();
        let mut faults = all.standing.clone();
        faults.retain(|fault| {
            let is_consequence = without_peer.contains(&fault.worker);
            if fault.has_role(Role::Peer) && fault.is_at_least(Severity::Caught) && fault.worker.is_known() {
                without_peer.insert(&fault.worker);
            }
            !is_consequence && !is_outranked(fault, &exits)
        });

        let end = if is_outranked(end, &exits) { exits[0] } else { end };

        let mut by_worker = BTreeMap::new();
        for fault in &faults {
            let best = by_worker.entry(&fault.worker).or_insert(*fault);
            *best = std::cmp::min_by_key(*best, *fault, |fault| vagueness(fault));
        }
        Self { timeline, workers, faults, all, by_worker, end }
    }

    /// Returns the cause, then its consequences.
    fn explain(&self) -> Vec<Finding> {
        let cause = self.cause();
        let mut findings = self.describe(&cause);

        let mut follow_ups: Vec<_> = self.by_worker.values().copied().collect();
        follow_ups.retain(|fault| {
            let worker = fault.worker.to_string();
            !cause.is(fault) && findings.iter().all(|finding| finding.worker != worker)
        });
        follow_ups.sort_by_key(|fault| fault.index);
        findings.extend(
            follow_ups.iter().take(MAX_FOLLOW_UPS).map(|fault| fault.to_finding(FindingKind::FollowUp)),
        );
        findings
    }

    /// Applies the rules of `docs/analyses.md` in order. The first that matches names the cause.
    fn cause(&self) -> Cause<'a> {
        self.known_cause()
            .or_else(|| self.hardware_fault())
            .or_else(|| self.ranks_that_fell_behind())
            .or_else(|| self.own_crash().map(Cause::Error))
            .or_else(|| self.transport_error().or_else(|| self.rank_out_of_step()).map(Cause::Collective))
            .or_else(|| self.what_peers_waited_for())
            .or_else(|| self.message_before_the_end())
            .unwrap_or_else(|| self.least_vague())
    }

    /// A program that has logged on for long has got over it.
    fn known_cause(&self) -> Option<Cause<'a>> {
        let mut known = self.faults.iter().copied().filter(|fault| fault.is_known_cause);
        known
            .find(|fault| fault.follows(self.end) || self.is_near_end(fault, MAX_SHUTDOWN_LINES))
            .map(Cause::Error)
    }

    fn hardware_fault(&self) -> Option<Cause<'a>> {
        let mut faults = self.faults.iter().copied();
        faults.find(|fault| fault.category() == Category::Hardware).map(Cause::Error)
    }

    /// Blames the workers that stopped logging progress, unless there is a crash that their silence cannot explain.
    /// A worker that made progress without them did not need them, so their silence explains only a timeout, or the
    /// crashes of several workers.
    fn ranks_that_fell_behind(&self) -> Option<Cause<'a>> {
        let crashes = self.by_worker.values().filter(|fault| is_crash(fault)).count();
        let is_independent = self.own_crash().is_some_and(|crash| {
            !crash.worker.is_known()
                || crash.category().is_local()
                || (crashes == 1 && !silent_workers::is_timeout(crash))
        });
        if is_independent {
            return None;
        }

        let behind = self.lagging();
        if behind.is_empty() { None } else { Some(Cause::Silence(behind)) }
    }

    /// Returns the exception or the signal with which the failure began.
    fn own_crash(&self) -> Option<&'a Event<'a>> {
        let crashes: Vec<_> = self.faults.iter().copied().filter(|fault| is_crash(fault)).collect();
        let uncaught = crashes.iter().position(|crash| crash.is_at_least(Severity::Fatal));
        let killed = self.best_with_role(Role::Killed);

        // Prefer the first uncaught exception. Otherwise take the last one before the end, because the program has most
        // likely handled the earlier ones.
        let position =
            uncaught.or_else(|| crashes.iter().rposition(|crash| !crash.follows(self.end))).unwrap_or(0);
        let Some(crash) = crashes.get(..=position).and_then(|crashes| self.start_of_burst(crashes)) else {
            return killed;
        };

        let Some(killed) = killed else { return Some(crash) };

        let was_handled = uncaught.is_none() && self.timeline.distance(crash, killed) > MAX_SHUTDOWN_LINES;
        if was_handled || self.was_killed_first(killed, crash) { Some(killed) } else { Some(crash) }
    }

    /// A launcher notices a killed process only after its peers did, so `killed` may be logged just after `crash`.
    fn was_killed_first(&self, killed: &Event<'_>, crash: &Event<'_>) -> bool {
        let is_other_rank = crash.worker.is_known()
            && killed.worker.is_known()
            && self.by_worker[&killed.worker].index == killed.index;
        // Lines from a file may carry the time at which they were read, so their timestamps prove nothing.
        let is_timed = crash.line.source.file.is_empty();
        crash.follows(killed) || (is_other_rank && is_timed && killed.since(crash) < MAX_CLOCK_SKEW)
    }

    /// Returns the first fault of the burst with which `faults` end. The fault of another worker belongs to the burst
    /// at any distance, because the lines of the workers are interleaved.
    fn start_of_burst(&self, faults: &[&'a Event<'a>]) -> Option<&'a Event<'a>> {
        let (last, earlier) = faults.split_last()?;
        let mut first = *last;
        for fault in earlier.iter().rev() {
            let is_last_of_rank = fault.worker.is_known() && fault.worker != first.worker;
            let is_adjacent = first.follows(fault) && self.timeline.distance(fault, first) <= MAX_BURST_GAP;
            // An exception that ended a program explains more than one that the program logged.
            let is_weaker = first.fault().is_some_and(|first| !fault.is_at_least(first.severity))
                && !(fault.is_at_least(Severity::Crash) && fault.text.contains('\n'));
            if (is_last_of_rank || is_adjacent) && !is_weaker {
                first = fault;
            }
        }
        Some(first)
    }

    /// Returns the first failure of a link, if ranks then lost their peers. NCCL logs it only as a warning.
    fn transport_error(&self) -> Option<Vec<Finding>> {
        self.best_with_role(Role::Peer)?;
        let error = self.timeline.events.iter().find(|event| {
            !self.timeline.source(event).trains_after(event)
                && Meanings::details(&event.text).has(Meaning::Transport)
                && !self
                    .timeline
                    .other_sources(event)
                    .any(|other| other.has_real_times() && other.outlasts(event))
        })?;
        Some(vec![Finding { confidence: Confidence::Medium, ..error.to_finding(FindingKind::Error) }])
    }

    /// Blames ranks by the collectives that they report. A rank that reports nothing at all is a better suspect than one that
    /// waits in another collective, which may be that of another process group.
    fn rank_out_of_step(&self) -> Option<Vec<Finding>> {
        let reports = Reports::new(&self.all.standing);
        let has_quiet_worker = self.workers.iter().any(|worker| self.is_quiet(worker));
        reports.late_ranks().or_else(|| if has_quiet_worker { None } else { reports.mismatched_rank() })
    }

    /// If ranks failed while waiting for a peer, blames the rank that behaved differently: it had an error of its own,
    /// exited, or went silent.
    fn what_peers_waited_for(&self) -> Option<Cause<'a>> {
        let disconnect = self.best_with_role(Role::LostConnection);
        let peer = self.best_with_role(Role::Peer).or(disconnect)?;

        let mut others: Vec<_> =
            self.by_worker.values().copied().filter(|fault| fault.worker.is_known()).collect();
        others.sort_by_key(|fault| fault.index);

        let is_collective = peer.has_role(Role::Peer);
        if let Some(error) = others.iter().find(|fault| {
            fault.has_role(Role::Specific) || (is_collective && fault.has_role(Role::LostConnection))
        }) {
            return Some(Cause::Error(error));
        }

        let is_attributed = peer.worker.is_known() && peer.line.source.file.is_empty();
        if is_attributed && let Some(exit) = others.iter().find(|fault| fault.has_role(Role::Exit)) {
            return Some(Cause::Unexplained(exit));
        }

        let quiet = self.workers.iter().copied().filter(|worker| self.is_quiet(worker)).cloned().collect();
        let awaited = silent_workers::awaited(self.timeline, self.workers, quiet, &self.faults);
        Some(if awaited.is_empty() { Cause::Error(peer) } else { Cause::Silence(awaited) })
    }

    /// A program that exits without an exception usually says why just before.
    fn message_before_the_end(&self) -> Option<Cause<'a>> {
        if let Some(signal) = self.best_with_role(Role::Terminated).filter(|signal| !signal.follows(self.end))
        {
            return Some(Cause::Error(signal));
        }

        self.last_error_or_complaint().map(Cause::Error)
    }

    /// Prefers the last burst of errors, unless it is far from the end and a complaint is not.
    fn last_error_or_complaint(&self) -> Option<&'a Event<'a>> {
        let mut errors = self.faults.clone();
        errors.retain(|fault| fault.has_role(Role::Specific) && self.is_near_end(fault, MAX_SHUTDOWN_LINES));
        let error = self.start_of_burst(&errors);
        if errors.last().is_some_and(|last| self.is_near_end(last, CONTEXT_LINES)) {
            return error;
        }

        let complaint = self.timeline.events.iter().rfind(|event| {
            event.kind == Kind::Complaint
                && self.is_near_end(event, MAX_BURST_GAP)
                && !event.is_warning()
                && Role::for_message(&event.text) != Role::Wrapper
        });
        complaint.or(error)
    }

    fn is_near_end(&self, event: &Event<'_>, max_lines: usize) -> bool {
        !event.follows(self.end) && self.timeline.distance(event, self.end) <= max_lines
    }

    /// The last resort: returns the event that best shows the failure, although it gives no reason.
    fn least_vague(&self) -> Cause<'a> {
        let exit = self.best_with_role(Role::Exit);
        // A wrapper's exception names the command, and may quote its output.
        let exception = self.faults.iter().copied().find(|fault| {
            fault.has_role(Role::Wrapper)
                && fault.headline.is_some()
                && (fault.text.starts_with(trace::PYTHON_START) || fault.text.contains("CalledProcessError"))
                && exit.is_none_or(|exit| exit.follows(fault))
        });
        Cause::Unexplained(exception.or(exit).unwrap_or(self.end))
    }

    fn describe(&self, cause: &Cause<'a>) -> Vec<Finding> {
        match cause {
            Cause::Silence(workers) => self.describe_silence(workers),
            Cause::Collective(findings) => findings.clone(),
            Cause::Unexplained(event) => vec![self.with_last_lines(event, FindingKind::Unexplained)],
            Cause::Error(event) if event.has_role(Role::Killed) => {
                vec![self.with_last_lines(event, FindingKind::Killed)]
            }
            Cause::Error(event) => self.describe_error(event),
        }
    }

    fn describe_silence(&self, workers: &[WorkerId]) -> Vec<Finding> {
        let mut findings = silent_workers::findings(self.timeline, workers);
        if let Some(finding) = findings.first_mut()
            && let Some(peer) = self.best_with_role(Role::Peer).or(self.best_with_role(Role::LostConnection))
        {
            let consequence = peer.to_finding(FindingKind::FollowUp).summary();
            finding.message += &format!("; then {consequence}");
        }
        findings
    }

    fn describe_error(&self, error: &Event<'_>) -> Vec<Finding> {
        let worker = self.owner(error);
        let mut findings = vec![Finding {
            worker: worker.to_string(),
            text: self.text_up_to_end(error),
            ..error.to_finding(FindingKind::Error)
        }];
        // Of different uncaught exceptions, the first is only the likeliest.
        if findings[0].confidence == Confidence::High
            && !error.is_known_cause
            && self.faults.iter().take(MAX_FOLLOW_UPS).any(|other| is_rival(error, other))
        {
            findings[0].confidence = Confidence::Medium;
        }

        findings.extend(silent_workers::findings(self.timeline, &self.bystanders(&worker)));
        findings
    }

    /// Returns the text of `error`. Without a traceback, the next lines up to the exit often have the details.
    fn text_up_to_end(&self, error: &Event<'_>) -> String {
        let mut texts = vec![error.text.as_str()];
        if !error.text.contains(trace::PYTHON_FRAME) {
            let later =
                self.timeline.events.iter().filter(|line| line.follows(error) && line.worker == error.worker);
            let details = later.take_while(|line| {
                line.progress.is_none() && !line.is_exit() && !line.text.starts_with(trace::PYTHON_START)
            });
            texts.extend(details.take(CONTEXT_LINES).map(|line| line.text.as_str()));
        }
        texts.join("\n")
    }

    /// Returns the worker of `error`. If the line names none, this is the worker whose exit the launcher reports,
    /// or else the first that fell behind.
    fn owner(&self, error: &Event<'_>) -> WorkerId {
        if error.worker.is_known() || !error.has_role(Role::Specific) {
            return error.worker.clone();
        }

        // Reports of Slurm's `srun` are skipped, because its task is often a whole launcher and not a rank.
        let exit = self
            .faults
            .iter()
            .find(|fault| fault.is_exit() && fault.worker.is_known() && !fault.text.starts_with("srun"));
        match exit {
            Some(exit) => exit.worker.clone(),
            None => self.lagging().into_iter().next().unwrap_or_default(),
        }
    }

    /// Returns the workers other than `culprit` whose silence is suspicious: those that fell behind, or the only one
    /// without an error, which may have died before the others noticed.
    fn bystanders(&self, culprit: &WorkerId) -> Vec<WorkerId> {
        let mut silent = self.lagging();
        let spared: Vec<_> =
            self.workers.iter().copied().filter(|worker| !self.by_worker.contains_key(worker)).collect();
        if let [only] = spared[..]
            && silent.is_empty()
            && self.workers.len() >= MIN_WORKERS_FOR_OUTLIER
            && self.best_with_role(Role::Peer).is_none()
            && self.timeline.step(only).is_some()
            && !completion::has_completed(self.timeline, only)
        {
            silent.push(only.clone());
        }

        silent.retain(|worker| worker != culprit);
        silent
    }

    /// Describes an event that does not say why its process ended, and adds the preceding lines as possible hints.
    fn with_last_lines(&self, event: &Event<'_>, kind: FindingKind) -> Finding {
        // Unless the launcher prefixes its output, a worker's last words name no rank.
        let is_prefixed = self.timeline.step(&event.worker).is_some();
        let lines = self.timeline.events.iter().rev().filter(|line| {
            line.is_routine()
                && !line.follows(event)
                && (line.worker == event.worker || (!is_prefixed && !line.worker.is_known()))
        });
        let lines: Vec<_> = lines.take(CONTEXT_LINES).collect();

        let mut finding = event.to_finding(kind);
        if let Some(last) = lines.first().filter(|last| last.progress.is_none())
            && kind == FindingKind::Unexplained
        {
            finding.message += &format!("; its last line: {}", last.message());
        }
        let texts: Vec<_> =
            lines.iter().rev().map(|line| line.text.as_str()).chain([event.text.as_str()]).collect();
        finding.text = texts.join("\n");
        finding
    }

    fn lagging(&self) -> Vec<WorkerId> {
        let mut workers = silent_workers::lagging(self.timeline);
        workers.retain(|worker| self.is_quiet(worker));
        workers
    }

    /// Returns `true` if `worker` has no fault, or was only told to stop.
    fn is_quiet(&self, worker: &WorkerId) -> bool {
        self.by_worker.get(worker).is_none_or(|fault| fault.has_role(Role::Terminated))
    }

    /// Returns the most informative fault with `role`, and the earliest among equals.
    fn best_with_role(&self, role: Role) -> Option<&'a Event<'a>> {
        self.faults.iter().copied().filter(|fault| fault.has_role(role)).min_by_key(|fault| vagueness(fault))
    }
}

fn is_crash(fault: &Event<'_>) -> bool {
    fault.has_role(Role::Specific) && fault.is_at_least(Severity::Caught)
}

/// Returns `true` if a cause is only guessed from a word of `fault`, and one of `exits` states another. The word `Killed` alone
/// yields to any exit, and an error line to a signal that kills.
fn is_outranked(fault: &Event<'_>, exits: &[&Event<'_>]) -> bool {
    let is_word = !fault.text.contains([' ', '\n']);
    let is_weak = fault.has_role(Role::Specific) && (is_word || !fault.is_at_least(Severity::Caught));
    if !is_weak || exits.is_empty() {
        return false;
    }

    let Some(guess) = known::built_in(&fault.message()).filter(|known| known.guess) else { return false };
    let mut stated =
        exits.iter().filter(|exit| is_word || exit.has_role(Role::Killed)).take(MAX_FOLLOW_UPS).peekable();
    stated.peek().is_some() && stated.all(|exit| Some(exit.category()) != guess.category)
}

/// Returns `true` if the uncaught exception `other` may be the cause as well as `error`.
fn is_rival(error: &Event<'_>, other: &Event<'_>) -> bool {
    if !is_crash(other) || !other.is_at_least(Severity::Fatal) {
        return false;
    }

    let words = |crash: &Event<'_>| crash.message().replace(|c: char| c.is_ascii_digit(), "");
    let crashed_twice = other.worker == error.worker
        && [error, other].iter().all(|crash| crash.text.contains('\n'))
        && words(other) != words(error);
    if error.category().is_local() {
        // It explains the other errors, unless they are plainly mistakes of their own.
        return crashed_twice && matches!(other.category(), Category::Code | Category::Data);
    }
    crashed_twice || ![error.category(), Category::Unknown].contains(&other.category())
}

/// Orders faults by how little they say about why a worker ended.
fn vagueness(fault: &Event<'_>) -> impl Ord + use<> {
    let role = fault.fault().map(|fault| fault.role);
    // Roles are ordered from most to least informative, and those up to `Peer` give a reason.
    let explains = fault.is_at_least(Severity::Caught) && role <= Some(Role::Peer);
    (!explains, role)
}
