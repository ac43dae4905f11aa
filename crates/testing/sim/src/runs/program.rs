//! Generates jobs and services: what they log, and what must be told about them.

use std::fmt;

use skald_formats::state_report::{self, Occasion, State, StateReport};
use skald_model::time::{MINUTE, SECOND};
use skald_model::{Labels, TimeRange, Timestamp};

use crate::rng;

pub(super) const HOUR: i64 = 60 * MINUTE;
/// A line that arrives at most this long after its timestamp is news. A later one is *late*, and may only be summarized.
pub(super) const MAX_LATENESS: i64 = 26 * HOUR;
/// The long lines of a service. Together they exceed the memory of a query.
pub(super) const LONG_LINES: usize = 100;
pub(super) const LONG_LINE_BYTES: usize = 32 << 10;
/// Together, this many services have more kinds of error than can wait for a receiver.
const FLOODING_SERVICES: usize = 7;
/// The number of Jobs of the schedule that fail before one succeeds.
pub(super) const SCHEDULED_FAILURES: usize = 4;
pub(super) const SCHEDULE: &str = "nightly";

/// How a program is deployed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// The default `run_selectors` match it.
    SelectedPod,
    /// Only its lines show that it trains.
    PlainPod,
    /// Only its output is collected.
    KubernetesJob,
    /// Kubernetes reports on the Job and its pod.
    ReportedJob,
    /// The same for a Job of the [`SCHEDULE`].
    ScheduledJob,
    /// Slurm reports on it.
    SlurmJob,
    File,
    /// All such runs write to the same path, on different hosts.
    LocalFile,
    /// All such runs have the same name, in different teams.
    Namesake,
    Deployment,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Succeeds,
    RetriesError,
    SkipsNan,
    Crashes,
    CrashesAtStart,
    /// It is started again after its crash, and succeeds. If its platform says so, that is no incident.
    Restarts,
    /// The same within seconds, which is an interruption and no incident.
    Retries,
    Diverges,
    Hangs,
    /// It hangs for a quarter of an hour, and succeeds.
    Pauses,
    /// Its machine is gone, and with it the reports.
    Vanishes,
    /// Its image is missing for a while. Then it succeeds.
    CannotStart,
    /// It waits for its turn, and succeeds.
    Queues,
    IsCancelled,
    /// It exits with 0 after a traceback.
    HidesCrash,
    /// It crashes, and its platform only knows that it is over.
    CrashesUnseen,
    /// It is no run, but logs exceptions and the IDs of runs.
    Serves,
    /// A service that logs many kinds of error at once.
    Floods,
}

pub(super) struct Program {
    /// Occurs in the key of its run, and of no other.
    pub(super) name: String,
    pub(super) shape: Shape,
    pub(super) fate: Fate,
    pub(super) lines: Vec<Line>,
    /// Its state reports, with their true times.
    pub(super) reports: Vec<(Timestamp, StateReport)>,
    /// When its collector restarts, and sends the reports again.
    pub(super) collector_restart: Option<Timestamp>,
    /// A status that is no incident, and that it has for long enough to be seen.
    pub(super) interlude: Option<&'static str>,
    pub(super) start: Timestamp,
    /// The true time of its last line.
    pub(super) end: Timestamp,
    pub(super) incident: Option<Incident>,
    /// How far its clock is ahead, in nanoseconds.
    pub(super) skew: i64,
    /// When its agent holds its lines back.
    pub(super) agent_outage: TimeRange,
    /// The true time and the message of each error of a service.
    pub(super) errors: Vec<(Timestamp, String)>,
    /// The time of the last line of each push, and when it was acknowledged.
    pub(super) delivered_at: parking_lot::Mutex<Vec<[Timestamp; 2]>>,
    /// Only a service has them, because a diagnosis may hold more lines than the small memory of such a seed.
    pub(super) has_long_lines: bool,
    logs_json: bool,
    attempt: u32,
    attempt_start: Timestamp,
    step: u64,
    step_time: i64,
}

pub(super) struct Line {
    /// The true time.
    pub(super) time: Timestamp,
    pub(super) stream: &'static str,
    pub(super) text: String,
}

/// What must be told.
#[derive(Debug)]
pub(super) struct Incident {
    pub(super) status: &'static str,
    /// A part of the cause.
    pub(super) cause: &'static str,
    /// The true time of the line that shows it, or that precedes the silence.
    time: Timestamp,
    /// By when, in a calm cluster.
    pub(super) deadline: Timestamp,
}

const EXCEPTIONS: [&str; 3] = [
    "KeyError: 'label'",
    "torch.OutOfMemoryError: CUDA out of memory",
    "ZeroDivisionError: division by zero",
];

/// Each pair of a subject and a state is a kind of error.
const SUBJECTS: &str =
    "cart order invoice coupon parcel address payment refund review catalog price basket wallet";
const STATES: &str =
    "empty locked stale broken missing unknown expired blocked corrupt invalid late closed busy";

impl Program {
    pub(super) fn generate(now: Timestamp, is_calm: bool) -> Vec<Self> {
        use Fate::*;
        use Shape::*;

        let mut kinds = vec![(Deployment, Serves)];
        for _ in 0..1 + rng::below(3) {
            let shape = rng::pick(&[
                SelectedPod,
                PlainPod,
                KubernetesJob,
                ReportedJob,
                SlurmJob,
                SlurmJob,
                File,
                LocalFile,
                Namesake,
            ]);
            let fate = rng::pick(&[
                Succeeds,
                RetriesError,
                SkipsNan,
                Crashes,
                Crashes,
                CrashesAtStart,
                Restarts,
                Retries,
                Diverges,
                Hangs,
                Pauses,
                Vanishes,
            ]);
            kinds.push((
                shape,
                if matches!(shape, PlainPod | LocalFile) && fate == CrashesAtStart { Crashes } else { fate },
            ));
        }
        for _ in 0..rng::below(3) {
            let fate = rng::pick(&[CannotStart, Queues, Restarts, IsCancelled, HidesCrash, CrashesUnseen]);
            kinds.push((rng::pick(&[ReportedJob, ReportedJob, SlurmJob]), fate));
        }
        if rng::chance(0.25) {
            kinds.extend([(ScheduledJob, Crashes); SCHEDULED_FAILURES]);
            kinds.push((ScheduledJob, Succeeds));
        }
        // Its Jobs overlap, or go on until a digest is due.
        let schedule_period = rng::pick(&[20 * SECOND, 25 * MINUTE]);
        let mut schedule_time = now + 30 * SECOND;

        let mut has_long_lines = false;
        match rng::below(100) {
            _ if is_calm => {}
            0..4 => kinds.extend([(SlurmJob, CrashesAtStart); 40]),
            4..7 => kinds.extend([(Deployment, Floods); FLOODING_SERVICES]),
            7..11 => has_long_lines = true,
            _ => {}
        }

        let mut programs = Vec::new();
        for (index, (shape, fate)) in kinds.into_iter().enumerate() {
            let mut start = now + (30 + rng::below(120) as i64) * SECOND;
            if shape == ScheduledJob {
                start = schedule_time + if fate == Succeeds { 3 * MINUTE } else { 0 };
                schedule_time += schedule_period;
            }
            let mut program = Self {
                name: format!("4711{index:03}"),
                shape,
                fate,
                lines: Vec::new(),
                reports: Vec::new(),
                collector_restart: None,
                interlude: None,
                start,
                end: start,
                incident: None,
                errors: Vec::new(),
                delivered_at: Default::default(),
                skew: 0,
                agent_outage: TimeRange::new(0, 0),
                has_long_lines: has_long_lines && fate == Serves,
                logs_json: rng::chance(0.3),
                attempt: 0,
                attempt_start: start,
                step: 0,
                step_time: (2 + rng::below(5) as i64) * SECOND,
            };
            if !is_calm && fate != Floods && shape != ScheduledJob {
                program.add_agent_faults();
            }
            program.play();
            if !is_calm && program.is_reported() && rng::chance(0.6) {
                program.add_collector_restart();
            }
            programs.push(program);
        }
        programs
    }

    fn add_agent_faults(&mut self) {
        if rng::chance(0.3) {
            self.skew = (rng::below(120) as i64 - 60) * SECOND;
        } else if rng::chance(if self.fate == Fate::CrashesAtStart { 0.3 } else { 0.15 }) {
            // Local time is taken for UTC, or the date is wrong, which makes all lines late.
            self.skew = rng::pick(&[-30, -11, -5, -2, 2, 5, 13]) * HOUR;
        }
        if rng::chance(0.25) {
            let start = self.start + rng::below(120) as i64 * SECOND;
            self.agent_outage = TimeRange::new(start, start + rng::pick(&[1, 2, 2, 6, 15, 15, 80]) * MINUTE);
        }
    }

    fn add_collector_restart(&mut self) {
        // The collector of a machine that is gone says nothing more.
        let margin = if self.fate == Fate::Vanishes { 0 } else { 5 * MINUTE };
        self.collector_restart =
            Some(self.start + 1000 + rng::below((self.end - self.start + margin) as u64) as i64);
        // The first report is then sent only after later ones.
        if self.reports[0].1.state == State::Waiting && rng::chance(0.5) {
            self.lines.remove(0);
        }
    }

    fn play(&mut self) {
        self.wait_for_start();
        self.begin_attempt();
        if self.fate == Fate::Retries {
            self.log("INFO", "Starting attempt 1 of 2");
        }
        self.log("INFO", "Loading the configuration");
        if self.has_long_lines {
            self.dump_requests();
        }
        if self.fate != Fate::CrashesAtStart && !self.is_service() {
            self.train(12 + rng::below(12), "0.53");
        }

        let is_reported = self.is_reported();
        match self.fate {
            Fate::Succeeds | Fate::CannotStart | Fate::Queues => self.complete(),
            Fate::RetriesError => {
                self.log("ERROR", "Upload of metrics failed: 503 Service Unavailable");
                self.end += 2 * MINUTE;
                self.complete();
            }
            Fate::SkipsNan => {
                self.train(1, "nan");
                self.complete();
            }
            Fate::Crashes | Fate::CrashesAtStart => {
                self.crash();
                self.report(State::Failed);
            }
            Fate::HidesCrash => {
                self.crash();
                self.report(State::Succeeded);
            }
            Fate::CrashesUnseen => {
                self.crash();
                self.report(State::Ended);
            }
            Fate::IsCancelled => {
                self.print_traceback("KeyboardInterrupt");
                self.report(State::Cancelled);
            }
            Fate::Restarts => {
                self.crash();
                self.report_failed_attempt();
                self.end += 3 * MINUTE;
                self.begin_attempt();
                self.complete();
            }
            Fate::Retries => {
                self.crash();
                self.incident.take_if(|_| is_reported);
                self.end += 10 * SECOND;
                self.log("INFO", "Starting attempt 2 of 2");
                // A restart has an event only if the run still goes on when the monitor looks at its crash.
                self.train(24, "0.47");
                self.complete();
            }
            Fate::Diverges => {
                self.train(3, "nan");
                self.expect("diverged", "NaN", 90 * SECOND);
                self.train(20, "nan");
                self.report(State::Succeeded);
            }
            Fate::Hangs => self.hang(),
            Fate::Pauses => {
                self.hang();
                self.end += 15 * MINUTE;
                self.complete();
            }
            Fate::Vanishes => self.expect("lost", "", 12 * MINUTE),
            Fate::Serves => self.serve(),
            Fate::Floods => self.flood(),
        }
    }

    fn wait_for_start(&mut self) {
        if self.has_pod_reports() || matches!(self.fate, Fate::CannotStart | Fate::Queues) {
            self.report(State::Waiting);
            self.end += 2 * SECOND;
        }

        let (reason, minutes) = match self.fate {
            Fate::CannotStart => ("ImagePullBackOff", 8),
            Fate::Queues => ("Unschedulable", 20),
            _ => return,
        };
        let needs_action = self.fate == Fate::CannotStart;
        self.write_report(StateReport {
            reason: reason.to_owned(),
            needs_action,
            ..self.part_report(State::Waiting)
        });
        if needs_action {
            self.expect("waiting", reason, 90 * SECOND);
        } else {
            self.interlude = Some("waiting");
        }
        self.end += minutes * MINUTE;
    }

    fn begin_attempt(&mut self) {
        self.attempt_start = self.end;
        self.report(State::Running);
    }

    fn report_failed_attempt(&mut self) {
        if self.is_reported() {
            let state = if self.has_pod_reports() { State::Failed } else { State::Retrying };
            self.write_report(StateReport { exit_code: Some(1), ..self.part_report(state) });
            self.attempt += 1;
            self.incident = None;
            self.interlude = Some("retrying");
        }
    }

    fn train(&mut self, steps: u64, loss: &str) {
        for _ in 0..steps {
            self.end += self.step_time;
            self.step += 1;
            self.log("INFO", &format!("step={}/5000 loss={loss}", self.step));
        }
    }

    fn complete(&mut self) {
        self.train(12, "0.41");
        self.log("INFO", "Training completed");
        self.report(State::Succeeded);
    }

    fn crash(&mut self) {
        let exception =
            if self.shape == Shape::ScheduledJob { EXCEPTIONS[0] } else { rng::pick(&EXCEPTIONS) };
        self.print_traceback(exception);
        self.expect("failed", exception, 90 * SECOND);
    }

    fn hang(&mut self) {
        self.expect(if self.is_reported() { "stalled" } else { "lost" }, "", 12 * MINUTE);
    }

    fn serve(&mut self) {
        for (request, subject) in SUBJECTS.split(' ').take(8).enumerate() {
            self.end += 30 * SECOND;
            self.log("INFO", &format!("predict ok for customer 77 run_id=r4711{request:03}"));
            // No later line makes up for the loss of this one.
            let unique = format!("the {subject} is empty");
            let error = rng::pick(&[
                unique.as_str(),
                unique.as_str(),
                "favicon is missing",
                "favicon is missing",
                "database is corrupt",
                "no card of customer 77",
            ]);
            self.log_error(error);
            if rng::chance(0.3) {
                self.end += 10 * SECOND;
                self.print_traceback("ValueError: could not convert string to float");
            }
        }
    }

    /// All errors have one timestamp, so that one query finds the text for their messages.
    fn flood(&mut self) {
        for subject in SUBJECTS.split(' ') {
            for state in STATES.split(' ') {
                let error = format!("the {subject} is {state}");
                self.lines.push(Line { time: self.end, stream: "stdout", text: format!("ERROR {error}") });
                self.errors.push((self.end, error));
            }
        }
    }

    fn dump_requests(&mut self) {
        let message = "request was refused";
        let text = format!("{message}: {}", "x".repeat(LONG_LINE_BYTES));
        for _ in 0..LONG_LINES {
            self.log("ERROR", &text);
            self.errors.push((self.end, message.to_owned()));
        }
    }

    fn log_error(&mut self, message: &str) {
        self.log("ERROR", message);
        self.errors.push((self.end, message.to_owned()));
    }

    fn expect(&mut self, status: &'static str, cause: &'static str, within: i64) {
        self.incident = Some(Incident { status, cause, time: self.end, deadline: self.end + within });
    }

    fn print_traceback(&mut self, exception: &str) {
        for text in [
            "Traceback (most recent call last):",
            r#"  File "/app/main.py", line 88, in <module>"#,
            "    main()",
            exception,
        ] {
            self.write("stderr", text.to_owned());
        }
    }

    fn log(&mut self, level: &str, message: &str) {
        let text = if self.logs_json {
            serde_json::json!({"level": level, "message": message, "experiment_id": "exp_1", "run_id": format!("r{}", self.name)}).to_string()
        } else {
            format!("{level} {message}")
        };
        self.write("stdout", text);
    }

    /// Reports that the pod, if there is one, and the whole run are in `state`.
    fn report(&mut self, state: State) {
        let part = self.part_report(state);
        if self.has_pod_reports() {
            let job = StateReport { part: String::new(), attempt: 0, start_second: None, ..part.clone() };
            self.write_report(job);
        }
        if self.is_reported() {
            self.write_report(part);
        }
    }

    fn write_report(&mut self, report: StateReport) {
        self.write(state_report::LABEL_VALUE, report.to_line(Occasion::Change));
        self.reports.push((self.end, report));
    }

    fn write(&mut self, stream: &'static str, text: String) {
        self.end += 1000;
        self.lines.push(Line { time: self.end, stream, text });
    }

    /// Returns a report about its pod, or else about the whole run.
    fn part_report(&self, state: State) -> StateReport {
        let name = &self.name;
        StateReport {
            id: name.clone(),
            state,
            platform: if self.has_pod_reports() { "Kubernetes" } else { "Slurm" }.to_owned(),
            part: if self.has_pod_reports() { format!("fit-{name}-x7k2p") } else { String::new() },
            attempt: self.attempt,
            schedule: if self.shape == Shape::ScheduledJob { SCHEDULE } else { "" }.to_owned(),
            start_second: (state != State::Waiting).then_some((self.attempt_start + self.skew) / SECOND),
            end_second: (state > State::Running).then_some((self.end + self.skew) / SECOND),
            ..StateReport::default()
        }
    }

    pub(super) fn labels(&self, stream: &str) -> Labels {
        let name = &self.name;
        let text = match self.shape {
            Shape::SelectedPod => format!("namespace=ml app=training pod=bert-{name}"),
            Shape::PlainPod => format!("namespace=ml app=notebook pod=ada-{name}"),
            Shape::KubernetesJob => format!("namespace=ml job_name=fit-{name} pod=fit-{name}-x7k2p"),
            Shape::ReportedJob | Shape::ScheduledJob => {
                format!("namespace=ml job_name=fit-{name} job_uid={name} pod=fit-{name}-x7k2p")
            }
            Shape::SlurmJob => format!("job=slurm job_id={name}"),
            Shape::File => format!("job=varlogs filename=/logs/slurm-{name}.out"),
            Shape::LocalFile => format!("job=varlogs filename=/logs/nohup.out host=h{name}"),
            Shape::Namesake => format!("job=fit run_name=baseline team=t{name}"),
            // A service has a limited allowance of new kinds.
            Shape::Deployment if self.fate == Fate::Floods => {
                format!("namespace=shop-{name} app=shop pod=shop-{name}-5c8d7f6b9-q9zt4")
            }
            Shape::Deployment => format!("namespace=ml app=ranker pod=ranker-{name}-5c8d7f6b9-q9zt4"),
        };
        Labels::from_pairs(
            text.split(' ').filter_map(|pair| pair.split_once('=')).chain([("stream", stream)]),
        )
    }

    pub(super) fn is_reported(&self) -> bool {
        self.shape == Shape::SlurmJob || self.has_pod_reports()
    }

    fn has_pod_reports(&self) -> bool {
        matches!(self.shape, Shape::ReportedJob | Shape::ScheduledJob)
    }

    /// Returns the status that it has in the end.
    pub(super) fn outcome(&self) -> &'static str {
        let otherwise = if self.fate == Fate::IsCancelled { "cancelled" } else { "succeeded" };
        self.lasting_incident().map_or(otherwise, |incident| incident.status)
    }

    pub(super) fn is_service(&self) -> bool {
        self.shape == Shape::Deployment
    }

    /// Returns when the line that was written at the true `time` was acknowledged.
    pub(super) fn acknowledged_at(&self, time: Timestamp) -> Timestamp {
        let pushes = self.delivered_at.lock();
        pushes.iter().find(|[until, _]| *until >= time).expect("the agent has sent all lines")[1]
    }

    /// Returns `true` if the line that was written at the true `time` may have arrived too late to be news.
    pub(super) fn is_late(&self, time: Timestamp) -> bool {
        self.acknowledged_at(time) - (time + self.skew) > MAX_LATENESS
    }

    /// Returns `true` if a line that was due well before `time` had not arrived by then, or only just.
    pub(super) fn was_held_back(&self, time: Timestamp) -> bool {
        let last_due = self.lines.iter().rfind(|line| line.time < time - MINUTE);
        last_due.is_some_and(|line| self.acknowledged_at(line.time) > time - 30 * SECOND)
    }

    /// Returns the true times of the lines that can have been the last of the run when its incident was found.
    pub(super) fn last_times(&self) -> impl Iterator<Item = Timestamp> {
        let since = self.incident.as_ref().map_or(self.end, |incident| incident.time);
        self.lines.iter().map(|line| line.time).filter(move |time| *time >= since)
    }

    /// Returns the incident that is not over in the end.
    pub(super) fn lasting_incident(&self) -> Option<&Incident> {
        if matches!(self.fate, Fate::Restarts | Fate::Retries | Fate::Pauses | Fate::CannotStart) {
            None
        } else {
            self.incident.as_ref()
        }
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, shape, fate, logs_json, has_long_lines, skew, agent_outage, .. } = self;
        let outage = (agent_outage.end - agent_outage.start) / SECOND;
        write!(
            f,
            "{shape:?} {name} {fate:?} (JSON: {logs_json}, long lines: {has_long_lines}, skew {} s, agent down for {outage} s)",
            skew / SECOND
        )
    }
}
