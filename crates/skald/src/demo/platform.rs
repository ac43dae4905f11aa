//! Log generator for the demo. Simulates a small machine learning platform: Airflow pipelines, MLflow
//! experiments, a training job with four ranks, and a model-serving service.
//!
//! It injects three incidents:
//! - Every 25 minutes a GPU of the training job fails. The node's kernel logs the error first, then the other
//!   ranks time out, and the job restarts from its last checkpoint.
//! - Every 18 minutes the feature store exhausts its connection pool and customer requests fail. Trace IDs
//!   link the failures to their cause.
//! - 30 minutes before the demo starts, a new gateway version is deployed and begins to log a new warning.

use fastrand::Rng;
use skald_model::time::SECOND;
use skald_model::{Labels, Timestamp};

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
const RELEASE_AGE_SECONDS: i64 = 1800;
const STORE_OUTAGE_PERIOD_SECONDS: i64 = 1080;
const STORE_OUTAGE_SECONDS: i64 = 75;
const TRAINING_STEP_SECONDS: i64 = 4;

/// Returns the entries for the second `now`, sorted by timestamp. Both arguments are Unix seconds.
///
/// The output is deterministic, so pushing it again is idempotent.
pub(super) fn generate_events(now: i64, demo_start: i64) -> Vec<Event> {
    let released_at = demo_start - RELEASE_AGE_SECONDS;
    let mut generator =
        Generator { now, released_at, rng: Rng::with_seed(now.unsigned_abs()), events: Vec::new() };
    generator.training();
    generator.serving();
    generator.pipelines();
    generator.experiments();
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
        // Each failure period is one attempt of the training job, and `elapsed` is the time since it started.
        let attempt = self.now.div_euclid(GPU_FAILURE_PERIOD_SECONDS);
        let elapsed = self.now.rem_euclid(GPU_FAILURE_PERIOD_SECONDS);
        let run_id = format!("llama-ft-{:04x}", attempt.div_euclid(ATTEMPTS_PER_RUN) & 0xffff);
        let restarts = attempt.rem_euclid(ATTEMPTS_PER_RUN);
        let failing_rank = attempt.rem_euclid(4);
        let pods: Vec<_> = (0..4).map(|rank| format!("llama-ft-{rank}")).collect();
        let failure_at = GPU_FAILURE_PERIOD_SECONDS - 60;
        for (rank, pod) in (0..).zip(&pods) {
            let rank_text = rank.to_string();
            let metadata = [("run_id", run_id.as_str()), ("rank", rank_text.as_str())];
            let step = 8000 + attempt.rem_euclid(50) * 360 + elapsed / TRAINING_STEP_SECONDS;
            // `extra_fields` holds JSON members, each preceded by a comma.
            let mut log_rank = |level: &str, message: &str, extra_fields: &str| {
                let line = format!(
                    r#"{{"level":"{level}","msg":"{message}","rank":{rank},"step":{step}{extra_fields}}}"#
                );
                // Each container restart writes to a new file.
                let file = format!("/var/log/pods/training_{pod}_{run_id}/trainer/{restarts}.log");
                self.log_with_labels(&[("filename", &file)], "training", "llama-ft", pod, line, &metadata);
            };
            if elapsed == 0 {
                let extra_fields = format!(r#","backend":"nccl","host":"gpu-{rank:02}""#);
                log_rank("info", "starting, world size 4", &extra_fields);
            } else if elapsed == 6 {
                let checkpoint = format!("resumed from s3://ckpt/llama-ft/step-{}", step - step % 100);
                log_rank("info", &checkpoint, "");
            } else if elapsed == failure_at && rank == failing_rank {
                log_rank("error", "CUDA error: uncorrectable ECC error encountered", r#","device":"cuda:0""#);
            } else if elapsed == failure_at + 30 && rank != failing_rank {
                let message = format!("NCCL watchdog: ALLREDUCE timed out, waiting for rank {failing_rank}");
                log_rank("error", &message, r#","timeout_ms":30000"#);
            } else if elapsed == failure_at + 32 {
                log_rank("fatal", "process group aborted", r#","exit_code":1"#);
            } else if elapsed > 8 && elapsed < failure_at && elapsed % TRAINING_STEP_SECONDS == 0 {
                // The loss, in units of 0.0001, falls with the step. The remainders add deterministic noise.
                let loss = 11_000 + 9_000_000 / step + step * 7919 % 97;
                let extra_fields = format!(
                    r#","loss":1.{:04},"tokens_per_s":{},"gpu":{{"mem_gb":71.5,"util":{}}}"#,
                    loss % 10_000,
                    11_400 + (step * 31 + rank * 57) % 400,
                    97 + (step + rank) % 3,
                );
                log_rank("info", "step done", &extra_fields);
            }
        }
        let node = format!("gpu-{failing_rank:02}");
        if elapsed == failure_at - 1 {
            let line = "NVRM: Xid (PCI:0000:3b:00): 48, pid=71402, DBE (double bit error) detected on GPU";
            self.log("kube-system", "kernel", &node, format!("error: {line}"), &[("unit", "kernel")]);
        } else if elapsed > failure_at - 600 && elapsed < failure_at && elapsed % 90 == 0 {
            let line = format!("warning: EDAC GPU 0: {} correctable memory errors since boot", elapsed / 9);
            self.log("kube-system", "kernel", &node, line, &[("unit", "kernel")]);
        }
    }

    fn serving(&mut self) {
        let is_outage = self.now.rem_euclid(STORE_OUTAGE_PERIOD_SECONDS) < STORE_OUTAGE_SECONDS;
        // The request rate follows a sine wave.
        let wave = (self.now as f64 / 700.0).sin().mul_add(2.0, 4.0);
        for _ in 0..self.rng.usize(1..=wave as usize) {
            let trace = format!("{:032x}", self.rng.u128(..));
            let customer = self.rng.u32(1000..1040);
            let pod = format!("gateway-{}", self.rng.u8(0..3));
            let fails = is_outage && self.rng.u8(..) < 150;
            let duration = if fails { 3000 + self.rng.u32(0..40) } else { 18 + self.rng.u32(0..90) };
            let path = self.rng.choice(["/v1/embed", "/v1/complete", "/v1/rank"]).unwrap_or_default();
            let status = if fails { 503 } else { 200 };
            let level = if fails { "error" } else { "info" };
            let line = format!(
                r#"{{"level":"{level}","method":"POST","path":"{path}","status":{status},"duration_ms":{duration},"customer":{customer}}}"#
            );
            let metadata = [("trace_id", trace.as_str())];
            self.log("serving", "gateway", &pod, line.to_string(), &metadata);
            if fails {
                let line = format!(
                    "level=error msg=\"no connection to postgres: pool exhausted\" customer={customer} waited=3s pool=20"
                );
                self.log("serving", "feature-store", "feature-store-0", line, &metadata);
            } else if self.rng.u8(..) < 60 {
                let rows = self.rng.u32(5..400);
                let line =
                    format!("level=debug msg=\"features read\" customer={customer} rows={rows} duration=4ms");
                self.log("serving", "feature-store", "feature-store-0", line, &metadata);
            }
        }
        let age = self.now - self.released_at;
        if age == 0 {
            let line = r#"{"level":"info","msg":"gateway 2.4.0 is ready","port":8080}"#;
            self.log("serving", "gateway", "gateway-0", line.into(), &[]);
        } else if age > 0 && age % 40 == 0 {
            let line = format!(
                r#"{{"level":"warn","msg":"retry budget of the feature store is nearly spent","left":{}}}"#,
                age / 40 % 7
            );
            self.log("serving", "gateway", "gateway-0", line, &[]);
        }
        if self.now.rem_euclid(STORE_OUTAGE_PERIOD_SECONDS) == 0 {
            let line =
                "level=warn msg=\"slow query holds connections\" query=\"SELECT * FROM events\" duration=74s";
            self.log("serving", "feature-store", "feature-store-0", line.into(), &[]);
        }
    }

    fn pipelines(&mut self) {
        // A DAG run starts every 20 seconds.
        let dag = ["embeddings_hourly", "train_ranker", "export_metrics", "clean_events"]
            [(self.now / 20).rem_euclid(4) as usize];
        let minute = self.now / 60;
        let run_id = format!("scheduled__{minute}");
        let metadata = [("dag_id", dag), ("run_id", run_id.as_str())];
        let worker = format!("airflow-worker-{}", self.now / 20 % 2);
        let (app, pod, line) = match self.now.rem_euclid(20) {
            0 => ("airflow-scheduler", "airflow-scheduler-0", format!("INFO - Creating DagRun {dag} {run_id}")),
            2 => ("airflow-worker", &*worker, format!("INFO - Executing <Task(PythonOperator): {dag}.extract>")),
            9 if minute % 7 == 0 => {
                ("airflow-worker", &*worker, format!("WARNING - {dag}.extract: 3 rows without a timestamp were left out"))
            }
            15 if minute % 11 == 0 => (
                "airflow-worker",
                &*worker,
                "ERROR - Task failed with exception\nTraceback (most recent call last):\n  File \"/opt/dags/extract.py\", \
                 line 41, in extract\n    table = catalog.load(name)\nTimeoutError: s3://events did not answer in 60 s"
                    .into(),
            ),
            15 => ("airflow-worker", &*worker, format!("INFO - Marking task as SUCCESS. dag_id={dag}, task_id=extract")),
            _ => return,
        };
        self.log("airflow", app, pod, line, &metadata);
    }

    fn experiments(&mut self) {
        if self.rng.u8(..) < 60 {
            let path =
                self.rng.choice(["runs/log-batch", "runs/get", "experiments/search"]).unwrap_or_default();
            let line =
                format!("INFO 10.2.0.{} \"POST /api/2.0/mlflow/{path} HTTP/1.1\" 200", self.rng.u8(2..30));
            self.log("mlflow", "mlflow", "mlflow-0", line, &[]);
        }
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
        let first = |needle: &str| events.iter().position(|e| e.line.contains(needle)).unwrap();
        assert!(first("Xid") < first("ECC error") && first("ECC error") < first("NCCL watchdog"));
    }
}
