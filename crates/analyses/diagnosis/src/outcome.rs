//! Stage 3 takes the events of an attempt, and gives its [`Outcome`]: how it ended, and which faults it survived.
//!
//! If a platform reports on the attempt, its state decides. Otherwise the strongest evidence does. The kinds are, from strongest to weakest:
//!
//! 1. A *verdict*: a line in which a scheduler states the outcome.
//! 2. A *decisive fault*: an error, exception or exit that the run does not seem to have survived.
//! 3. The wording and timing of the last lines.
//!
//! Of all faults, those after which the work went on are *overtaken*, and the rest are *standing*. The decisive
//! faults are a subset of the standing ones.

pub(crate) mod attempts;
pub(crate) mod circumstances;
pub(crate) mod completion;
pub(crate) mod divergence;
pub(crate) mod finding;
pub(crate) mod handlers;
pub(crate) mod recovery;
pub(crate) mod silent_run;
pub(crate) mod silent_workers;
pub(crate) mod task;
pub(crate) mod timeline;
pub(crate) mod usage;

use std::time::Duration;

use skald_formats::state_report::State;
use skald_model::time::TimestampExt as _;

use self::attempts::{is_resumed, without_report};
use self::circumstances::Circumstances;
use self::finding::{Finding, FindingKind, Status};
use self::recovery::Faults;
use self::timeline::{Liveness, MAX_SHUTDOWN_LINES, Timeline, Trail};
use crate::events::event::{Event, Kind, Role, Severity, Verdict};
use crate::reading::job::Job;
use crate::reading::known::{self, Category};
use crate::reading::times::{self, MAX_CLOCK_SKEW};

/// An announced retry that has not begun after this time is not coming.
const MAX_RETRY_DELAY: Duration = Duration::from_hours(6);
/// Lines of standard output can be read this much later than those of standard error that followed them.
const MAX_REORDERING: Duration = Duration::from_millis(100);

/// What is decided about an attempt before its cause is known.
pub(crate) struct Outcome<'a> {
    pub(crate) ending: Ending<'a>,
    pub(crate) faults: Faults<'a>,
    /// The first loss that is not finite.
    pub(crate) nan: Option<Finding>,
}

/// How an attempt ended.
pub(crate) struct Ending<'a> {
    pub(crate) status: Status,
    /// The first event that shows a failure, whose cause is yet to be found.
    pub(crate) failure: Option<&'a Event<'a>>,
    /// The hangs and the stops from outside.
    pub(crate) findings: Vec<Finding>,
}

struct Attempt<'a> {
    timeline: &'a Timeline<'a>,
    circumstances: &'a Circumstances<'a>,
    faults: Faults<'a>,
    /// Whether there are recent lines.
    is_running: bool,
    liveness: Liveness,
}

/// Applies the rules of `docs/analyses.md` in order.
pub(crate) fn decide<'a>(timeline: &'a Timeline<'a>, circumstances: &'a Circumstances<'a>) -> Outcome<'a> {
    let is_over = circumstances.evidence.job().is_some_and(|job| job.latest().state == State::Ended);
    let is_running = !is_over
        && circumstances.reported.is_none_or(|state| state == State::Running)
        && (silent_workers::is_running(circumstances)
            || silent_run::awaits_step(timeline, circumstances.now));
    let lines = timeline.events.iter().map(|event| event.line);
    let liveness =
        if is_running && !times::was_loaded_at_once(lines) { Liveness::Live } else { Liveness::Final };
    let mut faults = Faults::new(timeline, liveness);
    if liveness == Liveness::Live
        && !faults.decisive.iter().any(|fault| fault.is_at_least(Severity::Crash))
        && silent_run::is_between_steps(timeline, circumstances.now)
    {
        faults.decisive.clear();
    }
    let attempt = Attempt { timeline, circumstances, faults, is_running, liveness };

    let mut ending = attempt
        .by_report()
        .or_else(|| attempt.by_verdict())
        .or_else(|| attempt.by_faults())
        .unwrap_or_else(|| attempt.by_wording());
    let nan = attempt.nan(ending.status);
    let has_ended =
        matches!(ending.status, Status::Failed | Status::Cancelled | Status::Retrying | Status::Waiting);
    if !has_ended && nan.as_ref().is_some_and(|nan| !nan.recovered) {
        ending.status = Status::Diverged;
    }
    Outcome { ending, faults: attempt.faults, nan }
}

impl<'a> Attempt<'a> {
    /// Returns `None` unless a platform has the last word.
    fn by_report(&self) -> Option<Ending<'a>> {
        let state = self.circumstances.reported?;
        let report = self.timeline.events.last()?;
        let job = self.circumstances.evidence.job.as_ref()?;
        if !state.is_final() && !job.is_repeated && self.shows_end() {
            return None;
        }
        if matches!(state, State::Waiting | State::Retrying)
            && let Some(loss) = silent_run::without_signs_of_life(self.timeline, self.circumstances)
        {
            return Some(Ending::lost(loss));
        }

        // The scheduler's own line tells more about a stop, such as its time and its node.
        let stop = |verdict| {
            let is_same = |line: &Event<'_>| report.kind != line.kind || report.category() == line.category();
            self.verdict().filter(|(said, line)| *said == verdict && is_same(line)).map(|(_, line)| line)
        };
        let failure = || match stop(Verdict::Ended) {
            Some(line) => self.stopped_by(line, Status::Failed),
            None if report.kind == Kind::Verdict(Verdict::Ended) => self.stopped_by(report, Status::Failed),
            None => self.by_faults().unwrap_or_else(|| Ending::failed(report)),
        };
        Some(match state {
            State::Ended => return None,
            State::Running => self.while_running(job),
            State::Waiting => {
                let obstacle = job.latest().needs_action.then(|| report.to_finding(FindingKind::Error));
                Ending { findings: Vec::from_iter(obstacle), ..Ending::new(Status::Waiting) }
            }
            State::Succeeded => self.final_crash().map_or(Ending::new(Status::Succeeded), Ending::failed),
            State::Retrying => Ending { status: Status::Retrying, ..failure() },
            State::Failed => Ending { status: Status::Failed, ..failure() },
            State::Cancelled => {
                let stop = stop(Verdict::Cancelled).unwrap_or(report);
                Ending { status: Status::Cancelled, ..self.stopped_by(stop, Status::Cancelled) }
            }
        })
    }

    /// Returns `true` if the lines show an end other than a requeue. The output of `sacct` may be older than that.
    fn shows_end(&self) -> bool {
        match self.verdict() {
            Some((_, line)) => !matches!(line.category(), Category::Preempted | Category::Hardware),
            None => self.has_crashed() || self.is_complete(Liveness::Live),
        }
    }

    /// Returns the crash with which the log, or that of one command, ends. Only the closing words of a script may follow it, unless it may have been caught.
    fn final_crash(&self) -> Option<&'a Event<'a>> {
        let events = self.timeline.events;
        let mut crashes = self.faults.decisive.iter().copied().filter(|fault| !fault.is_stop_signal());
        let crash = crashes.rfind(|fault| fault.is_at_least(Severity::Fatal))?;
        let may_be_caught = handlers::announcement(events, crash).is_some();

        let goes_on = |line: &Event<'_>| match line.kind {
            Kind::Fault(_) | Kind::Verdict(_) => false,
            Kind::Completion(_) => may_be_caught && line.follows(crash),
            _ if line.follows(crash) => line.progress.is_none() || line.since(crash) > MAX_REORDERING,
            _ if !line.line.source.command.is_empty() => false,
            _ => self.timeline.source(line).has_real_times() && line.since(crash) > MAX_CLOCK_SKEW,
        };
        (!events.iter().any(goes_on)).then_some(crash)
    }

    /// Returns `None` if there is no verdict, or if it is too weak to decide.
    fn by_verdict(&self) -> Option<Ending<'a>> {
        let (verdict, event) = self.verdict()?;
        match verdict {
            Verdict::ScriptCompleted | Verdict::Paused if self.has_crashed() => None,
            Verdict::ScriptCompleted | Verdict::Succeeded => Some(Ending::new(Status::Succeeded)),
            Verdict::Paused if self.is_complete(Liveness::Live) => None,
            Verdict::Paused => Some(Ending::new(Status::Running)),
            Verdict::Retrying if self.circumstances.now.since(event.time()) < MAX_RETRY_DELAY => {
                Some(Ending::new(Status::Running))
            }
            Verdict::Retrying | Verdict::Failed => {
                Some(self.by_faults().unwrap_or_else(|| Ending::failed(event)))
            }
            Verdict::Cancelled => Some(self.stopped_by(event, Status::Cancelled)),
            Verdict::Ended => Some(self.stopped_by(event, Status::Failed)),
        }
    }

    fn has_crashed(&self) -> bool {
        self.faults.decisive.iter().any(|fault| fault.is_at_least(Severity::Fatal))
    }

    fn is_complete(&self, liveness: Liveness) -> bool {
        completion::is_complete(self.timeline, self.circumstances.evidence, liveness)
    }

    /// Returns the outcome of a job that its platform calls running, as it does one that hangs.
    fn while_running(&self, job: &Job) -> Ending<'a> {
        // The steps and the closing words of a command that has ended say nothing about the next.
        let is_open = |event: &&Event<'_>| !job.has_ended(event.line);
        let events = Vec::from_iter(self.timeline.events.iter().filter(is_open).cloned());
        let open = Timeline::new(&events);
        let timeline = if events.iter().any(Event::is_routine) { &open } else { self.timeline };

        let mut faults = self.faults.decisive.iter().copied().filter(is_open);
        let crash = faults.find(|fault| fault.is_at_least(Severity::Crash));
        let mut findings = silent_workers::stalls(timeline, self.circumstances);
        findings.extend(silent_run::while_running(timeline, self.circumstances));
        // After its training, a script may go on to silent work.
        let is_complete = || completion::is_complete(timeline, self.circumstances.evidence, Liveness::Live);
        if findings.is_empty() || (crash.is_none() && is_complete()) {
            return match silent_run::without_signs_of_life(self.timeline, self.circumstances) {
                Some(loss) => Ending { failure: crash, ..Ending::lost(loss) },
                None => Ending::new(Status::Running),
            };
        }

        if crash.is_some() {
            findings.retain(|finding| finding.worker.is_empty());
        }
        Ending { status: Status::Stalled, failure: crash, findings }
    }

    /// Returns the most informative verdict since the last success.
    fn verdict(&self) -> Option<(Verdict, &'a Event<'a>)> {
        let mut best = None;
        for event in without_report(self.timeline.events) {
            if let Kind::Verdict(verdict) = event.kind
                && !is_resumed(self.timeline, event)
                && (verdict == Verdict::Succeeded
                    || best.is_none_or(|(best, _)| verdict > best || verdict == Verdict::Retrying))
            {
                best = Some((verdict, event));
            }
        }
        best
    }

    fn by_faults(&self) -> Option<Ending<'a>> {
        let decisive = &self.faults.decisive;
        let last = decisive.last()?;
        let interrupt = decisive.iter().find(|fault| {
            fault.has_role(Role::Interrupted) && self.timeline.distance(fault, last) <= MAX_SHUTDOWN_LINES
        });
        if let Some(interrupt) = interrupt {
            return Some(self.stopped_by(interrupt, Status::Cancelled));
        }

        let fatal = decisive.iter().find(|fault| fault.is_at_least(Severity::Fatal));
        Some(Ending::failed(fatal.unwrap_or(last)))
    }

    /// Returns the outcome of a job that `stop` ended from outside. If a crash came shortly before, the crash is the
    /// cause, because a job often hangs after a crash until it is cancelled or reaches its time limit.
    fn stopped_by(&self, stop: &'a Event<'a>, status: Status) -> Ending<'a> {
        // A stop for lack of memory or a hardware fault is itself the cause of any crash.
        let explains_crashes = known::category(&stop.text).is_local();
        let crash =
            self.faults.decisive.iter().find(|fault| self.is_crash(fault) && self.precedes_stop(fault, stop));

        match crash {
            Some(crash) if !explains_crashes => {
                Ending { findings: vec![stop.to_finding(FindingKind::FollowUp)], ..Ending::failed(crash) }
            }
            _ => {
                let mut findings = Vec::new();
                if status == Status::Cancelled || stop.category() == Category::TimeLimit {
                    findings.extend(self.hang_before(stop));
                }
                findings.push(stop.to_finding(if findings.is_empty() {
                    FindingKind::Killed
                } else {
                    FindingKind::FollowUp
                }));
                Ending { status, failure: None, findings }
            }
        }
    }

    /// Returns the hang that lasted until `stop`, and then the rank that stopped first, if there is one.
    fn hang_before(&self, stop: &Event<'_>) -> Vec<Finding> {
        let Some(hang) = silent_run::before_stop(self.timeline, self.circumstances.evidence, stop) else {
            return Vec::new();
        };
        [
            vec![hang],
            silent_workers::findings(self.timeline, silent_workers::straggler(self.timeline).as_slice()),
        ]
        .concat()
    }

    fn is_crash(&self, fault: &Event<'_>) -> bool {
        if fault.is_stop_signal() {
            return false;
        }

        // A script may have gone on to a program that writes only to another file.
        let may_go_on = !fault.worker.is_known() && self.timeline.other_sources(fault).any(Trail::shows_work);
        let has_ended = fault.is_at_least(Severity::Fatal) && !may_go_on;
        has_ended || fault.has_role(Role::Peer) || fault.category().is_local()
    }

    /// Returns `true` if `fault` came shortly before `stop`, and before the signal that `stop` sent.
    fn precedes_stop(&self, fault: &Event<'_>, stop: &Event<'_>) -> bool {
        // The end of any process breaks the connections to it, and they may be logged first.
        let is_disconnect = fault.has_role(Role::LostConnection)
            || (fault.has_role(Role::Peer) && !silent_workers::is_timeout(fault));
        // The order across files is unknown. A fault in another file counts only if its message shows that it is not
        // merely an effect of the stop.
        let may_precede = stop.follows(fault)
            || (!fault.follows(stop) && (fault.has_role(Role::Specific) || fault.has_role(Role::Peer)));

        let mut signals = self.faults.standing.iter().filter(|other| other.is_stop_signal());
        may_precede
            && !is_disconnect
            && self.timeline.distance(fault, stop) <= MAX_SHUTDOWN_LINES
            && !self.timeline.source(fault).advances_after(fault)
            && !signals.any(|signal| fault.follows(signal))
    }

    fn by_wording(&self) -> Ending<'a> {
        if self.is_complete(self.liveness) {
            return Ending::new(Status::Succeeded);
        }

        let findings = silent_workers::stalls(self.timeline, self.circumstances);
        if findings.is_empty()
            && (silent_run::is_short_of_end(self.timeline) || silent_run::lacks_ending(self.timeline))
            && self.circumstances.evidence.job.is_none()
        {
            return match silent_run::without_scheduler(self.timeline, self.circumstances) {
                Some(loss) => Ending::lost(loss),
                None => Ending::new(Status::Running),
            };
        }

        let status = if !findings.is_empty() {
            Status::Stalled
        } else if self.is_running {
            Status::Running
        } else {
            Status::Stopped
        };
        Ending { status, failure: None, findings }
    }

    /// Returns the first loss that is not finite, unless it is too early to tell.
    fn nan(&self, status: Status) -> Option<Finding> {
        let nan = divergence::first_nan(self.timeline.events)?;
        // Training with mixed precision skips a step now and then.
        let is_open = status == Status::Running && self.liveness == Liveness::Live;
        (!is_open || nan.recovered || divergence::is_repeated(self.timeline.events)).then_some(nan)
    }
}

impl<'a> Ending<'a> {
    fn new(status: Status) -> Self {
        Self { status, failure: None, findings: Vec::new() }
    }

    fn failed(failure: &'a Event<'a>) -> Self {
        Self { failure: Some(failure), ..Self::new(Status::Failed) }
    }

    fn lost(loss: Finding) -> Self {
        Self { findings: vec![loss], ..Self::new(Status::Lost) }
    }
}
