//! Recognizes the same entry on two servers.
//!
//! A server adds labels and metadata to the entries that it receives, and two servers may add different ones:
//!
//! - Shard labels, to busy streams and to old entries.
//! - `service_name`, from a configurable list of other labels.
//! - `detected_level`, by rules that differ between versions. Loki also normalizes a value from the client.

use std::sync::Arc;

use skald_model::Timestamp;
use xxhash_rust::xxh3::Xxh3;

use crate::response::{Entry, LabelMap};

const SHARD_LABELS: [&str; 2] = ["__stream_shard__", "__time_shard__"];
/// Loki stores its precomputed metrics and patterns in streams with one of these labels.
const INTERNAL_LABELS: [&str; 2] = ["__aggregated_metric__", "__pattern__"];
pub(super) const SERVICE_NAME: &str = "service_name";
const DETECTED_LEVEL: &str = "detected_level";
/// Delimits hashed strings. UTF-8 never contains this byte.
const DELIMITER: &[u8] = &[0xff];

/// Returns `stream` without shard labels.
pub(super) fn unsharded(mut stream: Arc<LabelMap>) -> Arc<LabelMap> {
    for name in SHARD_LABELS {
        if stream.contains_key(name) {
            Arc::make_mut(&mut stream).remove(name);
        }
    }
    stream
}

/// Returns `true` if the server wrote the entries of `stream` for its own use.
pub(super) fn is_internal(stream: &LabelMap) -> bool {
    INTERNAL_LABELS.iter().any(|name| stream.contains_key(*name))
}

/// Returns the labels of an unsharded stream, except for a `service_name` that a server may have derived.
///
/// A derived `service_name` is either a copy of another label's value, or the fallback `unknown_service`.
pub(super) fn client_labels(stream: &LabelMap) -> impl Iterator<Item = (&String, &String)> {
    let is_derived = stream.get(SERVICE_NAME).is_some_and(|service| {
        let mut others = stream.iter().filter(|(name, _)| *name != SERVICE_NAME);
        others.any(|(_, value)| value == service || service == "unknown_service")
    });
    stream.iter().filter(move |(name, _)| !is_derived || *name != SERVICE_NAME)
}

/// Returns [`client_labels`] as a stream.
pub(super) fn client_stream(stream: &LabelMap) -> Arc<LabelMap> {
    Arc::new(client_labels(stream).map(|(name, value)| (name.clone(), value.clone())).collect())
}

/// Hashes what the client sent, which is the same on every server.
pub(super) fn fingerprint(entry: &Entry) -> u128 {
    let mut hasher = Xxh3::new();
    hasher.update(&Timestamp::to_le_bytes(entry.timestamp));

    for (name, value) in client_labels(&entry.labels) {
        hash_pair(&mut hasher, b'l', name, value);
    }
    for (name, value) in &entry.metadata {
        if name != DETECTED_LEVEL {
            hash_pair(&mut hasher, b'm', name, value);
        }
    }

    hasher.update(DELIMITER);
    hasher.update(entry.line.as_bytes());
    hasher.digest128()
}

/// `kind` distinguishes a label from equal metadata.
#[inline]
fn hash_pair(hasher: &mut Xxh3, kind: u8, name: &str, value: &str) {
    for bytes in [&[kind], name.as_bytes(), DELIMITER, value.as_bytes(), DELIMITER] {
        hasher.update(bytes);
    }
}

/// Removes the level `unknown`, so that the target detects the level itself. Other levels are kept, because the
/// original client may have set them.
pub(super) fn remove_unknown_level(metadata: &mut LabelMap) {
    if metadata.get(DETECTED_LEVEL).is_some_and(|level| level == "unknown") {
        metadata.remove(DETECTED_LEVEL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::tests::{entry, label_map, stream};

    fn hash(labels: &[(&str, &str)], metadata: &[(&str, &str)]) -> u128 {
        fingerprint(&Entry {
            labels: unsharded(stream(labels)),
            metadata: label_map(metadata),
            ..entry(1, "x")
        })
    }

    #[test]
    fn ignores_what_servers_add() {
        let sent = [("app", "a"), ("job", "j")];
        for added in [
            ("__stream_shard__", "1"),
            ("__time_shard__", "1_2"),
            ("service_name", "a"),
            ("service_name", "j"),
            ("service_name", "unknown_service"),
        ] {
            assert_eq!(hash(&[sent[0], sent[1], added], &[("detected_level", "info")]), hash(&sent, &[]));
        }
    }

    #[test]
    fn distinguishes_what_clients_send() {
        let app = ("app", "a");
        let mut hashes = vec![
            hash(&[app], &[]),
            hash(&[], &[app]),
            hash(&[app], &[("level", "info")]),
            hash(&[app, ("service_name", "shop")], &[]),
            hash(&[("service_name", "shop")], &[]),
            hash(&[("service_name", "unknown_service")], &[]),
            fingerprint(&entry(1, "x")),
            fingerprint(&entry(1, "y")),
            fingerprint(&entry(2, "x")),
        ];
        hashes.sort_unstable();
        hashes.dedup();
        assert_eq!(hashes.len(), 9);
    }
}
