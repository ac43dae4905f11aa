//! Scores the detection of hangs on a log, as if a scheduler called its job running.
//!
//! ```sh
//! cargo run -p skald-diagnosis --example replay LINES < job.log   # the status 12 minutes after so many lines, at 2 s a line
//! cargo run -p skald-diagnosis --example replay < job.log         # its hours, and its false stalls at its own times
//! ```

use std::io::{self, BufRead as _, Write as _};

use skald_diagnosis::{Evidence, Job, Line, Status};
use skald_formats::state_report::{State, StateReport};
use skald_model::LabelsRef;
use skald_model::time::{MINUTE, SECOND, Timestamp};
use skald_records::line_time;

const START: Timestamp = 1_800_000_000 * SECOND;

fn main() -> io::Result<()> {
    let mut lines = Vec::new();
    for (text, number) in io::stdin().lock().split(b'\n').zip(0..) {
        lines.push(
            Line { time: START + 2 * SECOND * number, ..Line::default() }
                .with_entry(&text?, LabelsRef::EMPTY),
        );
    }

    if let Some(count) = std::env::args().nth(1).and_then(|count| count.parse().ok()) {
        lines.truncate(count);
        return writeln!(io::stdout(), "{}", status(&lines, 12 * MINUTE));
    }

    let mut latest = 0;
    for line in &mut lines {
        let written = line_time::find(line.stored().as_bytes()).filter(line_time::LineTime::has_year);
        latest = latest.max(written.and_then(|time| time.resolve(&chrono::Utc, START)).unwrap_or(0));
        line.time = latest;
    }
    lines.retain(|line| line.time > 0);

    // A stall is false if the run goes on within 30 minutes.
    let gaps = lines.windows(2).map(|pair| pair[1].time - pair[0].time).zip(1..);
    let stalls = gaps.filter(|(gap, count)| {
        (8 * MINUTE..30 * MINUTE).contains(gap) && status(&lines[..*count], *gap) == Status::Stalled
    });
    let hours = (latest - lines.first().map_or(0, |line| line.time)) as f64 / (60 * MINUTE) as f64;
    writeln!(io::stdout(), "{hours:.1} {}", stalls.count())
}

fn status(lines: &[Line], silence: i64) -> Status {
    let [first, .., last] = lines else { return Status::Unknown };
    let now = last.time + silence;
    let report = StateReport {
        id: "1".into(),
        state: State::Running,
        start_second: Some(first.time / SECOND),
        ..StateReport::default()
    };

    let mut evidence = Evidence::from_lines(lines.to_vec());
    if let Some(job) = Job::new([(first.time, report.clone()), (now, report)]) {
        evidence.add_job(job, last.time);
    }
    evidence.diagnose(now).status
}
