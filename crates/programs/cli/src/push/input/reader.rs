//! The reader thread: opens, copies and decompresses each input, and sends its bytes over a bounded channel.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use skald_model::Timestamp;
use skald_model::time::{DAY, SECOND};
use skald_runtime::CancellationToken;
use tokio::sync::mpsc;

use crate::files::decode::{Decoded, Medium, decode, decode_zip, open_zip};
use crate::files::walk::{Problem, STDIN};

const CHUNK_BYTES: usize = 64 << 10;
/// The polling interval for a standard stream that another process made non-blocking.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A message from the reader thread.
#[derive(Debug)]
pub(super) enum Event {
    /// Ends the previous source and starts another.
    Start(Source),
    Data(Vec<u8>),
    Problem(Problem),
}

/// One file, or standard input.
#[derive(Debug, Default)]
pub(super) struct Source {
    /// The name that messages show.
    pub(super) name: String,
    /// The absolute path of a regular file that was opened by name.
    pub(super) path: Option<PathBuf>,
    /// The modification time of a regular file.
    pub(super) modified_at: Option<Timestamp>,
    /// Whether a program may be writing the text as it runs.
    pub(super) may_be_live: bool,
}

impl Source {
    fn new(path: &Path, metadata: &Metadata) -> Self {
        let name = display_name(path);
        if !metadata.is_file() {
            return Self { name, path: None, modified_at: None, may_be_live: true };
        }

        let path = if is_stdin(path) { None } else { std::path::absolute(path).ok() };
        // Reproducible builds and some archives reset the modification time to 1970.
        let modified_at = metadata.mtime().checked_mul(SECOND).filter(|time| *time > DAY);
        Self { name, path, modified_at, may_be_live: false }
    }
}

/// How much of an input was lost, and why.
enum ReadError {
    Skipped(io::Error),
    Truncated(io::Error),
}

/// The state of the reader thread.
pub(super) struct Reader {
    pub(super) events: mpsc::Sender<Event>,
    /// Counts bytes before decompression.
    pub(super) bytes_read: Arc<AtomicU64>,
    /// Whether to copy standard input to standard output.
    pub(super) tee: bool,
}

impl Reader {
    /// Reads `files` on a new thread, and then cancels `ended`. Stops early if the receiver is closed.
    #[expect(
        clippy::disallowed_methods,
        reason = "a read from stdin cannot be cancelled and must not block process exit"
    )]
    pub(super) fn spawn(self, files: Vec<PathBuf>, ended: CancellationToken) -> io::Result<()> {
        std::thread::Builder::new().name("input".into()).spawn(move || {
            for path in &files {
                if self.events.is_closed() {
                    break;
                }
                if let Err(error) = self.read_file(path) {
                    self.report_loss(path, ReadError::Skipped(error));
                }
            }
            ended.cancel();
        })?;
        Ok(())
    }

    /// Sends the text of one input. Fails only if it cannot be opened. A later error is reported here, because
    /// draining the rest of a pipe could delay the message for a long time.
    fn read_file(&self, path: &Path) -> io::Result<()> {
        let file = if is_stdin(path) { duplicate(io::stdin())? } else { File::open(path)? };
        let metadata = file.metadata()?;
        let copy = if is_stdin(path) && self.tee { duplicate(io::stdout()).ok() } else { None };
        let archive = if copy.is_none() { open_zip(&file)? } else { None };
        let mut input = Tee { input: file, copy, copy_error: None, bytes_read: &self.bytes_read };

        let source = Source::new(path, &metadata);
        let medium = if source.may_be_live { Medium::Pipe } else { Medium::File };
        let decoded = match archive {
            Some(archive) => {
                self.bytes_read.fetch_add(metadata.len(), Ordering::Relaxed);
                decode_zip(archive)
            }
            None => decode(Box::new(&mut input), medium),
        };

        let sent = decoded.map_err(ReadError::Skipped).and_then(|decoded| self.send_text(decoded, source));
        if let Err(error) = sent {
            self.report_loss(path, error);
            if !metadata.is_file() || input.copy.is_some() {
                // Drain the input, so that its writer gets no broken pipe and the `--tee` copy is complete.
                let _ = io::copy(&mut input, &mut io::sink());
            }
        }

        // A reader such as `head` may leave early, but a file must not end early in silence.
        if let Some(error) = input.copy_error.filter(|error| error.kind() != ErrorKind::BrokenPipe) {
            let message = format!("failed to copy standard input to standard output: {error}");
            let _ = self.events.blocking_send(Event::Problem(Problem { message, is_loss: true }));
        }
        Ok(())
    }

    fn send_text(&self, mut decoded: Decoded<'_>, mut source: Source) -> Result<(), ReadError> {
        source.may_be_live &= !decoded.is_compressed;

        let mut event = Event::Start(source);
        let mut buffer = vec![0; CHUNK_BYTES];
        while self.events.blocking_send(event).is_ok() {
            event = match decoded.text.read(&mut buffer) {
                Ok(0) => break,
                Ok(length) => Event::Data(buffer[..length].to_vec()),
                Err(error) => return Err(ReadError::Truncated(error)),
            };
        }
        Ok(())
    }

    fn report_loss(&self, path: &Path, error: ReadError) {
        let name = display_name(path);
        let message = match error {
            ReadError::Skipped(cause) => format!("skipping {name}: {cause}"),
            ReadError::Truncated(cause) => format!("failed to read {name} to its end: {cause}"),
        };

        // If the receiver is closed, the push is over.
        let _ = self.events.blocking_send(Event::Problem(Problem { message, is_loss: true }));
    }
}

fn is_stdin(path: &Path) -> bool {
    path == Path::new(STDIN)
}

fn display_name(path: &Path) -> String {
    if is_stdin(path) { "standard input".to_owned() } else { path.display().to_string() }
}

/// Returns an unbuffered handle of a standard stream.
fn duplicate(stream: impl AsFd) -> io::Result<File> {
    stream.as_fd().try_clone_to_owned().map(File::from)
}

/// Counts the bytes that are read, and copies them without buffering until a write fails.
struct Tee<'a, R, W> {
    input: R,
    copy: Option<W>,
    copy_error: Option<io::Error>,
    bytes_read: &'a AtomicU64,
}

impl<R: Read, W: Write> Read for Tee<'_, R, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = retry(|| self.input.read(buffer))?;
        self.bytes_read.fetch_add(length as u64, Ordering::Relaxed);

        let mut rest = &buffer[..length];
        while !rest.is_empty()
            && let Some(copy) = &mut self.copy
        {
            match retry(|| copy.write(rest)) {
                Ok(written @ 1..) => rest = &rest[written..],
                failed => {
                    self.copy = None;
                    self.copy_error = Some(failed.err().unwrap_or_else(|| ErrorKind::WriteZero.into()));
                }
            }
        }
        Ok(length)
    }
}

fn retry(mut operation: impl FnMut() -> io::Result<usize>) -> io::Result<usize> {
    loop {
        match operation() {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tee_keeps_reading_after_output_fails() {
        let mut output = [0; 4];
        let mut text = Vec::new();
        let bytes_read = AtomicU64::new(0);
        let mut tee = Tee {
            input: &b"\r1%\xff\r2%"[..],
            copy: Some(&mut output[..]),
            copy_error: None,
            bytes_read: &bytes_read,
        };
        tee.read_to_end(&mut text).unwrap();
        assert!(tee.copy_error.is_some());
        assert_eq!((&text[..], &output), (&b"\r1%\xff\r2%"[..], b"\r1%\xff"));
    }
}
