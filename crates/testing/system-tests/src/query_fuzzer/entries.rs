//! Generator of malformed and adversarial log entries.

use bytes::Bytes;
use skald_model::Labels;
use skald_model::time::SECOND;

use super::{Entry, Rng};

const LINES: &[&[u8]] = &[
    b"",
    b" ",
    b"\n",
    b"\0",
    b"\xff\xfe\x80",
    b"{",
    b"}",
    b"[]",
    b"{}",
    b"\"",
    b"=",
    b"a=",
    b"=a",
    b"a=\"",
    b"a=\"b\\\"",
    b"a=1 a=2 b=\"x y\" c",
    b"level=error dur=1m30s size=16GiB n=-0 v=NaN w=1e999 ip=10.0.0.1",
    br#"{"a":1,"a":2}"#,
    br#"{"a":{"b":{"c":[1,"two",{"d":null}]}},"n":1e309,"dur":"5ms","size":"2KB","level":"info"}"#,
    br#"{"a":"\ud800","b":"\u00","c":"\x"}"#,
    br#"{"_entry":"packed","a":"b"}"#,
    br#"{"a":"b"} trailing {"c":"d"}"#,
    br#"{"":"","  ":" ","a b":"c","1":"2"}"#,
    br#"{"a":"b""#,
    "ключ=значение é=\u{fffd} 😀=1".as_bytes(),
    b"10.0.0.1 - - [x] \"GET /a?b=c HTTP/1.1\" 200 5 \"-\" \"::1\" 999.1.1.1 1.2.3.4.5",
    b"\x1b[31mred\x1b[0m \x1b[ \x1b] \xc2\x9b1m",
    b"%s %d %999999d $1 ${a} {{.}} <_> (",
];

/// Generates up to 39 entries in three streams, mostly in timestamp order.
pub(super) fn generate(rng: &mut Rng) -> Vec<Entry> {
    let streams = [
        Labels::from_pairs([("app", "a")]),
        Labels::from_pairs([("app", "b"), ("level", "x"), ("n", "12")]),
        Labels::from_pairs([("app", "a"), ("a", "{{.b}}"), ("b_extracted", "é\"\\")]),
    ];
    let metadata = [Labels::empty(), Labels::from_pairs([("trace", "1"), ("a", "m"), ("level", "")])];

    let mut entries = Vec::new();
    for index in 0..rng.below(40) {
        let timestamp = match rng.below(20) {
            0 => i64::MIN,
            1 => i64::MAX,
            _ => index as i64 * SECOND / 2,
        };
        entries.push(Entry {
            stream: streams[rng.below(streams.len())].clone(),
            timestamp,
            line: line(rng),
            metadata: metadata[rng.below(metadata.len())].clone(),
        });
    }
    entries
}

/// Generates one of [`LINES`] or, less often, a line that is very long, deep or wide.
fn line(rng: &mut Rng) -> Bytes {
    let size = 1 + rng.below(20_000);
    match rng.below(30) {
        0 => vec![b'x'; size].into(),
        1 => nest("a", "1", size).into(),
        2 => format!(r#"{{"a":{}}}"#, "[".repeat(size)).into(),
        3 => (0..size / 10).map(|i| format!("k{i}=v{i} ")).collect::<String>().into(),
        4 => object((0..size / 10).map(|i| format!(r#""k{i}":"{i}""#))).into(),
        5 => {
            // Flattening repeats the keys of all enclosing objects in every label name.
            let key = "long".repeat(size / 100);
            let innermost = object((0..100).map(|i| format!(r#""k{i}":1"#)));
            nest(&key, &innermost, 50).into()
        }
        6 => [rng.choose(LINES), &vec![b' '; size], rng.choose(LINES)].concat().into(),
        _ => Bytes::from_static(rng.choose(LINES)),
    }
}

/// Wraps `value` in `depth` JSON objects that have only `key`.
fn nest(key: &str, value: &str, depth: usize) -> String {
    let opening = format!(r#"{{"{key}":"#).repeat(depth);
    let closing = "}".repeat(depth);
    format!("{opening}{value}{closing}")
}

fn object(members: impl Iterator<Item = String>) -> String {
    let members: Vec<String> = members.collect();
    format!("{{{}}}", members.join(","))
}
