//! Stage 3 takes the events of an attempt, and gives its [`Outcome`]: how it ended, and which faults it survived.
//!
//! The strongest evidence decides. The kinds are, from strongest to weakest:
//!
//! 1. A *verdict*: the state that a scheduler reports.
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
pub(crate) mod timeline;
pub(crate) mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skald_model::time::TimestampExt as _;
use skald_patterns::Extent;

use self::attempts::{is_outlived, is_resumed};
use self::circumstances::Circumstances;
use self::finding::{Finding, FindingKind, Status};
use self::recovery::Faults;
use self::timeline::{Liveness, MAX_SHUTDOWN_LINES, Timeline, Trail};
use crate::events::event::{Event, Kind, Role, Severity, Verdict};
use crate::reading::known::{self, Category};
use crate::reading::times::{self, MAX_CLOCK_SKEW};

/// An announced retry that has not begun after this time is not coming.
const MAX_RETRY_DELAY: Duration = Duration::from_hours(6);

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
    let is_running =
        silent_workers::is_running(circumstances) || silent_run::awaits_step(timeline, circumstances.now);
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

    let mut ending =
        attempt.by_verdict().or_else(|| attempt.by_faults()).unwrap_or_else(|| attempt.by_wording());
    let nan = attempt.nan(ending.status);
    let has_ended = matches!(ending.status, Status::Failed | Status::Cancelled);
    if !has_ended && nan.as_ref().is_some_and(|nan| !nan.recovered) {
        ending.status = Status::Diverged;
    }
    Outcome { ending, faults: attempt.faults, nan }
}

impl<'a> Attempt<'a> {
    /// Returns `None` if there is no verdict, or if it is too weak to decide.
    fn by_verdict(&self) -> Option<Ending<'a>> {
        let (verdict, event) = self.verdict()?;
        let has_crashed = self.has_crashed(verdict);
        match verdict {
            Verdict::ContainerCompleted if self.have_pods_completed() => Some(Ending::new(Status::Succeeded)),
            Verdict::ContainerCompleted => None,
            Verdict::ScriptCompleted | Verdict::Paused | Verdict::Running if has_crashed => None,
            Verdict::ScriptCompleted | Verdict::Succeeded => Some(Ending::new(Status::Succeeded)),
            Verdict::Paused | Verdict::Running
                if completion::is_complete(self.timeline, self.circumstances.evidence, Liveness::Live) =>
            {
                None
            }
            Verdict::Paused => Some(Ending::new(Status::Running)),
            Verdict::Running => Some(self.while_running()),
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

    /// Returns `true` if there is a crash that outweighs `verdict`.
    fn has_crashed(&self, verdict: Verdict) -> bool {
        // While facts keep coming, they will tell whether an exception has ended the job.
        let job = self.circumstances.evidence.job.as_ref();
        let awaits_exit = verdict == Verdict::Running && job.is_some_and(|job| job.is_repeated);
        // The signals of a requeue ended only an earlier attempt.
        let was_requeued =
            self.timeline.events.iter().any(|event| is_outlived(event, self.circumstances.evidence));
        self.faults.decisive.iter().any(|fault| {
            let is_signal = fault.is_stop_signal() || fault.has_role(Role::Killed);
            let may_be_caught = awaits_exit && handlers::announcement(self.timeline.events, fault).is_some();
            fault.is_at_least(Severity::Fatal) && !(was_requeued && is_signal) && !may_be_caught
        })
    }

    /// Returns the outcome of a job that its scheduler calls running, as it does one that hangs.
    fn while_running(&self) -> Ending<'a> {
        let crash = self.faults.decisive.iter().copied().find(|fault| fault.is_at_least(Severity::Crash));
        let mut findings = silent_workers::stalls(self.timeline, self.circumstances);
        findings.extend(silent_run::while_running(self.timeline, self.circumstances));
        if findings.is_empty() {
            return match silent_run::without_signs_of_life(self.timeline, self.circumstances) {
                Some(loss) => crash.map_or(Ending::lost(loss), Ending::failed),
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
        for event in self.timeline.events {
            if let Kind::Verdict(verdict) = event.kind
                && !is_resumed(self.timeline, event)
                && !is_outlived(event, self.circumstances.evidence)
                && (verdict == Verdict::Succeeded
                    || best.is_none_or(|(best, _)| verdict > best || verdict == Verdict::Retrying))
            {
                best = Some((verdict, event));
            }
        }
        best
    }

    /// Returns `true` if the main container of each pod has exited with 0. Once the run has stopped logging, one pod is
    /// enough, because worker pods are deleted without such an exit when their launcher completes.
    fn have_pods_completed(&self) -> bool {
        let completed = self.completed_hosts();
        let has_failed = self.faults.decisive.iter().any(|fault| {
            // Sidecars are terminated when the work is done.
            let is_harmless = completed.contains(&fault.line.origin.host) || fault.has_role(Role::Terminated);
            fault.is_exit() || !is_harmless
        });
        if completed.is_empty() || has_failed {
            return false;
        }

        !self.is_running
            || self.timeline.events.iter().all(|event| completed.contains(&event.line.origin.host))
    }

    fn completed_hosts(&self) -> BTreeSet<&'a String> {
        self.timeline
            .events
            .iter()
            .filter(|event| event.kind == Kind::Verdict(Verdict::ContainerCompleted))
            .filter(|exit| !self.is_init_container_exit(exit))
            .map(|exit| &exit.line.origin.host)
            .collect()
    }

    /// Returns `true` if another container of the pod began after `exit`, or a process went on long after it.
    fn is_init_container_exit(&self, exit: &Event<'_>) -> bool {
        let mut containers = BTreeMap::<&str, Extent>::new();
        for activity in &self.circumstances.evidence.activities {
            if activity.origin.host == exit.line.origin.host && activity.instance.is_some() {
                containers.entry(&activity.container).or_default().merge(activity.extent);
            }
        }

        // The time of an exit is rounded down to a second, so the exited container itself may seem to start after it.
        // It is therefore excluded by name.
        let name =
            exit.text.split("container=").nth(1).and_then(|rest| rest.split(' ').next()).unwrap_or_default();
        containers.iter().any(|(container, extent)| {
            let is_other = container.split('/').all(|part| part != name);
            (is_other && extent.first >= exit.time())
                || (containers.len() == 1 && extent.last.since(exit.time()) > MAX_CLOCK_SKEW)
        })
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
        if completion::is_complete(self.timeline, self.circumstances.evidence, self.liveness) {
            return Ending::new(Status::Succeeded);
        }

        let findings = silent_workers::stalls(self.timeline, self.circumstances);
        if findings.is_empty()
            && (silent_run::is_short_of_end(self.timeline)
                || silent_run::lacks_ending(self.timeline, self.circumstances.evidence))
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
