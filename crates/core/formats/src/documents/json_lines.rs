//! One JSON object per line. Arrays of objects, and objects of several lines, are accepted too.

use std::collections::BTreeMap;

use bytes::Bytes;
use skald_model::Error;

use super::builder::{DocumentPush, PushBuilder};
use super::values::Values;
use super::{DecodeContext, Line, json_records, repair_json};
use crate::budget::{DecodeBudget, DecodeError};

/// Maximum number of lines that an error names.
const MAX_LISTED_LINES: usize = 100;

/// The lines of a request that were not stored.
#[derive(Default)]
pub struct FailedLines {
    count: usize,
    /// The reasons for the first lines, by line number.
    reasons: BTreeMap<u32, String>,
}

/// Decodes the valid lines. The position of an entry is its line number, or the number of its document if those are
/// not one per line.
///
/// # Errors
/// Fails if `budget` is too small, or the repaired text exceeds 4 GiB.
pub fn decode(
    body: Bytes,
    context: &DecodeContext,
    budget: &mut DecodeBudget,
) -> Result<(DocumentPush, FailedLines), DecodeError> {
    let body = repair_json(body, budget)?;

    // Only a body whose first line is not a whole object is parsed an extra time.
    let first_line = json_records(&body).next().map(|line| body[line.range].trim_ascii());
    let is_line_delimited = first_line.is_none_or(|line| line.starts_with(b"{") && line.ends_with(b"}"));
    let values = if is_line_delimited { None } else { Values::new(&body) };
    match values {
        Some(values) => decode_documents(&body, values, context, budget),
        None => decode_documents(&body, json_records(&body), context, budget),
    }
}

fn decode_documents(
    body: &Bytes,
    documents: impl Iterator<Item = Line> + Clone,
    context: &DecodeContext,
    budget: &mut DecodeBudget,
) -> Result<(DocumentPush, FailedLines), DecodeError> {
    let mut builder = PushBuilder::new(body, context, documents.clone().count(), budget)?;

    let mut failed = FailedLines::default();
    for line in documents {
        if let Err(error) = builder.add(line.number, line.range, &context.mapping.labels, None, budget)? {
            failed.add(line.number, || error.to_string());
        }
    }

    Ok((builder.finish(*budget)?, failed))
}

impl FailedLines {
    /// Returns the number of lines.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Adds the line `number`, counting from 1.
    pub fn add(&mut self, number: u32, reason: impl FnOnce() -> String) {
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
    pub fn into_error(self, total: usize, rejection: Option<Error>) -> Option<Error> {
        if self.count == 0 {
            return rejection;
        }

        let mut rows = vec![format!("{} of {total} lines were not stored", self.count)];
        rows.extend(self.reasons.iter().map(|(number, reason)| format!("line {number}: {reason}")));
        if self.count > self.reasons.len() {
            rows.push(format!("and {} more", self.count - self.reasons.len()));
        }

        match rejection {
            Some(rejection) => {
                rows.push(rejection.message);
                Some(Error { message: rows.join("\n"), ..rejection })
            }
            None => Some(Error::invalid(rows.join("\n"))),
        }
    }
}
