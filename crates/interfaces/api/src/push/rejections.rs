//! Logs and lists what pushes were refused for, because many clients ignore the response.
//!
//! [`RejectionLog::observe`] wraps each push handler and records any error response. A handler adds a [`note`] if it
//! knows a more exact reason, or if it reports rejected records in a successful response.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use futures::FutureExt as _;
use http::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};
use skald_http::error::{ErrorMessage, HandlerResult};
use skald_http::response::json_response;
use skald_ingestion_rules::credentials;
use skald_model::time::TimestampExt as _;
use skald_model::{Kind, TenantId, Timestamp, rfc3339};
use skald_rpc::Rejections;
use skald_runtime::KeyedLogThrottle;

use crate::request::context::{Handler, RequestContext};

/// The reason for a record or a request that cannot be decoded.
pub(super) const MALFORMED: &str = "malformed";
/// The reason for a push during `block_ingestion_until`.
pub(super) const BLOCKED: &str = "blocked_ingestion";

/// A reason is forgotten this long after its last push. That also bounds how long an example outlives a delete request.
const RETENTION: Duration = Duration::from_secs(3600);
/// The maximum number of pairs of a tenant and a reason.
const MAX_RECORDS: usize = 4096;
/// An example quotes labels, which can be arbitrarily long.
const MAX_EXAMPLE_BYTES: usize = 1024;

/// The recent rejections of this process, by tenant and reason.
#[derive(Default)]
pub(crate) struct RejectionLog {
    records: Mutex<HashMap<(TenantId, &'static str), Record>>,
    throttle: KeyedLogThrottle,
}

struct Record {
    pushes: u64,
    first: Timestamp,
    last: Timestamp,
    example: String,
}

/// An example for each reason of one request.
#[derive(Clone, Default)]
struct Notes(Arc<Mutex<BTreeMap<&'static str, String>>>);

/// `GET /api/v1/rejections`. A caller with a label policy gets none, because an example may name any stream.
pub(crate) async fn list(log: Arc<RejectionLog>, request: RequestContext) -> HandlerResult {
    let scope = request.scope()?;
    let is_visible = |tenant: &TenantId| {
        scope.tenant.tenants().any(|own| own == *tenant) && scope.policy.for_tenant(tenant).is_unrestricted()
    };
    Ok(json_response(&json!({"rejections": log.to_json(request.now, is_visible)})))
}

/// Notes that a part of `request` is rejected for `reason`.
pub(super) fn note(request: &RequestContext, reason: &'static str, example: &str) {
    if let Some(notes) = request.parts.extensions.get::<Notes>() {
        notes.add(reason, example);
    }
}

/// Notes each reason for which the distributor has rejected entries.
pub(super) fn note_entries(request: &RequestContext, rejections: &Rejections) {
    let mut reasons = Vec::new();
    for (_, reason) in rejections.iter() {
        if !reasons.contains(&reason) {
            reasons.push(reason);
        }
    }

    for reason in &reasons {
        // The retryable reasons share one message, and so do the others. It may describe only the first of them.
        let is_retryable = reason.is_retryable();
        let is_only_reason = reasons.iter().filter(|other| other.is_retryable() == is_retryable).count() == 1;
        let example =
            match rejections.errors().find(|error| (error.kind == Kind::LimitExceeded) == is_retryable) {
                Some(error) if is_only_reason => &error.message,
                _ => reason.description(),
            };
        note(request, reason.as_str(), example);
    }
}

impl Notes {
    fn add(&self, reason: &'static str, example: &str) {
        // The example is logged, and may quote a malformed record, which no ingestion rule has seen.
        let example = credentials::mask(&example[..example.floor_char_boundary(2 * MAX_EXAMPLE_BYTES)]);
        let example = &example[..example.floor_char_boundary(MAX_EXAMPLE_BYTES)];
        self.0.lock().entry(reason).or_insert_with(|| example.trim_end().to_owned());
    }

    /// Notes the error of `response`, unless the handler has noted its causes.
    fn add_response(&self, response: &Response) {
        let Some(ErrorMessage(message)) = response.extensions().get() else { return };
        let reason = match response.status() {
            // Elasticsearch clients probe for APIs.
            StatusCode::NOT_FOUND => return,
            StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY => MALFORMED,
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => "unauthorized",
            StatusCode::PAYLOAD_TOO_LARGE => "too_large",
            StatusCode::TOO_MANY_REQUESTS => "rate_limited",
            status if status.is_server_error() => "unavailable",
            _ => BLOCKED,
        };

        let is_explained = !self.0.lock().is_empty() && !response.status().is_server_error();
        if !is_explained {
            self.add(reason, message);
        }
    }
}

impl RejectionLog {
    /// Returns a handler that records the rejections of `handler`.
    pub(crate) fn observe(self: Arc<Self>, handler: Handler) -> Handler {
        Arc::new(move |mut request| {
            // An empty push loses nothing. `skald push` sends one to learn whether it may import.
            if request.parts.headers.get(http::header::CONTENT_LENGTH).is_some_and(|length| length == "0") {
                return handler(request);
            }

            let log = self.clone();
            let tenant = request.tenant().ok();
            let now = request.now;
            let notes = Notes::default();
            request.parts.extensions.insert(notes.clone());

            let record = move |result: &HandlerResult| {
                if let Ok(response) = result {
                    notes.add_response(response);
                }
                for (reason, example) in std::mem::take(&mut *notes.0.lock()) {
                    log.record(tenant.as_ref(), reason, example, now);
                }
            };
            handler(request).inspect(record).boxed()
        })
    }

    fn record(&self, tenant: Option<&TenantId>, reason: &'static str, example: String, now: Timestamp) {
        if let Some(pushes) = self.throttle.record((tenant, reason)) {
            let tenant = tenant.map(TenantId::as_str);
            tracing::warn!(tenant, reason, pushes, example, "rejected a push, or a part of it");
        }

        let Some(tenant) = tenant else { return };
        let key = (tenant.clone(), reason);
        let mut records = self.records.lock();
        let earlier = records.remove(&key).filter(|record| record.is_recent(now));
        if records.len() == MAX_RECORDS
            && let Some(oldest) =
                records.iter().min_by_key(|(_, record)| record.last).map(|(key, _)| key.clone())
        {
            records.remove(&oldest);
        }

        let pushes = earlier.as_ref().map_or(0, |record| record.pushes) + 1;
        let first = earlier.map_or(now, |record| record.first);
        records.insert(key, Record { pushes, first, last: now, example });
    }

    /// Returns the recent records, newest first.
    fn to_json(&self, now: Timestamp, is_visible: impl Fn(&TenantId) -> bool) -> Vec<Value> {
        let mut records = self.records.lock();
        records.retain(|_, record| record.is_recent(now));

        let mut visible: Vec<_> = records.iter().filter(|((tenant, _), _)| is_visible(tenant)).collect();
        visible.sort_by_key(|((_, reason), record)| (-record.last, *reason));
        visible.into_iter().map(|((tenant, reason), record)| record.to_json(tenant, reason)).collect()
    }
}

impl Record {
    fn is_recent(&self, now: Timestamp) -> bool {
        now < self.last.plus(RETENTION)
    }

    fn to_json(&self, tenant: &TenantId, reason: &str) -> Value {
        json!({
            "tenant": tenant.as_str(),
            "reason": reason,
            "pushes": self.pushes,
            "first": rfc3339::format(self.first),
            "last": rfc3339::format(self.last),
            "example": self.example,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgets_expired_records_and_evicts_oldest() {
        let log = RejectionLog::default();
        let tenant = |number: usize| TenantId::new(&format!("t{number}")).unwrap();
        for number in 0..=MAX_RECORDS {
            log.record(Some(&tenant(number)), MALFORMED, String::new(), number as Timestamp);
        }
        assert_eq!(log.to_json(0, |_| true).len(), MAX_RECORDS);
        assert!(log.to_json(0, |own| *own == tenant(0)).is_empty());

        let later = (MAX_RECORDS as Timestamp - 1).plus(RETENTION);
        assert_eq!(log.to_json(later, |_| true).len(), 1);
    }
}
