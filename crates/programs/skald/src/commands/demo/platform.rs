//! Log generator for the demo. Simulates a small machine learning platform: a training job with four ranks, a
//! [Slurm cluster](super::slurm) and a model-serving service. It also replays [recorded lines](RECORDED) of Airflow, MLflow and Feast.
//!
//! It injects three incidents:
//! - Every 25 minutes a GPU of the training job fails. The node's kernel logs the error first, then the other
//!   ranks time out, and the job restarts from its last checkpoint.
//! - Every 18 minutes the feature store exhausts its connection pool and customer requests fail. Trace IDs
//!   link the failures to their cause.
//! - 20 minutes before the demo starts, a new gateway version is deployed and begins to log a new error.
//!
//! The numbers within log lines, such as durations and IDs, are arbitrary and only need to look plausible.

use fastrand::Rng;
use skald_model::time::SECOND;
use skald_model::{Labels, Timestamp, rfc3339};

use super::slurm::{self, Curve};

/// A generated log entry.
pub(super) struct Event {
    pub(super) timestamp: Timestamp,
    pub(super) labels: Labels,
    pub(super) line: String,
    pub(super) metadata: Vec<(String, String)>,
}

const GPU_FAILURE_PERIOD_SECONDS: i64 = 1500;
/// How many times a training run starts, including the first.
const ATTEMPTS_PER_RUN: i64 = 4;
/// How long before the start of the demo the new gateway version is deployed.
const RELEASE_AGE_SECONDS: i64 = 1200;
const STORE_OUTAGE_PERIOD_SECONDS: i64 = 1080;
const STORE_OUTAGE_SECONDS: i64 = 75;
const TRAINING_STEP_SECONDS: i64 = 4;
/// When the GPU fails, in seconds since the start of an attempt.
const GPU_FAILS_AFTER: i64 = GPU_FAILURE_PERIOD_SECONDS - 60;
const RANKS: i64 = 4;
/// The paths of the gateway, and their typical latencies in milliseconds.
const ROUTES: [(&str, f64); 3] = [("/v1/embed", 24.0), ("/v1/rank", 70.0), ("/v1/complete", 420.0)];
/// Real output, in which a DAG run, an MLflow run and a materialization fail. A row `# NAMESPACE APP POD` begins a stream. The others have
/// a second of the period and a line. Placeholders in braces stand for times and IDs.
const RECORDED: &str = include_str!("recorded.txt");
const RECORDING_PERIOD_SECONDS: i64 = 1800;

/// Returns the entries for the second `now`, sorted by timestamp. Both arguments are Unix seconds.
///
/// The output is deterministic, so pushing it again is idempotent.
pub(super) fn generate_events(now: i64, demo_start: i64) -> Vec<Event> {
    let released_at = demo_start - RELEASE_AGE_SECONDS;
    let mut generator =
        Generator { now, released_at, rng: Rng::with_seed(now.unsigned_abs()), events: Vec::new() };

    generator.training();
    generator.serving();
    generator.replay();
    generator.events.extend(slurm::generate_events(now));

    generator.events.sort_by_key(|event| event.timestamp);
    generator.events
}

/// Generates the entries of one second.
struct Generator {
    now: i64,
    /// When the new gateway version is deployed, in Unix seconds.
    released_at: i64,
    rng: Rng,
    events: Vec<Event>,
}

impl Generator {
    fn log(&mut self, namespace: &str, app: &str, pod: &str, line: String, metadata: &[(&str, &str)]) {
        self.log_with_labels(&[], namespace, app, pod, line, metadata);
    }

    /// Like `log`, with additional stream labels.
    fn log_with_labels(
        &mut self,
        labels: &[(&str, &str)],
        namespace: &str,
        app: &str,
        pod: &str,
        line: String,
        metadata: &[(&str, &str)],
    ) {
        let base_labels = [("app", app), ("cluster", "lab"), ("namespace", namespace), ("pod", pod)];
        let labels = base_labels.iter().chain(labels).copied();
        let metadata = metadata.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        let timestamp = self.now * SECOND + self.rng.i64(0..SECOND);
        self.events.push(Event { timestamp, labels: Labels::from_pairs(labels), line, metadata });
    }

    fn training(&mut self) {
        let attempt = Attempt::at(self.now);
        let run_id = format!("llama-ft-{:04x}", attempt.number.div_euclid(ATTEMPTS_PER_RUN) & 0xffff);
        let restarts = attempt.number.rem_euclid(ATTEMPTS_PER_RUN);

        for rank in 0..RANKS {
            let Some(line) = attempt.rank_line(rank) else { continue };
            let pod = format!("llama-ft-{rank}");
            // Each container restart writes to a new file.
            let file = format!("/var/log/pods/training_{pod}_{run_id}/trainer/{restarts}.log");
            let rank = rank.to_string();
            let metadata = [("run_id", run_id.as_str()), ("rank", rank.as_str())];
            self.log_with_labels(
                &[("filename", &file), ("job_name", run_id.as_str())],
                "training",
                "llama-ft",
                &pod,
                line,
                &metadata,
            );
        }

        if let Some(line) = attempt.kernel_line() {
            let node = format!("gpu-{:02}", attempt.failing_rank());
            self.log("kube-system", "kernel", &node, line, &[("unit", "kernel")]);
        }
    }

    fn serving(&mut self) {
        // The request rate follows a sine wave.
        let max_requests = (self.now as f64 / 700.0).sin().mul_add(2.0, 4.0);
        for _ in 0..self.rng.usize(1..=max_requests as usize) {
            self.customer_request();
        }

        self.gateway_release();

        if self.now.rem_euclid(STORE_OUTAGE_PERIOD_SECONDS) == 0 {
            let line =
                r#"level=warn msg="slow query holds connections" query="SELECT * FROM events" duration=74s"#;
            self.log("serving", "feature-store", "feature-store-0", line.into(), &[]);
        }
    }

    /// Logs one request in the gateway and, for some, in the feature store.
    fn customer_request(&mut self) {
        let trace = format!("{:032x}", self.rng.u128(..));
        let metadata = [("trace_id", trace.as_str())];
        let customer = self.rng.u32(1000..1040);
        let pod = format!("gateway-{}", self.rng.u8(0..3));

        let is_outage = self.now.rem_euclid(STORE_OUTAGE_PERIOD_SECONDS) < STORE_OUTAGE_SECONDS;
        let fails = is_outage && self.chance_in_256(150);
        let (path, typical_ms) = ROUTES[self.rng.usize(..ROUTES.len())];
        // Latencies have a long tail.
        let latency = typical_ms * 0.4f64.mul_add(-(1.0 - self.rng.f64()).ln(), 0.7);
        let duration = if fails { 3000 + self.rng.u32(0..400) } else { latency as u32 };
        let status = if fails { 503 } else { 200 };
        let level = if fails { "error" } else { "info" };

        let request =
            format!(r#""method":"POST","path":"{path}","status":{status},"duration_ms":{duration}"#);
        let line = format!(r#"{{"level":"{level}",{request},"customer":{customer}}}"#);
        self.log("serving", "gateway", &pod, line, &metadata);

        if fails {
            let message = "no connection to postgres: pool exhausted";
            let line = format!(r#"level=error msg="{message}" customer={customer} waited=3s pool=20"#);
            self.log("serving", "feature-store", "feature-store-0", line, &metadata);
        } else if self.chance_in_256(60) {
            let rows = self.rng.u32(5..400);
            let line =
                format!(r#"level=debug msg="features read" customer={customer} rows={rows} duration=4ms"#);
            self.log("serving", "feature-store", "feature-store-0", line, &metadata);
        }
    }

    fn gateway_release(&mut self) {
        let age = self.now - self.released_at;
        if age == 0 {
            let line = r#"{"level":"info","msg":"deployed gateway 2.4.0","port":8080}"#;
            self.log("serving", "gateway", "gateway-0", line.into(), &[]);
        } else if age > 0 && self.chance_in_256(40) {
            let customer = self.rng.u32(1000..1040);
            let message = "failed to decode the embedding: expected 768 dimensions, got 1024";
            let line =
                format!(r#"{{"level":"error","msg":"{message}","version":"2.4.0","customer":{customer}}}"#);
            self.log("serving", "gateway", "gateway-0", line, &[]);
        }

        if self.now % 5 == 0 {
            let line = r#"{"level":"debug","method":"GET","path":"/healthz","status":200,"duration_ms":1}"#;
            self.log("serving", "gateway", "gateway-1", line.into(), &[]);
        }
    }

    fn replay(&mut self) {
        let elapsed = self.now.rem_euclid(RECORDING_PERIOD_SECONDS);
        let mut stream = "";
        for (index, row) in (0..).zip(RECORDED.lines()) {
            let (lead, text) = row.split_once(' ').unwrap_or_default();
            if lead == "#" {
                stream = text;
            } else if lead.parse() == Ok(elapsed) {
                let stream = fill_placeholders(stream, self.now);
                let labels = ["namespace", "app", "pod"].into_iter().zip(stream.split(' '));
                let job = stream.rsplit(' ').next().unwrap_or_default();
                let labels = Labels::from_pairs(labels.chain([("cluster", "lab"), ("job", job)]));

                // The index keeps the rows of a traceback in order.
                let timestamp = self.now * SECOND + index;
                let line = fill_placeholders(text, self.now);
                self.events.push(Event { timestamp, labels, line, metadata: Vec::new() });
            }
        }
    }

    fn chance_in_256(&mut self, chances: u8) -> bool {
        self.rng.u8(..) < chances
    }
}

fn fill_placeholders(text: &str, now: i64) -> String {
    let start = now - now.rem_euclid(RECORDING_PERIOD_SECONDS);
    let now = rfc3339::format_seconds(now * SECOND);
    let (date, time) = now.trim_end_matches('Z').split_once('T').unwrap_or_default();
    text.replace("{start}", rfc3339::format_seconds(start * SECOND).trim_end_matches('Z'))
        .replace("{minute}", &(start / 60).to_string())
        .replace("{slashed_date}", &date.replace('-', "/"))
        .replace("{date}", date)
        .replace("{time}", time)
}

/// One second of an attempt of the training job. Each attempt lasts for one failure period.
struct Attempt {
    /// Counted from the Unix epoch.
    number: i64,
    /// Seconds since the attempt started.
    elapsed: i64,
}

impl Attempt {
    fn at(now: i64) -> Self {
        Self {
            number: now.div_euclid(GPU_FAILURE_PERIOD_SECONDS),
            elapsed: now.rem_euclid(GPU_FAILURE_PERIOD_SECONDS),
        }
    }

    fn failing_rank(&self) -> i64 {
        self.number.rem_euclid(RANKS - 1) + 1
    }

    fn step(&self) -> i64 {
        self.number.rem_euclid(ATTEMPTS_PER_RUN) * 360 + self.elapsed / TRAINING_STEP_SECONDS
    }

    /// Returns what `rank` logs in this second.
    fn rank_line(&self, rank: i64) -> Option<String> {
        match self.elapsed {
            0 => {
                let fields = format!(r#","backend":"nccl","host":"gpu-{rank:02}""#);
                Some(self.format(rank, "info", "starting, world size 4", &fields))
            }
            6 if self.number.rem_euclid(ATTEMPTS_PER_RUN) > 0 => {
                let checkpoint = self.step() / 10 * 10;
                let message = format!("resumed from s3://ckpt/llama-ft/step-{checkpoint}");
                Some(self.format(rank, "info", &message, ""))
            }
            9..GPU_FAILS_AFTER if self.elapsed % TRAINING_STEP_SECONDS == 0 => Some(self.step_line(rank)),
            _ => self.failure_line(rank),
        }
    }

    fn step_line(&self, rank: i64) -> String {
        let step = self.step();
        let seed = self.number.div_euclid(ATTEMPTS_PER_RUN);
        let loss = Curve { seed, half_life_steps: 120.0, floor: 1.05 + (seed % 3) as f64 * 0.08 }.loss(step);
        let tokens_per_second = 11_400 + (step * 31 + rank * 57) % 400;
        let utilization = 97 + (step + rank) % 3;

        let gpu = format!(r#"{{"mem_gb":71.5,"util":{utilization}}}"#);
        let fields = format!(r#","loss":{loss:.4},"tokens_per_s":{tokens_per_second},"gpu":{gpu}"#);
        self.format(rank, "info", "step done", &fields)
    }

    fn failure_line(&self, rank: i64) -> Option<String> {
        let failing_rank = self.failing_rank();
        // The arms are seconds after the failure: the other ranks time out after 30 seconds, and then all exit.
        match self.elapsed - GPU_FAILS_AFTER {
            0 if rank == failing_rank => {
                let message = "CUDA error: uncorrectable ECC error encountered";
                Some(self.format(rank, "error", message, r#","device":"cuda:0""#))
            }
            30 if rank != failing_rank => {
                let message = format!("NCCL watchdog: ALLREDUCE timed out, waiting for rank {failing_rank}");
                Some(self.format(rank, "error", &message, r#","timeout_ms":30000"#))
            }
            32 => Some(self.format(rank, "fatal", "process group aborted", r#","exit_code":1"#)),
            _ => None,
        }
    }

    /// Returns what the kernel of the failing node logs in this second.
    fn kernel_line(&self) -> Option<String> {
        // The arms are seconds before the failure: occasional warnings for ten minutes, and then the fatal error.
        match GPU_FAILS_AFTER - self.elapsed {
            1 => {
                let report =
                    "NVRM: Xid (PCI:0000:3b:00): 48, pid=71402, DBE (double bit error) detected on GPU";
                Some(format!("error: {report}"))
            }
            2..600 if self.elapsed % 90 == 0 => {
                let errors = self.elapsed / 9;
                Some(format!("warning: EDAC GPU 0: {errors} correctable memory errors since boot"))
            }
            _ => None,
        }
    }

    /// Formats a line of the trainer. `fields` holds further JSON members, each preceded by a comma.
    fn format(&self, rank: i64, level: &str, message: &str, fields: &str) -> String {
        let step = self.step();
        format!(r#"{{"level":"{level}","msg":"{message}","rank":{rank},"step":{step}{fields}}}"#)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_deterministic_and_sorted() {
        let entries = |now| {
            generate_events(now, 1_800_000_000).into_iter().map(|e| (e.timestamp, e.line)).collect::<Vec<_>>()
        };
        for now in 1_800_000_000..1_800_000_100 {
            assert_eq!(entries(now), entries(now));
            assert!(entries(now).is_sorted_by_key(|(timestamp, _)| *timestamp));
            assert!(entries(now).iter().all(|(timestamp, _)| timestamp / SECOND == now));
        }
    }

    #[test]
    fn kernel_logs_gpu_failure_before_ranks() {
        let events: Vec<_> =
            (0..GPU_FAILURE_PERIOD_SECONDS).flat_map(|now| generate_events(now, 0)).collect();
        let is_slurm = |e: &Event| e.labels.get("job").is_some();
        let first =
            |needle: &str| events.iter().position(|e| !is_slurm(e) && e.line.contains(needle)).unwrap();
        assert!(first("Xid") < first("ECC error") && first("ECC error") < first("NCCL watchdog"));
    }
}
