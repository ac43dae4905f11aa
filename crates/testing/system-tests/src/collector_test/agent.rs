//! Runs the collector (the agent) as a child process, and injects faults into its clock and positions files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use skald_harness::process::{Process, TIMEOUT};

use super::writer::EXCLUDED_RANK;

/// A collector installation that can be started repeatedly.
pub(super) struct Agent {
    binary: PathBuf,
    directory: PathBuf,
    /// The path of libfaketime, if it is installed.
    faketime: Option<PathBuf>,
}

/// A directory that blocks the creation of a temporary positions file. It is removed on drop.
pub(super) struct BlockedPositions(PathBuf);

impl Agent {
    /// Configures a collector that tails the files in `directory/logs` and pushes to `server_url`.
    pub(super) fn new(binary: &Path, directory: &Path, server_url: &str) -> Result<Self> {
        let agent =
            Self { binary: binary.to_owned(), directory: directory.to_owned(), faketime: find_faketime() };
        fs::create_dir_all(agent.log_directory())
            .with_context(|| format!("failed to create {}", directory.display()))?;
        let logs = agent.log_directory().display().to_string();
        let directory = directory.display();
        let job = |name: &str, stages: &str| {
            format!(
                "  - job_name: {name}\n    pipeline_stages: [{stages}]\n    static_configs:\n      - labels:\n          \
                 job: chaos\n          __path__: '{logs}/{name}*/*.{{log,rank*}}'\n          \
                 __path_exclude__: '{logs}/*/*.{EXCLUDED_RANK}'\n"
            )
        };
        let config = format!(
            "server: {{disable: true}}\npositions: {{filename: {directory}/positions.yaml}}\n\
             clients:\n  - url: {server_url}/loki/api/v1/push\nscrape_configs:\n{}{}",
            job("pod", "{cri: {}}"),
            job("plain", "")
        );
        fs::write(agent.directory.join("config.yaml"), config)
            .context("failed to write the configuration")?;
        agent.set_clock(0)?;
        Ok(agent)
    }

    /// Returns the directory that the collector tails.
    pub(super) fn log_directory(&self) -> PathBuf {
        self.directory.join("logs")
    }

    pub(super) fn start(&self) -> Result<Process> {
        let config = self.directory.join("config.yaml");
        let mut command = Command::new(&self.binary);
        if let Some(library) = &self.faketime {
            // Fake only the wall clock, not the monotonic clock or file timestamps.
            command.env("LD_PRELOAD", library).env("FAKETIME_TIMESTAMP_FILE", self.clock_file());
            for variable in ["FAKETIME_NO_CACHE", "FAKETIME_DONT_FAKE_MONOTONIC", "NO_FAKE_STAT"] {
                command.env(variable, "1");
            }
        }
        command.arg(format!("-config.file={}", config.display()));
        Process::spawn(&mut command, &self.directory.join("agent.log"))
    }

    /// Waits until the initial positions are saved. Files that are rotated before then are never read.
    pub(super) fn wait_for_positions(&self, running: &mut Process) -> Result<()> {
        running.wait_for("the positions file", TIMEOUT, |_| {
            self.directory.join("positions.yaml").exists().then_some(())
        })
    }

    /// Returns `true` if the collector's clock can be set.
    pub(super) fn has_fake_clock(&self) -> bool {
        self.faketime.is_some()
    }

    fn clock_file(&self) -> PathBuf {
        self.directory.join("clock")
    }

    /// Offsets the collector's clock from the real time by `seconds`.
    pub(super) fn set_clock(&self, seconds: i64) -> Result<()> {
        let temporary = self.directory.join("clock-new");
        fs::write(&temporary, format!("{seconds:+}\n")).context("failed to write the time")?;
        fs::rename(temporary, self.clock_file()).context("failed to set the clock")
    }

    /// Makes writes of a positions file fail, as on a full disk, by creating a directory at the path of its
    /// temporary file.
    ///
    /// The collector saves its read offsets in two files, one in its own format and one in Promtail's. This
    /// blocks the former if `native` is `true`, and the latter otherwise.
    pub(super) fn block_positions(&self, native: bool) -> Result<BlockedPositions> {
        let path =
            self.directory.join(if native { "positions.yaml.files-new" } else { "positions.yaml-new" });
        let _ = fs::remove_file(&path);
        fs::create_dir_all(&path).context("failed to block the positions file")?;
        Ok(BlockedPositions(path))
    }
}

/// Finds Debian's thread-safe libfaketime. The single-threaded variant sometimes returns the real time.
fn find_faketime() -> Option<PathBuf> {
    let directories = fs::read_dir("/usr/lib").ok()?.flatten();
    directories
        .map(|directory| directory.path().join("faketime/libfaketimeMT.so.1"))
        .find(|library| library.exists())
}

impl Drop for BlockedPositions {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
