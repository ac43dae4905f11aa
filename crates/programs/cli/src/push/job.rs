//! `skald push --exec`: runs a command, and sends its output from the [shipper](skald_supervisor).
//!
//! ```text
//! feed ─► transcript ─► batch ─► sender ─► server
//!                                  └─► spool ─► this shipper after the job's exit, or that of a later job
//! ```
//!
//! Nothing here can hold up the job, except that its exit waits briefly for the last lines. The shipper then
//! stays for the [background output](Feed::background), which takes the same way with a new sender and spool.

mod identity;
mod judge;
mod server;
mod slurm;
mod spools;
mod transcript;
mod warnings;

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_runtime::{CancellationToken, Clock as _, PrivateDir, SystemClock, blocking, env_var};
use skald_sender::{Batch, InputKind, Producer, Push, Sender};
use skald_supervisor::{Event, Feed, Message};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Args;
use super::limits::ServerLimits;
use crate::console::write_stderr;
use crate::http::Client;
use crate::reporter::Reporter;
use identity::Identity;
use judge::Judge;
use server::Server;
use slurm::Controller;
use spools::Spools;
pub(super) use spools::remove_spool_if_sent;
use transcript::{TERMINATED_CODE, Transcript};
use warnings::{Problem, Subject};

/// How long the job's exit waits for a server that neither answers nor fails.
const EXIT_WAIT: Duration = Duration::from_millis(1500);
/// How long the first lines wait for the tenant's limits.
const LIMITS_WAIT: Duration = Duration::from_secs(1);
const CHANNEL_CAPACITY: usize = 64;
/// Sending takes about a dozen threads, which a job close to its limit would miss.
const MIN_THREADS_LEFT: usize = 32;

/// Runs the command of `args` and exits as it does. Returns if there is none.
pub(crate) fn supervise(args: &Args, configure_process: fn()) {
    let words = args.input.exec.trim_prefix(&["--".into()]);
    let Some((program, arguments)) = words.split_first() else { return };

    let mut command = Command::new(program);
    command.args(arguments);
    if let Some(left @ ..MIN_THREADS_LEFT) = skald_runtime::threads::left() {
        skald_supervisor::run_alone(command, &format!("only {left} more processes are allowed (ulimit -u)"));
    }

    let identity = Identity::for_process(words);
    let command_id = transcript::first_report(&args.input, &identity).command_id;
    if !command_id.is_empty() {
        command.env(identity::PARENT_VARIABLE, command_id);
    }
    skald_supervisor::supervise(command, |feed| {
        configure_process();
        if let Err(error) = run_shipper(args, identity, &feed) {
            write_stderr(&format!("the command runs on, but its logs are not sent: {error:#}"));
        }
    })
}

fn run_shipper(args: &Args, identity: Identity, feed: &Feed) -> Result<()> {
    let runtime = skald_runtime::threads::runtime(1)?.build()?;
    let result = runtime.block_on(ship(args, identity, feed));
    runtime.shutdown_background();
    result
}

async fn ship(args: &Args, identity: Identity, feed: &Feed) -> Result<()> {
    let judge = args.verdict.exit_verdict.then(|| start_judge(args, &identity, feed));
    let client = connect(args).await;
    let spools = Spools::new(args, client.as_ref().ok(), feed);
    let outlet = Outlet::new(args, &client, &spools, Subject::Job);
    feed.release_files();
    spools.warnings.print_saved();

    let limits = match &client {
        Ok(client) => timeout(LIMITS_WAIT, ServerLimits::fetch(client)).await.unwrap_or_default(),
        Err(_) => ServerLimits::default(),
    };
    let mut slurm = Controller::new(identity.report.attempt);
    let mut transcript = Transcript::new(&args.input, limits, &identity);

    outlet.send(feed, judge, &mut transcript, &mut slurm).await?;
    let marker = spools.volunteer();
    feed.detach();

    let send_background = async {
        let feed = feed.clone();
        if let Some(feed) = blocking(move || feed.background()).await? {
            let outlet = Outlet::new(args, &client, &spools, Subject::Background);
            if let Err(error) = outlet.send(&feed, None, &mut transcript, &mut slurm).await {
                let text = format!("some logs are lost: {error:#}");
                spools.warnings.warn(Subject::Background, Problem::Loss, &text);
            }
            let marker = spools.volunteer();
            feed.detach();
            spools.linger(marker).await;
        }
        Ok(())
    };
    let ((), sent) = tokio::join!(spools.linger(marker), send_background);
    sent
}

/// Where the entries of one feed go. Each feed has its own, because the job's lines must be safe when the job exits, at which
/// a scheduler may kill the shipper.
struct Outlet<'a> {
    args: &'a Args,
    spools: &'a Spools<'a>,
    spool: Result<PrivateDir>,
    server: Arc<Server>,
}

impl<'a> Outlet<'a> {
    fn new(args: &'a Args, client: &Result<Client>, spools: &'a Spools<'a>, subject: Subject) -> Self {
        let spool = spools.create();
        let server = Arc::new(Server::new(args, client, &spool, &spools.warnings, subject));
        Self { args, spools, spool, server }
    }

    /// Sends the entries of `feed` until it ends, and leaves the unsent ones in an abandoned spool.
    async fn send(
        self,
        feed: &Feed,
        judge: Option<Judge>,
        transcript: &mut Transcript,
        slurm: &mut Controller,
    ) -> Result<()> {
        let Self { args, spools, spool, server } = self;
        let (sender, worker) =
            Sender::open(vec![(server.clone(), spools.send_settings(spool.as_ref().ok()))]);
        let producer = sender.producer("", InputKind::Unblockable);
        let mut follower =
            Follower { args, server: &server, transcript, slurm, batch: Batch::default(), producer };

        let stop = CancellationToken::new();
        let send = async {
            let _stop = stop.drop_guard_ref();
            let exit_time = tokio::select! {
                exit_time = follower.follow(receive(feed, judge)) => exit_time?,
                never = spools.resend_periodically() => match never {},
            };

            let deadline = Instant::now() + exit_time.plus(EXIT_WAIT).since(SystemClock.now()).min(EXIT_WAIT);
            if feed.is_orphaned() {
                // Whoever has killed the job may be deleting its temporary directory, which a new file would make fail.
                let _ = timeout_at(deadline, sender.drained()).await;
            } else if timeout_at(deadline, server.drain(&sender)).await == Ok(true) {
                // Under a scheduler, this is the only chance that a short job has.
                let _ = timeout_at(deadline, spools.resend()).await;
            }
            anyhow::Ok(())
        };
        let (sent, unsent) = tokio::join!(send, worker.run(stop.clone()));
        sent?;

        server.report_unsent(unsent?);
        if spool.is_ok_and(|spool| spools.leave(spool) > 0) {
            server
                .warn(Problem::Loss, "deleted the unsent logs of earlier jobs, which exceeded --spool-size");
        }
        Ok(())
    }
}

async fn connect(args: &Args) -> Result<Client> {
    let reporter = Reporter::new(true);
    let client = Client::new(args.connection.resolve(env_var)?, reporter.clone())?;
    args.input.push_client(&client, &reporter, false).await
}

fn start_judge(args: &Args, identity: &Identity, feed: &Feed) -> Judge {
    feed.set_exit_code(None);
    let site = args.verdict.load_known_failures();
    Judge::new(
        site.inspect_err(|error| write_stderr(&format!("using only the built-in known failures: {error:#}")))
            .unwrap_or_default(),
        identity,
    )
}

fn receive(feed: &Feed, mut judge: Option<Judge>) -> mpsc::Receiver<Event> {
    let (sender, events) = mpsc::channel(CHANNEL_CAPACITY);
    let feed = feed.clone();
    // The loop ends with the feed.
    drop(blocking(move || {
        while let Some(mut event) = feed.next() {
            if let Some(run) = judge.as_mut().and_then(|judge| judge.add(&event))
                && let Some(verdict) = run.describe_verdict()
            {
                write_stderr(&format!("verdict: {verdict}"));
                feed.set_exit_code(run.next.verdict.map(crate::runs::verdict::exit_code));
                // The time for sending the last lines begins only now.
                event.time = SystemClock.now();
            }
            if sender.blocking_send(event).is_err() {
                return;
            }
        }
    }));
    events
}

/// Turns the events of the job into batches.
struct Follower<'a> {
    args: &'a Args,
    server: &'a Server,
    transcript: &'a mut Transcript,
    slurm: &'a mut Controller,
    batch: Batch,
    producer: Producer,
}

impl Follower<'_> {
    /// Submits all entries of a feed, and returns the time of its end.
    async fn follow(&mut self, mut events: mpsc::Receiver<Event>) -> Result<Timestamp> {
        let mut latest = SystemClock.now();
        loop {
            self.batch_entries().await?;

            let idle = self.transcript.deadline().since(SystemClock.now()).min(self.time_to_flush());
            let event = tokio::select! {
                biased;
                event = events.recv() => event,
                () = sleep(idle) => {
                    self.transcript.advance(SystemClock.now());
                    continue;
                }
            };

            let Some(event) = event else { return self.flush().await.map(|()| latest) };
            if matches!(event.message, Message::Skipped(_)) {
                self.server.warn(
                    Problem::Loss,
                    "the command writes faster than its logs can be read; skipping some",
                );
            }
            if let Message::WriteFailed(errno) = event.message {
                let error = std::io::Error::from_raw_os_error(errno);
                self.server.warn(Problem::Output, &format!("failed to write the command's output: {error}"));
            }
            // The job can die of a signal to all processes before the supervisor has got that signal.
            if matches!(event.message, Message::Terminated | Message::Exit(TERMINATED_CODE))
                && let Some(state) = self.slurm.final_state().await
            {
                self.transcript.set_slurm_state(state, event.time);
            }
            latest = event.time;
            self.transcript.add(event);
        }
    }

    async fn batch_entries(&mut self) -> Result<()> {
        for entry in self.transcript.take_entries() {
            let unlabeled = entry.without_labels();
            if self.batch.bytes() + unlabeled.encoded_len() > self.args.batch_bytes as usize {
                self.flush().await?;
            }
            self.batch.add(&entry.labels, unlabeled);
        }

        if self.time_to_flush().is_zero() {
            self.flush().await?;
        }
        Ok(())
    }

    fn time_to_flush(&self) -> Duration {
        self.batch
            .opened_at()
            .map_or(Duration::MAX, |opened| self.args.batch_wait.saturating_sub(opened.elapsed()))
    }

    async fn flush(&mut self) -> Result<()> {
        let batch = std::mem::take(&mut self.batch);
        if !batch.is_empty() {
            let push = Push { tenant: String::new(), bytes: batch.bytes() as u64, batch: batch.encode()? };
            self.producer.submit(vec![vec![push]]).await;
        }
        Ok(())
    }
}
