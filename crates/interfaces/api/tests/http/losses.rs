//! Tests that every route that reads entries warns of the lost periods in its time range.

use std::sync::Arc;

use skald_api::Config;
use skald_api::router::{Api, build_api};
use skald_auth::Access;
use skald_model::time::SECOND;

use crate::services::{MockServices, deps, get};

/// Words in the paths of the routes that need the permission to read, but answer from no entries. The tools of `/mcp`
/// use the other routes.
const WITHOUT_ENTRIES: [&str; 10] = [
    "rules",
    "alerts",
    "notifications",
    "searches",
    "limits",
    "active-queries",
    "rejections",
    "format_query",
    "status",
    "mcp",
];

#[tokio::test]
async fn every_route_that_reads_entries_warns_once_of_a_loss_in_its_range() {
    let services = Arc::new(MockServices { lost_at: Some(150 * SECOND), ..MockServices::default() });
    let config = Config { auth_enabled: false, ..Config::default() };
    let Api { router, mut routes, .. } = build_api(deps(&services, config, None)).unwrap();
    routes.retain(|route| {
        route.access == Access::Read && !WITHOUT_ENTRIES.iter().any(|word| route.path.contains(word))
    });
    assert!(routes.len() > 30);

    for route in routes {
        let path = route.path.replace("{name}", "app");
        let [inside, outside] = match route.path {
            "/loki/api/v1/query" => ["time=150", "time=250"],
            _ => ["start=100&end=200", "start=200&end=300"],
        };
        for (times, expected) in [(inside, vec!["lost"]), (outside, vec![])] {
            let response = get(&router, &format!("{path}?query=%7Bapp%3D%22a%22%7D&{times}")).await;
            let warnings = Vec::from_iter(response.headers.get_all("x-skald-warning"));
            assert_eq!(warnings, expected, "{path}?{times}: {}", response.status);
        }
    }
}
