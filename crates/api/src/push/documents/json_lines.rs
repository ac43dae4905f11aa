//! `/insert/jsonline`: one JSON object per line.

use std::collections::BTreeMap;

use bytes::Bytes;
use skald_http::error::HandlerResult;
use skald_http::response::no_content;
use skald_model::Error;
use skald_rpc::Rejections;

use super::builder::{DocumentPush, PushBuilder};
use super::repair::repair_json;
use super::{DecodeContext, Upload, json_records};
use crate::push::decode_budget::{DecodeBudget, DecodeError};
use crate::push::state::{PushState, no_streams_error};
use crate::request::context::RequestContext;

/// Maximum number of lines that an error names.
const MAX_LISTED_LINES: usize = 100;

/// The lines of a request that were not stored.
#[derive(Default)]
pub(super) struct FailedLines {
    count: usize,
    /// The reasons for the first lines, by line number.
    reasons: BTreeMap<u32, String>,
}

/// `POST /insert/jsonline`
pub(crate) async fn push(state: PushState, request: RequestContext) -> HandlerResult {
    let mut upload = Upload::read(&state, request).await?;
    let (DocumentPush { push, positions }, mut failed) = upload.decode(upload.body.len(), decode).await?;
    let total = positions.len() + failed.count;
    if total == 0 {
        return Err(no_streams_error().into());
    }
    let rejections = if positions.is_empty() {
        Rejections::default()
    } else {
        state.distributor.push(&upload.tenant, push).await?
    };
    for (index, reason) in rejections.iter() {
        failed.add(positions.get(index).copied().unwrap_or_default(), || reason.description().to_owned());
    }
    match failed.into_error(total, rejections.to_error()) {
        Some(error) => Err(error.into()),
        None => Ok(no_content()),
    }
}

/// Decodes the valid lines. The position of an entry is its line number.
pub(super) fn decode(
    body: Bytes,
    context: &DecodeContext,
    budget: &mut DecodeBudget,
) -> Result<(DocumentPush, FailedLines), DecodeError> {
    let body = repair_json(body, budget)?;
    let mut builder = PushBuilder::new(&body, context, json_records(&body).count(), budget)?;
    let mut failed = FailedLines::default();
    for line in json_records(&body) {
        if let Err(error) = builder.add(line.number, line.range, &context.mapping.labels, None, budget)? {
            failed.add(line.number, || error.to_string());
        }
    }
    Ok((builder.finish(), failed))
}

impl FailedLines {
    fn add(&mut self, number: u32, reason: impl FnOnce() -> String) {
        self.count += 1;
        if self.reasons.len() == MAX_LISTED_LINES {
            if self.reasons.last_key_value().is_some_and(|(last, _)| *last < number) {
                return;
            }
            self.reasons.pop_last();
        }
        self.reasons.insert(number, reason());
    }

    /// Returns an error that names the lines. `rejection`, from the distributor, adds its status and message.
    pub(super) fn into_error(self, total: usize, rejection: Option<Error>) -> Option<Error> {
        if self.count == 0 {
            return rejection;
        }
        let mut rows = vec![format!("{} of {total} lines were not stored", self.count)];
        rows.extend(self.reasons.iter().map(|(number, reason)| format!("line {number}: {reason}")));
        if self.count > self.reasons.len() {
            rows.push(format!("and {} more", self.count - self.reasons.len()));
        }
        rows.extend(rejection.as_ref().map(|error| error.message.clone()));
        Some(Error { message: rows.join("\n"), ..rejection.unwrap_or_else(|| Error::invalid("")) })
    }
}
