//! An HTTP proxy between the collector and the server that fails in bursts, like a gateway.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result};
use skald_harness::random::Random;
use skald_harness::server::Setup;

/// Larger bodies get status 413. The collector rightly drops a single entry that is too large, so the limit
/// must admit a 256 KiB piece of a long line, which Snappy compresses to 12 KiB.
const MAX_BODY_BYTES: usize = 16 * 1024;

/// The faults of the bursts. They take turns, so that a short run has most of them.
const FAULTS: [Fault; 11] = [
    Fault::Status(401),
    Fault::Status(500),
    Fault::Status(404),
    Fault::LostResponse,
    Fault::Status(429),
    Fault::Status(502),
    Fault::Status(403),
    Fault::Status(503),
    Fault::DroppedConnection,
    Fault::Status(408),
    Fault::Status(504),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Status(u16),
    /// The server never sees the request.
    DroppedConnection,
    /// The server stores the request, but the collector never sees the response.
    LostResponse,
}

/// A proxy that runs until the process exits.
pub(super) struct Proxy {
    pub(super) url: String,
    schedule: Arc<Mutex<Schedule>>,
}

/// A burst is measured in requests, so that it cannot pass unnoticed during a backoff. The gap after it is
/// measured in time, so that the collector can send its backlog.
struct Schedule {
    random: Random,
    burst: usize,
    remaining_requests: u64,
    /// `None` after the last burst.
    burst_start: Option<Instant>,
    counts: BTreeMap<Fault, u64>,
}

impl Proxy {
    pub(super) fn start(server: &Setup, mut random: Random) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").context("failed to bind the proxy's port")?;
        let url = format!("http://{}", listener.local_addr().context("failed to get the proxy's address")?);
        let schedule = Arc::new(Mutex::new(Schedule {
            burst: random.index(FAULTS.len()),
            random,
            remaining_requests: 1,
            burst_start: Some(Instant::now()),
            counts: BTreeMap::new(),
        }));
        let shared = schedule.clone();
        let upstream = format!("{}:{}", server.host, server.port);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let schedule = shared.clone();
                let upstream = upstream.clone();
                // Errors are expected, because both sides get killed. They close the connection.
                thread::spawn(move || serve(client, &upstream, &schedule));
            }
        });
        Ok(Self { url, schedule })
    }

    /// Ends the bursts, and prints the number of requests that each fault has hit.
    pub(super) fn stop_bursts(&self) {
        let mut schedule = self.schedule.lock().expect("lock poisoned");
        schedule.burst_start = None;
        println!("collector: failed requests: {:?}", schedule.counts);
    }
}

/// Handles one request and closes the connection.
fn serve(mut client: TcpStream, upstream: &str, schedule: &Mutex<Schedule>) -> io::Result<()> {
    let mut reader = BufReader::new(&client);
    let mut head = String::new();
    let mut line = String::new();
    let mut length = 0;
    // The headers end with an empty line, which is just CRLF.
    while reader.read_line(&mut line)? > 2 {
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse::<usize>().map_err(io::Error::other)?;
        }
        head.push_str(&line);
        line.clear();
    }
    // The server would answer an incomplete request with 400.
    if line.is_empty() {
        return Ok(());
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    let fault = schedule.lock().expect("lock poisoned").next_fault(length);
    match fault {
        None => client.write_all(&forward(upstream, &head, &body)?),
        Some(Fault::Status(status)) => client.write_all(
            format!("HTTP/1.1 {status} Fault\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").as_bytes(),
        ),
        Some(Fault::DroppedConnection) => Ok(()),
        Some(Fault::LostResponse) => forward(upstream, &head, &body).map(drop),
    }
}

/// Sends a request to the server and returns its raw response.
fn forward(upstream: &str, head: &str, body: &[u8]) -> io::Result<Vec<u8>> {
    let mut server = TcpStream::connect(upstream)?;
    server.write_all(&[head.as_bytes(), "Connection: close\r\n\r\n".as_bytes(), body].concat())?;
    let mut response = Vec::new();
    server.read_to_end(&mut response)?;
    Ok(response)
}

impl Schedule {
    fn next_fault(&mut self, body_bytes: usize) -> Option<Fault> {
        let fault = if body_bytes > MAX_BODY_BYTES { Fault::Status(413) } else { self.next_in_burst()? };
        *self.counts.entry(fault).or_default() += 1;
        Some(fault)
    }

    fn next_in_burst(&mut self) -> Option<Fault> {
        if self.burst_start? > Instant::now() {
            return None;
        }
        let fault = FAULTS[self.burst % FAULTS.len()];
        self.remaining_requests -= 1;
        if self.remaining_requests == 0 {
            self.burst += 1;
            self.remaining_requests = self.random.within(1..4);
            self.burst_start = Some(Instant::now() + self.random.millis(500..5000));
        }
        Some(fault)
    }
}
