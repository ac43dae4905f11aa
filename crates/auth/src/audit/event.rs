//! Turns what is known about a request into events: JSON lines of bounded size, one per tenant.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use http::{HeaderMap, HeaderValue, Method, Uri};
use serde::Serialize;
use skald_http::params::Params;
use skald_http::tenant::TENANT_HEADER;
use skald_model::{LabelPolicy, Labels, TenantId, Timestamp, rfc3339};
use skald_runtime::http::PeerAddress;

use super::CLIENT_CLOSED_REQUEST;
use super::action::Action;
use crate::{Account, AccountKind};

/// Maximum size of a field that holds LogQL, in bytes.
pub(super) const MAX_QUERY_BYTES: usize = 8 << 10;
/// Maximum size of any other field, in bytes.
const MAX_VALUE_BYTES: usize = 512;
/// Maximum size of an event that the process log repeats for each tenant of a request, in bytes.
const MAX_REPEATED_BYTES: usize = 1024;

/// The recorded parameters that hold queries. No parameter is recorded unless it is listed here or below, so
/// that credentials in a URL never are.
const QUERY_PARAMS: [&str; 6] = ["query", "match", "match[]", "baseline", "regexp", "text"];
const OTHER_PARAMS: [&str; 18] = [
    "start",
    "end",
    "since",
    "time",
    "baseline_start",
    "baseline_end",
    "baseline_offset",
    "limit",
    "cursor",
    "format",
    "run",
    "by",
    "request_id",
    "force",
    "log_level",
    "forget",
    "flush",
    "terminate",
];

/// An audit event, ready to be stored.
#[derive(Debug)]
pub(super) struct Event {
    pub(super) class: Class,
    pub(super) labels: Labels,
    pub(super) timestamp: Timestamp,
    pub(super) line: String,
    /// Replaces `line` in the process log, where an earlier event with the same `id` has the shared fields.
    pub(super) summary: Option<String>,
}

/// Each class has its own queue capacity, so that a flood of one cannot displace the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// Requests that changed something, or may have.
    Change,
    /// Reads, sign-ins, and changes that were rejected as invalid.
    Read,
    /// Everything that a client without credentials can cause.
    Refusal,
}

/// What is known about a request. Most are pushes, which are not recorded, so a new draft copies no text.
pub(super) struct Draft {
    method: Method,
    uri: Uri,
    client: Option<PeerAddress>,
    forwarded_for: Option<IpAddr>,
    tenant_header: Option<HeaderValue>,
    /// `None` if the request is recorded only when refused.
    pub(super) action: Option<Action>,
    pub(super) route: Option<&'static str>,
    pub(super) account: Option<Arc<Account>>,
    /// The tenant that the request is for. It has not been authorized if the request is refused.
    pub(super) tenant: Option<TenantId>,
    pub(super) policy: LabelPolicy,
    /// The parameters that the handler parsed. If `None`, those of the URL are recorded.
    pub(super) params: Option<Details>,
    pub(super) details: Details,
}

/// The fields of an event that only some requests have.
#[derive(Default)]
pub(super) struct Details {
    fields: BTreeMap<&'static str, String>,
    /// The fields that exceeded their limit.
    truncated: BTreeSet<&'static str>,
}

#[derive(Serialize)]
struct Line<'a> {
    time: &'a str,
    action: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    account: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    account_kind: Option<AccountKind>,
    status: u16,
    duration_ms: u128,
    #[serde(flatten)]
    details: &'a BTreeMap<&'static str, String>,
    #[serde(flatten)]
    policy: &'a BTreeMap<&'static str, String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    truncated: bool,
}

impl Draft {
    pub(super) fn new(request: &Request) -> Self {
        Self {
            method: request.method().clone(),
            uri: request.uri().clone(),
            client: request.extensions().get().copied(),
            forwarded_for: forwarded_for(request.headers()),
            tenant_header: request.headers().get(TENANT_HEADER).cloned(),
            action: None,
            route: None,
            account: None,
            tenant: None,
            policy: LabelPolicy::default(),
            params: None,
            details: Details::default(),
        }
    }

    /// Returns `true` if a client without credentials can cause this event.
    pub(super) fn is_anonymous_refusal(&self, action: Action) -> bool {
        self.account.is_none() && matches!(action, Action::Refused | Action::SignIn | Action::SignOut)
    }

    /// Returns one event for each tenant of the request, or a single one that belongs to no tenant.
    pub(super) fn into_events(
        mut self,
        action: Action,
        status: u16,
        now: Timestamp,
        duration: Duration,
    ) -> impl Iterator<Item = Event> {
        let class = match action {
            Action::Refused => Class::Refusal,
            _ if self.is_anonymous_refusal(action) => Class::Refusal,
            _ if action.is_change() && !(400..CLIENT_CLOSED_REQUEST).contains(&status) => Class::Change,
            _ => Class::Read,
        };
        if class == Class::Refusal {
            // A refused client chooses its tenant freely. It must not create streams, nor write to the trail
            // of a tenant that it does not belong to.
            let account = self.account.as_deref();
            self.tenant.take_if(|tenant| !account.is_some_and(|account| account.names_tenant(tenant)));
        }
        let details = self.take_details(class);
        let mut tenants: Vec<_> = self.tenant.iter().flat_map(TenantId::tenants).map(Some).collect();
        if tenants.is_empty() {
            tenants.push(None);
        }
        let time = rfc3339::format(now);
        let id: BTreeMap<_, _> = details.fields.get("id").map(|id| ("id", id.clone())).into_iter().collect();
        tenants.into_iter().enumerate().map(move |(index, tenant)| {
            let mut policy = Details::default();
            if let Some(tenant) = &tenant {
                policy.append("label_policy", &self.policy.for_tenant(tenant).to_string(), MAX_QUERY_BYTES);
            }
            let tenant = tenant.as_ref().map(TenantId::as_str);
            let line = Line {
                time: &time,
                action: action.name(),
                tenant,
                account: self.account.as_deref().map(Account::name),
                account_kind: self.account.as_deref().map(Account::kind),
                status,
                duration_ms: duration.as_millis(),
                details: &details.fields,
                policy: &policy.fields,
                truncated: !(details.truncated.is_empty() && policy.truncated.is_empty()),
            };
            let labels =
                tenant.map(|tenant| ("tenant", tenant)).into_iter().chain([("action", action.name())]);
            let encode =
                |line: &Line<'_>| serde_json::to_string(line).expect("an event has only string keys");
            let text = encode(&line);
            let summary = (index > 0 && text.len() > MAX_REPEATED_BYTES)
                .then(|| encode(&Line { details: &id, ..line }));
            Event { class, labels: Labels::from_pairs(labels), timestamp: now, line: text, summary }
        })
    }

    /// Returns the fields that the events of all tenants share.
    fn take_details(&mut self, class: Class) -> Details {
        let is_anonymous = class == Class::Refusal && self.account.is_none();
        let mut details = self.params.take().unwrap_or_else(|| {
            let max_bytes = if is_anonymous { MAX_VALUE_BYTES } else { MAX_QUERY_BYTES };
            Details::from_params(&Params::from_uri(&self.uri).unwrap_or_default(), max_bytes)
        });
        // What the handler noted takes precedence over what the client sent.
        let Details { fields, truncated } = std::mem::take(&mut self.details);
        details.truncated.extend(truncated);
        details.fields.extend(fields);
        // Keeps equal events with the same timestamp from being deduplicated.
        details.add("id", &format!("{:016x}", skald_runtime::random()));
        details.add("method", self.method.as_str());
        details.add("path", self.uri.path());
        details.add("route", self.route.unwrap_or_default());
        let addresses = [("client", self.client.map(|peer| peer.0)), ("forwarded_for", self.forwarded_for)];
        for (name, address) in addresses {
            details.add(name, &address.map(|address| address.to_string()).unwrap_or_default());
        }
        if let Some(header) = self.tenant_header.as_ref().filter(|_| self.tenant.is_none()) {
            let header = String::from_utf8_lossy(header.as_bytes());
            let mut seen = BTreeSet::new();
            let tenants: Vec<_> = header.split('|').filter(|tenant| seen.insert(tenant.trim())).collect();
            details.add("requested_tenant", &tenants.join("|"));
        }
        details
    }
}

impl Details {
    /// Copies the parameters that are recorded, up to `max_bytes` for each field.
    pub(super) fn from_params(params: &Params, max_bytes: usize) -> Self {
        let mut details = Self::default();
        for (names, limit) in [(&QUERY_PARAMS[..], MAX_QUERY_BYTES), (&OTHER_PARAMS[..], MAX_VALUE_BYTES)] {
            for &name in names {
                let field = match name {
                    "match[]" => "match",
                    "time" => "query_time",
                    "request_id" => "delete_request_id",
                    name => name,
                };
                // Handlers read only the first value of the other parameters.
                let count = if matches!(field, "query" | "match") { usize::MAX } else { 1 };
                for value in params.all(name).take(count) {
                    details.append(field, value, limit.min(max_bytes));
                }
            }
        }
        details
    }

    /// Adds a short field, unless `value` is empty.
    pub(super) fn add(&mut self, name: &'static str, value: &str) {
        self.append(name, value, MAX_VALUE_BYTES);
    }

    /// Appends `value` to a field as a line of its own, and truncates the field to `max_bytes`.
    ///
    /// A field that is too long first loses its repeated whitespace, so that padding does not displace text.
    pub(super) fn append(&mut self, name: &'static str, value: &str, max_bytes: usize) {
        if value.trim().is_empty() {
            return;
        }
        let field = self.fields.entry(name).or_default();
        let is_too_long = field.len() + usize::from(!field.is_empty()) + value.len() > max_bytes;
        if is_too_long && self.truncated.insert(name) {
            *field = collapse_whitespace(field, max_bytes);
        }
        let collapsed = self.truncated.contains(name).then(|| collapse_whitespace(value, max_bytes));
        let value = collapsed.as_deref().unwrap_or(value);
        if !field.is_empty() && field.len() < max_bytes {
            field.push('\n');
        }
        let end = value.floor_char_boundary(max_bytes.saturating_sub(field.len()));
        field.push_str(&value[..end]);
    }
}

/// Keeps the first character of each run of whitespace, and returns at most `max_chars` characters.
fn collapse_whitespace(text: &str, max_chars: usize) -> String {
    let mut in_run = false;
    let is_kept = |c: &char| !(std::mem::replace(&mut in_run, c.is_whitespace()) && c.is_whitespace());
    text.chars().filter(is_kept).take(max_chars).collect()
}

/// Returns the last address in `X-Forwarded-For`. The nearest proxy adds it, and the client chooses the others.
fn forwarded_for(headers: &HeaderMap) -> Option<IpAddr> {
    let addresses = headers.get_all("x-forwarded-for").iter().next_back()?.to_str().ok()?;
    addresses.rsplit(',').next()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collapses_whitespace_only_in_long_fields() {
        let field = |values: &[&str]| {
            let mut details = Details::default();
            for value in values {
                details.append("query", value, 8);
            }
            details.fields["query"].clone()
        };
        assert_eq!(field(&["a      b"]), "a      b");
        assert_eq!(field(&["a \t\n     b"]), "a b");
        assert_eq!(field(&["a      b", " ", "c  d", "efg"]), "a b\nc d\n");
    }

    #[test]
    fn deduplicates_requested_tenants() {
        let request = Request::builder().header(TENANT_HEADER, "a|".repeat(600) + "b");
        let mut draft = Draft::new(&request.body(axum::body::Body::empty()).unwrap());
        assert_eq!(draft.take_details(Class::Refusal).fields["requested_tenant"], "a|b");
    }
}
