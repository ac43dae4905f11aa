//! The job's standard output and error: a pseudoterminal in place of a terminal, and otherwise a pipe.
//!
//! The real terminal stays the job's input and controlling terminal, so that keys and job control need no relay.

use std::io::{self, IsTerminal as _};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, Mode, OFlags, fstat};
use rustix::io::{Errno, FdFlags, fcntl_setfd, ioctl_fionbio};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{
    LocalModes, OptionalActions, OutputModes, Termios, tcgetattr, tcgetwinsize, tcsetattr, tcsetwinsize,
};

/// A job has one stream if its standard output and error lead to the same place, which keeps their order, or else two.
pub const MAX_STREAMS: usize = 2;
/// The capacity of a pipe, so that a read ends where a write of the job did.
pub(crate) const BUFFER_BYTES: usize = 64 << 10;
const KEY_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };

/// What the job writes to, and where that would have gone.
pub(crate) struct Stream {
    source: OwnedFd,
    sink: OwnedFd,
    is_sink_pipe: bool,
    /// For a pseudoterminal, the settings that it last had.
    settings: Option<Mutex<Termios>>,
    written_bytes: AtomicUsize,
    /// The first error that the job would have got alone, and did not.
    hidden_error: OnceLock<Errno>,
}

/// Says that one end of a stream has gone. Dropping the stream tells the other.
pub(crate) struct Closed;

/// Gives `command` new streams, and returns their other ends.
pub(crate) fn redirect(command: &mut Command) -> io::Result<Vec<Stream>> {
    let identity = |fd: BorrowedFd<'_>| fstat(fd).map(|stat| (stat.st_dev, stat.st_ino));
    let (output, writer) = Stream::open(io::stdout().as_fd())?;
    command.stdout(writer.try_clone()?);
    if identity(io::stdout().as_fd())? == identity(io::stderr().as_fd())? {
        command.stderr(writer);
        return Ok(vec![output]);
    }

    let (errors, writer) = Stream::open(io::stderr().as_fd())?;
    command.stderr(writer);
    Ok(vec![output, errors])
}

/// Undoes [`redirect`], which closes this process's copies of the job's ends.
pub(crate) fn inherit(command: &mut Command) {
    command.stdout(Stdio::inherit()).stderr(Stdio::inherit());
}

/// Returns `true` if `fd` takes a short write within a second.
pub(crate) fn is_writable(fd: impl AsFd) -> bool {
    poll(&mut [PollFd::new(&fd, PollFlags::OUT)], Some(&Timespec { tv_sec: 1, tv_nsec: 0 })) == Ok(1)
}

/// Returns `true` if the other end of `fd` has gone, as when a terminal hangs up.
pub(crate) fn is_broken(fd: impl AsFd) -> bool {
    poll(&mut [PollFd::new(&fd, PollFlags::empty())], Some(&Timespec::default())) == Ok(1)
}

impl Stream {
    /// Returns a stream to `sink`, and the end for the job.
    fn open(sink: BorrowedFd<'_>) -> io::Result<(Self, OwnedFd)> {
        let (source, writer) = if sink.is_terminal() {
            open_pseudoterminal(sink)?
        } else {
            io::pipe().map(|(reader, writer)| (reader.into(), writer.into()))?
        };
        ioctl_fionbio(&source, true)?;

        let stream = Self {
            settings: tcgetattr(&source).ok().map(Mutex::new),
            source,
            sink: sink.try_clone_to_owned()?,
            is_sink_pipe: FileType::from_raw_mode(fstat(sink)?.st_mode) == FileType::Fifo,
            written_bytes: AtomicUsize::new(0),
            hidden_error: OnceLock::new(),
        };
        stream.resize();
        Ok((stream, writer))
    }

    /// Returns another descriptor of the sink, which keeps it open.
    pub(crate) fn clone_sink(&self) -> io::Result<OwnedFd> {
        self.sink.try_clone()
    }

    /// Gives a pseudoterminal the size of the terminal. Returns `true` if that has changed it.
    pub(crate) fn resize(&self) -> bool {
        tcgetwinsize(&self.sink).is_ok_and(|size| {
            tcgetwinsize(&self.source) != Ok(size) && tcsetwinsize(&self.source, size).is_ok()
        })
    }

    /// Waits for output, or until `interrupt` is readable. Returns `true` in the latter case.
    pub(crate) fn wait(&self, interrupt: Option<BorrowedFd<'_>>) -> Result<bool, Closed> {
        let mut fds =
            vec![PollFd::new(&self.source, PollFlags::IN), PollFd::new(&self.sink, PollFlags::empty())];
        fds.extend(interrupt.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));

        let takes_keys = self
            .settings
            .as_ref()
            .is_some_and(|settings| !settings.lock().local_modes.contains(LocalModes::ICANON));
        let _ = poll(&mut fds, takes_keys.then_some(&KEY_INTERVAL));
        if takes_keys {
            let _ = self.copy_keys();
        }

        // If the reader has gone, the job's very next write must fail.
        if fds[0].revents().is_empty() && fds[1].revents().intersects(PollFlags::ERR | PollFlags::HUP) {
            return Err(Closed);
        }
        Ok(fds.get(2).is_some_and(|fd| !fd.revents().is_empty()))
    }

    /// Returns an upper bound of the bytes that wait to be read. A pseudoterminal reports only a part of them.
    pub(crate) fn max_unread_bytes(&self) -> usize {
        rustix::io::ioctl_fionread(&self.source).unwrap_or(0) as usize + BUFFER_BYTES
    }

    /// Returns the output that is available, which may be none.
    pub(crate) fn read<'b>(&self, buffer: &'b mut [u8]) -> Result<&'b [u8], Closed> {
        let result = rustix::io::read(&self.source, &mut *buffer);
        self.copy_settings();
        match result {
            Err(Errno::AGAIN | Errno::INTR) => Ok(&[]),
            Ok(0) | Err(_) => Err(Closed),
            Ok(length) => Ok(&buffer[..length]),
        }
    }

    /// Writes to the sink, and waits for it as the job would.
    pub(crate) fn write(&self, mut bytes: &[u8]) -> Result<(), Closed> {
        while !bytes.is_empty() {
            let piece = if self.is_sink_pipe { atomic_prefix(bytes) } else { bytes };
            match rustix::io::write(&self.sink, piece) {
                Ok(length) => {
                    self.written_bytes.fetch_add(length, Ordering::Relaxed);
                    bytes = &bytes[length..];
                }
                Err(Errno::AGAIN | Errno::INTR) => {
                    is_writable(&self.sink);
                }
                Err(Errno::PIPE | Errno::CONNRESET) => {
                    if self.has_hidden_broken_pipe(bytes.len()) {
                        let _ = self.hidden_error.set(Errno::PIPE);
                    }
                    return Err(Closed);
                }
                Err(Errno::IO) if self.settings.is_some() => return Err(Closed),
                // A pipe cannot pass on an error such as a full disk, and closing it would kill the job.
                Err(error) => {
                    if self.hidden_error.set(error).is_ok() {
                        crate::warn(&format!("failed to write the command's output: {error}"));
                    }
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns the first error that the job would have got alone, and did not.
    pub(crate) fn hidden_error(&self) -> Option<Errno> {
        self.hidden_error.get().copied()
    }

    /// Returns `true` if the reader has left `unwritten_bytes` behind that the job alone could not have written either.
    ///
    /// A job that goes on writing gets the error itself. And alone, a short output would have fitted into the pipe.
    fn has_hidden_broken_pipe(&self, unwritten_bytes: usize) -> bool {
        let written_bytes = self.written_bytes.load(Ordering::Relaxed);
        let waiting_bytes = unwritten_bytes + rustix::io::ioctl_fionread(&self.source).unwrap_or(0) as usize;

        let has_job_finished = is_broken(&self.source);
        written_bytes == 0 || (has_job_finished && written_bytes + waiting_bytes > BUFFER_BYTES)
    }

    /// Passes keys to a program that waits for them on the pseudoterminal, as pagers do on standard error.
    fn copy_keys(&self) -> rustix::io::Result<()> {
        let mut keys = vec![0; rustix::io::ioctl_fionread(&self.sink)? as usize];
        if keys.is_empty() {
            return Ok(());
        }

        // On Linux, even an empty read fails while another is blocked.
        let probe = open_job_end(&self.source, OFlags::NONBLOCK)?;
        if rustix::io::read(probe, &mut keys[..0]) == Err(Errno::AGAIN) {
            let length = rustix::io::read(&self.sink, &mut keys[..])?;
            rustix::io::write(&self.source, &keys[..length])?;
        }
        Ok(())
    }

    /// Passes a change of the input modes on to the terminal. curses sets them through standard output.
    fn copy_settings(&self) -> Option<()> {
        let mut previous = self.settings.as_ref()?.lock();
        let mut current = tcgetattr(&self.source).ok()?;
        if current.local_modes == previous.local_modes && current.input_modes == previous.input_modes {
            return None;
        }

        *previous = current.clone();
        current.output_modes = tcgetattr(&self.sink).ok()?.output_modes;
        tcsetattr(&self.sink, OptionalActions::Now, &current).ok()
    }
}

/// Returns the controlling end and the job's end of a pseudoterminal that resembles `terminal`.
fn open_pseudoterminal(terminal: BorrowedFd<'_>) -> io::Result<(OwnedFd, OwnedFd)> {
    let controller = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY)?;
    fcntl_setfd(&controller, FdFlags::CLOEXEC)?;
    grantpt(&controller)?;
    unlockpt(&controller)?;
    let user = open_job_end(&controller, OFlags::empty())?;

    // The real terminal translates the line ends.
    let mut settings = tcgetattr(terminal)?;
    settings.output_modes.remove(OutputModes::OPOST);
    tcsetattr(&user, OptionalActions::Now, &settings)?;
    Ok((controller, user))
}

fn open_job_end(controller: &OwnedFd, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    let flags = flags | OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    rustix::fs::open(ptsname(controller, Vec::new())?, flags, Mode::empty())
}

/// Returns the whole lines that a pipe takes at once, so that ranks which share one do not tear each other's lines.
fn atomic_prefix(bytes: &[u8]) -> &[u8] {
    let Some(window) = bytes.get(..libc::PIPE_BUF) else { return bytes };
    window.iter().rposition(|byte| *byte == b'\n').map_or(window, |end| &window[..=end])
}
