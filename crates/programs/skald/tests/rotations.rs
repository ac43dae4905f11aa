//! Rotates logs in every combination of ways while the collector is stopped. Each line must arrive, or a warning must name its log.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use skald_harness::process::Process;

use crate::support::{Server, poll_until, skald};

/// What the log holds when the collector stops.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Start {
    /// It does not exist, and nothing takes its place after the last rotation.
    Absent,
    Empty,
    /// A line with which each generation begins.
    Header,
    /// More than the collector could take for a header.
    Long,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Method {
    Rename,
    CopyTruncate,
}

/// The collector understands these names of rotated files. `N` counts the rotations up, and `R` counts them down.
const USUAL_NAMES: [&str; 3] = ["app.log.R", "app.log.R.gz", "app.log-2026031N"];
/// The configuration excludes `*.bz2`.
const UNUSUAL_NAMES: [&str; 6] =
    ["app.log.N.gz", "app.log.N.bak", "app2026031N.log", "app-oldN.log", "app.log.R.cut.gz", "app.log.R.bz2"];
/// Nothing relates these to the log.
const UNRELATED_NAMES: [&str; 3] = ["2026031N-app.log", "old/app.log.N", "deleted"];

struct Case {
    dir: PathBuf,
    start: Start,
    method: Method,
    name: &'static str,
    rotations: usize,
    written: Vec<String>,
}

impl Case {
    fn all(root: &Path) -> Vec<Self> {
        let mut cases = Vec::new();
        for start in [Start::Absent, Start::Empty, Start::Header, Start::Long] {
            for method in [Method::Rename, Method::CopyTruncate] {
                for name in USUAL_NAMES.into_iter().chain(UNUSUAL_NAMES).chain(UNRELATED_NAMES) {
                    let leaves_trace = match (start, method) {
                        (Start::Absent, _) => name.starts_with("app.log"),
                        (Start::Long, _) | (_, Method::Rename) => true,
                        // The log looks exactly like one that has only grown.
                        _ => !UNRELATED_NAMES.contains(&name),
                    };
                    if !leaves_trace {
                        continue;
                    }
                    for rotations in 1..=2 {
                        let dir =
                            root.join(format!("{start:?}-{method:?}-{}-{rotations}", name.replace('/', "-")));
                        cases.push(Self { dir, start, method, name, rotations, written: Vec::new() });
                    }
                }
            }
        }
        cases
    }

    fn append(&mut self, count: usize) {
        let mut log = File::options().create(true).append(true).open(self.dir.join("app.log")).unwrap();
        if self.start == Start::Header && log.metadata().unwrap().len() == 0 {
            writeln!(log, "time,level,message").unwrap();
        }
        for _ in 0..count {
            let line = format!("{} line {}", self.dir.display(), self.written.len());
            writeln!(log, "{line}").unwrap();
            self.written.push(line);
        }
    }

    fn rotate(&self, number: usize) {
        let log = self.dir.join("app.log");
        let name = self
            .name
            .replace('N', &number.to_string())
            .replace('R', &(self.rotations + 1 - number).to_string());
        let rotated = self.dir.join(name.replace(".cut", "").trim_end_matches(".gz"));
        match self.method {
            Method::Rename => fs::rename(&log, &rotated).unwrap(),
            Method::CopyTruncate => drop(fs::copy(&log, &rotated).unwrap()),
        }
        File::create(&log).unwrap();

        if name.ends_with(".gz") {
            let mut archive = Vec::new();
            flate2::read::GzEncoder::new(File::open(&rotated).unwrap(), Default::default())
                .read_to_end(&mut archive)
                .unwrap();
            let cut_bytes = if name.contains(".cut") { 12 } else { 0 };
            fs::write(self.dir.join(name.replace(".cut", "")), &archive[..archive.len() - cut_bytes])
                .unwrap();
        }
        if name.ends_with(".gz") || name == "deleted" {
            fs::remove_file(rotated).unwrap();
        }
    }

    fn is_named_in(&self, log: &str) -> bool {
        let dir = format!("{}/", self.dir.display());
        log.lines().any(|line| line.contains("level=warn") && line.contains(&dir))
    }

    fn is_stored_in(&self, stored: &BTreeSet<String>) -> bool {
        self.written.iter().all(|line| stored.contains(line))
    }

    /// The collector can tell that nothing is missing.
    fn is_ordinary(&self) -> bool {
        self.start == Start::Long && USUAL_NAMES.contains(&self.name)
    }
}

#[test]
fn collector_loses_no_rotated_line_in_silence() {
    let (_data, server) = Server::start_temp(&[]);
    let root = tempfile::tempdir().unwrap();
    let config = format!(
        "server: {{disable: true}}
positions: {{filename: positions.yaml}}
clients: [{{url: 'http://{}/loki/api/v1/push'}}]
scrape_configs: [{{job_name: logs, static_configs: [{{labels: {{job: logs, __path__: '{}/*/app.log', __path_exclude__: '**/*.bz2'}}}}]}}]",
        server.address(),
        root.path().display()
    );
    fs::write(root.path().join("config.yaml"), config).unwrap();
    let start = |log: &str| {
        let mut command = skald(&["collect", "-config.file=config.yaml"]);
        Process::spawn(command.current_dir(&root), &root.path().join(log)).unwrap()
    };
    let stored = || server.export_lines(&[("query", r#"{job="logs"}"#)]);

    let mut cases = Case::all(root.path());
    for case in &mut cases {
        fs::create_dir_all(case.dir.join("old")).unwrap();
        if case.start != Start::Absent {
            case.append(if case.start == Start::Long { 40 } else { 0 });
        }
    }
    let count = |start| cases.iter().filter(|case| case.start == start).count();
    let logs = cases.len() - count(Start::Absent);
    let lines = count(Start::Header) + cases.iter().map(|case| case.written.len()).sum::<usize>();
    let collector = start("first.log");
    poll_until(
        || stored().len() == lines && collector.log().matches("Adding target").count() == logs,
        || collector.log(),
    );
    collector.stop().unwrap();

    for case in &mut cases {
        for number in 1..=case.rotations {
            case.append(5);
            case.rotate(number);
        }
        match case.start {
            Start::Absent => fs::remove_file(case.dir.join("app.log")).unwrap(),
            _ => case.append(5),
        }
        fs::write(case.dir.join("app.pid"), "1\n").unwrap();
    }

    let collector = start("second.log");
    let silent = || {
        let (stored, log) = (BTreeSet::from_iter(stored()), collector.log());
        let is_told =
            |case: &Case| case.is_stored_in(&stored) || (!case.is_ordinary() && case.is_named_in(&log));
        Vec::from_iter(cases.iter().filter(|case| !is_told(case)).map(|case| &case.dir))
    };
    poll_until(|| silent().is_empty(), || format!("{:#?}", silent()));

    // While the collector runs, lines can be written between its last read and a truncation. It must find the copy, or warn.
    let truncated = cases.iter_mut().find(|case| case.is_ordinary()).unwrap();
    (truncated.method, truncated.name) = (Method::CopyTruncate, "old/app.log.N");
    truncated.rotate(1);
    poll_until(|| truncated.is_named_in(&collector.log()), || collector.log());

    let log = collector.log();
    let needless = cases.iter().filter(|case| case.is_ordinary() && case.is_named_in(&log));
    assert_eq!(Vec::from_iter(needless.map(|case| &case.dir)), [""; 0], "{log}");
}
