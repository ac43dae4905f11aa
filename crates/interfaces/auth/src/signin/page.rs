//! The page that explains a failed sign-in. It is self-contained, because the web UI's assets need a session.

use axum::Extension;
use axum::response::{Html, IntoResponse as _, Response};
use http::header;
use skald_http::error::{ApiError, RefusalReason};
use skald_http::response::escape;

use super::site::Site;

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'";

/// Uses the colors of the web UI.
const STYLE: &str = "\
    :root { color-scheme: light dark; background: light-dark(#f4f6f5, #0e1517); color: light-dark(#1b2529, #dbe4e5) }\
    main { max-width: 480px; margin: 48px auto; padding: 0 20px; font: 14px/22px system-ui, sans-serif }\
    h1 { font-size: 17px } p { overflow-wrap: anywhere } p::first-letter { text-transform: uppercase }\
    a { margin-right: 16px; color: light-dark(#155e63, #67c1b8) }";

/// Renders `error`, with a link that signs in again and then leads to `next`.
pub(super) fn failure(site: &Site, next: &str, error: &ApiError) -> Response {
    let message = escape(&error.message);
    let retry = escape(site.login_url(next).as_str());
    let password = escape(site.page_url("/?login=password").as_str());

    let html = format!(
        r#"<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>Sign-in failed – Skald</title>
<style>{STYLE}</style>
<main>
<h1>Sign-in to Skald failed</h1>
<p>{message}.</p>
<a href="{retry}">Try again</a> <a href="{password}">Use a Skald password</a>
</main>
</html>
"#
    );

    // The URL of this page may contain an authorization code.
    let headers = [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::REFERRER_POLICY, "no-referrer"),
    ];
    (error.status, headers, Extension(RefusalReason(error.message.clone())), Html(html)).into_response()
}
