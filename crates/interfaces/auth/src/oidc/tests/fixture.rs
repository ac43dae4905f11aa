//! A fake provider on loopback, signing keys, and an [`Auth`] that trusts the provider.

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair};
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use http::{StatusCode, Uri, header};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use skald_http::tenant::TENANT_HEADER;
use skald_runtime::clock::ManualClock;
use tower::ServiceExt as _;

use super::*;
use crate::{Access, Auth, AuthConfig, AuthGuard, hash_token, require_auth};

/// The time at which each test starts, in seconds.
pub(super) const NOW: i64 = 1_000_000_000;
/// The token of the static account `agent`, which may read the tenant `static`.
pub(super) const STATIC_TOKEN: &str = "0123456789abcdef0123456789abcdef";

pub(super) fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

/// Returns `object` with the keys of `changes`. `null` removes a key.
pub(super) fn merge(mut object: Value, changes: &Value) -> Value {
    let map = object.as_object_mut().unwrap();
    map.extend(changes.as_object().unwrap().clone());
    map.retain(|_, value| !value.is_null());
    object
}

type Sign = Box<dyn Fn(&[u8]) -> Vec<u8>>;

/// A key pair. It signs without the library under test.
pub(super) struct Signer {
    pub(super) jwk: Value,
    pub(super) header: Value,
    sign: Sign,
}

impl Signer {
    pub(super) fn new(algorithm: &str, id: &str) -> Self {
        let random = SystemRandom::new();
        let (jwk, sign): (_, Sign) = match algorithm {
            "RS256" | "PS256" => {
                let key = RsaKeyPair::generate(aws_lc_rs::rsa::KeySize::Rsa2048).unwrap();
                // In PKCS #1, nine bytes precede a modulus of this size.
                let modulus = encode(&key.public_key().as_ref()[9..265]);
                let padding: &'static dyn signature::RsaEncoding = if algorithm == "RS256" {
                    &signature::RSA_PKCS1_SHA256
                } else {
                    &signature::RSA_PSS_SHA256
                };
                let sign = move |message: &[u8]| {
                    let mut signature = vec![0; key.public_modulus_len()];
                    key.sign(padding, &random, message, &mut signature).unwrap();
                    signature
                };
                (json!({"kty": "RSA", "n": modulus, "e": "AQAB"}), Box::new(sign))
            }
            "ES256" | "ES384" => {
                let (curve, scheme) = match algorithm {
                    "ES256" => ("P-256", &signature::ECDSA_P256_SHA256_FIXED_SIGNING),
                    _ => ("P-384", &signature::ECDSA_P384_SHA384_FIXED_SIGNING),
                };
                let key = EcdsaKeyPair::generate(scheme).unwrap();
                let point = &key.public_key().as_ref()[1..];
                let (x, y) = point.split_at(point.len() / 2);
                let jwk = json!({"kty": "EC", "crv": curve, "x": encode(x), "y": encode(y)});
                (jwk, Box::new(move |message| key.sign(&random, message).unwrap().as_ref().to_vec()))
            }
            _ => {
                let key = Ed25519KeyPair::generate().unwrap();
                let jwk = json!({"kty": "OKP", "crv": "Ed25519", "x": encode(key.public_key())});
                (jwk, Box::new(move |message| key.sign(message).as_ref().to_vec()))
            }
        };
        Self { jwk: merge(jwk, &json!({"kid": id})), header: json!({"alg": algorithm, "kid": id}), sign }
    }

    /// Returns a token whose header is the key's own, with `changes`.
    pub(super) fn sign_with_header(&self, changes: &Value, claims: &Value) -> String {
        let header = merge(self.header.clone(), changes);
        let message = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
        format!("{message}.{}", encode((self.sign)(message.as_bytes())))
    }

    pub(super) fn sign(&self, claims: &Value) -> String {
        self.sign_with_header(&json!({}), claims)
    }
}

/// What the provider serves.
#[derive(Default)]
pub(super) struct Served {
    pub(super) discovery: Value,
    pub(super) key_set: String,
    /// Replaces the response at `/keys` with a redirect to `/moved`, which serves the keys.
    pub(super) redirects: bool,
    pub(super) is_down: bool,
    pub(super) key_fetches: usize,
}

impl Served {
    fn respond(&mut self, path: &str) -> Response {
        match path {
            _ if self.is_down => StatusCode::BAD_GATEWAY.into_response(),
            "/realm/.well-known/openid-configuration" => self.discovery.to_string().into_response(),
            "/keys" if self.redirects => (StatusCode::FOUND, [(header::LOCATION, "/moved")]).into_response(),
            "/keys" | "/moved" => {
                self.key_fetches += 1;
                self.key_set.clone().into_response()
            }
            _ => StatusCode::NOT_FOUND.into_response(),
        }
    }
}

pub(super) struct Fixture {
    pub(super) served: Arc<Mutex<Served>>,
    /// The provider does not respond while this is locked.
    pub(super) gate: Arc<tokio::sync::Mutex<()>>,
    /// Initially the provider's only key.
    pub(super) key: Signer,
    pub(super) auth: Arc<Auth>,
    pub(super) provider: Arc<Provider>,
    clock: ManualClock,
    tasks: Tasks,
    dir: tempfile::TempDir,
}

impl Fixture {
    /// Returns a fixture that has fetched the keys. `settings` are changes to `auth.oidc`.
    pub(super) async fn start(settings: &Value) -> Self {
        let fixture = Self::new(settings).await;
        fixture.watch();
        fixture.provider.discovery().await.unwrap();
        fixture
    }

    /// Returns a fixture that has not contacted the provider. The group `team-a` may read the tenant `a`.
    pub(super) async fn new(settings: &Value) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base = format!("http://{}", listener.local_addr().unwrap());
        // Some providers end their issuer with a slash, which the discovery URL omits.
        let issuer = format!("{base}/realm/");
        let discovery = json!({"issuer": issuer, "jwks_uri": format!("{base}/keys")});
        let served = Arc::new(Mutex::new(Served { discovery, ..Served::default() }));
        let gate = Arc::new(tokio::sync::Mutex::new(()));
        let tasks = Tasks::new();
        let shared = (served.clone(), gate.clone());
        let router = Router::new().fallback(move |uri: Uri| async move {
            drop(shared.1.lock().await);
            shared.0.lock().respond(uri.path())
        });
        tasks.spawn_cancellable("provider", async move { axum::serve(listener, router).await.unwrap() });

        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("users.yaml");
        std::fs::write(&file, users_yaml("{name: team-a, tenants: [a], permissions: [read]}")).unwrap();
        let oidc = merge(json!({"issuer": issuer, "audiences": ["skald"]}), settings);
        let config =
            AuthConfig { file, oidc: serde_json::from_value(oidc).unwrap(), ..AuthConfig::default() };
        let clock = ManualClock::new(NOW * 1_000_000_000);
        let auth = Auth::load_with_clock(&config, Arc::new(clock.clone())).unwrap().unwrap();
        let provider = auth.oidc.clone().unwrap();
        let fixture =
            Self { served, gate, key: Signer::new("ES256", "first"), auth, provider, clock, tasks, dir };
        fixture.publish(&[&fixture.key.jwk]);
        fixture
    }

    pub(super) fn watch(&self) {
        self.provider.clone().watch(&self.tasks);
    }

    pub(super) fn publish(&self, keys: &[&Value]) {
        self.served.lock().key_set = json!({ "keys": keys }).to_string();
    }

    pub(super) fn advance(&self, seconds: i64) {
        self.clock.set(self.clock.now() + seconds * 1_000_000_000);
    }

    /// Replaces the groups of the users file.
    pub(super) fn set_groups(&self, groups: &str) {
        std::fs::write(self.dir.path().join("users.yaml"), users_yaml(groups)).unwrap();
        while self.auth.users.poll().unwrap().is_none() {}
    }

    /// Returns the claims of a member of `team-a`, valid for ten minutes, with `changes`.
    pub(super) fn claims(&self, changes: &Value) -> Value {
        let issuer = &self.provider.config.issuer;
        merge(
            json!({"iss": issuer, "aud": "skald", "sub": "ada", "exp": NOW + 600, "groups": ["team-a"]}),
            changes,
        )
    }

    pub(super) fn token(&self, changes: &Value) -> String {
        self.key.sign(&self.claims(changes))
    }

    pub(super) async fn verify(&self, token: &str) -> Result<(), TokenError> {
        self.provider.verify(token).await.map(drop)
    }

    /// Sends a query through the middleware. An authorized one gets its tenant as the body.
    pub(super) async fn query(&self, token: &str, headers: &[(&str, &str)]) -> (u16, String) {
        let response = self.send(token, headers).await;
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8_lossy(&body).trim_end().to_owned())
    }

    pub(super) async fn send(&self, token: &str, headers: &[(&str, &str)]) -> Response {
        let echo_tenant = |request: Request| async move {
            assert!(!request.headers().contains_key(ID_TOKEN_HEADER), "credentials must be stripped");
            request.headers().get(TENANT_HEADER).map_or_default(|v| v.to_str().unwrap().to_owned())
        };
        let guard = AuthGuard { auth: Some(self.auth.clone()), config: Arc::default(), access: Access::Read };
        let router = Router::new().fallback(echo_tenant).layer(from_fn_with_state(guard, require_auth));
        let mut request = Request::builder().header(header::AUTHORIZATION, format!("Bearer {token}"));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        router.oneshot(request.body(Body::empty()).unwrap()).await.unwrap()
    }
}

fn users_yaml(groups: &str) -> String {
    let hash = hash_token(STATIC_TOKEN).unwrap();
    format!(
        "tokens: [{{name: agent, sha256: '{hash}', tenants: [static], permissions: [read]}}]\ngroups: [{groups}]"
    )
}
