//! Two replicas, of which one is killed. Every push must still be acknowledged: the other replica writes it to the table
//! first. Then the other one is killed, too, and loses its disk, and nothing may be missing.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use skald_harness::cluster::members::{Members, Plan};
use skald_harness::push::{Entry, Stream, as_protobuf};
use skald_harness::server::Client;
use skald_harness::{answer, clock};

/// Settings as in production, where they matter here.
const SETTINGS: &str = "\
ingester:
  instance_id: {name}
limits_config:
  discover_log_levels: false
  discover_service_name: []
";
/// Threads that push.
const PUSHERS: u64 = 4;
/// The time for which both replicas are there, and then one.
const WHOLE: Duration = Duration::from_secs(3);
const HALF: Duration = Duration::from_secs(20);
/// The limit of a query, which must be above the number of entries that it finds.
const PAGE: usize = 5000;

/// The entries that the pushers have sent.
#[derive(Default)]
struct Pushed {
    /// The next number of an entry.
    next: AtomicU64,
    lines: Mutex<BTreeSet<String>>,
    refused: Mutex<Vec<String>>,
    /// The begin of each push, with the time that it took.
    took: Mutex<Vec<(Instant, Duration)>>,
    stop: AtomicBool,
}

/// Runs this part of the test. Returns what is wrong.
pub(super) fn run(binary: &Path) -> Result<Vec<String>> {
    let directory = tempfile::Builder::new().prefix("skald-two-").tempdir().context("no directory")?;
    let plan = Plan::small(binary, directory.path(), 2, SETTINGS);
    let mut members = Members::new(&Plan { ingesters: 2, queriers: 1, ..plan })?;
    members.start_all()?;
    let door = members.doors().remove(0);
    let (start, pushed) = (clock::now(), Pushed::default());
    let (killed, objects, seconds) = thread::scope(|scope| {
        for _ in 0..PUSHERS {
            scope.spawn(|| push(&door, start, &pushed));
        }
        let outcome = outage(&mut members, &door, start, &pushed);
        pushed.stop.store(true, Ordering::Relaxed);
        outcome
    })?;
    let mut findings = std::mem::take(&mut *pushed.refused.lock().expect("no thread panics with it"));
    let mut took: Vec<_> = pushed.took.lock().expect("no thread panics with it").clone();
    took.retain(|(begin, _)| *begin > killed);
    let mut took: Vec<Duration> = took.into_iter().map(|(_, took)| took).collect();
    took.sort_unstable();
    ensure!(!took.is_empty(), "nothing was pushed while one replica was gone");
    println!(
        "cluster-test: one of two replicas gone for {seconds:.0} s: {} pushes acknowledged, half of them within {:?}, 99 % \
         within {:?}, all within {:?}; {:.1} objects per second",
        took.len(),
        took[took.len() / 2],
        took[took.len() * 99 / 100],
        took[took.len() - 1],
        objects as f64 / seconds
    );

    // The log of the one that went on is lost, and the other one comes back.
    members.ingesters[1].kill()?;
    members.ingesters[1].lose_data()?;
    for member in &mut members.ingesters {
        member.spawn()?;
    }
    for member in &mut members.ingesters {
        member.wait_ready()?;
    }
    let acknowledged = pushed.lines.lock().expect("no thread panics with it").clone();
    let seen = with_retries(|| read(&door, start, pushed.next.load(Ordering::Relaxed)))?;
    let missing = acknowledged.iter().filter(|line| !seen.contains(line)).count();
    let distinct: BTreeSet<_> = seen.iter().collect();
    if missing > 0 || distinct.len() != seen.len() {
        findings.push(format!(
            "after both of two replicas were killed, {missing} of {} acknowledged entries are missing, and {} are there \
             twice",
            acknowledged.len(),
            seen.len() - distinct.len()
        ));
    }
    members.stop_all()?;
    Ok(findings)
}

/// Kills one of two ingesters, and looks at the other one for a while. Returns the time of the kill, the number of objects
/// that were written since, and the seconds.
fn outage(members: &mut Members, door: &Client, start: i64, pushed: &Pushed) -> Result<(Instant, u64, f64)> {
    sleep(WHOLE);
    members.ingesters[0].kill()?;
    let (killed, before) = (Instant::now(), files(&members.tables())?);
    while killed.elapsed() < HALF {
        let acknowledged = pushed.lines.lock().expect("no thread panics with it").len();
        let seen = read(door, start, pushed.next.load(Ordering::Relaxed));
        let seen = seen.context("a query was not answered while one of two replicas was gone")?;
        ensure!(seen.len() >= acknowledged, "a query found {} of {acknowledged} entries", seen.len());
        sleep(Duration::from_millis(200));
    }
    Ok((killed, files(&members.tables())? - before, killed.elapsed().as_secs_f64()))
}

/// Pushes one entry after the other until it is told to stop. Each has to be acknowledged at once.
fn push(door: &Client, start: i64, pushed: &Pushed) {
    while !pushed.stop.load(Ordering::Relaxed) {
        let number = pushed.next.fetch_add(1, Ordering::Relaxed);
        let line = format!("entry {number}");
        let labels = vec![("job".to_owned(), "two".to_owned()), ("n".to_owned(), (number % 3).to_string())];
        let entry = Entry { timestamp: time_of(start, number), line: line.clone(), metadata: Vec::new() };
        let begin = Instant::now();
        let outcome =
            as_protobuf(&[Stream { labels, entries: vec![entry] }]).and_then(|body| door.push(&body));
        match outcome {
            Ok(answer) if answer.status == 204 => {
                pushed.lines.lock().expect("no thread panics with it").insert(line);
                pushed.took.lock().expect("no thread panics with it").push((begin, begin.elapsed()));
            }
            other => {
                let text = other.map_or_else(|e| format!("{e:#}"), |a| format!("{}: {}", a.status, a.text()));
                let mut refused = pushed.refused.lock().expect("no thread panics with it");
                refused.push(format!("with one of two replicas gone, a push was refused: {text}"));
            }
        }
        sleep(Duration::from_millis(20));
    }
}

fn time_of(start: i64, number: u64) -> i64 {
    start + number as i64 * 1_000_000
}

/// Returns the lines of all entries up to `end`.
fn read(door: &Client, start: i64, end: u64) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for first in (0..end).step_by(PAGE - 1) {
        let last = (first + PAGE as u64 - 1).min(end);
        let (from, to) = (time_of(start, first).to_string(), time_of(start, last).to_string());
        let limit = PAGE.to_string();
        let parameters = [("query", "{job=\"two\"}"), ("start", &from), ("end", &to), ("limit", &limit)];
        let answer = door.get("/loki/api/v1/query_range", &parameters)?.json()?;
        lines.extend(answer::entries(&answer)?.into_iter().map(|(_, entry)| entry.line));
    }
    Ok(lines)
}

/// Tries again for a while: members that have just started are not known to everybody.
fn with_retries<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    let begin = Instant::now();
    loop {
        match attempt() {
            Err(_) if begin.elapsed() < Duration::from_secs(30) => sleep(Duration::from_millis(200)),
            outcome => return outcome,
        }
    }
}

/// Returns the number of files in a directory and below it.
fn files(directory: &Path) -> Result<u64> {
    let mut count = 0;
    let entries = std::fs::read_dir(directory).with_context(|| format!("no {}", directory.display()))?;
    for entry in entries {
        let entry = entry?;
        count += if entry.file_type()?.is_dir() { files(&entry.path())? } else { 1 };
    }
    Ok(count)
}
