//! Generates jobs and services: what they log, and what must be told about them.

use std::fmt;

use skald_formats::job_facts::{JobFacts, Occasion, State};
use skald_model::time::{MINUTE, SECOND};
use skald_model::{Labels, TimeRange, Timestamp};

use crate::rng;

/// How a program is deployed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// The default `run_selectors` match it.
    SelectedPod,
    /// Only its lines show that it trains.
    PlainPod,
    KubernetesJob,
    /// The only one with a scheduler's facts.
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
    /// It is started again after its crash, and succeeds.
    Restarts,
    Diverges,
    Hangs,
    /// It hangs for a quarter of an hour, and succeeds.
    Pauses,
    /// Its machine is gone, and with it the facts.
    Vanishes,
    /// It is no run, but logs exceptions and the IDs of runs.
    Serves,
}

pub(super) struct Program {
    /// Occurs in the key of its run, and of no other.
    pub(super) name: String,
    pub(super) shape: Shape,
    pub(super) fate: Fate,
    pub(super) lines: Vec<Line>,
    pub(super) start: Timestamp,
    /// The true time of its last line.
    pub(super) end: Timestamp,
    pub(super) incident: Option<Incident>,
    /// How far its clock is ahead, in nanoseconds.
    pub(super) skew: i64,
    /// When its agent holds its lines back.
    pub(super) agent_outage: TimeRange,
    /// The true time and the message of each error of a service.
    pub(super) errors: Vec<(Timestamp, &'static str)>,
    /// The time of the last line of each push, and when it was acknowledged.
    pub(super) delivered_at: parking_lot::Mutex<Vec<[Timestamp; 2]>>,
    logs_json: bool,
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
    /// By when, in a calm cluster.
    pub(super) deadline: Timestamp,
}

const EXCEPTIONS: [&str; 3] = [
    "KeyError: 'label'",
    "torch.OutOfMemoryError: CUDA out of memory",
    "ZeroDivisionError: division by zero",
];

impl Program {
    pub(super) fn generate(now: Timestamp, is_calm: bool) -> Vec<Self> {
        use Fate::*;
        use Shape::*;

        let mut kinds = vec![(Deployment, Serves)];
        for _ in 0..2 + rng::below(3) {
            let shape = rng::pick(&[
                SelectedPod,
                PlainPod,
                KubernetesJob,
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
        if !is_calm && rng::chance(0.05) {
            kinds.extend([(SlurmJob, CrashesAtStart); 40]);
        }

        let mut programs = Vec::new();
        for (index, (shape, fate)) in kinds.into_iter().enumerate() {
            let start = now + (30 + rng::below(120) as i64) * SECOND;
            let mut program = Self {
                name: format!("4711{index:03}"),
                shape,
                fate,
                lines: Vec::new(),
                start,
                end: start,
                incident: None,
                errors: Vec::new(),
                delivered_at: Default::default(),
                skew: 0,
                agent_outage: TimeRange::new(0, 0),
                logs_json: rng::chance(0.3),
                step: 0,
                step_time: (2 + rng::below(5) as i64) * SECOND,
            };
            if !is_calm {
                program.add_agent_faults();
            }
            program.play();
            programs.push(program);
        }
        programs
    }

    fn add_agent_faults(&mut self) {
        if rng::chance(0.3) {
            self.skew = (rng::below(120) as i64 - 60) * SECOND;
        } else if rng::chance(0.1) && self.shape != Shape::SlurmJob {
            // Local time is taken for UTC.
            self.skew = -300 * MINUTE;
        }
        if rng::chance(0.25) {
            let start = self.start + rng::below(120) as i64 * SECOND;
            self.agent_outage = TimeRange::new(start, start + rng::pick(&[1, 2, 2, 6, 15, 15, 80]) * MINUTE);
        }
    }

    fn play(&mut self) {
        self.report(State::Running);
        self.log("INFO", "Loading the configuration");
        if !matches!(self.fate, Fate::CrashesAtStart | Fate::Serves) {
            self.train(12 + rng::below(12), "0.53");
        }

        match self.fate {
            Fate::Succeeds => self.complete(),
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
            Fate::Restarts => {
                self.crash();
                self.end += 3 * MINUTE;
                self.complete();
            }
            Fate::Diverges => {
                self.train(3, "nan");
                self.expect("diverged", "NaN", 90 * SECOND);
                self.train(20, "nan");
                self.report(State::Completed);
            }
            Fate::Hangs => self.hang(),
            Fate::Pauses => {
                self.hang();
                self.end += 15 * MINUTE;
                self.complete();
            }
            Fate::Vanishes => self.expect("lost", "", 12 * MINUTE),
            Fate::Serves => self.serve(),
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
        self.report(State::Completed);
    }

    fn crash(&mut self) {
        let exception = rng::pick(&EXCEPTIONS);
        self.print_traceback(exception);
        self.expect("failed", exception, 90 * SECOND);
    }

    fn hang(&mut self) {
        self.expect(if self.shape == Shape::SlurmJob { "stalled" } else { "lost" }, "", 12 * MINUTE);
    }

    fn serve(&mut self) {
        for request in 0..8 {
            self.end += 30 * SECOND;
            self.log("INFO", &format!("predict ok for customer 77 run_id=r4711{request:03}"));
            let error = rng::pick(&[
                "favicon is missing",
                "favicon is missing",
                "database is corrupt",
                "no card of customer 77",
            ]);
            self.log("ERROR", error);
            self.errors.push((self.end, error));
            if rng::chance(0.3) {
                self.end += 10 * SECOND;
                self.print_traceback("ValueError: could not convert string to float");
            }
        }
    }

    fn expect(&mut self, status: &'static str, cause: &'static str, within: i64) {
        self.incident = Some(Incident { status, cause, deadline: self.end + within });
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

    fn report(&mut self, state: State) {
        if self.shape == Shape::SlurmJob {
            self.write("scheduler", self.facts(state).to_line(Occasion::Change));
        }
    }

    fn write(&mut self, stream: &'static str, text: String) {
        self.end += 1000;
        self.lines.push(Line { time: self.end, stream, text });
    }

    pub(super) fn facts(&self, state: State) -> JobFacts {
        JobFacts {
            job: self.name.clone(),
            state,
            start_second: Some((self.start + self.skew) / SECOND),
            end_second: (!state.is_active()).then_some((self.end + self.skew) / SECOND),
            ..JobFacts::default()
        }
    }

    pub(super) fn labels(&self, stream: &str) -> Labels {
        let name = &self.name;
        let text = match self.shape {
            Shape::SelectedPod => format!("namespace=ml app=training pod=bert-{name}"),
            Shape::PlainPod => format!("namespace=ml app=notebook pod=ada-{name}"),
            Shape::KubernetesJob => format!("namespace=ml job_name=fit-{name} pod=fit-{name}-x7k2p"),
            Shape::SlurmJob => format!("job=slurm job_id={name}"),
            Shape::File => format!("job=varlogs filename=/logs/slurm-{name}.out"),
            Shape::LocalFile => format!("job=varlogs filename=/logs/nohup.out host=h{name}"),
            Shape::Namesake => format!("job=fit run_name=baseline team=t{name}"),
            Shape::Deployment => format!("namespace=ml app=ranker pod=ranker-{name}-5c8d7f6b9-q9zt4"),
        };
        Labels::from_pairs(
            text.split(' ').filter_map(|pair| pair.split_once('=')).chain([("stream", stream)]),
        )
    }

    /// Lines that are dated before the cluster's start may be an import.
    pub(super) fn must_be_news(&self) -> bool {
        self.skew > -5 * MINUTE
    }

    /// Returns the incident that is not over in the end.
    pub(super) fn lasting_incident(&self) -> Option<&Incident> {
        if matches!(self.fate, Fate::Restarts | Fate::Pauses) { None } else { self.incident.as_ref() }
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, shape, fate, logs_json, skew, agent_outage, .. } = self;
        let outage = (agent_outage.end - agent_outage.start) / SECOND;
        write!(
            f,
            "{shape:?} {name} {fate:?} (JSON: {logs_json}, skew {} s, agent down for {outage} s)",
            skew / SECOND
        )
    }
}
