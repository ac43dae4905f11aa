//! Sends one table of inputs through the server, the collector's receivers and `skald push`, and expects the same entries
//! from each.

use std::fs::{self, File};
use std::io::{Read, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use serde_json::{Value, json};
use skald_harness::process::Process;
use skald_harness::server::free_port;
use skald_model::limits::MAX_LINE_BYTES;
use skald_model::time::SECOND;
use skald_model::varint::put_varint;
use tempfile::TempDir;

use crate::support::{Server, now, poll_until, run, skald, url_encode};

const PUSH: &str = "/loki/api/v1/push";

/// Lines as they are sent, and as they are stored.
const LINES: [(&[u8], &str); 5] = [
    (b"repeated", "repeated"),
    (b"repeated", "repeated"),
    (b"bad \xff, cut \xe2\x82", "bad \u{fffd}, cut \u{fffd}\u{fffd}"),
    (b"tab\t\x1b[0m \xf0\x9f\x9a\x80", "tab\t\x1b[0m 🚀"),
    (b"repeated", "repeated"),
];

const CONTENT_ENCODINGS: [&str; 6] = ["identity", "gzip", "deflate", "zlib", "zstd", "lz4"];
/// The formats that are recognized without a header.
const FILE_FORMATS: [&str; 6] = ["identity", "gzip", "zstd", "lz4", "bzip2", "zip"];

/// Compresses `input`, in two members if the format allows that.
fn compress(format: &str, input: &[u8]) -> Vec<u8> {
    let has_members = ["gzip", "zstd", "lz4", "bzip2"].contains(&format);
    let member_bytes = if has_members { input.len().div_ceil(2) } else { input.len() };
    input.chunks(member_bytes).flat_map(|member| compress_member(format, member)).collect()
}

fn compress_member(format: &str, input: &[u8]) -> Vec<u8> {
    let mut encoder: Box<dyn Read> = match format {
        "gzip" => Box::new(flate2::read::GzEncoder::new(input, Default::default())),
        "deflate" => Box::new(flate2::read::DeflateEncoder::new(input, Default::default())),
        "zlib" => Box::new(flate2::read::ZlibEncoder::new(input, Default::default())),
        "bzip2" => Box::new(bzip2::read::BzEncoder::new(input, Default::default())),
        "zstd" => return zstd::encode_all(input, 1).unwrap(),
        "lz4" => {
            let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::new());
            encoder.write_all(input).unwrap();
            return encoder.finish().unwrap();
        }
        "zip" => return zip(input),
        _ => Box::new(input),
    };
    let mut out = Vec::new();
    encoder.read_to_end(&mut out).unwrap();
    out
}

/// Returns an archive whose only file is stored without compression.
fn zip(input: &[u8]) -> Vec<u8> {
    let mut crc = flate2::Crc::new();
    crc.update(input);
    let size = (input.len() as u32).to_le_bytes();
    // What both headers have: version, flags, method, time, checksum, sizes, and the lengths of name and extra field.
    let fields =
        [&[20, 0, 0, 0, 0, 0, 0, 0, 0, 0][..], &crc.sum().to_le_bytes(), &size, &size, &[1, 0, 0, 0]]
            .concat();

    let member = [&b"PK\x03\x04"[..], &fields, b"a", input].concat();
    let directory = [&b"PK\x01\x02\x14\0"[..], &fields, &[0; 14], b"a"].concat();
    let place = [directory.len(), member.len()].map(|len| (len as u32).to_le_bytes()).concat();
    [&member[..], &directory, b"PK\x05\x06\0\0\0\0\x01\0\x01\0", &place, b"\0\0"].concat()
}

/// A server and a collector that sends to it. The label `via` names the receiver.
struct Stack {
    server: Server,
    collector: Process,
    push_address: String,
    syslog_address: String,
    dir: TempDir,
}

impl Stack {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server = Server::start(&dir.path().join("data"), &[]);
        let push_port = free_port().unwrap();
        let syslog_address = format!("127.0.0.1:{}", free_port().unwrap());

        let syslog = |protocol| {
            json!({"job_name": protocol, "syslog": {"listen_address": syslog_address, "listen_protocol": protocol,
                "use_incoming_timestamp": true, "labels": {"via": protocol}}})
        };
        let config = json!({
            "server": {"http_listen_address": "127.0.0.1", "http_listen_port": 0},
            "positions": {"filename": dir.path().join("positions.yaml")},
            "clients": [{"url": format!("http://{}{PUSH}", server.address()), "batchwait": "10ms"}],
            "target_config": {"sync_period": "100ms"},
            "scrape_configs": [
                {"job_name": "files", "static_configs": [{"labels": {"via": "file", "__path__": dir.path().join("*.log")}}]},
                {"job_name": "push", "loki_push_api": {"labels": {"via": "collector"}, "use_incoming_timestamp": true,
                    "server": {"http_listen_address": "127.0.0.1", "http_listen_port": push_port}}},
                syslog("tcp"),
                syslog("udp"),
            ],
        });
        fs::write(dir.path().join("config.yaml"), config.to_string()).unwrap();

        let collector = start_collector(&dir);
        Self { server, collector, push_address: format!("127.0.0.1:{push_port}"), syslog_address, dir }
    }

    /// Waits until `query` returns as many lines as `expected` has, and compares them.
    #[track_caller]
    fn expect(&self, query: &str, expected: &[impl AsRef<str>]) {
        poll_until(
            || lines(&self.server, query).len() >= expected.len(),
            || format!("{query}\n{}", self.collector.log()),
        );
        let found = lines(&self.server, query);
        let summary: Vec<_> = found.iter().map(|line| format!("{line:.30} ({})", line.len())).collect();
        assert!(found.iter().eq(expected.iter().map(AsRef::as_ref)), "{query}: {summary:?}");
    }
}

/// Returns the lines of the last hour, oldest first.
fn lines(server: &Server, query: &str) -> Vec<String> {
    let response = server.get_json(&format!(
        "/loki/api/v1/query_range?direction=forward&limit=999&query={}",
        url_encode(query)
    ));
    let streams = response["data"]["result"].as_array().unwrap();
    let mut entries: Vec<&Value> =
        streams.iter().flat_map(|stream| stream["values"].as_array().unwrap()).collect();
    entries.sort_by_key(|entry| entry[0].as_str());
    entries.iter().map(|entry| entry[1].as_str().unwrap().to_owned()).collect()
}

/// Sends a request without a content type, and expects success.
#[track_caller]
fn post(address: &str, path: &str, encoding: &str, body: &[u8]) {
    let request = ureq::post(format!("http://{address}{path}")).config().proxy(None).build();
    request
        .header("Content-Encoding", encoding)
        .send(body)
        .map_err(|error| format!("{path} {encoding}: {error}"))
        .unwrap();
}

fn protobuf_field(number: u8, content: &[u8]) -> Vec<u8> {
    let mut field = vec![number << 3 | 2];
    put_varint(&mut field, content.len() as u64);
    [&field, content].concat()
}

/// Encodes [`LINES`] with one timestamp, each in its own stream object, as pino-loki does.
fn loki_push(format: &str, case: &str, seconds: i64) -> Vec<u8> {
    if format == "protobuf" {
        let mut time = vec![8];
        put_varint(&mut time, seconds as u64);
        let streams = LINES.map(|(line, _)| {
            let labels = protobuf_field(1, format!("{{test.case={case:?}}}").as_bytes());
            let entry = [protobuf_field(1, &time), protobuf_field(2, line)].concat();
            protobuf_field(1, &[labels, protobuf_field(2, &entry)].concat())
        });
        return snap::raw::Encoder::new().compress_vec(&streams.concat()).unwrap();
    }

    let template = match format {
        "json" => json!({"stream": {"test.case": case}, "values": [[(seconds * SECOND).to_string(), "@"]]}),
        _ => json!({"labels": format!("{{test.case={case:?}}}"), "entries": [{"ts": seconds, "line": "@"}]}),
    };
    [&br#"{"streams":["#[..], &fill(&template).join(&b','), b"]}"].concat()
}

/// Puts each of [`LINES`], unescaped, in place of `@`.
fn fill(template: &Value) -> [Vec<u8>; 5] {
    let template = template.to_string();
    let (before, after) = template.split_once('@').unwrap();
    LINES.map(|(line, _)| [before.as_bytes(), line, after.as_bytes()].concat())
}

fn start_collector(dir: &TempDir) -> Process {
    let mut command = skald(&["collect"]);
    let mut collector =
        Process::spawn(command.current_dir(dir).env("TZ", "JST-9"), &dir.path().join("log")).unwrap();
    collector
        .wait_for("the collector", Duration::from_secs(60), |process| process.log().find("server listening"))
        .unwrap();
    collector
}

#[test]
fn loki_pushes_yield_the_same_entries_once() {
    let stack = Stack::start();
    let seconds = now() / SECOND - 60;
    for format in ["json", "legacy", "protobuf"] {
        for encoding in CONTENT_ENCODINGS {
            let case = format!("{format} {encoding}");
            let body = compress(encoding, &loki_push(format, &case, seconds));
            for (via, address) in [("", stack.server.address()), ("collector", &stack.push_address)] {
                // The second push is a retry.
                post(address, PUSH, encoding, &body);
                post(address, PUSH, encoding, &body);
                stack.expect(
                    &format!("{{test_case={case:?}, via={via:?}}}"),
                    &LINES.map(|(_, stored)| stored),
                );
            }
        }
    }
}

#[test]
fn text_yields_the_same_entries() {
    let stack = Stack::start();
    let server = stack.server.address();
    // It exceeds the limit by one byte when it is sent, and by three once it is repaired.
    let long = [b"\xff", "x".repeat(MAX_LINE_BYTES).as_bytes()].concat();
    let first_piece = format!("\u{fffd}{}", "x".repeat(MAX_LINE_BYTES - 3));

    let mut all_raw = Vec::new();
    for format in FILE_FORMATS {
        let sent = [&[format.as_bytes(), &long][..], &LINES.map(|(sent, _)| sent), &[b""]].concat();
        let expected = [&[format, &first_piece, "xxx"][..], &LINES.map(|(_, stored)| stored)].concat();
        let body = compress(format, &sent.join(&b'\n'));

        let selector = format!("{{server={format:?}}}");
        post(server, &format!("/insert/lines?labels={}", url_encode(&selector)), "identity", &body);
        stack.expect(&selector, &expected);

        post(&stack.push_address, "/promtail/api/v1/raw", "identity", &body);
        all_raw.extend(expected.clone());
        stack.expect(r#"{via="collector"}"#, &all_raw);

        let path = stack.dir.path().join(format);
        fs::write(&path, &body).unwrap();
        let mut push =
            skald(&["push", "--addr", &format!("http://{server}"), "-l", &format!("client={format}")]);
        assert!(push.stdin(File::open(&path).unwrap()).output().unwrap().status.success(), "{format}");
        stack.expect(&format!("{{client={format:?}}}"), &expected);

        fs::rename(&path, path.with_extension("log")).unwrap();
        stack.expect(&format!(r#"{{via="file", filename=~".*/{format}.log"}}"#), &expected);
    }
}

#[test]
fn a_directory_yields_only_the_zip_archives_of_single_logs() {
    let (dir, server) = Server::start_temp(&[]);
    let logs = dir.path().join("logs");
    fs::create_dir(&logs).unwrap();
    fs::write(logs.join("app.1.zip"), zip(b"rotated\n")).unwrap();
    fs::write(
        logs.join("project.zip"),
        include_bytes!("../../../core/formats/src/compression/testdata/stored.zip"),
    )
    .unwrap();

    let output = skald(&["push", "--addr", &format!("http://{}", server.address()), "-l", "app=a"])
        .arg(logs)
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && errors.contains("project.zip"), "{errors}");
    assert_eq!(lines(&server, r#"{app="a"}"#), ["rotated"]);
}

#[test]
fn syslog_yields_the_same_entries_with_level_and_local_time() {
    let stack = Stack::start();
    let local_time =
        chrono::DateTime::from_timestamp_nanos(now() + (9 * 3600 - 600) * SECOND).format("%b %e %T");
    let long = "x".repeat(9000);
    let sent = [&[long.as_bytes()][..], &LINES.map(|(sent, _)| sent)].concat();
    // The first message has no time, so it is ten minutes newer than the others.
    let expected = [&[long.as_str()][..], &LINES.map(|(_, stored)| stored), &["newest"]].concat();
    let mut messages = vec![b"<11>1 - host app - - - newest".to_vec()];
    messages
        .extend(sent.iter().map(|line| [format!("<11>{local_time} host app: ").as_bytes(), line].concat()));

    let mut tcp = TcpStream::connect(&stack.syslog_address).unwrap();
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    for message in messages {
        tcp.write_all(&[format!("{} ", message.len()).as_bytes(), &message].concat()).unwrap();
        udp.send_to(&message, &stack.syslog_address).unwrap();
    }
    for via in ["tcp", "udp"] {
        stack.expect(&format!(r#"{{via={via:?}}} | detected_level="error""#), &expected);
    }
}

#[test]
fn documents_and_otlp_yield_the_same_entries() {
    let (_dir, server) = Server::start_temp(&[]);
    let documents = fill(&json!({"m": "@"}));
    let paths = ["/one/_doc", "/one/events", "/one/_doc/7", "/one/_create/8", "/elasticsearch/one/log"];
    for (path, document) in paths.into_iter().zip(&documents) {
        post(server.address(), path, "gzip", &compress("gzip", document));
    }
    let items = documents.map(|document| [&b"{\"index\":{}}\n"[..], &document].concat());
    post(server.address(), "/bulk/_bulk", "identity", &items.join(&b'\n'));
    for query in [r#"{index="one"}"#, r#"{index="bulk"}"#] {
        assert_eq!(
            lines(&server, query),
            LINES.map(|(_, stored)| format!(r#"{{"m":"{stored}"}}"#)),
            "{query}"
        );
    }
    assert_eq!(server.post("/one/_doc", "application/json", "[]").0, 400);

    let records = fill(&json!({"timeUnixNano": now() - SECOND, "body": {"stringValue": "@"}})).join(&b',');
    let export = [&br#"{"resourceLogs":[{"scopeLogs":[{"logRecords":["#[..], &records, b"]}]}]}"].concat();
    post(server.address(), "/v1/logs", "identity", &export);
    assert_eq!(lines(&server, r#"{index=""}"#), LINES.map(|(_, stored)| stored));
}

#[test]
fn query_exports_more_long_lines_than_fit_in_its_memory() {
    let (_dir, server) = Server::start_temp(&["--set", "querier.max_query_memory=4MB"]);
    let text: String = (0..300).map(|number| format!("{number} {}\n", "x".repeat(30_000))).collect();
    post(server.address(), "/insert/lines", "identity", text.as_bytes());
    assert_eq!(server.get("/loki/api/v1/query_range?limit=5000&query=%7Bapp%3D%22%22%7D").0, 400);

    let address = format!("http://{}", server.address());
    let output = run(&["query", "--addr", &address, r#"{app=""}"#, "-n", "0", "-o", "raw", "--forward"]);
    assert!(output.stdout == text.as_bytes(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn tail_prints_each_line_once_across_reconnects() {
    let (dir, server) = Server::start_temp(&["--set", "querier.tail_max_duration=500ms"]);
    let printed = dir.path().join("printed");
    let mut command =
        skald(&["tail", "--addr", &format!("http://{}", server.address()), r#"{app="test"}"#, "-o", "raw"]);
    let tail = Process::spawn_with_logs(&mut command, &printed, &dir.path().join("log")).unwrap();

    for line in ["one", "two", "three"] {
        server.push(&[(now(), line)]);
        poll_until(|| fs::read_to_string(&printed).unwrap().contains(line), || tail.log());
        let reconnects = tail.log().matches("reconnecting").count();
        poll_until(|| tail.log().matches("reconnecting").count() > reconnects, || tail.log());
    }
    assert_eq!(fs::read_to_string(&printed).unwrap(), "one\ntwo\nthree\n");
}

#[test]
fn collector_warns_of_files_that_left_while_it_was_stopped() {
    let Stack { server, collector, dir, .. } = Stack::start();
    let path = |name: &str| dir.path().join(name);
    fs::write(path("empty.log"), "").unwrap();
    for name in ["moved.log", "rewritten.log", "kept.log", "rotated.log"] {
        fs::write(path(name), format!("first line of {name}\n")).unwrap();
    }
    poll_until(|| server.export_lines(&[("query", r#"{via="file"}"#)]).len() == 4, || collector.log());
    collector.stop().unwrap();

    fs::create_dir(path("old")).unwrap();
    fs::rename(path("moved.log"), path("old/moved.log.1")).unwrap();
    fs::rename(path("empty.log"), path("old/empty.log.1")).unwrap();
    fs::write(path("rewritten.log"), "other\n").unwrap();
    fs::write(path("rewritten.log.1.bak"), "a generation with an unknown name\n").unwrap();
    fs::rename(path("rotated.log"), path("rotated.log.1")).unwrap();
    fs::write(path("rotated.log"), "second line\n").unwrap();
    let collector = start_collector(&dir);
    let warns_of = |name: &str| {
        let text = if name.contains(".log.") { "may be a rotated log" } else { "collector was stopped" };
        collector.log().lines().any(|line| line.contains(text) && line.ends_with(name))
    };
    poll_until(
        || ["moved.log", "empty.log", "rewritten.log", "rewritten.log.1.bak"].into_iter().all(warns_of),
        || collector.log(),
    );
    assert!(!["kept.log", "rotated.log", "rotated.log.1"].into_iter().any(warns_of));
}
