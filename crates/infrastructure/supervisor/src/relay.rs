//! The threads that copy the job's streams to their sinks and to the feed. A blocked sink holds up only its own stream.

use std::convert::Infallible;
use std::io::{self, PipeReader, PipeWriter};
use std::net::Shutdown;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::Scope;
use std::time::Duration;

use rustix::io::Errno;

use crate::feed::{Event, Message, Queue};
use crate::shipper::{EXIT_TIMEOUT, print_warnings};
use crate::standby::Standby;
use crate::stream::{BUFFER_BYTES, Closed, Stream, is_broken};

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
///
/// The shipper's warnings are printed as long as a process holds standard error. If that closes with the last stream, it
/// stays open for the warnings about the last lines, as it does at the job's exit.
pub(crate) fn take_over(streams: Vec<Option<Stream>>, shipper: &UnixStream) {
    let queue = &Arc::<Queue>::default();
    let has_output = &AtomicBool::new(false);
    // The last stream is standard error, alone or with standard output.
    let error_index = streams.len() - 1;
    let error_sink = streams[error_index].as_ref().and_then(|stream| stream.clone_sink().ok()).map(Arc::new);

    std::thread::scope(|scope| {
        let (guard, running) = mpsc::sync_channel::<Infallible>(0);
        let mut error_thread = None;
        for (index, stream) in streams.into_iter().enumerate() {
            let Some(stream) = stream else { continue };
            let relay = Relay::new(index, Arc::new(stream), queue);
            let guard = guard.clone();
            let thread = std::thread::Builder::new().spawn_scoped(scope, move || {
                let report = |error: Errno| {
                    // Standard error would lose the warning too.
                    if index == error_index {
                        let _ = shipper.shutdown(Shutdown::Read);
                    }
                    queue.push(Event::now(Message::WriteFailed(error.raw_os_error())));
                };
                let _ = relay.run_to_end(has_output, report);
                drop(guard);
            });
            if index == error_index {
                error_thread = thread.ok();
            }
        }
        drop(guard);
        // If threads are short, the job's processes need theirs more.
        let _ = std::thread::Builder::new().spawn_scoped(scope, || queue.drain_into(shipper));

        if let Some((error_thread, sink)) = error_thread.zip(error_sink)
            && let Ok(printing) = spawn_printer(scope, shipper, sink.clone())
        {
            let _ = error_thread.join();
            let is_last =
                !is_broken(&sink) && running.recv_timeout(CLOSE_DELAY) == Err(RecvTimeoutError::Disconnected);
            if is_last && has_output.load(Ordering::Relaxed) {
                queue.push(Event::now(Message::Closed));
                let _ = printing.recv_timeout(EXIT_TIMEOUT);
            }
        }
        // This ends the printer, and makes further warnings fail, so that the shipper knows that nobody has seen them.
        let _ = shipper.shutdown(Shutdown::Read);

        let _ = running.recv();
        queue.push(Event::now(Message::Closed));
    });
}

/// Prints the warnings of the `shipper` on a new thread. The result disconnects when that has ended.
fn spawn_printer<'scope>(
    scope: &'scope Scope<'scope, '_>,
    shipper: &'scope UnixStream,
    sink: Arc<OwnedFd>,
) -> io::Result<Receiver<Infallible>> {
    let (guard, printing) = mpsc::sync_channel(0);
    std::thread::Builder::new().spawn_scoped(scope, move || {
        print_warnings(shipper, sink, |_| {});
        drop(guard);
    })?;
    Ok(printing)
}

impl Relay {
    fn new(index: usize, stream: Arc<Stream>, queue: &Arc<Queue>) -> Self {
        Self { index, stream, queue: queue.clone(), buffer: vec![0; BUFFER_BYTES] }
    }

    /// Calls `report` at the first write that fails without closing the stream.
    fn run_to_end(mut self, has_output: &AtomicBool, report: impl FnOnce(Errno)) -> Result<(), Closed> {
        let mut report = Some(report);
        loop {
            self.stream.wait(None)?;
            has_output.fetch_or(self.copy()? > 0, Ordering::Relaxed);
            if let Some(error) = self.stream.hidden_error()
                && let Some(report) = report.take()
            {
                report(error);
            }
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
