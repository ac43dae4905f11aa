//! The requests that several tools send to the HTTP API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skald_diagnosis::Rfc3339;
use skald_model::{Direction, TimeRange, Timestamp, rfc3339};
use url::{Url, form_urlencoded};

use crate::error::Result;

/// The largest response of the HTTP API that a tool reads.
pub const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// Access to a server's HTTP API, on behalf of one account.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Sends a URL-encoded `form` to the query endpoint `path`, and returns a successful response.
    async fn post_form(&self, path: &str, form: String) -> std::result::Result<Reply, BackendError>;

    /// Returns the time against which relative times are resolved.
    fn now(&self) -> Timestamp;

    /// Returns the start page of the web UI, without credentials.
    fn ui_url(&self) -> Option<Url>;
}

/// A successful response of the HTTP API.
pub struct Reply {
    /// Its headers.
    pub headers: HeaderMap,
    /// Its body.
    pub body: Bytes,
}

impl Reply {
    /// Returns the warnings in its header, which name the periods whose entries may be lost.
    pub fn warnings(&self) -> Vec<String> {
        let values = self.headers.get_all("x-skald-warning").iter();
        values.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).collect()
    }
}

/// A request to the HTTP API failed.
#[derive(Debug, thiserror::Error)]
pub enum BackendError {
    /// The server responded with an error.
    #[error("{message} (HTTP {})", status.as_u16())]
    Refused {
        /// The status of the response.
        status: StatusCode,
        /// Its body.
        message: String,
    },
    /// The server did not respond completely.
    #[error("{0}")]
    Unreachable(String),
    /// The response exceeds [`MAX_RESPONSE_BYTES`].
    #[error("the result exceeds {} MiB", MAX_RESPONSE_BYTES >> 20)]
    TooLarge,
}

/// The parameters of a request.
#[derive(Clone, Default)]
pub(crate) struct Form(Vec<(&'static str, String)>);

impl Form {
    pub(crate) fn new(query: &str, range: TimeRange) -> Self {
        Self::default().with("query", query).with_time("start", range.start).with_time("end", range.end)
    }

    pub(crate) fn with(mut self, name: &'static str, value: impl std::fmt::Display) -> Self {
        self.0.push((name, value.to_string()));
        self
    }

    pub(crate) fn with_time(self, name: &'static str, time: Timestamp) -> Self {
        self.with(name, rfc3339::format(time))
    }

    fn encode(&self) -> String {
        form_urlencoded::Serializer::new(String::new()).extend_pairs(&self.0).finish()
    }
}

pub(crate) type LabelMap = BTreeMap<String, String>;

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(crate) struct Entry {
    pub(crate) timestamp: Rfc3339,
    pub(crate) labels: LabelMap,
    pub(crate) line: String,
    #[serde(default)]
    pub(crate) metadata: LabelMap,
    #[serde(default)]
    pub(crate) parsed: LabelMap,
}

/// The envelope of Loki's endpoints.
#[derive(Deserialize)]
pub(crate) struct Envelope<T: Default> {
    #[serde(default)]
    pub(crate) data: T,
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
}

/// The HTTP API, as one tool call sees it.
pub(crate) struct Api<'a> {
    backend: &'a dyn Backend,
    /// When the call began.
    pub(crate) now: Timestamp,
    loss_warnings: Mutex<BTreeSet<String>>,
}

impl<'a> Api<'a> {
    pub(crate) fn new(backend: &'a dyn Backend) -> Self {
        Self { backend, now: backend.now(), loss_warnings: Mutex::default() }
    }

    /// Returns the warnings in the headers of all responses.
    pub(crate) fn into_loss_warnings(self) -> BTreeSet<String> {
        self.loss_warnings.into_inner().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn json<T: DeserializeOwned>(&self, path: &str, form: Form) -> Result<T> {
        Ok(serde_json::from_slice(&self.send(path, form).await?.body)?)
    }

    /// Returns the first `limit` entries in `direction`, and further ones that share the last timestamp.
    pub(crate) async fn entries(
        &self,
        query: &str,
        range: TimeRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<Entry>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }

        let direction_name = if direction == Direction::Forward { "forward" } else { "backward" };
        let form = Form::new(query, range).with("direction", direction_name);

        // Long lines make a page shorter than its limit.
        let mut entries: Vec<Entry> = Vec::new();
        let mut cursor = String::new();
        let mut bytes = 0;
        while entries.len() < limit {
            let form = form.clone().with("limit", limit - entries.len()).with("cursor", &cursor);
            let Reply { headers, body } = self.send("/api/v1/entries", form).await?;
            bytes += body.len();
            if bytes > MAX_RESPONSE_BYTES {
                return Err(BackendError::TooLarge.into());
            }
            for entry in serde_json::Deserializer::from_slice(&body).into_iter() {
                entries.push(entry?);
            }

            let Some(next) = headers.get("x-next-cursor").and_then(|next| next.to_str().ok()) else { break };
            next.clone_into(&mut cursor);
        }

        // The server's order of streams with equal timestamps depends on the size of the page. A cursor needs one order.
        entries.sort_by(|a, b| {
            let order = a.timestamp.cmp(&b.timestamp).then_with(|| a.labels.cmp(&b.labels));
            if direction == Direction::Forward { order } else { order.reverse() }
        });
        Ok(entries)
    }

    /// Returns the first entry in `direction`.
    pub(crate) async fn first_entry(
        &self,
        query: &str,
        range: TimeRange,
        direction: Direction,
    ) -> Result<Option<Entry>> {
        Ok(self.entries(query, range, direction, 1).await?.into_iter().next())
    }

    /// Returns the range from the oldest to the newest entry.
    pub(crate) async fn extent(&self, query: &str, range: TimeRange) -> Result<Option<TimeRange>> {
        let Some(oldest) = self.first_entry(query, range, Direction::Forward).await? else { return Ok(None) };
        let newest = self.first_entry(query, range, Direction::Backward).await?;
        Ok(newest.map(|newest| TimeRange::inclusive(oldest.timestamp.0, newest.timestamp.0)))
    }

    /// Returns the names of stream labels. An empty `selector` selects all streams.
    pub(crate) async fn label_names(&self, selector: &str, range: TimeRange) -> Result<Vec<String>> {
        let names: Envelope<_> = self.json("/loki/api/v1/labels", Form::new(selector, range)).await?;
        Ok(names.data)
    }

    pub(crate) async fn label_values(
        &self,
        name: &str,
        selector: &str,
        range: TimeRange,
    ) -> Result<Vec<String>> {
        let segment: String = form_urlencoded::byte_serialize(name.as_bytes()).collect();
        let path = format!("/loki/api/v1/label/{segment}/values");
        let values: Envelope<_> = self.json(&path, Form::new(selector, range)).await?;
        Ok(values.data)
    }

    /// Returns the address of a view of the web UI.
    pub(crate) fn ui_link(&self, view: &Form) -> Option<Url> {
        let mut url = self.backend.ui_url()?;
        url.set_query(Some(&view.encode()));
        Some(url)
    }

    async fn send(&self, path: &str, form: Form) -> Result<Reply> {
        let reply = self.backend.post_form(path, form.with("tags", "source=mcp").encode()).await?;
        if reply.body.len() > MAX_RESPONSE_BYTES {
            return Err(BackendError::TooLarge.into());
        }
        self.loss_warnings.lock().unwrap_or_else(PoisonError::into_inner).extend(reply.warnings());
        Ok(reply)
    }
}
