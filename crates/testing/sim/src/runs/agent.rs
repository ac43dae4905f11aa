//! Sends what a program logs, in order and at least once.

use std::collections::BTreeMap;
use std::time::Duration;

use skald_formats::state_report::{self, Occasion, REPEAT_INTERVAL};
use skald_model::batch::Entries;
use skald_model::time::TimestampExt as _;
use skald_model::{EntryRef, Push, PushLabels, PushStream, TenantId, Timestamp};
use tokio::time::{Instant, sleep};

use super::program::{Fate, Line, Program};
use crate::Cluster;
use crate::trace::trace_event;

pub(super) const BATCH_WAIT: Duration = Duration::from_secs(4);
/// After a day of failures, an agent tries about once a minute.
const BACKOFF_DIVISOR: u32 = 1500;

pub(super) async fn send_output(cluster: &Cluster, program: &Program) {
    let mut unsent = &program.lines[..];
    while let Some(next) = unsent.first() {
        wait_until(cluster, program, next.time.plus(BATCH_WAIT)).await;
        let (batch, rest) = unsent.split_at(unsent.partition_point(|line| line.time <= cluster.now()));
        send(cluster, program, batch).await;
        program.delivered_at.lock().extend(batch.last().map(|line| [line.time, cluster.now()]));
        unsent = rest;
    }

    // The outage may begin after the last line. Until it is over, a job that hangs is rightly taken for lost.
    if program.fate == Fate::Hangs {
        sleep(program.agent_outage.end.since(cluster.now())).await;
    }
}

/// Repeats the reports that are not final, for as long as the job exists.
pub(super) async fn repeat_reports(cluster: &Cluster, program: &Program) {
    let mut time = program.start.plus(REPEAT_INTERVAL);
    while program.is_reported() && (time < program.end || program.fate == Fate::Hangs) {
        wait_until(cluster, program, time).await;
        send(cluster, program, &current_reports(program, time, Occasion::Repetition)).await;
        time = time.plus(REPEAT_INTERVAL);
    }
}

/// Says anew how things are, and then sends the earlier reports, the newest first. They may overtake the job's lines.
pub(super) async fn restart_collector(cluster: &Cluster, program: &Program) {
    let Some(restart) = program.collector_restart else { return };
    wait_until(cluster, program, restart).await;
    send(cluster, program, &current_reports(program, restart, Occasion::Change)).await;

    for (time, report) in program.reports.iter().rev().filter(|(time, _)| *time <= restart) {
        let line = Line {
            time: time + 1,
            stream: state_report::LABEL_VALUE,
            text: report.to_line(Occasion::Change),
        };
        send(cluster, program, &[line]).await;
    }
}

/// Returns the latest report of each part at `time`, with that time.
fn current_reports(program: &Program, time: Timestamp, occasion: Occasion) -> Vec<Line> {
    let earlier = program.reports.iter().filter(|(written_at, _)| *written_at <= time);
    let latest: BTreeMap<_, _> = earlier.map(|(_, report)| (&report.part, report)).collect();
    let due = latest.into_values().filter(|report| occasion == Occasion::Change || !report.state.is_final());
    due.map(|report| Line { time, stream: state_report::LABEL_VALUE, text: report.to_line(occasion) })
        .collect()
}

async fn wait_until(cluster: &Cluster, program: &Program, time: Timestamp) {
    let time = if program.agent_outage.contains(time) { program.agent_outage.end } else { time };
    sleep(time.since(cluster.now())).await;
}

async fn send(cluster: &Cluster, program: &Program, lines: &[Line]) {
    push(cluster, &cluster.0.tenant, || to_push(program, lines)).await;
}

/// Sends the push that `build` returns until it is acknowledged.
pub(super) async fn push(cluster: &Cluster, tenant: &TenantId, build: impl Fn() -> Push) {
    let started = Instant::now();
    loop {
        // The trace has each failed call.
        if let Ok(rejections) = cluster.distributor().push(tenant, build()).await {
            if let Some(error) = rejections.to_error() {
                trace_event!(cluster.0.trace, "entries were rejected: {error}");
            }
            return;
        }
        sleep(BATCH_WAIT.max(started.elapsed() / BACKOFF_DIVISOR)).await;
    }
}

fn to_push(program: &Program, lines: &[Line]) -> Push {
    let mut streams = Vec::new();
    let mut refs = Vec::new();
    let mut body = Vec::new();
    for lines in lines.chunk_by(|a, b| a.stream == b.stream) {
        let entries = refs.len() as u32..(refs.len() + lines.len()) as u32;
        streams.push(PushStream { labels: PushLabels::Set(program.labels(lines[0].stream)), entries });

        for Line { time, text, .. } in lines {
            refs.push(EntryRef {
                timestamp: time + program.skew,
                line_start: body.len() as u32,
                line_len: text.len() as u32,
                metadata_start: 0,
                metadata_len: 0,
            });
            body.extend_from_slice(text.as_bytes());
        }
    }
    Push { streams, entries: Entries { body: body.into(), refs, ..Entries::default() }, ..Push::default() }
}
