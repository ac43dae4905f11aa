//! A tenant's list of delete requests. Lists are immutable: each change produces a new list with the next
//! [generation](skald_model::removal).
//!
//! A request can be cancelled during its cancel period, and is *final* afterwards. It is *processed* once its entries
//! have been removed from all blocks, and is *purged* from the list [`PROCESSED_RETENTION`] later.
//!
//! A client's request is followed in the list by its *companion*, which erases the [events] that may quote the deleted
//! entries. Clients see the two as one request.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::removal::DeleteRule;
use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Error, Kind, Result, TimeRange, Timestamp, events};
use skald_storage::table::BlockOrigin;

use crate::quotes::select_events;

/// How long processed requests stay in the list. An ingester that replays an old WAL can bring back entries
/// that were already deleted, and it needs the requests to delete those entries again.
pub const PROCESSED_RETENTION: Duration = Duration::from_hours(35 * 24);
/// The maximum number of unprocessed requests per tenant. Every query must apply all of them.
pub const MAX_PENDING: usize = 1000;
/// The maximum length of a request's query, in bytes.
pub const MAX_QUERY_BYTES: usize = 16 << 10;
/// How far the clocks of senders may be ahead: the default of `creation_grace_period`.
pub const OPEN_END_ALLOWANCE: Duration = Duration::from_secs(600);

/// The ID of a companion is that of its request with this suffix.
const COMPANION_SUFFIX: &str = "-events";
const FORMAT_VERSION: u32 = 1;
/// The retry delay suggested to a client whose tenant has too many pending requests.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// A delete request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteRequest {
    /// The unique ID of the request.
    pub id: String,
    /// The query as the client sent it.
    pub query: String,
    /// The start of the time range, inclusive, in nanoseconds.
    pub start: Timestamp,
    /// The end of the time range, inclusive, in nanoseconds.
    pub end: Timestamp,
    /// Whether the client gave no end, so that the range reaches [`OPEN_END_ALLOWANCE`] past the present.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_open_ended: bool,
    /// The time at which the request was accepted, in nanoseconds.
    pub created: Timestamp,
    /// The request applies only to entries received up to this Unix second. If `None`, the second of `created` is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<i64>,
    /// The generation of the first list that contained the request.
    pub generation: u64,
    /// The time at which the request was marked as processed, in nanoseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processed: Option<Timestamp>,
}

skald_config::with_defaults! {
    /// All requests of a tenant at one generation.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    pub struct DeleteList {
        /// The format version.
        format: u32 = FORMAT_VERSION,
        /// The generation of this list; 0 before the first request.
        pub generation: u64 = 0,
        /// The requests in order of their generation.
        pub requests: Vec<DeleteRequest> = Vec::new(),
        /// The Unix second at which the newest purged request was accepted; 0 if none has been purged.
        #[serde(default)]
        pub forgotten: i64 = 0,
        /// The generation of the request that deleted the whole tenant, if any. That request is never purged.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub tenant_deleted: Option<u64> = None,
        /// The generation of the newest ordinary request that a deletion of the tenant has replaced, if any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub last_replaced: Option<u64> = None,
    }
}

/// The leading requests of a list that can no longer be cancelled.
#[derive(Clone, Copy, Debug, Default)]
pub struct FinalPrefix<'a> {
    /// The requests, in list order.
    pub requests: &'a [DeleteRequest],
    /// The highest generation up to which all requests are in the prefix.
    pub generation: u64,
}

/// The reason why a stored list cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    /// The file is not a list in JSON.
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
    /// The list has this unknown format version.
    #[error("unsupported format {0}, this version reads format {FORMAT_VERSION}")]
    UnsupportedFormat(u32),
}

impl DeleteRequest {
    /// Returns the request in the form that queries apply.
    pub fn rule(&self) -> DeleteRule {
        let end = if self.is_open_ended {
            self.end.max(self.accepted().saturating_mul(SECOND)).plus(OPEN_END_ALLOWANCE)
        } else {
            self.end
        };
        DeleteRule {
            generation: self.generation,
            accepted: self.accepted(),
            range: TimeRange::inclusive(self.start, end),
            query: self.query.as_str().into(),
        }
    }

    /// Returns the latest receive time to which the request applies, in Unix seconds.
    pub fn accepted(&self) -> i64 {
        self.fence.unwrap_or(self.created.div_euclid(SECOND))
    }

    /// Returns whether a block with `origin` was received before the request, and has not been rewritten for it.
    pub fn covers(&self, origin: &BlockOrigin) -> bool {
        origin.delete_generation < self.generation && origin.min_received <= self.accepted()
    }

    /// Returns whether the cancel period has ended at `now`, so matching entries may be physically removed.
    pub fn is_final(&self, now: Timestamp, cancel_period: Duration) -> bool {
        self.processed.is_some() || now >= self.final_at(cancel_period)
    }

    /// Returns the time at which the cancel period ends.
    pub fn final_at(&self, cancel_period: Duration) -> Timestamp {
        self.created.plus(cancel_period)
    }

    /// Returns `true` if this is the companion of another request.
    pub fn is_companion(&self) -> bool {
        self.id.ends_with(COMPANION_SUFFIX)
    }

    /// Returns the companion of the request, or `None` if the request is invalid or selects only events.
    ///
    /// It reaches back only [`events::MAX_LEAD`] before the request, because the compactor rewrites all blocks in its range that
    /// have events. The monitor erases the few older events that draw on the deleted entries.
    pub(crate) fn companion(&self) -> Option<Self> {
        Some(Self {
            id: format!("{}{COMPANION_SUFFIX}", self.id),
            query: select_events(&self.query, self.rule().range)?,
            start: self.start.minus(events::MAX_LEAD),
            // An event can be dated by a sender's clock, which may be far ahead.
            end: Timestamp::MAX,
            is_open_ended: false,
            ..self.clone()
        })
    }

    fn is_unprocessed_among(&self, ids: &[String]) -> bool {
        self.processed.is_none() && ids.contains(&self.id)
    }
}

impl DeleteList {
    /// Parses a list from JSON.
    ///
    /// # Errors
    /// Fails if the list is corrupt or has an unsupported format version.
    pub fn parse(bytes: &[u8]) -> std::result::Result<Self, ParseError> {
        let list: Self = serde_json::from_slice(bytes)?;
        match list.format {
            FORMAT_VERSION => Ok(list),
            other => Err(ParseError::UnsupportedFormat(other)),
        }
    }

    /// Serializes the list with a checksum.
    pub fn encode(&self) -> bytes::Bytes {
        skald_storage::checksum::to_json(self, self.generation as i64).expect("delete list is serializable")
    }

    /// Returns the next list without the requests that were processed more than [`PROCESSED_RETENTION`] ago;
    /// `None` if there are none.
    pub fn without_expired(&self, now: Timestamp) -> Option<Self> {
        let next = self.next(now);
        let has_purged = next.requests.len() < self.requests.len();
        has_purged.then_some(next)
    }

    /// Returns the request with `id`.
    pub fn find(&self, id: &str) -> Option<&DeleteRequest> {
        self.requests.iter().find(|r| r.id == id)
    }

    /// Returns the next list with `request` added; `None` if a request with its ID is already in the list.
    ///
    /// # Errors
    /// Fails if [`MAX_PENDING`] requests are already pending.
    pub fn with_request(&self, request: DeleteRequest, now: Timestamp) -> Result<Option<Self>> {
        if self.find(&request.id).is_some() {
            return Ok(None);
        }

        let pending = self.requests.iter().filter(|r| r.processed.is_none() && !r.is_companion()).count();
        if pending >= MAX_PENDING {
            let message = format!(
                "too many pending delete requests ({pending}, limit {MAX_PENDING}); cancel some, or use fewer requests \
                 with wider selectors"
            );
            return Err(Error::limit(message, RETRY_AFTER));
        }

        let mut next = self.next(now);
        next.requests.push(DeleteRequest { generation: next.generation, ..request });
        Ok(Some(next))
    }

    /// Like [`Self::with_request`], but also adds the request's companion.
    pub(crate) fn with_client_request(
        &self,
        request: &DeleteRequest,
        now: Timestamp,
    ) -> Result<Option<Self>> {
        let Some(mut next) = self.with_request(request.clone(), now)? else { return Ok(None) };
        let generation = next.generation;
        next.requests.extend(request.companion().map(|companion| DeleteRequest { generation, ..companion }));
        Ok(Some(next))
    }

    /// Returns the next list, which has only one request: the final one `id`, for all entries that were received up to
    /// the Unix second `fence`. The earlier requests go, because their queries may quote the tenant's text. Returns
    /// `None` if the list already has the request.
    pub fn with_tenant_deleted(&self, id: &str, fence: i64, now: Timestamp) -> Option<Self> {
        if self.find(id).is_some() {
            return None;
        }

        // The pushes that follow a request are stamped with the second after its fence.
        let after_requests = self.requests.iter().map(|request| request.accepted().saturating_add(1));
        let generation = self.generation + 1;
        let request = DeleteRequest {
            id: id.to_owned(),
            query: "{}".to_owned(),
            start: 0,
            end: Timestamp::MAX,
            is_open_ended: false,
            created: now,
            fence: Some(after_requests.fold(fence, i64::max)),
            generation,
            processed: Some(now),
        };

        let generations = self.requests.iter().map(|request| Some(request.generation));
        let last_replaced =
            generations.filter(|other| *other != self.tenant_deleted).fold(self.last_replaced, Option::max);
        Some(Self {
            generation,
            requests: vec![request],
            tenant_deleted: Some(generation),
            last_replaced,
            ..Self::default()
        })
    }

    /// Returns the request that deleted the whole tenant, if any.
    pub fn tenant_request(&self) -> Option<&DeleteRequest> {
        self.requests.iter().find(|request| Some(request.generation) == self.tenant_deleted)
    }

    /// Cancels the request with `id` and returns the next list. `has_started` reports whether a request is
    /// partly processed.
    ///
    /// # Errors
    /// Fails with Loki's messages if the request is unknown, is processed, or has started and `force` is not
    /// set.
    pub fn without_request(
        &self,
        id: &str,
        force: bool,
        now: Timestamp,
        has_started: impl FnOnce(&DeleteRequest) -> bool,
    ) -> Result<Self> {
        let request = self
            .find(id)
            .filter(|request| !request.is_companion())
            .ok_or_else(|| Error::new(Kind::NotFound, "could not find delete request with given id"))?;
        if request.processed.is_some() {
            return Err(Error::invalid(
                "deletion of request which is in process or already processed is not allowed",
            ));
        }
        if !force && has_started(request) {
            return Err(Error::invalid(
                "Unable to cancel partially completed delete request. To force, use the ?force query parameter",
            ));
        }

        let mut next = self.next(now);
        next.requests.retain(|r| r.id.trim_end_matches(COMPANION_SUFFIX) != id);
        Ok(next)
    }

    /// Returns the next list with the requests `ids` marked as processed; `None` if that changes nothing.
    pub fn with_processed(&self, ids: &[String], now: Timestamp) -> Option<Self> {
        if !self.requests.iter().any(|request| request.is_unprocessed_among(ids)) {
            return None;
        }

        let mut next = self.next(now);
        for request in next.requests.iter_mut().filter(|request| request.is_unprocessed_among(ids)) {
            request.processed = Some(now);
        }
        Some(next)
    }

    /// Returns the longest prefix of requests that are final at `now`.
    pub fn final_prefix(&self, now: Timestamp, cancel_period: Duration) -> FinalPrefix<'_> {
        // Stop at the first cancellable request: a block records a single generation, up to which all
        // requests have been applied.
        match self.requests.iter().position(|r| !r.is_final(now, cancel_period)) {
            Some(first) => FinalPrefix {
                requests: &self.requests[..first],
                generation: self.requests[first].generation - 1,
            },
            None => FinalPrefix { requests: &self.requests, generation: self.generation },
        }
    }

    /// Gives the list a later generation, for use when another writer has already stored a list under the
    /// current one. The requests that this list added move to the new generation too.
    pub fn renumbered(mut self, generation: u64) -> Self {
        for request in &mut self.requests {
            if request.generation == self.generation {
                request.generation = generation;
            }
        }
        if self.tenant_deleted == Some(self.generation) {
            self.tenant_deleted = Some(generation);
        }
        Self { generation, ..self }
    }

    /// Returns the next generation, without the requests that are past [`PROCESSED_RETENTION`].
    fn next(&self, now: Timestamp) -> Self {
        let mut next = self.clone();
        next.generation += 1;

        let oldest = now.minus(PROCESSED_RETENTION);
        let is_expired = |request: &mut DeleteRequest| {
            request.processed.is_some_and(|at| at < oldest) && Some(request.generation) != self.tenant_deleted
        };
        for purged in next.requests.extract_if(.., is_expired) {
            next.forgotten = next.forgotten.max(purged.accepted());
        }
        next
    }
}

#[cfg(test)]
mod tests;
