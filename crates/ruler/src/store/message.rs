//! A group as Loki's rule store has it, in protobuf. Fields from 100 on are Skald's own, and Loki ignores them.

use std::time::Duration;

use prost::Message;

use crate::rules::{Pairs, Rule, RuleGroup};

/// The tag of the leading `fixed32` field 2000, a CRC-32 of the rest. Loki skips the field and does not write it.
const CHECKSUM_TAG: [u8; 2] = [0x85, 0x7d];

#[derive(Clone, PartialEq, Message)]
struct GroupMessage {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    namespace: String,
    #[prost(message, tag = "3")]
    interval: Option<PeriodMessage>,
    #[prost(message, repeated, tag = "4")]
    rules: Vec<RuleMessage>,
    #[prost(string, tag = "6")]
    user: String,
    #[prost(int64, tag = "10")]
    limit: i64,
    #[prost(message, tag = "100")]
    query_offset: Option<PeriodMessage>,
    #[prost(message, repeated, tag = "101")]
    labels: Vec<PairMessage>,
}

#[derive(Clone, PartialEq, Message)]
struct RuleMessage {
    #[prost(string, tag = "1")]
    expr: String,
    #[prost(string, tag = "2")]
    record: String,
    #[prost(string, tag = "3")]
    alert: String,
    #[prost(message, tag = "4")]
    hold: Option<PeriodMessage>,
    #[prost(message, repeated, tag = "5")]
    labels: Vec<PairMessage>,
    #[prost(message, repeated, tag = "6")]
    annotations: Vec<PairMessage>,
    #[prost(message, tag = "100")]
    keep_firing_for: Option<PeriodMessage>,
}

#[derive(Clone, PartialEq, Message)]
struct PairMessage {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

/// `google.protobuf.Duration`
#[derive(Clone, Copy, PartialEq, Message)]
struct PeriodMessage {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

/// Writes a group of a tenant.
pub(super) fn encode(tenant: &str, namespace: &str, group: &RuleGroup) -> Vec<u8> {
    let RuleGroup { name, interval, query_offset, limit, labels, rules } = group;
    let rule = |rule: &Rule| RuleMessage {
        expr: rule.expr.clone(),
        record: rule.record.clone(),
        alert: rule.alert.clone(),
        hold: Some(period_message(rule.hold.unwrap_or_default())),
        labels: pair_messages(&rule.labels),
        annotations: pair_messages(&rule.annotations),
        keep_firing_for: rule.keep_firing_for.map(period_message),
    };
    let message = GroupMessage {
        name: name.clone(),
        namespace: namespace.to_owned(),
        interval: Some(period_message(interval.unwrap_or_default())),
        rules: rules.iter().map(rule).collect(),
        user: tenant.to_owned(),
        limit: *limit,
        query_offset: query_offset.map(period_message),
        labels: pair_messages(labels),
    };
    let message = message.encode_to_vec();
    [&CHECKSUM_TAG[..], &crc32fast::hash(&message).to_le_bytes(), &message].concat()
}

/// Reads a group.
///
/// # Errors
/// Fails if the bytes are no group.
pub fn decode(bytes: &[u8]) -> Result<RuleGroup, String> {
    if let Some((crc, rest)) = bytes.strip_prefix(&CHECKSUM_TAG).and_then(<[u8]>::split_first_chunk)
        && *crc != crc32fast::hash(rest).to_le_bytes()
    {
        return Err("checksum mismatch".into());
    }
    let message = GroupMessage::decode(bytes).map_err(|e| e.to_string())?;
    if message.name.is_empty() {
        return Err("the group has no name".into());
    }
    let rule = |rule: RuleMessage| Rule {
        record: rule.record,
        alert: rule.alert,
        expr: rule.expr,
        hold: period(rule.hold),
        keep_firing_for: period(rule.keep_firing_for),
        labels: pairs(rule.labels),
        annotations: pairs(rule.annotations),
    };
    Ok(RuleGroup {
        name: message.name,
        interval: period(message.interval),
        query_offset: period(message.query_offset),
        limit: message.limit,
        labels: pairs(message.labels),
        rules: message.rules.into_iter().map(rule).collect(),
    })
}

fn period_message(period: Duration) -> PeriodMessage {
    PeriodMessage {
        seconds: i64::try_from(period.as_secs()).unwrap_or(i64::MAX),
        nanos: period.subsec_nanos() as i32,
    }
}

/// Returns the period; `None` if it is missing or zero, which mean the same.
fn period(message: Option<PeriodMessage>) -> Option<Duration> {
    let PeriodMessage { seconds, nanos } = message?;
    let period = Duration::new(seconds.max(0).unsigned_abs(), nanos.clamp(0, 999_999_999).unsigned_abs());
    (!period.is_zero()).then_some(period)
}

fn pair_messages(pairs: &Pairs) -> Vec<PairMessage> {
    pairs.iter().map(|(name, value)| PairMessage { name: name.clone(), value: value.clone() }).collect()
}

fn pairs(messages: Vec<PairMessage>) -> Pairs {
    messages.into_iter().map(|PairMessage { name, value }| (name, value)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_lost() {
        let pairs = |name: &str| Pairs::from([(name.to_owned(), "x".to_owned())]);
        let rule = Rule {
            alert: "A".into(),
            expr: "1".into(),
            hold: Some(Duration::from_millis(1500)),
            keep_firing_for: Some(Duration::from_secs(60)),
            labels: pairs("l"),
            annotations: pairs("a"),
            ..Rule::default()
        };
        let group = RuleGroup {
            name: "g".into(),
            interval: Some(Duration::from_secs(1)),
            query_offset: Some(Duration::from_secs(2)),
            limit: 3,
            labels: pairs("team"),
            rules: vec![rule, Rule::default()],
        };
        let stored = encode("t", "ns", &group);
        assert_eq!(decode(&stored).unwrap(), group);
        assert_eq!(decode(&stored[6..]).unwrap(), group, "without a checksum");
        assert!((0..stored.len()).all(|length| decode(&stored[..length]).is_err()));
    }
}
