//! The response to an accepted request.

use std::fmt;

use prost::Message as _;
use serde_json::json;

use super::format::Format;

/// `ExportLogsPartialSuccess`: what was not stored of an accepted request.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PartialSuccess {
    /// The number of records that were not stored.
    #[prost(uint64, tag = "1")]
    pub rejected_log_records: u64,
    /// The reason for the first rejection or, without one, the first warning.
    #[prost(string, tag = "2")]
    pub error_message: String,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

impl PartialSuccess {
    /// Counts `records` as rejected.
    pub fn reject(&mut self, records: u64, reason: fmt::Arguments<'_>) {
        if self.rejected_log_records == 0 && records > 0 {
            self.error_message = reason.to_string();
        }
        self.rejected_log_records += records;
    }

    /// Notes that a part of a record was lost.
    pub(super) fn warn(&mut self, warning: fmt::Arguments<'_>) {
        if self.error_message.is_empty() {
            self.error_message = warning.to_string();
        }
    }

    /// Encodes an `ExportLogsServiceResponse`, which is empty if everything was stored.
    pub fn into_export_response(self, format: Format) -> Vec<u8> {
        let partial_success = if self == Self::default() { None } else { Some(self) };
        match (format, partial_success) {
            (Format::Protobuf, partial_success) => ExportResponse { partial_success }.encode_to_vec(),
            (Format::Json, None) => b"{}".to_vec(),
            (Format::Json, Some(Self { rejected_log_records, error_message })) => {
                // Protobuf's JSON mapping writes 64-bit integers as strings.
                let rejected = rejected_log_records.to_string();
                let partial = json!({"rejectedLogRecords": rejected, "errorMessage": error_message});
                json!({"partialSuccess": partial}).to_string().into_bytes()
            }
        }
    }
}
