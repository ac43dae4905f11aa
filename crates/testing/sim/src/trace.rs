//! The event trace of a run: a digest for determinism checks, and the most recent events for debugging.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3;

const MAX_RECENT_EVENTS: usize = 600;

/// A summary of all events in a trace, for comparing runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceDigest {
    /// XXH3 hash of the events and their simulated times.
    pub checksum: u64,
    /// Number of events.
    pub events: u64,
}

/// Handle to the trace. Clones share it.
#[derive(Clone)]
pub(crate) struct Trace(Arc<Mutex<Events>>);

struct Events {
    started_at: Instant,
    recent: VecDeque<String>,
    hasher: Xxh3,
    count: u64,
    print_events: bool,
}

impl Trace {
    pub(crate) fn new(print_events: bool) -> Self {
        let started_at = Instant::now();
        let recent = VecDeque::new();
        let hasher = Xxh3::new();
        Self(Arc::new(Mutex::new(Events { started_at, recent, hasher, count: 0, print_events })))
    }

    /// Records an event at the current simulated time.
    pub(crate) fn record(&self, event: fmt::Arguments<'_>) {
        let mut events = self.0.lock();
        let line = format!("{:>10.3} {event}", events.started_at.elapsed().as_secs_f64());
        events.hasher.update(line.as_bytes());
        events.count += 1;
        if events.print_events {
            eprintln!("{line}");
        }
        if events.recent.len() == MAX_RECENT_EVENTS {
            events.recent.pop_front();
        }
        events.recent.push_back(line);
    }

    pub(crate) fn digest(&self) -> TraceDigest {
        let events = self.0.lock();
        TraceDigest { checksum: events.hasher.digest(), events: events.count }
    }

    /// Returns the most recent events, oldest first.
    pub(crate) fn tail(&self) -> Vec<String> {
        self.0.lock().recent.iter().cloned().collect()
    }
}

/// Records an event in a [`Trace`], with `format!` arguments.
macro_rules! trace_event {
    ($trace:expr, $($event:tt)*) => { $trace.record(format_args!($($event)*)) };
}
pub(crate) use trace_event;
