//! Tests of stream and row verdicts, by example and against a naive per-row model.
//!
//! The last two arguments of `stream_verdict` are the stream's oldest and newest timestamps. A delete request
//! only applies to entries that were received no later than the second in which it was accepted.

use proptest::prelude::*;
use skald_model::limits::StreamRetention;
use skald_model::removal::DeleteRule;
use skald_model::retention::MIN_STREAM_PERIOD;
use skald_model::time::SECOND;
use skald_model::{Chunk, Labels, Limits, MatchOp, Matcher, StreamId};
use skald_storage::block::{
    BlockMeta, BlockOptions, BlockWriter, FetchedBytes, LINE_INDEXES, LineIndexKeys, PageProbe,
};

use super::*;
use crate::delete_filter::{DeleteFilter, Entry};
use crate::rows::estimate_remaining;
use crate::source::EntrySource;

/// Compiles a request that deletes the timestamps in `range.0..range.1`. It was added in version `generation`
/// of the tenant's list of delete requests, and accepted in the Unix second `accepted`.
fn delete(generation: u64, accepted: i64, range: (i64, i64), query: &str) -> CompiledDelete {
    let range = TimeRange::new(range.0, range.1);
    CompiledDelete::compile(DeleteRule { generation, accepted, range, query: query.into() }).unwrap()
}

fn rules_with(deletes: Vec<CompiledDelete>) -> RemovalRules {
    let generation = deletes.iter().map(|d| d.rule.generation).max().unwrap_or(0);
    let deletes = deletes.into_iter().map(Arc::new).collect();
    RemovalRules { generation, deletes, ..RemovalRules::default() }
}

/// Returns row rules that keep only `start..end`.
fn keep_range(start: i64, end: i64) -> RowRules {
    RowRules {
        kept_ranges: [TimeRange::new(start, end)].into_iter().collect(),
        delete_indexes: SmallVec::new(),
    }
}

fn labels(app: &str) -> Labels {
    Labels::from_pairs([("app", app)])
}

/// A block that was received in second 5, and to which no delete request has been applied yet.
const BLOCK: EntrySource = EntrySource::Block { delete_generation: 0, min_received: 5 };

#[test]
fn delete_applies_only_to_earlier_entries() {
    let removals = rules_with(vec![delete(3, 10, (0, 100), r#"{app="a"}"#)]);
    // The request has generation 3 and was accepted in second 10. It covers the stream's timestamps, 20 to
    // 30, so only the source of the entries decides the verdict.
    let verdict = |source| removals.stream_verdict(&source, labels("a").as_ref(), 20, 30);
    let block =
        |delete_generation, min_received| verdict(EntrySource::Block { delete_generation, min_received });
    assert_eq!(block(0, 10), Verdict::Drop, "in the same second");
    assert_eq!(block(0, 11), Verdict::Keep);
    assert_eq!(block(0, 0), Verdict::Drop, "unknown receive time");
    assert_eq!(block(2, 5), Verdict::Drop);
    assert_eq!(block(3, 5), Verdict::Keep, "already applied");
    let memory = |min_received, max_received| verdict(EntrySource::Memory { min_received, max_received });
    assert_eq!(memory(5, 10), Verdict::Drop);
    assert_eq!(memory(11, 12), Verdict::Keep);
    assert!(matches!(memory(5, 11), Verdict::Check(_)), "some rows may be received after the request");
    assert_eq!(removals.stream_verdict(&BLOCK, labels("b").as_ref(), 20, 30), Verdict::Keep);
    assert_eq!(removals.stream_verdict(&BLOCK, labels("a").as_ref(), 100, 130), Verdict::Keep);
}

#[test]
fn hash_ignores_irrelevant_rules() {
    // The hash is for a block with the timestamps 100 to 200.
    let hash = |rules: &RemovalRules| {
        let mut state = std::hash::DefaultHasher::new();
        rules.hash_relevant(&BLOCK, 100, 200, &mut state);
        state.finish()
    };
    let empty_hash = hash(&RemovalRules::default());
    let expired = |cutoff| hash(&RemovalRules { default_cutoff: cutoff, ..RemovalRules::default() });
    assert_eq!(expired(100), empty_hash);
    assert_ne!(expired(101), empty_hash);
    assert_ne!(expired(101), expired(102), "the cutoff is inside the range");
    assert_eq!(expired(201), expired(500), "the whole range has expired");
    let deleted = |accepted, range| hash(&rules_with(vec![delete(3, accepted, range, r#"{app="a"}"#)]));
    assert_ne!(deleted(10, (0, 101)), empty_hash);
    assert_eq!(deleted(10, (0, 100)), empty_hash);
    assert_eq!(deleted(4, (0, 101)), empty_hash, "the block was received after the request");
}

#[test]
fn filters_in_memory_rows_by_receive_time() {
    let removals = rules_with(vec![delete(3, 10, (0, 100), r#"{app="a"}"#)]);
    let source = EntrySource::Memory { min_received: 5, max_received: 20 };
    let Verdict::Check(rules) = removals.stream_verdict(&source, labels("a").as_ref(), 20, 130) else {
        panic!()
    };
    let mut filter = DeleteFilter::new(removals);
    let mut keeps = |timestamp, received| {
        let entry = Entry { timestamp, received: Some(received), line: b"x", metadata: LabelsRef::EMPTY };
        filter.keeps(&rules, &labels("a"), entry)
    };
    assert!(!keeps(20, 10));
    assert!(keeps(20, 11), "in the range, but received after the request");
    assert!(keeps(100, 10), "not in the range");
}

#[test]
fn selector_only_deletes_reduce_to_time_ranges() {
    let removals = rules_with(vec![delete(1, 10, (25, 100), "{}"), delete(2, 10, (0, 10), r#"{app="a"}"#)]);
    let verdict = |app: &str, min, max| removals.stream_verdict(&BLOCK, labels(app).as_ref(), min, max);
    let within = |start, end| Verdict::Check(keep_range(start, end));
    assert_eq!(verdict("a", 20, 30), within(20, 25));
    assert_eq!(verdict("a", 5, 30), within(10, 25));
    assert_eq!(verdict("b", 5, 30), within(5, 25));
    assert_eq!(verdict("a", 25, 30), Verdict::Drop);
    // Two requests that together cover the stream.
    let removals = rules_with(vec![delete(1, 10, (0, 25), "{}"), delete(2, 10, (25, 40), "{}")]);
    assert_eq!(removals.stream_verdict(&BLOCK, labels("a").as_ref(), 5, 39), Verdict::Drop);
    // A gap in the middle requires per-row filtering.
    let removals = rules_with(vec![delete(1, 10, (10, 20), "{}")]);
    let Verdict::Check(rules) = removals.stream_verdict(&BLOCK, labels("a").as_ref(), 5, 39) else {
        panic!()
    };
    let mut filter = DeleteFilter::new(removals);
    let kept: Vec<i64> = (5..40)
        .filter(|t| {
            let entry = Entry { timestamp: *t, received: None, line: b"", metadata: LabelsRef::EMPTY };
            filter.keeps(&rules, &labels("a"), entry)
        })
        .collect();
    assert_eq!(kept, (5..10).chain(20..40).collect::<Vec<_>>());
}

#[test]
fn filters_on_line_labels_and_metadata() {
    let queries = [
        r#"{app="a"} |= "secret""#,
        r#"{app=~"a|b"} | json | user="eve""#,
        r#"{app="a"} | trace_id="7" != "keep""#,
    ];
    let deletes = queries.iter().enumerate().map(|(i, q)| delete(i as u64 + 1, 10, (0, 100), q)).collect();
    let removals = rules_with(deletes);
    let mut filter = DeleteFilter::new(removals.clone());
    let mut keeps = |app: &str, line: &str, trace: &str| {
        let metadata = Labels::from_pairs([("trace_id", trace)]);
        let entry =
            Entry { timestamp: 7, received: None, line: line.as_bytes(), metadata: metadata.as_ref() };
        match removals.stream_verdict(&BLOCK, labels(app).as_ref(), 0, 9) {
            Verdict::Check(rules) => filter.keeps(&rules, &labels(app), entry),
            verdict => verdict == Verdict::Keep,
        }
    };
    assert!(!keeps("a", "a secret", ""));
    assert!(keeps("b", "a secret", ""));
    assert!(!keeps("b", r#"{"user":"eve"}"#, ""));
    assert!(keeps("b", r#"{"user":"bob"}"#, ""));
    assert!(!keeps("a", "x", "7"));
    assert!(keeps("a", "keep", "7"));
    assert!(keeps("c", "a secret", "7"));
}

#[test]
fn removal_keys_require_indexable_line_filters() {
    // Removal keys are search keys for a block's line index. Every removed line must match one of them, so
    // there are none if a line can be removed without containing a known text.
    //
    // The closure counts the keys for a stream with the timestamps 20 to 30. There is one request for each of
    // `queries`, and another that removes every line in `removed_range`.
    let key_count = |queries: &[&str], removed_range: (i64, i64)| {
        let mut deletes: Vec<_> = queries.iter().map(|q| delete(3, 10, (0, 100), q)).collect();
        deletes.push(delete(3, 10, removed_range, r#"{app="a"}"#));
        let removals = rules_with(deletes);
        let Verdict::Check(rules) = removals.stream_verdict(&BLOCK, labels("a").as_ref(), 20, 30) else {
            panic!()
        };
        removals.removal_keys(&rules, 20, 30).map(|keys| keys.len())
    };
    let word = r#"{app="a"} |= "word""#;
    let id = r#"{app="a"} |= "1234abcd" | json | x="y""#;
    assert_eq!(key_count(&[word], (0, 20)), Some(1));
    assert_eq!(key_count(&[word, id], (31, 100)), Some(2));
    assert_eq!(key_count(&[word], (0, 21)), None, "a removed time range may contain any line");
    assert_eq!(key_count(&[word, r#"{app="a"} != "word""#], (0, 20)), None);
    assert_eq!(key_count(&[r#"{app="a"} | json | x="y""#], (0, 20)), None);
}

#[test]
fn rejects_non_log_queries() {
    let error = |query: &str| {
        let rule = DeleteRule { generation: 1, accepted: 0, range: TimeRange::ALL, query: query.into() };
        CompiledDelete::compile(rule).unwrap_err().message
    };
    for query in
        ["", "not a query", r#"{app="a"} |~ "(""#, r#"rate({app="a"}[5m])"#, r#"{app="a"}[5m]"#, "{app=}"]
    {
        let message = error(query);
        assert!(message.starts_with("invalid query expression: "), "{query}: {message}");
    }
}

#[test]
fn minimum_cutoff_overrides_only_longer_retention() {
    let day = MIN_STREAM_PERIOD;
    let rule =
        |app: &str, period| StreamRetention { selector: format!("{{app={app:?}}}"), priority: 1, period };
    let limits = Limits { retention_stream: vec![rule("a", day), rule("b", 5 * day)], ..Limits::default() };
    let retention = Retention::from_limits(&limits).unwrap();
    let rules = RemovalRules::new(0, Arc::default(), &retention, 10 * day).with_min_cutoff(8 * day);
    assert_eq!(["a", "b", "c"].map(|app| rules.cutoff_for(labels(app).as_ref()) / day), [9, 8, 8]);
}

#[test]
fn spec_contains_only_rules_in_query_range() {
    // The spec is the form in which rules are sent to other processes. The shortest retention period that a
    // stream may have is one day.
    let day = MIN_STREAM_PERIOD;
    let limits = Limits {
        retention_period: 3 * day,
        retention_stream: vec![StreamRetention { selector: r#"{app="a"}"#.into(), priority: 1, period: day }],
        ..Limits::default()
    };
    let retention = Retention::from_limits(&limits).unwrap();
    let now = 10 * day;
    let deletes = [Arc::new(delete(4, 10, (8 * day, 9 * day), "{}"))];
    let removals = RemovalRules::new(7, deletes.into(), &retention, now);
    assert_eq!(removals.cutoff_for(labels("a").as_ref()), 9 * day);
    assert_eq!(removals.cutoff_for(labels("b").as_ref()), 7 * day);
    assert!(removals.within(TimeRange::new(9 * day, now)).is_empty(), "no rule affects the last day");
    let spec = removals.within(TimeRange::new(8 * day, now)).to_spec().unwrap();
    assert_eq!((spec.deletes.len(), spec.cutoffs.len(), spec.generation), (1, 1, 7));
    let spec = removals.within(TimeRange::new(5 * day, 6 * day)).to_spec().unwrap();
    assert_eq!((spec.deletes.len(), spec.cutoff), (0, 7 * day));
    // The spec round-trips.
    let compiled = RemovalRules::compile(&removals.to_spec().unwrap()).unwrap();
    assert_eq!(compiled.to_spec(), removals.to_spec());
    assert_eq!(compiled.cutoff_for(labels("a").as_ref()), 9 * day);
}

#[test]
fn estimate_is_proportional_to_time() {
    let chunk = |min_ts, max_ts, entries| Chunk {
        min_ts,
        max_ts,
        entries,
        bytes: 10 * entries,
        stored_bytes: 2 * entries,
    };
    let whole = chunk(0, 9, 100);
    let half = Verdict::Check(keep_range(5, 10));
    assert_eq!(estimate_remaining(&half, whole), Some(chunk(5, 9, 50)));
    assert_eq!(estimate_remaining(&Verdict::Keep, whole), Some(whole));
    assert_eq!(estimate_remaining(&Verdict::Drop, whole), None);
    assert_eq!(keep_range(0, i64::MAX).bounds(i64::MAX), Some((0, i64::MAX - 1)));
}

#[derive(Clone, Debug)]
struct ModelRow {
    /// An index into `APPS`.
    app: usize,
    time: i64,
    /// The Unix second in which the row was received.
    received: i64,
    /// An index into `LINES`.
    line: usize,
}

const APPS: [&str; 2] = ["a", "b"];
const LINES: [&str; 3] = ["plain", "with secret", r#"{"user":"eve"}"#];

#[derive(Clone, Debug)]
struct ModelDelete {
    /// The index into `APPS` that the selector matches, or `None` to match every stream.
    app: Option<usize>,
    /// The index into `LINES` that the filter matches, or `None` for no filter.
    line: Option<usize>,
    range: (i64, i64),
    accepted: i64,
}

impl ModelDelete {
    fn query(&self) -> String {
        let selector = self.app.map_or("{}".to_owned(), |a| format!(r#"{{app="{}"}}"#, APPS[a]));
        match self.line {
            None => selector,
            Some(0) => format!(r#"{selector} |= "plain""#),
            Some(1) => format!(r#"{selector} |~ "sec.*t""#),
            Some(_) => format!(r#"{selector} | json | user="eve""#),
        }
    }

    fn matches(&self, row: &ModelRow) -> bool {
        self.app.is_none_or(|a| a == row.app)
            && self.line.is_none_or(|l| l == row.line)
            && self.range.0 <= row.time
            && row.time < self.range.1
            && row.received <= self.accepted
    }
}

fn rows() -> impl Strategy<Value = Vec<ModelRow>> {
    let row = (0..2usize, 0..30i64, 0..10i64, 0..3usize);
    let row = row.prop_map(|(app, time, received, line)| ModelRow { app, time, received, line });
    prop::collection::vec(row, 1..30)
}

fn rules() -> impl Strategy<Value = Vec<ModelDelete>> {
    let rule = (prop::option::of(0..2usize), prop::option::of(0..3usize), (0..30i64, 0..20i64), 0..10i64);
    let rule = rule.prop_map(|(app, line, (start, length), accepted)| ModelDelete {
        app,
        line,
        range: (start, start + length),
        accepted,
    });
    prop::collection::vec(rule, 0..4)
}

/// Writes a block that contains only `line`, and returns `true` if its line indexes report that the line may
/// match `keys`.
fn may_match(line: &[u8], keys: &LineIndexKeys) -> bool {
    let mut writer = BlockWriter::new(&BlockOptions::default()).unwrap();
    writer.begin_stream(&labels("a"), StreamId(1)).unwrap();
    writer.add_row(0, line, LabelsRef::EMPTY).unwrap();
    let file = bytes::Bytes::from(writer.finish().unwrap().output);
    let meta = BlockMeta::parse(&file, file.len() as u64).unwrap();
    let mut probe = PageProbe::new(keys);
    let mut fetched = FetchedBytes::new();
    fetched.insert(0, file);
    for location in LINE_INDEXES.iter().filter_map(|kind| kind.locate(meta.sections())) {
        probe.apply(keys, &location.load(&fetched).unwrap(), &fetched);
    }
    probe.pages().unwrap().contains(0)
}

proptest! {
    /// Uses an in-memory source, where each entry has its own receive time.
    #[test]
    fn matches_naive_model(rows in rows(), rules in rules(), cutoffs in (0..20i64, 0..20i64)) {
        let deletes = rules.iter().enumerate().map(|(i, r)| delete(i as u64 + 1, r.accepted, r.range, &r.query()));
        let mut removals = rules_with(deletes.collect());
        removals.default_cutoff = cutoffs.0;
        let selector_b = Selector::new(vec![Matcher::new("app", MatchOp::Equal, "b").unwrap()]);
        removals.cutoffs = [(selector_b, cutoffs.1)].into();
        // Also check the rules after a round trip through their wire form.
        let round_tripped = removals.to_spec().map_or_default(|s| RemovalRules::compile(&s).unwrap());
        for removals in [removals, round_tripped] {
            let received = rows.iter().map(|r| r.received);
            let source = EntrySource::Memory {
                min_received: received.clone().min().unwrap(),
                max_received: received.max().unwrap(),
            };
            let mut filter = DeleteFilter::new(removals.clone());
            for (app, name) in APPS.iter().enumerate() {
                let app_rows: Vec<&ModelRow> = rows.iter().filter(|r| r.app == app).collect();
                let times = app_rows.iter().map(|r| r.time);
                let (Some(min), Some(max)) = (times.clone().min(), times.max()) else { continue };
                let verdict = removals.stream_verdict(&source, labels(name).as_ref(), min, max);
                for row in app_rows {
                    let line = LINES[row.line].as_bytes();
                    let entry = Entry {
                        timestamp: row.time, received: Some(row.received), line, metadata: LabelsRef::EMPTY,
                    };
                    let is_kept = match &verdict {
                        Verdict::Keep => true,
                        Verdict::Drop => false,
                        Verdict::Check(rules) => filter.keeps(rules, &labels(name), entry),
                    };
                    let cutoff = if app == 1 { cutoffs.1 } else { cutoffs.0 };
                    let expected = row.time >= cutoff && !rules.iter().any(|r| r.matches(row));
                    prop_assert_eq!(is_kept, expected, "{:?} {:?}", row, verdict);
                    if let Verdict::Check(rules) = &verdict
                        && let Some(keys) = removals.removal_keys(rules, min, max)
                        && !is_kept
                    {
                        prop_assert!(keys.iter().any(|k| may_match(line, k)), "removed row {:?} matches none of {:?}", row, keys);
                    }
                }
            }
        }
    }
}

#[test]
fn rules_with_cutoff_are_not_empty() {
    assert!(RemovalRules::default().is_empty());
    assert!(RemovalRules::default().to_spec().is_none());
    let retention =
        Retention::from_limits(&Limits { retention_period: SECOND, ..Limits::default() }).unwrap();
    // The rules have no delete requests (generation 0), and retention is evaluated at time 0.
    assert!(!RemovalRules::new(0, Arc::default(), &retention, 0).is_empty());
}
