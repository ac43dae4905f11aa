//! Builds the [`PushReport`] for clients that ask for one.

use std::ops::Range;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use http::{HeaderMap, HeaderValue, header};
use skald_formats::loki::MalformedRecords;
use skald_http::error::ApiError;
use skald_ingestion_rules::credentials;
use skald_model::push_report::{PUSH_REPORT_MEDIA_TYPE, PushReport};
use skald_model::{Error, Push};
use skald_rpc::Rejections;

/// The parts of a push that a report refers to. The distributor consumes the push itself.
pub(super) struct PushLayout {
    /// The entries of each stream of the request.
    streams: Vec<Range<u32>>,
    /// The size of each entry's line and structured metadata.
    entry_bytes: Vec<u32>,
}

impl PushLayout {
    pub(super) fn new(push: &Push) -> Self {
        let streams = push.streams.iter().map(|stream| stream.entries.clone());
        let entry_bytes =
            push.entries.refs.iter().map(|entry| entry.line_len.saturating_add(entry.metadata_len));
        Self { streams: streams.collect(), entry_bytes: entry_bytes.collect() }
    }

    /// Returns the report without its message. A stream counts as throttled if any of its entries is.
    pub(super) fn report(&self, rejections: &Rejections, malformed: &MalformedRecords) -> PushReport {
        let mut report = PushReport::default();
        for (stream, entries) in (0..).zip(&self.streams) {
            let indexes = entries.start as usize..entries.end as usize;
            let rejected = indexes.filter_map(|index| Some((index, rejections.reason(index)?)));
            if rejected.clone().any(|(_, reason)| reason.is_retryable()) {
                report.throttled_streams.push(stream);
                continue;
            }

            for (index, _) in rejected {
                report.invalid_entries += 1;
                report.invalid_bytes += u64::from(self.entry_bytes[index]);
            }
        }

        malformed.add_to_report(&mut report);
        report
    }
}

/// Returns `true` if the `Accept` header lists the media type of a report.
pub(super) fn is_requested(headers: &HeaderMap) -> bool {
    let values = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split([',', ';']))
        .any(|t| t.trim().eq_ignore_ascii_case(PUSH_REPORT_MEDIA_TYPE))
}

/// Returns the response for `error`, with `report` in place of the plain-text body.
pub(super) fn response(error: Error, report: PushReport) -> Response {
    let report = PushReport { message: credentials::mask(&error.message), ..report };
    let mut response = ApiError::from(error).into_response();
    if let Ok(json) = serde_json::to_vec(&report) {
        *response.body_mut() = Body::from(json);
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(PUSH_REPORT_MEDIA_TYPE));
    }
    response
}
