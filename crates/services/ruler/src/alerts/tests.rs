use proptest::prelude::*;
use skald_model::time::{SECOND, duration};

use super::*;

const OPTIONS: AlertOptions =
    AlertOptions { hold_duration: duration(10), keep_firing_for: duration(0), limit: 0 };

fn labels(name: &str) -> Labels {
    Labels::from_pairs([("alertname", name)])
}

fn candidate(name: &str) -> AlertCandidate {
    AlertCandidate { series: Labels::empty(), labels: labels(name), annotations: Pairs::new(), value: 1.0 }
}

/// Runs one evaluation per `(timestamp, has_result)` pair and returns the rule's state after each.
fn run_evaluations(options: &AlertOptions, results: &[(Timestamp, bool)]) -> Vec<&'static str> {
    let mut alerts = Alerts::default();
    let state = |(time, has_result): &(Timestamp, bool)| {
        let candidates = if *has_result { vec![candidate("a")] } else { vec![] };
        alerts.update(candidates, options, *time).unwrap();
        alerts.state().as_str()
    };
    results.iter().map(state).collect()
}

#[test]
fn fires_after_hold_duration() {
    let seen = run_evaluations(&OPTIONS, &[(0, true), (9, true), (10, true), (20, false)]);
    assert_eq!(seen, ["pending", "pending", "firing", "inactive"]);
    let seen = run_evaluations(&OPTIONS, &[(0, true), (9, false), (10, true), (19, true)]);
    assert_eq!(seen, ["pending", "inactive", "pending", "pending"]);
}

#[test]
fn honors_keep_firing_for() {
    let options = AlertOptions { hold_duration: duration(0), keep_firing_for: duration(5), limit: 0 };
    let seen = run_evaluations(&options, &[(0, true), (1, false), (5, false), (6, false)]);
    assert_eq!(seen, ["firing", "firing", "firing", "inactive"]);
    let seen = run_evaluations(&options, &[(0, true), (1, false), (5, true), (9, false), (13, false)]);
    assert_eq!(seen, ["firing"; 5]);
}

#[test]
fn sends_on_transition_and_after_resend_delay() {
    let options = AlertOptions { hold_duration: duration(2), ..OPTIONS };
    let mut alerts = Alerts::default();
    let mut sent = vec![];
    for time in 0..20 {
        let candidates = if time < 10 { vec![candidate("a")] } else { vec![] };
        alerts.update(candidates, &options, time).unwrap();
        sent.extend(
            alerts.take_due(time, duration(3)).into_iter().map(|(_, alert)| (time, alert.state.as_str())),
        );
    }
    assert_eq!(sent, [(2, "firing"), (6, "firing"), (10, "inactive"), (14, "inactive"), (18, "inactive")]);
}

#[test]
fn rejects_duplicate_labels_and_exceeded_limit() {
    let mut alerts = Alerts::default();
    let options = AlertOptions { limit: 1, ..OPTIONS };
    alerts.update(vec![candidate("a")], &options, 0).unwrap();
    let error = alerts.update(vec![candidate("a"), candidate("a")], &options, 1).unwrap_err().to_string();
    assert!(error.contains("same labelset after applying alert labels"));
    assert_eq!(alerts.active().count(), 1);
    let error = alerts.update(vec![candidate("a"), candidate("b")], &options, 1).unwrap_err().to_string();
    assert_eq!((error.as_str(), alerts.active().count()), ("exceeded limit of 1 with 2 alerts", 0));
}

#[test]
fn backdates_pending_alerts() {
    let mut alerts = Alerts::default();
    alerts.update(vec![candidate("a"), candidate("b")], &OPTIONS, 20).unwrap();
    alerts.backdate(&labels("a"), 10, OPTIONS.hold_duration, 20);
    alerts.backdate(&labels("b"), 15, OPTIONS.hold_duration, 20);
    let seen: Vec<_> = alerts.active().map(|(_, alert)| (alert.state, alert.active_at)).collect();
    assert_eq!(seen, [(AlertState::Firing, 10), (AlertState::Pending, 15)]);
}

#[test]
fn redacts_alerts_evaluated_before_slow_delete_commit() {
    let created_at = 10 * SECOND;
    let time = 40 * SECOND;
    let annotation_after = |known_delete| {
        let annotations = Pairs::from([("line".to_owned(), "secret".to_owned())]);
        let mut alerts = Alerts::default();
        alerts.update(vec![AlertCandidate { annotations, ..candidate("a") }], &OPTIONS, time).unwrap();
        alerts.set_known_delete(known_delete, time);
        alerts.redact(&Pairs::new(), created_at);
        alerts.0[&labels("a")].annotations["line"].clone()
    };
    assert!(annotation_after(None).contains("redacted"));
    assert!(annotation_after(Some(created_at - 1)).contains("redacted"));
    assert_eq!(annotation_after(Some(created_at)), "secret");
}

proptest! {
    /// Restoring persisted state yields the same alerts as an uninterrupted run.
    #[test]
    fn restart_preserves_alerts(
        results in proptest::collection::vec(any::<bool>(), 1..40),
        restart_at in 0usize..40,
    ) {
        let options = AlertOptions { hold_duration: duration(3), keep_firing_for: duration(2), limit: 0 };
        let run = |restart_at: Option<usize>| {
            let mut alerts = Alerts::default();
            let mut history = vec![];
            for (index, has_result) in results.iter().enumerate() {
                if restart_at == Some(index) {
                    alerts = serde_json::from_str(&serde_json::to_string(&alerts).unwrap()).unwrap();
                }
                let candidates = if *has_result { vec![candidate("a")] } else { vec![] };
                alerts.update(candidates, &options, index as Timestamp).unwrap();
                history.push(alerts.clone());
            }
            history
        };
        prop_assert_eq!(run(None), run(Some(restart_at)));
    }
}
