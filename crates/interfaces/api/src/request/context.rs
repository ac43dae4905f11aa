//! The one path from an authorized request to its handler.
//!
//! The route table accepts only handlers that take a [`RequestContext`], and only [`serve`] creates one. Every request
//! therefore has bounded parameters, and is audited before it acts. A request that reads entries is also listed as
//! active until its response ends, can be cancelled, and is warned of the lost periods in its time range. When a client
//! disconnects, the server drops the request's future, which cancels its work on the pools and releases its memory.

use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequestParts as _, RawPathParams, Request};
use futures::future::BoxFuture;
use http::request::Parts;
use parking_lot::Mutex;
use skald_auth::audit::{self, Action};
use skald_auth::{Access, Caller, Route, label_policy};
use skald_http::config::Config;
use skald_http::error::{ApiError, HandlerResult};
use skald_http::params::{Params, decode_segment};
use skald_http::tenant::{query_tenant, request_tenant};
use skald_logql::syntax::MAX_INPUT_BYTES;
use skald_model::limits::{Behavior, Enforcement};
use skald_model::{Cancellation, Error, Kind, LabelPolicy, TenantId, TenantLimits, TimeRange, Timestamp};
use skald_rpc::QueryFrontend;
use skald_rpc::frontend::Requester;
use skald_rpc::memory::QueryMemory;
use skald_runtime::Clock;
use skald_runtime::pool::WorkPool;

use super::active::{ActiveQueries, ActiveQueryGuard};
use super::bounds;
use super::form::Input;
use super::limits::RequestLimits;
use super::losses::{Losses, with_warning_header};
use super::owner::Owner;
use super::parse::{self, Scope};
use crate::body::budget::{BodyBudget, BodyReservation};
use crate::response::responder::Responder;

/// Lets the query frontend time out first, because its error says how far the query got.
const DEADLINE_GRACE: Duration = Duration::from_secs(5);
/// The list of active queries shows the first of these parameters that a request has.
const QUERY_TEXT_PARAMS: [&str; 4] = ["query", "match[]", "match", "text"];

/// What the requests of a process share.
pub(crate) struct Shared {
    pub(crate) config: Arc<Config>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) limits: Arc<dyn TenantLimits>,
    pub(crate) active: Arc<ActiveQueries>,
    pub(crate) frontend: Option<Arc<dyn QueryFrontend>>,

    pub(crate) forms: Arc<BodyBudget>,
    pub(crate) memory: QueryMemory,
    /// Runs parsers and analyses.
    pub(crate) pool: Arc<WorkPool>,
    /// Encodes responses. Its jobs are short, and must not wait behind an analysis.
    pub(crate) encoders: Arc<WorkPool>,
}

/// Everything that a handler knows about its request.
pub(crate) struct RequestContext {
    pub(crate) shared: Arc<Shared>,
    route: Route,
    pub(crate) caller: Caller,
    pub(crate) policy: LabelPolicy,
    /// When the request arrived.
    pub(crate) now: Timestamp,

    pub(crate) parts: Parts,
    /// The parameters of the form and the URL.
    pub(crate) params: Params,
    /// The rule group, saved search or MCP message in the body, or empty.
    pub(crate) document: String,
    path_params: RawPathParams,
    /// The lock only makes the context `Sync`.
    body: Mutex<Body>,
    _input_memory: Option<BodyReservation>,

    pub(crate) limits: RequestLimits,
    /// Set if the request reads entries.
    active_query: Option<Arc<ActiveQueryGuard>>,
    /// Created on first use, because a push needs none.
    responder: OnceLock<Responder>,
}

/// A handler together with its state.
pub(crate) type Handler = Arc<dyn Fn(RequestContext) -> BoxFuture<'static, HandlerResult> + Send + Sync>;

/// Serves an authorized `request` to `route`.
pub(crate) async fn serve(
    shared: Arc<Shared>,
    route: Route,
    handler: Handler,
    request: Request,
) -> HandlerResult {
    let action = Action::for_request(&route, request.method());
    let mut context = RequestContext::read(shared, &route, request).await?;
    context.caller.check_destructive(&route, &context.parts.method, &context.shared.config)?;
    context.check_bounds()?;
    // The requests that an MCP tool makes are audited one by one.
    let rule_group = if route.access == Access::Rules { context.document.as_str() } else { "" };
    audit::admit(&context.parts.extensions, &context.params, rule_group).await?;
    if !action.is_some_and(Action::reads_entries) {
        return handler(context).await;
    }

    let active_query = context.register()?;
    let losses = context.losses()?;
    context.limits = RequestLimits::from_headers(&context.parts.headers, &context.shared.config)?;
    // An export or a tail has no overall deadline. Only the individual queries that it runs have timeouts.
    let response = if action == Some(Action::Query) {
        active_query.run(run_with_deadline(handler, context)).await?
    } else {
        active_query.run(handler(context)).await?
    };
    Ok(with_warning_header(response, &losses.warnings()).map(|body| active_query.attach(body)))
}

/// Allows twice `query_timeout`, because that setting applies to each query, and an analysis runs several.
async fn run_with_deadline(handler: Handler, context: RequestContext) -> HandlerResult {
    let query_timeout = context.shared.limits.for_query(&context.scope()?.tenant).query_timeout;
    let limits = context.limits.clone();
    let work = limits.with_timeout(handler(context));
    if query_timeout.is_zero() {
        return work.await;
    }

    let timeout = 2 * query_timeout + DEADLINE_GRACE;
    tokio::time::timeout(timeout, work).await.map_err(|_| {
        Error::new(
            Kind::Timeout,
            format!("the request ran longer than {timeout:?} (limits_config.query_timeout)"),
        )
    })?
}

impl RequestContext {
    async fn read(shared: Arc<Shared>, route: &Route, request: Request) -> Result<Self, ApiError> {
        let (mut parts, mut body) = request.into_parts();
        audit::select(route, &parts)?;
        let caller =
            parts.extensions.get().cloned().ok_or_else(|| Error::internal("request has no caller"))?;

        let path_params = RawPathParams::from_request_parts(&mut parts, &()).await;
        let path_params = path_params.map_err(|e| ApiError::bad_request(e.body_text()))?;
        audit_rule_path(&parts, &path_params);

        let Input { params, document, reservation } =
            Input::read(route, &parts, &mut body, &shared.forms).await?;
        audit::note_params(&parts.extensions, &params);

        Ok(Self {
            caller,
            policy: label_policy(&parts.extensions)?,
            now: shared.clock.now(),
            shared,
            route: *route,
            parts,
            params,
            document,
            path_params,
            body: Mutex::new(body),
            _input_memory: reservation,
            limits: RequestLimits::default(),
            active_query: None,
            responder: OnceLock::new(),
        })
    }

    fn check_bounds(&self) -> Result<(), ApiError> {
        bounds::check_headers(&self.parts.headers)?;

        let query = self.params.first("query");
        if query.len() > MAX_INPUT_BYTES && self.behavior().enforcement == Enforcement::Loki {
            // Parsing always fails for such a long query. It is called to produce Loki's error message.
            skald_logql::parse(query).map_err(Error::from)?;
        }
        bounds::check_params(self.params.iter().chain(&self.path_params))
    }

    /// Lists the request as active.
    fn register(&mut self) -> Result<Arc<ActiveQueryGuard>, ApiError> {
        let text = QUERY_TEXT_PARAMS.iter().find_map(|name| self.params.all(name).next()).unwrap_or_default();
        let range = self.queried_range();
        let guard = self.shared.active.register(
            self.route.name(),
            self.owner()?,
            text,
            &self.tags(),
            range,
            self.now,
        );
        Ok(self.active_query.insert(Arc::new(guard)).clone())
    }

    /// Returns the times in the parameters, or the present if they are invalid. The handler reports that.
    fn queried_range(&self) -> Range<Timestamp> {
        let range = if self.route.path == "/loki/api/v1/query" {
            parse::instant(&self.params, self.now).map(|time| time..time)
        } else {
            parse::time_bounds(&self.params, self.now).map(|range| range.start..range.end)
        };
        range.unwrap_or(self.now..self.now)
    }

    /// Returns what finds the lost periods in the request's time range.
    pub(crate) fn losses(&self) -> Result<Losses, Error> {
        let frontend =
            self.shared.frontend.clone().ok_or_else(|| Error::internal("the route reads no entries"))?;
        let Range { start, end } = self.queried_range();
        Ok(Losses { frontend, tenant: self.scope()?.tenant, range: TimeRange::inclusive(start, end) })
    }

    /// Returns the request's tenant.
    ///
    /// # Errors
    /// Fails unless the request has exactly one.
    pub(crate) fn tenant(&self) -> Result<TenantId, Error> {
        request_tenant(&self.parts.headers, &self.shared.config)
    }

    /// Returns what the request may read, which can span several tenants.
    pub(crate) fn scope(&self) -> Result<Scope, Error> {
        Ok(Scope {
            tenant: query_tenant(&self.parts.headers, &self.shared.config)?,
            policy: self.policy.clone(),
        })
    }

    pub(crate) fn owner(&self) -> Result<Owner, Error> {
        let Scope { tenant, policy } = self.scope()?;
        Ok(Owner { tenant, account: self.caller.account.clone(), policy })
    }

    /// Returns the tenant's choices between Skald's and Loki's behavior.
    pub(crate) fn behavior(&self) -> Behavior {
        match &self.caller.tenant {
            Some(tenant) => self.shared.limits.for_query(tenant).behavior,
            None => Behavior::SKALD,
        }
    }

    /// Returns the part of the path that the route calls `name`, or an empty string.
    pub(crate) fn path_param(&self, name: &str) -> &str {
        self.path_params.iter().find(|(found, _)| *found == name).map_or("", |(_, value)| value)
    }

    /// Returns the name of the caller's account, or an empty string without authentication.
    pub(crate) fn account_name(&self) -> &str {
        self.caller.account.as_ref().map_or("", |account| account.name())
    }

    pub(crate) fn tags(&self) -> String {
        parse::tags(&self.params, &self.parts.headers)
    }

    pub(crate) fn requester(&self) -> Requester {
        Requester::Client(self.tags())
    }

    /// Takes the body of a push, which its handler reads under the budget for pushes.
    pub(crate) fn take_body(&self) -> Body {
        std::mem::take(&mut self.body.lock())
    }

    /// Returns the request's entry in the list of active queries.
    pub(crate) fn active_query(&self) -> Result<Arc<ActiveQueryGuard>, Error> {
        self.active_query.clone().ok_or_else(|| Error::internal("the route reads no entries"))
    }

    /// Returns what encodes the response within the request's memory.
    pub(crate) fn responder(&self) -> &Responder {
        self.responder.get_or_init(|| {
            Responder::new(
                self.payer(),
                self.policy.clone(),
                &self.shared.memory,
                self.shared.encoders.clone(),
            )
        })
    }

    /// Runs CPU-bound `work` on a pool that serves tenants fairly.
    pub(crate) async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Cancellation) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.shared.pool.run_for(&self.payer(), move |cancellation| Ok(work(cancellation))).await
    }

    /// Checks `query` against the limits in the request's headers.
    pub(crate) async fn check_query(&self, query: &str) -> Result<(), ApiError> {
        if self.limits.is_empty() {
            return Ok(());
        }

        let limits = self.limits.clone();
        let query = query.to_owned();
        self.compute(move |_| limits.check_query(&query)).await?
    }

    /// Returns the tenant whose queue and memory the request uses. Requests without a tenant share a placeholder.
    fn payer(&self) -> TenantId {
        self.caller.tenant.clone().unwrap_or_else(|| TenantId::new("nobody").expect("the ID is valid"))
    }
}

/// Adds the rule namespace and group that the path names to the request's audit event.
fn audit_rule_path(parts: &Parts, path_params: &RawPathParams) {
    for (name, value) in path_params {
        match name {
            "namespace" => audit::note(&parts.extensions, "rule_namespace", &decode_segment(value)),
            "group" => audit::note(&parts.extensions, "rule_group", &decode_segment(value)),
            _ => {}
        }
    }
}
