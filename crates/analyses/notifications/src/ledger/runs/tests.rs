use std::collections::BTreeSet;

use proptest::prelude::*;
use serde_json::json;
use skald_diagnosis::{Rfc3339, Run};
use skald_model::time::{DAY, MINUTE, SECOND};

use super::*;

const START: Timestamp = 1000 * DAY;

fn id<T: serde::de::DeserializeOwned>(number: i64) -> T {
    serde_json::from_value(json!(format!("{number:016x}"))).unwrap()
}

/// Returns an event that the built-in rule does not select. Its last line is of the same minute.
fn event(run: u64, minute: i64, kind: EventKind, status: Status) -> Event {
    let time = START + minute * MINUTE;
    let stored = RunEvent {
        time,
        kind,
        locator: Default::default(),
        run: Run { status, last: Rfc3339(time), ..Run::default() },
        is_history: false,
        is_late: false,
        execution: Some(id(minute)),
        incident: None,
        corrects: None,
        resolves: Vec::new(),
        is_aside: false,
        entries: 0,
    };
    Event { stored, run, schedule: None, entry: 0, is_match: false }
}

/// Returns the first event of the incident whose ID is `minute`.
fn failure(run: u64, minute: i64, cause: &str) -> Event {
    let mut event = matching(event(run, minute, EventKind::Ended, Status::Failed));
    event.stored.incident = Some(Incident {
        id: id(minute),
        opened_at: event.stored.time,
        is_follow_up: false,
        times: TimeRange::new(START, START),
    });
    event.stored.run.signature = cause.to_owned();
    event
}

fn follow_up(first: &Event, minute: i64, cause: &str) -> Event {
    let mut event = later(first, minute);
    event.stored.incident.as_mut().unwrap().is_follow_up = true;
    event.stored.run.signature = cause.to_owned();
    event
}

fn later(first: &Event, minute: i64) -> Event {
    let mut event = first.clone();
    event.stored.time = START + minute * MINUTE;
    event
}

fn correction(run: u64, minute: i64, incidents: &[i64]) -> Event {
    let mut event = event(run, minute, EventKind::Resumed, Status::Running);
    event.stored.corrects = Some(Status::Failed);
    event.stored.resolves = incidents.iter().copied().map(id).collect();
    event
}

fn matching(event: Event) -> Event {
    Event { is_match: true, ..event }
}

fn history(mut event: Event) -> Event {
    event.stored.is_history = true;
    event
}

/// Returns the end of the run that a schedule has started in `minute`. Without a `cause`, it has succeeded.
fn scheduled(minute: i64, cause: &str) -> Event {
    let run = minute as u64;
    let event = if cause.is_empty() {
        event(run, minute, EventKind::Ended, Status::Succeeded)
    } else {
        failure(run, minute, cause)
    };
    Event { schedule: Some(1), ..event }
}

fn reloaded(ledger: &Ledger) -> Ledger {
    serde_json::from_str(&serde_json::to_string(ledger).unwrap()).unwrap()
}

fn news(reference: &Reference) -> RunNews {
    let News::Run(news) = reference.news else { panic!("{reference:?}") };
    news
}

fn messages(events: impl IntoIterator<Item = Event>) -> Vec<String> {
    messages_after(Ledger::new(START, START), events)
}

/// Shows `events` to `ledger`, each twice and with a restart in between. Returns the minute and the gist of each message.
fn messages_after(mut ledger: Ledger, events: impl IntoIterator<Item = Event>) -> Vec<String> {
    let mut told = Vec::new();
    for event in events.into_iter().flat_map(|event| [event.clone(), event]) {
        told.extend(ledger.add_event(&event, event.stored.time).unwrap_or_default());
        told.extend(ledger.take_digest(event.stored.time));
        ledger = reloaded(&ledger);
    }

    let describe = |reference: &Reference| {
        let minute = (reference.last - START) / MINUTE;
        match news(reference) {
            RunNews { is_digest: true, .. } => format!("{minute}: {} more", reference.count),
            RunNews { closed_failures: Some(count), .. } => format!("{minute}: closes {count}"),
            RunNews { message: Some(Message::FollowUp), .. } => format!("{minute}: cause"),
            RunNews { message: Some(Message::Correction), .. } => format!("{minute}: correction"),
            _ => minute.to_string(),
        }
    };
    told.iter().map(describe).collect()
}

/// An incident: its run, its cause, and whether it has a follow-up and a correction.
type Story = (u64, u8, bool, bool);

/// Returns stories, and their events in any order. Each comes at least twice, and some are followed by a restart.
fn any_stories() -> impl Strategy<Value = (Vec<Story>, Vec<(Event, bool)>)> {
    prop::collection::vec((0..2u64, 0..2u8, any::<bool>(), any::<bool>()), 1..14).prop_flat_map(|stories| {
        let mut events = Vec::new();
        for ((run, cause, has_follow_up, is_resolved), minute) in stories.iter().copied().zip(1..) {
            let first = failure(run, minute, &cause.to_string());
            events.extend(has_follow_up.then(|| follow_up(&first, minute + 20, &cause.to_string())));
            events.extend(is_resolved.then(|| correction(run, minute + 40, &[minute])));
            events.extend([later(&first, minute + 30), first]);
        }
        events.extend(events.clone());

        let restarts = prop::collection::vec(prop::bool::weighted(0.05), events.len());
        let steps = (Just(events).prop_shuffle(), restarts)
            .prop_map(|(events, restarts)| events.into_iter().zip(restarts).collect());
        (Just(stories), steps)
    })
}

proptest! {
    #[test]
    fn each_incident_and_correction_is_told_once_in_any_order((stories, steps) in any_stories()) {
        let mut ledger = Ledger::new(START, START);
        let mut told = Vec::new();
        for (event, restarts) in steps {
            told.extend(ledger.add_event(&event, START).unwrap_or_default());
            if restarts {
                ledger = reloaded(&ledger);
            }
        }

        let mut counted = 0;
        let mut late_corrections = BTreeSet::new();
        let mut alone = BTreeMap::<_, Vec<_>>::new();
        for ((run, cause, has_follow_up, is_resolved), minute) in stories.into_iter().zip(1..) {
            let positions = |subject: Subject| Vec::from_iter((0..told.len()).filter(|index| news(&told[*index]).identity == subject.key(run)));
            let first = positions(Subject::Incident(Some(id(minute))));
            let follow_ups = positions(Subject::FollowUp(id(minute)));
            let corrections = positions(Subject::Correction(Some(id(minute))));

            prop_assert!(first.len() <= 1);
            let is_told = first.len() == 1;
            let lacked_cause = is_told && told[first[0]].line != Subject::FollowUp(id(minute)).key(run);
            prop_assert_eq!(follow_ups.len(), usize::from(has_follow_up && lacked_cause));
            prop_assert_eq!(corrections.len(), usize::from(is_resolved && is_told));
            prop_assert!(corrections.iter().all(|position| *position > first[0]));
            counted += u64::from(!is_told);
            late_corrections.extend((is_resolved && !is_told).then(|| Subject::Correction(Some(id(minute))).key(run)));
            alone.entry((run, cause)).or_default().push(is_told);
        }

        for series in alone.values() {
            prop_assert_eq!(series.iter().filter(|is_told| **is_told).count(), series.len().min(3));
        }
        // A counted incident is corrected only after its digest, and at most once.
        let mut digested = 0;
        for reference in ledger.take_digest(START + DAY) {
            if news(&reference).is_digest {
                digested += reference.count;
            } else {
                prop_assert!(digested > 0 && late_corrections.remove(&news(&reference).identity));
            }
        }
        prop_assert_eq!(digested, counted);
    }
}

#[test]
fn the_fourth_incident_of_a_run_with_one_cause_goes_into_a_digest() {
    let failures = (1..=6).map(|minute| failure(0, minute, "a"));
    let rest =
        [failure(0, 7, "b"), correction(0, 8, &[4, 5]), correction(0, 9, &[1, 2, 6]), failure(1, 61, "a")];
    assert_eq!(messages(failures.chain(rest)), ["1", "2", "3", "7", "9: correction", "61", "6: 3 more"]);
}

#[test]
fn the_last_message_of_a_crash_loop_says_whether_the_run_works() {
    let mut ledger = Ledger::new(START, START);
    for minute in [1, 3, 5] {
        ledger.add_event(&failure(0, minute, "a"), START).unwrap();
        ledger.add_event(&correction(0, minute + 1, &[minute]), START).unwrap();
    }
    assert_eq!(ledger.add_event(&failure(0, 7, "a"), START), Err(Silence::InDigest));
    assert_eq!(ledger.take_digest(START + 7 * MINUTE).len(), 1);

    assert!(ledger.add_event(&correction(0, 8, &[7]), START).is_err());
    assert_eq!(ledger.add_event(&failure(0, 9, "a"), START), Err(Silence::InDigest));
    assert!(ledger.add_event(&correction(0, 8, &[7]), START).is_err(), "it is read again");
    assert!(reloaded(&ledger).take_digest(START + 60 * MINUTE).is_empty());

    // A success is told at once, and a start when it has lasted. Each follows the digest that it corrects.
    for (status, due) in [(Status::Succeeded, 11), (Status::Running, 26)] {
        let mut ledger = reloaded(&ledger);
        let mut recovery = correction(0, 11, &[9]);
        recovery.stored.run.status = status;
        assert!(ledger.add_event(&recovery, START).is_err());
        assert!(ledger.take_digest(START + (due - 1) * MINUTE).is_empty());

        let told =
            Vec::from_iter(ledger.take_digest(START + due * MINUTE).iter().map(|told| news(told).message));
        assert_eq!(told, [Some(Message::Incident), Some(Message::Correction)]);
        assert!(ledger.take_digest(START + DAY).is_empty());
    }
}

#[test]
fn a_digest_hides_no_cause_that_arrives_later() {
    let failures = Vec::from_iter((1..=5).map(|minute| failure(0, minute, "exit 1")));
    let follow_ups =
        [follow_up(&failures[3], 6, "a"), follow_up(&failures[4], 7, "a"), follow_up(&failures[0], 8, "a")];
    assert_eq!(messages(failures.into_iter().chain(follow_ups)), ["1", "2", "3", "6: cause", "8: cause"]);
}

#[test]
fn runs_that_share_an_incident_are_each_told() {
    assert_eq!(messages([failure(0, 1, "node"), failure(1, 1, "node")]), ["1", "1"]);
}

#[test]
fn says_why_an_event_is_not_told() {
    let mut ledger = Ledger::new(START, START);
    ledger.add_event(&failure(0, 1, "a"), START).unwrap();
    let mut late = failure(0, -5000, "a");
    late.stored.is_late = true;

    for (event, silence) in [
        (later(&failure(0, 1, "b"), 90), Silence::AlreadyTold),
        (Event { is_match: false, ..failure(0, 2, "a") }, Silence::NoMatch),
        (correction(0, 3, &[2]), Silence::NoMatch),
        (history(failure(0, 4, "a")), Silence::History),
        (later(&failure(0, -1, "a"), 5), Silence::BeforeSubscription),
        (matching(event(0, 6, EventKind::Started, Status::Waiting)), Silence::Running),
        (matching(event(0, 7, EventKind::Resumed, Status::Running)), Silence::Running),
        (late, Silence::InSummary),
    ] {
        assert_eq!(ledger.add_event(&event, START), Err(silence), "{event:?}");
    }
}

#[test]
fn a_correction_is_told_even_if_it_is_history() {
    assert_eq!(messages([failure(0, 1, "a"), history(correction(0, 2, &[1]))]), ["1", "2: correction"]);
}

#[test]
fn an_event_can_correct_one_incident_and_open_another() {
    let mut both = failure(0, 2, "b");
    both.stored.corrects = Some(Status::Stalled);
    both.stored.resolves = vec![id(1)];
    assert_eq!(messages([failure(0, 1, "a")].into_iter().chain(both.split())), ["1", "2: correction", "2"]);
}

#[test]
fn a_status_is_told_once_for_each_execution() {
    let success = |minute| matching(event(0, minute, EventKind::Ended, Status::Succeeded));
    assert_eq!(messages([success(1), later(&success(1), 30), success(31)]), ["1", "31"]);
}

#[test]
fn restarts_are_told_at_most_every_quarter_of_an_hour() {
    let restart = |minute| {
        let mut event = matching(event(0, minute, EventKind::Interrupted, Status::Running));
        event.stored.run.restarts = minute as usize;
        event
    };
    assert_eq!(messages([1, 2, 20, 2].map(restart)), ["1", "20"]);
}

#[test]
fn a_withdrawn_message_is_owed_with_its_id_even_by_an_event_of_history() {
    let first = failure(0, 1, "a");
    let mut ledger = Ledger::new(START, START);
    for event in [first.clone(), follow_up(&first, 2, "b"), correction(0, 3, &[1])] {
        let told = ledger.add_event(&event, START).unwrap();
        ledger.withdraw(&told[0], START);

        let rewritten = history(later(&event, 0));
        assert_eq!(ledger.add_event(&rewritten, START).unwrap()[0].identity(), told[0].identity());
        assert!(ledger.add_event(&rewritten, START).is_err());
    }
}

#[test]
fn a_success_stands_for_a_withdrawn_correction_that_is_not_written_again() {
    let mut ledger = Ledger::new(START, START);
    ledger.add_event(&failure(0, 1, "a"), START).unwrap();
    let told = ledger.add_event(&correction(0, 2, &[1]), START).unwrap();
    ledger.withdraw(&told[0], START);

    let success = |run| history(event(run, 3, EventKind::Ended, Status::Succeeded));
    assert_eq!(ledger.add_event(&success(1), START), Err(Silence::NoMatch));
    assert_eq!(ledger.add_event(&success(0), START).unwrap().len(), 1);
    assert_eq!(ledger.add_event(&success(0), START), Err(Silence::AlreadyTold));
}

#[test]
fn a_withdrawn_digest_keeps_its_count() {
    let mut ledger = Ledger::new(START, START);
    for minute in 1..=6 {
        assert_eq!(ledger.add_event(&failure(0, minute, "a"), START).is_ok(), minute <= 3);
    }
    let digest = ledger.take_digest(START + DAY)[0];
    ledger.withdraw(&digest, START + DAY);

    let again = reloaded(&ledger).add_event(&failure(0, 6, "a"), START + DAY).unwrap()[0];
    assert_eq!((again.count, news(&again).is_digest), (3, true));
}

#[test]
fn remembers_a_sweep_and_tells_nothing_that_it_has_forgotten() {
    let mut ledger = Ledger::new(START, START);
    let last = MAX_SUBJECTS as i64 + 1;
    for minute in 1..=last {
        let _ = ledger.add_event(&failure(0, minute, "a"), START);
    }
    ledger.shrink();

    assert_eq!(ledger.runs.subjects.len(), MAX_SUBJECTS);
    assert_eq!(ledger.add_event(&failure(0, 1, "a"), START), Err(Silence::Forgotten));
    assert_eq!(ledger.add_event(&failure(0, 2, "a"), START), Err(Silence::AlreadyTold));
    assert_eq!(ledger.take_digest(Timestamp::MAX)[0].count, last as u64 - 3);
}

/// Returns whether a channel would take the last messages of two subscriptions, which have read these events, for the same.
fn are_duplicates(first: &[Event], second: &[Event]) -> bool {
    let keys = |events: &[Event]| {
        let mut ledger = Ledger::default();
        let told = events.iter().flat_map(|event| ledger.add_event(event, 0).unwrap()).last();
        BTreeSet::from_iter(told.unwrap().event_keys())
    };
    !keys(first).is_disjoint(&keys(second))
}

#[test]
fn subscriptions_agree_on_an_incident_whichever_of_its_events_they_read() {
    let first = [failure(7, 1, "a")];
    assert!(are_duplicates(&first, &[later(&first[0], 2)]));
    assert!(are_duplicates(&first, &[follow_up(&first[0], 2, "b")]));
    assert!(!are_duplicates(&first, &[later(&failure(7, 2, "a"), 1)]));
    assert!(!are_duplicates(&first, &[failure(8, 1, "a")]));
}

#[test]
fn a_success_is_the_same_news_as_the_correction_that_it_makes() {
    let mut success = correction(0, 2, &[1]);
    success.stored.run.status = Status::Succeeded;
    assert!(are_duplicates(&[failure(0, 1, "a"), success.clone()], &[matching(success)]));
}

#[test]
fn the_digests_of_a_schedule_grow_rarer_until_it_succeeds() {
    let failures = (1..=80).map(|hour| scheduled(hour * 60, "a"));
    let told = messages(failures.chain([scheduled(5000, ""), scheduled(5001, ""), scheduled(5002, "a")]));
    let expected = [
        "60",
        "120: 1 more",
        "240: 2 more",
        "480: 4 more",
        "960: 8 more",
        "1920: 16 more",
        "3360: 24 more",
        "4800: 24 more",
        "5000: closes 80",
        "5002",
    ];
    assert_eq!(told, expected);
}

#[test]
fn another_cause_of_a_schedule_is_told_at_once() {
    assert_eq!(
        messages([(1, "a"), (2, "a"), (3, "b"), (4, "a")].map(|(minute, cause)| scheduled(minute, cause))),
        ["1", "3"]
    );
}

#[test]
fn the_runs_of_a_schedule_count_in_the_order_of_their_ends() {
    let ends = [(3, "a"), (2, ""), (4, "a"), (7, ""), (5, "a"), (6, "b"), (8, "")];
    assert_eq!(messages(ends.map(|(minute, cause)| scheduled(minute, cause))), ["3", "7: closes 2", "6"]);
}

#[test]
fn a_failure_that_arrives_after_a_later_success_holds_no_further_one_back() {
    let ends = [(2, ""), (1, "a"), (3, "a")];
    assert_eq!(messages(ends.map(|(minute, cause)| scheduled(minute, cause))), ["1", "3"]);
}

#[test]
fn only_the_run_of_a_schedule_that_was_told_is_corrected() {
    let events = [
        scheduled(1, "a"),
        scheduled(2, "a"),
        correction(1, 3, &[1]),
        correction(2, 4, &[2]),
        scheduled(5, ""),
    ];
    let events = events.map(|event| Event { schedule: Some(1), ..event });
    assert_eq!(messages(events), ["1", "3: correction", "5: closes 2"]);
}

/// Returns what release 0.4 stores after it has told of a failure, just before minute 5.
fn legacy_told() -> serde_json::Value {
    let time = START + 5 * MINUTE - SECOND / 2;
    json!({"time": time, "last_line": time, "status": "failed", "signature": 2, "sequence": 1, "origin": time, "is_owed": false})
}

fn legacy_ledger() -> Ledger {
    serde_json::from_str(&json!({"since": START, "kinds": {}, "runs": {"7": legacy_told()}}).to_string())
        .unwrap()
}

#[test]
fn what_release_0_4_has_told_is_not_told_again_but_corrected() {
    let events = [
        failure(7, 1, "a"),
        later(&failure(7, 5, "a"), 20),
        failure(7, 21, "b"),
        correction(7, 22, &[21]),
        correction(7, 23, &[5]),
        correction(7, 24, &[1]),
    ];
    assert_eq!(messages_after(legacy_ledger(), events), ["21", "22: correction", "23: correction"]);
}

#[test]
fn a_correction_of_release_0_4_needs_no_id() {
    assert_eq!(messages_after(legacy_ledger(), [correction(7, 6, &[])]), ["6: correction"]);

    let mut unread = failure(0, 1, "a");
    unread.stored.execution = None;
    assert_eq!(messages([unread, correction(0, 2, &[]), correction(1, 3, &[])]), ["1", "2: correction"]);
}

#[test]
fn a_withdrawn_notification_of_release_0_4_is_owed() {
    let news = json!({"run": {"identity": 3, "before": legacy_told()}});
    let reference = json!({"kind": 7, "first": START, "last": START, "line": 9, "has_more_lines": false, "count": 1, "news": news});
    let mut ledger = legacy_ledger();
    ledger.withdraw(&serde_json::from_value(reference).unwrap(), START);
    assert_eq!(messages_after(ledger, [history(failure(7, 5, "a"))]), ["5"]);
}
