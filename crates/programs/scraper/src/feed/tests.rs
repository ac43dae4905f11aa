//! Tests of the path from lines to stored entries, across timeouts and restarts.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use skald_formats::lines::MAX_LINE_BYTES;
use skald_model::time::SECOND;

use super::testing::{Harness, cri};
use super::*;

const OWN_TIME: &str = r"[regex: {expression: '^(?P<t>\d+) '}, timestamp: {source: t, format: Unix}]";
const TRAINING: &str = "[cri: , progress: , launcher: , traceback: ]";
const MULTILINE: &str = "[cri: , launcher: , multiline: {firstline: 'Traceback|INFO', max_lines: 3}]";

/// A precise timestamp, as container runtimes write it.
const START: Timestamp = 100 * SECOND + 1;

fn bar(steps: std::ops::Range<usize>) -> String {
    steps.map(|step| format!("\rEpoch 1:  5%|###| {step}/9000 [01:02<03:04, 9.87it/s]")).collect()
}

/// Splits `line` as containerd does. The last fragment is partial too, unless `is_complete`.
fn fragments(line: &str, is_complete: bool) -> Vec<String> {
    let chunks: Vec<_> = line.as_bytes().chunks(16 << 10).collect();
    let fragment = |(index, chunk): (usize, &&[u8])| {
        let flag = if is_complete && index + 1 == chunks.len() { 'F' } else { 'P' };
        cri(START + 1000 * index as i64, &format!("stderr {flag} {}", str::from_utf8(chunk).unwrap()))
    };
    chunks.iter().enumerate().map(fragment).collect()
}

#[test]
fn restart_skips_acknowledged_lines_behind_buffered_one() {
    let mut harness = Harness::new("[cri: ]");
    harness.write(["stdout P head-", "stderr P bar-", "stdout F tail"].map(|rest| cri(START, rest)));
    assert_eq!(harness.finish(), ["head-tail"]);
    harness.restart();
    harness.wait(0);
    harness.restart();
    harness.write([cri(START, "stderr F done")]);
    assert_eq!(harness.finish(), ["bar-done", "head-tail"]);
    assert!(harness.is_acknowledged());
}

#[test]
fn plain_file_has_no_state() {
    let mut harness = Harness::new("[progress: , launcher: , traceback: ]");
    harness.write(["same", "same"]);
    assert_eq!(harness.finish(), ["same", "same"]);
    assert_eq!(harness.snapshot(0), checkpoint::Snapshot { position: 10, state: FeedState::default() });
}

#[test]
fn equal_lines_survive_and_resend_is_stored_once() {
    let mut harness = Harness::new(OWN_TIME);
    let record = ["5 overflow", "  at f", "  at f"];
    harness.write(record.repeat(2).into_iter().take(5));
    harness.wait(0);
    harness.write(["  at f"].into_iter().chain(record));
    harness.send(0);
    harness.restart();
    assert_eq!(harness.finish().len(), 9);
    assert!(harness.stored.iter().all(|entry| entry.timestamp / SECOND == 5));
}

#[test]
fn packed_resend_is_stored_once() {
    let mut harness = Harness::new("[cri: , pack: {labels: [stream]}]");
    harness.write([cri(START, "stdout F line")]);
    harness.send(SECOND);
    assert_eq!(harness.lines().len(), 1);
    harness.restart();
    assert_eq!(harness.finish().len(), 1);
}

#[test]
fn equal_lines_survive_rotation_and_shared_stream() {
    let mut harness = Harness::new(&OWN_TIME.replace("}]", "}, labeldrop: [filename]]"));
    for name in ["a", "a", "b", "c"] {
        let file = harness.add_file(name);
        harness.write_to(file, b"5 overflow");
        harness.write_to(file, b"5 overflow");
    }
    assert_eq!(harness.finish().len(), 8);
}

#[test]
fn separates_equal_received_lines_unless_sender_may_resend() {
    for (source, expected) in [(TimeSource::Generated, 3), (TimeSource::Logged, 3), (TimeSource::Upstream, 1)]
    {
        let mut harness = Harness::new("[]");
        let labels = harness.feed.new_label_set([("job", "a")]);
        for _ in 0..3 {
            let mut writer = harness.feed.line_writer(b"same", &labels, 0);
            writer.push_with_metadata(EntryTime::new(SECOND, source), &[], Origin::default(), 0);
        }
        assert_eq!(harness.finish().len(), expected, "{source:?}");
    }
}

#[test]
fn rate_limit_applies_to_received_lines() {
    let mut harness = Harness::new("[]");
    harness.feed.line_limit =
        Some(LineLimit { limiter: Arc::new(Mutex::new(RateLimiter::new(1.0, 1.0))), drops_excess: true });
    let labels = harness.feed.new_label_set([("job", "a")]);
    for line in ["first", "second"] {
        let time = EntryTime::new(SECOND, TimeSource::Logged);
        harness.feed.line_writer(line.as_bytes(), &labels, 0).push_with_metadata(
            time,
            &[],
            Origin::default(),
            0,
        );
    }
    assert_eq!(harness.finish(), ["first"]);
}

#[test]
fn untracked_partial_line_is_flushed_at_end() {
    let mut harness = Harness::new("[cri: ]");
    harness.feed.unregister_file(1);
    let labels = harness.feed.new_label_set([("job", "a")]);
    let line = cri(START, "stdout P last");
    harness.feed.line_writer(line.as_bytes(), &labels, 0).push(0, line.len(), 0, Origin::default(), 0);
    assert_eq!(harness.finish(), ["last"]);
}

#[test]
fn splits_oversized_lines_into_ordered_pieces() {
    let line = format!("5 {} end", "x".repeat(3 * MAX_LINE_BYTES));
    let mut harness = Harness::new(OWN_TIME);
    harness.write([&line, &line]);
    assert!(harness.finish().concat() == line.repeat(2));
    assert!(harness.lines().iter().all(|piece| piece.len() <= MAX_LINE_BYTES));
    assert_eq!(harness.metrics.lines.split.get(), 2);
}

#[test]
fn splits_line_that_replacement_characters_would_make_oversized() {
    let mut harness = Harness::new("[]");
    harness.write([vec![0xff; MAX_LINE_BYTES / 2]]);
    assert_eq!(harness.finish().len(), 2);
    assert!(harness.lines().concat() == "\u{fffd}".repeat(MAX_LINE_BYTES / 2));
}

#[test]
fn cri_loses_no_text_of_long_lines() {
    for line in [bar(0..9000) + "ERROR out of memory", "word ".repeat(500_000) + "ERROR out of memory"] {
        let mut harness = Harness::new("[cri: ]");
        harness.write(fragments(&line, true));
        assert!(harness.finish().concat() == line);
        assert!(harness.lines().last().unwrap().ends_with("ERROR out of memory"));
    }
}

#[test]
fn running_bar_is_visible_and_its_error_is_whole() {
    let mut harness = Harness::new(TRAINING);
    harness.write([cri(START, &format!("stderr P {}ERROR out of", bar(0..3)))]);
    harness.wait(9 * SECOND);
    assert_eq!(harness.lines(), [""; 0]);
    harness.wait(SECOND);
    assert_eq!(harness.lines(), [&bar(1..2)[1..]]);
    harness.restart();
    harness.write([cri(START + 11 * SECOND, "stderr F  memory")]);
    assert_eq!(harness.finish(), [&bar(1..2)[1..], "ERROR out of memory", &bar(2..3)[1..]]);
}

#[test]
fn buffered_lines_stay_within_budget() {
    let mut harness = Harness::new("[cri: ]");
    let line = "x".repeat(MAX_BUFFERED_BYTES / 32);
    for name in 0..48 {
        let file = harness.add_file(&name.to_string());
        harness.write_to(file, cri(START, &format!("stdout P {line}")).as_bytes());
        assert!(harness.feed.pipeline.buffered_bytes() <= MAX_BUFFERED_BYTES);
    }
    (0..3).for_each(|_| harness.wait(60 * SECOND));
    assert_eq!(harness.stored.iter().map(|entry| entry.line.len()).sum::<usize>(), 48 * line.len());
    assert!(harness.is_acknowledged());
}

#[test]
fn late_continuation_keeps_its_timestamp() {
    for is_backlog in [false, true] {
        let mut harness = Harness::new(MULTILINE);
        let late = START + 7200 * SECOND;
        harness.write([cri(START, "stderr F INFO start")]);
        harness.wait(if is_backlog { 0 } else { late - START });
        harness.write([cri(late, "stderr F oops"), cri(late + 1, "stderr F MemoryError")]);
        assert_eq!(harness.finish(), ["INFO start", "oops\nMemoryError"]);
        assert_eq!(harness.stored.last().unwrap().timestamp, late);
    }
}

#[test]
fn backpressure_suspends_timeouts() {
    let mut harness = Harness::new("[multiline: {firstline: '^#'}]");
    harness.write(["# first"]);
    harness.feed.throttled_until = harness.now + 60 * SECOND;
    harness.wait(0);
    harness.wait(60 * SECOND);
    harness.write(["second"]);
    assert_eq!(harness.finish(), ["# first\nsecond"]);
}

#[test]
fn joins_line_across_rotation() {
    let mut harness = Harness::new("[cri: ]");
    harness.write([cri(START, "stdout P head-")]);
    let next = harness.add_file("a");
    harness.write_to(next, cri(START, "stdout P middle-").as_bytes());
    harness.wait(0);
    assert_eq!((harness.snapshot(0).position, harness.snapshot(next).position), (0, 0));
    harness.write_to(next, cri(START, "stdout F tail").as_bytes());
    assert_eq!(harness.finish(), ["head-middle-tail"]);
    assert!(harness.is_acknowledged());
}

/// What happens after a line is written.
#[derive(Clone, Copy, Debug)]
enum Event {
    Nothing,
    Send,
    Acknowledge,
    /// The collector crashes, and its unacknowledged deliveries may or may not have been stored.
    Crash,
}

/// Generates the text of a CRI line after the timestamp, the delay before it, and the event after it.
fn steps() -> impl Strategy<Value = Vec<(String, i64, Event)>> {
    let content = prop::sample::select(vec![
        "INFO step",
        "",
        "Traceback (most recent call last):",
        "  File x",
        "KeyError: 7",
        "[rank1]: Traceback (most recent call last):",
        "[rank1]:   File x",
        "[rank1]: KeyError: 7",
        "\r 5%|#| 1/9 [00:01<00:08, 1.0it/s]\r 9%|#| 2/9 [00:02<00:07, 1.0it/s]",
    ]);
    let head =
        prop::sample::select(vec!["stdout F", "stderr F", "stderr F", "stderr F", "stdout P", "stderr P"]);
    let line = (head, content).prop_map(|(head, content)| format!("{head} {content}"));
    let delay =
        prop::sample::select(vec![0, 0, 1000, 1000, 1000, 1000, 4 * SECOND, 11 * SECOND, 61 * SECOND]);
    let event = prop::sample::select(vec![Event::Nothing, Event::Send, Event::Acknowledge, Event::Crash]);
    prop::collection::vec((line, delay, event), 0..30)
}

proptest! {
    // Set `PROPTEST_RNG_SEED` and `PROPTEST_CASES` to explore further.
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn crashes_do_not_change_stored_entries(steps in steps(), stages in prop::sample::select(vec![TRAINING, MULTILINE])) {
        let run = |has_crashes: bool| {
            let (mut harness, mut time, mut in_flight) = (Harness::new(stages), START, vec![]);
            for (line, delay, event) in &steps {
                time += delay;
                let end = harness.now + delay;
                if *delay >= SECOND {
                    // The job wakes up at each deadline.
                    in_flight.extend(harness.send(0));
                    while let Some(tick) = harness.feed.next_tick().filter(|tick| *tick < end) {
                        in_flight.extend(harness.send(tick - harness.now));
                    }
                }
                harness.now = end;
                harness.write([cri(time, line)]);
                match event {
                    Event::Crash if has_crashes => {
                        in_flight.clear();
                        harness.restart();
                    }
                    Event::Nothing | Event::Crash => {}
                    Event::Send => in_flight.extend(harness.send(0)),
                    Event::Acknowledge => {
                        in_flight.extend(harness.send(0));
                        in_flight.drain(..).for_each(|delivery| delivery.acknowledge());
                    }
                }
            }
            in_flight.iter().for_each(Delivery::acknowledge);
            (0..4).for_each(|_| harness.wait(61 * SECOND));
            assert!(harness.is_acknowledged());
            harness.stored
        };
        prop_assert_eq!(run(true), run(false));
    }
}
