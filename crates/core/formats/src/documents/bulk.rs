//! Elasticsearch's [bulk API](https://www.elastic.co/docs/api/doc/elasticsearch/operation/operation-bulk), and single documents.
//!
//! A request is a sequence of *items*: an action line, followed by a document unless the action is `delete`. The
//! response has a status for each item, in the same order. Clients send items with status 429 again.
//!
//! ```text
//! {"create":{"_index":"logs","_id":"7"}}
//! {"@timestamp":"2026-03-01T14:30:00Z","message":"started"}
//! ```

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use http::StatusCode;
use serde_json::{Value, json};
use skald_model::{Error, Labels, LabelsBuilder};

use super::builder::{DocumentPush, PushBuilder};
use super::mapping::{field_text, find_field};
use super::{DecodeContext, Line, json_records, repair_json};
use crate::budget::{BudgetExceeded, DecodeBudget, DecodeError};
use crate::json::{Reader, SyntaxError};
use crate::utf8::strip_bom;

/// Elasticsearch's limit on the length of an index name.
const MAX_INDEX_BYTES: usize = 255;
/// Maximum number of failed items whose error includes a reason. Bounds the size of the response.
const MAX_REASONS: usize = 1000;
/// The size of an item in the response, without its index name and its reason.
const RESPONSE_ITEM_BYTES: usize = 100;
/// Covers the `,"_id":` before an ID in the response.
const RESPONSE_ID_KEY_BYTES: usize = 10;
/// Approximates the map entry and the allocations of an [`Index`].
const INDEX_OVERHEAD_BYTES: usize = 200;

/// The outcome of one action.
pub struct Item {
    action: &'static str,
    /// `None` if the item does not name a valid index.
    index: Option<Arc<Index>>,
    /// The client's `_id`, as a JSON string.
    json_id: Option<String>,
    failure: Option<Failure>,
}

/// An index that items of the request refer to.
struct Index {
    /// The name, as a JSON string.
    json_name: String,
    /// The static labels and the `index` label.
    labels: Labels,
}

impl Index {
    fn new(name: &str, static_labels: &Labels) -> Self {
        let mut labels = LabelsBuilder::from_labels(static_labels);
        labels.set("index", name);
        Self { json_name: Value::from(name).to_string(), labels: labels.build() }
    }
}

/// Why an item was not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Failure {
    #[error("line {0} is not an action such as {{\"create\":{{}}}}")]
    InvalidAction(u32),
    #[error("logs are append-only; use the action index or create")]
    UnsupportedAction,
    #[error("_index must be a string of at most {MAX_INDEX_BYTES} bytes")]
    InvalidIndex,
    #[error("the action in line {0} is not followed by a document")]
    MissingDocument(u32),
    #[error("line {0}: {1}")]
    InvalidDocument(u32, SyntaxError),
    #[error("{reason}")]
    Rejected { status: StatusCode, reason: &'static str },
}

impl Item {
    /// Returns why the document is not stored, or `None` if nothing is known against it.
    pub fn failure(&self) -> Option<String> {
        self.failure.as_ref().map(Failure::to_string)
    }

    /// Records that the server did not store the document.
    pub fn reject(&mut self, status: StatusCode, reason: &'static str) {
        self.failure = Some(Failure::Rejected { status, reason });
    }
}

/// Decodes a bulk request. [`DocumentPush::positions`] maps each entry to its index in the returned items.
///
/// # Errors
/// Fails if no line of the body is an action.
pub fn decode(
    body: Bytes,
    default_index: &str,
    context: &DecodeContext,
    budget: &mut DecodeBudget,
) -> Result<(DocumentPush, Vec<Item>), DecodeError> {
    let body = repair_json(body, budget)?;
    let count = raw_items(&body).count();
    budget.try_reserve(count * (size_of::<Item>() + RESPONSE_ITEM_BYTES))?;

    let mut builder = PushBuilder::new(&body, context, count, budget)?;
    let mut indexes = Indexes { static_labels: &context.mapping.labels, by_name: HashMap::new() };
    let mut items = Vec::with_capacity(count);
    for (position, RawItem { line_number, action, document }) in (0..).zip(raw_items(&body)) {
        let name = match action {
            Some(action) => action.index_name(default_index),
            None => Some(default_index.into()),
        };
        let index = name.map(|name| indexes.get_or_insert(&name, budget)).transpose()?;

        let id = action.and_then(Action::id);
        let json_id = id.as_deref().map(|id| Value::from(id).to_string());
        // The ID is held twice: in the item and in the response.
        budget.try_reserve(json_id.as_ref().map_or(0, |id| 2 * id.len() + RESPONSE_ID_KEY_BYTES))?;

        let failure = match (action.map(|action| action.name), &index, document) {
            (None, ..) => Some(Failure::InvalidAction(line_number)),
            (Some("update" | "delete"), ..) => Some(Failure::UnsupportedAction),
            (_, None, _) => Some(Failure::InvalidIndex),
            (_, _, None) => Some(Failure::MissingDocument(line_number)),
            (_, Some(index), Some(Line { number, range })) => {
                let added = builder.add(position, range, &index.labels, id.as_deref(), budget)?;
                added.err().map(|error| Failure::InvalidDocument(number, error))
            }
        };
        items.push(Item { action: action.map_or("index", |action| action.name), index, json_id, failure });
    }

    if items.iter().all(|item| matches!(item.failure, Some(Failure::InvalidAction(_))))
        && let Some(failure) = items.first().and_then(|item| item.failure)
    {
        return Err(Error::invalid(format!("not a bulk request: {failure}")).into());
    }
    Ok((builder.finish(*budget)?, items))
}

/// Decodes a body that is one document. The entry is the same as for a bulk item with this `index` and `id`.
///
/// # Errors
/// `InvalidArgument` if the body is not a JSON object, or `index` is too long.
pub fn decode_single(
    body: Bytes,
    index: &str,
    id: Option<&str>,
    context: &DecodeContext,
    budget: &mut DecodeBudget,
) -> Result<DocumentPush, DecodeError> {
    if index.len() > MAX_INDEX_BYTES {
        return Err(Error::invalid(Failure::InvalidIndex.to_string()).into());
    }

    let body = repair_json(body, budget)?;
    let document = body.slice_ref(strip_bom(&body).trim_ascii());

    let index = Index::new(index, &context.mapping.labels);
    let mut builder = PushBuilder::new(&document, context, 1, budget)?;
    builder.add(0, 0..document.len(), &index.labels, id, budget)??;
    Ok(builder.finish(*budget)?)
}

/// Returns the JSON response for a single document that was stored. Typed clients require all of these fields.
pub fn single_response_body(index: &str, id: &str) -> String {
    let response = json!({
        "_index": index,
        "_id": id,
        "_version": 1,
        "result": "created",
        "_shards": {"total": 1, "successful": 1, "failed": 0},
        "_seq_no": 0,
        "_primary_term": 1,
    });
    response.to_string()
}

/// The lines of an item.
struct RawItem<'a> {
    line_number: u32,
    /// `None` if the line is not an action.
    action: Option<Action<'a>>,
    document: Option<Line>,
}

/// Pairs action lines with documents. Resynchronizes after a malformed action or a missing line, so that the
/// following items keep their documents.
fn raw_items(body: &[u8]) -> impl Iterator<Item = RawItem<'_>> {
    let mut lines = json_records(body);
    std::iter::from_fn(move || {
        let line = lines.next()?;
        let action = Action::parse(&body[line.range]);

        let mut following = lines.clone().map(|line| LineKind::new(&body[line.range]));
        let has_document = match action {
            Some(Action { name: "delete", .. }) => false,
            Some(_) => {
                // A document can look like an action. The next line therefore starts a new item only if it is
                // followed by a document of its own.
                let next_starts_item = following.next() == Some(LineKind::Action)
                    && following.next() == Some(LineKind::Document);
                !next_starts_item
            }
            // A malformed action is skipped together with its document.
            None => following.next() == Some(LineKind::Document),
        };
        let document = if has_document { lines.next() } else { None };
        Some(RawItem { line_number: line.number, action, document })
    })
}

/// What a line looks like, regardless of its position.
#[derive(PartialEq, Eq)]
enum LineKind {
    Action,
    Document,
}

impl LineKind {
    fn new(line: &[u8]) -> Self {
        if Action::parse(line).is_some() { Self::Action } else { Self::Document }
    }
}

/// An action line, such as `{"create":{"_index":"logs"}}`.
#[derive(Clone, Copy)]
struct Action<'a> {
    name: &'static str,
    /// A validated JSON object.
    parameters: &'a [u8],
}

impl<'a> Action<'a> {
    fn parse(line: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::lenient(line);
        reader.expect_byte(b'{', "an object").ok()?;
        let key = reader.read_raw().ok()?.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
        let name = ["index", "create", "update", "delete"].into_iter().find(|name| name.as_bytes() == key)?;

        reader.expect_colon().ok()?;
        let parameters = reader.read_raw().ok().filter(|raw| raw.starts_with(b"{"))?;
        reader.expect_byte(b'}', "the closing bracket").ok()?;
        reader.expect_end().ok()?;
        Some(Self { name, parameters })
    }

    /// Returns the `_id`, unless it is missing or empty.
    fn id(self) -> Option<Cow<'a, str>> {
        field_text(find_field(self.parameters, "_id").ok()??).filter(|id| !id.is_empty())
    }

    /// Returns `None` if the name is invalid.
    fn index_name(self, default_index: &'a str) -> Option<Cow<'a, str>> {
        let name = match find_field(self.parameters, "_index").ok()? {
            None | Some(b"null" | b"\"\"") => default_index.into(),
            Some(raw) if raw.starts_with(b"\"") => field_text(raw)?,
            Some(_) => return None,
        };
        (name.len() <= MAX_INDEX_BYTES).then_some(name)
    }
}

struct Indexes<'a> {
    static_labels: &'a Labels,
    by_name: HashMap<String, Arc<Index>>,
}

impl Indexes<'_> {
    /// Returns the index `name` for one more item. Each call charges `budget` for the name, because the response
    /// repeats it for every item.
    fn get_or_insert(&mut self, name: &str, budget: &mut DecodeBudget) -> Result<Arc<Index>, BudgetExceeded> {
        let index = match self.by_name.get(name) {
            Some(index) => index.clone(),
            None => {
                let index = Arc::new(Index::new(name, self.static_labels));
                // The name is held twice: as the key of the map and as JSON.
                budget.try_reserve(
                    2 * index.json_name.len() + index.labels.packed().len() + INDEX_OVERHEAD_BYTES,
                )?;
                self.by_name.insert(name.to_owned(), index.clone());
                index
            }
        };

        budget.try_reserve(index.json_name.len())?;
        Ok(index)
    }
}

/// Returns the JSON response to a bulk request.
pub fn response_body(items: &[Item]) -> String {
    let has_errors = items.iter().any(|item| item.failure.is_some());
    let mut out = format!(r#"{{"took":0,"errors":{has_errors},"items":["#);

    let mut reasons = 0;
    for (i, Item { action, index, json_id, failure }) in items.iter().enumerate() {
        let separator = if i > 0 { "," } else { "" };
        let index = index.as_ref().map_or("\"\"", |index| &index.json_name);
        let status = match failure {
            None => StatusCode::CREATED,
            Some(Failure::Rejected { status, .. }) => *status,
            Some(_) => StatusCode::BAD_REQUEST,
        };

        // Writing to a string cannot fail.
        let _ = write!(out, r#"{separator}{{"{action}":{{"_index":{index},"status":{}"#, status.as_u16());
        if let Some(id) = json_id {
            let _ = write!(out, r#","_id":{id}"#);
        }
        if let Some(failure) = failure {
            let _ = write!(out, r#","error":{{"type":"{}""#, error_type(status));
            if reasons < MAX_REASONS {
                reasons += 1;
                let _ = write!(out, r#","reason":{}"#, Value::from(failure.to_string()));
            }
            out.push('}');
        }
        out.push_str("}}");
    }
    out + "]}"
}

/// Returns Elasticsearch's name for an error. Some shippers decide by this name whether to retry.
pub fn error_type(status: StatusCode) -> &'static str {
    match status {
        StatusCode::TOO_MANY_REQUESTS => "es_rejected_execution_exception",
        StatusCode::BAD_REQUEST => "illegal_argument_exception",
        _ => "exception",
    }
}
