//! Writes and rotates log files in the ways that container runtimes and traditional daemons do.
//!
//! It avoids the cases that `docs/internals/collector.md` lists as undecidable: every write starts with a
//! unique line, and nothing is written between a copy and its truncation.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use flate2::Compression;
use flate2::write::GzEncoder;
use skald_harness::clock;
use skald_harness::random::Random;
use skald_harness::workspace;

use super::model::{FILLER, Lines};

/// The extension of the file that the collector is configured to exclude.
pub(super) const EXCLUDED_RANK: &str = "rank3";

/// Length of a long line. It exceeds the server's `max_line_size`.
const LONG_LINE_BYTES: usize = 300_000;

/// Container runtimes split longer lines into partial records.
const CRI_RECORD_BYTES: usize = 16 * 1024;

/// Number of rotated files to retain. The collector is never down for this many rotations.
const MAX_ROTATED: usize = 30;

/// A log rotation strategy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rotation {
    /// Like the kubelet: rename with a timestamp suffix, and compress the previously rotated file.
    Kubelet,
    /// Rename with an increasing numeric suffix.
    Numbered,
    /// Like `Numbered`, but keep writing to the renamed file for a while before recreating the path.
    DelayedReopen,
    /// Copy and then truncate, like logrotate's `copytruncate`.
    CopyTruncate,
    /// Like loguru: rename to a dated name that the collector's pattern also matches.
    Loguru,
    /// Rename the directory and recreate it. The pattern matches the new name too, because the collector could
    /// not otherwise know of a directory that came and went while it was down.
    MovedDirectory,
    Never,
}

/// A file with numbered lines.
pub(super) struct LogFile {
    /// The path below the log directory.
    name: &'static str,
    /// The number of the last line.
    lines: u64,
    path: PathBuf,
    rotation: Rotation,
    file: File,
    /// The rotated files, oldest first.
    rotated: Vec<PathBuf>,
    rotations: u64,
    /// Number of lines still to be written to the renamed file before the path is reopened.
    lines_until_reopen: Option<u64>,
}

/// Writes lines until it is stopped.
pub(super) struct Writer {
    rate: u64,
    seed: u64,
    stop: AtomicBool,
    /// Number of calls to [`Writer::rotate_all`].
    requested_rotations: AtomicU64,
}

impl LogFile {
    /// Creates files that cover all rotation strategies, and adds their banners to `written`.
    pub(super) fn create_all(directory: &Path, written: &mut Lines) -> Result<Vec<Self>> {
        let kinds = [
            ("pod-1/app.log", Rotation::Kubelet),
            ("pod-2/app.log", Rotation::Kubelet),
            ("pod-3/app.log", Rotation::CopyTruncate),
            ("plain-1/app.log", Rotation::Numbered),
            ("plain-1/app.log.rank1", Rotation::Never),
            ("plain-1/app.log.rank2", Rotation::Never),
            ("plain-1/app.log.rank3", Rotation::Never),
            ("plain-2/app.log", Rotation::CopyTruncate),
            ("plain-3/app.log", Rotation::DelayedReopen),
            ("plain-4/app.log", Rotation::Loguru),
            ("plain-5/app.log", Rotation::MovedDirectory),
        ];
        kinds.into_iter().map(|(name, rotation)| Self::create(directory, name, rotation, written)).collect()
    }

    fn create(directory: &Path, name: &'static str, rotation: Rotation, written: &mut Lines) -> Result<Self> {
        let path = directory.join(name);
        let mut file = open(&path)?;

        if rotation == Rotation::Never {
            // The banner is longer than the head of a fingerprint.
            let banner = "the same banner on every rank\n".repeat(50);
            file.write_all(banner.as_bytes()).context("failed to write the banner")?;
            if !name.ends_with(EXCLUDED_RANK) {
                written.add(&banner);
            }
        }

        Ok(Self {
            name,
            lines: 0,
            path,
            rotation,
            file,
            rotated: vec![],
            rotations: 0,
            lines_until_reopen: None,
        })
    }

    /// Writes the next line and adds it to `written`. Some lines are repeated, followed by a long line, split
    /// into partial CRI records, or written in two delayed steps.
    fn write(&mut self, random: &mut Random, written: &mut Lines) -> Result<()> {
        match &mut self.lines_until_reopen {
            Some(0) => {
                self.file = open(&self.path)?;
                self.lines_until_reopen = None;
            }
            Some(lines) => *lines -= 1,
            None => {}
        }

        self.lines += 1;
        let mut text = format!("{:x} {} {}\n", random.next(), self.name, self.lines);
        let mut record_bytes = CRI_RECORD_BYTES;
        match random.within(0..3000) {
            0 => text = format!("{text}{}\n", FILLER.repeat(LONG_LINE_BYTES)),
            1..100 => text = text.repeat(3),
            100..250 => record_bytes = text.len() / 2,
            _ => {}
        }
        if !self.name.ends_with(EXCLUDED_RANK) {
            written.add(&text);
        }

        let line = if self.name.starts_with("pod") { cri_records(&text, record_bytes) } else { text };
        let split_at = if random.percent(1) { line.len() / 3 } else { 0 };
        self.file.write_all(&line.as_bytes()[..split_at]).context("failed to write a line")?;
        if split_at > 0 {
            sleep(random.millis(0..200));
        }
        self.file.write_all(&line.as_bytes()[split_at..]).context("failed to write a line")
    }

    fn rotate(&mut self) -> Result<()> {
        if self.lines_until_reopen.is_some() {
            return Ok(());
        }

        self.rotations += 1;
        let old = match self.rotation {
            Rotation::Kubelet => {
                format!("{}.{}", self.path.display(), rfc3339(clock::now()).replace(':', ""))
            }
            Rotation::Numbered | Rotation::DelayedReopen | Rotation::CopyTruncate => {
                format!("{}-{:010}", self.path.display(), self.rotations)
            }
            Rotation::Loguru => {
                let date = chrono::DateTime::from_timestamp_nanos(clock::now()).format("%F_%H-%M-%S_%6f");
                format!("{}.{date}.log", self.path.with_extension("").display())
            }
            Rotation::MovedDirectory => return self.move_directory(),
            Rotation::Never => return Ok(()),
        };
        let old = PathBuf::from(old);

        let failed = || format!("failed to rotate {}", self.path.display());
        if self.rotation == Rotation::CopyTruncate {
            fs::copy(&self.path, &old).with_context(failed)?;
            self.file.set_len(0).with_context(failed)?;
        } else {
            fs::rename(&self.path, &old).with_context(failed)?;
            match self.rotation {
                // The delay varies between 0 and 199 lines.
                Rotation::DelayedReopen => self.lines_until_reopen = Some(self.rotations * 37 % 200),
                _ => self.file = open(&self.path)?,
            }
        }

        if self.rotation == Rotation::Kubelet
            && let Some(previous) = self.rotated.last_mut()
        {
            *previous = compress(previous)?;
        }
        self.rotated.push(old);
        if self.rotated.len() > MAX_ROTATED {
            fs::remove_file(self.rotated.remove(0)).context("failed to remove an old file")?;
        }
        Ok(())
    }

    fn move_directory(&mut self) -> Result<()> {
        let directory = self.path.parent().context("log file has no directory")?;
        let moved = directory.with_extension(self.rotations.to_string());
        fs::rename(directory, moved).with_context(|| format!("failed to move {}", directory.display()))?;
        self.file = open(&self.path)?;
        Ok(())
    }
}

impl Writer {
    pub(super) fn new(rate: u64, seed: u64) -> Self {
        Self { rate, seed, stop: AtomicBool::new(false), requested_rotations: AtomicU64::new(0) }
    }

    /// Requests a rotation of all files.
    pub(super) fn rotate_all(&self) {
        self.requested_rotations.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Writes lines until [`Writer::stop`] is called. Adds those that must be stored to `written`.
    pub(super) fn run(&self, files: &mut [LogFile], written: &mut Lines) -> Result<()> {
        let mut random = Random::new(self.seed, 2);
        let start = Instant::now();
        let mut writes = 0;
        let mut rotations = 0;

        while !self.stop.load(Ordering::Relaxed) {
            let requested = self.requested_rotations.load(Ordering::Relaxed);
            if requested != rotations {
                rotations = requested;
                files.iter_mut().try_for_each(LogFile::rotate)?;
            }

            let due = (start.elapsed().as_secs_f64() * self.rate as f64) as u64;
            if writes >= due {
                sleep(Duration::from_millis(5));
                continue;
            }

            let file = random.index(files.len());
            files[file].write(&mut random, written)?;
            // On average a file is rotated every ten seconds.
            if random.within(0..self.rate * 10) < files.len() as u64 {
                files[file].rotate()?;
            }
            writes += 1;
        }
        Ok(())
    }
}

/// Encodes the lines of `text`, which must be ASCII, as CRI records that share one timestamp.
fn cri_records(text: &str, record_bytes: usize) -> String {
    let time = rfc3339(clock::now());
    let mut records = String::new();
    for mut line in text.lines() {
        while line.len() > record_bytes {
            records += &format!("{time} stdout P {}\n", &line[..record_bytes]);
            line = &line[record_bytes..];
        }
        records += &format!("{time} stdout F {line}\n");
    }
    records
}

fn open(path: &Path) -> Result<File> {
    workspace::create_dir(path.parent().context("log file has no directory")?)?;
    let file = OpenOptions::new().append(true).create(true).open(path);
    file.with_context(|| format!("failed to open {}", path.display()))
}

/// Compresses a file like the kubelet: the `.gz` file appears atomically, by a rename.
fn compress(path: &Path) -> Result<PathBuf> {
    let failed = || format!("failed to compress {}", path.display());
    let mut encoder = GzEncoder::new(vec![], Compression::fast());
    encoder.write_all(&fs::read(path).with_context(failed)?).with_context(failed)?;

    let temporary = format!("{}.tmp", path.display());
    let compressed = format!("{}.gz", path.display());
    fs::write(&temporary, encoder.finish().with_context(failed)?).with_context(failed)?;
    fs::rename(&temporary, &compressed).with_context(failed)?;
    fs::remove_file(path).with_context(failed)?;
    Ok(compressed.into())
}

/// Formats a Unix timestamp in nanoseconds as RFC 3339, as container runtimes do.
fn rfc3339(nanos: i64) -> String {
    chrono::DateTime::from_timestamp_nanos(nanos).to_rfc3339_opts(chrono::SecondsFormat::Nanos, true)
}
