//! The threads that copy the job's streams to their sinks and to the feed. A blocked sink holds up only its own stream.

use std::convert::Infallible;
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use rustix::io::Errno;

use crate::feed::{Event, Message, Queue};
use crate::standby::Standby;
use crate::stream::{BUFFER_BYTES, Closed, Stream};

/// How long a stream may stay open after the job's exit. A `tee` that the job has started is still copying then.
const CLOSE_DELAY: Duration = Duration::from_millis(100);
/// How long a sink may block after the job was asked to end.
const TERMINATION_DELAY: Duration = Duration::from_secs(1);

/// The running threads.
pub(crate) struct Relays {
    streams: Vec<Weak<Stream>>,
    /// Closing it ends the threads.
    stop: PipeWriter,
    /// Disconnects when all have ended.
    running: Receiver<Infallible>,
    /// The [hidden error](Stream::hidden_error) of a stream whose thread has ended.
    hidden_error: Arc<OnceLock<Errno>>,
}

struct Relay {
    index: usize,
    stream: Arc<Stream>,
    queue: Arc<Queue>,
    buffer: Vec<u8>,
}

impl Relays {
    pub(crate) fn start(
        streams: Vec<Stream>,
        queue: &Arc<Queue>,
        standby: &Arc<Standby>,
    ) -> io::Result<Self> {
        let (stopped, stop) = io::pipe()?;
        let (guard, running) = mpsc::sync_channel(0);
        let mut relays = Self { streams: Vec::new(), stop, running, hidden_error: Arc::default() };

        for (index, stream) in streams.into_iter().map(Arc::new).enumerate() {
            relays.streams.push(Arc::downgrade(&stream));
            let mut relay = Relay::new(index, stream, queue);
            let stopped = stopped.try_clone()?;
            let standby = standby.clone();
            let guard = guard.clone();
            let hidden_error = relays.hidden_error.clone();

            std::thread::Builder::new().spawn(move || {
                let result = relay.run(&stopped);
                if let Some(error) = relay.stream.hidden_error() {
                    let _ = hidden_error.set(error);
                }

                drop(relay);
                if result.is_err() {
                    standby.close_stream(index);
                }
                drop(guard);
            })?;
        }
        Ok(relays)
    }

    /// Follows the size of the terminal. Returns `true` if it has changed.
    pub(crate) fn resize(&self) -> bool {
        self.streams.iter().filter_map(Weak::upgrade).filter(|stream| stream.resize()).count() > 0
    }

    /// Waits until what the job wrote before its exit is in the sinks. Returns an error that kept some of it out, and
    /// that the job did not get.
    ///
    /// Alone, the job would have waited for a blocked sink itself, until it `is_terminated`.
    pub(crate) fn finish(self, is_terminated: impl Fn() -> bool) -> Option<Errno> {
        let _ = self.running.recv_timeout(CLOSE_DELAY);
        drop(self.stop);
        while self.running.recv_timeout(TERMINATION_DELAY) == Err(RecvTimeoutError::Timeout)
            && !is_terminated()
        {}
        self.hidden_error.get().copied()
    }
}

/// Copies the streams that are still open to their sinks and to the `shipper`, until all have closed.
pub(crate) fn take_over(streams: Vec<Option<Stream>>, shipper: &UnixStream) {
    let queue = Arc::<Queue>::default();
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for (index, stream) in streams.into_iter().enumerate() {
            let Some(stream) = stream else { continue };
            let relay = Relay::new(index, Arc::new(stream), &queue);
            threads.extend(std::thread::Builder::new().spawn_scoped(scope, move || relay.run_to_end()));
        }
        // If threads are short, the job's processes need theirs more.
        let _ = std::thread::Builder::new().spawn_scoped(scope, || queue.drain_into(shipper));

        for thread in threads {
            let _ = thread.join();
        }
        queue.push(Event::now(Message::Closed));
    });
}

impl Relay {
    fn new(index: usize, stream: Arc<Stream>, queue: &Arc<Queue>) -> Self {
        Self { index, stream, queue: queue.clone(), buffer: vec![0; BUFFER_BYTES] }
    }

    fn run_to_end(mut self) -> Result<(), Closed> {
        loop {
            self.stream.wait(None)?;
            self.copy()?;
        }
    }

    fn run(&mut self, stopped: &PipeReader) -> Result<(), Closed> {
        while !self.stream.wait(Some(stopped.as_fd()))? {
            self.copy()?;
        }

        // A process that the job has left behind may never pause.
        let mut left = self.stream.max_unread_bytes();
        while left > 0
            && let copied @ 1.. = self.copy()?
        {
            left = left.saturating_sub(copied);
        }
        Ok(())
    }

    /// Returns the number of bytes that it has copied.
    fn copy(&mut self) -> Result<usize, Closed> {
        let bytes = self.stream.read(&mut self.buffer)?;
        if !bytes.is_empty() {
            self.queue.push(Event::now(Message::Output { stream: self.index, bytes: bytes.to_vec() }));
        }
        self.stream.write(bytes)?;
        Ok(bytes.len())
    }
}
