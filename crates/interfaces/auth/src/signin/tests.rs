//! Tests of the pure parts. `ui/test/sso.test.mjs` tests the whole flow with a real provider and browser.

use proptest::prelude::*;
use serde_json::json;

use super::*;

fn request(method: &str, headers: &[(&str, &str)]) -> Parts {
    let mut request = http::Request::builder().method(method).header("host", "skald:3100");
    for (name, value) in headers {
        request = request.header(*name, value.as_bytes());
    }
    request.body(()).unwrap().into_parts().0
}

fn site(prefix: &str, redirect_url: &str, headers: &[(&str, &str)]) -> Option<Site> {
    let config = Config { path_prefix: prefix.to_owned(), ..Config::default() };
    Site::new(&request("GET", headers), &config, redirect_url)
}

fn set_cookies(cookies: Cookies<'_>) -> Vec<String> {
    let response = cookies.apply(().into_response());
    response.headers().get_all(header::SET_COOKIE).iter().map(|v| v.to_str().unwrap().to_owned()).collect()
}

/// Applies the changes that `change` makes to the cookies in `jar`, as a browser does.
fn round_trip(jar: &mut Vec<String>, change: impl FnOnce(&mut Cookies<'_>)) {
    let request = request("GET", &[("cookie", &jar.join("; "))]);
    let mut cookies = Cookies::new(&site("", "", &[]).unwrap(), &request.headers);
    change(&mut cookies);
    for cookie in set_cookies(cookies) {
        assert!(cookie.len() <= 4096);
        jar.retain(|old| old.split('=').next() != cookie.split('=').next());
        if !cookie.ends_with("Max-Age=0") {
            jar.push(cookie.split(';').next().unwrap().to_owned());
        }
    }
}

#[test]
fn derives_urls_from_request_unless_configured() {
    let proxied =
        [("x-forwarded-host", "a.com, b"), ("x-forwarded-proto", "https"), ("x-forwarded-prefix", "/p/")];
    for (prefix, configured, headers, root, start_page) in [
        ("", "", &[][..], "http://skald:3100", "/?a=1"),
        ("/logs", "", &[], "http://skald:3100/logs", "?a=1"),
        ("", "", &proxied, "https://a.com/p", "/?a=1"),
        ("/logs", "", &proxied, "https://a.com/p/logs", "?a=1"),
        ("", "https://c.com/x/auth/callback", &proxied, "https://c.com/x", "/?a=1"),
    ] {
        let site = site(prefix, configured, headers).unwrap();
        assert_eq!(site.callback_url().as_str(), format!("{root}/auth/callback"));
        assert_eq!(site.page_url("/?a=1").as_str(), format!("{root}{start_page}"));
    }
    let tls = Site::new(&request("GET", &[]), &Config { is_tls: true, ..Config::default() }, "");
    assert_eq!(tls.unwrap().origin(), "https://skald:3100");
}

#[test]
fn rejects_malformed_addresses() {
    for root in
        ["", "/", "ftp://a/", "https://u:p@a/", "https://a/?", "https://a/?/", "https://a/#/", "https://a/x"]
    {
        assert_eq!(parse_redirect_url(&format!("{root}auth/callback")), None, "{root}");
    }
    assert!(site("", "", &[("x-forwarded-prefix", "/a;Domain=com")]).is_none());
}

#[test]
fn protects_cookies() {
    for (root, expected) in [
        ("http://a", "skald_n=v; Path=/; HttpOnly; SameSite=Lax"),
        ("https://a", "__Host-skald_n=v; Path=/; HttpOnly; SameSite=Lax; Secure"),
        ("https://a/logs", "skald_n=v; Path=/logs; HttpOnly; SameSite=Lax; Secure"),
    ] {
        let request = request("GET", &[]);
        let site = site("", &format!("{root}/auth/callback"), &[]).unwrap();
        let mut cookies = Cookies::new(&site, &request.headers);
        cookies.set("n", "v", None).unwrap();
        assert_eq!(set_cookies(cookies), [expected]);
    }
}

#[test]
fn bounds_cookie_sizes() {
    let mut jar = vec![];
    round_trip(&mut jar, |cookies| assert!(cookies.set("n", &"x".repeat(15_201), None).is_err()));
    for index in 0..100 {
        round_trip(&mut jar, |cookies| {
            cookies.limit("login_", 1000);
            cookies.set(&format!("login_{index}"), &"x".repeat(100), None).unwrap();
        });
    }
    assert!((1..=10).contains(&jar.len()), "{jar:?}");
}

#[test]
fn other_origins_can_only_link_to_a_session() {
    let site = site("", "", &[]).unwrap();
    let html = ("accept", "text/html");
    let cross_site = ("sec-fetch-site", "cross-site");
    for (method, headers, expected) in [
        ("GET", vec![], true),
        ("POST", vec![("origin", "http://skald:3100"), ("sec-fetch-site", "same-origin")], true),
        ("GET", vec![html, cross_site, ("sec-fetch-dest", "document")], true),
        ("GET", vec![html, cross_site, ("sec-fetch-dest", "iframe")], false),
        ("GET", vec![("sec-fetch-site", "same-site"), ("sec-fetch-dest", "image")], false),
        ("POST", vec![html, cross_site, ("sec-fetch-dest", "document")], false),
        ("POST", vec![("origin", "null")], false),
        ("POST", vec![("origin", "https://skald:3100")], false),
        ("GET", vec![("origin", "http://skald:3000"), ("sec-websocket-key", "x")], false),
    ] {
        assert_eq!(may_use_session(&request(method, &headers), &site), expected, "{method} {headers:?}");
    }
}

#[test]
fn attempt_requires_its_state_nonce_and_audience() {
    let attempt = Attempt::new("/?a=1");
    let other = Attempt::new("/");
    let restored = Attempt::from_cookie(&attempt.to_cookie(), &attempt.state()).unwrap();
    assert_eq!((restored.next(), restored.code_verifier()), ("/?a=1", attempt.code_verifier()));
    for state in ["", &other.state(), &attempt.nonce(), &attempt.code_verifier()] {
        assert!(Attempt::from_cookie(&attempt.to_cookie(), state).is_none());
    }
    for (claims, expected) in [
        (json!({"aud": "ui", "nonce": attempt.nonce()}), true),
        (json!({"aud": ["api", "ui"], "nonce": attempt.nonce()}), true),
        (json!({"aud": "api", "nonce": attempt.nonce()}), false),
        (json!({"aud": "ui", "nonce": other.nonce()}), false),
        (json!({"aud": "ui"}), false),
    ] {
        assert_eq!(attempt.accepts(claims.as_object().unwrap(), "ui"), expected, "{claims}");
    }
}

#[test]
fn code_challenge_matches_rfc_7636_appendix_b() {
    let challenge = attempt::code_challenge("dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk");
    assert_eq!(challenge, "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM");
}

#[tokio::test]
async fn failure_page_escapes_its_input() {
    let error = bad_gateway(provider_error("<script>", "\"><script>"));
    let page = page::failure(&site("", "", &[]).unwrap(), "/\"><script>", &error);
    let html = axum::body::to_bytes(page.into_body(), usize::MAX).await.unwrap();
    assert!(!String::from_utf8_lossy(&html).contains("<script>"));
}

proptest! {
    #[test]
    fn never_redirects_outside_the_site(next in r"(/|\\|\.\.|%2e|%2f|@|:|\?|#|\t|\n|https:|evil\.com|é){0,8}") {
        let url = site("", "https://a.com/logs/auth/callback", &[]).unwrap().page_url(&next);
        prop_assert!(url.as_str().starts_with("https://a.com/logs/"), "{url}");
        prop_assert!(HeaderValue::from_str(url.as_str()).is_ok());
        let url = site("", "https://a.com/auth/callback", &[]).unwrap().page_url(&next);
        prop_assert_eq!(url.host_str(), Some("a.com"));
    }

    #[test]
    fn cookie_has_the_last_value_of_any_length(lengths in prop::collection::vec(1..=15_200_usize, 1..4)) {
        let mut jar = vec!["other=é".to_owned()];
        for (length, letter) in lengths.into_iter().zip(["a", "b", "c"]) {
            let value = letter.repeat(length);
            round_trip(&mut jar, |cookies| cookies.set("n", &value, None).unwrap());
            round_trip(&mut jar, |cookies| assert_eq!(cookies.get("n"), Some(value)));
        }
        round_trip(&mut jar, |cookies| cookies.remove("n"));
        prop_assert_eq!(jar, ["other=é"]);
    }
}
