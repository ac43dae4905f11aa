//! Tests of the JSON push decoder, including property tests against `serde_json`.

use proptest::prelude::*;
use serde_json::{Value, json};
use skald_model::push_report::PushReport;

use super::*;

/// A timestamp in nanoseconds, abbreviated as `T` in bodies and expected output.
const T: &str = "1768608000000000000";

/// Decodes `body` and formats each entry as a line `{labels} timestamp line {metadata}`.
///
/// Labels that the decoder passes on unparsed get the prefix `text`. A stream without entries is formatted as
/// `{labels} empty`.
fn decode_to_string(body: &[u8], version: ApiVersion) -> Result<String, String> {
    let push = decode(body, version, None, DecodeBudget::default()).map_err(|e| Error::from(e).message)?;
    Ok(format_push(&push))
}

/// Like [`decode_to_string`], but skips malformed records. Also returns the number of skipped entries.
fn decode_leniently(body: &[u8], version: ApiVersion) -> Option<(String, u64)> {
    let mut malformed = MalformedRecords::default();
    let mut report = PushReport::default();
    let budget = DecodeBudget { max_label_names: 3, ..DecodeBudget::default() };
    let push = decode(body, version, Some(&mut malformed), budget).ok()?;
    malformed.add_to_report(&mut report);
    Some((format_push(&push), report.invalid_entries))
}

fn format_push(push: &Push) -> String {
    let e = &push.entries;
    let mut out = Vec::new();
    for s in &push.streams {
        let labels = match &s.labels {
            PushLabels::Set(l) => l.to_string(),
            PushLabels::Text(t) => format!("text {}", String::from_utf8_lossy(t)),
        };
        for r in &e.refs[s.entries.start as usize..s.entries.end as usize] {
            let time = r.timestamp.to_string().replace(T, "T");
            out.push(format!("{labels} {time} {} {}", String::from_utf8_lossy(e.line(r)), e.metadata(r)));
        }
        if s.entries.is_empty() {
            out.push(format!("{labels} empty"));
        }
    }
    out.join("\n")
}

#[track_caller]
fn check(body: &str, expected: &str) {
    assert_eq!(
        decode_to_string(body.replace('T', T).as_bytes(), ApiVersion::V1),
        Ok(expected.to_owned()),
        "{body}"
    );
}

#[test]
fn decodes_streams_and_values() {
    check(
        r#"{"streams":[{"stream":{"b":"2","a":"1"},"values":[["T","x"],["-5","y",{"k.v":"m"}]]}]}"#,
        "{a=\"1\", b=\"2\"} T x {}\n{a=\"1\", b=\"2\"} -5 y {k_v=\"m\"}",
    );
    check(r#" { "streams" : [ { "values" : [ [ "T" , "x" , {} ] ] } ] } trailing"#, "{} T x {}");
    check(
        r#"{"Streams":[{"values":[["T","x",{},{"ignored":[1]}]],"unknown":{"a":[1,-2.5e+3,true]}}]}"#,
        "{} T x {}",
    );
    check(r#"{"streams":[{"stream":{"a":"b"}}]}"#, "{a=\"b\"} empty");
    check(r#"{"streams":[{"stream":{"a":"b"},"values":null}]}"#, "{a=\"b\"} empty");
    check(r#"{"streams":[{"values":[["T"],[]]}]}"#, "{} empty");
    check(r#"{"streams":[{"labels":"{a=\"b\"}","entries":[{}]}]}"#, "{} empty");
    check(r#"{"streams":[]}"#, "");
    check("null", "");
    check("{}", "");
}

#[test]
fn accepts_non_string_label_values() {
    let body = r#"{"streams":[{"stream":{"n":5,"o":{"a": "b"},"z":null,"e":"","__name__":"x"},"values":[["T","x"]]}]}"#;
    check(body, r#"{__name__="x", n="5", o="{\"a\": \"b\"}", z="null"} T x {}"#);
    let body = r#"{"streams":[{"stream":{"bad-name":"v\"","a":"1"},"values":[["T","x"]]}]}"#;
    check(body, r#"text {a="1", bad-name="v\""} T x {}"#);
}

#[test]
fn unescapes_strings() {
    check(
        r#"{"streams":[{"values":[["T","\"\\\/\b\f\n\r\t \u0000\u00fc\ud83d\ude80 ünï"]]}]}"#,
        "{} T \"\\/\u{8}\u{c}\n\r\t \0ü🚀 ünï {}",
    );
    assert_eq!(
        decode_to_string(
            b"{\"streams\":[{\"values\":[[\"1\",\"bad \xff\xfe\",{\"k\":\"x\xffy\"}]]}]}",
            ApiVersion::V1
        )
        .unwrap(),
        "{} 1 bad \u{fffd}\u{fffd} {k=\"x\u{fffd}y\"}"
    );
}

#[test]
fn rejects_same_inputs_as_loki() {
    let value = |v: &str| format!(r#"{{"streams":[{{"values":[{v}]}}]}}"#);
    for body in [
        "",
        " ",
        "not json",
        "nul",
        "5",
        "[]",
        "\"x\"",
        "{",
        "{\"a\"",
        "{\"a\":}",
        "{\"a\":01}",
        "{\"a\":1.}",
        "{,}",
        "\u{feff}{}",
        "\x1f\u{8b}",
        r#"{"streams":"x"}"#,
        r#"{"streams":[5]}"#,
        r#"{"streams":[null]}"#,
        r#"{"streams":[{"stream":null}]}"#,
        r#"{"streams":[{"stream":"{}"}]}"#,
        r#"{"streams":[{"values":{"a":"b"}}]}"#,
        r#"{"streams":[{"values":"x"}]}"#,
        r#"{"streams":[{"values":[["1","x"]]}"#,
        &value("null"),
        &value("5"),
        &value(r#"["", "x"]"#),
        &value(r#"[1, "x"]"#),
        &value(r#"["1.5", "x"]"#),
        &value(r#"["+5", "x"]"#),
        &value(r#"["-", "x"]"#),
        &value(r#"["99999999999999999999", "x"]"#),
        &value(r#"["1", null]"#),
        &value(r#"["1", {"a":1}]"#),
        &value(r#"["1", "x", {"n":5}]"#),
        &value(r#"["1", "x", {"n":{"deep":"y"}}]"#),
        &value(r#"["1", "x", ["a"]]"#),
        &value(r#"["1", "x", null]"#),
        &value(r#"["1", "x"] ["1", "x"]"#),
        &value(r#"["1", "\x"]"#),
        &value(r#"["1", "\u12"]"#),
        &value(r#"["1", "\ud800"]"#),
        &value(r#"["1", "\ud800\u0041"]"#),
        &value(r#"["1", "\udc00"]"#),
        &value("[\"1\", \"raw \n newline\"]"),
        &value(r#"["1", "good"], ["bad", "x"]"#),
        &format!("{{\"a\":{}", "[".repeat(5000)),
    ] {
        assert!(decode_to_string(body.as_bytes(), ApiVersion::V1).is_err(), "{body}");
    }
}

#[test]
fn skips_only_malformed_entries_and_streams() {
    let check = |body: String, expected: &str, skipped| {
        assert_eq!(
            decode_leniently(body.as_bytes(), ApiVersion::V1),
            Some((expected.to_owned(), skipped)),
            "{body}"
        );
    };
    for entry in ["null", "5", "{}", r#"["bad","x"]"#, r#"["1",null]"#, r#"["1","x",["a"]]"#] {
        check(
            format!(r#"{{"streams":[{{"values":[["1","a"],{entry},["2","b"]]}}]}}"#),
            "{} 1 a {}\n{} 2 b {}",
            1,
        );
    }
    for (stream, skipped) in [
        ("5", 0),
        (r#"{"values":"x"}"#, 0),
        (r#"{"values":[["1","x"],7],"stream":null}"#, 2),
        (r#"{"stream":{"a":1,"b":2,"c":3,"d":4},"values":[["1","x"]]}"#, 1),
    ] {
        check(
            format!(r#"{{"streams":[{stream},{{"values":[["2","b"]]}}]}}"#),
            "{} empty\n{} 2 b {}",
            skipped,
        );
    }
    assert_eq!(decode_leniently(br#"{"streams":[{"values":[["1","a"],["2","cut"#, ApiVersion::V1), None);
    let legacy = br#"{"streams":[{"Entries":[{"ts":"noon"},{"ts":"2026-01-17 00:00:00","line":"x"}]}]}"#;
    assert_eq!(decode_leniently(legacy, ApiVersion::Legacy), Some(("text  T x {}".to_owned(), 1)));
}

#[test]
fn repairs_entries_that_loki_rejects() {
    for (entry, expected) in [
        (r#"["1","\ud83d \ud83d\u0041 \udc00"]"#, "1 \u{fffd} \u{fffd}A \u{fffd} {}"),
        ("[\"1\",\"C:\\users\\x\t\"]", "1 C:\\users\\x\t {}"),
        (r#"["1",{"loss": NaN},null]"#, r#"1 {"loss": NaN} {}"#),
        (r#"["1","x",{"n":5,"b":true,"z":null}]"#, r#"1 x {b="true", n="5"}"#),
        (r#"[1768608000000000000,"x"]"#, "T x {}"),
        (r#"["2026-01-17T00:00:00Z","x"]"#, "T x {}"),
        (r#"[null,"x"]"#, &format!("{NO_TIMESTAMP} x {{}}")),
    ] {
        let body = format!(r#"{{"streams":[{{"values":[{entry}]}}]}}"#);
        assert_eq!(decode_leniently(body.as_bytes(), ApiVersion::V1), Some((format!("{{}} {expected}"), 0)));
    }
}

#[test]
fn keeps_streams_of_repeated_key_unless_emulating_loki() {
    let body = br#"{"streams":[{"values":[["1","a"]]}],"streams":[{"values":[["2","b"]]}]}"#;
    assert_eq!(decode_leniently(body, ApiVersion::V1).unwrap().0, "{} 1 a {}\n{} 2 b {}");
    let push = decode(body, ApiVersion::V1, None, DecodeBudget::default()).unwrap();
    assert_eq!((format_push(&push).as_str(), push.entries.refs.len()), ("{} 2 b {}", 1));
}

#[test]
fn decodes_legacy_format() {
    let check = |body: &str, expected: Result<&str, ()>| {
        assert_eq!(
            decode_to_string(body.as_bytes(), ApiVersion::Legacy).map_err(drop),
            expected.map(str::to_owned),
            "{body}"
        );
    };
    check(
        r#"{"streams":[{"labels":"{a=\"b\"}","entries":[{"ts":"2026-01-17T00:00:00Z","line":"x"},{"line":"y","ts":"2026-01-17T00:00:01.5Z"}]}]}"#,
        Ok("text {a=\"b\"} T x {}\ntext {a=\"b\"} 1768608001500000000 y {}"),
    );
    check(r#"{"streams":[{"entries":[{"line":"x"}]}]}"#, Ok(&format!("text  {NO_TIMESTAMP} x {{}}")));
    check(r#"{"streams":[{"stream":{"a":"b"},"values":[["1","x"]]}]}"#, Ok("text  empty"));
    check(r#"{"streams":[{"labels":"{}","entries":[{"ts":"1768608000000000000","line":"x"}]}]}"#, Err(()));
    check(r#"{"streams":[{"labels":{"a":"b"}}]}"#, Err(()));
    check(r#"{"streams":[{"labels":"{}","entries":[{"line":5}]}]}"#, Err(()));
}

#[test]
fn rejects_flood_of_empty_streams() {
    let body = format!("{{\"streams\":[{}{{}}]}}", "{},".repeat(1 << 18));
    assert!(decode_to_string(body.as_bytes(), ApiVersion::V1).unwrap_err().contains("fewer streams"));
}

/// Reference implementation of the decoder, based on `serde_json`.
fn oracle(body: &[u8]) -> Option<String> {
    let value: Value = serde_json::from_slice(body).ok()?;
    let mut out = Vec::new();
    for s in value.get("streams")?.as_array()? {
        let labels = s["stream"]
            .as_object()?
            .iter()
            .map(|(k, v)| (k.clone(), v.as_str().map_or_else(|| v.to_string(), str::to_owned)));
        let labels: BTreeMap<String, String> = labels.collect();
        let labels = if labels.keys().all(|name| is_label_name(name)) {
            Labels::from_pairs(labels.iter().map(|(k, v)| (k.as_str(), v.as_str()))).to_string()
        } else {
            format!("text {}", format_pairs(&Vec::from_iter(labels)))
        };
        let values = s["values"].as_array()?;
        for v in values {
            let v = v.as_array()?;
            // Rust accepts a leading plus sign, but Loki does not.
            let time: i64 = v[0].as_str().filter(|t| !t.starts_with('+'))?.parse().ok()?;
            let mut packer = MetadataPacker::default();
            for (k, v) in v.get(2).map_or(Some(&serde_json::Map::new()), Value::as_object)? {
                packer.add(k.as_bytes(), v.as_str()?.as_bytes());
            }
            packer.finish_entry(&mut DecodeBudget::default()).unwrap();
            let metadata = Labels::from_packed(&packer.into_packed())?;
            out.push(format!("{labels} {} {} {metadata}", time.to_string().replace(T, "T"), v[1].as_str()?));
        }
        if values.is_empty() {
            out.push(format!("{labels} empty"));
        }
    }
    Some(out.join("\n"))
}

fn arb_push() -> impl Strategy<Value = Value> {
    let metadata = proptest::collection::btree_map("[a-z.]{1,4}", ".{0,6}", 0..3);
    let entry = (any::<i64>(), ".{0,30}|[\\x00-\\x7f]{0,30}", metadata, any::<bool>()).prop_map(
        |(t, line, m, has_metadata)| {
            if has_metadata { json!([t.to_string(), line, m]) } else { json!([t.to_string(), line]) }
        },
    );
    let labels = proptest::collection::btree_map("[a-z_]{1,4}", ".{0,6}", 0..3);
    let stream = (labels, proptest::collection::vec(entry, 0..4))
        .prop_map(|(labels, values)| json!({"stream": labels, "values": values}));
    proptest::collection::vec(stream, 0..4).prop_map(|streams| json!({"streams": streams}))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn agrees_with_serde_json(push in arb_push(), pretty in any::<bool>()) {
        let body = if pretty { serde_json::to_vec_pretty(&push) } else { serde_json::to_vec(&push) }.unwrap();
        prop_assert_eq!(decode_to_string(&body, ApiVersion::V1).ok(), oracle(&body));
        prop_assert_eq!(decode_leniently(&body, ApiVersion::V1), oracle(&body).map(|push| (push, 0)));
    }

    #[test]
    fn agrees_with_serde_json_on_corrupt_input(
        push in arb_push(),
        mutations in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..3),
    ) {
        let mut body = serde_json::to_vec(&push).unwrap();
        for (index, byte) in mutations {
            let index = index.index(body.len());
            body[index] = byte;
        }
        // The decoder is more lenient than the oracle: it accepts unknown keys, missing fields, trailing data
        // and invalid UTF-8. The results are therefore compared only if the oracle accepts the body.
        let actual = decode_to_string(&body, ApiVersion::V1);
        if let Some(expected) = oracle(&body) {
            prop_assert_eq!(actual, Ok(expected));
        }
    }

    #[test]
    fn never_panics_on_arbitrary_input(body in "[\\[\\]{}\",:\\\\a-f0-9 streamvluTn.-]{0,80}") {
        let _ = decode_to_string(body.as_bytes(), ApiVersion::V1);
        let _ = decode_to_string(body.as_bytes(), ApiVersion::Legacy);
        let _ = decode_leniently(format!(r#"{{"streams":[{{"values":[{body}]}}]}}"#).as_bytes(), ApiVersion::V1);
    }
}

#[test]
fn enforces_memory_and_label_limits() {
    let entries = vec![r#"["1",""]"#; 10_000].join(",");
    let body = format!(r#"{{"streams":[{{"values":[{entries}]}}]}}"#);
    let decode_with_limit = |bytes| {
        decode(
            body.as_bytes(),
            ApiVersion::V1,
            None,
            DecodeBudget { remaining_bytes: bytes, ..DecodeBudget::default() },
        )
    };
    // The estimate assumes lines of typical length, so it is too low for a body of many empty lines.
    assert!(matches!(decode_with_limit(estimate_decode_bytes(body.len())), Err(DecodeError::BudgetExceeded)));
    assert_eq!(decode_with_limit(10 * body.len()).unwrap().entries.refs.len(), 10_000);
    let labels: Vec<_> = (0..9).map(|i| format!(r#""l{i}":"x""#)).collect();
    let body = format!(r#"{{"streams":[{{"stream":{{{}}},"values":[["1","x"]]}}]}}"#, labels.join(","));
    let decode_with_limit = |label_names| {
        let budget = DecodeBudget { max_label_names: label_names, ..DecodeBudget::default() };
        decode(body.as_bytes(), ApiVersion::V1, None, budget).map(drop).map_err(|e| Error::from(e).message)
    };
    assert_eq!(decode_with_limit(9), Ok(()));
    assert!(
        decode_with_limit(8)
            .unwrap_err()
            .contains("more than 8 label names (see limits_config.max_label_names")
    );
}
