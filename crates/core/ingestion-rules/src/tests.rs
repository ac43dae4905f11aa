use serde_json::{Value, json};
use skald_formats::state_report::{State, StateReport};
use skald_model::batch::Entries;
use skald_model::{Batch, BatchStream, EntryRef, Labels, StreamId};

use super::*;

fn rule_set(rules: &Value) -> Result<RuleSet, InvalidRule> {
    let mask_credentials = true;
    RuleSet::new(&serde_json::from_value::<Vec<_>>(rules.clone()).unwrap(), mask_credentials)
}

/// Builds a batch from the `app`, timestamp, line and metadata `note` of each entry. Each entry is its own stream.
fn batch(entries: &[(&str, i64, &str, &str)]) -> Batch {
    let mut batch = Batch::default();
    let mut body = b"framing".to_vec();
    let mut metadata = Vec::new();
    for (index, (app, timestamp, line, note)) in (0..).zip(entries) {
        let packed = Labels::from_pairs((!note.is_empty()).then_some(("note", *note)));
        batch.entries.refs.push(EntryRef {
            timestamp: *timestamp,
            line_start: body.len() as u32,
            line_len: line.len() as u32,
            metadata_start: metadata.len() as u32,
            metadata_len: packed.packed().len() as u32,
        });
        body.extend_from_slice(line.as_bytes());
        metadata.extend_from_slice(packed.packed());

        let labels = Labels::from_pairs([("app", *app)]);
        batch.streams.push(BatchStream { id: StreamId(app.len() as u64), labels, entries: index..index + 1 });
    }

    batch.entries = Entries { body: body.into(), metadata: metadata.into(), ..batch.entries };
    batch
}

fn stored(batch: &Batch) -> Vec<String> {
    let describe = |entry: &EntryRef| {
        let line = String::from_utf8_lossy(batch.entries.line(entry));
        let note = batch.entries.metadata(entry).get("note").unwrap_or_default();
        format!("{} {line} {note}", entry.timestamp).trim_end().to_owned()
    };
    batch.streams.iter().flat_map(|stream| batch.stream_entries(stream)).map(describe).collect()
}

#[test]
fn masks_drops_and_counts_without_keeping_the_text() {
    let rules = rule_set(&json!([
        {"name": "mail", "query": r#"{app="web"} != "public""#, "action": "mask", "regex": r"(\w+)@example"},
        {"name": "debug", "query": r#"{app="web"} | logfmt | level="debug""#, "action": "drop"},
    ]));
    let mut batch = batch(&[
        ("web", 1, "mail to ada@example", "cc grace@example"),
        ("web", 2, "level=debug ada@example password=hunter2", ""),
        ("web", 3, "public info@example", "kept"),
        ("db", 4, "level=debug root@example", "password=hunter2"),
    ]);
    let applied = rules.unwrap().apply(&mut batch).unwrap();

    let expected = [
        "1 mail to <masked>@example cc <masked>@example",
        "3 public info@example kept",
        "4 level=debug root@example password=<masked>",
    ];
    assert_eq!(stored(&batch), expected);
    assert_eq!(applied.dropped, [1]);
    assert_eq!(applied.counts, [8, 40, 7].map(|bytes| Count { entries: 1, bytes }));

    let encoded = batch.encode(|_| true);
    let bytes = String::from_utf8_lossy(&[encoded.header, encoded.lines.concat()].concat()).into_owned();
    assert!(["ada", "grace", "hunter2", "framing"].iter().all(|text| !bytes.contains(text)), "{bytes}");
}

#[test]
fn entries_that_masks_make_equal_stay_distinct() {
    let line = |timestamp, password| ("web", timestamp, password, "");
    let mut batch = batch(&[
        line(5, "password=first"),
        line(5, "password=first"),
        line(5, "password=second"),
        line(6, "password=third"),
        line(5, "password=fourth"),
    ]);
    rule_set(&json!([])).unwrap().apply(&mut batch).unwrap();
    let timestamps: Vec<_> = batch.entries.refs.iter().map(|entry| entry.timestamp).collect();
    assert_eq!(timestamps, [5, 5, 6, 7, 8]);
}

#[test]
fn samples_the_same_entries_of_any_push() {
    let rules =
        rule_set(&json!([{"name": "tenth", "query": "{}", "action": "sample", "rate": 0.1}])).unwrap();
    let sample = |timestamps: std::ops::Range<i64>| {
        let mut batch = batch(&timestamps.map(|time| ("web", time, "probe", "")).collect::<Vec<_>>());
        rules.apply(&mut batch).unwrap();
        stored(&batch)
    };

    let whole = sample(0..10_000);
    assert!((900..1100).contains(&whole.len()), "{}", whole.len());
    assert_eq!([sample(0..3000), sample(3000..10_000)].concat(), whole);
}

#[test]
fn names_what_is_wrong_with_a_rule() {
    for (change, expected) in [
        (json!({"name": "a b"}), "expected a name"),
        (json!({"name": "first"}), "another rule"),
        (json!({"name": "credentials"}), "reserved"),
        (json!({"query": "{app"}), "query: parse error"),
        (json!({"query": "rate({}[1m])"}), "expected a stream selector"),
        (json!({"query": r#"{} | line_format "x""#}), "does not rewrite"),
        (json!({"regex": "a"}), "drop takes no regex"),
        (json!({"query": r#"{app="a"} |= "b" or """#}), "line filter is empty"),
        (json!({"query": r#"{app="a"} |~ """#, "action": "sample", "rate": 0.5}), "line filter is empty"),
        (json!({"action": "sample", "rate": 10}), "from 0 to 1"),
        (json!({"action": "mask"}), "takes a regex"),
        (json!({"action": "mask", "regex": "("}), "regex: error parsing"),
    ] {
        let first = json!({"name": "first", "query": "{}", "action": "drop"});
        let mut second = json!({"name": "second", "query": "{}", "action": "drop"});
        second.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        let error = rule_set(&json!([first, second])).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn keeps_entries_that_a_filter_cannot_evaluate() {
    for query in ["{} | logfmt | status < 400", r#"{} | logfmt | __error__="" | status < 400"#] {
        let rules = rule_set(&json!([{"name": "ok", "query": query, "action": "drop"}]));
        let mut batch = batch(&[("web", 1, "status=200", ""), ("web", 2, "status=failed", "")]);
        rules.unwrap().apply(&mut batch).unwrap();
        assert_eq!(stored(&batch), ["2 status=failed"], "{query}");
    }
}

#[test]
fn masks_a_value_on_the_line_after_its_name() {
    let lines =
        ["[rank0]: - name: DB_PASSWORD", "[rank0]:   value: hunter2", "- name: DB_USER", "  value: ada2"];
    let mut batch = batch(&lines.map(|line| ("web", 1, line, "")));
    rule_set(&json!([])).unwrap().apply(&mut batch).unwrap();
    assert_eq!(stored(&batch), lines.map(|line| format!("1 {}", line.replace("hunter2", MASK))));
}

#[test]
fn reports_stay_valid_although_every_string_is_masked() {
    let rules = rule_set(&json!([
        {"name": "debug", "query": r#"{job="slurm"} |= "debug""#, "action": "drop"},
        {"name": "numbers", "query": r#"{job="slurm"}"#, "action": "mask", "regex": r"\d+|http|run|bug"},
    ]))
    .unwrap();
    let mut evaluator = Evaluator::new(&rules);
    evaluator.start_stream(&Labels::from_pairs([("job", "slurm"), ("stream", "run_state")]));

    // The markers enclose what must be masked.
    let line = r#"{"level": "debug", "id": "«4711»", "state": "running", "gpus": 8, "part": "a «1»", "reason": "«2»",
        "nodes": "gpu«3»", "down_nodes": "gpu«4»", "platform": "p«5»", "name": "fit-«77»", "owner": "a«\u0001»",
        "message": "no \"key\" in shard «3»", "links": {"id«7»": "https://ray/«5»"}, "note«2»": ["«6»"]}"#;
    let masked = Vec::from_iter(line.split(['«', '»']).step_by(2)).join(MASK).into_bytes();
    assert!(StateReport::parse(&masked).is_ok());
    assert_eq!(
        evaluator.evaluate(0, line.replace(['«', '»'], "").as_bytes(), skald_model::LabelsRef::EMPTY),
        Outcome::Mask { line: masked, metadata: Vec::new() }
    );
}

/// Returns the report with `message`, as it is stored under a rule that masks `regex`.
fn masked_report(regex: &str, message: &str) -> StateReport {
    let rules = json!([{"name": "mask", "query": r#"{job="slurm"}"#, "action": "mask", "regex": regex}]);
    let rules = rule_set(&rules).unwrap();
    let mut evaluator = Evaluator::new(&rules);
    evaluator.start_stream(&Labels::from_pairs([("job", "slurm"), ("stream", "run_state")]));

    let line = json!({"id": "a", "state": "failed", "message": message}).to_string();
    let outcome = evaluator.evaluate(0, line.as_bytes(), skald_model::LabelsRef::EMPTY);
    let Outcome::Mask { line, .. } = outcome else { panic!("{outcome:?}") };
    StateReport::parse(&line).unwrap()
}

#[test]
fn an_escape_hides_nothing_of_a_report_from_a_mask() {
    assert_eq!(masked_report(r#"pin="\d+""#, r#"with pin="12"."#).message, "with <masked>.");
    assert_eq!(masked_report(r"\bpin\d+", "with\npin12").message, "with\n<masked>");
}

#[test]
fn a_report_stays_valid_if_masks_make_it_too_large() {
    let report = masked_report(r"\d", &"1 ".repeat(8000));
    assert_eq!(report.state, State::Failed);
    assert!(report.message.starts_with("<masked> <masked> ") && !report.message.contains('1'));
}
