//! A webhook that accepts and records messages.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;

use crate::support::poll_for;

pub(crate) struct Webhook {
    /// The flag that makes it a server's default channel.
    pub(crate) flag: String,
    pub(crate) url: String,
    messages: Arc<Mutex<Vec<Value>>>,
}

impl Webhook {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/skald", listener.local_addr().unwrap());
        let flag = format!("--notify-url={url}");
        let messages = Arc::<Mutex<Vec<Value>>>::default();

        let received = messages.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A server that is killed leaves a request unfinished.
                received.lock().extend(accept(&stream).ok());
            }
        });
        Self { flag, url, messages }
    }

    /// Returns all messages so far, as JSON.
    pub(crate) fn text(&self) -> String {
        Value::from(self.messages.lock().clone()).to_string()
    }

    /// Returns the alerts of all messages so far.
    pub(crate) fn alerts(&self) -> Vec<Value> {
        self.messages
            .lock()
            .iter()
            .flat_map(|message| message["alerts"].as_array().unwrap())
            .cloned()
            .collect()
    }

    /// Waits for a message, in any format, that contains `text`.
    pub(crate) fn wait_for_text(&self, text: &str) {
        let find =
            || self.messages.lock().iter().any(|message| message.to_string().contains(text)).then_some(());
        poll_for(find, || format!("{text:?} among {:?}", self.messages.lock()));
    }

    /// Returns the first alert of the rule `name`, once it has arrived.
    pub(crate) fn wait_for_alert(&self, name: &str) -> Value {
        let find = || self.alerts().into_iter().find(|alert| alert["name"] == name);
        poll_for(find, || format!("an alert {name} among {:?}", self.messages.lock()))
    }
}

fn accept(mut stream: &TcpStream) -> std::io::Result<Value> {
    let mut reader = BufReader::new(stream);
    let mut length = 0;
    let mut line = String::new();
    while reader.read_line(&mut line)? > "\r\n".len() {
        if let Some(value) = line.strip_prefix("content-length: ") {
            length = value.trim().parse().unwrap();
        }
        line.clear();
    }

    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")?;
    Ok(serde_json::from_slice(&body)?)
}
