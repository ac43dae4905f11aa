//! A child process with a log file.

use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Pid;
pub use rustix::process::Signal;

/// Default timeout. A healthy process starts, stops or serves a request well within it.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Kills and reaps a child process on drop.
#[derive(Debug)]
pub struct KillOnDrop(pub Child);

/// A child process, killed on drop.
#[derive(Debug)]
pub struct Process {
    child: KillOnDrop,
    log: PathBuf,
}

impl Process {
    /// Starts `command` and appends its stdout and stderr to the file `log`.
    pub fn spawn(command: &mut Command, log: &Path) -> Result<Self> {
        Self::spawn_with_logs(command, log, log)
    }

    /// Like [`Self::spawn`], with a separate file for standard output.
    pub fn spawn_with_logs(command: &mut Command, stdout: &Path, log: &Path) -> Result<Self> {
        command.stdin(Stdio::null()).stdout(open_log(stdout)?).stderr(open_log(log)?);
        let child = command.spawn().with_context(|| format!("failed to start {command:?}"))?;
        Ok(Self { child: KillOnDrop(child), log: log.to_owned() })
    }

    /// Polls `condition` until it returns a value.
    ///
    /// # Errors
    /// Fails on timeout or if the process exits. The error includes `description` and the log tail.
    pub fn wait_for<T>(
        &mut self,
        description: &str,
        timeout: Duration,
        mut condition: impl FnMut(&Self) -> Option<T>,
    ) -> Result<T> {
        let start = Instant::now();
        loop {
            let status = self.try_wait()?;
            if let Some(value) = condition(self) {
                return Ok(value);
            }
            if let Some(status) = status {
                bail!("process exited with {status} while waiting for {description}\n{}", self.log_tail());
            }

            let in_time = start.elapsed() < timeout;
            ensure!(in_time, "timed out after {timeout:?} waiting for {description}\n{}", self.log_tail());
            sleep(POLL_INTERVAL);
        }
    }

    /// Waits for the process to exit.
    pub fn wait(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let start = Instant::now();
        loop {
            if let Some(status) = self.try_wait()? {
                return Ok(status);
            }
            let in_time = start.elapsed() < timeout;
            ensure!(in_time, "process did not exit within {timeout:?}\n{}", self.log_tail());
            sleep(POLL_INTERVAL);
        }
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(mut self) -> Result<()> {
        self.child.0.kill().context("failed to kill the process")?;
        self.wait(TIMEOUT).map(drop)
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) -> Result<()> {
        self.signal(Signal::TERM)
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        send_signal(&self.child.0, signal)
    }

    /// Sends SIGTERM and waits for the process to exit. Fails if the exit status is not 0.
    pub fn stop(self) -> Result<()> {
        self.stop_within(TIMEOUT)
    }

    /// Like [`Self::stop`], with a custom timeout.
    pub fn stop_within(mut self, timeout: Duration) -> Result<()> {
        self.terminate()?;
        let status = self.wait(timeout)?;
        ensure!(status.success(), "process exited with {status} after SIGTERM\n{}", self.log_tail());
        Ok(())
    }

    /// Returns the PID.
    pub fn id(&self) -> u32 {
        self.child.0.id()
    }

    /// Returns the exit status, or `None` if the process is still running.
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        self.child.0.try_wait().context("failed to poll the process")
    }

    /// Returns the log, including the output of earlier processes that used the same file.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the last 30 lines of the log.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(30)..].join("\n")
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // These fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn open_log(path: &Path) -> Result<File> {
    let file = OpenOptions::new().create(true).append(true).open(path);
    file.with_context(|| format!("failed to open {}", path.display()))
}

/// Sends `signal` to `child`, which must not have been waited for.
pub fn send_signal(child: &Child, signal: Signal) -> Result<()> {
    rustix::process::kill_process(Pid::from_child(child), signal)
        .with_context(|| format!("failed to send {signal:?} to process {}", child.id()))
}
