//! An in-memory Kubernetes API server for tests: list, watch with resumption and `410 Gone`, and get, create
//! and update with optimistic concurrency.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;

/// An API server that stores objects of any kind in memory. Clones share the store.
#[derive(Clone)]
pub struct TestServer {
    objects: Arc<Mutex<Objects>>,
    /// Wakes watches on every change.
    changes: watch::Sender<u64>,
    address: SocketAddr,
}

#[derive(Default)]
struct Objects {
    version: u64,
    /// The objects by path: `/api/v1/namespaces/a/pods/b`.
    by_path: BTreeMap<String, Value>,
    history: Vec<Event>,
    /// The oldest resource version that a watch can resume from.
    oldest: u64,
    /// Incremented to close all open watches.
    disconnects: u64,
    requests: Vec<String>,
}

/// A change to one object.
struct Event {
    version: u64,
    /// `ADDED`, `MODIFIED` or `DELETED`.
    kind: &'static str,
    path: String,
    object: Value,
}

impl TestServer {
    /// Starts a server on an ephemeral port. It runs until the runtime shuts down.
    ///
    /// # Panics
    /// Panics if no port is available.
    pub async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("loopback has free ports");
        let address = listener.local_addr().expect("a bound socket has an address");
        let server = Self { objects: Arc::default(), changes: watch::Sender::new(0), address };
        let router = Router::new().fallback(handle).with_state(server.clone());
        #[expect(clippy::disallowed_methods, reason = "the server ends with the test's runtime")]
        tokio::spawn(async move { axum::serve(listener, router).await });
        server
    }

    /// Returns the address, `http://127.0.0.1:PORT`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Creates or updates an object. `api` is a path such as `/api/v1`, and `plural` a name such as `pods`.
    pub fn apply(&self, api: &str, plural: &str, object: Value) {
        let path = object_path(api, plural, &object);
        self.change(|objects| objects.put(path, object));
    }

    /// Deletes an object.
    pub fn delete(&self, api: &str, plural: &str, namespace: &str, name: &str) {
        let path = format!("{api}/namespaces/{namespace}/{plural}/{name}");
        self.change(|objects| objects.remove(&path));
    }

    /// Discards the change history, like an etcd compaction. Watches from older versions get `410 Gone`.
    pub fn compact(&self) {
        self.change(|objects| {
            objects.version += 1;
            objects.oldest = objects.version;
            objects.history.clear();
        });
    }

    /// Closes all open watches.
    pub fn disconnect(&self) {
        self.change(|objects| objects.disconnects += 1);
    }

    /// Returns the method and URI of every request received.
    pub fn requests(&self) -> Vec<String> {
        self.objects.lock().requests.clone()
    }

    /// Returns all objects whose path contains `text`.
    pub fn find(&self, text: &str) -> Vec<Value> {
        let objects = self.objects.lock();
        objects.by_path.iter().filter(|(path, _)| path.contains(text)).map(|(_, o)| o.clone()).collect()
    }

    fn change<T>(&self, change: impl FnOnce(&mut Objects) -> T) -> T {
        let result = change(&mut self.objects.lock());
        self.changes.send_modify(|count| *count += 1);
        result
    }

    /// Streams the events after the requested resource version as JSON lines, until the watch is disconnected
    /// or idle for `timeoutSeconds`.
    fn watch(&self, collection: Collection, parameters: &BTreeMap<String, String>) -> Response {
        let since = parameters.get("resourceVersion").and_then(|text| text.parse().ok()).unwrap_or(0);
        let seconds = parameters.get("timeoutSeconds").and_then(|text| text.parse().ok()).unwrap_or(60);
        let watch = OpenWatch {
            objects: self.objects.clone(),
            disconnects: self.objects.lock().disconnects,
            changes: self.changes.subscribe(),
            collection,
            since,
            idle_timeout: Duration::from_secs(seconds),
        };

        let stream = futures::stream::unfold(watch, |mut watch| async move {
            let lines = watch.next_lines().await?;
            Some((Ok::<_, std::io::Error>(Bytes::from(lines)), watch))
        });
        Body::from_stream(stream).into_response()
    }

    /// Serves a get, list or watch request.
    fn read(&self, uri: &Uri) -> Response {
        let path = uri.path();
        let query = uri.query().unwrap_or_default();
        let parameters: BTreeMap<_, _> = url::form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let collection = Collection::new(path, &parameters);
        if parameters.get("watch").is_some_and(|text| text == "true") {
            return self.watch(collection, &parameters);
        }

        let objects = self.objects.lock();
        if is_object_path(path) {
            return match objects.by_path.get(path) {
                Some(object) => respond(object),
                None => reject(StatusCode::NOT_FOUND),
            };
        }

        let selected = objects.by_path.iter().filter(|(path, object)| collection.contains(path, object));
        let items: Vec<_> = selected.map(|(_, object)| object).collect();
        respond(&json!({"metadata": {"resourceVersion": objects.version.to_string()}, "items": items}))
    }

    /// Patches the status subresource, the only one that can be patched.
    fn patch_status(&self, path: &str, patch: &Value) -> Response {
        let path = path.trim_end_matches("/status");
        let Some(mut object) = self.objects.lock().by_path.get(path).cloned() else {
            return reject(StatusCode::NOT_FOUND);
        };

        object["status"] = patch["status"].clone();
        respond(&self.change(|objects| objects.put(path.to_owned(), object)))
    }

    fn create(&self, collection_path: &str, object: Value) -> Response {
        let path = format!("{collection_path}/{}", metadata_field(&object, "name"));
        self.change(|objects| {
            if objects.by_path.contains_key(&path) {
                return reject(StatusCode::CONFLICT);
            }
            respond(&objects.put(path, object))
        })
    }

    fn replace(&self, path: &str, object: Value) -> Response {
        self.change(|objects| {
            let stored_version =
                objects.by_path.get(path).map(|stored| &stored["metadata"]["resourceVersion"]);
            if stored_version != Some(&object["metadata"]["resourceVersion"]) {
                return reject(StatusCode::CONFLICT);
            }
            respond(&objects.put(path.to_owned(), object))
        })
    }
}

/// The state of one watch request.
struct OpenWatch {
    objects: Arc<Mutex<Objects>>,
    /// The value of [`Objects::disconnects`] when the watch started.
    disconnects: u64,
    changes: watch::Receiver<u64>,
    collection: Collection,
    /// The resource version up to which events were sent.
    since: u64,
    idle_timeout: Duration,
}

impl OpenWatch {
    /// Waits for events. Returns `None` when the watch ends.
    async fn next_lines(&mut self) -> Option<String> {
        loop {
            let lines = self.take_lines()?;
            if !lines.is_empty() {
                return Some(lines);
            }

            let changed = tokio::time::timeout(self.idle_timeout, self.changes.changed()).await;
            if !matches!(changed, Ok(Ok(()))) {
                return None;
            }
        }
    }

    /// Returns the unsent events, or `None` if the watch was disconnected.
    fn take_lines(&mut self) -> Option<String> {
        let objects = self.objects.lock();
        if objects.disconnects != self.disconnects {
            return None;
        }

        let mut lines = String::new();
        let mut last_version = self.since;
        if self.since < objects.oldest {
            let status = json!({"kind": "Status", "code": 410, "reason": "Expired", "message": "too old"});
            lines = format!("{}\n", json!({"type": "ERROR", "object": status}));
            // Suppress all further events.
            last_version = u64::MAX;
        }

        for event in &objects.history {
            if event.version > self.since && self.collection.contains(&event.path, &event.object) {
                lines += &format!("{}\n", json!({"type": event.kind, "object": event.object}));
            }
            last_version = last_version.max(event.version);
        }

        if !lines.is_empty() {
            self.since = last_version;
        }
        Some(lines)
    }
}

impl Objects {
    fn put(&mut self, path: String, mut object: Value) -> Value {
        self.version += 1;
        object["metadata"]["resourceVersion"] = self.version.to_string().into();
        let kind = if self.by_path.contains_key(&path) { "MODIFIED" } else { "ADDED" };
        self.history.push(Event { version: self.version, kind, path: path.clone(), object: object.clone() });
        self.by_path.insert(path, object.clone());
        object
    }

    fn remove(&mut self, path: &str) {
        let Some(mut object) = self.by_path.remove(path) else { return };
        self.version += 1;
        object["metadata"]["resourceVersion"] = self.version.to_string().into();
        self.history.push(Event { version: self.version, kind: "DELETED", path: path.to_owned(), object });
    }
}

fn object_path(api: &str, plural: &str, object: &Value) -> String {
    let name = metadata_field(object, "name");
    match metadata_field(object, "namespace") {
        "" => format!("{api}/{plural}/{name}"),
        namespace => format!("{api}/namespaces/{namespace}/{plural}/{name}"),
    }
}

fn metadata_field<'o>(object: &'o Value, name: &str) -> &'o str {
    object["metadata"][name].as_str().unwrap_or_default()
}

/// The objects that a list or watch request selects.
struct Collection {
    /// The API and namespace prefix, such as `/api/v1/namespaces/a`.
    start: String,
    /// The plural resource name, enclosed in slashes.
    plural: String,
    /// The field selector, as paths and required values.
    fields: Vec<(String, String)>,
}

impl Collection {
    fn new(path: &str, parameters: &BTreeMap<String, String>) -> Self {
        let (start, plural) = path.rsplit_once('/').unwrap_or((path, ""));
        let fields = parameters.get("fieldSelector").map_or_default(String::as_str);
        let terms = fields.split(',').filter_map(|term| term.split_once('='));
        Self {
            start: start.into(),
            plural: format!("/{plural}/"),
            fields: terms.map(|(path, value)| (path.to_owned(), value.to_owned())).collect(),
        }
    }

    fn contains(&self, path: &str, object: &Value) -> bool {
        let has_fields = self.fields.iter().all(|(field, value)| {
            let pointer = format!("/{}", field.replace('.', "/"));
            object.pointer(&pointer).and_then(Value::as_str).unwrap_or_default() == value
        });
        path.starts_with(&self.start) && path.contains(&self.plural) && has_fields
    }
}

/// Returns `true` if `path` refers to a single object rather than a collection.
fn is_object_path(path: &str) -> bool {
    let mut parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    // Skip `/apis/GROUP/VERSION` or `/api/VERSION`.
    let api_len = if parts.first() == Some(&"apis") { 3 } else { 2 };
    parts.drain(..api_len.min(parts.len()));
    if parts.first() == Some(&"namespaces") && parts.len() > 2 {
        parts.drain(..2);
    }
    parts.len() > 1
}

async fn handle(State(server): State<TestServer>, method: Method, uri: Uri, body: Bytes) -> Response {
    server.objects.lock().requests.push(format!("{method} {uri}"));
    if method == Method::GET {
        return server.read(&uri);
    }

    let Ok(object) = serde_json::from_slice::<Value>(&body) else { return reject(StatusCode::BAD_REQUEST) };
    match method {
        Method::PATCH => server.patch_status(uri.path(), &object),
        Method::POST => server.create(uri.path(), object),
        Method::PUT => server.replace(uri.path(), object),
        _ => reject(StatusCode::METHOD_NOT_ALLOWED),
    }
}

fn respond(object: &Value) -> Response {
    object.to_string().into_response()
}

fn reject(status: StatusCode) -> Response {
    let reason = status.canonical_reason().unwrap_or_default().replace(' ', "");
    let object =
        json!({"kind": "Status", "code": status.as_u16(), "reason": reason, "message": status.to_string()});
    (status, object.to_string()).into_response()
}
