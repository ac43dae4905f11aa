//! `skald push --exec`: a job behaves the same with and without Skald.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::Arc;

use http::StatusCode;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal, kill_process_group};
use rustix::{pty, termios};
use tokio::signal::unix::{SignalKind, signal};

use crate::support::{Server, assert_contains, list_files, poll_for, poll_until, skald};

/// Both scripts of a situation have this function. It waits for a file, and gives up when the test's directory is gone.
const AWAIT: &str = "await() { while [ ! -s $1 ] && [ -e job ]; do sleep 0.02; done; }";

/// Begins the warnings about background output.
const BACKGROUND: &str = "skald: warning: after the command's exit, ";

/// A name, the script that starts `$JOB`, the job, and a part of the standard output.
type Situation = [&'static str; 4];

const SITUATIONS: &[Situation] = &[
    ["exit code", "exec $JOB", "echo a; exit 3", "a\n"],
    ["death by a signal", "exec $JOB", "echo a; kill -TERM $$", "a\n"],
    ["separate streams", "$JOB", r"printf 'a\r\377'; echo b >&2", "a\r"],
    [
        "order in one stream",
        "$JOB 2>&1",
        "for i in 1 2 3; do echo $i; echo e >&2; done",
        "1\ne\n2\ne\n3\ne\n",
    ],
    ["output is complete at the exit", "$JOB >file; tail -n 1 file", "seq 20000", "20000\n"],
    ["input and other descriptors", "echo a | $JOB 7>file; cat file", "cat >&7", "a\n"],
    ["closed input", "$JOB <&-", "(exec 5<&0) 2>/dev/null || echo closed", "closed\n"],
    ["closed output", "$JOB | (cat; echo >end)", "echo a; exec >&-; await end", "a\n"],
    [
        "reader leaves",
        "($JOB; echo $? >code) | head -n 1; cat code",
        "while sleep 0.02; do echo a; done",
        "a\n141\n",
    ],
    [
        "terminal",
        "$JOB >$TERMINAL; cat size",
        "exec 3>&1; test -t 1 && ! test -t 2 && stty size <&3 >size; echo a",
        "24 99\n",
    ],
    [
        "limits",
        "ulimit -Sn 100; umask 27; $JOB",
        "ulimit -n; umask; ulimit -a; env | grep -v -e JOB= -e TERMINAL= -e $PWD -e TMPDIR= -e ^_= | sort",
        "100\n0027\n",
    ],
    ["ignored SIGPIPE", "trap '' PIPE; $JOB", "kill -PIPE $$; echo alive", "alive\n"],
    [
        "hang-up under nohup",
        "trap '' HUP; $JOB & await pid; kill -HUP 0; echo >end; wait $!",
        "echo >pid; await end; echo alive",
        "alive\n",
    ],
    [
        "signals to the process",
        "$JOB & await pid; for s in USR1 USR2 HUP TERM ALRM XCPU URG; do kill -$s $!; await $s; done; wait $!",
        r#"for s in USR1 USR2 HUP TERM ALRM XCPU URG; do trap "echo $s; echo >$s" $s; done; echo >pid; await URG"#,
        "USR1\nUSR2\nHUP\nTERM\nALRM\nXCPU\nURG\n",
    ],
    [
        "a signal to the group arrives once",
        "$JOB & await pid; kill -URG 0; await got; kill -WINCH $!; wait $!",
        "trap 'echo got; echo >got' URG; trap 'echo end; exit' WINCH; echo >pid; while [ -e job ]; do :; done",
        "got\nend\n",
    ],
    [
        "SIGKILL",
        "($JOB & await pid; kill -9 $!; wait $! 2>/dev/null; echo $?) | cat",
        "echo >pid; await never",
        "137\n",
    ],
    [
        "background process",
        "($JOB; echo $?; echo >end) | cat",
        "(await end; echo late) & exit 3",
        "3\nlate\n",
    ],
    [
        "terminated while blocked",
        "($JOB & await pid; kill $!; wait $! 2>/dev/null; echo $? >end) | await end; cat end",
        "echo >pid; exec yes $PWD$PWD",
        "143\n",
    ],
    #[cfg(target_os = "linux")]
    [
        "process flags",
        // glibc uses signal 33 for itself.
        "trap '' USR2; $JOB | sed '/SigIgn/s/[0-9a-f]/_/8'",
        "exec grep -E '^(THP|Sig[BI]|NoNew)' /proc/self/status",
        "SigIgn",
    ],
    #[cfg(target_os = "linux")]
    [
        "SIGSTOP",
        "$JOB & await pid; kill -STOP $!; until grep -q stopped /proc/$(cat pid)/status; do sleep 0.02; done; echo >end; kill -CONT $!; wait $!",
        "echo $$ >pid; await end; echo continued",
        "continued\n",
    ],
    #[cfg(target_os = "linux")]
    [
        "crash of the helpers",
        r#"$JOB & await pid; for p in $(grep -ls "^PPid:.$!$" /proc/[0-9]*/status | cut -d/ -f3); do
             if grep -qsE 'skald|standby' /proc/$p/comm; then kill -9 $p; fi; done; kill -USR1 $!; wait $!"#,
        "trap 'echo >end' USR1; echo >pid; await end; seq 100000",
        "100000\n",
    ],
];

#[derive(Debug, PartialEq)]
struct Outcome {
    status: ExitStatus,
    stdout: Vec<u8>,
    stderr: String,
    terminal: Vec<u8>,
}

/// Runs a situation with `wrapper` before the job. Returns Skald's warnings apart.
fn play(&[name, driver, job, _]: &Situation, wrapper: &str) -> (Outcome, Vec<String>) {
    let dir = tempfile::tempdir().unwrap();
    let [stdout, stderr] = ["stdout", "stderr"].map(|name| dir.path().join(name));
    fs::write(dir.path().join("job"), format!("{AWAIT}\n{job}")).unwrap();
    let (mut terminal, terminal_path) = open_terminal();
    let held =
        rustix::fs::open(&terminal_path, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty())
            .unwrap();
    termios::tcsetwinsize(&held, termios::Winsize { ws_row: 24, ws_col: 99, ws_xpixel: 0, ws_ypixel: 0 })
        .unwrap();

    let mut command = Command::new("sh");
    command.arg("-c").arg(format!("{AWAIT}\n{driver}")).current_dir(&dir).process_group(0);
    command.env("JOB", format!("{wrapper} sh job")).env("TERMINAL", terminal_path).env("TMPDIR", dir.path());
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_skald"), dir.path().join("skald")).unwrap();
    command
        .stdin(Stdio::null())
        .stdout(File::create(&stdout).unwrap())
        .stderr(File::create(&stderr).unwrap());

    let mut child = command.spawn().unwrap();
    let group = Pid::from_child(&child);
    let status = poll_for(
        || child.try_wait().unwrap(),
        || format!("{name} {wrapper}: {:?}", kill_process_group(group, Signal::KILL)),
    );

    let mut shown = Vec::new();
    drop(held);
    // The end of a terminal is an error.
    let _ = terminal.read_to_end(&mut shown);

    let mut warnings = Vec::new();
    let [stdout, stderr] = [stdout, stderr].map(|path| {
        let text = fs::read(path).unwrap();
        let (own, job): (Vec<_>, _) =
            text.split_inclusive(|byte| *byte == b'\n').partition(|line| line.starts_with(b"skald: "));
        warnings.extend(own.iter().map(|line| String::from_utf8_lossy(line).into_owned()));
        job.concat()
    });
    (Outcome { status, stdout, stderr: String::from_utf8(stderr).unwrap(), terminal: shown }, warnings)
}

fn open_terminal() -> (File, String) {
    let controller = pty::openpt(pty::OpenptFlags::RDWR | pty::OpenptFlags::NOCTTY).unwrap();
    pty::grantpt(&controller).and_then(|()| pty::unlockpt(&controller)).unwrap();
    let path = pty::ptsname(&controller, Vec::new()).unwrap();
    (controller.into(), path.into_string().unwrap())
}

#[test]
fn job_behaves_the_same_alone_and_wrapped() {
    // A shell cannot trap a signal that is ignored, as SIGHUP is under `nohup` and SIGUSR2 under `perf`. If this process handles
    // them, its children get the default.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _handlers = [SignalKind::hangup(), SignalKind::user_defined2()]
        .map(|kind| runtime.block_on(async { signal(kind) }).unwrap());

    let (_data, server) = Server::start_temp(&[]);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let up = format!("--addr=http://{}", server.address());
    let down = "--addr=http://127.0.0.1:1";

    // The flags, and the one warning that they must give.
    let conditions = [
        (up.clone(), None),
        (down.to_owned(), Some("kept and sent later")),
        (format!("--addr=http://{}", silent.local_addr().unwrap()), Some("slow to respond")),
        (format!("{up} --bearer-token-file=missing"), Some("bearer token")),
        (format!("{down} --spool-dir=/dev/null/full"), Some("are lost")),
    ];
    for situation @ [name, .., expected] in SITUATIONS {
        let (alone, _) = play(situation, "");
        assert!(String::from_utf8_lossy(&alone.stdout).contains(expected), "{name}: {alone:?}");

        std::thread::scope(|scope| {
            for (flags, warning) in &conditions {
                let alone = &alone;
                scope.spawn(move || {
                    let (wrapped, warnings) =
                        play(situation, &format!("./skald push {flags} --retry-timeout=0s --exec"));
                    assert_eq!(wrapped, *alone, "{name}, with {flags}");
                    if let Some(warning) = warning
                        && !["SIGKILL", "crash of the helpers"].contains(name)
                    {
                        let (background, warnings): (Vec<_>, Vec<_>) =
                            warnings.into_iter().partition(|text| text.starts_with(BACKGROUND));
                        assert!(background.len() <= 1, "{name}, with {flags}: {background:?}");

                        // On a busy machine, the supervisor may leave before the shipper has said why.
                        let is_expected =
                            |text: &String| text.contains(warning) || text.contains("not sent yet");
                        let reasons = warnings.iter().filter(|text| text.contains(warning)).count();
                        assert!(
                            warnings.iter().any(is_expected) && reasons <= 1,
                            "{name}, with {flags}: {warnings:?}"
                        );
                    }
                });
            }
        });
    }
}

fn wrap(server: &Server, spool_dir: &Path, flags: &[&str], script: &str) -> Command {
    let mut command = skald(&["push", "--label=app=test", &format!("--addr=http://{}", server.address())]);
    command.env("TMPDIR", spool_dir).args(flags).args(["--exec", "sh", "-c", script]);
    command
}

#[test]
fn next_job_sends_the_private_spool_of_its_own_tenant() {
    let (_data, server) = Server::start_temp(&[]);
    let dir = tempfile::tempdir().unwrap();
    for tenant in ["other", "fake"] {
        let flags = ["--bearer-token-file=missing", "--tenant", tenant];
        wrap(&server, dir.path(), &flags, &format!("echo {tenant}; exit 3")).output().unwrap();
    }

    let segments = || list_files(dir.path()).into_iter().filter(|(path, _)| path.ends_with(".spool")).count();
    poll_until(|| segments() == 2, || "two spools".into());
    for (path, _) in list_files(dir.path()) {
        assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o077, 0);
    }

    wrap(&server, dir.path(), &["--tenant=fake"], "true").output().unwrap();
    poll_until(|| segments() == 1, || "one spool".into());
    let (reports, lines): (Vec<_>, Vec<_>) =
        server.lines().into_iter().partition(|line| line.starts_with('{'));
    assert_eq!(lines, ["fake"]);
    assert!(reports.iter().any(|report| report.contains(r#""exit_code":3"#)), "{reports:?}");
}

#[test]
fn tasks_of_a_slurm_job_are_one_run() {
    let (data, server) = Server::start_temp(&[]);
    let crash =
        |error| format!("echo 'Traceback (most recent call last):'; echo 'RuntimeError: {error}'; exit 1");
    for (task, end) in
        [("1", crash("CUDA out of memory")), ("0", crash("Connection closed by peer")), ("2", "true".into())]
    {
        let variables =
            [("SLURM_JOB_ID", "48"), ("SLURM_STEP_ID", "0"), ("SLURM_NTASKS", "3"), ("SLURM_PROCID", task)];
        wrap(&server, data.path(), &[], &format!("echo step=1 loss=0.5; {end}"))
            .envs(variables)
            .output()
            .unwrap();
    }

    poll_until(|| server.lines().len() == 13, || format!("{:?}", server.lines()));
    let runs = &server.get_json("/api/v1/runs?query={app=%22test%22}")["runs"];
    assert!(runs[1].is_null() && runs[0]["id"] == "48" && runs[0]["status"] == "failed", "{runs}");
    assert_contains(runs[0]["cause"].as_str().unwrap(), &["rank 1", "out of memory"]);
}

#[test]
fn separate_standard_error_has_a_label() {
    let (data, server) = Server::start_temp(&[]);
    // Outside of the default mode, the first lines wait for their timestamps.
    for mode in ["now", "auto"] {
        let script = format!("echo {mode} error >&2; echo {mode} output; printf '{mode} end' >&2");
        wrap(&server, data.path(), &["--timestamps", mode], &script).output().unwrap();
    }

    poll_until(|| server.lines().len() == 10, || format!("{:?}", server.lines()));
    let lines = |stream| server.export_lines(&[("query", &format!(r#"{{app="test", stream="{stream}"}}"#))]);
    assert_eq!(lines("stderr"), ["now error", "now end", "auto error", "auto end"]);
    assert_eq!(lines(""), ["now output", "auto output"]);
}

#[test]
fn sends_what_background_processes_write_after_the_exit() {
    let (data, server) = Server::start_temp(&[]);
    let script = "exec 3<&0; (read go; echo late; read go; printf last >&2) <&3 & echo early; exit 3";
    let mut command = wrap(&server, data.path(), &[], script);
    let mut job =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut input = job.stdin.take().unwrap();
    assert_eq!(job.wait().unwrap().code(), Some(3));

    let lines = |stream| server.export_lines(&[("query", &format!(r#"{{app="test", stream="{stream}"}}"#))]);
    input.write_all(b"go\n").unwrap();
    poll_until(|| lines("") == ["early", "late"], || format!("{:?}", server.lines()));
    drop(input);
    poll_until(|| lines("stderr") == ["last"], || format!("{:?}", server.lines()));

    assert_eq!(job.wait_with_output().unwrap().stdout, b"early\nlate\n");
    let run = &server.get_json("/api/v1/runs?query={app=%22test%22}")["runs"][0];
    assert_eq!(run["status"], "failed");
}

/// A server that answers every request with one status, and the spool directory of its jobs.
struct Endpoint {
    status: Arc<Mutex<StatusCode>>,
    address: String,
    dir: tempfile::TempDir,
    _runtime: tokio::runtime::Runtime,
}

impl Endpoint {
    fn start() -> Self {
        let status = Arc::new(Mutex::new(StatusCode::NO_CONTENT));
        let current = status.clone();
        // A 400 without a reason is taken for a proxy's, and retried.
        let answer = move |_: bytes::Bytes| {
            let status = *current.lock();
            std::future::ready((status, if status == StatusCode::BAD_REQUEST { "entry too old" } else { "" }))
        };
        let router = axum::Router::new().fallback(answer);

        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = format!("--addr=http://{}", listener.local_addr().unwrap());
        runtime.spawn(axum::serve(listener, router).into_future());
        Self { status, address, dir: tempfile::tempdir().unwrap(), _runtime: runtime }
    }

    fn job(&self, script: &str) -> Command {
        let mut command = skald(&["push", "--label=app=test", "--retry-timeout=0s", &self.address]);
        command.env("TMPDIR", self.dir.path()).args(["--exec", "sh", "-c", script]);
        command
    }

    /// Runs a job that leaves `background` behind, and answers with `status` once `push` has exited.
    fn leave_behind(&self, background: &str, stderr: Stdio, status: StatusCode) -> (Child, ChildStdin) {
        let mut command = self.job(&format!("exec 3<&0; ({background}) <&3 & exit 3"));
        let mut job = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(stderr).spawn().unwrap();
        let input = job.stdin.take().unwrap();
        assert_eq!(job.wait().unwrap().code(), Some(3));

        *self.status.lock() = status;
        (job, input)
    }

    /// Runs jobs until one prints `warning`.
    fn expect_later_job_to_warn(&self, warning: &str) {
        let warns =
            || String::from_utf8(self.job("true").output().unwrap().stderr).unwrap().contains(warning);
        poll_until(warns, || format!("a job that says: {warning}"));
    }
}

#[test]
fn warns_of_rejected_background_output() {
    let endpoint = Endpoint::start();
    let path = endpoint.dir.path().join("stderr");
    let stderr = File::create(&path).unwrap().into();
    let (job, mut input) =
        endpoint.leave_behind("read go; echo late; read go", stderr, StatusCode::BAD_REQUEST);

    input.write_all(b"go\n").unwrap();
    let expected = format!("{BACKGROUND}some logs were rejected: server returned 400");
    let stderr = || fs::read_to_string(&path).unwrap();
    poll_until(|| stderr().contains(&expected), stderr);

    drop(input);
    assert_eq!(job.wait_with_output().unwrap().stdout, b"late\n");
}

#[test]
#[cfg(target_os = "linux")]
fn reports_background_output_that_cannot_be_written() {
    let endpoint = Endpoint::start();
    let full = || File::options().write(true).open("/dev/full").unwrap();
    let run = |stderr: File| {
        let mut command = endpoint.job("exec 3<&0; (read go; echo late) <&3 & exit 0");
        let mut job = command.stdin(Stdio::piped()).stdout(full()).stderr(stderr).spawn().unwrap();
        let input = job.stdin.take().unwrap();
        assert!(job.wait().unwrap().success());
        drop(input);
    };
    let warning = "after the command's exit, failed to write the command's output: No space left on device";

    let path = endpoint.dir.path().join("stderr");
    run(File::create(&path).unwrap());
    let stderr = || fs::read_to_string(&path).unwrap();
    poll_until(|| stderr().contains(warning), stderr);

    run(full());
    endpoint.expect_later_job_to_warn(&format!("in an earlier job, {warning}"));
}

#[test]
fn names_the_spool_of_unsent_background_output() {
    let endpoint = Endpoint::start();
    let (job, input) =
        endpoint.leave_behind("read go; echo late", Stdio::piped(), StatusCode::SERVICE_UNAVAILABLE);
    drop(input);

    let stderr = String::from_utf8(job.wait_with_output().unwrap().stderr).unwrap();
    let warning = stderr.lines().find(|line| line.starts_with(BACKGROUND)).expect("a warning");
    let (_, command) = warning.split_once("--resume '").unwrap();
    let (spool, _) = command.split_once('\'').unwrap();

    let (_data, server) = Server::start_temp(&[]);
    let address = format!("--addr=http://{}", server.address());
    assert!(skald(&["push", "--resume", spool, &address]).output().unwrap().status.success());
    assert!(server.lines().contains(&"late".to_owned()), "{:?}", server.lines());
}

#[test]
fn next_job_reports_a_loss_after_standard_error_has_closed() {
    let endpoint = Endpoint::start();
    let (mut job, input) =
        endpoint.leave_behind("exec 2>&-; read go; echo late", Stdio::piped(), StatusCode::BAD_REQUEST);

    // As without Skald, standard error ends while the background process is waiting.
    io::read_to_string(job.stderr.take().unwrap()).unwrap();
    drop(input);
    assert_eq!(job.wait_with_output().unwrap().stdout, b"late\n");

    endpoint.expect_later_job_to_warn("in an earlier job, ");
}

#[test]
fn reports_that_a_spool_was_rejected() {
    let endpoint = Endpoint::start();
    *endpoint.status.lock() = StatusCode::SERVICE_UNAVAILABLE;
    endpoint.job("echo spooled").output().unwrap();

    *endpoint.status.lock() = StatusCode::BAD_REQUEST;
    endpoint.expect_later_job_to_warn("while sending a spool, some logs were rejected: server returned 400");
}

#[test]
fn rerun_that_overwrites_its_log_with_the_same_output_is_sent() {
    let (data, server) = Server::start_temp(&[]);
    for _ in 0..2 {
        let log = File::create(data.path().join("job.log")).unwrap();
        wrap(&server, data.path(), &["--label=job_id=7"], "echo same").stdout(log).status().unwrap();
    }

    let count = || server.lines().iter().filter(|line| *line == "same").count();
    poll_until(|| count() == 2, || format!("{:?}", server.lines()));
}

#[test]
fn commands_of_one_job_are_told_apart() {
    let (data, server) = Server::start_temp(&[]);
    let crash =
        r#"printf 'Traceback (most recent call last):\n  File "t.py", line 3, in <module>\nKeyError: 7\n'"#;
    for script in [crash, "echo step=1 loss=0.5; echo step=2 loss=0.4; echo step=3 loss=0.3"] {
        wrap(&server, data.path(), &[], script).env("SLURM_JOB_ID", "49").output().unwrap();
    }

    poll_until(|| server.lines().len() == 10, || format!("{:?}", server.lines()));
    let run = &server.get_json("/api/v1/runs?query={app=%22test%22}")["runs"][0];
    assert_contains(run["cause"].as_str().unwrap(), &["exited with code 0, but", "KeyError: 7"]);
}

#[test]
#[cfg(target_os = "linux")]
fn job_fails_if_its_output_cannot_be_written() {
    let (data, server) = Server::start_temp(&[]);
    let full = || File::options().write(true).open("/dev/full").unwrap();
    let job = |script| wrap(&server, data.path(), &[], script);

    assert_eq!(job("echo a").stdout(full()).output().unwrap().status.code(), Some(1));
    assert_eq!(job("echo b >&2").stderr(full()).output().unwrap().status.code(), Some(1));
    assert_eq!(job("echo c; exit 3").stdout(full()).output().unwrap().status.code(), Some(3));

    let has_all = || server.lines().iter().filter(|line| line.contains("exit_code")).count() == 3;
    poll_until(has_all, || "three final reports".into());
    let lines = server.lines().join("\n");
    assert_contains(&lines, &["No space left on device", r#""exit_code":1"#]);
    assert!(!lines.contains("succeeded"), "{lines}");

    assert!(job("true").stdout(full()).output().unwrap().status.success());
}

#[test]
fn job_fails_if_the_reader_leaves_more_output_behind_than_a_pipe_holds() {
    let (data, server) = Server::start_temp(&[]);
    let written = data.path().join("written");
    let script = format!("seq 16000; exec >&-; touch {}", written.display());
    let mut job = wrap(&server, data.path(), &[], &script).stdout(Stdio::piped()).spawn().unwrap();

    poll_until(|| written.exists(), || "the end of the output".into());
    drop(job.stdout.take());
    assert_eq!(job.wait().unwrap().signal(), Some(Signal::PIPE.as_raw()));
}
