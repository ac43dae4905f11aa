//! Push endpoints for newline-delimited formats: plain [`text`], [`json_lines`] and Elasticsearch [`bulk`].
//!
//! Each line or document is stored verbatim as the line of an entry, so `| json` can extract all of its fields.
//! Request parameters select the fields that supply the timestamp and labels. Entries point into the request
//! body, which is copied only to repair invalid Unicode.
//!
//! # Guarantees
//!
//! - A record that cannot be stored is reported, and does not affect the others.
//! - Equal records of one request are all stored, in order.
//! - A request whose records have their own timestamps is stored once, even if it is sent again.

mod builder;
pub(crate) mod bulk;
pub(crate) mod elasticsearch;
pub(crate) mod json_lines;
mod mapping;
mod repair;
pub(crate) mod text;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, header};
use skald_model::{Error, Limits, TenantId};

use self::mapping::FieldMapping;
use super::arrival::ArrivalClock;
use super::decode_budget::{DecodeBudget, DecodeError};
use super::encoding::Compression;
use super::state::{PushState, decode_with_budget};
use crate::body::budget::BodyReservation;
use crate::request::context::RequestContext;

/// What a decoder needs besides the body.
struct DecodeContext {
    mapping: FieldMapping,
    limits: Arc<Limits>,
    arrival: Arc<ArrivalClock>,
}

/// A request whose body has been read and decompressed.
struct Upload {
    tenant: TenantId,
    body: Bytes,
    context: Arc<DecodeContext>,
    /// Accounts for the body and everything decoded from it, until the upload is dropped.
    reservation: BodyReservation,
}

impl Upload {
    async fn read(state: &PushState, request: RequestContext) -> Result<Self, Error> {
        let tenant = request.tenant()?;
        let limits = state.limits.for_tenant(&tenant);
        let mapping = FieldMapping::from_params(&request.params, &limits)?;
        let (body, mut reservation) = state.read_body(&request).await?;
        let body =
            state.decompress(&mut reservation, body, parse_content_encoding(&request.parts.headers)?).await?;
        let context = Arc::new(DecodeContext { mapping, limits, arrival: state.arrival.clone() });
        Ok(Self { tenant, body, context, reservation })
    }

    /// Runs `decode`, which typically allocates up to `estimate` bytes, and reserves what it did allocate.
    async fn decode<T: Send + 'static>(
        &mut self,
        estimate: usize,
        decode: impl Fn(Bytes, &DecodeContext, &mut DecodeBudget) -> Result<T, DecodeError> + Send + 'static,
    ) -> Result<T, Error> {
        let (body, context) = (self.body.clone(), self.context.clone());
        let work = move |mut budget: DecodeBudget| {
            let available_bytes = budget.remaining_bytes;
            let decoded = decode(body.clone(), &context, &mut budget)?;
            Ok((decoded, available_bytes - budget.remaining_bytes))
        };
        let (reservation, budget) = (&mut self.reservation, DecodeBudget::from_limits(&self.context.limits));
        let body_bytes = reservation.bytes();
        let estimate = (estimate + 4096).min(reservation.max_growth_bytes());
        let (decoded, used_bytes) = decode_with_budget(reservation, estimate, budget, work).await?;
        reservation.shrink_to(body_bytes + used_bytes);
        Ok(decoded)
    }
}

fn parse_content_encoding(headers: &HeaderMap) -> Result<Compression, Error> {
    match headers.get(header::CONTENT_ENCODING).map_or(&b""[..], |v| v.as_bytes()) {
        b"" | b"identity" => Ok(Compression::None),
        b"gzip" => Ok(Compression::Gzip),
        b"deflate" => Ok(Compression::Zlib),
        b"zstd" => Ok(Compression::Zstd),
        other => {
            let other = String::from_utf8_lossy(other);
            Err(Error::invalid(format!("Content-Encoding \"{other}\" not supported")))
        }
    }
}

/// A line of the body, without its terminator.
#[derive(Clone, Debug)]
struct Line {
    /// Starts at 1.
    number: u32,
    range: Range<usize>,
}

/// Yields the lines of `body`, which end with LF or CRLF. The last line needs no terminator.
fn lines(body: &[u8]) -> impl Iterator<Item = Line> + Clone {
    let (mut start, mut number) = (0, 0);
    std::iter::from_fn(move || {
        let rest = body.get(start..).filter(|rest| !rest.is_empty())?;
        let len = memchr::memchr(b'\n', rest).unwrap_or(rest.len());
        let range = start..start + len - usize::from(rest[..len].ends_with(b"\r"));
        (start, number) = (start + len + 1, number + 1);
        Some(Line { number, range })
    })
}

/// Yields the lines of newline-delimited JSON: skips blank lines and byte order marks.
fn json_records(body: &[u8]) -> impl Iterator<Item = Line> + Clone {
    const BOM: &[u8] = "\u{feff}".as_bytes();
    lines(body).filter_map(|mut line| {
        if body[line.range.clone()].starts_with(BOM) {
            line.range.start += BOM.len();
        }
        (!body[line.range.clone()].trim_ascii().is_empty()).then_some(line)
    })
}

#[cfg(test)]
mod tests;
