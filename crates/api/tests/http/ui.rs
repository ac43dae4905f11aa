//! The page is for browsers; clients of the API must not notice it.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use http::{Method, Request};
use skald_api::Config;

use crate::services::{Answer, Services, send, surface_with};

async fn ask(router: &Router, method: Method, path: &str, headers: &[(&str, &str)]) -> Answer {
    let mut request = Request::builder().method(method).uri(path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    send(router, request.body(Body::empty()).unwrap()).await
}

const BROWSER: (&str, &str) = ("accept", "text/html,application/xhtml+xml;q=0.9,*/*;q=0.8");

#[tokio::test]
async fn only_browsers_see_the_page() {
    let router = surface_with(&Arc::new(Services::default()), Config::default());
    let page = ask(&router, Method::GET, "/", &[BROWSER]).await;
    assert_eq!(page.status, 200);
    assert!(page.text().contains("=\"ui/app.js\""), "{}", page.text());
    assert!(page.header("content-security-policy").starts_with("default-src 'none'"));
    for (method, headers) in
        [(Method::GET, vec![]), (Method::GET, vec![("accept", "*/*")]), (Method::POST, vec![BROWSER])]
    {
        let answer = ask(&router, method.clone(), "/", &headers).await;
        assert_eq!(
            (answer.status.as_u16(), answer.text()),
            (404, "404 page not found"),
            "{method} {headers:?}"
        );
    }
    assert_eq!(ask(&router, Method::GET, "/ui/index.html", &[]).await.status, 404);

    let off = Config { page_enabled: false, ..Config::default() };
    let router = surface_with(&Arc::new(Services::default()), off);
    assert_eq!(ask(&router, Method::GET, "/", &[BROWSER]).await.status, 404);
}

#[tokio::test]
async fn a_file_is_sent_compressed_and_only_when_it_has_changed() {
    let router = surface_with(&Arc::new(Services::default()), Config::default());
    let file = ask(&router, Method::GET, "/ui/app.css", &[("accept-encoding", "gzip, br")]).await;
    assert_eq!((file.status.as_u16(), file.header("content-encoding")), (200, "gzip"));
    assert_eq!(file.body[..2], [0x1f, 0x8b]);
    let known = [("if-none-match", file.header("etag"))];
    let again = ask(&router, Method::GET, "/ui/app.css", &known).await;
    assert_eq!((again.status.as_u16(), again.body.len()), (304, 0));
}

#[tokio::test]
async fn links_of_alerts_lead_to_the_query() {
    let router = surface_with(&Arc::new(Services::default()), Config::default());
    let left = "%7B%22queries%22%3A%5B%7B%22expr%22%3A%22rate(%7Ba%3D%5C%22b%5C%22%7D%5B1m%5D)%22%7D%5D%7D";
    let answer = ask(&router, Method::GET, &format!("/explore?left={left}"), &[BROWSER]).await;
    let query = "rate%28%7Ba%3D%22b%22%7D%5B1m%5D%29";
    assert_eq!((answer.status.as_u16(), answer.header("location")), (303, &*format!("./?query={query}")));
}

#[tokio::test]
async fn below_a_prefix_the_page_names_its_files_with_it() {
    let config = Config { path_prefix: "/logs".to_owned(), ..Config::default() };
    let router = Router::new().nest("/logs", surface_with(&Arc::new(Services::default()), config));
    let page = ask(&router, Method::GET, "/logs", &[BROWSER]).await;
    assert!(page.text().contains("=\"/logs/ui/app.js\""), "{}", page.text());
}
