//! The collector as a process.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use skald_harness::process::{Process, TIMEOUT};

/// A collector that can be started again and again.
pub(super) struct Agent {
    binary: PathBuf,
    folder: PathBuf,
    /// The library that shows it another time, if there is one.
    faketime: Option<PathBuf>,
}

/// A folder in the way of a file of positions; removed when dropped.
pub(super) struct BlockedPositions(PathBuf);

impl Agent {
    /// Prepares a collector that sends the lines of its folder to `store`.
    pub(super) fn new(binary: &Path, folder: &Path, store: &str) -> Result<Self> {
        let agent = Self { binary: binary.to_owned(), folder: folder.to_owned(), faketime: faketime() };
        fs::create_dir_all(agent.logs()).with_context(|| format!("failed to create {}", folder.display()))?;
        let (logs, folder) = (agent.logs().display().to_string(), folder.display());
        let job = |name: &str, stages: &str| {
            format!(
                "  - job_name: {name}\n    pipeline_stages:\n{stages}      - regex: {{source: filename, expression: \
                 '(?P<file>[^/]+)\\.log$'}}\n      - labels: {{file: }}\n      - labeldrop: [filename, stream]\n    \
                 static_configs:\n      - labels: {{job: chaos, __path__: '{logs}/{name}*.log'}}\n"
            )
        };
        let config = format!(
            "server: {{disable: true}}\npositions: {{filename: {folder}/positions.yaml, sync_period: 1s}}\n\
             clients:\n  - url: {store}/loki/api/v1/push\n    timeout: 2s\n    batchwait: 200ms\n    \
             backoff_config: {{min_period: 50ms, max_period: 500ms}}\nscrape_configs:\n{}{}",
            job("pod", "      - cri: {}\n"),
            job("plain", "")
        );
        fs::write(agent.folder.join("config.yaml"), config).context("failed to write the configuration")?;
        agent.set_clock(0)?;
        Ok(agent)
    }

    /// Returns the folder whose files are read.
    pub(super) fn logs(&self) -> PathBuf {
        self.folder.join("logs")
    }

    pub(super) fn start(&self) -> Result<Process> {
        let config = self.folder.join("config.yaml");
        let mut command = Command::new(&self.binary);
        if let Some(library) = &self.faketime {
            // Times of files and pauses are as they are: only the clock on the wall jumps.
            command.env("LD_PRELOAD", library).env("FAKETIME_TIMESTAMP_FILE", self.clock());
            for switch in ["FAKETIME_NO_CACHE", "FAKETIME_DONT_FAKE_MONOTONIC", "NO_FAKE_STAT"] {
                command.env(switch, "1");
            }
        }
        command.arg(format!("-config.file={}", config.display()));
        Process::spawn(&mut command, &self.folder.join("agent.log"))
    }

    /// Waits until a first start has noted where it begins. What is rotated away before that is not read.
    pub(super) fn wait_for_positions(&self, running: &mut Process) -> Result<()> {
        running.wait_for("the positions file", TIMEOUT, |_| {
            self.folder.join("positions.yaml").exists().then_some(())
        })
    }

    /// Returns true if the collector's clock can be set.
    pub(super) fn has_clock(&self) -> bool {
        self.faketime.is_some()
    }

    fn clock(&self) -> PathBuf {
        self.folder.join("clock")
    }

    /// Sets the collector's clock to so many seconds after the real time.
    pub(super) fn set_clock(&self, seconds: i64) -> Result<()> {
        let new = self.folder.join("clock-new");
        fs::write(&new, format!("{seconds:+}\n")).context("failed to write the time")?;
        fs::rename(new, self.clock()).context("failed to set the clock")
    }

    /// Makes it impossible to write positions, as a full disk does: those for Promtail, or the collector's own.
    pub(super) fn block_positions(&self, own: bool) -> Result<BlockedPositions> {
        let path = self.folder.join(if own { "positions.yaml.files-new" } else { "positions.yaml-new" });
        let _ = fs::remove_file(&path);
        fs::create_dir_all(&path).context("failed to block the positions file")?;
        Ok(BlockedPositions(path))
    }
}

/// Returns the thread-safe library of faketime, where Debian has it. The other one sometimes returns the real time to a thread.
fn faketime() -> Option<PathBuf> {
    let folders = fs::read_dir("/usr/lib").ok()?.flatten();
    folders.map(|folder| folder.path().join("faketime/libfaketimeMT.so.1")).find(|library| library.exists())
}

impl Drop for BlockedPositions {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
