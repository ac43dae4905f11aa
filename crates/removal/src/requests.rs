//! The list of a tenant's delete requests. Pure functions make the next list from the last one.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_model::removal::DeleteRule;
use skald_model::time::SECOND;
use skald_model::{Error, Kind, Result, TimeRange, Timestamp};

/// Requests stay in the list for this long after they were carried out, because the log of an ingester may hold entries that
/// are as old.
pub const REMEMBERED_FOR: Duration = Duration::from_secs(35 * 24 * 3600);
/// The most requests of a tenant that are not carried out yet. Each query has to apply all of them.
pub const OPEN_MAX: usize = 1000;
/// The longest query of a request, in bytes.
pub const QUERY_BYTES_MAX: usize = 16 << 10;

/// The version of the list's format.
const FORMAT: u32 = 1;

/// A delete request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteRequest {
    /// The name of the request.
    pub id: String,
    /// The query as the client sent it.
    pub query: String,
    /// The first nanosecond of the range.
    pub start: Timestamp,
    /// The last nanosecond of the range.
    pub end: Timestamp,
    /// The time at which the request was accepted, in nanoseconds.
    pub created: Timestamp,
    /// The generation of the list in which the request appeared.
    pub generation: u64,
    /// The time at which the request was marked as carried out, in nanoseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processed: Option<Timestamp>,
}

/// All requests of a tenant at one generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteList {
    /// The version of the format.
    format: u32,
    /// The number of this list; 0 before there was any request.
    pub generation: u64,
    /// The requests in order of their generation.
    pub requests: Vec<DeleteRequest>,
    /// The second in which the newest request was accepted that has left the list; 0 if none has.
    #[serde(default)]
    pub forgotten: i64,
}

impl Default for DeleteList {
    fn default() -> Self {
        Self { format: FORMAT, generation: 0, requests: Vec::new(), forgotten: 0 }
    }
}

impl DeleteRequest {
    /// Returns the request as queries apply it.
    pub fn rule(&self) -> DeleteRule {
        DeleteRule {
            generation: self.generation,
            accepted: self.accepted(),
            range: TimeRange::inclusive(self.start, self.end),
            query: self.query.as_str().into(),
        }
    }

    /// The second in which the request was accepted.
    pub fn accepted(&self) -> i64 {
        self.created.div_euclid(SECOND)
    }

    /// Returns true if the request can no longer be cancelled at `now`, so that it may be carried out.
    pub fn is_final(&self, now: Timestamp, cancel_period: Duration) -> bool {
        self.processed.is_some() || now >= self.final_at(cancel_period)
    }

    /// The time from which the request can no longer be cancelled.
    pub fn final_at(&self, cancel_period: Duration) -> Timestamp {
        self.created.saturating_add(nanos(cancel_period))
    }
}

impl DeleteList {
    /// Parses a list.
    ///
    /// # Errors
    /// The reason, if the list is damaged or has a newer format.
    pub fn parse(bytes: &[u8]) -> std::result::Result<Self, String> {
        let list: Self = serde_json::from_slice(bytes).map_err(|e| e.to_string())?;
        match list.format {
            FORMAT => Ok(list),
            other => Err(format!("it has format {other}, and this version reads format {FORMAT}")),
        }
    }

    /// Serializes the list with a checksum.
    pub fn encode(&self) -> bytes::Bytes {
        skald_storage::checksum::to_json(self, self.generation as i64).expect("a list is plain data")
    }

    /// Returns the next list if a request has been processed for longer than [`REMEMBERED_FOR`].
    pub fn without_expired(&self, now: Timestamp) -> Option<Self> {
        Some(self.next(now)).filter(|next| next.requests.len() < self.requests.len())
    }

    /// Returns the request called `id`.
    pub fn find(&self, id: &str) -> Option<&DeleteRequest> {
        self.requests.iter().find(|r| r.id == id)
    }

    /// Returns the next list with one more request; `None` if the request is in the list already.
    ///
    /// # Errors
    /// If too many requests are not carried out yet.
    pub fn with(&self, request: DeleteRequest, now: Timestamp) -> Result<Option<Self>> {
        if self.find(&request.id).is_some() {
            return Ok(None);
        }
        let open = self.requests.iter().filter(|r| r.processed.is_none()).count();
        if open >= OPEN_MAX {
            let text = format!(
                "too many delete requests are waiting to be carried out ({open}, limit {OPEN_MAX}); cancel some, or use \
                 fewer requests with wider selectors"
            );
            return Err(Error::limit(text, Duration::from_secs(60)));
        }
        let mut next = self.next(now);
        next.requests.push(DeleteRequest { generation: next.generation, ..request });
        Ok(Some(next))
    }

    /// Returns the next list without the request called `id`. `is_begun` returns true if a part of a request has been carried out.
    ///
    /// # Errors
    /// If the request is not in the list, or has been carried out. The texts are Loki's.
    pub fn without(
        &self,
        id: &str,
        force: bool,
        now: Timestamp,
        is_begun: impl FnOnce(&DeleteRequest) -> bool,
    ) -> Result<Self> {
        let request = self
            .find(id)
            .ok_or_else(|| Error::new(Kind::NotFound, "could not find delete request with given id"))?;
        if request.processed.is_some() {
            return Err(Error::invalid(
                "deletion of request which is in process or already processed is not allowed",
            ));
        }
        if !force && is_begun(request) {
            return Err(Error::invalid(
                "Unable to cancel partially completed delete request. To force, use the ?force query parameter",
            ));
        }
        let mut next = self.next(now);
        next.requests.retain(|r| r.id != id);
        Ok(next)
    }

    /// Returns the next list, with the requests called `ids` marked as carried out; `None` if that changes nothing.
    pub fn with_processed(&self, ids: &[String], now: Timestamp) -> Option<Self> {
        let open = |r: &DeleteRequest| r.processed.is_none() && ids.contains(&r.id);
        if !self.requests.iter().any(open) {
            return None;
        }
        let mut next = self.next(now);
        for request in next.requests.iter_mut().filter(|r| open(r)) {
            request.processed = Some(now);
        }
        Some(next)
    }

    /// Returns the requests that may be carried out at `now`, and the generation up to which these are all requests.
    pub fn ready(&self, now: Timestamp, cancel_period: Duration) -> (&[DeleteRequest], u64) {
        // Only those before the first request that may still be cancelled: a block knows one number, up to which all requests
        // have been carried out.
        match self.requests.iter().position(|r| !r.is_final(now, cancel_period)) {
            Some(first) => (&self.requests[..first], self.requests[first].generation - 1),
            None => (&self.requests, self.generation),
        }
    }

    /// Returns the same list under a later number, because its own was taken.
    pub fn numbered(mut self, generation: u64) -> Self {
        let new = self.requests.iter_mut().filter(|r| r.generation == self.generation);
        new.for_each(|r| r.generation = generation);
        Self { generation, ..self }
    }

    /// Returns a list with the next number, without requests that were carried out long ago.
    fn next(&self, now: Timestamp) -> Self {
        let mut next = self.clone();
        next.generation += 1;
        let oldest = now.saturating_sub(nanos(REMEMBERED_FOR));
        next.requests.retain(|r| {
            let stays = r.processed.is_none_or(|at| at >= oldest);
            if !stays {
                next.forgotten = next.forgotten.max(r.accepted());
            }
            stays
        });
        next
    }
}

pub(crate) fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
