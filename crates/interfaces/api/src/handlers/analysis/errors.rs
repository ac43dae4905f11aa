//! The endpoint that groups errors by kind.

use std::time::Duration;

use skald_analysis::errors;
use skald_http::error::HandlerResult;
use skald_model::TimeRange;
use skald_model::time::DAY;

use super::AnalysisRequest;
use crate::handlers::query::QueryState;
use crate::request::context::RequestContext;

const DEFAULT_LIMIT: usize = 200;
const MAX_LIMIT: usize = 5000;
/// As for subscriptions.
const HISTORY_DAYS: usize = 7;
const HISTORY_TIMEOUT: Duration = Duration::from_secs(10);

/// `GET` and `POST /api/v1/errors`
pub(crate) async fn errors(state: QueryState, request: RequestContext) -> HandlerResult {
    let request = AnalysisRequest::new(&state, &request)?;
    let selection = request.selection().await?;
    let step = request.step(selection.range)?;
    let limit = request.count("limit", DEFAULT_LIMIT, 1..=MAX_LIMIT)?;
    let days = request.count("history_days", HISTORY_DAYS, 0..=HISTORY_DAYS)?;

    let mut report = Box::pin(errors::report(&request.analyzer, &selection, step)).await?;
    let warning = request.shared.limits.for_query(&request.analyzer.tenant).levels_warning();
    report.warnings.extend(warning.filter(|warning| !report.warnings.contains(warning)));

    let start = selection.range.start;
    let past = TimeRange::new(start.saturating_sub(days as i64 * DAY).max(0), start);
    let marking = async {
        let past = request.limits.clamp(past, request.now).ok()?;
        Box::pin(errors::mark_new(&request.analyzer, &mut report.kinds, past)).await.ok()
    };
    if tokio::time::timeout(HISTORY_TIMEOUT, marking).await != Ok(Some(())) && days > 0 {
        report.warnings.push("not all of the past could be searched, so more kinds may be new".to_owned());
    }

    report.truncate(limit);
    request.responder().json(report).await
}
