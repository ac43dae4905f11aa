//! Runs a command, the *job*, as if it ran alone, and copies its output to another process.
//!
//! ```text
//!                  signals, exit status              signals, exit status
//! shell, scheduler ◄──────────────────► supervisor ◄──────────────────► job
//!                  ◄─────── output ──── │        │ ◄─────── output ────
//!                                       ▼        ▼ feed
//!                                    standby ► shipper
//! ```
//!
//! - The *supervisor* is the process that was started. It stands in for the job, and uses neither disk nor network.
//! - The *standby* covers what a process cannot observe about itself: `SIGKILL`, `SIGSTOP`, and who else got a signal.
//!   After the supervisor's exit, it copies the [background output](Feed::background), and prints the shipper's warnings.
//! - The *shipper* runs the caller's code on a [`Feed`]. Whatever happens to it, the job never waits.
//!
//! The job keeps its signals and their dispositions, process group, controlling terminal, input, other descriptors,
//! process flags and limits. This crate knows nothing of lines or servers. See `docs/decisions/supervisor.md`.
//!
//! # Example
//! ```no_run
//! use skald_supervisor::{Message, supervise};
//!
//! supervise(std::process::Command::new("make"), |feed| {
//!     while let Some(event) = feed.next() {
//!         if let Message::Exit(code) = event.message {
//!             eprintln!("make has exited with {code}");
//!         }
//!     }
//! })
//! ```

#![expect(clippy::disallowed_methods, reason = "a process that forks cannot have an async runtime")]

mod feed;
mod job;
mod os;
mod relay;
mod shipper;
mod standby;
mod stream;

use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::Arc;

pub use feed::{Event, Feed, Message};
use job::{Exit, Job};
use os::Inheritance;
use relay::Relays;
use shipper::Shipper;
use standby::Standby;
pub use stream::MAX_STREAMS;

/// Runs `command`, calls `ship` in another process, and ends as the command did. If the command has succeeded but its
/// output could not be written, ends as a failed command.
///
/// Must be called before any thread is spawned or any attribute of the process is changed. What `ship` writes to its
/// standard error appears in the job's, until it calls [`Feed::detach`]. If the helpers cannot be started, the command
/// runs without them.
pub fn supervise(mut command: Command, ship: impl FnOnce(Feed)) -> ! {
    let inheritance = Inheritance::take();
    inheritance.pass_to(&mut command);

    match run(&mut command, &inheritance, ship) {
        Ok(exit) => exit.imitate(),
        Err(error) => exec(command, &error.to_string()),
    }
}

/// Replaces this process with `command`, after a warning with the `reason` why it is not supervised.
pub fn run_alone(mut command: Command, reason: &str) -> ! {
    Inheritance::take().pass_to(&mut command);
    exec(command, reason)
}

fn exec(mut command: Command, reason: &str) -> ! {
    warn(&format!("running the command without sending its logs: {reason}"));
    stream::inherit(&mut command);

    let error = command.exec();
    warn(&job::describe_failure(&command, &error));
    Exit::from_spawn_error(&error).imitate()
}

/// Fails only if the job has not started.
fn run(command: &mut Command, inheritance: &Inheritance, ship: impl FnOnce(Feed)) -> io::Result<Exit> {
    // Both forks precede the first thread. The shipper comes first, so that it holds none of the job's streams.
    let (shipper_process, sockets) = shipper::fork(inheritance, ship)?;
    let mut streams = stream::redirect(command)?;
    let mut sockets = Some(sockets);
    let (standby_process, standby) = Standby::fork(command, inheritance, &mut streams, &mut sockets)?;
    let socket = sockets.expect("only the standby takes its copies").supervisor;

    standby.watch(command)?;
    let standby = Arc::new(standby);
    let shipper = Shipper::start(socket)?;
    let relays = Relays::start(streams, shipper.queue(), &standby)?;

    let spawned = Job::spawn(command).inspect_err(|_| standby.forget_job());
    stream::inherit(command);
    let spawned = match spawned {
        // The helpers may have used up the limit on processes.
        Err(error) if job::is_shortage(&error) => return Err(error),
        spawned => spawned,
    };
    shipper_process.keep();
    standby_process.keep();
    shipper.begin();

    let exit = match spawned {
        Ok(mut job) => {
            inheritance.close_descriptors();
            os::redirect_to_null(&[libc::STDIN_FILENO, libc::STDOUT_FILENO]);

            let exit = job.wait(&standby, &relays, || shipper.send(Message::Terminated));
            standby.forget_job();
            // The job must not succeed if its output is incomplete, and only the relay has seen why.
            let exit = match relays.finish(|| job.is_terminated()) {
                Some(error) if exit.code() == 0 => {
                    let line = format!("error: failed to write the command's output: {error}\n");
                    shipper.send(Message::Output { stream: 0, bytes: line.into() });
                    Exit::from_write_error(error)
                }
                _ => exit,
            };
            if job.is_interrupted() {
                shipper.send(Message::Interrupted);
            }
            exit
        }
        Err(error) => {
            let line = format!("error: {}\n", job::describe_failure(command, &error));
            let _ = io::stderr().write_all(line.as_bytes());
            shipper.send(Message::Output { stream: 0, bytes: line.into() });
            Exit::from_spawn_error(&error)
        }
    };

    let chosen = shipper.finish(exit.code());
    standby.dismiss();
    Ok(chosen.map_or(exit, |code| Exit::Code(code.into())))
}

/// Writes one line to standard error, unless that is blocked.
fn warn(text: &str) {
    warn_to(io::stderr(), text);
}

/// Writes one line to `sink`, unless that is blocked.
fn warn_to(sink: impl AsFd, text: &str) {
    if stream::is_writable(&sink) {
        let _ = rustix::io::write(sink, format!("skald: warning: {text}\n").as_bytes());
    }
}
