//! Watches that list once, then follow changes, and retry forever.

use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use http::StatusCode;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::core::DynamicResourceScope;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client};
use skald_runtime::Backoff;

use crate::client::{Error, REQUEST_TIMEOUT, with_timeout};
use crate::object::{Object, Versioned};

const BACKOFF: Backoff = Backoff { min: Duration::from_millis(500), max: Duration::from_secs(30) };

/// Watches reconnect this often, which bounds the time to detect a dead connection.
const WATCH_TIMEOUT_SECONDS: u32 = 60;

/// Selects the objects of one resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// The API group and version, such as `v1` or `networking.k8s.io/v1`.
    pub api_version: &'static str,
    /// The plural resource name, such as `pods`.
    pub plural: &'static str,
    /// The namespace. `None` selects all namespaces, and is required for cluster-scoped resources.
    pub namespace: Option<String>,
    /// A field selector. Empty selects everything.
    pub fields: String,
    /// A label selector. Empty selects everything.
    pub labels: String,
}

impl Selection {
    /// Selects all objects of a resource.
    pub fn new(api_version: &'static str, plural: &'static str) -> Self {
        Self { api_version, plural, ..Self::default() }
    }

    /// Restricts the selection to one namespace.
    #[must_use]
    pub fn in_namespace(self, namespace: &str) -> Self {
        Self { namespace: Some(namespace.to_owned()), ..self }
    }

    /// Fetches the object called `name`. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the request fails or times out.
    pub async fn get<T: Object>(&self, client: Client, name: &str) -> Result<Option<T>, Error> {
        let found = with_timeout(self.api::<Versioned<T>>(client).get_opt(name)).await?;
        Ok(found.map(|versioned| versioned.object))
    }

    /// Fetches the selected objects, which should be few.
    ///
    /// # Errors
    /// Fails if the request fails or times out.
    pub async fn list<T: Object>(&self, client: Client) -> Result<Vec<T>, Error> {
        let parameters = ListParams::default().fields(&self.fields).labels(&self.labels);
        let list = with_timeout(self.api::<Versioned<T>>(client).list(&parameters)).await?;
        Ok(list.items.into_iter().map(|versioned| versioned.object).collect())
    }

    /// Returns an untyped API handle for the resource and namespace.
    pub fn dynamic_api(&self, client: Client) -> Api<DynamicObject> {
        self.api(client)
    }

    fn watcher_config(&self) -> watcher::Config {
        watcher::Config::default().fields(&self.fields).labels(&self.labels).timeout(WATCH_TIMEOUT_SECONDS)
    }

    fn api<K>(&self, client: Client) -> Api<K>
    where
        K: kube::Resource<DynamicType = ApiResource, Scope = DynamicResourceScope>,
    {
        let (group, version) = self.api_version.split_once('/').unwrap_or(("", self.api_version));
        // The kind is left empty, because request URLs use only the plural name.
        let resource =
            ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, ""), self.plural);
        match &self.namespace {
            Some(namespace) => Api::namespaced_with(client, namespace, &resource),
            None => Api::all_with(client, &resource),
        }
    }
}

/// A change to the watched objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change<T> {
    /// The complete set of objects. Objects seen earlier and missing here have been deleted.
    All(Vec<T>),
    /// The object was created or updated.
    Applied(T),
    /// The object was deleted. Carries its last state.
    Deleted(T),
}

/// A stream of changes to the selected objects. It resumes after a disconnect, and lists again if the server
/// has expired its resource version.
pub struct Watch<T>(BoxStream<'static, Change<T>>);

impl<T: Object> Watch<T> {
    /// Creates a watch. No request is sent until the first call to [`Watch::next`].
    pub fn new(client: Client, selection: &Selection) -> Self {
        // The first list is unpaginated and accepts any resource version, so the API server answers it from
        // its cache instead of etcd. Later lists read the latest state, because a stale cache could undo
        // changes that were already reported.
        let cached = watcher::Config { page_size: None, ..selection.watcher_config().any_semantic() };
        Self::start(client, selection, cached, Box::new(Some))
    }

    /// Creates a watch of many objects. Its lists are read in pages, and hold only what `reduce` leaves of each object.
    pub fn paged(
        client: Client,
        selection: &Selection,
        reduce: impl Fn(T) -> Option<T> + Send + 'static,
    ) -> Self {
        Self::start(client, selection, selection.watcher_config(), Box::new(reduce))
    }

    fn start(client: Client, selection: &Selection, first: watcher::Config, reduce: Reduce<T>) -> Self {
        let config = selection.watcher_config();
        let api = selection.api(client);
        let watcher = Watcher {
            events: watcher::watcher(api.clone(), first).boxed(),
            relist: Box::new(move || watcher::watcher(api.clone(), config.clone()).boxed()),
            reduce,
            resource: selection.plural,
        };

        let changes = futures::stream::unfold(watcher, |mut watcher| async move {
            Some((watcher.next_change().await?, watcher))
        });
        Self(changes.boxed())
    }

    /// Returns the next change, starting with [`Change::All`]. Logs and retries errors with backoff. Cancel
    /// safe.
    pub async fn next(&mut self) -> Change<T> {
        self.0.next().await.expect("a kube watcher never ends")
    }

    /// Returns a change that has already arrived, so that callers can process changes in batches.
    pub fn next_ready(&mut self) -> Option<Change<T>> {
        self.next().now_or_never()
    }
}

type Events<T> = BoxStream<'static, watcher::Result<Event<Versioned<T>>>>;
type Reduce<T> = Box<dyn Fn(T) -> Option<T> + Send>;

/// Adds backoff and a list timeout to a `kube` watcher, and collects its lists.
struct Watcher<T> {
    events: Events<T>,
    /// Starts a new event stream, which begins with a consistent list.
    relist: Box<dyn Fn() -> Events<T> + Send>,
    reduce: Reduce<T>,
    resource: &'static str,
}

impl<T> Watcher<T> {
    async fn next_change(&mut self) -> Option<Change<T>> {
        let resource = self.resource;
        // The objects of the list in progress, if any. Only a list has a timeout, because a watch may be
        // idle.
        let mut listed: Option<Vec<T>> = None;
        let mut failures = 0;
        let mut was_forbidden = false;

        loop {
            let timeout = if listed.is_some() { REQUEST_TIMEOUT } else { Duration::MAX };
            let Ok(event) = tokio::time::timeout(timeout, self.events.next()).await else {
                tracing::warn!(resource, "timed out listing Kubernetes objects, will retry");
                self.events = (self.relist)();
                continue;
            };

            match event? {
                Ok(Event::Init) => listed = Some(vec![]),
                Ok(Event::InitApply(versioned)) => {
                    listed.get_or_insert_default().extend((self.reduce)(versioned.object));
                }
                Ok(Event::InitDone) => return Some(Change::All(listed.unwrap_or_default())),
                Ok(Event::Apply(versioned)) => return Some(Change::Applied(versioned.object)),
                Ok(Event::Delete(versioned)) => return Some(Change::Deleted(versioned.object)),
                Err(error) => {
                    failures += 1;
                    let error = to_error(error);
                    // `410 Gone` arrives either as an event or as the status of the watch request.
                    if error.status == Some(StatusCode::GONE.as_u16()) {
                        self.events = (self.relist)();
                        // An expired resource version is routine, so only a repeated failure backs off.
                        if failures == 1 {
                            tracing::info!(resource, "resource version expired, listing again");
                            continue;
                        }
                    }

                    let delay = BACKOFF.delay(failures);
                    // A missing permission lasts until a person grants it, so it is logged once.
                    let is_forbidden = error.status == Some(StatusCode::FORBIDDEN.as_u16());
                    if !(is_forbidden && was_forbidden) {
                        tracing::warn!(resource, %error, ?delay, "failed to watch Kubernetes objects, will retry");
                    }
                    was_forbidden = is_forbidden;
                    tokio::time::sleep(delay).await;
                }
            }
        }
    }
}

fn to_error(error: watcher::Error) -> Error {
    use watcher::Error::{InitialListFailed, NoResourceVersion, WatchError, WatchFailed, WatchStartFailed};
    Error::from(match error {
        InitialListFailed(error) | WatchStartFailed(error) | WatchFailed(error) => error,
        WatchError(status) => kube::Error::Api(status),
        NoResourceVersion => kube::Error::Service(error.into()),
    })
}

#[cfg(test)]
mod tests;
