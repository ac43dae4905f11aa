//! Conversion between [`Error`] and gRPC status. The status code approximates the error kind; metadata
//! carries it exactly.

use std::time::Duration;

use skald_model::{Error, Kind};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status, TimeoutExpired};

/// Metadata key for the error kind. A status without it comes from a proxy or the transport, not from Skald.
const KIND_KEY: &str = "skald-error-kind";
/// Metadata key for the retry delay, in nanoseconds.
const RETRY_AFTER_KEY: &str = "skald-retry-after-ns";
/// Metadata key for the HTTP status of [`Kind::Blocked`].
const HTTP_STATUS_KEY: &str = "skald-http-status";
/// The wire name of [`Kind::Blocked`].
const BLOCKED: &str = "blocked";
/// Metadata key for the second of [`Kind::StaleStamp`].
const FENCE_KEY: &str = "skald-fence";
/// The wire name of [`Kind::StaleStamp`].
const STALE_STAMP: &str = "stale_stamp";
/// The maximum message length, in bytes. The message is sent percent-encoded in a header, and headers are
/// limited to [`skald_runtime::grpc::MAX_HEADER_BYTES`].
const MAX_MESSAGE_BYTES: usize = 64 << 10;

/// The status code and wire name of each error kind that holds no value. The last is the fallback.
const KINDS: [(Kind, Code, &str); 11] = [
    (Kind::InvalidArgument, Code::InvalidArgument, "invalid_argument"),
    (Kind::Unauthenticated, Code::Unauthenticated, "unauthenticated"),
    (Kind::NotFound, Code::NotFound, "not_found"),
    (Kind::TooLarge, Code::OutOfRange, "too_large"),
    (Kind::Unprocessable, Code::FailedPrecondition, "unprocessable"),
    (Kind::LimitExceeded, Code::ResourceExhausted, "limit_exceeded"),
    (Kind::Cancelled, Code::Cancelled, "cancelled"),
    (Kind::SnapshotTooOld, Code::Aborted, "snapshot_too_old"),
    (Kind::Unavailable, Code::Unavailable, "unavailable"),
    (Kind::Timeout, Code::DeadlineExceeded, "timeout"),
    (Kind::Internal, Code::Internal, "internal"),
];

/// Encodes an error as a gRPC status.
pub(super) fn to_status(error: Error) -> Status {
    let Error { kind, message, retry_after } = error;
    let (_, code, name) = match kind {
        Kind::Blocked(_) => (kind, Code::FailedPrecondition, BLOCKED),
        Kind::StaleStamp(_) => (kind, Code::Unavailable, STALE_STAMP),
        _ => KINDS.iter().find(|(k, ..)| *k == kind).copied().unwrap_or(KINDS[10]),
    };
    let mut status = Status::new(code, truncate_message(message));
    status.metadata_mut().insert(KIND_KEY, MetadataValue::from_static(name));
    if let Kind::Blocked(http_status) = kind {
        status.metadata_mut().insert(HTTP_STATUS_KEY, MetadataValue::from(http_status));
    }
    if let Kind::StaleStamp(fence) = kind {
        status.metadata_mut().insert(FENCE_KEY, MetadataValue::from(fence));
    }
    if let Some(after) = retry_after {
        let nanos = u64::try_from(after.as_nanos()).unwrap_or(u64::MAX);
        status.metadata_mut().insert(RETRY_AFTER_KEY, MetadataValue::from(nanos));
    }
    status
}

/// Truncates `message` to [`MAX_MESSAGE_BYTES`], marking the truncation with an ellipsis.
pub(super) fn truncate_message(mut message: String) -> String {
    if message.len() > MAX_MESSAGE_BYTES {
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        message.push('…');
    }
    message
}

/// Decodes the error that `peer` sent. For a transport failure, returns an error that names the peer.
pub(super) fn from_status(status: &Status, peer: &str) -> Error {
    let metadata = |key| status.metadata().get(key).and_then(|v| v.to_str().ok());
    // 260 is the default of `block_ingestion_status_code`.
    let http_status = || metadata(HTTP_STATUS_KEY).and_then(|v| v.parse().ok()).unwrap_or(260);
    let remote_kind = match metadata(KIND_KEY) {
        Some(BLOCKED) => Some(Kind::Blocked(http_status())),
        Some(STALE_STAMP) => metadata(FENCE_KEY).and_then(|v| v.parse().ok()).map(Kind::StaleStamp),
        name => name.and_then(|name| KINDS.iter().find(|(.., n)| *n == name)).map(|(kind, ..)| *kind),
    };
    if let Some(kind) = remote_kind {
        return Error {
            kind,
            message: status.message().to_owned(),
            retry_after: metadata(RETRY_AFTER_KEY).and_then(|v| v.parse().ok()).map(Duration::from_nanos),
        };
    }
    let (kind, hint) = match status.code() {
        Code::DeadlineExceeded => (Kind::Timeout, ""),
        // Tonic reports an expired request deadline as `Cancelled`.
        Code::Cancelled if status.message() == TimeoutExpired(()).to_string() => (Kind::Timeout, ""),
        Code::OutOfRange => (
            Kind::TooLarge,
            "; see server.grpc_server_max_recv_msg_size and server.grpc_server_max_send_msg_size",
        ),
        Code::Unimplemented => {
            (Kind::Internal, "; the peer does not run this service or runs a different version")
        }
        Code::Internal | Code::DataLoss => (Kind::Internal, ""),
        // The connection failed or broke. The peer may or may not have processed the call.
        _ => (Kind::Unavailable, ""),
    };
    let mut cause = status.message().to_owned();
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        cause = format!("{cause}: {error}");
        source = error.source();
    }
    Error::new(kind, format!("call to {peer} failed: {cause}{hint}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn errors_round_trip(kind in 0..KINDS.len(), message in ".{0,80}", after in proptest::option::of(any::<u64>())) {
            let error = Error { kind: KINDS[kind].0, message, retry_after: after.map(Duration::from_nanos) };
            let decoded = from_status(&to_status(error.clone()), "peer");
            prop_assert_eq!(decoded.kind, error.kind);
            prop_assert_eq!(decoded.message, error.message);
            prop_assert_eq!(decoded.retry_after, error.retry_after);
        }
    }

    #[test]
    fn transport_error_names_peer() {
        let error = from_status(&Status::unavailable("connection refused"), "10.0.0.7:9095");
        assert_eq!(error.kind, Kind::Unavailable);
        assert_eq!(error.message, "call to 10.0.0.7:9095 failed: connection refused");
        assert_eq!(from_status(&Status::cancelled("Timeout expired"), "p").kind, Kind::Timeout);
        assert_eq!(from_status(&Status::cancelled("connection reset"), "p").kind, Kind::Unavailable);
        let large = from_status(&Status::out_of_range("message length too large"), "p");
        assert!(large.message.contains("grpc_server_max_recv_msg_size"));
    }

    #[test]
    fn truncates_long_message_at_char_boundary() {
        let status = to_status(Error::internal("ä".repeat(MAX_MESSAGE_BYTES)));
        assert!(status.message().len() <= MAX_MESSAGE_BYTES + 3 && status.message().ends_with("ä…"));
    }
}
