//! Forwarding of HTTP requests through the gRPC port of a member.
//!
//! A request travels in an *envelope*: an HTTP/2 request to `/skald.v1.Forward/ROLE` with the same body. Its headers hold
//! the method, the URI and the client's address, and each of the client's headers under a prefix. A client therefore
//! cannot set any header of the envelope, and the transport changes none of the client's. The response is not wrapped.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::any;
use futures::StreamExt as _;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use http_body_util::BodyDataStream;
use parking_lot::Mutex;
use skald_model::Error;
use skald_runtime::http::PeerAddress;
use skald_runtime::telemetry::propagation::TRACEPARENT;
use tonic::Status;
use tower::ServiceExt as _;

use super::{Connection, GrpcResult};

/// The path of an envelope, before the role. A member that lacks the role refuses it.
const PATH_PREFIX: &str = "/skald.v1.Forward/";
const HEADER_PREFIX: &str = "skald-header-";
const METHOD_KEY: &str = "skald-method";
const URI_KEY: &str = "skald-uri";
const CLIENT_KEY: &str = "skald-client";
/// Marks a response of the HTTP API. The gRPC port refuses with the status 200, which a client would take for success.
const SERVED_KEY: &str = "skald-served";

/// Forwards HTTP requests to one member.
#[derive(Clone, Debug)]
pub struct ForwardClient(Connection);

/// Why a forwarded request has no response.
#[derive(Debug)]
pub enum ForwardError {
    /// The client has broken off its upload, which says nothing about the member.
    Upload(Error),
    /// The member has failed.
    Member {
        /// The cause, which names the member's address.
        error: Error,
        /// `true` if the request can go to another member, because it was not sent or changes nothing.
        can_repeat: bool,
    },
}

/// The body of a request, while it is lent to a connection.
struct Upload {
    /// `None` once it has been taken back.
    body: Option<Body>,
    is_started: bool,
    /// Why the body could not be read from the client.
    failure: Option<Error>,
}

impl ForwardClient {
    /// Creates a client that uses `connection`.
    pub fn new(connection: Connection) -> Self {
        Self(connection)
    }

    /// Sends `request` to the member's `role`, and streams both bodies. What was not sent of the body stays in `request`.
    ///
    /// # Errors
    /// Fails if the member is unreachable, goes silent, or refuses the envelope, or if the client breaks off.
    pub async fn forward(&self, role: &str, request: &mut Request) -> Result<Response, ForwardError> {
        let body = Some(std::mem::take(request.body_mut()));
        let upload = Arc::new(Mutex::new(Upload { body, is_started: false, failure: None }));
        let response = self.send(wrap(role, request), &upload);
        let result = self.0.call("forward", self.0.config.query_timeout, response).await;

        let mut upload = upload.lock();
        *request.body_mut() = upload.body.take().unwrap_or_default();
        let can_repeat = !upload.is_started || request.method().is_safe();
        result.map_err(|error| match upload.failure.take() {
            Some(failure) => ForwardError::Upload(failure),
            None => ForwardError::Member { error, can_repeat },
        })
    }

    async fn send(&self, envelope: http::Request<()>, upload: &Arc<Mutex<Upload>>) -> GrpcResult<Response> {
        let lent = upload.clone();
        let chunks = futures::stream::poll_fn(move |context| lent.lock().poll(context));
        let envelope = envelope.map(|()| tonic::body::Body::new(Body::from_stream(chunks)));
        let mut response = pin!(self.0.channel().oneshot(envelope));

        // The channel tries to connect for one waiting request after the other, so its own timeouts add up.
        let response = match tokio::time::timeout(self.0.config.connect_timeout, &mut response).await {
            Ok(response) => response,
            Err(_) if upload.lock().is_started => response.await,
            Err(_) => return Err(Status::unavailable("timed out waiting for a connection")),
        };

        let mut response = response.map_err(|error| Status::from_error(error.into()))?;
        if response.headers_mut().remove(SERVED_KEY).is_none() {
            let refusal = Status::from_header_map(response.headers());
            return Err(refusal.unwrap_or_else(|| Status::unavailable(response.status().to_string())));
        }
        Ok(response.map(Body::new))
    }
}

impl Upload {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, axum::Error>>> {
        self.is_started = true;
        // Without a body, the member has responded early, and will reset the stream. An end would pass a part off as the
        // whole body, and an error would discard the response.
        let Some(body) = &mut self.body else { return Poll::Pending };

        let polled = BodyDataStream::new(body).poll_next_unpin(context);
        if let Poll::Ready(Some(Err(error))) = &polled {
            self.failure = Some(Error::invalid(format!("failed to read request body: {error}")));
        }
        polled
    }
}

fn wrap(role: &str, request: &Request) -> http::Request<()> {
    let mut envelope = http::Request::post(format!("{PATH_PREFIX}{role}"))
        .header(METHOD_KEY, request.method().as_str())
        // A URI may have raw UTF-8, which a header accepts only as bytes.
        .header(URI_KEY, request.uri().to_string().into_bytes());
    // The response to `HEAD` declares a body that it lacks.
    if request.method() == Method::HEAD {
        envelope = envelope.method(Method::HEAD);
    }
    if let Some(PeerAddress(address)) = request.extensions().get() {
        envelope = envelope.header(CLIENT_KEY, address.to_string());
    }
    if let Some(parent) = request.headers().get(TRACEPARENT) {
        envelope = envelope.header(TRACEPARENT, parent);
    }

    for (name, value) in request.headers() {
        // Only a name of 64 KiB fails, and that means nothing to any route.
        if let Ok(name) = HeaderName::try_from(format!("{HEADER_PREFIX}{name}")) {
            envelope = envelope.header(name, value);
        }
    }
    envelope.body(()).expect("methods, URIs and addresses have no control characters")
}

/// Returns the routes of the gRPC port that pass the requests for `roles` to `api`. Requests cannot loop as long as
/// `api` forwards none.
pub fn forwarded_routes<'a>(api: Router, roles: impl IntoIterator<Item = &'a str>) -> Router {
    let add_role = |router: Router<Router>, role| router.route(&format!("{PATH_PREFIX}{role}"), any(serve));
    roles.into_iter().fold(Router::new(), add_role).with_state(api)
}

async fn serve(State(api): State<Router>, envelope: Request) -> Result<Response, StatusCode> {
    let (envelope, body) = envelope.into_parts();
    let request = unwrap(&envelope.headers, body).ok_or(StatusCode::BAD_REQUEST)?;
    let Ok(mut response) = api.oneshot(request).await;
    response.headers_mut().insert(SERVED_KEY, HeaderValue::from_static("true"));
    Ok(response)
}

fn unwrap(envelope: &HeaderMap, body: Body) -> Option<Request> {
    let uri = Uri::try_from(envelope.get(URI_KEY)?.as_bytes()).ok()?;
    let mut request = Request::builder().method(envelope.get(METHOD_KEY)?.as_bytes()).uri(uri);
    if let Some(address) = envelope.get(CLIENT_KEY) {
        request = request.extension(PeerAddress(address.to_str().ok()?.parse().ok()?));
    }

    for (name, value) in envelope {
        if let Some(name) = name.as_str().strip_prefix(HEADER_PREFIX) {
            request = request.header(name, value);
        }
    }
    request.body(body).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn envelope_keeps_the_request_and_cannot_be_forged() {
        let client = PeerAddress([192, 0, 2, 7].into());
        let request = Request::put("https://logs.example/a%2Fb?c=d&e=é")
            .extension(client)
            .header("connection", "keep-alive")
            .header("x-prom-label-policy", "first")
            .header("x-prom-label-policy", "second")
            .header(CLIENT_KEY, "10.0.0.1")
            .header(URI_KEY, "/ingester/shutdown")
            .body(Body::empty())
            .unwrap();

        let received = unwrap(wrap("ruler", &request).headers(), Body::empty()).unwrap();
        assert_eq!((received.method(), received.uri()), (request.method(), request.uri()));
        assert_eq!(received.headers(), request.headers());
        assert_eq!(received.extensions().get(), Some(&client));
    }
}
