//! The machine-readable response to a push that was stored in part.

use serde::{Deserialize, Serialize};

/// The media type of a [`PushReport`] as JSON. A client asks for it in the `Accept` header of a push.
pub const PUSH_REPORT_MEDIA_TYPE: &str = "application/vnd.skald.push-report+json";

/// Describes what the server did not store. All other entries of the push are durable.
///
/// The status is 429 if any stream was throttled, and 400 otherwise. An error that concerns the entire
/// request, such as the tenant's rate limit, has no report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushReport {
    /// The error message that a client without the `Accept` header receives.
    pub message: String,
    /// Number of entries that will never be accepted, outside of the throttled streams.
    pub invalid_entries: u64,
    /// Size of the lines and structured metadata of those entries.
    pub invalid_bytes: u64,
    /// The streams to send again later, as ascending indexes into the streams of the request.
    pub throttled_streams: Vec<u32>,
}
