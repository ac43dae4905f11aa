//! The log patterns endpoint.

use axum::extract::{Request, State};
use axum::response::Response;
use skald_model::time::SECOND;
use skald_rpc::patterns::{PatternSeries, PatternsQuery};

use super::{QueryState, json, request, response, time};
use crate::error::{ApiError, HandlerResult};

/// `/loki/api/v1/patterns`. Unlike in other responses, sample values are JSON numbers rather than strings.
pub(crate) async fn patterns(State(state): State<QueryState>, request: Request) -> HandlerResult {
    let (tenant, _, params) = state.parse_request(request).await?;
    let (start, end) = request::time_bounds(&params, state.clock.now())?;
    let step = match params.first("step") {
        // As in range queries, the default is whole seconds and yields about 250 points.
        "" => (end.saturating_sub(start) / (250 * SECOND)).max(1) * SECOND,
        text => time::parse_seconds_or_duration(text).map_err(ApiError::bad_request)?,
    };
    if step <= 0 {
        return Err(ApiError::bad_request(
            "zero or negative query resolution step widths are not accepted. Try a positive integer",
        ));
    }
    let query = PatternsQuery { tenant, query: params.first("query").to_owned(), start, end, step };
    Ok(patterns_response(&state.frontend.patterns(query).await?))
}

fn patterns_response(patterns: &[PatternSeries]) -> Response {
    let mut out = b"{\"status\":\"success\",\"data\":[".to_vec();
    for (i, series) in patterns.iter().enumerate() {
        out.extend_from_slice(if i > 0 { b",{\"pattern\":" } else { b"{\"pattern\":" });
        json::write_string(&mut out, &series.pattern);
        out.extend_from_slice(b",\"level\":");
        json::write_string(&mut out, &series.level);
        out.extend_from_slice(b",\"samples\":[");
        for (i, (second, count)) in series.samples.iter().enumerate() {
            out.extend_from_slice(if i > 0 { b",[" } else { b"[" });
            json::write_integer(&mut out, *second);
            out.push(b',');
            json::write_integer(&mut out, i64::try_from(*count).unwrap_or(i64::MAX));
            out.push(b']');
        }
        out.extend_from_slice(b"]}");
    }
    out.extend_from_slice(b"]}\n");
    response::json_response(out)
}
