//! Sends many requests at once to each read route and each tool, for long lines that `line_format` widens further.

use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::net::TcpStream;
use std::sync::Barrier;

use serde_json::{Value, json};
use skald_harness::push::{Entry, Stream};

use super::requests::{self, Request};
use super::{ALLOCATOR, MAX_READ_BYTES, MAX_STALL, Tester};

pub(super) const SETTINGS: [(&str, &str); 2] =
    [("querier.max_query_memory", "16MB"), ("querier.query_memory_wait", "200ms")];
/// `docs/security-model.md` promises the budget of 32 MB plus 150 MB. The rest of that is for what is not on the heap.
const MAX_GROWTH_BYTES: usize = 128 << 20;
const CLIENTS: usize = 64;
const TENANT: &str = "long-lines";
const LINES: usize = 40;
const STORED_LINE_BYTES: usize = 5_000;
/// If each client kept the widened lines without a reservation, they would exceed [`MAX_GROWTH_BYTES`].
const WIDEN: &str = r#"| line_format `{{ __line__ }} {{ repeat 50000 "x" }}`"#;
/// What a response must have, to show that the route or the tool has read the lines.
const EVIDENCE: [(&str, &str); 18] = [
    ("/loki/api/v1/query_range", "xxxx"),
    ("/loki/api/v1/tail", "xxxx"),
    ("/loki/api/v1/detected_fields", "loss"),
    ("/api/prom/query", "xxxx"),
    ("/api/prom/tail", "xxxx"),
    ("/api/v1/entries", "xxxx"),
    ("/api/v1/records", "RuntimeError"),
    ("/api/v1/errors", "RuntimeError"),
    ("/api/v1/patterns", "loss"),
    ("/api/v1/compare", r#""lines":40"#),
    ("/api/v1/curves", r#""points":[{"#),
    ("/api/v1/runs", "RuntimeError"),
    ("/api/v1/runs/summary", r#""failed":1"#),
    ("/api/v1/runs/diagnosis", "RuntimeError"),
    ("search", "40 lines"),
    ("context", "loss"),
    ("errors", "RuntimeError"),
    ("diagnose_run", "RuntimeError"),
];

impl Tester {
    pub(super) fn send_crowds(mut self) -> Vec<String> {
        self.push_failed_run();
        let selector = requests::SELECTOR;
        // Some routes take only a metric query, or only a selector.
        let queries = [
            format!("{selector} {WIDEN}"),
            format!("sum(bytes_over_time({selector} {WIDEN} [1h]))"),
            selector.to_owned(),
        ];

        let mut names = Vec::new();
        for operation in requests::operations().iter().filter(|operation| operation.access == "read") {
            let candidates = if operation.path == "/mcp" {
                self.tool_calls(&queries)
            } else {
                vec![(
                    operation.path.clone(),
                    queries.iter().map(|query| operation.reading(TENANT, query)).collect(),
                )]
            };
            for (name, requests) in candidates {
                self.send_crowd(&name, &requests);
                names.push(name);
            }
        }

        assert!(EVIDENCE.iter().all(|(name, _)| names.iter().any(|sent| sent == name)), "{names:?}");
        self.failures
    }

    /// Half of its lines are flushed.
    fn push_failed_run(&self) {
        let start = skald_harness::clock::now() - 1_800_000_000_000;
        let entry = |row: usize| {
            let text = match LINES - row {
                1 => "ERROR RuntimeError: CUDA out of memory".to_owned(),
                _ if row % 4 == 3 => format!("ERROR request {row} failed"),
                _ => format!("INFO step={row} loss=0.{row}"),
            };
            Entry::new(
                start + row as i64 * 1_000_000_000,
                format!("{text} {}", "y".repeat(STORED_LINE_BYTES)),
            )
        };

        for rows in [0..LINES / 2, LINES / 2..LINES] {
            self.client.flush().unwrap();
            let labels = [("job", "j"), ("app", "train"), ("run_id", "r1")];
            self.push(TENANT, &[Stream::new(&labels, rows.map(entry).collect())]);
        }
    }

    /// Returns the name of each tool that the server lists, with a call for each of `queries`.
    fn tool_calls(&self, queries: &[String]) -> Vec<(String, Vec<Request>)> {
        let (_, list) = self.send(&Request::mcp(TENANT, "tools/list", &json!({})));
        let list: Value = serde_json::from_str(&list).unwrap();

        let call = |tool: &Value, query: &str| {
            let arguments = [("query", json!(query)), ("run", json!("r1")), ("limit", json!(10))];
            let is_accepted = |(name, _): &(&str, Value)| tool["inputSchema"]["properties"][name].is_object();
            let arguments: Value = arguments.into_iter().filter(is_accepted).collect();
            Request::mcp(TENANT, "tools/call", &json!({"name": tool["name"], "arguments": arguments}))
        };
        let calls = |tool: &Value| {
            (
                tool["name"].as_str().unwrap().to_owned(),
                queries.iter().map(|query| call(tool, query)).collect(),
            )
        };
        list["result"]["tools"].as_array().unwrap().iter().map(calls).collect()
    }

    /// Sends the first of `requests` that is valid, first alone and then from all clients.
    fn send_crowd(&mut self, name: &str, requests: &[Request]) {
        let mut answers = requests.iter().map(|request| (request, self.send_alone(request)));
        let Some((request, (status, text))) =
            answers.find(|(_, (status, text))| *status != 400 && !text.contains("invalid argument"))
        else {
            return self.failures.push(format!("{name}: no request is valid: {:?}", self.send(&requests[0])));
        };
        let evidence = EVIDENCE.iter().find(|(reader, _)| *reader == name).map_or("", |(_, text)| text);
        // The tenant has no rules.
        let is_answered = [101, 200].contains(&status) || (status == 404 && name.contains("/rules"));
        if !is_answered || !text.contains(evidence) || text.contains(r#""isError":true"#) {
            self.failures.push(format!("{name} has not read the lines: {status} {text:.600}"));
        }

        self.await_idle(name);
        let before = ALLOCATOR.current_usage();
        ALLOCATOR.reset_peak_usage();
        let all_answered = Barrier::new(CLIENTS);
        let client = || {
            let (status, body) = self.open(request);
            // The server has to hold all responses at once, or to disconnect their clients.
            all_answered.wait();
            let _ = std::io::copy(&mut body.take(MAX_READ_BYTES), &mut std::io::sink());
            status
        };
        let worst_status = std::thread::scope(|scope| {
            let clients = [(); CLIENTS].map(|()| scope.spawn(client));
            clients.into_iter().map(|client| client.join().unwrap()).max().unwrap()
        });
        self.await_idle(name);

        let growth = ALLOCATOR.peak_usage().saturating_sub(before);
        if worst_status == 500 || growth > MAX_GROWTH_BYTES {
            self.failures.push(format!("{name}: {} MiB, status up to {worst_status}", growth >> 20));
        }
    }

    fn send_alone(&self, request: &Request) -> (u16, String) {
        let (status, body) = self.open(request);
        let mut text = Vec::new();
        let _ = body.take(MAX_READ_BYTES).read_to_end(&mut text);
        (status, String::from_utf8_lossy(&text).into_owned())
    }

    /// Returns the status and the unread body. The status is 0 if the server has disconnected.
    fn open(&self, request: &Request) -> (u16, Box<dyn Read>) {
        let request = request.to_http(self.client.base_url(), self.last_id);
        if !request.uri().path().ends_with("/tail") {
            return match self.agent.run(request) {
                Ok(response) => (response.status().as_u16(), Box::new(response.into_body().into_reader())),
                Err(_) => (0, Box::new(std::io::empty())),
            };
        }

        let host = request.uri().authority().unwrap().as_str();
        let mut socket = TcpStream::connect(host).unwrap();
        socket.set_read_timeout(Some(MAX_STALL)).unwrap();
        let handshake = format!(
            "GET {} HTTP/1.1\r\nHost: {host}\r\nX-Scope-OrgID: {TENANT}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n",
            request.uri().path_and_query().unwrap()
        );
        socket.write_all(handshake.as_bytes()).unwrap();

        // A tail runs its query after the upgrade, so its answer is the first lines or the end of the connection.
        let mut start = Vec::new();
        let _ = (&socket).take(1 << 10).read_to_end(&mut start);
        let status = str::from_utf8(&start["HTTP/1.1 ".len()..][..3]).unwrap().parse().unwrap();
        (status, Box::new(std::io::Cursor::new(start).chain(socket)))
    }

    /// Exports entries of one timestamp that exceed a page, and then ones that exceed the memory of a query.
    pub(super) fn page_through_ties(self) -> Vec<String> {
        let now = skald_harness::clock::now() - 1_000_000_000;
        let expected: Vec<_> = (0..300).map(|row| format!("{row:03}")).collect();
        for lines in expected.chunks(150) {
            self.client.flush().unwrap();
            let entries = lines.iter().map(|line| Entry::new(now, line.clone())).collect();
            self.push(TENANT, &[Stream::new(&[("job", "j")], entries)]);
        }

        for width in [20_000, 100_000] {
            let query =
                format!(r#"{{job="j"}} | line_format `{{{{ __line__ }}}}{{{{ repeat {width} "x" }}}}` [1h]"#);
            for (direction, limit) in [("forward", ""), ("backward", "100")] {
                let mut lines = self.export(&[("query", &query), ("direction", direction), ("limit", limit)]);
                lines.sort();
                assert_eq!(lines, expected, "{width} bytes, {direction}");
            }
        }
        self.failures
    }

    /// Follows the cursor, and returns the start of each line.
    fn export(&self, parameters: &[(&str, &str)]) -> Vec<String> {
        let mut lines = Vec::new();
        let mut cursor = String::new();
        loop {
            let request = self.agent.get(format!("{}/api/v1/entries?format=text", self.client.base_url()));
            let request = request.query_pairs(parameters.iter().copied()).query("cursor", &cursor);
            let (head, body) = request.header("X-Scope-OrgID", TENANT).call().unwrap().into_parts();
            assert_eq!(head.status, 200);
            lines
                .extend(BufReader::new(body.into_reader()).lines().map(|line| line.unwrap()[..3].to_owned()));

            let Some(next) = head.headers.get("x-next-cursor") else { return lines };
            next.to_str().unwrap().clone_into(&mut cursor);
        }
    }
}
