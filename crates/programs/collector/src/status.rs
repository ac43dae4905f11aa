//! The response of the `/status` endpoint.

use std::sync::Arc;

use serde::Serialize;

/// The delivery lag and client errors of a running collector.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Status {
    pub(crate) files: Vec<FileStatus>,
    pub(crate) errors: Vec<ClientError>,
}

/// The delivery lag of one file.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct FileStatus {
    pub(crate) job: String,
    pub(crate) path: Arc<str>,
    pub(crate) behind_bytes: u64,
    /// The age of the oldest unacknowledged line.
    pub(crate) behind_seconds: u64,
}

/// The last error of a client.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ClientError {
    pub(crate) client: String,
    pub(crate) seconds_ago: u64,
    pub(crate) error: String,
}
