//! What the supervisor tells the shipper.
//!
//! ```text
//! relays ─► queue ─► socket ─► queue ─► Feed::next
//! ```
//!
//! The first queue keeps a frozen shipper from blocking the job. The second lets the supervisor exit while the shipper
//! is behind. Both ends are the same program, so the encoding has no version.
//!
//! The standby feeds the [background output](Feed::background) in the same way. It has a socket of its own, because the
//! supervisor can be killed in the middle of an event.

use std::collections::VecDeque;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use parking_lot::{Condvar, Mutex};

use crate::job::{Exit, TERMINATING};
use crate::os::{self, Inheritance};

/// The memory of each queue.
const MAX_QUEUE_BYTES: usize = 64 << 20;
/// The line with which the shipper lets the supervisor or the standby exit.
pub(crate) const DETACH: &str = "\0";

/// Begins the line of [`Feed::set_exit_code`].
pub(crate) const EXIT_CODE: char = '\u{1}';

/// Something that the job did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// When the supervisor saw it, in Unix nanoseconds.
    pub time: i64,
    /// What it was.
    pub message: Message,
}

/// The content of an [`Event`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// The job has written something.
    Output {
        /// A number below [`MAX_STREAMS`](crate::MAX_STREAMS).
        stream: usize,
        /// Up to 64 KiB, which may end within a line.
        bytes: Vec<u8>,
    },
    /// This many bytes of output are missing here, because the shipper was 64 MiB behind.
    Skipped(usize),
    /// Background output could not be written to its destination, with this `errno`. Its writer did not get the error.
    WriteFailed(i32),
    /// The job was sent `SIGTERM`. It may go on, and be sent that signal again.
    Terminated,
    /// The job was sent `SIGINT`, as by Ctrl-C. Its exit follows.
    Interrupted,
    /// The job has ended with this code, or with 128 plus the number of a signal. The last event of the job's feed.
    Exit(u8),
    /// No process can write any more. The last event of the [background feed](Feed::background).
    Closed,
}

/// One end of each connection to the shipper, named after the process that writes the events.
pub(crate) struct Sockets {
    pub(crate) supervisor: UnixStream,
    pub(crate) standby: UnixStream,
}

/// The shipper's end of the connection.
#[derive(Clone)]
pub struct Feed {
    queue: Arc<Queue>,
    background: Arc<Queue>,
    is_orphaned: Arc<AtomicBool>,
    /// The socket of the process that prints the warnings, if there is one.
    printer: Arc<Mutex<Option<Arc<UnixStream>>>>,
    standby: Arc<UnixStream>,
    inheritance: Inheritance,
}

impl Feed {
    /// Waits until the job has started, and then receives its events on a new thread.
    pub(crate) fn receive(sockets: Sockets, inheritance: Inheritance) -> io::Result<Self> {
        (&sockets.supervisor).read_exact(&mut [0])?;

        let supervisor = Arc::new(sockets.supervisor);
        let feed = Self {
            queue: Arc::default(),
            background: Arc::default(),
            is_orphaned: Arc::default(),
            printer: Arc::new(Mutex::new(Some(supervisor.clone()))),
            standby: Arc::new(sockets.standby),
            inheritance,
        };
        let Self { queue, background, is_orphaned, standby, .. } = feed.clone();
        std::thread::Builder::new().spawn(move || {
            queue.fill_from(&supervisor);
            is_orphaned.store(true, Ordering::Relaxed);
            // Unless the supervisor has reported an exit, it was killed, and the job with it.
            queue.push(Event::now(Message::Exit(Exit::Signal(libc::SIGKILL).code())));

            background.fill_from(&standby);
            background.push(Event::now(Message::Closed));
        })?;
        Ok(feed)
    }

    /// Blocks until the next event. Returns `None` after [`Message::Exit`] or [`Message::Closed`].
    pub fn next(&self) -> Option<Event> {
        self.queue.pop()
    }

    /// Returns the feed of the *background output*: what the processes that the job has left behind write to its streams.
    ///
    /// Blocks until there is some, or returns `None` once there can be none. Call [`Feed::detach`] first, because that output
    /// begins with the supervisor's exit.
    pub fn background(&self) -> Option<Self> {
        if !self.background.wait_for_output() {
            return None;
        }
        *self.printer.lock() = Some(self.standby.clone());
        Some(Self { queue: self.background.clone(), ..self.clone() })
    }

    /// Prints a line without control characters to the job's standard error. Returns `false` if that is out of reach,
    /// because the feed is [detached](Feed::detach), or no process of the job holds it any more.
    pub fn warn(&self, line: &str) -> bool {
        let printer = self.printer.lock();
        printer.as_deref().is_some_and(|mut socket| socket.write_all(format!("{line}\n").as_bytes()).is_ok())
    }

    /// Returns `true` if the supervisor has gone, so that nothing waits for the shipper.
    pub fn is_orphaned(&self) -> bool {
        self.is_orphaned.load(Ordering::Relaxed)
    }

    /// Lets go of the job's descriptors and working directory. Call it once the files that the arguments name are read.
    pub fn release_files(&self) {
        self.inheritance.close_descriptors();
        let _ = std::env::set_current_dir("/");
    }

    /// Has the supervisor exit with `code` in place of the job's. `None` says that one may follow, so that it waits longer.
    pub fn set_exit_code(&self, code: Option<u8>) {
        let line = format!("{EXIT_CODE}{}\n", code.map_or_default(|code| code.to_string()));
        let _ = io::stderr().write_all(line.as_bytes());
    }

    /// Lets the supervisor exit, or after background output the standby. From now on, nobody reads this process's standard
    /// error, and signals end this process.
    pub fn detach(&self) {
        for signal in TERMINATING {
            os::restore_default(signal);
        }
        if let Some(socket) = self.printer.lock().take() {
            let _ = (&*socket).write_all(format!("{DETACH}\n").as_bytes());
        }
    }
}

/// A bounded queue that never blocks its writers. It drops the oldest output, since the newest explains a failure.
#[derive(Default)]
pub(crate) struct Queue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    events: VecDeque<Event>,
    memory_bytes: usize,
    skipped_bytes: usize,
    is_closed: bool,
}

impl Queue {
    /// Adds an event, unless the queue is closed. The last event of a feed closes it.
    pub(crate) fn push(&self, event: Event) {
        let mut state = self.state.lock();
        if state.is_closed {
            return;
        }
        state.is_closed = matches!(event.message, Message::Exit(_) | Message::Closed);
        state.memory_bytes += event.memory_bytes();
        state.events.push_back(event);

        while state.memory_bytes > MAX_QUEUE_BYTES
            && let Some(oldest) = state.pop()
        {
            state.skipped_bytes += match oldest.message {
                Message::Skipped(bytes) => bytes,
                _ => oldest.payload().len(),
            };
        }
        self.changed.notify_one();
    }

    pub(crate) fn pop(&self) -> Option<Event> {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.events.is_empty() && !state.is_closed);
        match std::mem::take(&mut state.skipped_bytes) {
            0 => state.pop(),
            bytes => Some(Event { time: state.events.front()?.time, message: Message::Skipped(bytes) }),
        }
    }

    /// Writes the events to `socket` until the last one. If the reader has gone, discards them.
    pub(crate) fn drain_into(&self, socket: &UnixStream) {
        let mut result = Ok(());
        while let Some(event) = self.pop() {
            result = result.and_then(|()| event.write(socket));
        }
    }

    /// Adds the events of `socket` until its writer has gone.
    fn fill_from(&self, socket: &UnixStream) {
        let mut socket = BufReader::new(socket);
        while let Ok(event) = Event::read(&mut socket) {
            self.push(event);
        }
    }

    /// Waits for an event, and returns `false` if that only ends the feed.
    fn wait_for_output(&self) -> bool {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.events.is_empty() && !state.is_closed);
        state.events.front().is_some_and(|event| event.message != Message::Closed)
    }
}

impl State {
    fn pop(&mut self) -> Option<Event> {
        self.events.pop_front().inspect(|event| self.memory_bytes -= event.memory_bytes())
    }
}

impl Event {
    pub(crate) fn now(message: Message) -> Self {
        Self { time: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as i64, message }
    }

    /// Writes the time, the kind of message, its number and the length of its payload, and then the payload.
    fn write(&self, mut writer: impl Write) -> io::Result<()> {
        let [kind, number] = match self.message {
            Message::Output { stream, .. } => [0, stream as i64],
            Message::Skipped(bytes) => [1, bytes as i64],
            Message::Terminated => [2, 0],
            Message::Interrupted => [3, 0],
            Message::Exit(code) => [4, code.into()],
            Message::Closed => [5, 0],
            Message::WriteFailed(errno) => [6, errno.into()],
        };
        let header = [self.time, kind, number, self.payload().len() as i64].map(i64::to_ne_bytes);
        writer.write_all(&[header.as_flattened(), self.payload()].concat())
    }

    fn read(mut reader: impl Read) -> io::Result<Self> {
        let mut header = [[0; 8]; 4];
        reader.read_exact(header.as_flattened_mut())?;
        let [time, kind, number, length] = header.map(i64::from_ne_bytes);
        let mut bytes = vec![0; length as usize];
        reader.read_exact(&mut bytes)?;

        let message = match kind {
            0 => Message::Output { stream: number as usize, bytes },
            1 => Message::Skipped(number as usize),
            2 => Message::Terminated,
            3 => Message::Interrupted,
            4 => Message::Exit(number as u8),
            5 => Message::Closed,
            _ => Message::WriteFailed(number as i32),
        };
        Ok(Self { time, message })
    }

    fn payload(&self) -> &[u8] {
        if let Message::Output { bytes, .. } = &self.message { bytes } else { &[] }
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.payload().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_keeps_the_newest_output_and_counts_the_rest() {
        let half = |stream| Message::Output { stream, bytes: vec![0; MAX_QUEUE_BYTES / 2] };
        let queue = Queue::default();
        for message in [Message::Skipped(5), half(0), half(1), Message::Exit(3), Message::Exit(137)] {
            let mut encoded = Vec::new();
            Event { time: 1, message }.write(&mut encoded).unwrap();
            queue.push(Event::read(&encoded[..]).unwrap());
        }

        let messages: Vec<_> = std::iter::from_fn(|| Some(queue.pop()?.message)).collect();
        assert!(messages == [Message::Skipped(5 + MAX_QUEUE_BYTES / 2), half(1), Message::Exit(3)]);
    }

    #[test]
    fn background_feed_exists_only_with_output_and_ends_even_if_the_standby_dies() {
        let output = Message::Output { stream: 1, bytes: b"late".into() };
        for message in [None, Some(output)] {
            let (mut supervisor, events) = UnixStream::pair().unwrap();
            let (standby, background) = UnixStream::pair().unwrap();
            supervisor.write_all(&[0]).unwrap();
            if let Some(message) = message.clone() {
                Event { time: 1, message }.write(&standby).unwrap();
            }
            drop((supervisor, standby));

            let sockets = Sockets { supervisor: events, standby: background };
            let feed = Feed::receive(sockets, Inheritance::empty()).unwrap();
            let messages = |feed: Feed| Vec::from_iter(std::iter::from_fn(|| Some(feed.next()?.message)));
            assert_eq!(feed.background().map(messages), message.map(|output| vec![output, Message::Closed]));
        }
    }
}
