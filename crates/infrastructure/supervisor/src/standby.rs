//! The standby: a process in the job's group that watches the supervisor.
//!
//! - Ctrl-C, `kill -- -PGID` and systemd signal all processes, while `kill PID` and Slurm's warnings reach only the
//!   supervisor. A signal does not say which kind it is, but the standby gets only the first kind.
//! - If the supervisor is killed or stopped, the standby does the same to the job.
//! - After the supervisor's exit, it relays the output of the processes that the job has left behind.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use libc::pid_t;

use crate::feed::Sockets;
use crate::os::{self, Helper, Inheritance, Signal};
use crate::relay;
use crate::stream::{self, Stream};

/// How long a sender may take to get from the supervisor to the standby.
const BROADCAST_DELAY: Duration = Duration::from_millis(20);
/// How often the standby checks whether the supervisor is stopped.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A request is one of these bytes and a number.
const WATCH_JOB: u8 = b'j';
const CLOSE_STREAM: u8 = b'c';
const TAKE_SIGNAL: u8 = b's';
const NO_JOB: pid_t = 0;

/// The supervisor's connection to the standby. The job runs on if the standby dies.
pub(crate) struct Standby {
    pid: pid_t,
    socket: UnixStream,
    open_streams: AtomicUsize,
}

impl Standby {
    /// Starts the process. Only there are the arguments changed: it takes `streams` and the `shipper` sockets.
    pub(crate) fn fork(
        command: &mut Command,
        inheritance: &Inheritance,
        streams: &mut Vec<Stream>,
        shipper: &mut Option<Sockets>,
    ) -> io::Result<(Helper, Self)> {
        let (socket, requests) = UnixStream::pair()?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        requests.set_read_timeout(Some(CHECK_INTERVAL))?;
        let supervisor = rustix::process::getpid().as_raw_pid();

        let mut socket = Some(socket);
        let process = Helper::fork(|| {
            socket.take();
            // This closes the supervisor's socket, whose end tells the shipper that the supervisor has gone.
            let shipper = shipper.take().expect("the caller passes the sockets").standby;
            stream::inherit(command);
            inheritance.close_descriptors();
            os::redirect_to_null(&os::STANDARD_STREAMS);

            // `pkill` must match the standby if and only if it matches the job.
            let words = [command.get_program()].into_iter().chain(command.get_args());
            os::set_title("standby", &Vec::from_iter(words.map(|word| word.to_string_lossy())).join(" "));

            let streams = streams.drain(..).map(Some).collect();
            Watcher { supervisor, job: NO_JOB, streams, has_stopped_job: false, unclaimed: Vec::new() }
                .run(&requests, &shipper);
        })?;

        let socket = socket.expect("only the standby closes its copy");
        let standby = Self { pid: process.id(), socket, open_streams: streams.len().into() };
        Ok((process, standby))
    }

    /// Makes the process of `command` report to the standby, because the supervisor may be stopped or killed before it could.
    pub(crate) fn watch(&self, command: &mut Command) -> io::Result<()> {
        os::send_pid_before_exec(command, self.socket.try_clone()?.into(), WATCH_JOB);
        Ok(())
    }

    /// Says that the job has ended, so that its ID may be another process's.
    pub(crate) fn forget_job(&self) {
        self.request(WATCH_JOB, NO_JOB);
    }

    pub(crate) fn close_stream(&self, index: usize) {
        self.request(CLOSE_STREAM, index as i32);
        self.open_streams.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns whether the standby has got `signal` too, or `None` if it does not answer.
    pub(crate) fn has_received(&self, signal: Signal) -> Option<bool> {
        self.request(TAKE_SIGNAL, signal);
        let mut reply = [0];
        if (&self.socket).read_exact(&mut reply).is_err() {
            // A late reply would be taken for that to the next request.
            let _ = self.socket.shutdown(Shutdown::Read);
            return None;
        }
        Some(reply != [0])
    }

    /// Ends the standby, unless it has streams to take over.
    pub(crate) fn dismiss(&self) {
        if self.open_streams.load(Ordering::Relaxed) == 0 {
            os::end_child(self.pid);
        }
    }

    fn request(&self, kind: u8, number: i32) {
        let _ = (&self.socket).write_all(&[&[kind][..], &number.to_ne_bytes()].concat());
    }
}

/// The state of the standby process. All its signals are blocked, so they stay pending until they are asked for.
struct Watcher {
    supervisor: pid_t,
    job: pid_t,
    streams: Vec<Option<Stream>>,
    has_stopped_job: bool,
    /// The signals that were pending at the last check.
    unclaimed: Vec<Signal>,
}

impl Watcher {
    fn run(mut self, mut requests: &UnixStream, shipper: &UnixStream) {
        loop {
            let mut request = [0; 5];
            match requests.read_exact(&mut request) {
                Ok(()) => {
                    let [kind, number @ ..] = request;
                    self.handle(kind, i32::from_ne_bytes(number), requests);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.check(),
                Err(_) => break,
            }
        }

        self.signal_job(libc::SIGKILL);
        os::set_title("skald-relay", "");
        relay::take_over(self.streams, shipper);
    }

    fn handle(&mut self, kind: u8, number: i32, mut replies: &UnixStream) {
        match kind {
            WATCH_JOB => self.job = number,
            CLOSE_STREAM => self.streams[number as usize] = None,
            _ => {
                if !os::pending_signals().contains(&number) {
                    std::thread::sleep(BROADCAST_DELAY);
                }
                self.unclaimed.retain(|signal| *signal != number);
                self.has_stopped_job = false;
                let _ = replies.write_all(&[os::take_signal(number).into()]);
            }
        }
    }

    fn check(&mut self) {
        if !os::is_stopped(self.supervisor) {
            // A signal that the supervisor did not get would hide the next one that only the supervisor gets.
            for &signal in &self.unclaimed {
                os::take_signal(signal);
            }
            self.unclaimed = os::pending_signals();
        } else if !self.has_stopped_job {
            self.has_stopped_job = true;
            self.signal_job(libc::SIGSTOP);
            // The whole group may have been continued since the check.
            if !os::is_stopped(self.supervisor) {
                self.signal_job(libc::SIGCONT);
            }
        }
    }

    fn signal_job(&self, signal: Signal) {
        if self.job != NO_JOB {
            os::kill(self.job, signal);
        }
    }
}
