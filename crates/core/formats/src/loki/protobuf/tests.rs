//! Tests of the protobuf push decoder, including property tests against `prost`.

use proptest::prelude::*;
use prost::Message;

use super::*;

/// The push schema for `prost`. Strings are bytes, because `prost` rejects invalid UTF-8 and Go does not.
#[derive(Clone, PartialEq, Message)]
struct PushRequest {
    #[prost(message, repeated, tag = "1")]
    streams: Vec<Stream>,
}
#[derive(Clone, PartialEq, Message)]
struct Stream {
    #[prost(bytes = "vec", tag = "1")]
    labels: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    entries: Vec<Entry>,
}
#[derive(Clone, PartialEq, Message)]
struct Entry {
    #[prost(message, optional, tag = "1")]
    timestamp: Option<Time>,
    #[prost(bytes = "vec", tag = "2")]
    line: Vec<u8>,
    #[prost(message, repeated, tag = "3")]
    metadata: Vec<Pair>,
}
#[derive(Clone, Copy, PartialEq, Message)]
struct Time {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}
#[derive(Clone, PartialEq, Message)]
struct Pair {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// A decoded push in a comparable form: `(labels, [(timestamp, line, packed metadata)])` per stream.
type Normalized = Vec<(Vec<u8>, Vec<(i64, Vec<u8>, Vec<u8>)>)>;

fn decode_normalized(body: &[u8]) -> Result<Normalized, String> {
    let push = decode(Bytes::copy_from_slice(body), None, DecodeBudget::default())
        .map_err(|e| Error::from(e).message)?;
    let e = &push.entries;
    Ok(push
        .streams
        .iter()
        .map(|s| {
            let PushLabels::Text(labels) = &s.labels else { panic!("expected unparsed labels") };
            let refs = &e.refs[s.entries.start as usize..s.entries.end as usize];
            let entries = refs
                .iter()
                .map(|r| (r.timestamp, e.line(r).to_vec(), e.metadata(r).packed().to_vec()))
                .collect();
            (labels.to_vec(), entries)
        })
        .collect())
}

/// Reference implementation of the decoder, based on `prost`. Returns `None` for an invalid push.
fn oracle(body: &[u8]) -> Option<Normalized> {
    let request = PushRequest::decode(body).ok()?;
    request
        .streams
        .into_iter()
        .map(|s| {
            str::from_utf8(&s.labels).ok()?;
            let entries = s.entries.into_iter().map(|e| {
                let time = match e.timestamp {
                    None => NO_TIMESTAMP,
                    Some(t) => WireTimestamp { seconds: t.seconds, nanos: t.nanos }.to_nanoseconds().ok()?,
                };
                let mut line = Vec::new();
                utf8::replace_invalid(&e.line, &mut line);
                let mut packer = MetadataPacker::default();
                e.metadata.iter().for_each(|p| packer.add(&p.name, &p.value));
                packer.finish_entry(&mut DecodeBudget::default()).unwrap();
                Some((time, line, packer.into_packed()))
            });
            Some((s.labels, entries.collect::<Option<_>>()?))
        })
        .collect()
}

fn arb_bytes() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        4 => "[ -~]{0,30}".prop_map(String::into_bytes),
        1 => ".{0,80}".prop_map(String::into_bytes),
        1 => proptest::collection::vec(any::<u8>(), 0..9),
    ]
}

fn arb_request() -> impl Strategy<Value = PushRequest> {
    // A timestamp is missing, arbitrary (and almost always invalid), or scaled down to a valid one.
    let time = (any::<i64>(), any::<i32>(), 0u8..4).prop_map(|(s, n, kind)| match kind {
        0 => None,
        1 => Some(Time { seconds: s, nanos: n }),
        _ => Some(Time { seconds: s >> 30, nanos: n.rem_euclid(1_000_000_000) }),
    });
    let pair = (arb_bytes(), arb_bytes()).prop_map(|(name, value)| Pair { name, value });
    let entry = (time, arb_bytes(), proptest::collection::vec(pair, 0..3))
        .prop_map(|(timestamp, line, metadata)| Entry { timestamp, line, metadata });
    let stream = ("\\{[a-z\"=]{0,9}\\}", proptest::collection::vec(entry, 0..4))
        .prop_map(|(labels, entries)| Stream { labels: labels.into_bytes(), entries });
    proptest::collection::vec(stream, 0..4).prop_map(|streams| PushRequest { streams })
}

fn check_against_oracle(body: &[u8]) -> Result<(), TestCaseError> {
    match (decode_normalized(body), oracle(body)) {
        (Ok(a), Some(b)) => prop_assert_eq!(a, b),
        (Err(_), None) => {}
        (a, b) => prop_assert!(false, "decoder returned {a:?}, oracle returned {b:?} for {body:?}"),
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn decodes_prost_output(request in arb_request()) {
        check_against_oracle(&request.encode_to_vec())?;
    }

    #[test]
    fn agrees_with_prost_on_corrupt_input(
        request in arb_request(),
        mutations in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        truncate_at in proptest::option::of(any::<prop::sample::Index>()),
    ) {
        let mut body = request.encode_to_vec();
        if !body.is_empty() {
            for (index, byte) in mutations {
                let index = index.index(body.len());
                body[index] = byte;
            }
            if let Some(truncate_at) = truncate_at {
                body.truncate(truncate_at.index(body.len()));
            }
        }
        check_against_oracle(&body)?;
    }

    #[test]
    fn agrees_with_prost_on_arbitrary_input(body in proptest::collection::vec(prop_oneof![0u8..32, any::<u8>()], 0..60)) {
        check_against_oracle(&body)?;
    }
}

/// Asserts that decoding `body` fails with the message `expected`.
#[track_caller]
fn check(body: &[u8], expected: &str) {
    assert_eq!(decode_normalized(body).unwrap_err(), expected);
}

#[test]
fn error_messages_match_go_decoder() {
    // Each body starts with a field key, `field_number << 3 | wire_type`. For example, 0x0a is field 1 (a
    // stream) with a length, 0x08 is the same field as a varint, and 0x13 and 0x14 start and end a group.
    check(&[0xff, 0x07], "proto: illegal wireType 7");
    check(&[0x0a], "unexpected EOF");
    check(&[0x0a, 5, 1], "unexpected EOF");
    check(&[0x08, 5], "proto: wrong wireType = 0 for field Streams");
    check(&[0x0a, 2, 0x10, 5], "proto: wrong wireType = 0 for field Entries");
    check(&[0x02, 0], "proto: PushRequest: illegal tag 0 (wire type 2)");
    check(&[0x14], "proto: PushRequest: wiretype end group for non-group");
    check(&[0xff; 11], "proto: integer overflow");
    check(&[0x13; 200], "proto: groups are nested too deeply");
    let invalid = Entry { timestamp: Some(Time { seconds: 1, nanos: 1_000_000_000 }), ..Entry::default() };
    let request = PushRequest { streams: vec![Stream { labels: vec![], entries: vec![invalid] }] };
    check(
        &request.encode_to_vec(),
        "timestamp: &types.Timestamp{Seconds: 1,\nNanos: 1000000000,\n}: nanos not in range [0, 1e9)",
    );
}

fn one_entry(line: &[u8]) -> Vec<u8> {
    let entry = Entry {
        timestamp: Some(Time { seconds: 1, nanos: 2 }),
        line: line.to_vec(),
        metadata: vec![Pair { name: b"a.b".to_vec(), value: b"1".to_vec() }],
    };
    PushRequest { streams: vec![Stream { labels: b"{a=\"b\"}".to_vec(), entries: vec![entry] }] }
        .encode_to_vec()
}

#[test]
fn skips_only_malformed_entries_and_streams() {
    let metadata = vec![Pair { name: b"a".to_vec(), value: b"1".to_vec() }];
    let invalid = Entry { timestamp: Some(Time { seconds: 1, nanos: -1 }), metadata, ..Entry::default() };
    let valid = Entry { line: b"kept".to_vec(), ..Entry::default() };
    let request = PushRequest { streams: vec![Stream { labels: vec![0xff], entries: vec![invalid, valid] }] };
    // The first stream has an empty entry, and then an entry field with the wrong wire type.
    let body = [&[0x0a, 4, 0x12, 0, 0x10, 5][..], &request.encode_to_vec()].concat();
    let mut malformed = MalformedRecords::default();
    let push = decode(body.into(), Some(&mut malformed), DecodeBudget::default()).unwrap();
    assert_eq!(push.streams.iter().map(|s| s.entries.clone()).collect::<Vec<_>>(), [0..0, 0..1]);
    let entry = &push.entries.refs[0];
    assert_eq!((push.entries.line(entry), entry.metadata_len), (&b"kept"[..], 0));
    assert!(malformed.to_error(None).unwrap().message.starts_with("2 errors: proto: wrong wireType"));
}

#[test]
fn does_not_copy_lines() {
    let body = Bytes::from(one_entry(b"the line"));
    let push = decode(body.clone(), None, DecodeBudget::default()).unwrap();
    let e = &push.entries;
    assert_eq!(e.line(&e.refs[0]), b"the line");
    assert_eq!(
        e.line(&e.refs[0]).as_ptr(),
        body[body.windows(8).position(|w| w == b"the line").unwrap()..].as_ptr()
    );
    assert_eq!(e.refs[0].timestamp, 1_000_000_002);
    assert_eq!(e.metadata(&e.refs[0]).to_string(), r#"{a_b="1"}"#);
}

#[test]
fn appends_repaired_lines_to_body() {
    let push = decode(one_entry(b"bad \xff").into(), None, DecodeBudget::default()).unwrap();
    let e = &push.entries;
    assert_eq!(e.line(&e.refs[0]), "bad \u{fffd}".as_bytes());
}

#[test]
fn missing_timestamp_is_go_zero_time() {
    // `[0].1[0].0` is the timestamp of the first stream's first entry. Go's zero time (`NO_TIMESTAMP`)
    // applies only if the field is absent. A timestamp that is present but empty is the Unix epoch.
    let request = PushRequest { streams: vec![Stream { labels: vec![], entries: vec![Entry::default()] }] };
    assert_eq!(decode_normalized(&request.encode_to_vec()).unwrap()[0].1[0].0, NO_TIMESTAMP);
    let entry = Entry { timestamp: Some(Time::default()), ..Entry::default() };
    let request = PushRequest { streams: vec![Stream { labels: vec![], entries: vec![entry] }] };
    assert_eq!(decode_normalized(&request.encode_to_vec()).unwrap()[0].1[0].0, 0);
}

#[test]
fn rejects_flood_of_empty_entries() {
    // `0x0a` starts a stream and `0x12` an entry; each is followed by its length as a varint.
    let entries = [0x12, 0].repeat(1 << 20);
    let len = entries.len() as u64;
    let header = [
        &[0x0a][..],
        &[
            (len & 0x7f | 0x80) as u8,
            (len >> 7 & 0x7f | 0x80) as u8,
            (len >> 14 & 0x7f | 0x80) as u8,
            (len >> 21) as u8,
        ],
    ]
    .concat();
    check(&[header, entries].concat(), "too many entries or streams for the size of the push");
    check(&[0x0a, 0].repeat(1 << 20), "too many entries or streams for the size of the push");
}
