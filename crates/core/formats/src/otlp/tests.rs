//! Tests of the mapping from OTLP records to entries. Expected entries are written as
//! `{labels} timestamp line {metadata}`.

use std::collections::HashSet;

use proptest::prelude::*;
use serde_json::json;
use skald_model::limits::{AttributeRule, Behavior, OtlpAction, OtlpConfig, ResourceAttributes};
use skald_model::varint::put_varint;
use skald_model::{Error, Kind, Limits, Push, PushLabels};

use super::*;
use crate::arrival::NO_TIMESTAMP;
use crate::budget::{DecodeBudget, DecodeError};

fn decode_with(format: Format, body: &[u8], limits: &Limits) -> Result<Decoded, Error> {
    let budget = DecodeBudget { remaining_bytes: usize::MAX, ..DecodeBudget::from_limits(limits) };
    Ok(decode(format, body, &OtlpRules::new(limits), budget)?)
}

fn decode_json(body: impl AsRef<[u8]>) -> Result<Decoded, Error> {
    decode_with(Format::Json, body.as_ref(), &Limits::default())
}

fn decode_protobuf(body: &[u8]) -> Result<Decoded, Error> {
    decode_with(Format::Protobuf, body, &Limits::default())
}

fn format_entries(push: &Push) -> String {
    let e = &push.entries;
    let mut out = Vec::new();
    for s in &push.streams {
        let PushLabels::Set(labels) = &s.labels else { panic!("expected parsed labels") };
        for r in &e.refs[s.entries.start as usize..s.entries.end as usize] {
            let line = str::from_utf8(e.line(r)).unwrap();
            let time = if r.timestamp == NO_TIMESTAMP { "now".to_owned() } else { r.timestamp.to_string() };
            out.push(format!("{labels} {time} {line} {}", e.metadata(r)));
        }
    }
    out.join("\n")
}

fn json_request(records: &str) -> String {
    format!(r#"{{"resourceLogs":[{{"scopeLogs":[{{"logRecords":[{records}]}}]}}]}}"#)
}

/// Encodes a length-delimited protobuf field.
fn field(number: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut out = vec![number << 3 | 2];
    put_varint(&mut out, content.as_ref().len() as u64);
    [&out, content.as_ref()].concat()
}

fn key_value(key: &[u8], value: &[u8]) -> Vec<u8> {
    [field(1, key), field(2, value)].concat()
}

fn protobuf_request(records: &[Vec<u8>]) -> Vec<u8> {
    field(1, field(2, records.iter().flat_map(|record| field(2, record)).collect::<Vec<_>>()))
}

/// Checks the entries of JSON `records`, and that nothing was lost.
#[track_caller]
fn check(records: &str, expected: &str) {
    check_partial(decode_json(json_request(records)), expected, 0, "");
}

#[track_caller]
fn check_partial(decoded: Result<Decoded, Error>, expected: &str, rejected: u64, message: &str) {
    let Decoded { push, partial, .. } = decoded.unwrap();
    assert_eq!(format_entries(&push), expected);
    assert_eq!((partial.rejected_log_records, partial.error_message.as_str()), (rejected, message));
}

#[test]
fn converts_bodies_to_lines() {
    let body = |value: &str| format!(r#"{{"timeUnixNano":"5","body":{value}}}"#);
    check(&body(r#"{"stringValue":"x"}"#), "{} 5 x {}");
    check(&body(r#"{"intValue":"42"}"#), "{} 5 42 {}");
    check(&body(r#"{"intValue":42}"#), "{} 5 42 {}");
    check(&body(r#"{"doubleValue":1.5}"#), "{} 5 1.5 {}");
    check(&body(r#"{"boolValue":true}"#), "{} 5 true {}");
    check(&body(r#"{"bytesValue":"YWJj"}"#), "{} 5 YWJj {}");
    check(
        &body(
            r#"{"kvlistValue":{"values":[{"key":"s","value":{"stringValue":"b"}},{"key":"n","value":{"intValue":"1"}}]}}"#,
        ),
        r#"{} 5 {"n":1,"s":"b"} {}"#,
    );
    check(&body(r#"{"arrayValue":{"values":[{"doubleValue":2.5},{}]}}"#), "{} 5 [2.5,null] {}");
    check(&body("{}"), "{} 5  {}");
    check(r#"{"timeUnixNano":"5","severityNumber":9}"#, r#"{} 5  {severity_number="9"}"#);
}

#[test]
fn falls_back_to_observed_time_then_now() {
    check(r#"{"body":{"stringValue":"x"}}"#, "{} now x {}");
    check(r#"{"observedTimeUnixNano":"6","body":{"stringValue":"x"}}"#, "{} 6 x {}");
}

#[test]
fn maps_attributes_to_labels_and_metadata() {
    let body = r#"{"resourceLogs":[{
        "resource":{"attributes":[
            {"key":"service.name","value":{"stringValue":"shop"}},
            {"key":"k8s.pod.name","value":{"stringValue":"shop-0"}},
            {"key":"host.name","value":{"stringValue":"h1"}}],"droppedAttributesCount":2},
        "scopeLogs":[{
            "scope":{"name":"my.lib","version":"1.2","attributes":[{"key":"sa","value":{"stringValue":"v"}}]},
            "logRecords":[{"timeUnixNano":"5","body":{"stringValue":"x"},"severityText":"WARN","flags":1,
                "droppedAttributesCount":3,"traceId":"000102030405060708090a0b0c0d0e0f","spanId":"0001020304050607",
                "attributes":[
                    {"key":"m","value":{"kvlistValue":{"values":[{"key":"y","value":{"kvlistValue":{"values":[{"key":"z","value":{"intValue":"2"}}]}}}]}}},
                    {"key":"arr","value":{"arrayValue":{"values":[{"intValue":"1"},{"stringValue":"two"}]}}}]}]}]}]}"#;
    assert_eq!(
        format_entries(&decode_json(body).unwrap().push),
        "{k8s_pod_name=\"shop-0\", service_name=\"shop\"} 5 x {arr=\"[1,\\\"two\\\"]\", dropped_attributes_count=\"3\", \
         flags=\"1\", host_name=\"h1\", m_y_z=\"2\", resource_dropped_attributes_count=\"2\", sa=\"v\", \
         scope_name=\"my.lib\", scope_version=\"1.2\", severity_text=\"WARN\", span_id=\"0001020304050607\", \
         trace_id=\"000102030405060708090a0b0c0d0e0f\"}"
    );
}

#[test]
fn applies_tenant_attribute_rules() {
    let rule = |action, attributes: &[&str], regex: &str| AttributeRule {
        action,
        attributes: attributes.iter().map(|a| (*a).to_owned()).collect(),
        regex: regex.to_owned(),
    };
    let config = OtlpConfig {
        resource_attributes: ResourceAttributes {
            ignore_defaults: true,
            attributes_config: vec![
                rule(OtlpAction::Drop, &["host.ip"], ""),
                rule(OtlpAction::IndexLabel, &[], "host\\..*"),
            ],
        },
        scope_attributes: vec![rule(OtlpAction::Drop, &["noise"], "")],
        log_attributes: vec![
            rule(OtlpAction::IndexLabel, &["env"], ""),
            rule(OtlpAction::Drop, &[], "secret.*"),
        ],
        severity_text_as_label: true,
    };
    let attribute =
        |key: &str, value: &str| format!(r#"{{"key":"{key}","value":{{"stringValue":"{value}"}}}}"#);
    let record = |line: &str, attributes: &str, severity: &str| {
        format!(
            r#"{{"timeUnixNano":"5","body":{{"stringValue":"{line}"}},"severityText":"{severity}","attributes":[{attributes}]}}"#
        )
    };
    let resource =
        [attribute("service.name", "s"), attribute("host.ip", "i"), attribute("host.id", "h")].join(",");
    let records = [
        record("one", &attribute("env", "a"), "INFO"),
        record("two", &[attribute("env", "b"), attribute("secrets", "x")].join(","), "INFO"),
        record("three", &attribute("env", "a"), "INFO"),
    ]
    .join(",");
    let body = format!(
        r#"{{"resourceLogs":[{{"resource":{{"attributes":[{resource}]}},"scopeLogs":[{{"scope":{{"attributes":[{}]}},"logRecords":[{records}]}}]}}]}}"#,
        attribute("noise", "n")
    );
    let limits = Limits { otlp_config: config, ..Limits::default() };
    let push = decode_with(Format::Json, body.as_bytes(), &limits).unwrap().push;
    assert_eq!(
        format_entries(&push),
        "{env=\"a\", host_id=\"h\", severity_text=\"INFO\"} 5 one {service_name=\"s\"}\n\
         {env=\"a\", host_id=\"h\", severity_text=\"INFO\"} 5 three {service_name=\"s\"}\n\
         {env=\"b\", host_id=\"h\", severity_text=\"INFO\"} 5 two {service_name=\"s\"}"
    );
}

#[test]
fn resource_attributes_count_against_budget_per_record() {
    // A 10 KB attribute is copied to each of 1,000 records, so a 40 KB request decodes to 10 MB.
    let attribute = format!(r#"{{"key":"host.name","value":{{"stringValue":"{}"}}}}"#, "h".repeat(10_000));
    let records = vec![r#"{"body":{"stringValue":"x"}}"#; 1000].join(",");
    let body = format!(
        r#"{{"resourceLogs":[{{"resource":{{"attributes":[{attribute}]}},"scopeLogs":[{{"logRecords":[{records}]}}]}}]}}"#
    );
    let decode_with_limit = |remaining_bytes| {
        let budget = DecodeBudget { remaining_bytes, ..DecodeBudget::default() };
        decode(Format::Json, body.as_bytes(), &OtlpRules::new(&Limits::default()), budget)
    };
    assert!(matches!(decode_with_limit(5 << 20), Err(DecodeError::BudgetExceeded)));
    assert_eq!(decode_with_limit(100 << 20).unwrap().push.entries.refs.len(), 1000);
}

#[test]
fn keeps_attributes_that_get_one_name() {
    let record = |second: &str| {
        let attribute = |key, value| json!({"key": key, "value": {"stringValue": value}});
        json!({"attributes": [attribute("a.b", "1"), attribute("a_b", second)]}).to_string()
    };
    check(&record("1"), r#"{} now  {a_b="1"}"#);
    check(&record("2"), r#"{} now  {a_b="2", alt_a_b="1"}"#);
}

#[test]
fn keeps_colliding_attributes_of_all_levels_and_of_maps() {
    let attribute = |key, value| json!({"key": key, "value": {"stringValue": value}});
    let map = json!({"key": "user", "value": {"kvlistValue": {"values": [attribute("id", "map")]}}});
    let records = [
        json!({"attributes": [map], "body": "a"}),
        json!({"attributes": [attribute("user.id", "record")], "body": "b"}),
        json!({"attributes": [attribute("flags", "own")], "flags": 1, "body": "c"}),
    ];
    let body = json!({"resourceLogs": [{
        "resource": {"attributes": [attribute("user.id", "resource")]},
        "scopeLogs": [{"scope": {"attributes": [attribute("user_id", "scope")]}, "logRecords": records}],
    }]});
    let expected = [
        r#"{} now a {alt2_user_id="resource", alt_user_id="scope", user_id="map"}"#,
        r#"{} now b {alt_user_id="scope", user_id="record"}"#,
        r#"{} now c {alt_flags="own", alt_user_id="resource", flags="1", user_id="scope"}"#,
    ];
    check_partial(decode_json(body.to_string()), &expected.join("\n"), 0, "");
}

#[test]
fn inner_attributes_override_outer_ones_in_any_field_order() {
    let attributes = |pairs: &[(&str, &str)]| -> Vec<_> {
        pairs.iter().map(|(key, value)| json!({"key": key, "value": {"stringValue": value}})).collect()
    };
    let body = format!(
        r#"{{"resource_logs":[{{"scope_logs":[{{"log_records":[{{"attributes":{}}}],"scope":{}}}],"resource":{}}}]}}"#,
        json!(attributes(&[("c", "record")])),
        json!({"attributes": attributes(&[("c", "scope"), ("b", "scope")])}),
        json!({"attributes": attributes(&[("a", "resource"), ("b", "resource"), ("d", "resource")])}),
    );
    check_partial(decode_json(body), r#"{} now  {a="resource", b="scope", c="record", d="resource"}"#, 0, "");
}

#[test]
fn rejects_only_requests_with_broken_framing() {
    let valid = json_request("{}");
    for body in ["nonsense", "[]", r#"{"resourceLogs":5}"#, &valid[..valid.len() - 1], r#"{"a":"\"#] {
        assert_eq!(decode_json(body).unwrap_err().kind, Kind::InvalidArgument, "{body}");
    }
    for body in [&[0xff][..], &[0x0a, 5, 0]] {
        assert_eq!(decode_protobuf(body).unwrap_err().kind, Kind::InvalidArgument, "{body:?}");
    }
    for body in ["", "{}", r#"{"resourceLogs":[]}"#, r#"{"resourceLogs":null}"#, &json_request("")] {
        assert!(!decode_json(body).unwrap().has_records, "{body}");
    }
}

#[test]
fn repairs_json_strings() {
    check(r#"{"body":{"stringValue":"prompt: \ud83d"}}"#, "{} now prompt: \u{fffd} {}");
    check(r#"{"body":{"stringValue":"\ude00\ud83d\u0041\ud83d\ude00"}}"#, "{} now \u{fffd}\u{fffd}A😀 {}");
    check("{\"body\":{\"stringValue\":\"C:\\Users\t\\u12\\\\\"}}", "{} now C:\\Users\t\\u12\\ {}");
    let body = json_request(r#"{"body":{"stringValue":"a?"},"eventName":"b?"}"#);
    let body: Vec<_> = body.bytes().map(|byte| if byte == b'?' { 0xff } else { byte }).collect();
    check_partial(decode_json(body), "{} now a\u{fffd} {event_name=\"b\u{fffd}\"}", 0, "");
}

#[test]
fn repairs_protobuf_strings() {
    let text = field(1, b"\xff");
    let map = field(6, field(1, key_value(b"\xff", &text)));
    let record = [field(3, b"\xff"), field(5, map), field(6, key_value(b"k\xff", &text))].concat();
    let resource = field(1, field(1, key_value(b"service.name", &text)));
    let body = field(1, [resource, field(2, field(2, record))].concat());
    let expected = r#"{service_name="?"} now {"?":"?"} {k_="?", severity_text="?"}"#.replace('?', "\u{fffd}");
    check_partial(decode_protobuf(&body), &expected, 0, "");
}

#[test]
fn accepts_unusual_json_fields() {
    for (severity, number) in [
        (r#""SEVERITY_NUMBER_ERROR""#, 17),
        (r#""SEVERITY_NUMBER_TRACE4""#, 4),
        (r#""warn2""#, 14),
        (r#""9""#, 9),
    ] {
        check(
            &format!(r#"{{"severityNumber":{severity}}}"#),
            &format!(r#"{{}} now  {{severity_number="{number}"}}"#),
        );
    }
    for time in ["1500000000", r#""1500000000""#, "1.5", r#""0.15e1""#, r#""1970-01-01T00:00:01.5Z""#] {
        check(&format!(r#"{{"time_unix_nano":{time}}}"#), "{} 1500000000  {}");
    }
    check(r#"{"timeUnixNano":1.768608e+18}"#, "{} 1768608000000000000  {}");
    check(r#"{"timeUnixNano":1768608000000000001.0}"#, "{} 1768608000000000001  {}");
    check(r#"{"timeUnixNano":"18446744073709551615"}"#, "{} 9223372036854775807  {}");
    check(r#"{"spanId":"AAECAwQFBv8=","traceId":""}"#, r#"{} now  {span_id="00010203040506ff"}"#);
    check(r#"{"spanId":"0000000000000000","traceId":"xyz"}"#, r#"{} now  {trace_id="xyz"}"#);
    check(r#"{"timeUnixNano":null,"body":null,"attributes":null,"traceId":null,"new":[{}]}"#, "{} now  {}");
}

#[test]
fn keeps_invalid_json_values_as_text() {
    for (value, line) in [
        (r#""plain""#, "plain"),
        (r#"{"message": "m"}"#, r#"{"message": "m"}"#),
        (r#"{"stringValue":42}"#, "42"),
        (r#"{"intValue":"99999999999999999999"}"#, "99999999999999999999"),
        (r#"{"doubleValue":NaN}"#, "NaN"),
        (r#"{"arrayValue":{"values":[{"doubleValue":"-Infinity"},null]}}"#, r#"["-Infinity",null]"#),
        (r#"{"arrayValue":[1]}"#, "[1]"),
        (r#"{"bytesValue":"*"}"#, "*"),
    ] {
        check(&format!(r#"{{"body":{value}}}"#), &format!("{{}} now {line} {{}}"));
    }
    check(r#"{"message":"m"}"#, r#"{} now {"message":"m"} {}"#);
}

#[test]
fn reports_what_is_lost_of_json() {
    let decode = |records: &str| decode_json(json_request(records));
    check_partial(decode(r#"7,{"body":"x"},null"#), "{} now x {}", 2, "log record is not a JSON object");
    let message = r#"ignored the invalid value "-1" in a LogRecord"#;
    check_partial(decode(r#"{"timeUnixNano":-1,"observedTimeUnixNano":6}"#), "{} 6  {}", 0, message);
    let record = r#"{"attributes":[{"key":"","value":"v"},{"key":"...","value":"w"}]}"#;
    check_partial(decode(record), r#"{} now  {___="w"}"#, 0, "dropped an attribute without a name");
    let body = r#"{"resourceLogs":[{"resource":5,"scopeLogs":[{"logRecords":[{"body":"x"}]}]}]}"#;
    check_partial(decode_json(body), "{} now x {}", 0, "dropped a Resource that is not a JSON object");
}

#[test]
fn malformed_protobuf_costs_only_its_message() {
    let line = field(5, field(1, "x"));
    let cut = vec![0x0a, 9];
    let attribute = field(6, key_value(b"k", &field(1, "v")));
    let records = [[attribute, cut.clone()].concat(), line.clone()];
    let message = "invalid log record: unexpected EOF";
    check_partial(decode_protobuf(&protobuf_request(&records)), "{} now x {}", 1, message);
    let record = [field(6, &cut), line.clone()].concat();
    let message = "dropped an invalid attribute: unexpected EOF";
    check_partial(decode_protobuf(&protobuf_request(&[record])), "{} now x {}", 0, message);
    let body = field(1, [field(1, &cut), field(2, field(2, line))].concat());
    check_partial(decode_protobuf(&body), "{} now x {}", 0, "dropped an invalid resource: unexpected EOF");
}

#[test]
fn deep_nesting_costs_at_most_its_record() {
    let nested = (0..2000).fold(Vec::new(), |value, _| field(5, field(1, value)));
    let body = protobuf_request(&[field(5, nested), field(5, field(1, "x"))]);
    let message = "invalid log record: value is nested more than 64 levels deep";
    check_partial(decode_protobuf(&body), "{} now x {}", 1, message);

    let nested = r#"{"arrayValue":{"values":["#.repeat(2000) + &"]}}".repeat(2000);
    let decoded = decode_json(json_request(&format!(r#"{{"body":{nested}}},{{"body":"x"}}"#))).unwrap();
    assert_eq!((decoded.push.entries.refs.len(), decoded.partial), (2, PartialSuccess::default()));
}

#[test]
fn rejects_only_resource_with_too_many_labels() {
    let pairs: Vec<_> =
        (0..1101).flat_map(|i| field(1, key_value(i.to_string().as_bytes(), &field(1, "v")))).collect();
    let resource = field(1, field(1, key_value(b"service.name", &field(6, pairs))));
    let body = [field(1, [resource, field(2, field(2, "").repeat(2))].concat()), protobuf_request(&[vec![]])];
    let message = "stream has more than 1100 label names (see limits_config.max_label_names_per_series)";
    let limits = Limits { max_label_names_per_series: 50, ..Limits::default() };
    check_partial(decode_with(Format::Protobuf, &body.concat(), &limits), "{} now  {}", 2, message);
}

#[test]
fn rejects_flood_of_empty_records() {
    assert_eq!(decode_protobuf(&protobuf_request(&vec![vec![]; 100_000])).unwrap_err().kind, Kind::TooLarge);
}

#[test]
fn separates_repeated_records_across_resources_unless_strict() {
    let request = json_request(r#"{"timeUnixNano":5,"body":"a"},{"timeUnixNano":5,"body":"b"}"#).repeat(2);
    check_partial(decode_json(&request), "{} 5 a {}\n{} 5 b {}\n{} 6 a {}\n{} 6 b {}", 0, "");
    let strict = Limits { behavior: Behavior::LOKI, ..Limits::default() };
    let decoded = decode_with(Format::Json, request.as_bytes(), &strict);
    check_partial(decoded, "{} 5 a {}\n{} 5 b {}\n{} 5 a {}\n{} 5 b {}", 0, "");
}

/// Generates an `AnyValue` as JSON and as protobuf.
fn any_value() -> impl Strategy<Value = (serde_json::Value, Vec<u8>)> {
    let leaf = prop_oneof![
        any::<String>().prop_map(|text| (json!({"stringValue": text}), field(1, text))),
        any::<bool>().prop_map(|flag| (json!({"boolValue": flag}), vec![0x10, flag.into()])),
        any::<f64>().prop_map(|v| (json!({"doubleValue": v}), [&[0x21][..], &v.to_le_bytes()].concat())),
        any::<i64>().prop_map(|n| {
            let mut encoded = vec![0x18];
            put_varint(&mut encoded, n as u64);
            (json!({"intValue": n.to_string()}), encoded)
        }),
    ];
    leaf.prop_recursive(3, 12, 4, |inner| {
        (prop::collection::vec(("[a.é\n]{0,2}", inner), 0..4), any::<bool>()).prop_map(|(pairs, is_map)| {
            let (values, encoded): (Vec<_>, Vec<_>) = (pairs.into_iter())
                .map(|(key, (value, encoded))| {
                    if is_map {
                        (json!({"key": key, "value": value}), field(1, key_value(key.as_bytes(), &encoded)))
                    } else {
                        (value, field(1, encoded))
                    }
                })
                .unzip();
            let (key, number) = if is_map { ("kvlistValue", 6) } else { ("arrayValue", 5) };
            (json!({key: {"values": values}}), field(number, encoded.concat()))
        })
    })
}

proptest! {
    #[test]
    fn both_encodings_give_the_same_entries((value, encoded) in any_value()) {
        let record = json!({"body": value, "attributes": [{"key": "k", "value": value}]});
        let json = decode_json(json_request(&record.to_string())).unwrap();
        let record = [field(5, &encoded), field(6, key_value(b"k", &encoded))].concat();
        let protobuf = decode_protobuf(&protobuf_request(&[record])).unwrap();
        prop_assert_eq!(format_entries(&json.push), format_entries(&protobuf.push));
    }

    #[test]
    fn every_record_is_stored_or_counted(
        values in prop::collection::vec((any_value(), any::<prop::sample::Index>(), any::<u8>()), 1..5),
    ) {
        let corrupt = values.into_iter().map(|((_, value), index, byte)| {
            let mut record = [field(5, &value), field(6, key_value(b"k", &value))].concat();
            *index.get_mut(&mut record) = byte;
            record
        });
        let records: Vec<_> = corrupt.collect();
        let Decoded { push: Push { entries, .. }, partial, .. } = decode_protobuf(&protobuf_request(&records)).unwrap();
        prop_assert_eq!(entries.refs.len() + partial.rejected_log_records as usize, records.len());
        for entry in &entries.refs {
            prop_assert!(str::from_utf8(entries.line(entry)).is_ok());
            prop_assert!(skald_model::LabelsRef::try_from_packed(entries.metadata(entry).packed()).is_some());
        }
    }

    #[test]
    fn only_repetitions_change_timestamps(records in prop::collection::vec((1..6i64, 0..3u8), 0..8)) {
        let json: Vec<_> = records.iter().map(|(time, line)| json!({"timeUnixNano": time, "body": line}).to_string()).collect();
        let entries = decode_json(json_request(&json.join(","))).unwrap().push.entries;
        let stored: HashSet<_> = entries.refs.iter().map(|e| (e.timestamp, entries.line(e)[0] - b'0')).collect();
        prop_assert_eq!(stored.len(), records.len());
        let distinct = HashSet::from_iter(records.iter().copied());
        prop_assert!(distinct.len() < records.len() || stored == distinct);
    }
}
