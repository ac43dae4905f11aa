//! The audit log: who read or changed what, and who was refused. See `docs/audit.md`.
//!
//! The outermost middleware, `record`, puts a `Record` into each request's extensions, and the inner layers add
//! what they learn: the account, the route's action, the parameters of a form. The record becomes an event
//! before the response headers are sent, or when the client disconnects. A client therefore never receives
//! data that is not in the process log yet.
//!
//! Without an [`AuditLog`], only changes and a bounded number of refusals are logged, and nothing is stored.

mod action;
mod event;
mod log;

use std::sync::Arc;

use axum::extract::{FromRequestParts as _, RawPathParams, Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::{Extensions, StatusCode};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skald_http::error::{ApiError, HandlerResult, RefusalReason};
use skald_http::params::{Params, decode_segment};
use skald_model::limits::{RateLimit, TokenBucket};
use skald_model::{LabelPolicy, TenantId};
use skald_runtime::Clock;
use skald_runtime::telemetry::AUDIT_TARGET;
use tokio::time::Instant;

use self::action::Action;
use self::event::{Details, Draft, MAX_QUERY_BYTES};
use crate::route::Route;
use crate::{Access, Account, Caller};

pub use log::AuditLog;

/// Maximum number of tenants in a recorded request, because each gets an event.
const MAX_TENANTS: usize = 256;

/// Limits the log lines about refusals while the audit log is disabled. A token is one line.
const REFUSAL_LOG_RATE: RateLimit =
    RateLimit { bytes_per_second: 1.0, burst_bytes: 20.0, allows_debt: false };

/// Limits the refusals without an account, which any client can cause, while the audit log is enabled.
const ANONYMOUS_EVENT_RATE: RateLimit = RateLimit { burst_bytes: 500.0, ..REFUSAL_LOG_RATE };

/// nginx's status for a request whose client disconnected.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// Configuration of the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuditConfig {
    /// Records requests in the tenant `_audit` and in the process log.
    pub enabled: bool,
    /// Age at which events expire, in nanoseconds. 0 means never.
    #[serde(with = "skald_runtime::units::nanos")]
    pub retention_period: i64,
}

/// Writes the events of finished requests to the process log and the audit log.
pub struct Auditor {
    /// `None` if the audit log is disabled.
    log: Option<AuditLog>,
    clock: Arc<dyn Clock>,
    /// The rate limiter for refusals, and the number of those suppressed since the last recorded one.
    refusals: Mutex<(TokenBucket, u64)>,
}

/// What is known about a request in progress. Clones share it.
#[derive(Clone)]
struct Record {
    auditor: Arc<Auditor>,
    start: Instant,
    /// Taken when the request is finished, so that it is recorded only once.
    draft: Arc<Mutex<Option<Draft>>>,
}

/// Finishes the record of a request that ends without a response.
struct AbortGuard(Record);

/// Middleware that records a request. It must enclose every layer that can refuse one.
pub async fn record(State(auditor): State<Arc<Auditor>>, mut request: Request, next: Next) -> Response {
    let draft = Arc::new(Mutex::new(Some(Draft::new(&request))));
    let guard = AbortGuard(Record { auditor, start: Instant::now(), draft });
    request.extensions_mut().insert(guard.0.clone());
    let mut response = next.run(request).await;
    if let Some(RefusalReason(reason)) = response.extensions_mut().remove() {
        guard.0.update(|draft| {
            draft.action = Some(Action::Refused);
            draft.details.add("reason", &reason);
        });
    }
    guard.0.finish(response.status().as_u16());
    response
}

/// Middleware for authorized requests. Protects the audit tenant, and selects what is recorded for `route`.
pub async fn admit(State(route): State<Route>, request: Request, next: Next) -> HandlerResult {
    let (mut parts, body) = request.into_parts();
    let tenant = parts.extensions.get::<Caller>().and_then(|caller| caller.tenant.clone());
    let tenants = || tenant.iter().flat_map(TenantId::tenants);
    // `Admin` routes only flush the tenant and cancel its queries.
    if !matches!(route.access, Access::Read | Access::Admin) && tenants().any(|tenant| tenant.is_audit()) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "tenant _audit holds the audit log and is read-only",
        ));
    }
    if let Some(action) = Action::for_request(&route, &parts.method)
        && let Some(record) = parts.extensions.get::<Record>().cloned()
        && (record.auditor.log.is_some() || action.is_change())
    {
        if tenants().count() > MAX_TENANTS {
            let message = format!("too many tenants in a request that is audited (limit {MAX_TENANTS})");
            return Err(ApiError::bad_request(message));
        }
        let path_params = RawPathParams::from_request_parts(&mut parts, &()).await;
        record.update(|draft| {
            (draft.action, draft.route) = (Some(action), Some(route.path));
            draft.policy = parts.extensions.get::<LabelPolicy>().cloned().unwrap_or_default();
            for (name, value) in path_params.iter().flatten() {
                match name {
                    "namespace" => draft.details.add("rule_namespace", &decode_segment(value)),
                    "group" => draft.details.add("rule_group", &decode_segment(value)),
                    _ => {}
                }
            }
        });
    }
    Ok(next.run(Request::from_parts(parts, body)).await)
}

/// Notes who sent a request, whether or not it is allowed.
pub fn note_caller(extensions: &Extensions, caller: &Caller) {
    update(extensions, |draft| {
        (draft.account, draft.tenant) = (caller.account.clone(), caller.tenant.clone());
    });
}

/// Notes the account that signs in or out.
pub fn note_account(extensions: &Extensions, account: Account) {
    update(extensions, |draft| draft.account = Some(Arc::new(account)));
}

/// Notes the tenant that a request has affected, if `X-Scope-OrgID` does not decide that.
pub fn note_tenant(extensions: &Extensions, tenant: TenantId) {
    update(extensions, |draft| draft.tenant = Some(tenant));
}

/// Notes the parameters of a request, which may come from a form.
pub fn note_params(extensions: &Extensions, params: &Params) {
    update(extensions, |draft| {
        if draft.action.is_some() {
            draft.params = Some(Details::from_params(params, usize::MAX));
        }
    });
}

/// Adds a field to the event of a request.
pub fn note(extensions: &Extensions, name: &'static str, value: &str) {
    update(extensions, |draft| draft.details.add(name, value));
}

/// Adds a query that is not a parameter to the event of a request.
pub fn note_query(extensions: &Extensions, query: &str) {
    update(extensions, |draft| draft.details.append("query", query, MAX_QUERY_BYTES));
}

/// Records a request as accepted, and waits until the event is stored. For requests that stop the ingester.
pub async fn store_now(extensions: &Extensions) {
    let Some(record) = extensions.get::<Record>() else { return };
    record.finish(StatusCode::ACCEPTED.as_u16());
    if let Some(log) = &record.auditor.log {
        log.drain().await;
    }
}

fn update(extensions: &Extensions, change: impl FnOnce(&mut Draft)) {
    if let Some(record) = extensions.get::<Record>() {
        record.update(change);
    }
}

impl Record {
    fn update(&self, change: impl FnOnce(&mut Draft)) {
        if let Some(draft) = self.draft.lock().as_mut() {
            change(draft);
        }
    }

    fn finish(&self, status: u16) {
        let Some(mut draft) = self.draft.lock().take() else { return };
        if matches!(status, 401 | 403) {
            draft.action = Some(Action::Refused);
        }
        let Some(action) = draft.action else { return };
        let Auditor { log, clock, .. } = &*self.auditor;
        let mut suppressed = 0;
        let (is_limited, rate) = match log {
            Some(_) => (draft.is_anonymous_refusal(action), &ANONYMOUS_EVENT_RATE),
            None => (action == Action::Refused, &REFUSAL_LOG_RATE),
        };
        if is_limited {
            let Some(count) = self.auditor.throttle_refusal(rate) else { return };
            suppressed = count;
        }
        if log.is_some() && suppressed > 0 {
            draft.details.add("suppressed", &suppressed.to_string());
        }
        let account = draft.account.clone();
        let (account, name) = (account.as_ref().map(|account| account.name()), action.name());
        for mut event in draft.into_events(action, status, clock.now(), self.start.elapsed()) {
            let summary = event.summary.take();
            let line = summary.as_deref().unwrap_or(&event.line);
            if let Some(log) = log {
                tracing::info!(target: AUDIT_TARGET, action = name, account, event = line, "audit");
                log.enqueue(event);
            } else {
                let suppressed = (suppressed > 0).then_some(suppressed);
                tracing::info!(action = name, account, suppressed, event = line, "audit");
            }
        }
    }
}

impl Drop for AbortGuard {
    fn drop(&mut self) {
        self.0.finish(if std::thread::panicking() { 500 } else { CLIENT_CLOSED_REQUEST });
    }
}

impl Auditor {
    /// Creates an auditor. Without `log`, nothing is stored.
    pub fn new(log: Option<AuditLog>, clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { log, clock, refusals: Mutex::default() })
    }

    /// Counts a refusal. If it is to be logged, returns the number of those suppressed before it.
    fn throttle_refusal(&self, rate: &RateLimit) -> Option<u64> {
        let mut refusals = self.refusals.lock();
        let (bucket, suppressed) = &mut *refusals;
        if bucket.try_acquire(rate, 1, self.clock.now()).is_ok() {
            return Some(std::mem::take(suppressed));
        }
        *suppressed += 1;
        None
    }
}
