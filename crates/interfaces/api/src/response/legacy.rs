//! Response formats of the legacy `/api/prom` endpoints, which predate Loki's v1 API.

use skald_formats::loki::ApiVersion;
use skald_http::error::{ApiError, HandlerResult};
use skald_rpc::frontend::{QueryData, QueryResponse};

use super::chunks::JsonDocument;
use super::query;
use super::responder::{JSON_MEDIA_TYPE, Responder};
use super::stats::StatsDetail;
use super::streams::{EncodingFlags, LabelLayout, StreamWriter};

/// Encodes a log query result as
/// `{"streams":[{"labels":"{…}","entries":[{"ts":"…","line":"…"}]}],"stats":{…}}`.
///
/// # Errors
/// 400 for metric queries, which this format cannot represent.
pub(crate) async fn respond(responder: &Responder, response: QueryResponse) -> HandlerResult {
    let cost = query::cost(&response, &EncodingFlags::default());
    let QueryData::Streams(entries) = response.data else {
        return Err(ApiError::bad_request("legacy endpoints only support streams result type"));
    };

    let mut suffix = b"],".to_vec();
    responder.write_stats(&mut suffix, &response.stats, StatsDetail::Totals);
    suffix.extend_from_slice(b"}\n");

    responder
        .stream(JSON_MEDIA_TYPE, cost, move || JsonDocument {
            prefix: b"{\"streams\":[".into(),
            rows: Box::new(StreamWriter::new(entries, ApiVersion::Legacy, LabelLayout::Merged)),
            suffix,
            _reservation: response.memory,
        })
        .await
}
