//! Protobuf encoding of a rule group, compatible with Loki's `RuleGroupDesc`. Field numbers from 100 up are
//! Skald extensions, which Loki ignores. A map has the same encoding as Loki's repeated pairs of a name and a value.

use std::time::Duration;

use anyhow::bail;
use prost::Message;
use skald_rpc::rules::Owner;

use crate::rules::{Pairs, Rule, RuleGroup};

/// The tag of the leading `fixed32` field 2000, a CRC-32 of the rest. Loki skips the field and does not write it.
const CHECKSUM_TAG: [u8; 2] = [0x85, 0x7d];

#[derive(Clone, PartialEq, Message)]
struct RuleGroupDesc {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    namespace: String,
    #[prost(message, tag = "3")]
    interval: Option<ProtoDuration>,
    #[prost(message, repeated, tag = "4")]
    rules: Vec<RuleDesc>,
    #[prost(string, tag = "6")]
    user: String,
    #[prost(int64, tag = "10")]
    limit: i64,
    #[prost(message, tag = "100")]
    query_offset: Option<ProtoDuration>,
    #[prost(btree_map = "string, string", tag = "101")]
    labels: Pairs,
    /// The text form of the label policy; empty if the group is unrestricted.
    #[prost(string, tag = "102")]
    policy: String,
    #[prost(message, optional, tag = "103")]
    owner: Option<OwnerDesc>,
}

#[derive(Clone, PartialEq, Message)]
struct OwnerDesc {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    identity: String,
}

#[derive(Clone, PartialEq, Message)]
struct RuleDesc {
    #[prost(string, tag = "1")]
    expr: String,
    #[prost(string, tag = "2")]
    record: String,
    #[prost(string, tag = "3")]
    alert: String,
    #[prost(message, tag = "4")]
    hold_duration: Option<ProtoDuration>,
    #[prost(btree_map = "string, string", tag = "5")]
    labels: Pairs,
    #[prost(btree_map = "string, string", tag = "6")]
    annotations: Pairs,
    #[prost(message, tag = "100")]
    keep_firing_for: Option<ProtoDuration>,
}

/// `google.protobuf.Duration`
#[derive(Clone, Copy, PartialEq, Message)]
struct ProtoDuration {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

/// Encodes a rule group, prefixed with its checksum.
pub(super) fn encode(tenant: &str, namespace: &str, group: &RuleGroup) -> Vec<u8> {
    let RuleGroup { name, interval, query_offset, limit, labels, rules, policy, owner, is_suspended: _ } =
        group;
    let message = RuleGroupDesc {
        name: name.clone(),
        namespace: namespace.to_owned(),
        interval: Some(encode_duration(interval.unwrap_or_default())),
        rules: rules.iter().map(encode_rule).collect(),
        user: tenant.to_owned(),
        limit: *limit,
        query_offset: query_offset.map(encode_duration),
        labels: labels.clone(),
        policy: policy.to_string(),
        owner: owner.clone().map(|Owner { name, identity }| OwnerDesc { name, identity }),
    };

    let message = message.encode_to_vec();
    [&CHECKSUM_TAG[..], &crc32fast::hash(&message).to_le_bytes(), &message].concat()
}

/// Decodes a rule group written by Skald or Loki.
///
/// # Errors
/// Fails on a checksum mismatch, malformed protobuf, a missing group name, or an invalid policy.
pub fn decode(bytes: &[u8]) -> anyhow::Result<RuleGroup> {
    if let Some((crc, rest)) = bytes.strip_prefix(&CHECKSUM_TAG).and_then(<[u8]>::split_first_chunk)
        && *crc != crc32fast::hash(rest).to_le_bytes()
    {
        bail!("checksum mismatch");
    }

    let message = RuleGroupDesc::decode(bytes)?;
    if message.name.is_empty() {
        bail!("missing group name");
    }

    Ok(RuleGroup {
        name: message.name,
        interval: decode_duration(message.interval),
        query_offset: decode_duration(message.query_offset),
        limit: message.limit,
        labels: message.labels,
        rules: message.rules.into_iter().map(decode_rule).collect(),
        policy: message.policy.parse()?,
        owner: message.owner.map(|OwnerDesc { name, identity }| Owner { name, identity }),
        is_suspended: false,
    })
}

fn encode_rule(rule: &Rule) -> RuleDesc {
    RuleDesc {
        expr: rule.expr.clone(),
        record: rule.record.clone(),
        alert: rule.alert.clone(),
        hold_duration: Some(encode_duration(rule.hold_duration.unwrap_or_default())),
        labels: rule.labels.clone(),
        annotations: rule.annotations.clone(),
        keep_firing_for: rule.keep_firing_for.map(encode_duration),
    }
}

fn decode_rule(rule: RuleDesc) -> Rule {
    Rule {
        record: rule.record,
        alert: rule.alert,
        expr: rule.expr,
        hold_duration: decode_duration(rule.hold_duration),
        keep_firing_for: decode_duration(rule.keep_firing_for),
        labels: rule.labels,
        annotations: rule.annotations,
    }
}

fn encode_duration(duration: Duration) -> ProtoDuration {
    let seconds = i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
    ProtoDuration { seconds, nanos: duration.subsec_nanos() as i32 }
}

/// Returns `None` if the duration is absent or zero; both mean unset.
fn decode_duration(message: Option<ProtoDuration>) -> Option<Duration> {
    let ProtoDuration { seconds, nanos } = message?;
    let duration = Duration::new(seconds.max(0).unsigned_abs(), nanos.clamp(0, 999_999_999).unsigned_abs());
    (!duration.is_zero()).then_some(duration)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_detects_truncation() {
        let pairs = |name: &str| Pairs::from([(name.to_owned(), "x".to_owned())]);
        let rule = Rule {
            alert: "A".into(),
            expr: "1".into(),
            hold_duration: Some(Duration::from_millis(1500)),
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
            policy: "t\t{team=\"a\"}\t{app=~\"x.*\"}".parse().unwrap(),
            owner: Some(Owner { name: "ada".into(), identity: "{}".into() }),
            is_suspended: false,
        };
        let stored = encode("t", "ns", &group);
        assert_eq!(decode(&stored).unwrap(), group);
        assert_eq!(decode(&stored[6..]).unwrap(), group, "without a checksum");
        assert!((0..stored.len()).all(|length| decode(&stored[..length]).is_err()));
    }
}
