//! Turns what is known about a request into events: JSON lines, one per tenant.
//!
//! A request is *admitted* once it is authorized and has reserved capacity in the audit log. Its parameters are then
//! recorded in full. For other requests, only *excerpts* of bounded size are recorded.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::Request;
use http::{HeaderMap, HeaderValue, Method, Uri};
use serde::Serialize;
use skald_http::params::Params;
use skald_http::tenant::TENANT_HEADER;
use skald_model::{LabelPolicy, Labels, TenantId, Timestamp, rfc3339};
use skald_runtime::http::PeerAddress;

use super::action::Action;
use super::quota::Client;
use crate::{Account, AccountKind};

/// Maximum size of a parameter of a request that was not admitted, in bytes.
const MAX_EXCERPT_BYTES: usize = 8 << 10;
/// Maximum size of a parameter of an anonymous request, and of any field that is not a parameter, in bytes.
const MAX_VALUE_BYTES: usize = 512;
/// Memory charged for an event in addition to its line. It covers the fields that the outcome adds.
pub(super) const EVENT_OVERHEAD_BYTES: usize = 512;
/// Maximum size of an event that the process log repeats for each tenant of a request, in bytes.
const MAX_REPEATED_BYTES: usize = 1024;

/// No other parameter is recorded, so that credentials in a URL never are.
const RECORDED_PARAMS: [&str; 25] = [
    "query",
    "match",
    "match[]",
    "baseline",
    "regexp",
    "text",
    "group",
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
    pub(super) labels: Labels,
    pub(super) timestamp: Timestamp,
    pub(super) line: String,
    /// Replaces `line` in the process log, where an earlier event with the same `id` has the shared fields.
    pub(super) summary: Option<String>,
}

impl Event {
    /// Returns the event of a command that has changed the store directly. `user` is what the command says of itself.
    pub(super) fn for_command(action: &str, tenant: &str, user: &str, timestamp: Timestamp) -> Self {
        let time = rfc3339::format(timestamp);
        let line = serde_json::json!({"time": time, "action": action, "tenant": tenant, "account": user, "account_kind": "command"});
        let labels = Labels::from_pairs([("tenant", tenant), ("action", action)]);
        Self { labels, timestamp, line: line.to_string(), summary: None }
    }

    /// Returns what the event counts toward a quota, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.line.len() + EVENT_OVERHEAD_BYTES
    }
}

/// How a request ended.
#[derive(Clone, Copy, Serialize)]
pub(super) struct Outcome {
    pub(super) status: u16,
    pub(super) duration_ms: u64,
}

/// What is known about a request. Creating a draft copies no text, because most requests are unrecorded pushes.
#[derive(Clone)]
pub(super) struct Draft {
    /// Links the events of a request, and keeps those of equal requests from being deduplicated.
    id: u64,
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
    /// The parameters, once they are parsed. Until then, excerpts of those in the URL are recorded.
    pub(super) params: Option<Details>,
    pub(super) details: Details,
}

/// The fields of an event that only some requests have.
#[derive(Clone, Default)]
pub(super) struct Details {
    fields: BTreeMap<&'static str, String>,
    is_truncated: bool,
}

#[derive(Serialize)]
struct Line<'a> {
    time: &'a str,
    action: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    account: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    account_kind: Option<AccountKind>,
    #[serde(flatten)]
    outcome: Option<Outcome>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pending: bool,
    #[serde(flatten)]
    details: &'a BTreeMap<&'static str, String>,
    #[serde(skip_serializing_if = "str::is_empty")]
    label_policy: &'a str,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    truncated: bool,
}

impl Line<'_> {
    fn encode(&self) -> String {
        let mut text = serde_json::to_string(self).expect("an event has only string keys");
        text.shrink_to_fit();
        text
    }

    /// Encodes the line with `id` as its only detail.
    fn encode_summary(&self) -> String {
        let mut details = BTreeMap::new();
        if let Some(id) = self.details.get("id") {
            details.insert("id", id.clone());
        }
        Line { details: &details, ..*self }.encode()
    }

    /// Returns the labels of the event's stream.
    fn labels(&self) -> Labels {
        match self.tenant {
            Some(tenant) => Labels::from_pairs([("tenant", tenant), ("action", self.action)]),
            None => Labels::from_pairs([("action", self.action)]),
        }
    }
}

impl Draft {
    pub(super) fn new(request: &Request) -> Self {
        Self {
            id: skald_runtime::random(),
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

    /// Returns whose quota the request uses.
    pub(super) fn client(&self) -> Client {
        if let Some(account) = &self.account {
            return Client::Account(account.name().to_owned());
        }

        match &self.tenant {
            Some(tenant) if self.action.is_none_or(Action::needs_admission) => Client::Tenant(tenant.clone()),
            _ => Client::Anonymous,
        }
    }

    /// Clears the tenant of a request that was not admitted, unless it is a single tenant that the client may claim.
    /// The request then yields exactly one event.
    pub(super) fn keep_one_tenant(&mut self) {
        let Some(tenant) = &self.tenant else { return };

        // A refused client chooses its tenant freely. It must not create streams, nor write to the trail
        // of a tenant that it does not belong to.
        let is_refused = self.action == Some(Action::Refused);
        let is_member = self.account.as_ref().is_some_and(|account| account.names_tenant(tenant));
        if tenant.is_multi_tenant() || (is_refused && !is_member) {
            self.tenant = None;
        }
    }

    /// Returns one event for each tenant of the request, or a single one that belongs to no tenant. Without an
    /// `outcome`, they announce the request.
    pub(super) fn events(
        &self,
        action: Action,
        outcome: Option<Outcome>,
        now: Timestamp,
    ) -> impl Iterator<Item = Event> {
        let details = self.shared_details();
        let time = rfc3339::format(now);
        let action = action.to_string();

        let mut tenants: Vec<_> = self.tenant.iter().flat_map(TenantId::tenants).map(Some).collect();
        if tenants.is_empty() {
            tenants.push(None);
        }

        tenants.into_iter().enumerate().map(move |(index, tenant)| {
            let policy = tenant.as_ref().map(|tenant| self.policy.for_tenant(tenant).to_string());
            let line = Line {
                time: &time,
                action: &action,
                tenant: tenant.as_ref().map(TenantId::as_str),
                account: self.account.as_deref().map(Account::name),
                account_kind: self.account.as_deref().map(Account::kind),
                outcome,
                pending: outcome.is_none(),
                details: &details.fields,
                label_policy: policy.as_deref().unwrap_or_default(),
                truncated: details.is_truncated,
            };

            let text = line.encode();
            let is_long_repetition = index > 0 && text.len() > MAX_REPEATED_BYTES;
            let summary = is_long_repetition.then(|| line.encode_summary());
            Event { labels: line.labels(), timestamp: now, line: text, summary }
        })
    }

    /// Returns the fields that the events of all tenants share.
    fn shared_details(&self) -> Details {
        let mut details = self.params.clone().unwrap_or_else(|| self.url_excerpts());

        // What the handler noted takes precedence over what the client sent.
        details.is_truncated |= self.details.is_truncated;
        details.fields.extend(self.details.fields.clone());

        details.add("id", &format!("{:016x}", self.id));
        details.add("method", self.method.as_str());
        details.add("path", self.uri.path());
        details.add("route", self.route.unwrap_or_default());

        if let Some(PeerAddress(address)) = self.client {
            details.add("client", &address.to_string());
        }
        if let Some(address) = self.forwarded_for {
            details.add("forwarded_for", &address.to_string());
        }
        if self.tenant.is_none()
            && let Some(header) = &self.tenant_header
        {
            details.add("requested_tenant", &distinct_tenants(header));
        }
        details
    }

    /// Returns the start of each recorded parameter in the URL.
    fn url_excerpts(&self) -> Details {
        let params = Params::from_uri(&self.uri).unwrap_or_default();
        let max_bytes = if self.client() == Client::Anonymous { MAX_VALUE_BYTES } else { MAX_EXCERPT_BYTES };
        Details::from_params(&params, max_bytes)
    }
}

impl Details {
    /// Copies the recorded parameters and the `document` in the body, if any, without truncating them.
    pub(super) fn whole(params: &Params, document: &str) -> Self {
        let mut details = Self::from_params(params, usize::MAX);
        details.append("query", document, usize::MAX);
        details
    }

    /// Copies the start of each recorded parameter.
    pub(super) fn excerpts(params: &Params) -> Self {
        Self::from_params(params, MAX_EXCERPT_BYTES)
    }

    fn from_params(params: &Params, max_bytes: usize) -> Self {
        let mut details = Self::default();
        for name in RECORDED_PARAMS {
            let field = match name {
                "match[]" => "match",
                "time" => "query_time",
                "request_id" => "delete_request_id",
                name => name,
            };

            // Handlers read only the first value of the other parameters.
            let count = if matches!(field, "query" | "match") { usize::MAX } else { 1 };
            for value in params.all(name).take(count) {
                details.append(field, value, max_bytes);
            }
        }
        details
    }

    /// Adds a short field, unless `value` is empty.
    pub(super) fn add(&mut self, name: &'static str, value: &str) {
        self.append(name, value, MAX_VALUE_BYTES);
    }

    /// Appends `value` to a field as a line of its own, and truncates the field to `max_bytes`.
    fn append(&mut self, name: &'static str, value: &str, max_bytes: usize) {
        if value.trim().is_empty() {
            return;
        }

        let field = self.fields.entry(name).or_default();
        if !field.is_empty() && field.len() < max_bytes {
            field.push('\n');
        }

        let end = value.floor_char_boundary(max_bytes.saturating_sub(field.len()));
        field.push_str(&value[..end]);
        self.is_truncated |= end < value.len();
    }
}

/// Returns the value of `X-Scope-OrgID` without repetitions, which could push a tenant out of the excerpt.
fn distinct_tenants(header: &HeaderValue) -> String {
    let header = String::from_utf8_lossy(header.as_bytes());
    let mut seen = BTreeSet::new();
    let tenants: Vec<_> = header.split('|').filter(|tenant| seen.insert(tenant.trim())).collect();
    tenants.join("|")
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
    fn deduplicates_requested_tenants() {
        let request = Request::builder().header(TENANT_HEADER, "a|".repeat(600) + "b");
        let draft = Draft::new(&request.body(axum::body::Body::empty()).unwrap());
        assert_eq!(draft.shared_details().fields["requested_tenant"], "a|b");
    }
}
