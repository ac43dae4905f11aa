//! Tests of the stages for training jobs, and of the shipped configurations that use them.

use serde_json::Value as Yaml;

use super::run;
use crate::feed::testing::{Harness, cri};

const HEADER: &str = "Traceback (most recent call last):";
const BAR_1: &str = " 20%|██        | 1/5 [00:01<00:04,  1.00it/s]";
const BAR_2: &str = " 40%|████      | 2/5 [00:02<00:03,  1.00it/s]";

#[test]
fn progress_keeps_last_state() {
    for (line, expected) in [
        ("\r 10%|#   |\r 50%|##  |\r100%|####|", "100%|####|"),
        (&format!("\r{BAR_1}\r{BAR_2}  "), BAR_2),
        (&format!("{BAR_1}\r{BAR_2}\r"), BAR_2),
        (&format!("\r{BAR_1}\r{BAR_2}\r      \r"), BAR_2),
        (&format!("\ra.png:{BAR_1}\rb.jpg:{BAR_2}"), &format!("b.jpg:{BAR_2}")),
        ("\r0it [00:00, ?it/s, l=[1]]\r2it [00:04, 2.0s/it, l=[2]]", "2it [00:04, 2.0s/it, l=[2]]"),
        ("step 1 ━ 900kB 2s\rstep 2 ━━ 1.1MB 900ms\x08\x08\r", "step 2 ━━ 1.1MB 900ms"),
        (&format!("3: \r{BAR_1}\r{BAR_2}"), &format!("3: {BAR_2}")),
    ] {
        assert_eq!(run("[progress: ]", &[line]), [expected], "{line:?}");
    }
}

#[test]
fn progress_keeps_overwritten_text() {
    for (line, expected) in [
        (format!("\r{BAR_1}ERROR disk full\r{BAR_2}"), vec!["ERROR disk full", BAR_2]),
        (format!("saved checkpoint\r{BAR_1}\r{BAR_2}"), vec!["saved checkpoint", BAR_2]),
        (format!("\r{BAR_1}\r      \x1b[A\r     \rmessage"), vec![BAR_1, "message"]),
        (format!("{BAR_2}[rank1]: {HEADER}"), vec![BAR_2, &format!("[rank1]: {HEADER}")]),
        ("\rshard 1 failed\rshard 2 failed".into(), vec!["shard 1 failed", "shard 2 failed"]),
    ] {
        assert_eq!(run("[progress: ]", &[&line]), expected, "{line:?}");
    }
}

#[test]
fn progress_leaves_ordinary_lines_whole() {
    let json = format!(r#"{{"message": "{BAR_1}", "a": 1}}"#);
    let lines = ["plain | text", "GET /a\rb c", "step 1\r\nstep 2", &json];
    assert_eq!(run("[progress: ]", &lines), lines);
    assert_eq!(run("[progress: ]", &["a\r\r", "\r", &format!("{json}\r")]), ["a", "", &json]);
}

#[test]
fn progress_samples_nested_bar() {
    let lines =
        [format!("\r{BAR_1}\x1b[A"), format!("\r{BAR_2} \x1b[A\rEpoch:{BAR_1}"), "\r    \x1b[A".into()];
    assert_eq!(
        run("[progress: ]", &lines.each_ref().map(String::as_str)),
        [&format!("Epoch:{BAR_1}"), BAR_2]
    );
}

#[test]
fn launcher_extracts_rank_and_run_id() {
    for (line, metadata) in [
        ("[default3]:loss 0.1", " rank:3"),
        ("[rank12]: Traceback", " rank:12"),
        ("[rank2]:[W101 socket.cpp:1] slow", " rank:2"),
        ("1: [default3]:[rank11]: nested", " rank:11"),
        ("worker-1: [rank8]: pdsh", " rank:8"),
        ("[1,7]<stdout>:step", " rank:7"),
        ("[prterun-node1-42@1,7]<stderr>: step", " rank:7"),
        ("[4]<stderr>:horovod", " rank:4"),
        ("[6] mpich", " rank:6"),
        ("0: srun", " rank:0"),
        ("  7: padded", " rank:7"),
        ("007: zeros", " rank:7"),
        (" 3:", " rank:3"),
        ("[rank: 2] Seed set", " rank:2"),
        ("[Rank 5] run_id=ab12cd34 step", " rank:5 run_id:ab12cd34"),
        ("View run at http://mlflow/#/experiments/1/runs/0123abcd.", " run_id:0123abcd"),
        (r#"{"dag_run_id": "other", "run_id": "manual__08:00+00:00"}"#, " run_id:manual__08:00+00:00"),
        ("POST /api/2.0/mlflow/runs/search", ""),
        ("12:30:01 no rank", ""),
        ("[2024-01-01 08:00:00,123] [12345] no rank", ""),
        ("   0: std::panicking::begin_panic", ""),
        ("ranking done", ""),
        ("[", ""),
    ] {
        assert_eq!(run("[launcher: {}]", &[line]), [format!("{line}{metadata}")]);
    }
    assert_eq!(
        run("[launcher: {strip: true}]", &["[default3]: loss", " 2:   a"]),
        ["loss rank:3", "  a rank:2"]
    );
}

#[test]
fn multiline_keeps_one_entry_per_rank() {
    let lines = ["[rank0]: Traceback:", "[rank1]: Traceback:", "[rank0]: KeyError", "[rank1]: OSError"];
    let mut entries = run("[launcher: {strip: true}, multiline: {firstline: ^Traceback}]", &lines);
    entries.sort();
    assert_eq!(entries, ["Traceback:\nKeyError rank:0", "Traceback:\nOSError rank:1"]);
}

#[test]
fn traceback_keeps_the_pods_of_a_stream_apart() {
    let stages = "[regex: {expression: '^(?P<pod>.) (?P<text>.*)'}, structured_metadata: {pod: }, \
                  output: {source: text}, traceback: ]";
    let rows = [HEADER, "  File \"t.py\", line 1, in main", "KeyError: 1"];
    let lines = rows.map(|row| ["a", "b"].map(|pod| format!("{pod} {row}"))).concat();

    let mut entries = run(stages, &Vec::from_iter(lines.iter().map(String::as_str)));
    entries.sort();
    assert_eq!(entries, ["a", "b"].map(|pod| format!("{} pod:{pod}", rows.join("\n"))));
}

const TRACEBACKS: [&str; 5] = [
    "Traceback (most recent call last):
  File \"a.py\", line 1, in f
    1: x[7]
       ~^^^
KeyError: 7

During handling of the above exception, another exception occurred:

Traceback (most recent call last):
  File \"a.py\", line 3, in f
KeyboardInterrupt",
    "  + Exception Group Traceback (most recent call last):
  |   File \"a.py\", line 1, in f
  | ExceptionGroup: tasks (1 sub-exception)
  +-+---------------- 1 ----------------
    | Traceback (most recent call last):
    | ValueError: 1
    +------------------------------------",
    "Traceback (most recent call last):
  File \"a.py\", line 1, in f
RuntimeError: CUDA error: device-side assert triggered
CUDA kernel errors might be asynchronously reported at some other API call.
For debugging consider passing CUDA_LAUNCH_BLOCKING=1",
    "Traceback (most recent call last):
  File \"a.py\", line 1, in f
ValueError: Caught ValueError in DataLoader worker process 0.
Original Traceback (most recent call last):
  File \"b.py\", line 1, in g
socket.timeout: no data
\tsecond line",
    "Traceback (most recent call last):
  File \"torchrun\", line 8, in <module>
torch.distributed.elastic.multiprocessing.errors.ChildFailedError:
============
train.py FAILED
------------
Root Cause (first observed failure):
============",
];

#[test]
fn traceback_merges_only_its_own_lines() {
    // PyTorch omits its prefix from empty lines.
    let prefixes = [
        ("", ""),
        ("[rank0]: ", ""),
        ("[default0]:", ""),
        (" 3: ", ""),
        ("[default0]:", "[rank8]: "),
        ("", "[rank0]: "),
    ];
    for (traceback, (outer, inner)) in
        TRACEBACKS.iter().flat_map(|text| prefixes.map(|prefix| (text, prefix)))
    {
        let prefixed = |line: &str| format!("{outer}{}{line}", if line.is_empty() { "" } else { inner });
        let traceback = traceback.lines().map(prefixed).collect::<Vec<_>>().join("\n");
        for next in ["INFO: next", "Done", "", BAR_1] {
            let entries =
                [prefixed("before"), traceback.clone(), traceback.clone(), prefixed(next), prefixed("after")];
            let lines: Vec<&str> = entries.iter().flat_map(|entry| entry.split('\n')).collect();
            assert_eq!(run("[traceback: ]", &lines), entries);
        }
    }
}

#[test]
fn traceback_passes_interleaved_line_on() {
    let lines = [HEADER, "  File a", "INFO: step 5", "  File b", "MemoryError"];
    assert_eq!(
        run("[traceback: ]", &lines),
        ["INFO: step 5", &format!("{HEADER}\n  File a\n  File b\nMemoryError")]
    );
}

#[test]
fn traceback_merges_loguru_output() {
    let plain = format!(
        "{HEADER}\n\n  File \"t.py\", line 5, in g\n    a/0\n    └ 1\n\nZeroDivisionError: division by zero\n\n\n\
         During handling of the above exception, another exception occurred:\n\n\n\
         {HEADER}\n\n> File \"t.py\", line 8, in f\n    g(a)\n      └ 1\n\nKeyError: 1"
    );
    let colored = plain
        .replace(HEADER, &format!("\x1b[33m\x1b[1m{HEADER}\x1b[0m"))
        .replace("During", "\x1b[1mDuring")
        .replace("occurred:", "occurred:\x1b[0m")
        .replace("KeyError", "\x1b[31m\x1b[1mKeyError\x1b[0m");
    for traceback in [plain, colored] {
        let entries = [traceback.as_str(), "", "", "", "Done"];
        let lines: Vec<&str> = entries.iter().flat_map(|entry| entry.split('\n')).collect();
        assert_eq!(run("[traceback: ]", &lines), entries);
    }
}

#[test]
fn traceback_separates_tagged_processes() {
    for tag in ["(Worker pid=1#) ", "\x1b[36m(RayTrainWorker pid=1, ip=10.0.0.#)\x1b[0m ", "node#: "] {
        let tags = ["0", "1"].map(|id| tag.replace('#', id));
        let texts = [HEADER, "  File a", "    f()", "RuntimeError: boom", "Done"];
        let [first, second] = tags.map(|tag| texts.map(|text| format!("{tag}{text}")));
        let lines: Vec<&str> =
            first.iter().zip(&second).flat_map(|(a, b)| [a.as_str(), b.as_str()]).collect();
        let expected = [first[..4].join("\n"), first[4].clone(), second[..4].join("\n"), second[4].clone()];
        assert_eq!(run("[traceback: ]", &lines), expected);
    }
}

/// Returns the stages of the first job of a configuration in `deploy`.
fn shipped_stages(config: &str) -> String {
    let config: Yaml = skald_config::yaml::from_str(config).unwrap();
    skald_config::yaml::to_string(&config["scrape_configs"][0]["pipeline_stages"]).unwrap()
}

#[test]
fn shipped_pipelines_make_one_traceback_per_rank() {
    let rank_lines = |rank: usize| {
        TRACEBACKS[0]
            .lines()
            .map(move |line| if line.is_empty() { String::new() } else { format!("[rank{rank}]: {line}") })
    };
    let mut lines: Vec<String> = rank_lines(0).zip(rank_lines(1)).flat_map(<[String; 2]>::from).collect();
    lines[0] = format!("\r{BAR_1}\r{BAR_2}{}", lines[0]);
    lines.insert(0, "  indented".into());
    lines.insert(5, "ordinary".into());
    let chart = shipped_stages(include_str!("../../../../../../deploy/helm/files/promtail.yaml"));
    let compose = shipped_stages(include_str!("../../../../../../deploy/docker/promtail.yaml"));
    let containerd: fn(&str) -> String = |line| cri(1, &format!("stderr F {line}"));
    let docker = |line: &str| {
        let log = serde_json::to_string(&format!("{line}\n")).unwrap();
        format!(r#"{{"log":{log},"stream":"stderr","time":"2024-01-01T00:00:00Z"}}"#)
    };
    for (stages, format) in [(&chart, containerd), (&chart, docker), (&compose, str::to_owned)] {
        let mut harness = Harness::new(stages);
        harness.write(lines.iter().map(|line| format(line)));
        harness.wait(0);
        let mut immediate = harness.lines();
        immediate.sort();
        assert_eq!(immediate, ["  indented", BAR_2, "ordinary"]);
        assert_eq!(harness.finish().len(), 5);
        for rank in 0..2 {
            let entry =
                harness.stored.iter().find(|entry| entry.metadata == [("rank".into(), rank.to_string())]);
            assert_eq!(entry.unwrap().line, rank_lines(rank).collect::<Vec<_>>().join("\n"));
        }
    }
}

#[test]
fn chart_names_a_run_after_its_outermost_workload() {
    let config: Yaml =
        skald_config::yaml::from_str(include_str!("../../../../../../deploy/helm/files/promtail.yaml"))
            .unwrap();
    let rules: Vec<_> =
        serde_json::from_value(config["scrape_configs"][0]["relabel_configs"].clone()).unwrap();
    let rules = skald_relabel::Relabeling::compile(&rules).unwrap();
    for (pod_labels, expected) in [
        (vec![("batch_kubernetes_io_job_name", "a")], Some("a")),
        (
            vec![("batch_kubernetes_io_job_name", "a-workers-0"), ("jobset_sigs_k8s_io_jobset_name", "a")],
            Some("a"),
        ),
        (vec![("training_kubeflow_org_job_name", "a")], Some("a")),
        (vec![("app", "a")], None),
    ] {
        let labels = pod_labels.into_iter();
        let mut labels = labels
            .map(|(name, value)| (format!("__meta_kubernetes_pod_label_{name}"), value.to_owned()))
            .collect();
        assert!(rules.apply(&mut labels));
        assert_eq!(labels.get("job_name").map(String::as_str), expected);
    }
}
