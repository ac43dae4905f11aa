//! Writes and rotates log files in the ways that container runtimes and traditional daemons do.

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
}

/// A file with numbered lines.
pub(super) struct LogFile {
    /// The file name without its extension.
    pub(super) name: String,
    /// Number of lines written, which is also the number of the last line.
    pub(super) lines: u64,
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
    /// Creates files that cover all rotation strategies.
    pub(super) fn create_all(directory: &Path) -> Result<Vec<Self>> {
        let kinds = [
            ("pod-1", Rotation::Kubelet),
            ("pod-2", Rotation::Kubelet),
            ("pod-3", Rotation::CopyTruncate),
            ("plain-1", Rotation::Numbered),
            ("plain-2", Rotation::CopyTruncate),
            ("plain-3", Rotation::DelayedReopen),
        ];
        let file = |(name, rotation): (&str, Rotation)| {
            let path = directory.join(format!("{name}.log"));
            let file = open(&path)?;
            let name = name.into();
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
        };
        kinds.into_iter().map(file).collect()
    }

    /// Writes the next line. Some are split into partial CRI records, or written in two delayed steps.
    fn write(&mut self, random: &mut Random) -> Result<()> {
        match &mut self.lines_until_reopen {
            Some(0) => (self.file, self.lines_until_reopen) = (open(&self.path)?, None),
            Some(lines) => *lines -= 1,
            None => {}
        }
        self.lines += 1;
        let text = format!("{} {:x} written by a test", self.lines, random.next());
        let (first, second) = text.split_at(text.len() / 2);
        let line = match (self.name.starts_with("pod"), random.percent(5)) {
            (false, _) => format!("{text}\n"),
            (true, false) => format!("{} stdout F {text}\n", rfc3339(clock::now())),
            (true, true) => {
                let (start, end) = (rfc3339(clock::now()), rfc3339(clock::now()));
                format!("{start} stdout P {first}\n{end} stdout F {second}\n")
            }
        };
        let split_at = if random.percent(2) { line.len() / 3 } else { 0 };
        self.file.write_all(&line.as_bytes()[..split_at]).context("failed to write a line")?;
        if split_at > 0 {
            sleep(random.millis(0..300));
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

    /// Writes lines until [`Writer::stop`] is called.
    pub(super) fn run(&self, files: &mut [LogFile]) -> Result<()> {
        let mut random = Random::new(self.seed, 2);
        let (start, mut written, mut rotations) = (Instant::now(), 0, 0);
        while !self.stop.load(Ordering::Relaxed) {
            let requested = self.requested_rotations.load(Ordering::Relaxed);
            if requested != rotations {
                rotations = requested;
                files.iter_mut().try_for_each(LogFile::rotate)?;
            }
            let due = (start.elapsed().as_secs_f64() * self.rate as f64) as u64;
            while written < due {
                let file = random.index(files.len());
                files[file].write(&mut random)?;
                // On average a file is rotated every ten seconds.
                if random.within(0..self.rate * 10) < files.len() as u64 {
                    files[file].rotate()?;
                }
                written += 1;
            }
            sleep(Duration::from_millis(5));
        }
        Ok(())
    }
}

fn open(path: &Path) -> Result<File> {
    let file = OpenOptions::new().append(true).create(true).open(path);
    file.with_context(|| format!("failed to open {}", path.display()))
}

/// Compresses a file like the kubelet: the `.gz` file appears atomically, by a rename.
fn compress(path: &Path) -> Result<PathBuf> {
    let failed = || format!("failed to compress {}", path.display());
    let mut encoder = GzEncoder::new(vec![], Compression::fast());
    encoder.write_all(&fs::read(path).with_context(failed)?).with_context(failed)?;
    let (temporary, compressed) = (format!("{}.tmp", path.display()), format!("{}.gz", path.display()));
    fs::write(&temporary, encoder.finish().with_context(failed)?).with_context(failed)?;
    fs::rename(&temporary, &compressed).with_context(failed)?;
    fs::remove_file(path).with_context(failed)?;
    Ok(compressed.into())
}

/// Formats a Unix timestamp in nanoseconds as RFC 3339, as container runtimes do.
fn rfc3339(nanos: i64) -> String {
    chrono::DateTime::from_timestamp_nanos(nanos).to_rfc3339_opts(chrono::SecondsFormat::Nanos, true)
}
