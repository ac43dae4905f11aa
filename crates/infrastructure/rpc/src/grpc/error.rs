//! Conversion between [`Error`] and gRPC status. The status code approximates the error kind; metadata
//! carries it exactly.

use std::str::FromStr;
use std::time::Duration;

use skald_model::text::truncated;
use skald_model::{Cause, Error, Kind};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status, TimeoutExpired};

/// Metadata key for the error kind. A status without it comes from a proxy or the transport, not from Skald.
const KIND_KEY: &str = "skald-error-kind";
/// Metadata key for the retry delay, in nanoseconds.
const RETRY_AFTER_KEY: &str = "skald-retry-after-ns";
/// Metadata key for the path of a [`Cause::CorruptBlock`]. The value is binary, because a path need not be ASCII.
const CORRUPT_BLOCK_KEY: &str = "skald-corrupt-block-bin";
/// Metadata key for the name of a [`Cause::Limit`].
const LIMIT_KEY: &str = "skald-limit-bin";
/// Metadata key for the HTTP status of [`Kind::Blocked`].
const HTTP_STATUS_KEY: &str = "skald-http-status";
/// The wire name of [`Kind::Blocked`].
const BLOCKED: &str = "blocked";
/// The default of `block_ingestion_status_code`.
const DEFAULT_BLOCKED_STATUS: u16 = 260;
/// Metadata key for the value of [`Kind::StaleStamp`]: the Unix second that a push's receive time must exceed.
const FENCE_KEY: &str = "skald-fence";
/// The wire name of [`Kind::StaleStamp`].
const STALE_STAMP: &str = "stale_stamp";
/// The maximum message length, in bytes. The message is sent percent-encoded in a header, and headers are
/// limited to [`skald_runtime::grpc::MAX_HEADER_BYTES`].
pub(super) const MAX_MESSAGE_BYTES: usize = 64 << 10;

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
    let Error { kind, message, retry_after, cause } = error;
    let mut status = status_for_kind(kind, truncated(&message, MAX_MESSAGE_BYTES));

    let metadata = status.metadata_mut();
    if let Some(after) = retry_after {
        let nanos = u64::try_from(after.as_nanos()).unwrap_or(u64::MAX);
        metadata.insert(RETRY_AFTER_KEY, MetadataValue::from(nanos));
    }
    if let Some(cause) = cause {
        let (key, value) = match *cause {
            Cause::CorruptBlock(path) => (CORRUPT_BLOCK_KEY, path),
            Cause::Limit(limit) => (LIMIT_KEY, limit),
        };
        metadata.insert_bin(key, MetadataValue::from_bytes(value.as_bytes()));
    }
    status
}

fn status_for_kind(kind: Kind, message: String) -> Status {
    let mut metadata = MetadataMap::new();
    let (code, name) = match kind {
        Kind::Blocked(http_status) => {
            metadata.insert(HTTP_STATUS_KEY, MetadataValue::from(http_status));
            (Code::FailedPrecondition, BLOCKED)
        }
        Kind::StaleStamp(fence) => {
            metadata.insert(FENCE_KEY, MetadataValue::from(fence));
            (Code::Unavailable, STALE_STAMP)
        }
        _ => {
            let [.., fallback] = KINDS;
            let (_, code, name) = KINDS.into_iter().find(|(listed, ..)| *listed == kind).unwrap_or(fallback);
            (code, name)
        }
    };

    metadata.insert(KIND_KEY, MetadataValue::from_static(name));
    Status::with_metadata(code, message, metadata)
}

/// Decodes the error that `peer` sent. For a transport failure, returns an error that names the peer.
pub(super) fn from_status(status: &Status, peer: &str) -> Error {
    let metadata = status.metadata();
    let Some(kind) = decode_kind(metadata) else { return transport_error(status, peer) };
    Error {
        kind,
        message: status.message().to_owned(),
        retry_after: parse_value(metadata, RETRY_AFTER_KEY).map(Duration::from_nanos),
        cause: decode_cause(status).map(Box::new),
    }
}

fn decode_kind(metadata: &MetadataMap) -> Option<Kind> {
    match metadata.get(KIND_KEY)?.to_str().ok()? {
        BLOCKED => {
            Some(Kind::Blocked(parse_value(metadata, HTTP_STATUS_KEY).unwrap_or(DEFAULT_BLOCKED_STATUS)))
        }
        STALE_STAMP => parse_value(metadata, FENCE_KEY).map(Kind::StaleStamp),
        name => KINDS.iter().find(|(.., listed)| *listed == name).map(|(kind, ..)| *kind),
    }
}

fn decode_cause(status: &Status) -> Option<Cause> {
    let text = |key: &str| String::from_utf8(status.metadata().get_bin(key)?.to_bytes().ok()?.into()).ok();
    text(CORRUPT_BLOCK_KEY).map(Cause::CorruptBlock).or_else(|| text(LIMIT_KEY).map(Cause::Limit))
}

fn parse_value<T: FromStr>(metadata: &MetadataMap, key: &str) -> Option<T> {
    metadata.get(key)?.to_str().ok()?.parse().ok()
}

/// Converts a status that comes from a proxy or the transport.
fn transport_error(status: &Status, peer: &str) -> Error {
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

    // The innermost cause says the most, and the outer ones repeat it.
    let innermost = std::iter::successors(std::error::Error::source(status), |error| error.source()).last();
    let mut cause = status.message().to_owned();
    if let Some(innermost) = innermost.map(ToString::to_string).filter(|text| !cause.contains(text)) {
        cause = format!("{cause}: {innermost}");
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
            let error = Error { retry_after: after.map(Duration::from_nanos), ..Error::new(KINDS[kind].0, message) };
            let decoded = from_status(&to_status(error.clone()), "peer");
            prop_assert_eq!(decoded.kind, error.kind);
            prop_assert_eq!(decoded.message, error.message);
            prop_assert_eq!(decoded.retry_after, error.retry_after);
        }
    }

    #[test]
    fn corrupt_block_path_round_trips() {
        for path in ["date=2026-01-01/a.parquet", "née: 1.parquet"] {
            let error = Error::corrupt_block(path, "checksum mismatch").context("querier");
            let response = to_status(error.clone()).into_http::<()>();

            let decoded = from_status(&Status::from_header_map(response.headers()).unwrap(), "peer");
            assert_eq!(decoded.corrupt_block_path(), Some(path));
            assert_eq!(decoded.kind, Kind::Internal);
            assert_eq!(decoded.message, error.message);
        }
    }

    #[test]
    fn message_alone_names_no_corrupt_block() {
        let error = Error::internal(Error::corrupt_block("a.parquet", "checksum mismatch").message);
        assert_eq!(from_status(&to_status(error), "peer").corrupt_block_path(), None);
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

    #[test]
    fn exceeded_limit_crosses_the_wire() {
        let error =
            from_status(&to_status(Error::over_limit("limits_config.max_query_series", "no")), "peer");
        assert_eq!(
            (error.kind, error.exceeded_limit()),
            (Kind::InvalidArgument, Some("limits_config.max_query_series"))
        );
    }
}
