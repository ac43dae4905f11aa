//! The streamable HTTP transport of the Model Context Protocol.
//!
//! The requests of a tool do not leave the process, but pass through all middleware with the headers of the caller. They
//! are authorized, limited and audited as if the caller had sent them.

use std::sync::Arc;

use async_trait::async_trait;
use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt as _;
use http::{HeaderMap, HeaderName, HeaderValue, Request, header};
use skald_auth::Reauthenticator;
use skald_http::error::{HandlerResult, http_status};
use skald_http::forwarded::public_url;
use skald_mcp::{Backend, BackendError, MAX_RESPONSE_BYTES, Reply, Server};
use skald_model::{Error, Timestamp};
use skald_rpc::memory::RequestMemory;
use skald_runtime::http::PeerAddress;
use tower::ServiceExt as _;
use url::Url;

use crate::request::context::RequestContext;

/// The memory for each byte of a message: a tree of JSON values, which the protocol library copies.
const MESSAGE_EXPANSION: usize = 64;
/// The memory for each byte of a response that a tool reads: the body, its parsed form, and the rows.
const RESPONSE_EXPANSION: usize = 4;

/// The headers that describe the message and its transport, rather than its sender.
const MESSAGE_HEADERS: [HeaderName; 6] = [
    header::ACCEPT,
    header::ACCEPT_ENCODING,
    header::CONTENT_ENCODING,
    header::CONTENT_LENGTH,
    header::ORIGIN,
    header::TRANSFER_ENCODING,
];

/// `POST /mcp`
pub(crate) async fn serve(read_api: Router, mut request: RequestContext) -> HandlerResult {
    let message = Bytes::from(std::mem::take(&mut request.document));
    request.responder().memory.charge(MESSAGE_EXPANSION * message.len())?;

    let server = Server::new(Arc::new(InProcess::new(read_api, &request)));
    let response = server.serve_http(Request::from_parts(request.parts, message)).await;
    Ok(response.map(Body::new))
}

/// Calls the API of this process on behalf of one request.
struct InProcess {
    router: Router,
    headers: HeaderMap,
    peer: Option<PeerAddress>,
    memory: RequestMemory,
    now: Timestamp,
    ui_url: Option<Url>,
}

impl InProcess {
    fn new(router: Router, request: &RequestContext) -> Self {
        let credentials = Reauthenticator::from_extensions(&request.parts.extensions);
        let mut headers = credentials.original_headers().unwrap_or(&request.parts.headers).clone();
        for name in MESSAGE_HEADERS {
            headers.remove(name);
        }
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));

        Self {
            router,
            headers,
            peer: request.parts.extensions.get().copied(),
            memory: request.responder().memory.clone(),
            now: request.now,
            ui_url: ui_url(request),
        }
    }

    async fn read_body(&self, body: Body) -> Result<Bytes, BackendError> {
        let mut bytes = Vec::new();
        let mut chunks = body.into_data_stream();
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(|error| refused(Error::internal(error.to_string())))?;
            if bytes.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err(BackendError::TooLarge);
            }
            self.memory.charge(RESPONSE_EXPANSION * chunk.len()).map_err(refused)?;
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes.into())
    }
}

#[async_trait]
impl Backend for InProcess {
    async fn post_form(&self, path: &str, form: String) -> Result<Reply, BackendError> {
        let request = Request::post(path).body(Body::from(form));
        let mut request = request.map_err(|error| refused(Error::invalid(error.to_string())))?;
        *request.headers_mut() = self.headers.clone();
        if let Some(peer) = self.peer {
            request.extensions_mut().insert(peer);
        }

        let Ok(response) = self.router.clone().oneshot(request).await;
        let (http::response::Parts { status, headers, .. }, body) = response.into_parts();
        let body = self.read_body(body).await?;
        if !status.is_success() {
            return Err(BackendError::Refused {
                status,
                message: String::from_utf8_lossy(&body).trim().to_owned(),
            });
        }
        Ok(Reply { headers, body })
    }

    fn now(&self) -> Timestamp {
        self.now
    }

    fn ui_url(&self) -> Option<Url> {
        self.ui_url.clone()
    }
}

fn ui_url(request: &RequestContext) -> Option<Url> {
    let config = &request.shared.config;
    if !config.ui_enabled {
        return None;
    }
    // With `server.http_path_prefix`, the start page has no trailing slash.
    let slash = if config.path_prefix.is_empty() { "/" } else { "" };
    Url::parse(&format!("{}{slash}", public_url(&request.parts, config)?)).ok()
}

fn refused(error: Error) -> BackendError {
    BackendError::Refused { status: http_status(error.kind), message: error.message }
}
