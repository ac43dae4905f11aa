//! The audit log: who read or changed what, and who was refused. See `docs/audit.md`.
//!
//! The outermost middleware, [`record`], puts a record into each request's extensions, and the inner layers add
//! what they learn. Before its handler runs, a request must be [admitted](admit): it reserves capacity in the queue
//! of events, so that its events cannot be dropped. A request that changes something also waits until an event that
//! announces it is stored. The outcome is recorded before the response headers are sent, or when the client
//! disconnects.
//!
//! Without an [`AuditLog`], only changes and a bounded number of refusals are logged, and nothing is stored.

mod action;
mod event;
mod log;
mod quota;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::request::Parts;
use http::{Extensions, StatusCode};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skald_http::error::{ApiError, RefusalReason};
use skald_http::params::Params;
use skald_model::limits::RateLimit;
use skald_model::{Error, LabelPolicy, TenantId};
use skald_runtime::Clock;
use skald_runtime::telemetry::AUDIT_TARGET;
use tokio::time::Instant;

use self::event::{Details, Draft, Event, Outcome};
use self::quota::{Class, Client, QueuePermit, Quotas, SHARE_BYTES};
use crate::route::Route;
use crate::{Access, Account, Caller};

pub use action::Action;
pub use log::AuditLog;

/// Maximum number of tenants in a recorded request, because each gets an event.
const MAX_TENANTS: usize = 256;

/// Limits the log lines about refusals while the audit log is disabled. The "bytes" of this rate are lines.
const REFUSAL_LOG_RATE: RateLimit =
    RateLimit { bytes_per_second: 1.0, burst_bytes: 20.0, allows_debt: false };

/// Limits the events of each client's requests that are not admitted. The "bytes" of this rate are tokens, and an
/// event costs one token per [`REFUSAL_TOKEN_BYTES`], rounded up.
const REFUSAL_EVENT_RATE: RateLimit = RateLimit { burst_bytes: 500.0, ..REFUSAL_LOG_RATE };
const REFUSAL_TOKEN_BYTES: usize = 2 << 10;

/// nginx's status for a request whose client disconnected.
const CLIENT_CLOSED_REQUEST: u16 = 499;

skald_config::with_defaults! {
    /// Configuration of the audit log.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct AuditConfig {
        /// Record reads, changes and refusals in the tenant `_audit` and in the process log.
        pub enabled: bool = false,
        /// Age at which events expire. `0s` means never. Requires `compactor.retention_enabled`.
        #[serde(with = "skald_config::units::duration")]
        pub retention_period: Duration = Duration::ZERO,
        /// Bytes of events per second that one account may cause in one process, with a burst of 128 times that. Further
        /// requests get 429. 0 means no limit.
        #[serde(with = "skald_config::units::bytes")]
        pub account_rate_limit: u64 = 256 << 10,
    }
}

/// Writes the events of finished requests to the process log and the audit log.
pub struct Auditor {
    /// `None` if the audit log is disabled.
    log: Option<AuditLog>,
    clock: Arc<dyn Clock>,
    quotas: Quotas,
}

/// What is known about a request in progress. Clones share it.
#[derive(Clone)]
struct Record {
    auditor: Arc<Auditor>,
    start: Instant,
    /// Taken when the request is finished, so that it is recorded only once.
    state: Arc<Mutex<Option<Unfinished>>>,
}

struct Unfinished {
    draft: Draft,
    /// Set once the request is admitted.
    permit: Option<Arc<QueuePermit>>,
}

/// Finishes the record of a request that ends without a response.
struct AbortGuard(Record);

/// Middleware that records a request. It must enclose every layer that can refuse one.
pub async fn record(State(auditor): State<Arc<Auditor>>, mut request: Request, next: Next) -> Response {
    let state = Arc::new(Mutex::new(Some(Unfinished { draft: Draft::new(&request), permit: None })));
    let guard = AbortGuard(Record { auditor, start: Instant::now(), state });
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

/// Selects what is recorded for an authorized request to `route`.
///
/// # Errors
/// 403 if the request would change the audit log.
pub fn select(route: &Route, parts: &Parts) -> Result<(), ApiError> {
    let tenant = parts.extensions.get::<Caller>().and_then(|caller| caller.tenant.as_ref());
    let is_audit = tenant.into_iter().flat_map(TenantId::tenants).any(|tenant| tenant.is_audit());
    // `Admin` routes only flush the tenant and cancel its queries.
    if is_audit && !matches!(route.access, Access::Read | Access::Admin) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            "tenant _audit holds the audit log and is read-only",
        ));
    }

    if let Some(action) = Action::for_request(route, &parts.method)
        && let Some(record) = parts.extensions.get::<Record>()
        && (record.auditor.log.is_some() || action.is_change())
    {
        record.update(|draft| {
            draft.action = Some(action);
            draft.route = Some(route.path);
            draft.policy = parts.extensions.get::<LabelPolicy>().cloned().unwrap_or_default();
        });
    }
    Ok(())
}

/// Ensures that a request will be recorded, with its whole `params` and the `document` in its body, if any.
/// A change is durably recorded when this returns.
///
/// # Errors
/// The request must then not run: 400 if its events are too large, 429 if its account exceeds
/// `audit.account_rate_limit`, and 503 if events cannot be stored.
pub async fn admit(extensions: &Extensions, params: &Params, document: &str) -> Result<(), Error> {
    let Some(record) = extensions.get::<Record>() else { return Ok(()) };
    let Auditor { log: Some(log), clock, quotas } = &*record.auditor else { return Ok(()) };
    let Some(mut draft) = record.draft_to_admit() else { return Ok(()) };
    let Some(action) = draft.action else { return Ok(()) };

    if document.len() > SHARE_BYTES {
        return Err(too_large());
    }
    draft.params = Some(Details::whole(params, document));
    let bytes = measure(draft.events(action, None, clock.now()))?;

    let class = if action.is_change() { Class::Change } else { Class::Read };
    let quota = quotas.get(draft.client(), class);
    if log.rate.bytes_per_second > 0.0
        && let Err(delay) = quota.throttle(&log.rate, bytes, clock.now())
    {
        return Err(Error::limit("too many audited requests (setting audit.account_rate_limit)", delay));
    }
    let tenant_share = draft.tenant.as_ref().and_then(|tenant| quotas.tenant_share(tenant, class));
    let permit = quota.reserve(bytes, tenant_share.as_ref()).await?;

    if !action.is_change() {
        record.set_admitted(draft, permit);
        return Ok(());
    }

    let announcement = write_to_process_log(&draft, action, draft.events(action, None, clock.now()));
    record.set_admitted(draft, permit.clone());
    log.store(announcement, permit).await
}

/// Returns the size of a request's `events` in bytes, and stops as soon as they exceed a limit.
fn measure(events: impl Iterator<Item = Event>) -> Result<usize, Error> {
    let mut bytes = 0;
    for (count, event) in events.enumerate() {
        if count == MAX_TENANTS {
            return Err(Error::invalid(format!(
                "too many tenants in a request that is audited (limit {MAX_TENANTS})"
            )));
        }
        bytes += event.bytes();
        if bytes > SHARE_BYTES {
            return Err(too_large());
        }
    }
    Ok(bytes)
}

fn too_large() -> Error {
    Error::invalid(format!(
        "the audit events of this request would exceed {SHARE_BYTES} bytes; shorten it or name fewer tenants"
    ))
}

/// Records that `user` ran `skald tenant delete` at `time`, in Unix nanoseconds.
///
/// # Errors
/// Fails if the event is not stored in time.
pub async fn record_tenant_deletion(
    log: Option<&AuditLog>,
    tenant: &str,
    user: &str,
    time: i64,
) -> Result<(), Error> {
    let action = "delete_tenant";
    let event = Event::for_command(action, tenant, user, time);
    tracing::info!(target: AUDIT_TARGET, action, account = user, event = event.line, "audit");
    match log {
        Some(log) => log.store_past(event).await,
        None => Ok(()),
    }
}

/// Logs `events` regardless of the log level, and returns them.
fn write_to_process_log(draft: &Draft, action: Action, events: impl Iterator<Item = Event>) -> Vec<Event> {
    let account = draft.account.as_deref().map(Account::name);
    let mut events: Vec<_> = events.collect();
    for event in &mut events {
        let summary = event.summary.take();
        let line = summary.as_deref().unwrap_or(&event.line);
        tracing::info!(target: AUDIT_TARGET, action = action.to_string(), account, event = line, "audit");
    }
    events
}

/// Notes who sent a request, whether or not it is allowed.
pub(crate) fn note_caller(extensions: &Extensions, caller: &Caller) {
    update(extensions, |draft| {
        draft.account.clone_from(&caller.account);
        draft.tenant.clone_from(&caller.tenant);
    });
}

/// Notes the account that signs in or out.
pub(crate) fn note_account(extensions: &Extensions, account: Account) {
    update(extensions, |draft| draft.account = Some(Arc::new(account)));
}

/// Notes the tenant that a request has affected, if `X-Scope-OrgID` does not decide that.
pub fn note_tenant(extensions: &Extensions, tenant: TenantId) {
    update(extensions, |draft| draft.tenant = Some(tenant));
}

/// Notes excerpts of the parameters of a request, in case it is not admitted.
pub fn note_params(extensions: &Extensions, params: &Params) {
    update(extensions, |draft| {
        if draft.action.is_some_and(Action::needs_admission) {
            draft.params = Some(Details::excerpts(params));
        }
    });
}

/// Adds a field to the event of a request.
pub fn note(extensions: &Extensions, name: &'static str, value: &str) {
    update(extensions, |draft| draft.details.add(name, value));
}

/// Skips the outcome event of an admitted request. This is for a request that stops the ingester, after which the
/// event could not be stored.
pub fn omit_outcome(extensions: &Extensions) {
    if let Some(record) = extensions.get::<Record>() {
        record.state.lock().take_if(|state| state.permit.is_some());
    }
}

fn update(extensions: &Extensions, change: impl FnOnce(&mut Draft)) {
    if let Some(record) = extensions.get::<Record>() {
        record.update(change);
    }
}

impl Record {
    fn update(&self, change: impl FnOnce(&mut Draft)) {
        if let Some(state) = self.state.lock().as_mut() {
            change(&mut state.draft);
        }
    }

    fn draft_to_admit(&self) -> Option<Draft> {
        let state = self.state.lock();
        let draft = &state.as_ref()?.draft;
        draft.action?.needs_admission().then(|| draft.clone())
    }

    fn set_admitted(&self, draft: Draft, permit: Arc<QueuePermit>) {
        *self.state.lock() = Some(Unfinished { draft, permit: Some(permit) });
    }

    fn finish(&self, status: u16) {
        let Some(Unfinished { mut draft, permit }) = self.state.lock().take() else { return };

        if matches!(status, 401 | 403) {
            draft.action = Some(Action::Refused);
        }
        let Some(action) = draft.action else { return };
        let outcome = Outcome { status, duration_ms: self.start.elapsed().as_millis() as u64 };

        match &self.auditor.log {
            Some(log) if permit.is_some() => {
                let events = draft.events(action, Some(outcome), self.auditor.clock.now());
                log.enqueue(write_to_process_log(&draft, action, events), permit);
            }
            Some(log) => self.auditor.record_unadmitted(log, draft, action, outcome),
            None => self.auditor.log_only(draft, action, outcome),
        }
    }
}

impl Drop for AbortGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.finish(StatusCode::INTERNAL_SERVER_ERROR.as_u16());
        } else {
            self.0.finish(CLIENT_CLOSED_REQUEST);
        }
    }
}

impl Auditor {
    /// Creates an auditor. Without `log`, nothing is stored.
    pub fn new(log: Option<AuditLog>, clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { log, clock, quotas: Quotas::new() })
    }

    /// Records a request that was not admitted, such as a refusal or a sign-in, unless its client sends too many.
    fn record_unadmitted(&self, log: &AuditLog, mut draft: Draft, action: Action, outcome: Outcome) {
        let now = self.clock.now();
        draft.keep_one_tenant();
        let bytes: usize = draft.events(action, Some(outcome), now).map(|event| event.bytes()).sum();

        let quota = self.quotas.get(draft.client(), Class::Refusal);
        let tokens = bytes.div_ceil(REFUSAL_TOKEN_BYTES);
        let Ok(suppressed) = quota.throttle(&REFUSAL_EVENT_RATE, tokens, now) else {
            return;
        };
        if suppressed > 0 {
            draft.details.add("suppressed", &suppressed.to_string());
        }

        let events = write_to_process_log(&draft, action, draft.events(action, Some(outcome), now));
        log.enqueue(events, quota.try_reserve(bytes));
    }

    /// Logs a change or a refusal while the audit log is disabled.
    fn log_only(&self, mut draft: Draft, action: Action, outcome: Outcome) {
        let now = self.clock.now();
        let mut suppressed = None;
        if action == Action::Refused {
            let quota = self.quotas.get(Client::Anonymous, Class::Refusal);
            let Ok(count) = quota.throttle(&REFUSAL_LOG_RATE, 1, now) else { return };
            suppressed = (count > 0).then_some(count);
        }

        draft.keep_one_tenant();
        let account = draft.account.as_deref().map(Account::name);
        for event in draft.events(action, Some(outcome), now) {
            tracing::info!(action = action.to_string(), account, suppressed, event = event.line, "audit");
        }
    }
}
