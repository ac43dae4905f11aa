//! Route tables: the required permission, methods, path and handler of every route.
//!
//! To add a route, write its handler in the relevant module and add a line here. Each `*_routes` function
//! covers one component. [`build_api`](crate::router::build_api) registers the tables of the components that
//! run in this process. A query frontend forwards the others.

use std::sync::Arc;

use axum::Router;
use axum::response::IntoResponse;
use axum::routing::MethodFilter;
use futures::FutureExt as _;
use skald_auth::Access::{self, Admin, Authenticated, Delete, Metrics, Open, Operate, Read, Rules, Write};
use skald_auth::Route;
use skald_auth::signin::{self, SignIn};
use skald_auth::whoami::whoami;
use skald_rpc::{Compaction, SavedSearches};

use crate::handlers::cluster::{self, Lifecycle, Members};
use crate::handlers::deletes::{self, DeleteApi};
use crate::handlers::query::QueryState;
use crate::handlers::status::{self, FlushState, StatusState};
use crate::handlers::tail::{self, TailState};
use crate::handlers::ui::{self, UiState};
use crate::handlers::{
    active_queries, analysis, compactor, detected, drilldown, entries, mcp, query, rules, searches, volume,
};
use crate::health::{self, Inspector};
use crate::push;
use crate::push::elasticsearch;
use crate::push::state::PushState;
use crate::request::context::{Handler, RequestContext};
use crate::request::form::MCP_PATH;

const GET: MethodFilter = MethodFilter::GET;
const POST: MethodFilter = MethodFilter::POST;
const PUT: MethodFilter = MethodFilter::PUT;
const DELETE: MethodFilter = MethodFilter::DELETE;

/// Returns the routes of every table.
pub fn tables() -> Vec<Vec<Route>> {
    vec![
        without_handlers(&process_routes()),
        without_handlers(&distributor_routes()),
        without_handlers(&health_routes()),
        without_handlers(&query_frontend_routes()),
        without_handlers(&saved_search_routes()),
        without_handlers(&tail_routes()),
        without_handlers(&mcp_routes()),
        without_handlers(&delete_request_routes()),
        without_handlers(&flush_routes()),
        without_handlers(&ingester_routes()),
        without_handlers(&compactor_routes()),
        without_handlers(&ruler_routes()),
        without_handlers(&cluster_routes()),
        without_handlers(&ui_routes()),
        without_handlers(&sign_in_routes()),
        without_handlers(&root_routes()),
    ]
}

pub(crate) fn process_routes() -> Vec<RouteEntry<StatusState>> {
    vec![
        route(Open, GET, "/ready", status::ready),
        route(Metrics, GET, "/metrics", status::metrics),
        route(Authenticated, GET, "/api/v1/whoami", |_, request| async move { whoami(&request.parts) }),
        route(Operate, GET, "/services", status::services),
        route(Operate, GET, "/config", status::config),
        route(Read, GET, "/config/tenant/v1/limits", status::tenant_limits),
        route(Operate, GET, "/runtime_config", status::runtime_config),
        route(Operate, GET.or(POST), "/log_level", status::log_level),
        route(Read, GET, "/loki/api/v1/status/buildinfo", status::build_info),
        route(Read, GET.or(POST), "/loki/api/v1/format_query", status::format_query),
        route(Read, GET, "/loki/api/v1/drilldown-limits", drilldown::limits),
    ]
}

pub(crate) fn distributor_routes() -> Vec<RouteEntry<PushState>> {
    vec![
        route(Write, POST, "/loki/api/v1/push", push::loki::push_v1),
        route(Write, POST, "/api/prom/push", push::loki::push_legacy),
        route(Write, POST, push::otlp::HTTP_PATH, push::otlp::export_http),
        route(Write, POST, push::otlp::DEFAULT_HTTP_PATH, push::otlp::export_http),
        route(Write, POST, push::otlp::GRPC_PATH, push::otlp::export_grpc),
        route(Write, POST, "/insert/lines", push::text::push_lines),
        route(Write, POST, "/insert/jsonline", push::documents::push_json_lines),
        route(Write, POST.or(PUT), "/elasticsearch/_bulk", elasticsearch::push_bulk),
        route(Write, POST.or(PUT), "/elasticsearch/{index}/_bulk", elasticsearch::push_bulk),
        route(Write, POST.or(PUT), "/_bulk", elasticsearch::push_bulk),
        route(Write, POST.or(PUT), "/{index}/_bulk", elasticsearch::push_bulk),
        route(Write, POST, "/elasticsearch/{index}/_doc", elasticsearch::push_document),
        route(Write, POST, "/elasticsearch/{index}/_doc/", elasticsearch::push_document),
        route(Write, POST.or(PUT), "/elasticsearch/{index}/_doc/{id}", elasticsearch::push_document),
        route(Write, POST.or(PUT), "/elasticsearch/{index}/_create/{id}", elasticsearch::push_document),
        route(Write, POST, "/{index}/_doc", elasticsearch::push_document),
        route(Write, POST, "/{index}/_doc/", elasticsearch::push_document),
        route(Write, POST.or(PUT), "/{index}/_doc/{id}", elasticsearch::push_document),
        route(Write, POST.or(PUT), "/{index}/_create/{id}", elasticsearch::push_document),
        route(Write, POST, "/elasticsearch/{index}/{type}", elasticsearch::push_document),
        // rsyslog's default type. Accepting any type here would store every request to a mistyped URL.
        route(Write, POST, "/{index}/events", elasticsearch::push_document),
        route(Write, GET, "/elasticsearch", elasticsearch::info),
        route(Write, GET, "/elasticsearch/", elasticsearch::info),
        route(Write, GET.or(POST).or(PUT), "/elasticsearch/_{*api}", elasticsearch::probe),
        route(Write, GET.or(POST).or(PUT), "/_{*api}", elasticsearch::probe),
    ]
}

pub(crate) fn health_routes() -> Vec<RouteEntry<Arc<Inspector>>> {
    vec![
        route(Read, GET.or(POST), "/api/v1/status", health::status),
        route(Operate, GET, "/api/v1/status/all", health::status_for_operator),
        route(Read, GET.or(POST), "/api/v1/rejections", health::list_rejections),
    ]
}

pub(crate) fn query_frontend_routes() -> Vec<RouteEntry<QueryState>> {
    vec![
        route(Read, GET.or(POST), "/loki/api/v1/query_range", query::query_range),
        route(Read, GET.or(POST), "/loki/api/v1/query", query::query),
        route(Read, GET.or(POST), "/loki/api/v1/labels", query::labels),
        route(Read, GET.or(POST), "/loki/api/v1/label", query::labels),
        route(Read, GET.or(POST), "/loki/api/v1/label/{name}/values", query::label_values),
        route(Read, GET.or(POST), "/loki/api/v1/series", query::series),
        route(Read, GET.or(POST), "/loki/api/v1/patterns", analysis::patterns::loki_patterns),
        route(Read, GET.or(POST), "/loki/api/v1/index/stats", volume::stats),
        route(Read, GET.or(POST), "/loki/api/v1/index/shards", volume::shards),
        route(Read, GET.or(POST), "/loki/api/v1/index/volume", volume::volume),
        route(Read, GET.or(POST), "/loki/api/v1/index/volume_range", volume::volume_range),
        route(Read, GET.or(POST), "/loki/api/v1/detected_labels", detected::labels),
        route(Read, GET.or(POST), "/loki/api/v1/detected_fields", detected::fields),
        route(Read, GET.or(POST), "/loki/api/v1/detected_field/{name}/values", detected::field_values),
        route(Read, GET.or(POST), "/api/v1/records", analysis::records::list),
        route(Read, GET.or(POST), "/api/v1/search", analysis::search::search),
        route(Read, GET.or(POST), "/api/v1/search/explanation", analysis::search::explanation),
        route(Read, GET.or(POST), "/api/v1/entries", entries::entries),
        route(Read, GET.or(POST), "/api/v1/patterns", analysis::patterns::patterns),
        route(Read, GET.or(POST), "/api/v1/errors", analysis::errors::errors),
        route(Read, GET.or(POST), "/api/v1/compare", analysis::compare::compare),
        route(Read, GET.or(POST), "/api/v1/cost", analysis::cost::cost),
        route(Read, GET.or(POST), "/api/v1/runs", analysis::runs::list),
        route(Read, GET.or(POST), "/api/v1/runs/summary", analysis::runs::summary),
        route(Read, GET.or(POST), "/api/v1/runs/diagnosis", analysis::runs::diagnosis),
        route(Read, GET.or(POST), "/api/v1/field-columns", detected::field_columns),
        route(Read, GET.or(POST), "/api/v1/curves", analysis::curves::curves),
        route(Read, GET, "/api/v1/active-queries", active_queries::list_for_tenant),
        route(Operate, GET, "/api/v1/active-queries/all", active_queries::list_all),
        route(Admin, DELETE, "/api/v1/active-queries/{id}", active_queries::cancel),
        route(Read, GET.or(POST), "/api/prom/query", query::legacy_query),
        route(Read, GET.or(POST), "/api/prom/label", query::legacy_labels),
        route(Read, GET.or(POST), "/api/prom/label/{name}/values", query::legacy_label_values),
        route(Read, GET.or(POST), "/api/prom/series", query::series),
    ]
}

pub(crate) fn saved_search_routes() -> Vec<RouteEntry<Arc<dyn SavedSearches>>> {
    vec![
        route(Read, GET.or(POST), "/api/v1/searches", searches::list),
        route(Rules, PUT, "/api/v1/searches", searches::save),
        route(Rules, DELETE, "/api/v1/searches", searches::delete),
    ]
}

pub(crate) fn tail_routes() -> Vec<RouteEntry<TailState>> {
    vec![
        route(Read, GET, "/loki/api/v1/tail", tail::tail),
        route(Read, GET, "/api/prom/tail", tail::legacy_tail),
    ]
}

pub(crate) fn mcp_routes() -> Vec<RouteEntry<Router>> {
    vec![route(Read, POST, MCP_PATH, mcp::serve)]
}

pub(crate) fn delete_request_routes() -> Vec<RouteEntry<DeleteApi>> {
    vec![
        route(Delete, GET, "/loki/api/v1/delete", deletes::list),
        route(Delete, POST.or(PUT), "/loki/api/v1/delete", deletes::add),
        route(Delete, DELETE, "/loki/api/v1/delete", deletes::cancel),
        route(Delete, GET, "/loki/api/v1/cache/generation_numbers", deletes::generation),
    ]
}

pub(crate) fn flush_routes() -> Vec<RouteEntry<FlushState>> {
    vec![
        route(Operate, GET.or(POST), "/flush", status::flush).with_mutating_get().harmless(),
        route(Admin, POST, "/flush/tenant", status::flush_tenant).harmless(),
    ]
}

pub(crate) fn ingester_routes() -> Vec<RouteEntry<Arc<dyn Lifecycle>>> {
    vec![
        route(Operate, GET.or(POST).or(DELETE), "/ingester/prepare_shutdown", cluster::prepare_shutdown)
            .harmless(),
        route(Operate, GET.or(POST), "/ingester/shutdown", cluster::shutdown).with_mutating_get(),
    ]
}

pub(crate) fn compactor_routes() -> Vec<RouteEntry<Arc<dyn Compaction>>> {
    vec![route(Operate, GET, "/compactor/status", compactor::status)]
}

pub(crate) fn ruler_routes() -> Vec<RouteEntry<Arc<dyn skald_rpc::Rules>>> {
    vec![
        route(Read, GET, "/loki/api/v1/rules", rules::list),
        route(Read, GET, "/loki/api/v1/rules/{namespace}", rules::list),
        route(Rules, POST, "/loki/api/v1/rules/{namespace}", rules::set),
        route(Rules, DELETE, "/loki/api/v1/rules/{namespace}", rules::delete),
        route(Read, GET, "/loki/api/v1/rules/{namespace}/{group}", rules::get),
        route(Rules, DELETE, "/loki/api/v1/rules/{namespace}/{group}", rules::delete),
        route(Read, GET, "/api/prom/rules", rules::list),
        route(Read, GET, "/api/prom/rules/{namespace}", rules::list),
        route(Rules, POST, "/api/prom/rules/{namespace}", rules::set),
        route(Rules, DELETE, "/api/prom/rules/{namespace}", rules::delete),
        route(Read, GET, "/api/prom/rules/{namespace}/{group}", rules::get),
        route(Rules, DELETE, "/api/prom/rules/{namespace}/{group}", rules::delete),
        route(Read, GET, "/prometheus/api/v1/rules", rules::group_states),
        route(Read, GET, "/prometheus/api/v1/alerts", rules::alerts),
        route(Read, GET, "/api/v1/notifications", rules::notifications),
        route(Rules, POST, "/api/v1/channels/{channel}/test", rules::test_channel),
        route(Operate, GET, "/ruler/rule_groups", rules::list_all),
    ]
}

pub(crate) fn cluster_routes() -> Vec<RouteEntry<Arc<dyn Members>>> {
    vec![
        route(Operate, GET.or(POST), "/ring", cluster::ring),
        route(Operate, GET, "/compactor/ring", compactor::ring),
        route(Operate, GET, "/memberlist", cluster::memberlist),
    ]
}

pub(crate) fn ui_routes() -> Vec<RouteEntry<UiState>> {
    vec![
        route(Authenticated, GET.or(POST), "/", ui::root),
        route(Authenticated, GET, "/explore", ui::explore),
        route(Authenticated, GET, "/runs/{*id}", ui::run),
        route(Authenticated, GET, "/ui/{name}", ui::asset),
    ]
}

pub(crate) fn sign_in_routes() -> Vec<RouteEntry<SignIn>> {
    vec![
        route(Open, GET, "/auth/login", |state, request| signin::login(state, request.parts)),
        route(Open, GET, "/auth/callback", |state, request| signin::callback(state, request.parts)),
        route(Open, POST, "/auth/logout", |state, request| signin::logout(state, request.parts)),
    ]
}

/// Replaces [`ui_routes`] on a process without the web UI.
pub(crate) fn root_routes() -> Vec<RouteEntry<()>> {
    vec![route(Authenticated, GET.or(POST), "/", elasticsearch::root)]
}

/// A route and its handler, which takes the state `S`.
pub(crate) struct RouteEntry<S> {
    pub(crate) route: Route,
    pub(crate) bind: Box<dyn FnOnce(S) -> Handler>,
}

pub(crate) fn without_handlers<S>(entries: &[RouteEntry<S>]) -> Vec<Route> {
    entries.iter().map(|entry| entry.route).collect()
}

fn route<S, F>(
    access: Access,
    methods: MethodFilter,
    path: &'static str,
    handler: fn(S, RequestContext) -> F,
) -> RouteEntry<S>
where
    S: Clone + Send + Sync + 'static,
    F: Future<Output: IntoResponse> + Send + 'static,
{
    let bind = move |state: S| -> Handler {
        Arc::new(move |request| {
            handler(state.clone(), request).map(|output| Ok(output.into_response())).boxed()
        })
    };
    RouteEntry { route: Route::new(access, methods, path), bind: Box::new(bind) }
}

impl<S> RouteEntry<S> {
    /// Marks a route whose `GET` has side effects.
    fn with_mutating_get(mut self) -> Self {
        self.route.has_mutating_get = true;
        self
    }

    /// Marks a route that clients without an account may use on any address, although it changes something.
    fn harmless(mut self) -> Self {
        self.route.is_harmless = true;
        self
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::*;

    #[test]
    fn tables_are_complete() {
        // Count the `*_routes` functions in this file. The search string itself is one extra match.
        assert_eq!(include_str!("routes.rs").matches("() -> Vec<RouteEntry<").count(), tables().len() + 1);
    }

    #[test]
    fn openapi_description_matches_routes() {
        let methods =
            [("get", GET), ("post", POST), ("put", PUT), ("delete", DELETE), ("patch", MethodFilter::PATCH)];
        let openapi: Value =
            skald_config::yaml::from_str(include_str!("../../../../docs/openapi.yaml")).unwrap();
        let mut documented = BTreeSet::new();
        for (path, item) in openapi["paths"].as_object().unwrap() {
            for (method, _) in methods.iter().filter(|(method, _)| item.get(method).is_some()) {
                documented.insert(format!("{method} {path} {}", item[method]["x-access"].as_str().unwrap()));
            }
        }
        let mut served = BTreeSet::new();
        for route in tables().concat() {
            let access = format!("{:?}", route.access).to_lowercase();
            for (method, _) in methods.iter().filter(|(_, filter)| route.methods.or(*filter) == route.methods)
            {
                served.insert(format!("{method} {} {access}", route.path.replace('*', "")));
            }
        }
        let mismatches: Vec<_> = served.symmetric_difference(&documented).collect();
        assert!(
            mismatches.is_empty(),
            "only in the route table or only in docs/openapi.yaml: {mismatches:?}"
        );
    }

    #[test]
    fn metric_labels_match_loki() {
        for (path, name) in [
            ("/loki/api/v1/label/{name}/values", "loki_api_v1_label_name_values"),
            ("/loki/api/v1/drilldown-limits", "loki_api_v1_drilldown_limits"),
            ("/elasticsearch/_bulk", "elasticsearch_bulk"),
            ("/", "root"),
        ] {
            let route = Route::new(Open, GET, path);
            assert_eq!(route.metric_label(), name);
        }
    }
}
