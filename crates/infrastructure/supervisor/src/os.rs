//! The system calls that neither the standard library nor `rustix` has.

#![expect(unsafe_code, reason = "signal masks and `fork` have no safe wrappers")]

use std::ffi::c_int;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::CommandExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::ptr::null_mut;
use std::sync::OnceLock;

use libc::{SIG_DFL, SIG_IGN, pid_t, sighandler_t, sigset_t};

/// The number of a signal.
pub(crate) type Signal = c_int;

pub(crate) const STANDARD_STREAMS: [RawFd; 3] =
    [libc::STDIN_FILENO, libc::STDOUT_FILENO, libc::STDERR_FILENO];
const MAX_SIGNAL: Signal = if cfg!(target_os = "linux") { 64 } else { 31 };
/// Fields of `/proc/PID/stat`, as proc(5) numbers them.
const STATE_FIELD: usize = 3;
const ARGUMENTS_START_FIELD: usize = 48;

/// What Rust's runtime changes before `main`: it ignores `SIGPIPE`, and opens the standard streams that are closed.
#[derive(Clone, Copy, Default)]
struct BeforeMain {
    sigpipe: sighandler_t,
    is_closed: [bool; 3],
}

static BEFORE_MAIN: OnceLock<BeforeMain> = OnceLock::new();

#[used]
#[cfg_attr(target_vendor = "apple", unsafe(link_section = "__DATA,__mod_init_func"))]
#[cfg_attr(not(target_vendor = "apple"), unsafe(link_section = ".init_array"))]
static CONSTRUCTOR: extern "C" fn() = record_before_main;

extern "C" fn record_before_main() {
    let sigpipe = set_disposition(libc::SIGPIPE, SIG_IGN);
    let _ =
        BEFORE_MAIN.set(BeforeMain { sigpipe, is_closed: STANDARD_STREAMS.map(|fd| !is_inheritable(fd)) });
}

/// What this process got from its parent, and the job must get unchanged.
#[derive(Clone)]
pub(crate) struct Inheritance {
    mask: sigset_t,
    sigchld: sighandler_t,
    /// The descriptors other than the standard streams.
    descriptors: Vec<RawFd>,
}

impl Inheritance {
    /// Records the state, and blocks all signals. From then on, they are received only by [`wait_for_signal`].
    pub(crate) fn take() -> Self {
        let mask = set_mask(libc::SIG_SETMASK, &signal_set(1..=MAX_SIGNAL));
        // If it is ignored, the kernel discards the job's exit status. By default, macOS discards the signal.
        extern "C" fn never_called(_: Signal) {}
        let sigchld = set_disposition(libc::SIGCHLD, never_called as *const () as sighandler_t);

        let entries = fs::read_dir("/dev/fd").into_iter().flatten().flatten();
        let open = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let descriptors = open.filter(|fd| *fd > libc::STDERR_FILENO && is_inheritable(*fd)).collect();
        Self { mask, sigchld, descriptors }
    }

    #[cfg(test)]
    pub(crate) fn empty() -> Self {
        Self { mask: signal_set([]), sigchld: SIG_DFL, descriptors: Vec::new() }
    }

    /// Makes `command` start with the recorded state.
    pub(crate) fn pass_to(&self, command: &mut Command) {
        let Self { mask, sigchld, .. } = *self;
        let BeforeMain { sigpipe, is_closed } = BEFORE_MAIN.get().copied().unwrap_or_default();

        // SAFETY: the closure makes only async-signal-safe calls, and `exec` follows before a descriptor is used.
        unsafe {
            command.pre_exec(move || {
                for fd in STANDARD_STREAMS.into_iter().filter(|fd| is_closed[*fd as usize]) {
                    libc::close(fd);
                }
                set_disposition(libc::SIGPIPE, sigpipe);
                set_disposition(libc::SIGCHLD, sigchld);
                set_mask(libc::SIG_SETMASK, &mask);
                Ok(())
            });
        }
    }

    /// Lets go of the job's descriptors, which may be locks or the ends of pipes.
    pub(crate) fn close_descriptors(&self) {
        redirect_to_null(&self.descriptors);
    }
}

/// Makes the process of `command` send `tag` and its ID to `socket`. It starts even if that fails.
pub(crate) fn send_pid_before_exec(command: &mut Command, socket: std::os::fd::OwnedFd, tag: u8) {
    let send = move || {
        let mut message = [tag; 5];
        message[1..].copy_from_slice(&std::process::id().to_ne_bytes());
        let fd = std::os::fd::AsRawFd::as_raw_fd(&socket);
        // SAFETY: the pointer and the length are those of `message`.
        unsafe { libc::send(fd, message.as_ptr().cast(), message.len(), libc::MSG_NOSIGNAL) };
        Ok(())
    };
    // SAFETY: the closure makes only async-signal-safe calls.
    unsafe { command.pre_exec(send) };
}

fn is_inheritable(fd: RawFd) -> bool {
    // SAFETY: only reads the flags, and fails for a closed descriptor.
    unsafe { libc::fcntl(fd, libc::F_GETFD) == 0 }
}

/// Points inherited descriptors to `/dev/null`. Unlike closing them, this keeps their numbers from being reused.
pub(crate) fn redirect_to_null(descriptors: &[RawFd]) {
    let Ok(null) = File::options().read(true).write(true).open("/dev/null") else { return };
    for &fd in descriptors {
        // SAFETY: no Rust value owns an inherited descriptor, and it stays open.
        unsafe { libc::dup2(null.as_raw_fd(), fd) };
    }
}

/// A forked process, which is killed when this is dropped.
pub(crate) struct Helper(pid_t);

impl Helper {
    /// Runs `main` in a copy of this process, which must have only one thread.
    pub(crate) fn fork(main: impl FnOnce()) -> io::Result<Self> {
        // SAFETY: with one thread, no lock is held, so the child may do anything.
        match unsafe { libc::fork() } {
            -1 => Err(io::Error::last_os_error()),
            0 => std::process::exit(catch_unwind(AssertUnwindSafe(main)).is_err().into()),
            pid => Ok(Self(pid)),
        }
    }

    pub(crate) fn id(&self) -> pid_t {
        self.0
    }

    /// Lets the process run on.
    pub(crate) fn keep(self) {
        std::mem::forget(self);
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        end_child(self.0);
    }
}

/// Kills and reaps a child, unless it was reaped before.
pub(crate) fn end_child(pid: pid_t) {
    // SAFETY: the status may be null.
    unsafe {
        if libc::waitpid(pid, null_mut(), libc::WNOHANG) == 0 {
            kill(pid, libc::SIGKILL);
            libc::waitpid(pid, null_mut(), 0);
        }
    }
}

/// Signals a process, or with a negative `pid` a group. This fails only if it has just ended.
pub(crate) fn kill(pid: pid_t, signal: Signal) {
    // SAFETY: takes no pointers.
    unsafe { libc::kill(pid, signal) };
}

/// A signal that was taken from the pending ones.
#[derive(Clone, Copy)]
pub(crate) struct Received {
    pub(crate) signal: Signal,
    /// 0 for the kernel, or if it is unknown.
    pub(crate) sender: pid_t,
}

/// Waits for any signal.
pub(crate) fn wait_for_signal() -> Received {
    wait_for(&signal_set(1..=MAX_SIGNAL))
}

/// Takes `signal` if it is pending, and returns whether it was.
pub(crate) fn take_signal(signal: Signal) -> bool {
    let is_pending = pending_signals().contains(&signal);
    if is_pending {
        // Ignoring a signal discards it. Waiting could block, because `SIGCONT` cancels a pending stop.
        set_disposition(signal, set_disposition(signal, SIG_IGN));
    }
    is_pending
}

pub(crate) fn pending_signals() -> Vec<Signal> {
    let mut set = signal_set([]);
    // SAFETY: `set` is initialized and valid for writes.
    unsafe {
        libc::sigpending(&raw mut set);
        (1..=MAX_SIGNAL).filter(|signal| libc::sigismember(&raw const set, *signal) == 1).collect()
    }
}

#[cfg(target_os = "linux")]
fn wait_for(set: &sigset_t) -> Received {
    // SAFETY: `siginfo_t` is plain data. It has a sender if the code is not positive.
    unsafe {
        let mut info: libc::siginfo_t = std::mem::zeroed();
        while libc::sigwaitinfo(set, &raw mut info) < 0 {}
        Received { signal: info.si_signo, sender: if info.si_code <= 0 { info.si_pid() } else { 0 } }
    }
}

#[cfg(not(target_os = "linux"))]
fn wait_for(set: &sigset_t) -> Received {
    let mut signal = 0;
    // SAFETY: both pointers are valid.
    while unsafe { libc::sigwait(set, &raw mut signal) } != 0 {}
    Received { signal, sender: 0 }
}

/// Lets `signal` stop or end this process.
pub(crate) fn raise(signal: Signal) {
    let mask = restore_default(signal);
    // SAFETY: takes no pointers.
    unsafe { libc::raise(signal) };
    set_mask(libc::SIG_SETMASK, &mask);
}

/// Unblocks `signal` with its default action, and returns the previous mask. A pending one is discarded.
pub(crate) fn restore_default(signal: Signal) -> sigset_t {
    set_disposition(signal, SIG_IGN);
    set_disposition(signal, SIG_DFL);
    set_mask(libc::SIG_UNBLOCK, &signal_set([signal]))
}

/// Returns the previous disposition.
fn set_disposition(signal: Signal, disposition: sighandler_t) -> sighandler_t {
    // SAFETY: callers pass a constant, an empty function, or what an earlier call has returned.
    unsafe { libc::signal(signal, disposition) }
}

/// Returns the previous mask of this thread.
fn set_mask(operation: c_int, set: &sigset_t) -> sigset_t {
    let mut previous = *set;
    // SAFETY: both pointers are valid.
    unsafe { libc::pthread_sigmask(operation, set, &raw mut previous) };
    previous
}

fn signal_set(signals: impl IntoIterator<Item = Signal>) -> sigset_t {
    // SAFETY: `sigset_t` is plain data. The numbers that the C library reserves are refused.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        for signal in signals {
            libc::sigaddset(&raw mut set, signal);
        }
        set
    }
}

/// Returns `true` if Linux reports the process as stopped by a signal.
pub(crate) fn is_stopped(pid: pid_t) -> bool {
    stat_field(&pid.to_string(), STATE_FIELD).is_some_and(|state| state == "T")
}

/// Sets what `ps` shows and `pkill` matches. Returns `None` on systems other than Linux.
pub(crate) fn set_title(name: &str, arguments: &str) -> Option<()> {
    fs::write("/proc/self/comm", name).ok()?;
    let start: usize = stat_field("self", ARGUMENTS_START_FIELD)?.parse().ok()?;
    let end: usize = stat_field("self", ARGUMENTS_START_FIELD + 1)?.parse().ok()?;

    let mut title = format!("{name} {arguments}").into_bytes();
    // The last byte stays NUL.
    title.resize(end.checked_sub(start + 1)?, 0);
    File::options().write(true).open("/proc/self/mem").ok()?.write_all_at(&title, start as u64).ok()
}

fn stat_field(process: &str, number: usize) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let (_, after_name) = stat.rsplit_once(") ")?;
    after_name.split(' ').nth(number - STATE_FIELD).map(str::to_owned)
}
