//! Logs and lists what pushes were refused for, because many clients ignore the response.
//!
//! [`RejectionLog::observe`] wraps each push handler and records any error response. A handler adds a [`note`] if it
//! knows a more exact reason, or if it reports rejected records in a successful response.

mod masks;

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use futures::FutureExt as _;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use parking_lot::Mutex;
use skald_http::error::{ErrorMessage, HandlerResult, http_status};
use skald_model::health::Rejection;
use skald_model::time::TimestampExt as _;
use skald_model::{Error, Kind, TenantId, Timestamp, rfc3339};
use skald_rpc::health::{Condition, Fault};
use skald_rpc::{DiscardReason, Rejections};
use skald_runtime::KeyedLogThrottle;
use skald_runtime::http::PeerAddress;

use self::masks::Masks;
use crate::cluster::{Members, Startup};
use crate::request::context::{Handler, RequestContext};

/// The reason for a record or a request that cannot be decoded.
pub(super) const MALFORMED: &str = "malformed";

/// A reason is forgotten this long after its last push. That also bounds how long an example outlives a delete request.
const RETENTION: Duration = Duration::from_secs(3600);
/// A reason is a fault until it has not occurred for this long.
pub(super) const FAULT_LASTS: Duration = Duration::from_secs(60);
/// The maximum number of pairs of a tenant and a reason.
const MAX_RECORDS: usize = 4096;
/// The maximum number of them in a list.
const MAX_LISTED: usize = 200;
/// An example quotes labels, which can be arbitrarily long.
const MAX_EXAMPLE_BYTES: usize = 1024;
/// A condition quotes this much of the example, which leaves room for the sender.
const MAX_CAUSE_BYTES: usize = 300;
const MAX_USER_AGENT_BYTES: usize = 80;

/// The recent rejections of this process, by tenant and reason.
#[derive(Default)]
pub(crate) struct RejectionLog {
    records: Mutex<HashMap<(TenantId, &'static str), Record>>,
    throttle: KeyedLogThrottle,
    masks: Masks,
}

struct Record {
    /// The note of the last push, with the lines of all of them.
    note: Note,
    sender: String,
    pushes: u64,
    first: Timestamp,
    last: Timestamp,
    /// The first push after the last pause of [`FAULT_LASTS`].
    streak_start: Timestamp,
}

/// What one request was rejected for.
#[derive(Clone)]
struct Note {
    fault: Fault,
    lines: Option<u64>,
    setting: Option<String>,
    example: String,
}

/// The notes of one request, by reason.
#[derive(Clone, Default)]
struct Notes(Arc<Mutex<BTreeMap<&'static str, Note>>>);

/// Marks the response to a push whose rejection is listed for its tenant.
#[derive(Clone, Copy)]
pub(super) struct Attributed;

/// Who has sent a request. It is described only if the request is rejected.
struct Sender {
    address: Option<PeerAddress>,
    account: String,
    user_agent: Option<HeaderValue>,
}

/// An empty push loses nothing. `skald push` sends one to learn whether it may import.
pub(super) fn is_empty_push(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_LENGTH).is_some_and(|length| length == "0")
}

/// Notes that a part of `request` is rejected for `reason`, before its lines were counted.
pub(super) fn note(request: &RequestContext, reason: &'static str, example: &str) {
    add_note(request, reason, Note::new(Fault::PushesRejected, None, example));
}

/// Notes that the distributor has refused all `lines` of a push.
pub(super) fn note_refusal(request: &RequestContext, lines: usize, error: &Error) {
    let (reason, mut note) = match error.kind {
        Kind::Blocked(_) => {
            let setting = Some("limits_config.block_ingestion_until");
            ("blocked_ingestion", Note::new(Fault::PushesRejected, setting, &error.message))
        }
        Kind::LimitExceeded if error.exceeded_limit().is_some() => {
            ("rate_limited", Note::new(Fault::RateLimited, error.exceeded_limit(), &error.message))
        }
        kind => classify(http_status(kind), &error.message),
    };
    note.lines = Some(lines as u64);
    add_note(request, reason, note);
}

/// Notes each reason for which the distributor has rejected entries.
pub(super) fn note_entries(request: &RequestContext, rejections: &Rejections) {
    let mut counts = Vec::<(DiscardReason, u64)>::new();
    for (_, reason) in rejections.iter() {
        match counts.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, lines)) => *lines += 1,
            None => counts.push((reason, 1)),
        }
    }

    for &(reason, lines) in &counts {
        // The retryable reasons share one message, and so do the others. It may describe only the first of them.
        let is_retryable = reason.is_retryable();
        let is_only_reason =
            counts.iter().filter(|(other, _)| other.is_retryable() == is_retryable).count() == 1;
        let example =
            match rejections.errors().find(|error| (error.kind == Kind::LimitExceeded) == is_retryable) {
                Some(error) if is_only_reason => &error.message,
                _ => reason.description(),
            };

        let fault = if is_retryable { Fault::RateLimited } else { Fault::PushesRejected };
        let note = Note { lines: Some(lines), ..Note::new(fault, reason.setting(), example) };
        add_note(request, reason.as_str(), note);
    }
}

fn add_note(request: &RequestContext, reason: &'static str, note: Note) {
    if let Some(notes) = request.parts.extensions.get::<Notes>() {
        notes.0.lock().entry(reason).or_insert(note);
    }
}

/// Returns the reason and the note for an error of which only the status is known.
fn classify(status: StatusCode, message: &str) -> (&'static str, Note) {
    let rejected = |setting| Note::new(Fault::PushesRejected, setting, message);
    match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => ("unauthorized", rejected(None)),
        StatusCode::PAYLOAD_TOO_LARGE => (
            "too_large",
            rejected(Some("distributor.max_recv_msg_size or distributor.max_decompressed_size")),
        ),
        // A memory budget is exhausted, and the message names it.
        StatusCode::TOO_MANY_REQUESTS => ("overloaded", Note::new(Fault::PushesFailing, None, message)),
        status if status.is_server_error() => ("unavailable", Note::new(Fault::PushesFailing, None, message)),
        _ => (MALFORMED, rejected(None)),
    }
}

/// Merges the lists of several distributors into one, the newest first.
pub(crate) fn merge(mut rejections: Vec<Rejection>) -> Vec<Rejection> {
    let parse = |time: &str| rfc3339::parse(time.as_bytes());
    rejections.sort_by_cached_key(|rejection| Reverse(parse(&rejection.last)));

    let mut merged = Vec::<Rejection>::new();
    let mut positions = BTreeMap::new();
    for older in rejections {
        match positions.entry((older.tenant.clone(), older.reason.clone())) {
            Entry::Vacant(entry) => {
                entry.insert(merged.len());
                merged.push(older);
            }
            Entry::Occupied(entry) => {
                let newer = &mut merged[*entry.get()];
                newer.pushes += older.pushes;
                newer.lines = add_lines(newer.lines, older.lines);
                if parse(&older.first) < parse(&newer.first) {
                    newer.first = older.first;
                }
            }
        }
    }
    merged
}

/// A sum is unknown if one of its parts is.
fn add_lines(a: Option<u64>, b: Option<u64>) -> Option<u64> {
    Some(a? + b?)
}

impl Note {
    fn new(fault: Fault, setting: Option<&str>, example: &str) -> Self {
        Self { fault, lines: None, setting: setting.map(str::to_owned), example: example.to_owned() }
    }
}

impl Notes {
    /// Notes the error of `response`, unless the handler has noted its causes.
    fn add_response(&self, response: &Response) {
        let Some(ErrorMessage(message)) = response.extensions().get() else { return };
        let status = response.status();
        let mut notes = self.0.lock();
        // Elasticsearch clients probe for APIs.
        if status != StatusCode::NOT_FOUND && (notes.is_empty() || status.is_server_error()) {
            let (reason, note) = classify(status, message);
            notes.entry(reason).or_insert(note);
        }
    }
}

impl Sender {
    /// Returns a text such as `10.0.0.7, account agent, promtail/3.5.0`.
    fn describe(&self, mask: impl Fn(&str, usize) -> String) -> String {
        let address =
            self.address.map_or_else(|| "an unknown address".to_owned(), |address| address.0.to_string());
        let mut parts = vec![address];
        if !self.account.is_empty() {
            parts.push(format!("account {}", self.account));
        }
        if let Some(Ok(agent)) = self.user_agent.as_ref().map(HeaderValue::to_str) {
            parts.push(mask(agent, MAX_USER_AGENT_BYTES));
        }
        parts.join(", ")
    }
}

impl RejectionLog {
    /// Returns a handler that records the rejections of `handler`.
    pub(crate) fn observe(self: Arc<Self>, handler: Handler, members: Arc<dyn Members>) -> Handler {
        Arc::new(move |mut request| {
            if is_empty_push(&request.parts.headers) {
                return handler(request);
            }

            let log = self.clone();
            let members = members.clone();
            let tenant = request.tenant().ok();
            let limits = tenant.as_ref().map(|tenant| request.shared.limits.for_tenant(tenant));
            let now = request.now;
            let sender = Sender {
                address: request.parts.extensions.get().copied(),
                account: request.account_name().to_owned(),
                user_agent: request.parts.headers.get(header::USER_AGENT).cloned(),
            };
            let notes = Notes::default();
            request.parts.extensions.insert(notes.clone());

            let record = move |mut result: HandlerResult| {
                if let Ok(response) = &mut result {
                    notes.add_response(response);
                    if tenant.is_some() && response.status().is_client_error() {
                        response.extensions_mut().insert(Attributed);
                    }
                }
                let mask = |text: &str, max_bytes| log.masks.apply(limits.as_deref(), text, max_bytes);
                for (reason, mut note) in std::mem::take(&mut *notes.0.lock()) {
                    // A member that has not been ready yet is expected to fail, and the sender retries.
                    if note.fault == Fault::PushesFailing && members.startup() != Startup::Finished {
                        continue;
                    }
                    note.example = mask(&note.example, MAX_EXAMPLE_BYTES);
                    log.record(tenant.as_ref(), reason, note, sender.describe(mask), now);
                }
                result
            };
            handler(request).map(record).boxed()
        })
    }

    fn record(
        &self,
        tenant: Option<&TenantId>,
        reason: &'static str,
        note: Note,
        sender: String,
        now: Timestamp,
    ) {
        if let Some(pushes) = self.throttle.record((tenant, reason)) {
            let tenant = tenant.map(TenantId::as_str);
            tracing::warn!(
                tenant,
                reason,
                pushes,
                sender,
                example = note.example,
                "rejected a push, or a part of it"
            );
        }

        let Some(tenant) = tenant else { return };
        let key = (tenant.clone(), reason);
        let mut records = self.records.lock();
        let earlier = records.remove(&key).filter(|record| record.is_within(RETENTION, now));
        if records.len() == MAX_RECORDS
            && let Some(oldest) =
                records.iter().min_by_key(|(_, record)| record.last).map(|(key, _)| key.clone())
        {
            records.remove(&oldest);
        }

        let mut record = Record { note, sender, pushes: 1, first: now, last: now, streak_start: now };
        if let Some(earlier) = earlier {
            record.note.lines = add_lines(record.note.lines, earlier.note.lines);
            record.pushes += earlier.pushes;
            record.first = earlier.first;
            if earlier.is_within(FAULT_LASTS, now) {
                record.streak_start = earlier.streak_start;
            }
        }
        records.insert(key, record);
    }

    /// Returns the recent rejections of `tenants`, the newest first.
    pub(crate) fn list(&self, now: Timestamp, tenants: &[String]) -> Vec<Rejection> {
        let mut records = self.records.lock();
        records.retain(|_, record| record.is_within(RETENTION, now));

        let mut visible: Vec<_> = records
            .iter()
            .filter(|((tenant, _), _)| tenants.iter().any(|own| own == tenant.as_str()))
            .collect();
        visible.sort_by_key(|((_, reason), record)| (Reverse(record.last), *reason));
        visible.truncate(MAX_LISTED);
        visible.into_iter().map(|((tenant, reason), record)| record.to_rejection(tenant, reason)).collect()
    }

    /// Returns a condition for each reason that still occurs.
    pub(crate) fn conditions(&self, now: Timestamp) -> Vec<Condition> {
        let records = self.records.lock();
        let mut conditions = Vec::new();
        for ((tenant, reason), record) in
            records.iter().filter(|(_, record)| record.is_within(FAULT_LASTS, now))
        {
            let Record { note: Note { fault, setting, example, lines }, sender, streak_start, .. } = record;
            let known = DiscardReason::ALL.iter().find(|known| known.as_str() == *reason);
            let cause = match (known, setting) {
                (Some(known), _) => known.description().to_owned(),
                (None, Some(setting)) => format!("{} ({setting})", reason.replace('_', " ")),
                (None, None) => example[..example.floor_char_boundary(MAX_CAUSE_BYTES)].replace('\n', " "),
            };
            let count = lines.map_or_default(|lines| format!("lines so far, with retries: {lines}; "));
            let detail = format!("{cause}; {count}last sender: {sender}");
            conditions.push(Condition::for_tenant(*fault, tenant.as_str(), detail, *streak_start));
        }
        conditions
    }
}

impl Record {
    fn is_within(&self, age: Duration, now: Timestamp) -> bool {
        now < self.last.plus(age)
    }

    fn to_rejection(&self, tenant: &TenantId, reason: &str) -> Rejection {
        Rejection {
            tenant: tenant.to_string(),
            reason: reason.to_owned(),
            pushes: self.pushes,
            lines: self.note.lines,
            setting: self.note.setting.clone(),
            first: rfc3339::format(self.first),
            last: rfc3339::format(self.last),
            sender: self.sender.clone(),
            example: self.note.example.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record(log: &RejectionLog, tenant: &str, lines: Option<u64>, now: Timestamp) {
        let note = Note { lines, ..Note::new(Fault::PushesRejected, None, &now.to_string()) };
        log.record(Some(&TenantId::new(tenant).unwrap()), MALFORMED, note, String::new(), now);
    }

    #[test]
    fn forgets_expired_records_and_evicts_oldest() {
        let log = RejectionLog::default();
        for number in 0..=MAX_RECORDS {
            record(&log, &format!("t{number}"), None, number as Timestamp);
        }
        let tenants = ["t0".to_owned(), "t1".to_owned(), format!("t{MAX_RECORDS}")];
        assert_eq!(log.list(0, &tenants).len(), 2);

        let later = (MAX_RECORDS as Timestamp - 1).plus(RETENTION);
        assert_eq!(log.list(later, &tenants).len(), 1);
    }

    #[test]
    fn fault_ends_after_a_pause_and_then_begins_anew() {
        let log = RejectionLog::default();
        let since = |now| log.conditions(now).first().and_then(|condition| condition.since);
        record(&log, "a", None, 1);
        record(&log, "a", None, 2);
        assert_eq!(since(3), Some(1));

        let later = 2.plus(FAULT_LASTS);
        assert_eq!(since(later), None);
        record(&log, "a", None, later);
        assert_eq!(since(later), Some(later));
    }

    proptest! {
        #[test]
        fn lists_of_several_distributors_merge_into_that_of_one(
            pushes in prop::collection::vec((0..3usize, "[ab]", prop::option::weighted(0.9, 0..9u64)), 0..20),
        ) {
            let tenants = ["a".to_owned(), "b".to_owned()];
            let whole = RejectionLog::default();
            let parts: [RejectionLog; 3] = Default::default();
            for (now, (part, tenant, lines)) in (0..).zip(pushes) {
                record(&whole, &tenant, lines, now);
                record(&parts[part], &tenant, lines, now);
            }
            let lists = parts.iter().flat_map(|part| part.list(20, &tenants));
            prop_assert_eq!(merge(lists.collect()), whole.list(20, &tenants));
        }
    }
}
