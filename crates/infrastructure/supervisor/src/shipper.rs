//! Starts the shipper, feeds it, and prints its warnings.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use crate::feed::{DETACH, EXIT_CODE, Event, Feed, Message, Queue, Sockets};
use crate::os::{self, Helper, Inheritance};
use crate::{warn, warn_to};

/// How long the exit waits for a shipper that is behind or frozen. Slurm and container runtimes kill it afterward.
pub(crate) const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it waits for one that chooses the exit code of a failed job.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(60);

/// The supervisor's connection to the shipper.
pub(crate) struct Shipper {
    queue: Arc<Queue>,
    /// Each thread waits for one message.
    begin: [SyncSender<()>; 2],
    /// Has each call of [`Feed::set_exit_code`], and disconnects when the shipper has detached or died.
    attached: Receiver<Option<u8>>,
}

/// Starts the process, and returns it with the sockets that lead to it.
pub(crate) fn fork(inheritance: &Inheritance, ship: impl FnOnce(Feed)) -> io::Result<(Helper, Sockets)> {
    let (supervisor, events) = UnixStream::pair()?;
    let (standby, background) = UnixStream::pair()?;
    let mut sockets = Some(Sockets { supervisor, standby });
    let process = Helper::fork(|| {
        sockets.take();
        // It must survive a kill of the job's group or name, to report it.
        let _ = rustix::process::setsid();
        os::set_title("skald-shipper", "");
        os::redirect_to_null(&os::STANDARD_STREAMS);
        let _ = rustix::stdio::dup2_stderr(&events);

        let own_ends = Sockets { supervisor: events, standby: background };
        if let Ok(feed) = Feed::receive(own_ends, inheritance.clone()) {
            ship(feed.clone());
            feed.detach();
        }
    })?;
    Ok((process, sockets.expect("only the shipper closes its copies")))
}

impl Shipper {
    /// Starts the threads, which wait for [`Shipper::begin`].
    pub(crate) fn start(socket: UnixStream) -> io::Result<Self> {
        let queue = Arc::<Queue>::default();
        let (choices, attached) = mpsc::sync_channel(2);

        let warnings = socket.try_clone()?;
        let printer = spawn_paused(move || {
            if !print_warnings(&warnings, io::stderr(), |choice| _ = choices.try_send(choice)) {
                warn("skald-shipper has crashed; the command runs on, but its further logs are not sent");
            }
        })?;

        let events = queue.clone();
        let feeder = spawn_paused(move || {
            let _ = (&socket).write_all(&[0]);
            events.drain_into(&socket);
        })?;
        Ok(Self { queue, begin: [printer, feeder], attached })
    }

    /// Lets the shipper begin, now that it cannot take the job's last process or report a job that runs without it.
    pub(crate) fn begin(&self) {
        for thread in &self.begin {
            let _ = thread.send(());
        }
    }

    pub(crate) fn queue(&self) -> &Arc<Queue> {
        &self.queue
    }

    pub(crate) fn send(&self, message: Message) {
        self.queue.push(Event::now(message));
    }

    /// Reports the job's exit, and waits until the shipper has secured its output.
    /// Returns the exit code that it has chosen, if any.
    pub(crate) fn finish(self, code: u8) -> Option<u8> {
        self.send(Message::Exit(code));

        let mut timeout = EXIT_TIMEOUT;
        let mut chosen = None;
        loop {
            match self.attached.recv_timeout(timeout) {
                Ok(choice) => {
                    timeout = if choice.is_none() && code != 0 { CHOICE_TIMEOUT } else { EXIT_TIMEOUT };
                    chosen = choice;
                }
                Err(RecvTimeoutError::Disconnected) => return chosen,
                Err(RecvTimeoutError::Timeout) => {
                    warn("the last logs are not sent yet; skald-shipper goes on in the background");
                    return chosen;
                }
            }
        }
    }
}

/// Spawns a thread that does `work` once it gets a message.
fn spawn_paused(work: impl FnOnce() + Send + 'static) -> io::Result<SyncSender<()>> {
    let (begin, begun) = mpsc::sync_channel(1);
    std::thread::Builder::new().spawn(move || begun.recv().map(|()| work()))?;
    Ok(begin)
}

/// Copies the shipper's warnings to `sink`. Returns `true` when it detaches, or `false` if the socket ends before.
///
/// The shipper does not get the real standard error, because whoever reads that would wait for its end.
pub(crate) fn print_warnings(
    socket: &UnixStream,
    sink: impl AsFd,
    on_exit_code: impl Fn(Option<u8>),
) -> bool {
    for line in BufReader::new(socket).lines().map_while(Result::ok) {
        if line == DETACH {
            return true;
        }
        if let Some(code) = line.strip_prefix(EXIT_CODE) {
            on_exit_code(code.parse().ok());
        } else {
            warn_to(&sink, &line);
        }
    }
    false
}
