//! Lists every route: who may use it, its methods, its path, its handler.
//!
//! To add a route, write its handler in the module of its subject and add a line here. Each function lists the routes of
//! one part of the process; [`surface`](crate::router::surface) serves those whose part runs.

use axum::handler::Handler;
use axum::routing::{MethodFilter, MethodRouter, on};

use crate::active;
use crate::auth::Access::{self, Accounts, Admin, Metrics, Open, Read, Write};
use crate::cluster::{self, ClusterState, LifecycleState};
use crate::compactor::{self, CompactionState};
use crate::deletes::{self, DeleteState};
use crate::drilldown;
use crate::entries;
use crate::push::{self, PushState};
use crate::query::{self, QueryState, detected, patterns, volume};
use crate::rules::{self, RuleState};
use crate::status::{self, FlushState, StatusState};
use crate::tail::{self, TailState};
use crate::ui::{self, PageState};

const GET: MethodFilter = MethodFilter::GET;
const POST: MethodFilter = MethodFilter::POST;
const PUT: MethodFilter = MethodFilter::PUT;
const DELETE: MethodFilter = MethodFilter::DELETE;

pub(crate) fn of_process() -> Vec<Served<StatusState>> {
    vec![
        route(Open, GET, "/ready", status::ready),
        route(Metrics, GET, "/metrics", status::metrics),
        route(Admin, GET, "/services", status::services),
        route(Admin, GET, "/config", status::config),
        route(Read, GET, "/config/tenant/v1/limits", status::tenant_limits),
        route(Admin, GET, "/runtime_config", status::runtime_config),
        route(Admin, GET.or(POST), "/log_level", status::log_level),
        route(Read, GET, "/loki/api/v1/status/buildinfo", status::build_info),
        route(Read, GET.or(POST), "/loki/api/v1/format_query", status::format_query),
        route(Read, GET, "/loki/api/v1/drilldown-limits", drilldown::limits),
    ]
}

pub(crate) fn of_distributor() -> Vec<Served<PushState>> {
    vec![
        route(Write, POST, "/loki/api/v1/push", push::push_v1),
        route(Write, POST, "/api/prom/push", push::push_legacy),
        route(Write, POST, "/otlp/v1/logs", push::otlp::push_otlp),
        route(Write, POST, "/insert/jsonline", push::documents::json_lines),
        route(Write, POST, "/insert/lines", push::documents::plain_lines),
        route(Write, POST, "/elasticsearch/_bulk", push::documents::bulk),
        route(Write, POST, "/_bulk", push::documents::bulk),
        route(Write, GET, "/elasticsearch", push::documents::about),
        route(Write, GET, "/elasticsearch/", push::documents::about),
    ]
}

pub(crate) fn of_query_frontend() -> Vec<Served<QueryState>> {
    vec![
        route(Read, GET.or(POST), "/loki/api/v1/query_range", query::query_range),
        route(Read, GET.or(POST), "/loki/api/v1/query", query::query),
        route(Read, GET.or(POST), "/loki/api/v1/labels", query::labels),
        route(Read, GET.or(POST), "/loki/api/v1/label", query::labels),
        route(Read, GET.or(POST), "/loki/api/v1/label/{name}/values", query::label_values),
        route(Read, GET.or(POST), "/loki/api/v1/series", query::series),
        route(Read, GET.or(POST), "/loki/api/v1/patterns", patterns::patterns),
        route(Read, GET.or(POST), "/loki/api/v1/index/stats", volume::stats),
        route(Read, GET.or(POST), "/loki/api/v1/index/shards", volume::shards),
        route(Read, GET.or(POST), "/loki/api/v1/index/volume", volume::volume),
        route(Read, GET.or(POST), "/loki/api/v1/index/volume_range", volume::volume_range),
        route(Read, GET.or(POST), "/loki/api/v1/detected_labels", detected::labels),
        route(Read, GET.or(POST), "/loki/api/v1/detected_fields", detected::fields),
        route(Read, GET.or(POST), "/loki/api/v1/detected_field/{name}/values", detected::field_values),
        route(Read, GET.or(POST), "/api/v1/entries", entries::entries),
        route(Read, GET.or(POST), "/api/v1/field-columns", detected::field_columns),
        route(Read, GET, "/api/v1/active-queries", active::of_tenant),
        route(Admin, GET, "/api/v1/active-queries/all", active::of_all),
        route(Admin, DELETE, "/api/v1/active-queries/{id}", active::end),
        route(Read, GET.or(POST), "/api/prom/query", query::legacy_query),
        route(Read, GET.or(POST), "/api/prom/label", query::legacy_labels),
        route(Read, GET.or(POST), "/api/prom/label/{name}/values", query::legacy_label_values),
        route(Read, GET.or(POST), "/api/prom/series", query::series),
    ]
}

pub(crate) fn of_tails() -> Vec<Served<TailState>> {
    vec![
        route(Read, GET, "/loki/api/v1/tail", tail::tail),
        route(Read, GET, "/api/prom/tail", tail::legacy_tail),
    ]
}

pub(crate) fn of_delete_requests() -> Vec<Served<DeleteState>> {
    vec![
        route(Admin, GET, "/loki/api/v1/delete", deletes::list),
        route(Admin, POST.or(PUT), "/loki/api/v1/delete", deletes::add),
        route(Admin, DELETE, "/loki/api/v1/delete", deletes::cancel),
        route(Admin, GET, "/loki/api/v1/cache/generation_numbers", deletes::generation),
    ]
}

pub(crate) fn of_flushes() -> Vec<Served<FlushState>> {
    vec![
        changing_route(Admin, GET.or(POST), "/flush", status::flush),
        route(Admin, POST, "/flush/tenant", status::flush_tenant),
    ]
}

pub(crate) fn of_ingester() -> Vec<Served<LifecycleState>> {
    vec![
        route(Admin, GET.or(POST).or(DELETE), "/ingester/prepare_shutdown", cluster::prepare_shutdown),
        changing_route(Admin, GET.or(POST), "/ingester/shutdown", cluster::shutdown),
    ]
}

pub(crate) fn of_compactor() -> Vec<Served<CompactionState>> {
    vec![route(Admin, GET, "/compactor/status", compactor::status)]
}

pub(crate) fn of_ruler() -> Vec<Served<RuleState>> {
    vec![
        route(Read, GET, "/loki/api/v1/rules", rules::list),
        route(Read, GET, "/loki/api/v1/rules/{namespace}", rules::list_namespace),
        route(Admin, POST, "/loki/api/v1/rules/{namespace}", rules::set),
        route(Admin, DELETE, "/loki/api/v1/rules/{namespace}", rules::delete_namespace),
        route(Read, GET, "/loki/api/v1/rules/{namespace}/{group}", rules::get),
        route(Admin, DELETE, "/loki/api/v1/rules/{namespace}/{group}", rules::delete),
        route(Read, GET, "/api/prom/rules", rules::list),
        route(Read, GET, "/api/prom/rules/{namespace}", rules::list_namespace),
        route(Admin, POST, "/api/prom/rules/{namespace}", rules::set),
        route(Admin, DELETE, "/api/prom/rules/{namespace}", rules::delete_namespace),
        route(Read, GET, "/api/prom/rules/{namespace}/{group}", rules::get),
        route(Admin, DELETE, "/api/prom/rules/{namespace}/{group}", rules::delete),
        route(Read, GET, "/prometheus/api/v1/rules", rules::evaluated),
        route(Read, GET, "/prometheus/api/v1/alerts", rules::alerts),
    ]
}

pub(crate) fn of_cluster() -> Vec<Served<ClusterState>> {
    vec![
        route(Admin, GET.or(POST), "/ring", cluster::ring),
        route(Admin, GET, "/compactor/ring", compactor::ring),
        route(Admin, GET, "/memberlist", cluster::memberlist),
    ]
}

pub(crate) fn of_page() -> Vec<Served<PageState>> {
    vec![
        route(Accounts, GET.or(POST), "/", ui::root),
        route(Accounts, GET, "/explore", ui::explore),
        route(Accounts, GET, "/ui/{name}", ui::file),
    ]
}

/// A path with the methods that one handler answers.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// The accounts that may use it. A path whose methods need different rights has a route for each.
    pub access: Access,
    /// The methods. `HEAD` goes with `GET`.
    pub methods: MethodFilter,
    /// The path, with names in braces for parts that vary.
    pub path: &'static str,
    /// True if its `GET` changes something, because Loki's tools need that. Browsers may not use it.
    pub changes: bool,
}

/// A route and its handler, which works with the state `S`.
pub(crate) type Served<S> = (Route, MethodRouter<S>);

fn route<S: Clone + Send + Sync + 'static, T: 'static>(
    access: Access,
    methods: MethodFilter,
    path: &'static str,
    handler: impl Handler<T, S>,
) -> Served<S> {
    (Route { access, methods, path, changes: false }, on(methods, handler))
}

/// Returns a route whose `GET` changes something.
fn changing_route<S: Clone + Send + Sync + 'static, T: 'static>(
    access: Access,
    methods: MethodFilter,
    path: &'static str,
    handler: impl Handler<T, S>,
) -> Served<S> {
    let (route, methods) = route(access, methods, path, handler);
    (Route { changes: true, ..route }, methods)
}

impl Route {
    /// Returns the name of the route in metrics, which Loki makes of its path: `loki_api_v1_label_name_values`.
    pub(crate) fn metric_label(&self) -> String {
        let words = self.path.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
        match words.collect::<Vec<_>>().join("_") {
            root if root.is_empty() => "root".to_owned(),
            name => name.to_ascii_lowercase(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the upstream of the gateway's longest matching prefix; `None` if that location refuses requests.
    fn upstream(path: &str) -> Option<&'static str> {
        let locations = include_str!("../../../deploy/helm/files/nginx.conf").split("location ").skip(1);
        let matching = locations
            .filter_map(|location| location.split_once(' '))
            .filter(|(prefix, _)| path.starts_with(prefix));
        let (_, body) = matching.max_by_key(|(prefix, _)| prefix.len()).unwrap();
        Some(body.split_once("://")?.1.split_once([';', '/'])?.0)
    }

    fn paths<S>(routes: &[Served<S>]) -> Vec<&'static str> {
        routes.iter().map(|(route, _)| route.path).collect()
    }

    #[test]
    fn the_gateway_sends_each_route_to_a_component_that_serves_it() {
        let tables = [
            (paths(&of_process()), Some("query-frontend")),
            (paths(&of_distributor()), Some("distributor")),
            (paths(&of_query_frontend()), Some("query-frontend")),
            (paths(&of_tails()), Some("query-frontend")),
            (paths(&of_delete_requests()), Some("query-frontend")),
            (paths(&of_flushes()), Some("query-frontend")),
            (paths(&of_ingester()), None),
            (paths(&of_compactor()), Some("compactor")),
            (paths(&of_ruler()), Some("ruler")),
            (paths(&of_cluster()), Some("query-frontend")),
            (paths(&of_page()), Some("query-frontend")),
        ];
        assert_eq!(
            include_str!("routes.rs").matches("() -> Vec<Served<").count(),
            tables.len() + 1,
            "a table is not checked"
        );
        for (paths, expected) in tables {
            for path in paths {
                let concerns_one_process = ["/metrics", "/log_level"].contains(&path);
                assert_eq!(upstream(path), expected.filter(|_| !concerns_one_process), "{path}");
            }
        }
    }

    #[test]
    fn metrics_call_routes_as_loki_does() {
        for (path, name) in [
            ("/loki/api/v1/label/{name}/values", "loki_api_v1_label_name_values"),
            ("/loki/api/v1/drilldown-limits", "loki_api_v1_drilldown_limits"),
            ("/elasticsearch/_bulk", "elasticsearch_bulk"),
            ("/", "root"),
        ] {
            assert_eq!(Route { access: Open, methods: GET, path, changes: false }.metric_label(), name);
        }
    }
}
