//! Query endpoints: parse the request, call the query frontend, and encode the response.

use std::sync::Arc;

use http::header;
use skald_http::error::{ApiError, HandlerResult};
use skald_model::Error;
use skald_model::limits::StepAlignment;
use skald_rpc::QueryFrontend;
use skald_rpc::frontend::{MetadataRequest, QueryData, QueryResponse, RangeQuery};

use crate::headers::header_text;
use crate::request::context::RequestContext;
use crate::request::losses::with_warning_header;
use crate::request::parse;
use crate::response::chunks::ListWriter;
use crate::response::parquet::{self, PARQUET_MEDIA_TYPE, ResultEncoder, ResultEncoderFactory};
use crate::response::query::{json_response, respond, respond_with_list, write_warnings};
use crate::response::stats::StatsDetail;
use crate::response::streams::EncodingFlags;
use crate::response::{json, legacy};

/// The JSON around a list of label names or values. As in Loki, an empty list is omitted.
struct ListFormat {
    prefix: &'static str,
    list: &'static str,
    empty: &'static str,
}

const LIST: ListFormat = ListFormat {
    prefix: r#"{"status":"success","#,
    list: r#""data":["#,
    empty: "{\"status\":\"success\"}\n",
};
const LEGACY_LIST: ListFormat = ListFormat { prefix: "{", list: r#""values":["#, empty: "{}\n" };

/// State of the query handlers.
#[derive(Clone)]
pub(crate) struct QueryState {
    pub(crate) frontend: Arc<dyn QueryFrontend>,
    pub(crate) parquet_encoders: Option<Arc<dyn ResultEncoderFactory>>,
}

impl QueryState {
    /// Creates a Parquet encoder for a query result.
    pub(crate) fn parquet_encoder(&self, has_lines: bool) -> Result<Box<dyn ResultEncoder>, Error> {
        match &self.parquet_encoders {
            Some(factory) => factory.create(has_lines),
            None => Err(Error::invalid("this server does not support Parquet output")),
        }
    }

    /// Encodes a query result as JSON, or as Parquet if the client accepts it.
    async fn respond(&self, request: &RequestContext, response: QueryResponse) -> HandlerResult {
        let headers = &request.parts.headers;
        if header_text(headers, header::ACCEPT).contains(PARQUET_MEDIA_TYPE) {
            let encoder = self.parquet_encoder(matches!(response.data, QueryData::Streams(_)))?;
            let warnings = response.warnings.clone();
            let file = parquet::respond(request.responder(), response, encoder).await?;
            return Ok(with_warning_header(file, &warnings));
        }

        let detail = match request.params.first("explain") {
            "true" => StatsDetail::WithPlan,
            _ => StatsDetail::Totals,
        };
        respond(request.responder(), response, EncodingFlags::from_headers(headers), detail).await
    }
}

/// `/loki/api/v1/query_range`
pub(crate) async fn query_range(state: QueryState, request: RequestContext) -> HandlerResult {
    let mut query = parse::range_query(&request.params, request.scope()?, request.now)?;
    if request.params.first("step").is_empty() && request.behavior().steps == StepAlignment::Minutes {
        query.step = parse::round_to_minutes(query.step);
    }

    let query = apply_headers(&request, query).await?;
    let response = state.frontend.query_range(query).await?;
    state.respond(&request, response).await
}

/// `/loki/api/v1/query`
pub(crate) async fn query(state: QueryState, request: RequestContext) -> HandlerResult {
    let mut query = parse::instant_query(&request.params, request.scope()?, request.now)?;
    query.requester = request.requester();
    request.check_query(&query.query).await?;

    let response = state.frontend.query(query).await?;
    state.respond(&request, response).await
}

/// `/loki/api/v1/labels` and `/loki/api/v1/label`
pub(crate) async fn labels(state: QueryState, request: RequestContext) -> HandlerResult {
    LIST.names(&state, &request).await
}

/// `/loki/api/v1/label/{name}/values`
pub(crate) async fn label_values(state: QueryState, request: RequestContext) -> HandlerResult {
    LIST.values(&state, &request).await
}

/// `/loki/api/v1/series` and `/api/prom/series`
pub(crate) async fn series(state: QueryState, request: RequestContext) -> HandlerResult {
    let query = parse::series_request(&request.params, request.scope()?, request.now)?;
    let streams = state.frontend.series(query).await?;
    let warnings = request.losses()?.warnings();

    let bytes = streams.iter().map(|stream| size_of_val(stream) + stream.labels.packed().len()).sum();
    let rows = ListWriter::new(streams, |out, stream| json::write_labels(out, stream.labels.as_ref()));
    respond_with_list(request.responder(), LIST.open(&warnings), rows, bytes).await
}

/// `/api/prom/query`: supports only log queries.
pub(crate) async fn legacy_query(state: QueryState, request: RequestContext) -> HandlerResult {
    let mut query = parse::range_query(&request.params, request.scope()?, request.now)?;
    query.query = parse::query_with_regexp(&request.params);

    let query = apply_headers(&request, query).await?;
    let response = state.frontend.query_range(query).await?;
    let warnings = response.warnings.clone();
    Ok(with_warning_header(legacy::respond(request.responder(), response).await?, &warnings))
}

/// `/api/prom/label`
pub(crate) async fn legacy_labels(state: QueryState, request: RequestContext) -> HandlerResult {
    LEGACY_LIST.names(&state, &request).await
}

/// `/api/prom/label/{name}/values`
pub(crate) async fn legacy_label_values(state: QueryState, request: RequestContext) -> HandlerResult {
    LEGACY_LIST.values(&state, &request).await
}

/// Applies the request's tags and limits to `query`.
pub(super) async fn apply_headers(
    request: &RequestContext,
    mut query: RangeQuery,
) -> Result<RangeQuery, ApiError> {
    query.requester = request.requester();
    request.check_query(&query.query).await?;
    request.limits.apply_to_range(&mut query, request.now)?;
    Ok(query)
}

pub(super) fn labels_request(request: &RequestContext) -> Result<MetadataRequest, ApiError> {
    parse::labels_request(&request.params, request.scope()?, request.now)
}

impl ListFormat {
    async fn names(&self, state: &QueryState, request: &RequestContext) -> HandlerResult {
        self.respond(request, state.frontend.label_names(labels_request(request)?).await?).await
    }

    async fn values(&self, state: &QueryState, request: &RequestContext) -> HandlerResult {
        let values =
            state.frontend.label_values(labels_request(request)?, request.path_param("name")).await?;
        self.respond(request, values).await
    }

    async fn respond(&self, request: &RequestContext, items: Vec<String>) -> HandlerResult {
        let warnings = request.losses()?.warnings();
        if items.is_empty() && warnings.is_empty() {
            return Ok(json_response(self.empty.into()));
        }

        let bytes = items.iter().map(|item| size_of::<String>() + item.len()).sum();
        let rows = ListWriter::new(items, |out, item| json::write_string(out, item));
        respond_with_list(request.responder(), self.open(&warnings), rows, bytes).await
    }

    /// Returns the JSON up to the first item.
    fn open(&self, warnings: &[String]) -> Vec<u8> {
        let mut out = self.prefix.as_bytes().to_vec();
        write_warnings(&mut out, warnings);
        out.extend_from_slice(self.list.as_bytes());
        out
    }
}
