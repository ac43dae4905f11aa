//! A gRPC proxy that records calls, or replaces one direction of them with a recording.
//!
//! A recording has one line per header, an empty line, and the body.

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, Request, Response};
use http_body_util::{BodyExt as _, Full};
use tower::ServiceExt as _;

use super::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Record,
    /// The server gets the recorded request, as from a client of that release.
    ReplayRequests,
    /// The client gets the recorded response, as from a server of that release.
    ReplayResponses,
}

/// The proxy for one call.
#[derive(Clone)]
pub(super) struct Proxy {
    pub(super) mode: Mode,
    /// The path of the recordings, without the extension.
    pub(super) recording: PathBuf,
    pub(super) server_address: String,
}

struct Message {
    headers: HeaderMap,
    body: Bytes,
}

impl Proxy {
    pub(super) async fn forward(self, request: Request<Body>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let sent = Message { headers: parts.headers, body: body.collect().await.unwrap().to_bytes() };
        let mut sent = self.intercept(sent, "request", Mode::ReplayRequests);
        if parts.uri.path() == "/skald.v1.Ingester/Push" {
            sent.body = with_current_stamp(&sent.body);
        }
        let mut request =
            Request::post(parts.uri).body(tonic::body::Body::new(Full::new(sent.body))).unwrap();
        *request.headers_mut() = sent.headers;

        let server =
            tonic::transport::Endpoint::from_shared(format!("http://{}", self.server_address)).unwrap();
        let (parts, body) = server.connect_lazy().oneshot(request).await.unwrap().into_parts();
        let body = body.collect().await.unwrap();
        // A response without messages has its status in the headers.
        let status = body.trailers().cloned().unwrap_or(parts.headers);
        let received = Message { headers: status, body: body.to_bytes() };
        let received = self.intercept(received, "response", Mode::ReplayResponses);

        let body = Full::new(received.body).with_trailers(std::future::ready(Some(Ok(received.headers))));
        Response::builder().header("content-type", "application/grpc").body(Body::new(body)).unwrap()
    }

    fn intercept(&self, mut message: Message, extension: &str, replaced_in: Mode) -> Message {
        let file = self.recording.with_extension(extension);
        message.headers.remove("content-length");
        if self.mode == Mode::Record {
            write_file(&file, &message.encode());
        }
        if self.mode == replaced_in { Message::decode(&fs::read(file).unwrap()) } else { message }
    }
}

/// An ingester rejects a push whose `stamp.second` is far from its clock. In protobuf, the last value of a field wins.
fn with_current_stamp(frame: &[u8]) -> Bytes {
    const FRAME_HEADER_BYTES: usize = 5;
    const STAMP_KEY: u8 = (2 << 3) + 2;
    const SECOND_KEY: u8 = 3 << 3;

    let zigzag_second = 2 * (now() / SECOND) as u64;
    let mut stamp = vec![SECOND_KEY];
    skald_model::varint::put_varint(&mut stamp, zigzag_second);

    let message = [&frame[FRAME_HEADER_BYTES..], &[STAMP_KEY, stamp.len() as u8], &stamp].concat();
    [&frame[..1], &(message.len() as u32).to_be_bytes(), &message].concat().into()
}

impl Message {
    fn encode(&self) -> Vec<u8> {
        let lines = self.headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()));
        [lines.collect::<Vec<_>>().join("\n").as_bytes(), b"\n\n", &self.body].concat()
    }

    fn decode(file: &[u8]) -> Self {
        let end = file.windows(2).position(|pair| pair == b"\n\n").unwrap();
        let mut headers = HeaderMap::new();
        for line in str::from_utf8(&file[..end]).unwrap().lines() {
            let (name, value) = line.split_once(": ").unwrap();
            headers.append(name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
        }
        Self { headers, body: Bytes::copy_from_slice(&file[end + 2..]) }
    }
}
