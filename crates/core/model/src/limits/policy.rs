//! Structured limit settings: rate strategy, stream sharding, policies and blocked queries.

use serde::{Deserialize, Deserializer, Serialize};

/// How `ingestion_rate_mb` applies to several distributors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RateStrategy {
    /// Each distributor allows the full rate.
    Local,
    /// The distributors together allow the rate.
    #[default]
    Global,
}

skald_config::with_defaults! {
    /// `shard_streams`: splits high-rate streams into shards with the label `__stream_shard__`.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct ShardStreams {
        /// Shard streams that exceed `shard_streams.desired_rate` by adding the label `__stream_shard__`.
        pub enabled: bool = false,
        /// Log each time a stream is sharded.
        pub logging_enabled: bool = false,
        /// Target rate per shard, in bytes per second.
        pub desired_rate: u64 = 1536 << 10,
        /// Lift the out-of-order window that `ingester.max_chunk_age` or `loki_strict` sets. Unlike in Loki, this adds no
        /// label.
        pub time_sharding_enabled: bool = false,
    }
}

/// Assigns streams to a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicySelector {
    /// A LogQL stream selector.
    pub selector: String,
    /// If several policies match a stream, the highest priority wins.
    #[serde(default)]
    pub priority: i64,
}

/// A `blocked_queries` rule. The first rule whose pattern or hash matches a query applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BlockedQuery {
    /// The exact query string, or an unanchored regular expression.
    pub pattern: String,
    /// Whether `pattern` is a regular expression.
    pub regex: bool,
    /// The 32-bit FNV-1 hash of the query string. 0 means unset.
    pub hash: u32,
    /// The query types to block: `metric`, `filter` or `limited`. Empty means all.
    #[serde(deserialize_with = "deserialize_list")]
    pub types: Vec<String>,
}

/// Deserializes a list or a comma-separated string.
fn deserialize_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum List {
        Text(String),
        Items(Vec<String>),
    }

    Ok(match List::deserialize(deserializer)? {
        List::Items(items) => items,
        List::Text(text) => {
            text.split(',').map(str::trim).filter(|t| !t.is_empty()).map(str::to_owned).collect()
        }
    })
}
