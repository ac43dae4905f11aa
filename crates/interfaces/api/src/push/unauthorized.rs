//! Counts the pushes that get 401 or 403 before their tenant is known, for the health of the cluster.
//!
//! Anybody can send such a push. There is therefore one record of a fixed size, and it takes nothing from a request but the
//! IP address of its connection.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use skald_auth::{Access, Route};
use skald_model::Timestamp;
use skald_model::time::TimestampExt as _;
use skald_rpc::health::{Condition, Fault};
use skald_runtime::Clock;
use skald_runtime::http::PeerAddress;

use super::rejections::{Attributed, FAULT_LASTS, is_empty_push};

/// The unauthorized pushes of this process since the last pause of [`FAULT_LASTS`].
#[derive(Default)]
pub(crate) struct UnauthorizedPushes(Mutex<Option<Streak>>);

#[derive(Clone, Copy)]
struct Streak {
    pushes: u64,
    first: Timestamp,
    last: Timestamp,
    last_status: StatusCode,
    last_sender: Option<PeerAddress>,
}

/// The state of [`count`].
pub(crate) struct PushCounter {
    pushes: Arc<UnauthorizedPushes>,
    clock: Arc<dyn Clock>,
    paths: BTreeSet<&'static str>,
}

impl PushCounter {
    /// Creates a counter for those of `routes` that accept pushes.
    pub(crate) fn new(pushes: Arc<UnauthorizedPushes>, clock: Arc<dyn Clock>, routes: &[Route]) -> Arc<Self> {
        let paths =
            routes.iter().filter(|route| route.access == Access::Write).map(|route| route.path).collect();
        Arc::new(Self { pushes, clock, paths })
    }
}

/// Middleware that counts unauthorized pushes. It must wrap every layer that can refuse one.
pub(crate) async fn count(State(counter): State<Arc<PushCounter>>, request: Request, next: Next) -> Response {
    let is_push = matches!(*request.method(), Method::POST | Method::PUT)
        && counter.paths.iter().any(|route| has_shape(request.uri().path(), route))
        && !is_empty_push(request.headers());
    let sender = request.extensions().get().copied();

    let response = next.run(request).await;
    let is_refused = matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
    if is_push && is_refused && response.extensions().get::<Attributed>().is_none() {
        counter.pushes.record(response.status(), sender, counter.clock.now());
    }
    response
}

/// Returns `true` if `path` is `route` with any segment in place of each parameter, such as `{index}`.
fn has_shape(path: &str, route: &str) -> bool {
    let mut segments = path.split('/');
    let has_each = route
        .split('/')
        .all(|expected| segments.next().is_some_and(|found| found == expected || expected.starts_with('{')));
    has_each && segments.next().is_none()
}

impl UnauthorizedPushes {
    fn record(&self, status: StatusCode, sender: Option<PeerAddress>, now: Timestamp) {
        let mut streak = self.0.lock();
        let earlier = streak.filter(|streak| streak.lasts_until(now));
        *streak = Some(Streak {
            pushes: earlier.map_or(0, |earlier| earlier.pushes) + 1,
            first: earlier.map_or(now, |earlier| earlier.first),
            last: now,
            last_status: status,
            last_sender: sender,
        });
    }

    /// Returns a condition if such pushes still arrive.
    pub(crate) fn condition(&self, now: Timestamp) -> Option<Condition> {
        let Streak { pushes, first, last_status, last_sender, .. } =
            self.0.lock().filter(|streak| streak.lasts_until(now))?;
        let sender =
            last_sender.map_or_else(|| "an unknown address".to_owned(), |sender| sender.0.to_string());
        let detail = format!("{pushes} so far; the last came from {sender} and got {last_status}");
        Some(Condition { since: Some(first), ..Condition::new(Fault::PushesUnauthorized, detail) })
    }
}

impl Streak {
    fn lasts_until(&self, now: Timestamp) -> bool {
        now < self.last.plus(FAULT_LASTS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parameter_stands_for_one_segment() {
        let paths = ["/logs/_bulk", "/_bulk", "/a/b/_bulk", "/logs/_bulk/a", "/logs/_doc"];
        assert_eq!(paths.map(|path| has_shape(path, "/{index}/_bulk")), [true, false, false, false, false]);
    }

    #[test]
    fn fault_ends_after_a_pause_and_then_begins_anew() {
        let pushes = UnauthorizedPushes::default();
        let describe = |now| pushes.condition(now).map(|condition| (condition.since, condition.detail));
        pushes.record(StatusCode::UNAUTHORIZED, None, 1);
        pushes.record(StatusCode::FORBIDDEN, Some(PeerAddress([10, 0, 0, 7].into())), 2);
        let detail = "2 so far; the last came from 10.0.0.7 and got 403 Forbidden";
        assert_eq!(describe(3), Some((Some(1), detail.to_owned())));

        let later = 2.plus(FAULT_LASTS);
        assert_eq!(describe(later), None);
        pushes.record(StatusCode::UNAUTHORIZED, None, later);
        let detail = "1 so far; the last came from an unknown address and got 401 Unauthorized";
        assert_eq!(describe(later), Some((Some(later), detail.to_owned())));
    }
}
