//! Protobuf encoding of [`Rejections`].

use std::time::Duration;

use skald_model::text::truncated;
use skald_model::{Error, Kind, Result};

use super::error::MAX_MESSAGE_BYTES;
use super::proto;
use crate::{DiscardReason, Rejections};

/// The reason code of an entry that was not rejected.
const STORED: u8 = 0;

pub(super) fn to_proto(rejections: &Rejections) -> proto::Rejections {
    let mut reasons = Vec::new();
    for (index, reason) in rejections.iter() {
        reasons.resize(index, STORED);
        reasons.push(reason as u8);
    }

    let mut message = proto::Rejections { reasons: reasons.into(), ..proto::Rejections::default() };
    for error in rejections.errors() {
        let text = truncated(&error.message, MAX_MESSAGE_BYTES);
        if error.kind == Kind::LimitExceeded {
            message.retryable_error = text;
            message.retry_after_ms = error.retry_after.map_or(0, |delay| delay.as_millis() as u64);
        } else {
            message.permanent_error = text;
            message.blocked_status = if let Kind::Blocked(status) = error.kind { status.into() } else { 0 };
        }
    }
    message
}

/// Decodes rejections. A missing message means that all entries were stored.
///
/// # Errors
/// Fails on an unknown reason, because the caller cannot tell whether to send that entry again.
pub(super) fn from_proto(message: Option<proto::Rejections>) -> Result<Rejections> {
    let proto::Rejections { reasons, permanent_error, blocked_status, retryable_error, retry_after_ms } =
        message.unwrap_or_default();

    let mut rejections = Rejections::default();
    for (index, &code) in reasons.iter().enumerate() {
        if code != STORED {
            rejections.reject(index..index + 1, decode_reason(code)?);
        }
    }

    if !permanent_error.is_empty() {
        let kind = match u16::try_from(blocked_status) {
            Ok(0) | Err(_) => Kind::InvalidArgument,
            Ok(status) => Kind::Blocked(status),
        };
        rejections.set_error(Error::new(kind, permanent_error));
    }
    if !retryable_error.is_empty() {
        rejections.set_error(Error::limit(retryable_error, Duration::from_millis(retry_after_ms)));
    }
    Ok(rejections)
}

fn decode_reason(code: u8) -> Result<DiscardReason> {
    let reason = DiscardReason::ALL.iter().copied().find(|reason| *reason as u8 == code);
    reason.ok_or_else(|| Error::internal(format!("peer rejected an entry for the unknown reason {code}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_round_trip() {
        let mut rejections = Rejections::default();
        assert_eq!(to_proto(&rejections), proto::Rejections::default());
        for (index, reason) in DiscardReason::ALL.iter().enumerate() {
            rejections.reject(3 * index + 1..3 * index + 3, *reason);
        }
        rejections.set_error(Error::new(Kind::Blocked(260), "blocked"));
        rejections.set_error(Error::limit("slow down", Duration::from_secs(60)));
        let decoded = from_proto(Some(to_proto(&rejections))).unwrap();
        assert_eq!(format!("{decoded:?}"), format!("{rejections:?}"));
    }

    #[test]
    fn unknown_reason_fails_push() {
        let message = proto::Rejections { reasons: vec![0, 200].into(), ..proto::Rejections::default() };
        assert_eq!(from_proto(Some(message)).unwrap_err().kind, Kind::Internal);
    }
}
