//! Writes log files as container runtimes and old daemons do.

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

/// Rotated files that are kept. The collector is never away for so many rotations.
const ROTATED_MAX: usize = 30;

/// The way in which a file is rotated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rotation {
    /// As a kubelet does: renamed with the time, the one before is compressed.
    Kubelet,
    /// Renamed with a number that grows from rotation to rotation.
    Numbers,
    /// Renamed with a number. The writer goes on in the old file for a while, and there is none at the path.
    Late,
    /// Copied, and then emptied.
    CopyTruncate,
}

/// A file with numbered lines.
pub(super) struct LogFile {
    /// The name without its end.
    pub(super) name: String,
    /// The number of lines that were written, which is also the number of the last one.
    pub(super) lines: u64,
    path: PathBuf,
    rotation: Rotation,
    file: File,
    /// The rotated files, oldest first.
    rotated: Vec<PathBuf>,
    rotations: u64,
    /// The number of lines that go into the renamed file, before there is a new one.
    late_lines: Option<u64>,
}

/// Writes lines until it is stopped.
pub(super) struct Writer {
    rate: u64,
    seed: u64,
    stop: AtomicBool,
    /// The number of rotations of all files that were asked for.
    rotations: AtomicU64,
}

impl LogFile {
    /// Creates files of each kind.
    pub(super) fn all(folder: &Path) -> Result<Vec<Self>> {
        let kinds = [
            ("pod-1", Rotation::Kubelet),
            ("pod-2", Rotation::Kubelet),
            ("pod-3", Rotation::CopyTruncate),
            ("plain-1", Rotation::Numbers),
            ("plain-2", Rotation::CopyTruncate),
            ("plain-3", Rotation::Late),
        ];
        let file = |(name, rotation): (&str, Rotation)| {
            let path = folder.join(format!("{name}.log"));
            let file = open(&path)?;
            let name = name.into();
            Ok(Self { name, lines: 0, path, rotation, file, rotated: vec![], rotations: 0, late_lines: None })
        };
        kinds.into_iter().map(file).collect()
    }

    /// Writes the next line: perhaps in pieces, and perhaps its end comes later than its beginning.
    fn write(&mut self, random: &mut Random) -> Result<()> {
        match &mut self.late_lines {
            Some(0) => (self.file, self.late_lines) = (open(&self.path)?, None),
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
                let (begin, end) = (rfc3339(clock::now()), rfc3339(clock::now()));
                format!("{begin} stdout P {first}\n{end} stdout F {second}\n")
            }
        };
        let torn = if random.percent(2) { line.len() / 3 } else { 0 };
        self.file.write_all(&line.as_bytes()[..torn]).context("failed to write a line")?;
        if torn > 0 {
            sleep(random.millis(0..300));
        }
        self.file.write_all(&line.as_bytes()[torn..]).context("failed to write a line")
    }

    fn rotate(&mut self) -> Result<()> {
        if self.late_lines.is_some() {
            return Ok(());
        }
        self.rotations += 1;
        let old = match self.rotation {
            Rotation::Kubelet => {
                format!("{}.{}", self.path.display(), rfc3339(clock::now()).replace(':', ""))
            }
            Rotation::Numbers | Rotation::Late | Rotation::CopyTruncate => {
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
                Rotation::Late => self.late_lines = Some(self.rotations * 37 % 200),
                _ => self.file = open(&self.path)?,
            }
        }
        if self.rotation == Rotation::Kubelet
            && let Some(before) = self.rotated.last_mut()
        {
            *before = compress(before)?;
        }
        self.rotated.push(old);
        if self.rotated.len() > ROTATED_MAX {
            fs::remove_file(self.rotated.remove(0)).context("failed to remove an old file")?;
        }
        Ok(())
    }
}

impl Writer {
    pub(super) fn new(rate: u64, seed: u64) -> Self {
        Self { rate, seed, stop: AtomicBool::new(false), rotations: AtomicU64::new(0) }
    }

    /// Asks for a rotation of all files.
    pub(super) fn rotate_all(&self) {
        self.rotations.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Writes lines until [`Writer::stop`] is called.
    pub(super) fn run(&self, files: &mut [LogFile]) -> Result<()> {
        let mut random = Random::new(self.seed, 2);
        let (begin, mut written, mut rotations) = (Instant::now(), 0, 0);
        while !self.stop.load(Ordering::Relaxed) {
            let asked = self.rotations.load(Ordering::Relaxed);
            if asked != rotations {
                rotations = asked;
                files.iter_mut().try_for_each(LogFile::rotate)?;
            }
            let wanted = (begin.elapsed().as_secs_f64() * self.rate as f64) as u64;
            while written < wanted {
                let file = random.within(0..files.len() as u64) as usize;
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

/// Compresses a file as a kubelet does: the whole one has its name from the first moment.
fn compress(path: &Path) -> Result<PathBuf> {
    let failed = || format!("failed to compress {}", path.display());
    let mut zip = GzEncoder::new(vec![], Compression::fast());
    zip.write_all(&fs::read(path).with_context(failed)?).with_context(failed)?;
    let (new, packed) = (format!("{}.tmp", path.display()), format!("{}.gz", path.display()));
    fs::write(&new, zip.finish().with_context(failed)?).with_context(failed)?;
    fs::rename(&new, &packed).with_context(failed)?;
    fs::remove_file(path).with_context(failed)?;
    Ok(packed.into())
}

/// Returns a time in nanoseconds as container runtimes write it.
fn rfc3339(nanos: i64) -> String {
    let (seconds, nanos) = (nanos / 1_000_000_000, nanos % 1_000_000_000);
    let (mut days, of_day) = (seconds / 86_400, seconds % 86_400);
    let mut year = 1970;
    let is_leap = |year: i64| year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
    while days >= 365 + i64::from(is_leap(year)) {
        days -= 365 + i64::from(is_leap(year));
        year += 1;
    }
    let february = 28 + i64::from(is_leap(year));
    let mut month = 1;
    for length in [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31] {
        if days < length {
            break;
        }
        days -= length;
        month += 1;
    }
    let (hour, minute, second) = (of_day / 3600, of_day / 60 % 60, of_day % 60);
    format!("{year:04}-{month:02}-{:02}T{hour:02}:{minute:02}:{second:02}.{nanos:09}Z", days + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_written_as_container_runtimes_do() {
        assert_eq!(rfc3339(951_782_400_000_000_001), "2000-02-29T00:00:00.000000001Z");
        assert_eq!(rfc3339(1_735_689_599_000_000_000), "2024-12-31T23:59:59.000000000Z");
    }
}
