//! Passes signals to the job, and its stops and its exit back.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::process::Command;
use std::time::{Duration, Instant};

use libc::{
    SIGCHLD, SIGCONT, SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGSTOP, SIGTERM, SIGTSTP, SIGTTIN, SIGTTOU, SIGWINCH,
};
use rustix::io::Errno;
use rustix::process::{self, Pid, Resource, Rlimit, WaitOptions, getpgid, getpgrp, getpid, getppid};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

use crate::os::{self, Received, Signal};
use crate::relay::Relays;
use crate::standby::Standby;

/// A shell reports a signal as this exit code plus its number.
const SIGNAL_EXIT_BASE: i32 = 128;
/// A shell's exit codes for a program that it cannot run.
const NOT_EXECUTABLE: i32 = 126;
const NOT_FOUND: i32 = 127;
/// The signals that ask a process to end.
pub(crate) const TERMINATING: [Signal; 4] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM];
/// A job that runs this long after `SIGINT` has ignored it.
const MAX_INTERRUPTION: Duration = Duration::from_mins(10);

/// How the job ended.
#[derive(Clone, Copy)]
pub(crate) enum Exit {
    Code(i32),
    Signal(Signal),
}

impl Exit {
    pub(crate) fn from_spawn_error(error: &io::Error) -> Self {
        Self::Code(if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE })
    }

    /// Returns how most programs end if a write fails with `error`.
    pub(crate) fn from_write_error(error: Errno) -> Self {
        if error == Errno::PIPE { Self::Signal(libc::SIGPIPE) } else { Self::Code(1) }
    }

    /// Returns the code that a shell would report.
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Code(code) => code as u8,
            Self::Signal(signal) => (SIGNAL_EXIT_BASE + signal) as u8,
        }
    }

    /// Ends this process in the same way.
    pub(crate) fn imitate(self) -> ! {
        if let Self::Signal(signal) = self {
            // A second core dump could overwrite the job's. The limit does not apply to one that goes to a program.
            let _ = process::setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
            #[cfg(target_os = "linux")]
            let _ = process::set_dumpable_behavior(process::DumpableBehavior::NotDumpable);
            os::raise(signal);
        }
        // The first process of a container survives its own signals.
        std::process::exit(self.code().into())
    }
}

/// The running command.
pub(crate) struct Job {
    pid: Pid,
    /// The signal that has stopped it, until the supervisor has stopped too.
    stopped_by: Option<Signal>,
    is_stop_requested: bool,
    is_terminated: bool,
    interrupted_at: Option<Instant>,
}

impl Job {
    pub(crate) fn spawn(command: &mut Command) -> io::Result<Self> {
        let missed = os::pending_signals();
        let pid = Pid::from_child(&command.spawn()?);
        let job = Self {
            pid,
            stopped_by: None,
            is_stop_requested: false,
            is_terminated: false,
            interrupted_at: None,
        };

        // Even those that went to the whole group came too early for the job.
        for signal in missed {
            if signal != SIGCHLD && os::take_signal(signal) {
                os::kill(job.id(), signal);
            }
        }
        Ok(job)
    }

    pub(crate) fn id(&self) -> libc::pid_t {
        self.pid.as_raw_pid()
    }

    /// Stands in for the job until it ends. Calls `on_sigterm` at once, because the job may not end before everything is killed.
    pub(crate) fn wait(&mut self, standby: &Standby, relays: &Relays, on_sigterm: impl Fn()) -> Exit {
        loop {
            let received = os::wait_for_signal();
            // The job may have asked for the size before its pseudoterminal had it.
            if matches!(received.signal, SIGWINCH | SIGCONT) && relays.resize() {
                os::kill(-getpgid(Some(self.pid)).unwrap_or(self.pid).as_raw_pid(), SIGWINCH);
            }
            if received.signal == SIGTERM {
                on_sigterm();
            }
            if received.signal != SIGCHLD {
                self.forward(received, standby);
            }

            if let Some(exit) = self.reap() {
                return exit;
            }
            self.follow_stop();
        }
    }

    /// Returns `true` if somebody has asked the job to end, or asks now.
    pub(crate) fn is_terminated(&self) -> bool {
        self.is_terminated || os::pending_signals().iter().any(|signal| TERMINATING.contains(signal))
    }

    /// Returns `true` if the job has lately got `SIGINT`.
    pub(crate) fn is_interrupted(&self) -> bool {
        self.interrupted_at.is_some_and(|time| time.elapsed() <= MAX_INTERRUPTION)
    }

    /// Delivers a signal to whoever would have got it without the supervisor, unless they have it already.
    #[expect(clippy::disallowed_methods, reason = "the supervisor has no asynchronous runtime")]
    fn forward(&mut self, Received { signal, sender }: Received, standby: &Standby) {
        self.is_terminated |= TERMINATING.contains(&signal);
        if signal == SIGINT {
            self.interrupted_at = Some(Instant::now());
        }
        if matches!(signal, SIGTSTP | SIGTTIN | SIGTTOU | SIGCONT) {
            self.is_stop_requested = signal != SIGCONT;
        }

        let is_broadcast = standby.has_received(signal);
        if sender == getpid().as_raw_pid() {
            return;
        }

        if is_broadcast == Some(true) {
            // `timeout` signals the process and then its group, which the job alone would see as one signal.
            os::take_signal(signal);
            if self.has_split_group() {
                os::kill(-self.id(), signal);
            }
        } else if sender != self.id() {
            os::kill(self.id(), signal);
        } else if let (Some(false), Some(parent)) = (is_broadcast, getppid()) {
            os::kill(parent.as_raw_pid(), signal);
        }
    }

    /// Returns `true` if the job has made itself the leader of a group, as `timeout` does, which alone it would have been already.
    fn has_split_group(&self) -> bool {
        getpgrp() == getpid() && getpgid(Some(self.pid)) == Ok(self.pid)
    }

    /// Collects the changes of all children. The first process of a container also inherits orphans.
    fn reap(&mut self) -> Option<Exit> {
        let options = WaitOptions::NOHANG | WaitOptions::UNTRACED | WaitOptions::CONTINUED;
        while let Ok(Some((pid, status))) = process::wait(options) {
            if pid != self.pid {
                continue;
            }
            if let Some(signal) = status.terminating_signal() {
                self.is_terminated |= signal == SIGKILL || TERMINATING.contains(&signal);
                return Some(Exit::Signal(signal));
            }
            if let Some(code) = status.exit_status() {
                return Some(Exit::Code(code));
            }
            self.stopped_by = status.stopping_signal();
        }
        None
    }

    /// Stops with the job, so that the shell notices. Whoever stops only the job will also continue only the job.
    fn follow_stop(&mut self) {
        let Some(signal) = self.stopped_by else { return };
        let terminal = File::open("/dev/tty").ok();
        let foreground = terminal.as_ref().and_then(|terminal| tcgetpgrp(terminal).ok());

        let needs_terminal = matches!(signal, SIGTTIN | SIGTTOU) && self.has_split_group();
        if let Some(terminal) = terminal
            && needs_terminal
            && foreground == Some(getpgrp())
        {
            let _ = tcsetpgrp(terminal, self.pid);
            os::kill(-self.id(), SIGCONT);
            return;
        }

        let is_in_foreground = foreground == Some(getpgrp()) || foreground == Some(self.pid);
        let is_job_control =
            self.is_stop_requested || needs_terminal || (is_in_foreground && signal != SIGSTOP);
        // Stopping would discard a `SIGCONT` that has arrived meanwhile.
        if is_job_control && !os::pending_signals().contains(&SIGCONT) {
            self.stopped_by = None;
            os::raise(signal);
        }
    }
}

/// Returns `true` if a start has failed for lack of processes, memory or descriptors.
pub(crate) fn is_shortage(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::ENOMEM | libc::EMFILE | libc::ENFILE))
}

pub(crate) fn describe_failure(command: &Command, error: &io::Error) -> String {
    let program = command.get_program().to_string_lossy();
    let is_quoted = error.kind() == ErrorKind::NotFound && program.contains(' ');
    let tip = if is_quoted { "; omit the quotes around the command, or run it with `sh -c`" } else { "" };
    format!("failed to run {program}: {error}{tip}")
}
