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
    /// Resource version, event type, path and object.
    history: Vec<(u64, &'static str, String, Value)>,
    /// The oldest resource version that a watch can resume from.
    oldest: u64,
    /// Incremented to close all open watches.
    disconnects: u64,
    requests: Vec<String>,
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

    /// Returns a client for this server.
    ///
    /// # Panics
    /// Panics if the client cannot be built.
    pub fn client(&self) -> kube::Client {
        let config = kube::Config::new(self.url().parse().expect("the URL is valid"));
        config.try_into().expect("plain HTTP needs no credentials")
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
            (objects.oldest, objects.history) = (objects.version, vec![]);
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
        let disconnects = self.objects.lock().disconnects;
        let state = (self.clone(), self.changes.subscribe(), since, collection);
        let stream = futures::stream::unfold(
            state,
            move |(server, mut changes, since, collection)| async move {
                loop {
                    let mut text = String::new();
                    let mut last = since;
                    {
                        let objects = server.objects.lock();
                        if objects.disconnects != disconnects {
                            return None;
                        }
                        if since < objects.oldest {
                            let status = json!({"kind": "Status", "code": 410, "reason": "Expired", "message": "too old"});
                            text = format!("{}\n", json!({"type": "ERROR", "object": status}));
                            // Suppress all further events.
                            last = u64::MAX;
                        }
                        for (version, kind, path, object) in &objects.history {
                            if *version > since && collection.contains(path, object) {
                                text += &format!("{}\n", json!({"type": kind, "object": object}));
                            }
                            last = last.max(*version);
                        }
                    }
                    if !text.is_empty() {
                        let part = Ok::<_, std::io::Error>(Bytes::from(text));
                        return Some((part, (server, changes, last, collection)));
                    }
                    let changed = tokio::time::timeout(Duration::from_secs(seconds), changes.changed()).await;
                    if !matches!(changed, Ok(Ok(()))) {
                        return None;
                    }
                }
            },
        );
        Body::from_stream(stream).into_response()
    }
}

impl Objects {
    fn put(&mut self, path: String, mut object: Value) -> Value {
        self.version += 1;
        object["metadata"]["resourceVersion"] = self.version.to_string().into();
        let kind = if self.by_path.contains_key(&path) { "MODIFIED" } else { "ADDED" };
        self.history.push((self.version, kind, path.clone(), object.clone()));
        self.by_path.insert(path, object.clone());
        object
    }

    fn remove(&mut self, path: &str) {
        let Some(mut object) = self.by_path.remove(path) else { return };
        self.version += 1;
        object["metadata"]["resourceVersion"] = self.version.to_string().into();
        self.history.push((self.version, "DELETED", path.to_owned(), object));
    }
}

fn object_path(api: &str, plural: &str, object: &Value) -> String {
    let text = |name: &str| object["metadata"][name].as_str().unwrap_or_default();
    match text("namespace") {
        "" => format!("{api}/{plural}/{}", text("name")),
        namespace => format!("{api}/namespaces/{namespace}/{plural}/{}", text("name")),
    }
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
        let fields = parameters.get("fieldSelector").map(String::as_str).unwrap_or_default();
        let field = |term: &str| term.split_once('=').map(|(path, text)| (path.to_owned(), text.to_owned()));
        Self {
            start: start.into(),
            plural: format!("/{plural}/"),
            fields: fields.split(',').filter_map(field).collect(),
        }
    }

    fn contains(&self, path: &str, object: &Value) -> bool {
        let has_field = |(path, text): &(String, String)| {
            let pointer = format!("/{}", path.replace('.', "/"));
            object.pointer(&pointer).and_then(Value::as_str).unwrap_or_default() == text
        };
        path.starts_with(&self.start) && path.contains(&self.plural) && self.fields.iter().all(has_field)
    }
}

/// Returns `true` if `path` refers to a single object rather than a collection.
fn is_object_path(path: &str) -> bool {
    let mut parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    // Skip `/apis/GROUP/VERSION` or `/api/VERSION`.
    parts.drain(..if parts.first() == Some(&"apis") { 3 } else { 2 }.min(parts.len()));
    if parts.first() == Some(&"namespaces") && parts.len() > 2 {
        parts.drain(..2);
    }
    parts.len() > 1
}

async fn handle(State(server): State<TestServer>, method: Method, uri: Uri, body: Bytes) -> Response {
    let path = uri.path().to_owned();
    let pairs = url::form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let parameters: BTreeMap<String, String> = pairs.into_owned().collect();
    server.objects.lock().requests.push(format!("{method} {uri}"));
    let reject = |status: StatusCode| {
        let reason = status.canonical_reason().unwrap_or_default().replace(' ', "");
        let object = json!({"kind": "Status", "code": status.as_u16(), "reason": reason, "message": status.to_string()});
        (status, object.to_string()).into_response()
    };
    if method == Method::GET {
        if parameters.get("watch").is_some_and(|text| text == "true") {
            return server.watch(Collection::new(&path, &parameters), &parameters);
        }
        let objects = server.objects.lock();
        if is_object_path(&path) {
            return objects
                .by_path
                .get(&path)
                .map_or_else(|| reject(StatusCode::NOT_FOUND), |o| o.to_string().into_response());
        }
        let collection = Collection::new(&path, &parameters);
        let items: Vec<_> =
            objects.by_path.iter().filter(|(path, o)| collection.contains(path, o)).map(|(_, o)| o).collect();
        let version = objects.version.to_string();
        return json!({"metadata": {"resourceVersion": version}, "items": items}).to_string().into_response();
    }
    let Ok(object) = serde_json::from_slice::<Value>(&body) else { return reject(StatusCode::BAD_REQUEST) };
    if method == Method::PATCH {
        // Only the status subresource can be patched.
        let path = path.trim_end_matches("/status");
        let Some(mut changed) = server.objects.lock().by_path.get(path).cloned() else {
            return reject(StatusCode::NOT_FOUND);
        };
        changed["status"] = object["status"].clone();
        return server.change(|objects| objects.put(path.to_owned(), changed)).to_string().into_response();
    }
    let (path, is_new) = match method {
        Method::POST => {
            let name = object["metadata"]["name"].as_str().unwrap_or_default();
            (format!("{path}/{name}"), true)
        }
        Method::PUT => (path, false),
        _ => return reject(StatusCode::METHOD_NOT_ALLOWED),
    };
    let stored = server.change(|objects| {
        let existing =
            objects.by_path.get(&path).map(|existing| existing["metadata"]["resourceVersion"].clone());
        let is_allowed = match existing {
            None => is_new,
            Some(version) => !is_new && version == object["metadata"]["resourceVersion"],
        };
        is_allowed.then(|| objects.put(path, object))
    });
    stored.map_or_else(|| reject(StatusCode::CONFLICT), |object| object.to_string().into_response())
}
