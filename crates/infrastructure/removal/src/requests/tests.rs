//! Tests of changes to a delete list, which holds a tenant's delete requests.
//!
//! The last argument of `with_request` and `with_processed` is the current time.

use std::sync::Arc;

use skald_model::{Labels, LabelsRef, Verdict};

use super::*;
use crate::delete::CompiledDelete;
use crate::delete_filter::{DeleteFilter, Entry};
use crate::rules::RemovalRules;
use crate::source::EntrySource;

const DAY: Timestamp = 86_400 * SECOND;
const CANCEL_PERIOD: Duration = Duration::from_secs(86_400);

fn request(id: &str, created: Timestamp) -> DeleteRequest {
    let query = r#"{app="a"}"#.into();
    DeleteRequest {
        id: id.into(),
        query,
        start: 0,
        end: 9,
        created,
        is_open_ended: false,
        fence: None,
        generation: 0,
        processed: None,
    }
}

/// Builds a list by adding requests in order, each given as its ID and the time at which it is created.
fn list(requests: &[(&str, Timestamp)]) -> DeleteList {
    let add = |list: DeleteList, (id, at): &(&str, Timestamp)| {
        list.with_request(request(id, *at), *at).unwrap().unwrap()
    };
    requests.iter().fold(DeleteList::default(), add)
}

#[test]
fn each_change_increments_generation() {
    let list = list(&[("a", 1), ("b", 2)]);
    assert_eq!(list.generation, 2);
    assert_eq!(list.requests.iter().map(|r| r.generation).collect::<Vec<_>>(), [1, 2]);
    assert_eq!(list.with_request(request("a", 3), 3).unwrap(), None, "duplicate ID");
    // Cancel `a` without `force` at time 3. The closure reports that its processing has not started.
    let cancelled = list.without_request("a", false, 3, |_| false).unwrap();
    assert_eq!((cancelled.generation, cancelled.requests.len()), (3, 1));
    let bytes = serde_json::to_vec(&cancelled).unwrap();
    assert_eq!(DeleteList::parse(&bytes).unwrap(), cancelled);
}

#[test]
fn allows_cancellation_until_processed() {
    let list = list(&[("a", 1), ("b", 2)]);
    // Tries to cancel a request. `has_started` says whether the request is already partly processed.
    let error_message = |list: &DeleteList, id: &str, force, has_started: bool| {
        list.without_request(id, force, 5, |_| has_started).unwrap_err().message
    };
    assert_eq!(error_message(&list, "c", true, false), "could not find delete request with given id");
    let message = error_message(&list, "a", false, true);
    assert!(message.starts_with("Unable to cancel partially completed delete request."));
    // With `force`, even a partly processed request can be cancelled.
    assert!(list.without_request("a", true, 5, |_| true).is_ok());
    let processed = list.with_processed(&["a".into()], 7).unwrap();
    let message = error_message(&processed, "a", true, false);
    assert!(message.starts_with("deletion of request which is in process"));
    assert_eq!(processed.with_processed(&["a".into(), "x".into()], 8), None, "already processed or unknown");
}

#[test]
fn final_prefix_stops_at_cancellable_request() {
    let list = list(&[("a", 0), ("b", DAY), ("c", DAY / 2)]);
    // Returns the number of leading requests that are final, and the highest generation up to which all
    // requests are final.
    let final_prefix = |now| {
        let FinalPrefix { requests, generation } = list.final_prefix(now, CANCEL_PERIOD);
        (requests.len(), generation)
    };
    assert_eq!(final_prefix(DAY - 1), (0, 0));
    assert_eq!(final_prefix(DAY), (1, 1));
    assert_eq!(final_prefix(DAY * 3 / 2), (1, 1), "c is final, but the earlier b is not");
    assert_eq!(final_prefix(2 * DAY), (3, 3));
    // Without a cancel period, `a` (generation 1) is final as soon as it is created.
    assert_eq!(list.final_prefix(0, Duration::ZERO).generation, 1);
    // Marking `a` as processed creates generation 4, which adds no request. Once all requests are final,
    // `final_prefix` reports this generation rather than that of the last request.
    let processed = list.with_processed(&["a".into()], DAY).unwrap();
    assert_eq!(processed.final_prefix(DAY, CANCEL_PERIOD).generation, 1);
    let FinalPrefix { generation, .. } = processed.final_prefix(2 * DAY, CANCEL_PERIOD);
    assert_eq!(generation, 4, "all requests are final, so the list's generation applies");
}

#[test]
fn purges_processed_requests_after_retention() {
    let list = list(&[("a", SECOND), ("b", 2 * SECOND)]).with_processed(&["a".into()], 3 * SECOND).unwrap();
    // A processed request stays in the list for 35 days. The first change after that purges it.
    let later = 3 * SECOND + 35 * DAY;
    let kept = list.with_request(request("c", later), later).unwrap().unwrap();
    assert!(kept.find("a").is_some());
    assert_eq!(kept.forgotten, 0);
    let purged = list.with_request(request("c", later + 1), later + 1).unwrap().unwrap();
    assert_eq!(purged.requests.iter().map(|r| r.id.as_str()).collect::<Vec<_>>(), ["b", "c"]);
    // `forgotten` is the Unix second at which the newest purged request, here `a`, was created.
    assert_eq!(purged.forgotten, 1);
}

#[test]
fn limits_pending_requests() {
    let mut list = DeleteList::default();
    for i in 0..MAX_PENDING {
        list = list.with_request(request(&i.to_string(), 1), 1).unwrap().unwrap();
    }
    let error = list.with_request(request("one more", 1), 1).unwrap_err();
    assert_eq!(error.kind, Kind::LimitExceeded);
    assert!(error.message.contains("1000"), "{}", error.message);
    let processed = list.with_processed(&["5".into()], 2).unwrap();
    assert!(processed.with_request(request("one more", 1), 1).unwrap().is_some());
}

#[test]
fn rejects_newer_format() {
    let json = |format| format!(r#"{{"format":{format},"generation":1,"requests":[]}}"#);
    assert!(DeleteList::parse(json(1).as_bytes()).is_ok());
    assert!(DeleteList::parse(json(2).as_bytes()).unwrap_err().to_string().contains("format 2"));
    assert!(DeleteList::parse(b"{").is_err());
}

#[test]
fn tenant_deletion_replaces_all_requests_and_is_never_purged() {
    let earlier = DeleteRequest { fence: Some(500), ..request("a", 0) };
    let list = DeleteList::default().with_request(earlier, 0).unwrap().unwrap();
    let list = list.with_tenant_deleted("all", 100, 0).unwrap().renumbered(7);

    let [request] = &list.requests[..] else { panic!("{list:?}") };
    assert_eq!(list.tenant_request(), Some(request));
    assert_eq!((request.generation, request.accepted()), (7, 501));
    assert_eq!(list.with_tenant_deleted("all", 100, 0), None);
    assert!(list.without_request("all", true, 0, |_| false).is_err());
    assert_eq!(list.without_expired(0.plus(PROCESSED_RETENTION * 2)), None);
}

const RUN: [(&str, &str); 2] = [(events::LABEL, events::RUN), ("app", "a")];

/// Returns `true` if a request for `query` in the 10th day erases an event with `labels`, which is dated at the start of `day`
/// and draws on the `sources` days.
fn erases(query: &str, labels: &[(&str, &str)], day: i64, sources: std::ops::Range<i64>) -> bool {
    erases_with_list(query, labels, day, sources, "")
}

fn erases_with_list(
    query: &str,
    labels: &[(&str, &str)],
    day: i64,
    sources: std::ops::Range<i64>,
    mixed: &str,
) -> bool {
    let request =
        DeleteRequest { query: query.into(), start: 10 * DAY, end: 11 * DAY - 1, ..request("a", 12 * DAY) };
    let companion = CompiledDelete::compile(request.companion().unwrap().rule()).unwrap();
    let rules =
        RemovalRules { deletes: [Arc::new(companion)].into_iter().collect(), ..RemovalRules::default() };

    let sources = events::to_sources(TimeRange::new(sources.start * DAY, sources.end * DAY));
    let line = serde_json::json!({ "cause": "", "mixed": mixed, "sources": sources }).to_string();
    let labels = Labels::from_pairs(labels.iter().copied());
    let timestamp = day * DAY;
    let source = EntrySource::Memory { min_received: 0, max_received: 0 };
    match rules.stream_verdict(&source, labels.as_ref(), timestamp, timestamp) {
        Verdict::Keep => false,
        Verdict::Drop => true,
        Verdict::Check(rows) => {
            let entry =
                Entry { timestamp, received: None, line: line.as_bytes(), metadata: LabelsRef::EMPTY };
            !DeleteFilter::new(rules).keeps(&rows, &labels, entry)
        }
    }
}

#[test]
fn filters_spare_no_event() {
    for query in [r#"{app="a"} |= "run_name=""#, r#"{app="a"} | trial="x""#, r#"{app="a"} | json | n > 1"#] {
        assert!(erases(query, &RUN, 10, 10..11), "{query}");
    }
}

#[test]
fn event_is_erased_by_the_times_of_its_sources() {
    assert!(erases("{}", &RUN, 9, 9..11), "it is dated before the deleted lines");
    assert!(erases("{}", &RUN, 99, 10..100), "it is dated after the request");
    assert!(!erases("{}", &RUN, 10, 9..10));
    assert!(!erases("{}", &RUN, 11, 11..12));
}

#[test]
fn selector_spares_other_runs_but_no_node() {
    let query = r#"{app="b"}"#;
    assert!(!erases(query, &RUN, 10, 10..11));
    assert!(erases(query, &[(events::LABEL, events::NODE)], 12, 5..12));
    assert!(!erases("{}", &[(events::LABEL, events::RUN_MONITOR)], 10, 10..11));
    assert!(!erases("{}", &[("app", "a")], 10, 10..11));
}

#[test]
fn labels_of_events_rule_out_only_requests_for_other_values() {
    let mut labels = crate::EventLabels::default();
    for pod in 0..500 {
        labels.add(&Labels::from_pairs([("app", "fit"), ("pod", &*pod.to_string())]));
    }
    for query in [
        r#"{app="fit"}"#,
        r#"{pod="any"}"#,
        r#"{app=~"s.*"}"#,
        r#"{team=""}"#,
        r#"{__event__="run", app="x"}"#,
    ] {
        assert!(labels.may_be_erased_by(query), "{query}");
    }
    for query in [r#"{app="shop"}"#, r#"{pod="7", team="a"} |= "x""#] {
        assert!(!labels.may_be_erased_by(query), "{query}");
    }
}

#[test]
fn request_for_one_pod_spares_the_runs_of_other_pods() {
    let labels = [(events::LABEL, events::RUN), ("pod", events::MIXED)];
    let erases = |pod: &str, count: usize| {
        let pods =
            Vec::from_iter((0..count).map(|index| Labels::from_pairs([("pod", &*format!("fit-{index}"))])));
        erases_with_list(
            &format!(r#"{{pod="{pod}"}}"#),
            &labels,
            10,
            10..11,
            &crate::list_mixed_labels(&pods),
        )
    };
    assert!(erases("fit-0", 2) && erases("fit-1", 2) && !erases("shop", 2));
    assert!(erases("fit-999", 1000), "these are too many to list");
}

proptest::proptest! {
    #[test]
    fn selector_of_a_source_leads_to_the_event(
        values in proptest::collection::vec("(x|y|xy)?", 1..3),
        name in "a|by|json|__a",
        condition in r#"(=|!=|=~|!~)"(x|y|x\|y|x\.\*|\.\+|\.\*|)""#,
    ) {
        let stream = |value: &String| Labels::from_pairs((!value.is_empty()).then_some((&*name, &**value)));
        let sources = Vec::from_iter(values.iter().map(stream));
        let query = format!("{{{name}{condition}}}");
        let Ok(skald_logql::Expr::Log(log)) = skald_logql::parse(&query) else { return Ok(()) };

        let shared = events::shared_labels(&sources);
        let labels = Vec::from_iter(shared.iter().chain([(events::LABEL, events::RUN_STATUS)]));
        let has_source = sources.iter().any(|source| log.selector.matches(source.as_ref()));
        proptest::prop_assert!(!has_source || erases(&query, &labels, 10, 10..11));
    }
}
