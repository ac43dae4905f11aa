//! A webhook on loopback that records the JSON that is posted to it.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::{Context as _, Result};
use serde_json::Value;

pub(crate) struct Webhook {
    pub(crate) url: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(crate) struct State {
    /// Whether requests get 503.
    pub(crate) is_down: bool,
    pub(crate) accepted: Vec<Value>,
    pub(crate) refused: Vec<Value>,
}

impl Webhook {
    pub(crate) fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").context("failed to bind the webhook port")?;
        let webhook = Self { url: format!("http://{}/", listener.local_addr()?), state: Arc::default() };

        let state = webhook.state.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = state.clone();
                std::thread::spawn(move || serve(&stream, &state));
            }
        });
        Ok(webhook)
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("lock poisoned")
    }
}

impl State {
    /// Returns the status of the response.
    fn record(&mut self, payload: Value) -> &'static str {
        if self.is_down {
            self.refused.push(payload);
            "503 Service Unavailable"
        } else {
            self.accepted.push(payload);
            "200 OK"
        }
    }
}

fn serve(mut stream: &TcpStream, state: &Mutex<State>) {
    let mut reader = BufReader::new(stream);
    while let Some(payload) = read_payload(&mut reader) {
        let status = state.lock().expect("lock poisoned").record(payload);
        if write!(stream, "HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").is_err() {
            return;
        }
    }
}

fn read_payload(reader: &mut BufReader<&TcpStream>) -> Option<Value> {
    let mut line = String::new();
    let mut length = 0;
    // The headers end with an empty line, which is just CRLF.
    while reader.read_line(&mut line).ok()? > 2 {
        if let Some((name, value)) = line.split_once(':')
            && name.eq_ignore_ascii_case("content-length")
        {
            length = value.trim().parse().ok()?;
        }
        line.clear();
    }

    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    serde_json::from_slice(&body).ok()
}
