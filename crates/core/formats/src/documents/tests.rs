//! Tests of the decoders for JSON lines and bulk requests.

use std::collections::HashSet;

use proptest::prelude::*;
use serde_json::Value;
use skald_model::time::SECOND;
use skald_model::{Error, Push, PushLabels};

use super::*;

/// 2026-01-17T00:00:00Z
const T: i64 = 1_768_608_000 * SECOND;

/// Returns a context for the query string `query`, whose arrival times start at 0.
fn context(query: &str, limits: Limits) -> DecodeContext {
    let param = |name: &str| {
        query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    };
    let mapping = FieldMapping::from_params(param, &limits).unwrap();
    DecodeContext { mapping, limits: limits.into(), arrival: Arc::default(), now: 0 }
}

/// Formats each entry as `{labels} timestamp line`.
fn entries(push: &Push) -> Vec<String> {
    let mut out = Vec::new();
    for stream in &push.streams {
        let PushLabels::Set(labels) = &stream.labels else { panic!("expected parsed labels") };
        for entry in &push.entries.refs[stream.entries.start as usize..stream.entries.end as usize] {
            out.push(format!(
                "{labels} {} {}",
                entry.timestamp,
                str::from_utf8(push.entries.line(entry)).unwrap()
            ));
        }
    }
    out
}

/// Returns the push and the error message.
fn decode_json(body: impl AsRef<[u8]>, query: &str) -> (Push, Option<String>) {
    let body = body.as_ref().to_vec().into();
    let context = context(query, Limits::default());
    let (decoded, failed) = json_lines::decode(body, &context, &mut DecodeBudget::default()).unwrap();
    (decoded.push, failed.into_error(9, None).map(|error| error.message))
}

/// Returns the entries, and each item of the response as `action index status`.
fn decode_bulk(lines: &[&str]) -> Result<(Vec<String>, Vec<String>), Error> {
    let context = context("", Limits::default());
    let (decoded, items) =
        bulk::decode(lines.join("\n").into(), "d", &context, &mut DecodeBudget::default())?;
    let response: Value = serde_json::from_str(&bulk::response_body(&items)).unwrap();
    let items = response["items"].as_array().unwrap().iter().flat_map(|item| item.as_object().unwrap());
    let items = items
        .map(|(action, item)| format!("{action} {} {}", item["_index"].as_str().unwrap(), item["status"]));
    Ok((entries(&decoded.push), items.collect()))
}

#[test]
fn json_names_bad_lines_and_keeps_others() {
    let (push, error) = decode_json("\u{feff}{\"a\":1}\r\n{\"cut\n\n[1]\n{\"a\":1} x\n{\"a\":1}", "");
    assert_eq!(entries(&push), [r#"{} 0 {"a":1}"#, r#"{} 1 {"a":1}"#]);
    assert_eq!(
        error.unwrap(),
        "3 of 9 lines were not stored\n\
         line 2: malformed JSON at byte 5: expected the end of a string\n\
         line 4: malformed JSON at byte 0: expected an object\n\
         line 5: malformed JSON at byte 8: expected end of input"
    );
    let error = decode_json("x\n".repeat(1000), "").1.unwrap();
    assert!(error.contains("\nline 100: ") && error.ends_with("\nand 900 more"), "{error}");
}

#[test]
fn converts_utf16_and_removes_byte_order_mark() {
    let text = "\u{feff}{\"a\":\"zwölf\"}\r\n";
    let little_endian = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big_endian = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
    for body in [Vec::from(text), little_endian, big_endian] {
        assert_eq!(entries(&decode_json(&body, "").0), [r#"{} 0 {"a":"zwölf"}"#]);
    }
}

#[test]
fn json_accepts_arrays_and_documents_of_several_lines() {
    let (push, error) = decode_json("\u{feff}[{\"a\":1}, 2,\n {\"a\":[3]}]\n[]\n{\n\"a\":4\n}\n", "");
    assert_eq!(entries(&push), [r#"{} 0 {"a":1}"#, r#"{} 1 {"a":[3]}"#, "{} 2 {\n\"a\":4\n}"]);
    assert!(error.unwrap().ends_with("line 2: malformed JSON at byte 0: expected an object"));

    let (push, _) = decode_json("[{\"cut\n{\"a\":1}", "");
    assert_eq!(entries(&push), [r#"{} 0 {"a":1}"#]);
}

#[test]
fn json_stores_what_common_encoders_get_wrong() {
    let unchanged = [
        r#"{"loss":NaN,"max":[Infinity,-Infinity]}"#,
        r#"{"path":"C:\users\x","pair":"\ud83d\ude80","escaped":"\\ud83d"}"#,
        "{\"tab\":\"\t\"}",
    ];
    let repaired = [
        (&br#"{"m":"\ud83d \uDC00\ud83d\ud83d\ude80"}"#[..], r#"{"m":"\ufffd \ufffd\ufffd\ud83d\ude80"}"#),
        (b"{\"m\":\"\xff\"}", "{\"m\":\"\u{fffd}\"}"),
    ];
    for (line, stored) in unchanged.map(|line| (line.as_bytes(), line)).into_iter().chain(repaired) {
        let (push, error) = decode_json(line, "");
        assert_eq!((entries(&push), error), (vec![format!("{{}} 0 {stored}")], None));
    }
}

#[test]
fn json_reads_time_or_falls_back_to_arrival() {
    for (value, expected) in [
        (r#""2026-01-17T00:00:00.000""#, T),
        (r#""2026-01-17T01:00:00+0100""#, T),
        (r#""2026-01-17 00:00:00,5""#, T + SECOND / 2),
        (r#""2026\/01\/17""#, T),
        ("1768608000", T),
        ("1768608000.25", T + SECOND / 4),
        ("1768608000123.5", T + 123_500_000),
        ("1.768608e9", T),
        (r#""1768608000123456""#, T + 123_456_000),
        ("1768608000123456789", T + 123_456_789),
        (r#""noon""#, 0),
        (r#""""#, 0),
        ("null", 0),
        ("NaN", 0),
        ("{}", 0),
    ] {
        let (push, _) = decode_json(format!(r#"{{"@timestamp":{value}}}"#), "");
        assert_eq!(push.entries.refs[0].timestamp, expected, "{value}");
    }
}

#[test]
fn json_reads_the_time_of_rsyslog_unless_another_field_has_it() {
    let time = |document: &str, query| decode_json(document, query).0.entries.refs[0].timestamp;
    assert_eq!(time(r#"{"timereported":1768608000}"#, ""), T);
    assert_eq!(time(r#"{"timereported":1,"@timestamp":1768608000}"#, ""), T);
    assert_eq!(time(r#"{"timereported":1768608000}"#, "time_field=t"), 0);
}

#[test]
fn equal_lines_of_rsyslog_stay_distinct_across_requests() {
    let context = context("", Limits::default());
    let times = [(); 2].map(|()| {
        let body = r#"{"timereported":"2026-01-17T01:00:00.000007+01:00"}"#.into();
        let decoded = bulk::decode_single(body, "a", None, &context, &mut DecodeBudget::default());
        decoded.unwrap().push.entries.refs[0].timestamp
    });
    assert_eq!(times, [T + 7000, T + 7001]);
}

#[test]
fn json_takes_labels_from_fields() {
    let body = [r#"{"h":{"n":"a\n"},"t":{"s":1}}"#, r#"{"h.n":5,"h":{"n":"x"}}"#, r#"{"h":{"n":null}}"#];
    let (push, _) = decode_json(body.join("\n"), "label_fields=h.n&time_field=t.s");
    let expected = [r#"{h_n="a\n"} 1000000000"#, r#"{h_n="5"} 0"#, "{} 1"];
    assert_eq!(entries(&push), [0, 1, 2].map(|i| format!("{} {}", expected[i], body[i])));
}

#[test]
fn bulk_isolates_bad_items() {
    let long_index = format!(r#"{{"index":{{"_index":"{}"}}}}"#, "x".repeat(256));
    let bad_items: [(&[&str], &str); 9] = [
        (&[r#"{"delete":{"_id":"1"}}"#], "delete d 400"),
        (&[r#"{"update":{"_id":"1"}}"#, r#"{"doc":{}}"#], "update d 400"),
        (&[r#"{"index":{}}"#, r#"{"cut"#], "index d 400"),
        (&[r#"{"index":{}}"#, "[1]"], "index d 400"),
        (&[r#"{"create":{}}"#], "create d 400"),
        (&[r#"{"index":{"_ind"#, "{}"], "index d 400"),
        (&["junk"], "index d 400"),
        (&[r#"{"index":{"_index":5}}"#, "{}"], "index  400"),
        (&[&long_index, "{}"], "index  400"),
    ];
    for (bad, expected) in bad_items {
        let lines = [&[r#"{"create":{"_index":"a"}}"#, "{}"], bad, &[r#"{ "index" : {} }"#, "{}"]].concat();
        let (entries, items) = decode_bulk(&lines).unwrap();
        assert_eq!(entries, [r#"{index="a"} 0 {}"#, r#"{index="d"} 1 {}"#], "{bad:?}");
        assert_eq!(items, ["create a 201", expected, "index d 201"], "{bad:?}");
    }
    assert_eq!(decode_bulk(&[r#"{"index":{}}"#]).unwrap().1, ["index d 400"]);
    assert!(decode_bulk(&["x"]).unwrap_err().message.starts_with("not a bulk request: line 1"));
}

#[test]
fn bulk_identifies_documents_by_id() {
    let item = |id| format!("{{\"index\":{{\"_id\":{id}}}}}\n{{\"@timestamp\":\"2026-01-17T00:00:00Z\"}}\n");
    let body = Bytes::from([r#""a""#, "7", r#""a""#].map(item).concat());
    let decode = |allow_structured_metadata| {
        let context = context("", Limits { allow_structured_metadata, ..Limits::default() });
        bulk::decode(body.clone(), "d", &context, &mut DecodeBudget::default()).unwrap()
    };
    let (decoded, items) = decode(true);
    let stored = &decoded.push.entries;
    let ids: Vec<_> = stored.refs.iter().map(|e| (e.timestamp, stored.metadata(e).get("_id"))).collect();
    assert_eq!(ids, [(T, Some("a")), (T, Some("7")), (T, Some("a"))]);
    let response: Value = serde_json::from_str(&bulk::response_body(&items)).unwrap();
    assert_eq!(response["items"][1]["index"]["_id"], "7");
    assert!(decode(false).0.push.entries.metadata.is_empty());
}

#[test]
fn bulk_stores_document_that_looks_like_action() {
    assert_eq!(decode_bulk(&[r#"{"index":{}}"#; 4]).unwrap().1, ["index d 201"; 2]);
}

#[test]
fn decoders_stay_within_budget() {
    let body = Bytes::from("{\"index\":{}}\n{}\n".repeat(100));
    let context = context("", Limits::default());
    let budget = || DecodeBudget { remaining_bytes: body.len(), ..DecodeBudget::default() };
    assert!(matches!(
        json_lines::decode(body.clone(), &context, &mut budget()),
        Err(DecodeError::BudgetExceeded)
    ));
    assert!(matches!(
        bulk::decode(body.clone(), "d", &context, &mut budget()),
        Err(DecodeError::BudgetExceeded)
    ));
}

proptest! {
    #[test]
    fn equal_documents_survive_and_resends_are_identical(
        documents in prop::collection::vec((1..4i64, 0..2u8, 0..30u8), 1..200),
    ) {
        let lines: Vec<_> = documents.iter().map(|(t, s, m)| format!(r#"{{"t":{t},"s":{s},"m":{m}}}"#)).collect();
        let decode = |lines: &[String]| decode_json(lines.join("\n"), "time_field=t&label_fields=s").0;
        let stored = entries(&decode(&lines));
        prop_assert_eq!(stored.iter().collect::<HashSet<_>>().len(), lines.len());
        prop_assert_eq!(stored, entries(&decode(&lines)));

        let distinct: Vec<_> = lines.into_iter().collect::<HashSet<_>>().into_iter().collect();
        prop_assert!(decode(&distinct).entries.refs.iter().all(|entry| entry.timestamp % SECOND == 0));
    }

    #[test]
    fn junk_line_never_affects_its_neighbors(junk in prop::collection::vec(any::<u8>(), 0..8), tail in r#"[\\ud83{}":]{0,9}"#) {
        let body = [b"{\"a\":1}\n{\"", &junk[..], tail.as_bytes(), b"\n{\"a\":2}"].concat();
        let stored = entries(&decode_json(body, "").0);
        prop_assert_eq!(stored.iter().filter(|entry| entry.contains("{\"a\":")).count(), 2);
    }
}
