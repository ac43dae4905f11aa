//! Follows objects: one list, then every change.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skald_push::{Error, HttpResponse};
use skald_runtime::{Backoff, random};

use crate::client::Client;
use crate::object::{Metadata, Object, or_default};

/// Most objects of one page of a list.
const PAGE_OBJECTS: &str = "500";

/// The largest change in bytes. No API server stores objects that come near it.
const MAX_CHANGE_BYTES: usize = 32 << 20;

/// The pauses between tries.
const BACKOFF: Backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(30) };

/// Names the objects that a watch is about.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// The path of their list, `/api/v1/pods` for example.
    pub path: String,
    /// A selector for their fields; empty for all.
    pub fields: String,
    /// A selector for their labels; empty for all.
    pub labels: String,
}

/// A change of the objects that a watch is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change<T> {
    /// These are all objects. Those that were known before and are not among them are gone.
    All(Vec<T>),
    /// The object is new or has changed.
    Applied(T),
    /// The object is gone; this was its last state.
    Deleted(T),
}

/// Follows objects as long as it lives.
pub struct Watch<T> {
    client: Arc<Client>,
    selection: Selection,
    /// The place from which the next connection goes on. Without one, all objects are listed.
    version: Option<String>,
    /// True after the server has forgotten a place. Then its memory of older lists is of no use either.
    was_forgotten: bool,
    open: Option<HttpResponse>,
    /// The bytes that have come, without the changes that were returned.
    buffer: Vec<u8>,
    /// The number of bytes at the start of the buffer that belong to such changes.
    taken: usize,
    failures: u32,
    of: PhantomData<fn() -> T>,
}

#[derive(Deserialize)]
#[serde(bound = "T: DeserializeOwned")]
struct Page<T> {
    #[serde(default)]
    metadata: PageMetadata,
    #[serde(default = "Vec::new", deserialize_with = "or_default")]
    items: Vec<T>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PageMetadata {
    resource_version: String,
    #[serde(rename = "continue")]
    next_page: String,
}

#[derive(Deserialize)]
struct Event<T> {
    object: T,
}

#[derive(Deserialize)]
struct EventHead {
    #[serde(rename = "type")]
    kind: String,
}

/// The object of a bookmark, or of an error.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    metadata: Metadata,
    code: u16,
    message: String,
}

impl<T: Object> Watch<T> {
    /// Prepares a watch. It asks for nothing yet.
    pub fn new(client: Arc<Client>, selection: Selection) -> Self {
        Self {
            client,
            selection,
            version: None,
            was_forgotten: false,
            open: None,
            buffer: vec![],
            taken: 0,
            failures: 0,
            of: PhantomData,
        }
    }

    /// Returns the next change, the first time all objects. Waits and tries again while the server cannot be asked. The future
    /// may be dropped; no change is lost.
    pub async fn next(&mut self) -> Change<T> {
        loop {
            let error = match self.try_next().await {
                Ok(Some(change)) => {
                    self.failures = 0;
                    return change;
                }
                Ok(None) => continue,
                Err(error) => error,
            };
            self.close();
            self.failures += 1;
            if error.status() == Some(StatusCode::GONE) {
                (self.version, self.was_forgotten) = (None, true);
                if self.failures == 1 {
                    tracing::info!(
                        path = self.selection.path,
                        "the watch was forgotten, all objects are listed"
                    );
                    continue;
                }
            }
            let pause = BACKOFF.delay(self.failures);
            let cause = std::error::Error::source(&error).map(ToString::to_string);
            tracing::warn!(path = self.selection.path, %error, cause, ?pause, "failed to watch objects, will retry");
            tokio::time::sleep(pause).await;
        }
    }

    /// Returns a change that has come already, so that many can be taken at once.
    pub fn next_ready(&mut self) -> Option<Change<T>> {
        loop {
            let change = self.take_event()?;
            match change {
                Ok(Some(change)) => return Some(change),
                Ok(None) => {}
                // The next call of `next` meets the error again.
                Err(_) => return None,
            }
        }
    }

    fn close(&mut self) {
        self.open = None;
        self.buffer = vec![];
        self.taken = 0;
    }

    /// Does one step. Returns `None` if there was nothing to tell.
    async fn try_next(&mut self) -> Result<Option<Change<T>>, Error> {
        let Some(version) = &self.version else {
            let (objects, version) = self.list().await?;
            (self.version, self.was_forgotten) = (Some(version), false);
            return Ok(Some(Change::All(objects)));
        };
        if self.open.is_none() {
            // Many collectors that start together come back one after the other.
            let seconds = (300 + random() % 300).to_string();
            let parameters = [
                ("watch", "true"),
                ("allowWatchBookmarks", "true"),
                ("resourceVersion", version),
                ("timeoutSeconds", &seconds),
            ];
            let parameters = self.selection.parameters(&parameters);
            self.open = Some(self.client.open(Method::GET, &self.selection.path, &parameters, None).await?);
        }
        if let Some(event) = self.take_event() {
            return event;
        }
        let Some(answer) = &mut self.open else { return Ok(None) };
        match answer.next_chunk().await? {
            Some(part) if self.buffer.len() + part.len() > MAX_CHANGE_BYTES => {
                Err(self.wrong(format!("a change has more than {MAX_CHANGE_BYTES} bytes")))
            }
            Some(part) => {
                self.buffer.extend_from_slice(&part);
                Ok(None)
            }
            // The server ends each watch after a while.
            None => {
                self.close();
                Ok(None)
            }
        }
    }

    /// Takes the next whole event out of the buffer. Inside is `None` if it tells no change.
    fn take_event(&mut self) -> Option<Result<Option<Change<T>>, Error>> {
        let rest = &self.buffer[self.taken..];
        let Some(end) = rest.iter().position(|byte| *byte == b'\n') else {
            self.buffer.drain(..self.taken);
            self.taken = 0;
            return None;
        };
        let event = self.read_event(&rest[..end]);
        match event {
            Ok((change, version)) => {
                self.taken += end + 1;
                if !version.is_empty() {
                    self.version = Some(version);
                }
                Some(Ok(change))
            }
            Err(error) => Some(Err(error)),
        }
    }

    /// Reads an event. Returns it with the place behind it.
    fn read_event(&self, text: &[u8]) -> Result<(Option<Change<T>>, String), Error> {
        if text.trim_ascii().is_empty() {
            return Ok((None, String::new()));
        }
        let wrong = |e: serde_json::Error| self.wrong(format!("a change that is not understood: {e}"));
        let EventHead { kind } = serde_json::from_slice(text).map_err(wrong)?;
        if kind == "BOOKMARK" || kind == "ERROR" {
            let Event { object: Status { metadata, code, message } } =
                serde_json::from_slice(text).map_err(wrong)?;
            if kind == "BOOKMARK" {
                return Ok((None, metadata.resource_version));
            }
            let status = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            let path = self.selection.path.clone();
            return Err(Error::Status { path, status, message, retry_after: None });
        }
        let Event { object }: Event<T> = serde_json::from_slice(text).map_err(wrong)?;
        let version = object.metadata().resource_version.clone();
        let change = if kind == "DELETED" { Change::Deleted(object) } else { Change::Applied(object) };
        Ok((Some(change), version))
    }

    /// Returns all objects, and the place from which a watch goes on.
    async fn list(&self) -> Result<(Vec<T>, String), Error> {
        let mut objects = vec![];
        let mut next_page = String::new();
        loop {
            let place = match (next_page.as_str(), self.was_forgotten) {
                ("", false) => Some(("resourceVersion", "0")),
                ("", true) => None,
                (next, _) => Some(("continue", next)),
            };
            let own: Vec<_> = [("limit", PAGE_OBJECTS)].into_iter().chain(place).collect();
            let body = self.client.page(&self.selection.path, &self.selection.parameters(&own)).await?;
            let page: Page<T> = serde_json::from_slice(&body)
                .map_err(|e| self.wrong(format!("a list that is not understood: {e}")))?;
            objects.extend(page.items);
            next_page = page.metadata.next_page;
            if next_page.is_empty() {
                return Ok((objects, page.metadata.resource_version));
            }
        }
    }

    fn wrong(&self, reason: String) -> Error {
        Error::InvalidResponse { path: self.selection.path.clone(), reason }
    }
}

impl Selection {
    fn parameters<'s>(&'s self, own: &[(&'s str, &'s str)]) -> Vec<(&'s str, &'s str)> {
        let selectors = [("fieldSelector", self.fields.as_str()), ("labelSelector", self.labels.as_str())];
        selectors.into_iter().filter(|(_, text)| !text.is_empty()).chain(own.iter().copied()).collect()
    }
}

#[cfg(test)]
mod tests;
