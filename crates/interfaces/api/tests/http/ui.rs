//! Tests of the web UI routes. They must be invisible to API clients.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use http::{Method, Request};
use skald_api::Config;

use crate::services::{MockServices, TestResponse, send, test_router_with};

async fn call(router: &Router, method: Method, path: &str, headers: &[(&str, &str)]) -> TestResponse {
    let mut request = Request::builder().method(method).uri(path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    send(router, request.body(Body::empty()).unwrap()).await
}

const BROWSER: (&str, &str) = ("accept", "text/html,application/xhtml+xml;q=0.9,*/*;q=0.8");

#[tokio::test]
async fn serves_ui_only_to_browsers() {
    let router = test_router_with(&Arc::new(MockServices::default()), Config::default());
    let index = call(&router, Method::GET, "/", &[BROWSER]).await;
    assert_eq!(index.status, 200);
    assert!(index.text().contains("=\"ui/app.js\""), "{}", index.text());
    assert!(index.header("content-security-policy").starts_with("default-src 'none'"));
    for (method, headers) in
        [(Method::GET, vec![]), (Method::GET, vec![("accept", "*/*")]), (Method::POST, vec![BROWSER])]
    {
        let response = call(&router, method.clone(), "/", &headers).await;
        assert_eq!(
            (response.status.as_u16(), response.text()),
            (404, "404 page not found"),
            "{method} {headers:?}"
        );
    }
    assert_eq!(call(&router, Method::GET, "/ui/index.html", &[]).await.status, 404);

    let disabled = Config { ui_enabled: false, ..Config::default() };
    let router = test_router_with(&Arc::new(MockServices::default()), disabled);
    assert_eq!(call(&router, Method::GET, "/", &[BROWSER]).await.status, 404);
}

#[tokio::test]
async fn serves_gzipped_asset_with_etag() {
    let router = test_router_with(&Arc::new(MockServices::default()), Config::default());
    let asset = call(&router, Method::GET, "/ui/app.css", &[("accept-encoding", "gzip, br")]).await;
    assert_eq!((asset.status.as_u16(), asset.header("content-encoding")), (200, "gzip"));
    assert_eq!(asset.body[..2], [0x1f, 0x8b]);
    let conditional = [("if-none-match", asset.header("etag"))];
    let revalidated = call(&router, Method::GET, "/ui/app.css", &conditional).await;
    assert_eq!((revalidated.status.as_u16(), revalidated.body.len()), (304, 0));
}

#[tokio::test]
async fn redirects_explore_links_to_query() {
    let router = test_router_with(&Arc::new(MockServices::default()), Config::default());
    let left = "%7B%22queries%22%3A%5B%7B%22expr%22%3A%22rate(%7Ba%3D%5C%22b%5C%22%7D%5B1m%5D)%22%7D%5D%7D";
    let response = call(&router, Method::GET, &format!("/explore?left={left}"), &[BROWSER]).await;
    let query = "rate%28%7Ba%3D%22b%22%7D%5B1m%5D%29";
    assert_eq!((response.status.as_u16(), response.header("location")), (303, &*format!("./?query={query}")));
}

#[tokio::test]
async fn redirects_alert_links_to_the_comparison_for_their_time() {
    let router = test_router_with(&Arc::new(MockServices::default()), Config::default());
    let left = r#"{"queries":[{"expr":"sum(rate({a=\"b\"}[1m]))>0"}],"range":{"from":"17","to":"18"}}"#;
    let left = percent_encoding::utf8_percent_encode(left, percent_encoding::NON_ALPHANUMERIC);
    let response = call(&router, Method::GET, &format!("/explore?left={left}"), &[BROWSER]).await;
    assert_eq!(response.header("location"), "./?query=%7Ba%3D%22b%22%7D&from=17&to=18&tab=compare");
}

#[tokio::test]
async fn redirects_the_address_of_a_run_to_its_page() {
    let config = Config { path_prefix: "/logs".to_owned(), ..Config::default() };
    let router = Router::new().nest("/logs", test_router_with(&Arc::new(MockServices::default()), config));
    let response = call(&router, Method::GET, "/logs/runs/etl/a+b%2Fc?tenant=ml", &[BROWSER]).await;
    assert_eq!(
        (response.status.as_u16(), response.header("location")),
        (303, "../../?tenant=ml&tab=runs&run==etl%2Fa%2Bb%2Fc&from=now-30d&to=now")
    );
}

#[tokio::test]
async fn prefixes_asset_urls() {
    let config = Config { path_prefix: "/logs".to_owned(), ..Config::default() };
    let router = Router::new().nest("/logs", test_router_with(&Arc::new(MockServices::default()), config));
    let index = call(&router, Method::GET, "/logs", &[BROWSER]).await;
    assert!(index.text().contains("=\"/logs/ui/app.js\""), "{}", index.text());
}
