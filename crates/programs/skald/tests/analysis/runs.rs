//! Runs: discovery, and the diagnosis of recorded torchrun jobs.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use serde_json::{Value, json};
use skald_model::time::{DAY, SECOND};

use super::url;
use crate::support::{Server, assert_contains, now, run, skald};

pub(super) const ALL: &str = r#"{service_name=~".+"}"#;
const TRACEBACK: [&str; 3] =
    ["Traceback (most recent call last):", "  File \"t.py\", line 3, in main", "RuntimeError: bad batch"];

/// The recordings in `torchrun`, with their status and the beginning of their cause.
const JOBS: [(&str, &str, &str); 8] = [
    ("success", "succeeded", ""),
    ("exception", "failed", "rank 2: RuntimeError: mat1 and mat2"),
    ("exception-plain", "failed", "rank 3: RuntimeError: mat1 and mat2"),
    ("kill", "failed", "rank 1: killed by SIGKILL"),
    ("hang", "failed", "rank 3: went silent after step 11"),
    ("hang-plain", "failed", "rank 2: went silent"),
    ("nan", "diverged", "rank 1: the loss became NaN: step=12 loss=nan"),
    ("restart", "succeeded", "recovered from rank 1: RuntimeError: mat1 and mat2"),
];

impl Server {
    pub(super) fn runs(&self, parameters: &[(&str, &str)]) -> Vec<Value> {
        let path = url("/api/v1/runs", &[parameters, &[("query", ALL), ("since", "720h")]].concat());
        self.get_json(&path)["runs"].as_array().unwrap().clone()
    }

    pub(super) fn diagnosis(&self, id: &str) -> Value {
        self.get_json(&url("/api/v1/runs/diagnosis", &[("query", ALL), ("since", "720h"), ("run", id)]))
    }

    pub(super) fn count_lines(&self, query: &Value) -> usize {
        self.export_lines(&[("query", query.as_str().unwrap()), ("since", "720h")]).len()
    }

    /// Sends a recording through the collector, as if it had started an hour ago.
    fn collect(&self, job: &str, stages: &Value) {
        let recording =
            Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/analysis/torchrun/{job}.log"));
        let mut log = String::new();
        let mut shift = None;
        for line in std::fs::read_to_string(recording).unwrap().lines() {
            let (time, rest) = line.split_once(' ').unwrap();
            let time = chrono::DateTime::parse_from_rfc3339(time).unwrap().timestamp_nanos_opt().unwrap();
            let time = time + *shift.get_or_insert_with(|| now() - 3600 * SECOND - time);
            log += &format!("{} {rest}\n", skald_model::rfc3339::format(time));
        }
        let dir = tempfile::tempdir().unwrap();
        let labels = json!({ "app": "trainer", "job": job, "pod": job });
        let config = json!({
            "server": { "disable": true },
            "positions": { "filename": dir.path().join("positions.yaml") },
            "clients": [{ "url": format!("http://{}/loki/api/v1/push", self.address()) }],
            "scrape_configs": [{ "job_name": job, "pipeline_stages": stages, "static_configs": [{ "labels": labels }] }],
        });
        let config_path = dir.path().join("promtail.yaml");
        let log_path = dir.path().join("0.log");
        std::fs::write(&config_path, config.to_string()).unwrap();
        std::fs::write(&log_path, log).unwrap();
        let mut collector = skald(&["collect", &format!("-config.file={}", config_path.display()), "-stdin"]);
        let output = collector.stdin(File::open(log_path).unwrap()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

/// Returns the `names` of each run, separated by spaces.
pub(super) fn columns(runs: &[Value], names: &[&str]) -> Vec<String> {
    let cell = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    runs.iter().map(|run| names.iter().map(|name| cell(&run[name])).collect::<Vec<_>>().join(" ")).collect()
}

fn check_torchrun_jobs(stages: &Value) -> (tempfile::TempDir, Server) {
    let (dir, server) = Server::start_temp(&[]);
    for (job, ..) in JOBS.iter() {
        server.collect(job, stages);
    }
    for _ in ["unflushed", "flushed"] {
        let runs = server.runs(&[]);
        assert_eq!(runs.len(), JOBS.len(), "{runs:?}");
        for (job, status, cause) in JOBS {
            let listed = runs.iter().find(|run| run["id"] == job).unwrap();
            let report = server.diagnosis(job);
            for run in [listed, &report] {
                let is_expected =
                    run["status"] == status && run["cause"].as_str().unwrap().starts_with(cause);
                assert!(is_expected && run["ranks"] == 4, "{run:#}");
            }
            assert_eq!(report["restarts"], u8::from(job == "restart"), "{job}");
            for part in [&report, &report["workers"][1]] {
                assert_eq!(part["lines"], server.count_lines(&part["query"]), "{part:#}");
            }
        }
        let findings = server.diagnosis("exception")["findings"].as_array().unwrap().clone();
        assert_contains(
            findings[0]["text"].as_str().unwrap(),
            &["Traceback", "train.py", "F.linear", "mat1"],
        );
        assert!(findings.len() > 3 && findings[1..].iter().all(|finding| finding["kind"] == "follow_up"));
        server.flush();
    }
    (dir, server)
}

#[test]
fn diagnoses_torchrun_jobs_collected_with_the_shipped_stages() {
    let config: Value =
        skald_config::yaml::from_str(include_str!("../../../../../deploy/helm/files/promtail.yaml")).unwrap();
    let (_dir, server) = check_torchrun_jobs(&config["scrape_configs"][0]["pipeline_stages"]);

    let address = format!("http://{}", server.address());
    let stdout = |arguments: &[&str]| {
        let output = run(&[&["runs", "--addr", &address, "--since", "2h"], arguments].concat());
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert_contains(&stdout(&[]), &["CAUSE", "succeeded", "rank 1: killed by SIGKILL"]);
    assert_contains(
        &stdout(&["hang"]),
        &["hang: failed", "Cause: rank 3: went silent", "Then rank 0: Runtime"],
    );
}

#[test]
fn diagnoses_torchrun_jobs_collected_line_by_line() {
    check_torchrun_jobs(&json!([{ "cri": {} }]));
}

#[test]
fn a_padded_recording_has_the_same_diagnosis_in_its_file_and_on_the_server() {
    let (dir, server) = Server::start_temp(&["--set=ruler.run_monitor_interval=0s"]);
    let address = format!("http://{}", server.address());
    let logs = dir.path().join("logs");
    std::fs::create_dir(&logs).unwrap();

    let padding: Vec<_> = (0..7000).map(|part| format!("copied part-{part}")).collect();
    for (job, ..) in JOBS {
        let recording =
            Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/analysis/torchrun/{job}.log"));
        let recording = std::fs::read_to_string(recording).unwrap();
        let lines: Vec<_> =
            recording.lines().map(|line| line.splitn(4, ' ').nth(3).unwrap_or_default().to_owned()).collect();
        for (place, at) in [("before", 0), ("within", 30), ("after", lines.len())] {
            std::fs::write(
                logs.join(format!("{job}-{place}.log")),
                [&lines[..at], &padding, &lines[at..]].concat().join("\n"),
            )
            .unwrap();
        }
    }
    assert!(
        run(&["push", "--addr", &address, "--timestamps", "now", logs.to_str().unwrap()]).status.success()
    );

    let local: Value =
        serde_json::from_slice(&run(&["runs", "-o", "json", logs.to_str().unwrap()]).stdout).unwrap();
    let [local, stored] = [local["runs"].as_array().unwrap(), &server.runs(&[])]
        .map(|runs| BTreeSet::from_iter(columns(runs, &["id", "status", "cause"])));
    assert_eq!(local.len(), 3 * JOBS.len());
    assert_eq!(&local - &stored, &stored - &local);
}

/// Most lines precede the tail, so the counts and the queries of the workers must find their ranks too.
#[test]
fn names_the_silent_rank_behind_any_launcher() {
    let (dir, server) = Server::start_temp(&[]);
    for (job, prefix) in
        ["#: ", "[1,#]<stderr>:", "[#]<stderr>:", "[#] ", "[train#]:"].into_iter().enumerate()
    {
        let line = |rank: u32, text: &str| prefix.replace('#', &rank.to_string()) + text;
        let mut lines: Vec<_> = (0..800).map(|n| line(n % 4, &format!("step={} loss=1", n / 4))).collect();
        lines.extend([0, 1, 3].map(|rank| line(rank, "RuntimeError: Timed out waiting 9ms for recv")));

        let path = dir.path().join(format!("slurm-{job}.out"));
        std::fs::write(&path, lines.join("\n")).unwrap();
        server.push_lines(&json!({ "job": "slurm", "filename": path }), now() - 3600 * SECOND, 1, &lines);

        let report = server.diagnosis(&job.to_string());
        let cause = report["cause"].as_str().unwrap();
        assert!(cause.starts_with("rank 2: went silent"), "{prefix}: {cause}");
        assert_eq!(server.count_lines(&report["workers"][2]["query"]), 200, "{prefix}");
        assert_contains(&String::from_utf8_lossy(&run(&["runs", path.to_str().unwrap()]).stdout), &[cause]);
    }
}

#[test]
fn a_silence_is_no_hang_if_the_run_paused_as_long_before_its_tail() {
    let (_dir, server) = Server::start_temp(&[]);
    let steps = |first: u32| (first..first + 600).map(|step| format!("step={step} loss=1"));
    let file = |name: &str| json!({ "job": "slurm", "filename": format!("/logs/{name}.out") });
    server.push_lines(&file("slurm-1"), now() - 9000 * SECOND, SECOND, steps(0));
    for name in ["slurm-1", "slurm-2"] {
        server.push_lines(&file(name), now() - 3600 * SECOND, SECOND, steps(600));
    }
    server.push_lines(&file("sacct"), now() - SECOND, 1, ["1|RUNNING", "2|RUNNING"]);

    assert_eq!(columns(&["1", "2"].map(|id| server.diagnosis(id)), &["status"]), ["running", "stalled"]);
}

#[test]
fn reads_the_kernel_log_of_the_node_if_the_policy_allows() {
    let (_dir, server) = Server::start_temp(&["--set=lbac.enabled=true"]);
    let time = now() - 600 * SECOND;
    let xid = ["NVRM: Xid (PCI:0000:17:00): 48, pid=9"];
    server.push_lines(&json!({ "job": "kernel", "host": "n1.lab" }), time, 1, xid);
    server.push_lines(&json!({ "job": "slurm", "host": "n2", "filename": "/l/slurm-9.out" }), time, 1, xid);
    for id in [1, 2] {
        let labels = json!({ "job": "slurm", "filename": format!("/l/slurm-{id}.out") });
        server.push_lines(&labels, time, 1, [format!("srun: error: n{id}: task 0: Aborted")]);
    }
    assert_eq!(
        columns(&["1", "2"].map(|id| server.diagnosis(id)), &["category", "node"]),
        ["hardware n1", "unknown n2"]
    );

    let path = url("/api/v1/runs/diagnosis", &[("query", ALL), ("run", "1")]);
    let (status, body) =
        server.get_with_headers(&path, &[("X-Prom-Label-Policy", "fake:%7Bjob%3D%22slurm%22%7D")]);
    assert!(status == 200 && !body.contains("Xid"), "{body}");
}

#[test]
fn names_runs_wherever_their_id_is() {
    let (_dir, server) = Server::start_temp(&["--set=limits_config.reject_old_samples=false"]);
    let start = now() - 20 * 86_400 * SECOND;
    let lines = [
        r#"{"run_id": 42, "step": 1}"#,
        r#"{"run_id": "my run", "step": 1}"#,
        "level=info run_id=1234567890123456789 step=1",
        "INFO:main:{'run_id': 'a.b', 'epoch': 1, 'loss': 1}",
        r#"{"message": "step 1 loss 2", "extra": {"run_name": "exp_1"}}"#,
    ];
    for (index, line) in (0..).zip(lines) {
        server.push_lines(&json!({ "app": format!("t{index}") }), start + index, SECOND, [line; 5]);
    }
    server.push_lines(&json!({ "app": "t", "run_id": "label" }), start + 9, SECOND, ["step"; 5]);
    server.push_lines(
        &json!({ "app": "web", "job": "web" }),
        now() - 60 * SECOND,
        1000,
        ["page served"; 3000],
    );

    let runs = server.runs(&[]);
    let expected = ["label", "exp_1", "a.b", "1234567890123456789", "my run", "42"];
    assert_eq!(columns(&runs, &["id", "lines", "status"]), expected.map(|id| format!("{id} 5 stopped")));
    assert!(runs.iter().all(|run| server.count_lines(&run["query"]) == 5), "{runs:?}");
    assert_eq!(runs[0]["query"], r#"{run_id="label", service_name="t"}"#, "a filter would read other runs");
    let [first, last] = [start, start + 4 * SECOND].map(skald_model::rfc3339::format);
    assert_eq!(columns(&runs[5..], &["first", "last"]), [format!("{first} {last}")]);
    assert_eq!(columns(&server.runs(&[("by", "job")]), &["id", "lines"]), ["web 3000"]);
    assert_eq!(columns(&server.runs(&[("by", "loss")]), &["id"]), ["1"]);
    assert_eq!(server.runs(&[("limit", "2")]).len(), 2);
}

#[test]
fn lines_without_an_id_belong_to_the_current_run_of_their_process() {
    let (_dir, server) = Server::start_temp(&[]);
    let steps =
        |id: &str| (0..5).map(|step| format!(r#"{{"run_id":"{id}","step":{step}}}"#)).collect::<Vec<_>>();
    let announced = ["starting run_id=c", "step=1", "step=2", "Training completed"];
    let lines = [steps("a"), TRACEBACK.map(Into::into).into(), steps("b"), announced.map(Into::into).into()];
    server.push_lines(&json!({ "app": "trainer" }), now() - 3600 * SECOND, SECOND, lines.concat());
    assert_eq!(
        columns(&server.runs(&[]), &["id", "lines", "status", "cause"]),
        ["c 4 succeeded ", "b 5 stopped ", "a 5 failed RuntimeError: bad batch"]
    );
}

#[test]
fn finds_causes_that_precede_the_tail() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() - 3 * 3600 * SECOND;
    for (id, ending) in [("crash", &TRACEBACK[..]), ("silent", &[]), ("nan", &[])] {
        for (rank, count) in [("0", 1500), ("1", if id == "nan" { 1500 } else { 20 })] {
            let is_nan = |step| id == "nan" && step >= if rank == "1" { 7 } else { 8 };
            let steps =
                (0..count).map(|step| format!("step={step} loss={}", if is_nan(step) { "nan" } else { "1" }));
            let lines = steps.chain(ending.iter().filter(|_| rank == "1").map(|line| (*line).to_owned()));
            server.push_lines(&json!({ "app": "trainer", "run_id": id, "rank": rank }), start, SECOND, lines);
        }
    }
    assert_eq!(
        columns(&server.runs(&[]), &["status", "cause"]),
        [
            "failed rank 1: RuntimeError: bad batch",
            "diverged rank 1: the loss became NaN: step=7 loss=nan",
            "stalled rank 1: went silent after step 19, while the others reached step 1499",
        ]
    );
    let report = server.diagnosis("crash");
    assert_eq!(report["findings"][0]["text"], TRACEBACK.join("\n"));
    assert_eq!(server.count_lines(&report["workers"][1]["others_query"]), 1500);
}

#[test]
fn finds_hangs_behind_heartbeats() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() - 2400 * SECOND;
    for (id, steps) in [("all", [20, 20]), ("one", [2400, 20]), ("pause", [1800, 1800])] {
        for (rank, steps) in ["0", "1"].into_iter().zip(steps) {
            let lines = (0..2400).map(|second| {
                if second < steps {
                    format!("step={second} loss=1")
                } else {
                    format!("[w-{rank}] heartbeat #{second}")
                }
            });
            server.push_lines(&json!({ "app": "trainer", "run_id": id, "rank": rank }), start, SECOND, lines);
        }
    }
    let mut runs = columns(&server.runs(&[]), &["id", "status", "cause"]);
    runs.sort();
    assert_eq!(
        runs,
        [
            "all stalled only heartbeats for 39 minutes",
            "one stalled rank 1: went silent after step 19, while the others reached step 2399; it logs only a heartbeat",
            "pause running ",
        ]
    );
}

#[test]
fn counts_container_restarts() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() - 3600 * SECOND;
    for (rank, attempt) in [(0, 0), (1, 0), (0, 1), (1, 1)] {
        let file = format!("/var/log/pods/x_trainer-{rank}_1/main/{attempt}.log");
        let labels = json!({ "job_name": "trainer", "pod": format!("trainer-{rank}"), "filename": file });
        let lines = (0..5).map(|step| format!(r#"{{"run_id":"r","rank":{rank},"step":{step}}}"#));
        server.push_lines(&labels, start + attempt * 60 * SECOND, SECOND, lines);
    }
    assert_eq!(columns(&server.runs(&[]), &["lines", "ranks", "restarts"]), ["20 2 1"]);
}

#[test]
fn a_folder_has_the_same_runs_on_disk_and_on_the_server() {
    let crash = TRACEBACK.join("\n");
    let steps = (0..3000).map(|step| format!("step={step} loss=2\n")).collect::<Vec<_>>().concat();
    let files = [
        ("fit-41.err", crash.clone()),
        ("fit-41.out", format!("batch_size=8 run_name=same\n{steps}")),
        ("slurm-42_1.out", steps.clone()),
        ("sacct.txt", "JobID|State\n42_1|TIMEOUT".to_owned()),
        ("old.log", format!("2020-03-01 10:00:00 run_name=same\n{steps}KeyboardInterrupt")),
        ("fit.py", "raise KeyError".to_owned()),
        ("dag_id=d/run_id=r/task_id=a/attempt=1.log", crash.clone()),
        ("dag_id=d/run_id=r/task_id=a/attempt=2.log", "Marking task as SUCCESS".to_owned()),
        ("dag_id=d/run_id=r/task_id=b/attempt=1.log", crash),
    ];
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    let stdout = |arguments: &[&str]| {
        let output = run(arguments);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };

    let (_dir, server) = Server::start_temp(&[]);
    let address = format!("--addr=http://{}", server.address());
    let folder = folder.path().to_str().unwrap();
    stdout(&["push", &address, "--timestamps=line", folder]);
    for source in [folder, &address] {
        let list: Value = serde_json::from_str(&stdout(&["runs", "--output=json", source])).unwrap();
        let mut runs = columns(
            list["runs"].as_array().unwrap(),
            &["id", "status", "category", "lines", "loss", "cause"],
        );
        runs.sort();
        let expected = [
            "42_1 failed time_limit 3000 2.0 reached its time limit (TIMEOUT)",
            "fit-41 failed unknown 3004 2.0 RuntimeError: bad batch",
            "old cancelled null 3002 2.0 KeyboardInterrupt",
            "r failed unknown 7 null b: RuntimeError: bad batch",
        ];
        assert_eq!(runs, expected, "{source}");
        assert_contains(
            &stdout(&["runs", source, "--run=41", "--output=json"]),
            &["t.py", r#""batch_size":"8""#],
        );
        assert_contains(
            &stdout(&["runs", source, "--causes", "--category=unknown"]),
            &["2  failed  unknown"],
        );
    }

    assert_contains(&stdout(&["runs", &format!("{folder}/fit-41.out")]), &["Cause: RuntimeError"]);
    assert_eq!(server.count_lines(&server.diagnosis("r")["tasks"][0]["query"]), 4);
    let counts = server.get(&url("/api/v1/runs", &[("query", ALL), ("format", "prometheus")])).1;
    assert_contains(&counts, &[r#"skald_runs{service="skald-push",status="failed",category="unknown"} 2"#]);
}

#[test]
fn a_name_that_is_used_again_is_a_new_run() {
    let (_dir, server) = Server::start_temp(&[]);
    let push = |uid: &str, stream: &str, age: i64, line: String| {
        let labels =
            json!({"app": "t", "namespace": "ml", "job_name": "j", "job_uid": uid, "stream": stream});
        server.push_lines(&labels, now() - age * SECOND, SECOND, [line]);
    };
    push("a", "stdout", 60, "KeyError: 7".to_owned());
    push("a", "events", 55, "reason=Error exit_code=137".to_owned());
    push("a", "run_state", 50, json!({"id": "a", "state": "failed", "exit_code": 1}).to_string());
    push("b", "run_state", 40, json!({"id": "b", "state": "waiting"}).to_string());

    let runs = server.runs(&[]);
    assert_eq!(columns(&runs, &["status", "lines"]), ["waiting 0", "failed 1"]);
    assert_eq!(runs[1]["cause"], "KeyError: 7");
    assert_eq!(server.diagnosis("ml/j")["platform"]["id"], "b");
}

#[test]
fn the_exception_of_one_execution_is_not_the_cause_of_a_later_one() {
    let (_dir, server) = Server::start_temp(&[]);
    let origin = now() / SECOND - 900;
    let report = |job: &str, start: i64, end: i64, mut report: Value| {
        report["id"] = json!(job);
        report["start_second"] = json!(origin + start);
        let labels = json!({"job_id": job, "stream": "run_state"});
        server.push_lines(&labels, (origin + end) * SECOND, SECOND, [report.to_string()]);
    };

    server.push_lines(&json!({"job_id": "replaced"}), (origin + 5) * SECOND, 1, TRACEBACK);
    report("replaced", 0, 6, json!({"part": "a", "state": "failed"}));
    report("replaced", 9, 20, json!({"part": "b", "state": "succeeded"}));
    assert_eq!(server.diagnosis("replaced")["status"], "succeeded");

    server.push_lines(&json!({"job_id": "slow", "command_id": "a"}), (origin + 5) * SECOND, 1, TRACEBACK);
    report("slow", 1, 6, json!({"part": "a", "command_id": "a", "state": "failed"}));
    report("slow", 0, 600, json!({"platform": "Slurm", "state": "failed", "reason": "TIMEOUT"}));
    let executions = server.diagnosis("slow")["executions"].as_array().unwrap().clone();
    assert_eq!(columns(&executions, &["cause"]), ["reached its time limit (TIMEOUT)", TRACEBACK[2]]);
}

#[test]
fn the_lines_of_a_sidecar_do_not_explain_a_run() {
    let (_dir, server) = Server::start_temp(&[]);
    let push = |container: &str, stream: &str, age: i64, line: String| {
        let labels =
            json!({"app": "t", "job_name": "j", "pod": "j-0", "container": container, "stream": stream});
        server.push_lines(&labels, now() - age * SECOND, SECOND, [line]);
    };
    push("main", "stdout", 60, "KeyError: 7".to_owned());
    push("proxy", "stdout", 55, "ConnectionResetError: upstream".to_owned());
    let report = json!({"id": "a", "part": "j-0", "state": "failed", "exit_code": 1, "sidecars": ["proxy"]});
    push("main", "run_state", 50, report.to_string());

    let runs = server.runs(&[]);
    assert_eq!(columns(&runs, &["status", "lines"]), ["failed 1"]);
    assert_eq!(runs[0]["cause"], "KeyError: 7");
}

#[test]
fn a_command_that_hangs_beside_a_busy_one_stalls_the_job() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() - 3600 * SECOND;
    let steps =
        |range: std::ops::Range<u32>| Vec::from_iter(range.map(|step| format!("step={step} loss=0.5")));
    let push = |job: &str, command: &str, second: i64, lines: &[String]| {
        let labels = json!({"job_id": job, "command_id": command});
        server.push_lines(&labels, start + second * SECOND, SECOND, lines);
    };

    push("hangs", "quiet", 1, &steps(1..100));
    push("helper", "quiet", 1, &["Serving on port 6006".to_owned()]);
    push("done", "quiet", 1, &[steps(1..100), vec!["Training complete".to_owned()]].concat());
    // Its own earlier pause allows the silence, although the job as a whole has never paused.
    push("pauses", "quiet", 1, &steps(1..400));
    push("pauses", "quiet", 2000, &steps(400..900));

    for (job, status) in
        [("hangs", "stalled"), ("helper", "running"), ("done", "running"), ("pauses", "running")]
    {
        push(job, "busy", 1, &steps(1..3590));
        for command in ["quiet", "busy"] {
            // Both have the same command line.
            let report = json!({"id": job, "state": "running", "part": "fit", "command_id": command, "start_second": start / SECOND});
            let labels = json!({"job_id": job, "stream": "run_state"});
            server.push_lines(&labels, start, 3595 * SECOND, [report.to_string(), report.to_string()]);
        }

        let run = server.diagnosis(job);
        assert_eq!(run["status"], status, "{job}: {}", run["cause"]);
    }
    let run = server.diagnosis("hangs");
    assert!(run["cause"].as_str().unwrap().ends_with("after step 99"), "{run}");
    assert_eq!(run["command_id"], "quiet");
}

#[test]
fn steps_that_land_inside_a_traceback_do_not_hide_the_crash() {
    let (_dir, server) = Server::start_temp(&[]);
    let start = now() - 60 * SECOND;
    let crash = [
        "Traceback (most recent call last):",
        r#"  File "train.py", line 10, in <module>"#,
        r#"    if m=="crash": raise RuntimeError("shape mismatch")"#,
        "                   ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^",
        "RuntimeError: shape mismatch",
    ];

    for (state, exit_code) in [("succeeded", 0), ("failed", 1)] {
        for position in 0..=crash.len() {
            let id = format!("job-{exit_code}-{position}");
            let labels = |stream| json!({"job_id": id, "stream": stream});
            let report = json!({"id": id, "state": state, "exit_code": exit_code});
            server.push_lines(&labels("stderr"), start, 1, &crash[..position]);
            server.push_lines(
                &labels("stdout"),
                start + 10,
                1,
                (0..300).map(|step| format!("step {step} loss=0.5")),
            );
            server.push_lines(&labels("stderr"), start + 1000, 1, &crash[position..]);
            server.push_lines(&labels("run_state"), start + 2000, 1, [report.to_string()]);

            let run = server.diagnosis(&id);
            assert_eq!(run["status"], "failed", "{id}");
            assert!(run["cause"].as_str().unwrap().ends_with(crash[4]), "{id}: {}", run["cause"]);
        }
    }
}

#[test]
fn finds_dag_runs_whose_paths_are_structured_metadata() {
    let (_dir, server) = Server::start_temp(&[]);
    let values = [("a", "FAILED", 20), ("b", "SUCCESS", 10)].map(|(run, state, age)| {
        let path = format!("dag_id=d/run_id={run}/task_id=t/attempt=1.log");
        json!([(now() - age * SECOND).to_string(), format!("Marking task as {state}"), { "filename": path }])
    });
    let push = json!({ "streams": [{ "stream": { "app": "airflow", "task_id": "t" }, "values": values }] });
    assert_eq!(server.post("/loki/api/v1/push", "application/json", &push.to_string()).0, 204);
    assert_eq!(columns(&server.runs(&[]), &["id", "status", "lines"]), ["b succeeded 1", "a failed 1"]);
}

#[test]
fn every_listed_run_has_a_status() {
    let (_dir, server) = Server::start_temp(&[]);
    for job in 0..210 {
        let labels = json!({ "app": "t", "job_name": format!("j{job}"), "pod": format!("j{job}-0") });
        server.push_lines(&labels, now() - 60 * SECOND, SECOND, ["step 9/9"]);
    }
    assert_eq!(columns(&server.runs(&[]), &["status"]), ["succeeded"; 210]);
}

#[test]
fn names_bad_parameters() {
    let (_dir, server) = Server::start_temp(&[]);
    assert!(server.runs(&[]).is_empty());
    for (path, name, value) in [
        ("/api/v1/runs", "by", "a-b"),
        ("/api/v1/runs", "limit", "0"),
        ("/api/v1/runs", "query", "rate({a=\"b\"}[1m])"),
        ("/api/v1/runs/diagnosis", "run", ""),
        ("/api/v1/runs/diagnosis", "run", "absent"),
    ] {
        let (status, body) = server.get(&url(path, &[(name, value), ("query", ALL)]));
        assert!(status == 400 && body.contains(&format!("'{name}'")), "{name}={value}: {status} {body}");
    }
}

#[test]
fn lists_runs_of_large_selection_from_labels() {
    // Once the monitor has written events, the list is read from those.
    let flags = ["--set=limits_config.reject_old_samples=false", "--set=ruler.run_monitor_interval=0s"];
    let (_dir, server) = Server::start_temp(&flags);
    let start = now() - 600 * SECOND;
    // One block per day.
    server.push_lines(&json!({ "app": "web" }), start - 520 * DAY, DAY, ["ok"; 520]);
    server.push_lines(&json!({ "app": "train", "run_id": "labeled" }), start, SECOND, TRACEBACK);
    server.push_lines(&json!({ "app": "etl" }), start - SECOND, SECOND, ["run_id=inline step=1"]);
    server.flush();
    assert_eq!(columns(&server.runs(&[]), &["id"]), ["labeled", "inline"]);

    let list = server.get_json(&url("/api/v1/runs", &[("query", ALL), ("since", "14400h")]));
    assert_eq!(columns(list["runs"].as_array().unwrap(), &["id", "status", "lines"]), ["labeled failed 3"]);
    assert_contains(&list["warnings"].to_string(), &["only runs with a stream label"]);

    for (id, lines) in [("labeled", 3), ("inline", 1)] {
        let report = server
            .get_json(&url("/api/v1/runs/diagnosis", &[("query", ALL), ("since", "14400h"), ("run", id)]));
        assert_eq!(report["lines"], lines, "{report:#}");
    }
}
