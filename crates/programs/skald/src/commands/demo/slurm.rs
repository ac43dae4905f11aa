//! The demo's Slurm cluster, on which a short training job starts every minute.
//!
//! Most jobs succeed. All that land on one node fail, one in 40 hangs until its time limit, and a few diverge or run out of
//! memory. A job is a function of its number, which counts the minutes since the Unix epoch.

use fastrand::Rng;
use skald_model::Labels;
use skald_model::time::SECOND;

use super::platform::Event;

const START_PERIOD_SECONDS: i64 = 60;
const NODES: i64 = 12;
const BAD_NODE: i64 = 7;
const GPUS: i64 = 8;
const STEPS: i64 = 60;
const STEP_SECONDS: i64 = 8;
/// Each line stands for this many steps of the optimizer.
const STEPS_PER_LINE: i64 = 50;
/// A hang lasts longer than the time between two, so that one job is always stalled.
const HANG_PERIOD_JOBS: i64 = 40;
const TIME_LIMIT_SECONDS: i64 = 4500;
/// How often the collector repeats the report of a running job.
const REPORT_PERIOD_SECONDS: i64 = 300;

/// Owners and the names of their jobs. The count is prime to [`NODES`], so that each visits every node.
const PROGRAMS: [(&str, &str); 5] = [
    ("ada", "bert-sweep"),
    ("bo", "ranker"),
    ("chen", "vit-finetune"),
    ("dara", "whisper-lora"),
    ("eli", "reward-model"),
];
const LEARNING_RATES: [f64; 3] = [0.0001, 0.0003, 0.001];

/// A loss that falls toward a floor, with noise.
pub(super) struct Curve {
    pub(super) seed: i64,
    /// After this many steps, half of the initial excess over the floor is left.
    pub(super) half_life_steps: f64,
    pub(super) floor: f64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Succeeds,
    Diverges,
    RunsOutOfMemory,
    LosesItsGpu,
    Hangs,
}

struct Job {
    number: i64,
}

/// Returns the entries of all jobs for the Unix second `now`.
pub(super) fn generate_events(now: i64) -> Vec<Event> {
    let newest = now.div_euclid(START_PERIOD_SECONDS);
    let oldest = newest - TIME_LIMIT_SECONDS / START_PERIOD_SECONDS - 1;
    (oldest..=newest).flat_map(|number| Job { number }.events(now)).collect()
}

impl Curve {
    pub(super) fn loss(&self, step: i64) -> f64 {
        let mut rng = Rng::with_seed(self.seed.unsigned_abs() << 20 | step.unsigned_abs());
        let noise = (rng.f64() + rng.f64() - 1.0).mul_add(0.04, 1.0);
        (self.floor + 2.6 / (1.0 + step as f64 / self.half_life_steps)) * noise
    }
}

impl Job {
    fn events(&self, now: i64) -> Vec<Event> {
        let elapsed = now - self.start();
        if elapsed > self.duration_seconds() {
            return Vec::new();
        }

        let id = self.id();
        let (owner, name) = self.program();
        let file = format!("/scratch/{owner}/{name}/slurm-{id}.out");
        let output = self.output(elapsed).into_iter().map(|line| (("filename", file.as_str()), line));
        let report = self.report(elapsed).map(|line| (("stream", "run_state"), line));

        let entries = output.chain(report).zip(0..).map(|((source, line), index)| Event {
            timestamp: now * SECOND + index * 1_000_000,
            labels: Labels::from_pairs([
                ("app", "slurm"),
                ("cluster", "lab"),
                ("job", "slurm"),
                ("job_id", &id),
                ("user", owner),
                source,
            ]),
            line,
            metadata: Vec::new(),
        });
        entries.collect()
    }

    fn start(&self) -> i64 {
        self.number * START_PERIOD_SECONDS
    }

    fn id(&self) -> String {
        (100_000 + self.number.rem_euclid(900_000)).to_string()
    }

    fn program(&self) -> (&'static str, &'static str) {
        PROGRAMS[self.number.rem_euclid(PROGRAMS.len() as i64) as usize]
    }

    fn node(&self) -> String {
        format!("node{:02}", self.number.rem_euclid(NODES) + 1)
    }

    fn learning_rate(&self) -> f64 {
        LEARNING_RATES[self.number.div_euclid(PROGRAMS.len() as i64).rem_euclid(3) as usize]
    }

    fn fate(&self) -> Fate {
        if self.number.rem_euclid(NODES) + 1 == BAD_NODE {
            return Fate::LosesItsGpu;
        }
        match self.number.rem_euclid(HANG_PERIOD_JOBS) {
            3 => Fate::Hangs,
            17 => Fate::Diverges,
            31 => Fate::RunsOutOfMemory,
            _ => Fate::Succeeds,
        }
    }

    /// Returns the number of lines of steps that the job logs.
    fn step_lines(&self) -> i64 {
        match self.fate() {
            Fate::Succeeds | Fate::Diverges => STEPS,
            Fate::RunsOutOfMemory => 2,
            Fate::LosesItsGpu | Fate::Hangs => 20 + self.number.rem_euclid(17),
        }
    }

    fn duration_seconds(&self) -> i64 {
        if self.fate() == Fate::Hangs { TIME_LIMIT_SECONDS } else { (self.step_lines() + 1) * STEP_SECONDS }
    }

    fn output(&self, elapsed: i64) -> Vec<String> {
        if elapsed == 0 {
            let batch_size = if self.fate() == Fate::RunsOutOfMemory { 512 } else { 64 };
            return vec![format!(
                "INFO starting on {} lr={} batch_size={batch_size} max_steps={}",
                self.node(),
                self.learning_rate(),
                STEPS * STEPS_PER_LINE
            )];
        }
        if elapsed == self.duration_seconds() {
            return self.last_lines();
        }

        let line = elapsed / STEP_SECONDS;
        if elapsed % STEP_SECONDS != 0 || line > self.step_lines() {
            return Vec::new();
        }
        let step = line * STEPS_PER_LINE;
        vec![format!("INFO step={step} loss={:.4} samples_per_s={}", self.loss(step), 1800 + step * 7 % 90)]
    }

    fn loss(&self, step: i64) -> f64 {
        let rate = self.learning_rate();
        let curve =
            Curve { seed: self.number, half_life_steps: 4.0 / rate.sqrt(), floor: rate.mul_add(400.0, 0.5) };
        match (self.fate(), step) {
            (Fate::Diverges, 2000..) => f64::NAN,
            (Fate::Diverges, 1500..) => curve.loss(step) * ((step - 1500) as f64 / 300.0).exp(),
            _ => curve.loss(step),
        }
    }

    fn last_lines(&self) -> Vec<String> {
        let exception = match self.fate() {
            Fate::Succeeds | Fate::Diverges => return vec!["INFO Training completed".to_owned()],
            Fate::Hangs => {
                return vec![format!(
                    "slurmstepd: error: *** JOB {} ON {} CANCELLED DUE TO TIME LIMIT ***",
                    self.id(),
                    self.node()
                )];
            }
            Fate::RunsOutOfMemory => {
                "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 12.50 GiB"
            }
            Fate::LosesItsGpu => "RuntimeError: CUDA error: uncorrectable ECC error encountered",
        };

        let traceback = [
            "Traceback (most recent call last):",
            r#"  File "train.py", line 212, in <module>"#,
            "    main()",
            r#"  File "train.py", line 167, in main"#,
            "    loss.backward()",
            exception,
        ];
        traceback.map(str::to_owned).to_vec()
    }

    /// Returns what the collector's Slurm source would write.
    fn report(&self, elapsed: i64) -> Option<String> {
        let has_ended = elapsed == self.duration_seconds();
        if !has_ended && elapsed % REPORT_PERIOD_SECONDS != 0 {
            return None;
        }

        let (state, reason, exit_code) = match self.fate() {
            _ if !has_ended => ("running", "", None),
            Fate::Succeeds | Fate::Diverges => ("succeeded", "COMPLETED", Some(0)),
            Fate::RunsOutOfMemory | Fate::LosesItsGpu => ("failed", "FAILED", Some(1)),
            Fate::Hangs => ("failed", "TIMEOUT", None),
        };
        let (owner, name) = self.program();
        let report = serde_json::json!({
            "level": if has_ended || elapsed == 0 { "info" } else { "debug" },
            "id": self.id(),
            "state": state,
            "platform": "Slurm",
            "reason": reason,
            "exit_code": exit_code,
            "name": name,
            "owner": owner,
            "nodes": self.node(),
            "gpus": GPUS,
            "start_second": self.start(),
            "end_second": has_ended.then(|| self.start() + elapsed),
        });
        Some(report.to_string())
    }
}
