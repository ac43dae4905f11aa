//! Signs browsers in with the authorization code flow and PKCE (OpenID Connect Core 3.1, RFC 7636).
//!
//! The server keeps no state, so any replica can serve any step. A sign-in in progress is an `Attempt` in a
//! cookie. The session is the ID token in a cookie, and is verified on every request like a bearer token.

mod attempt;
mod page;
mod site;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, header};
use serde_json::Value;
use skald_http::browser_guard::{SEC_FETCH_SITE, accepts_html, is_browser};
use skald_http::config::Config;
use skald_http::error::{ApiError, HandlerResult};
use skald_http::params::Params;
use tokio::sync::Semaphore;
use url::{Url, form_urlencoded};

use super::Auth;
use super::oidc::{self, Identity, Provider, ProviderResponse};
use crate::audit;
use attempt::Attempt;
use site::{Cookies, Site};

pub(super) use site::parse_redirect_url;

/// Holds the ID token.
const SESSION_COOKIE: &str = "session";
/// Set by signing out. The next sign-in asks for credentials, although the provider still has a session.
const SIGNED_OUT_COOKIE: &str = "signed_out";
/// Counts the sign-ins that followed each other within [`RECENT_PERIOD`], to detect a redirect loop.
const RECENT_COOKIE: &str = "recent";
const RECENT_PERIOD: Duration = Duration::from_secs(15);
/// Each sign-in takes four redirects, and browsers give up after 20 with an error that explains nothing.
const MAX_RECENT_SIGN_INS: u32 = 3;
/// Time for the user to enter credentials.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(900);
/// Abandoned attempts are discarded above this size, so that they cannot make requests too large.
const MAX_ATTEMPT_BYTES: usize = 4096;

/// Bounds the concurrent requests to the token endpoint, which any client can cause.
static EXCHANGES: Semaphore = Semaphore::const_new(64);

/// The state of the sign-in routes and of the middleware.
#[derive(Clone)]
pub struct SignIn {
    provider: Arc<Provider>,
    config: Arc<Config>,
}

/// A request extension that marks a request that was authenticated by its session cookie.
#[derive(Clone, Copy)]
pub(super) struct Session;

/// `GET /auth/login`: redirects to the provider. `next` is the path and query to return to.
pub async fn login(sign_in: SignIn, request: Parts) -> HandlerResult {
    let site = sign_in.site(&request)?;
    let params = Params::from_uri(&request.uri)?;
    let mut cookies = Cookies::new(&site, &request.headers);

    let attempt = Attempt::new(params.first("next"));
    let response = match sign_in.start(&attempt, &site, &mut cookies).await {
        Ok(provider_url) => redirect(&provider_url),
        Err(error) => page::failure(&site, attempt.next(), &error),
    };
    Ok(cookies.apply(response))
}

/// `GET /auth/callback`: starts the session, and redirects to the page that the user had opened.
pub async fn callback(sign_in: SignIn, request: Parts) -> HandlerResult {
    let site = sign_in.site(&request)?;
    let params = Params::from_uri(&request.uri)?;
    let mut cookies = Cookies::new(&site, &request.headers);

    let state = params.first("state");
    let stored = cookies.get(&attempt::cookie_name(state));
    // Nothing else in the URL is used or shown without a matching state, because anyone can craft such a link.
    let Some(attempt) = stored.and_then(|value| Attempt::from_cookie(&value, state)) else {
        let message = "this sign-in has expired, was not started in this browser, or its cookie was blocked";
        return Ok(cookies.apply(page::failure(&site, "/", &ApiError::bad_request(message))));
    };
    cookies.remove(&attempt::cookie_name(state));

    let response = match sign_in.finish(&attempt, &params, &site, &mut cookies).await {
        Ok(identity) => {
            audit::note_account(&request.extensions, identity.to_account(Vec::new()));
            redirect(&site.page_url(attempt.next()))
        }
        Err(error) => page::failure(&site, attempt.next(), &error),
    };
    Ok(cookies.apply(response))
}

/// `POST /auth/logout`: ends the session in this browser.
pub async fn logout(sign_in: SignIn, request: Parts) -> HandlerResult {
    let site = sign_in.site(&request)?;
    if !may_use_session(&request, &site) {
        return Err(ApiError::new(StatusCode::FORBIDDEN, "another origin may not sign out"));
    }

    if let Some(token) = sign_in.session_token(&request)
        && let Ok(identity) = sign_in.provider.verify(&token).await
    {
        audit::note_account(&request.extensions, identity.to_account(Vec::new()));
    }

    let mut cookies = Cookies::new(&site, &request.headers);
    cookies.remove(SESSION_COOKIE);
    cookies.remove(RECENT_COOKIE);
    cookies.set(SIGNED_OUT_COOKIE, "1", None)?;
    Ok(cookies.apply(StatusCode::NO_CONTENT.into_response()))
}

impl SignIn {
    /// Returns `None` unless `auth.oidc.client_id` is set.
    pub fn new(auth: Option<&Auth>, config: &Arc<Config>) -> Option<Self> {
        let provider = auth?.oidc.as_ref()?;
        if provider.config.client_id.is_empty() {
            return None;
        }
        Some(Self { provider: provider.clone(), config: config.clone() })
    }

    /// Turns the session cookie into a bearer token, unless the request has credentials or may not use it.
    pub(super) fn adopt_session(&self, request: &mut Parts) {
        if let Some(token) = self.session_token(request)
            && let Ok(mut bearer) = HeaderValue::try_from(format!("Bearer {token}"))
        {
            bearer.set_sensitive(true);
            request.headers.insert(header::AUTHORIZATION, bearer);
            request.extensions.insert(Session);
        }
    }

    fn session_token(&self, request: &Parts) -> Option<String> {
        let headers = &request.headers;
        if headers.contains_key(header::AUTHORIZATION) || !headers.contains_key(header::COOKIE) {
            return None;
        }

        let site = self.site(request).ok()?;
        if !may_use_session(request, &site) {
            return None;
        }
        Cookies::new(&site, headers).get(SESSION_COOKIE)
    }

    /// Adapts a 401 response for browsers: a navigation leads to the provider, and other requests do not open
    /// the password dialog. `?login=password` opts out, for the users in the users file.
    pub(super) fn adapt_refusal(&self, request: &Parts, mut response: Response) -> Response {
        let sent_credentials = request.headers.contains_key(header::AUTHORIZATION)
            && request.extensions.get::<Session>().is_none();
        if response.status() != StatusCode::UNAUTHORIZED || sent_credentials || wants_password(request) {
            return response;
        }

        if is_navigation(request)
            && let Ok(site) = self.site(request)
        {
            let next = request.uri.path_and_query().map_or("/", |target| target.as_str());
            // The extensions tell the audit log that this is a refusal.
            let extensions = std::mem::take(response.extensions_mut());
            return (extensions, redirect(&site.login_url(next))).into_response();
        }

        if is_browser(&request.headers) {
            let challenge = HeaderValue::from_static("Bearer realm=\"skald\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
        response
    }

    fn site(&self, request: &Parts) -> Result<Site, ApiError> {
        Site::new(request, &self.config, &self.provider.config.redirect_url)
            .ok_or_else(|| ApiError::bad_request("invalid Host or X-Forwarded header"))
    }

    /// Stores `attempt` in a cookie, and returns the URL of the authorization request.
    async fn start(
        &self,
        attempt: &Attempt,
        site: &Site,
        cookies: &mut Cookies<'_>,
    ) -> Result<Url, ApiError> {
        if recent_sign_ins(cookies) >= MAX_RECENT_SIGN_INS {
            cookies.remove(RECENT_COOKIE);
            return Err(ApiError::bad_request(
                "the provider signed you in, but the session was lost each time; check that the browser and all \
                 proxies pass on cookies, and that the servers have the same settings and time",
            ));
        }

        let endpoint = self.provider.discovery().await?.authorization_endpoint;
        let mut url = endpoint.ok_or_else(|| bad_gateway("the provider has no authorization endpoint"))?;
        let config = &self.provider.config;
        url.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("client_id", &config.client_id)
            .append_pair("redirect_uri", site.callback_url().as_str())
            .append_pair("scope", &config.scopes.join(" "))
            .append_pair("state", &attempt.state())
            .append_pair("nonce", &attempt.nonce())
            .append_pair("code_challenge", &attempt::code_challenge(&attempt.code_verifier()))
            .append_pair("code_challenge_method", "S256");
        if cookies.get(SIGNED_OUT_COOKIE).is_some() {
            url.query_pairs_mut().append_pair("prompt", "login");
        }

        cookies.limit(attempt::COOKIE_PREFIX, MAX_ATTEMPT_BYTES);
        cookies.set(&attempt::cookie_name(&attempt.state()), &attempt.to_cookie(), Some(ATTEMPT_TIMEOUT))?;
        Ok(url)
    }

    /// Checks the provider's response, and stores the session.
    async fn finish(
        &self,
        attempt: &Attempt,
        params: &Params,
        site: &Site,
        cookies: &mut Cookies<'_>,
    ) -> Result<Arc<Identity>, ApiError> {
        if params.first("code").is_empty() {
            let message = provider_error(params.first("error"), params.first("error_description"));
            return Err(ApiError::new(StatusCode::FORBIDDEN, message));
        }

        let token = self.exchange(params.first("code"), attempt, site).await?;
        let identity = self.provider.verify(&token).await;
        let identity = identity.map_err(|e| bad_gateway(format!("the ID token was refused: {e}")))?;
        if !attempt.accepts(&identity.claims, &self.provider.config.client_id) {
            return Err(bad_gateway("the ID token has the nonce or audience of another sign-in"));
        }

        cookies.set(SESSION_COOKIE, &token, None).map_err(|e| {
            bad_gateway(format!("the ID token is too large, possibly because of its groups: {}", e.message))
        })?;
        cookies.remove(SIGNED_OUT_COOKIE);
        let count = recent_sign_ins(cookies).saturating_add(1);
        cookies.set(RECENT_COOKIE, &count.to_string(), Some(RECENT_PERIOD))?;
        Ok(identity)
    }

    /// Exchanges an authorization code for an ID token, which is not yet verified.
    async fn exchange(&self, code: &str, attempt: &Attempt, site: &Site) -> Result<String, ApiError> {
        let _permit = EXCHANGES
            .try_acquire()
            .map_err(|_| ApiError::new(StatusCode::TOO_MANY_REQUESTS, "too many sign-ins are in progress"))?;
        let endpoint = self.provider.discovery().await?.token_endpoint;
        let endpoint = endpoint.ok_or_else(|| bad_gateway("the provider has no token endpoint"))?;

        let request = self.token_request(endpoint, code, attempt, site);
        let ProviderResponse { status, body } = oidc::send(request)
            .await
            .map_err(|e| bad_gateway(format!("the server failed to reach the provider: {e}")))?;

        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        match (body["id_token"].as_str(), body["error"].as_str()) {
            (Some(token), None) if status.is_success() => Ok(token.to_owned()),
            // The description is omitted because it may quote the client's credentials.
            (_, Some(error)) => Err(bad_gateway(provider_error(error, ""))),
            _ => Err(bad_gateway(format!("the provider returned {status} without an ID token"))),
        }
    }

    /// Builds the request of RFC 6749, section 4.1.3.
    fn token_request(
        &self,
        endpoint: Url,
        code: &str,
        attempt: &Attempt,
        site: &Site,
    ) -> reqwest::RequestBuilder {
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.append_pair("grant_type", "authorization_code")
            .append_pair("code", code)
            .append_pair("redirect_uri", site.callback_url().as_str())
            .append_pair("code_verifier", &attempt.code_verifier());

        let mut request = self.provider.http.post(endpoint);
        request = request.header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");

        let client_id = &self.provider.config.client_id;
        if let Some(secret) = self.provider.client_secret() {
            // RFC 6749, section 2.3.1.
            request = request.basic_auth(form_encode(client_id), Some(form_encode(secret.expose())));
        } else {
            form.append_pair("client_id", client_id);
        }
        request.body(form.finish())
    }
}

fn form_encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

fn wants_password(request: &Parts) -> bool {
    Params::from_uri(&request.uri).is_ok_and(|params| params.first("login") == "password")
}

/// Returns `true` if the request comes from this site or follows a link to it.
///
/// `SameSite=Lax` is not enough, because it trusts other ports and sibling subdomains. The origins in
/// `server.http_allowed_origins` are not trusted either: they must send their own credentials.
fn may_use_session(request: &Parts, site: &Site) -> bool {
    let headers = &request.headers;
    let is_own_origin = headers.get(header::ORIGIN).is_none_or(|origin| origin == site.origin().as_str());
    let is_own_site = headers.get(SEC_FETCH_SITE).is_none_or(|from| from == "same-origin" || from == "none");
    is_own_origin && (is_own_site || is_navigation(request))
}

/// Returns `true` if a browser is loading a page in a tab. Browsers send fetch metadata only to HTTPS and
/// loopback addresses.
fn is_navigation(request: &Parts) -> bool {
    request.method == Method::GET
        && accepts_html(&request.headers)
        && request.headers.get("sec-fetch-dest").is_none_or(|destination| destination == "document")
}

fn recent_sign_ins(cookies: &Cookies<'_>) -> u32 {
    cookies.get(RECENT_COOKIE).and_then(|count| count.parse().ok()).unwrap_or(0)
}

/// Describes an OAuth error response (RFC 6749, sections 4.1.2.1 and 5.2).
fn provider_error(code: &str, description: &str) -> String {
    let code = if code.is_empty() { "no authorization code" } else { code };
    let separator = if description.is_empty() { "" } else { ": " };
    format!("the provider responded with {code:.100}{separator}{description:.500}")
}

fn bad_gateway(message: impl Into<String>) -> ApiError {
    ApiError::new(StatusCode::BAD_GATEWAY, message)
}

fn redirect(url: &Url) -> Response {
    let headers = [(header::LOCATION, url.as_str()), (header::CACHE_CONTROL, "no-store")];
    (StatusCode::SEE_OTHER, headers).into_response()
}
