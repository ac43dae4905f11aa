//! Keeps the other users of a machine out of the servers of `skald view` and `skald rules test`.
//!
//! Every request needs the token of the printed link: as the parameter `token`, as a bearer token, or in the cookie
//! that the link sets.

use std::fs::File;
use std::io::{self, Read as _};
use std::net::SocketAddr;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{AppendHeaders, IntoResponse as _, Response};
use http::StatusCode;
use http::header::{AUTHORIZATION, COOKIE, SET_COOKIE};
use skald_secret::Secret;

/// 128 random bits in hexadecimal.
#[derive(Clone)]
pub(in crate::commands) struct Token(Secret);

#[derive(Clone)]
struct Guard {
    token: Token,
    /// `NAME=`. The name has the port, because browsers share cookies between ports.
    cookie_prefix: String,
}

impl Token {
    pub(in crate::commands) fn generate() -> io::Result<Self> {
        let mut bytes = [0; 16];
        File::open("/dev/urandom")?.read_exact(&mut bytes)?;
        Ok(Self(format!("{:032x}", u128::from_ne_bytes(bytes)).into()))
    }

    pub(in crate::commands) fn secret(&self) -> &Secret {
        &self.0
    }

    /// Requires the token for all routes of the server at `address`.
    pub(in crate::commands) fn guard(&self, router: Router, address: SocketAddr) -> Router {
        let guard = Guard { token: self.clone(), cookie_prefix: format!("skald_view_{}=", address.port()) };
        router.layer(from_fn_with_state(guard, check))
    }

    /// Returns `true` if `text` is `prefix` and the token. The time taken does not tell where they differ.
    fn matches(&self, text: &str, prefix: &str) -> bool {
        let Some(given) = text.trim().strip_prefix(prefix) else { return false };
        let expected = self.0.expose();
        let difference = given.bytes().zip(expected.bytes()).fold(0, |bits, (a, b)| bits | (a ^ b));
        given.len() == expected.len() && std::hint::black_box(difference) == 0
    }
}

async fn check(
    State(Guard { token, cookie_prefix }): State<Guard>,
    request: Request,
    next: Next,
) -> Response {
    if request.uri().query().unwrap_or_default().split('&').any(|pair| token.matches(pair, "token=")) {
        let cookie = format!("{cookie_prefix}{}; Path=/; HttpOnly; SameSite=Lax", token.0.expose());
        return (AppendHeaders([(SET_COOKIE, cookie)]), next.run(request).await).into_response();
    }

    let is_admitted =
        [(COOKIE, cookie_prefix.as_str()), (AUTHORIZATION, "Bearer ")].iter().any(|(name, prefix)| {
            let mut values =
                request.headers().get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
            values.any(|value| value.split(';').any(|part| token.matches(part, prefix)))
        });
    if !is_admitted {
        return (StatusCode::FORBIDDEN, "open the link that `skald view` has printed, with its token\n")
            .into_response();
    }
    next.run(request).await
}
