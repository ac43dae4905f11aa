//! *Receipts* say what a ruler has sent to a channel, and what it is sending now. They keep a ruler that takes a rule group over, or
//! that evaluates it at the same time as another, from repeating a message.
//!
//! Each ruler writes only its own object, `_skald/receipts/<tenant>/<hash of the channel>/<ruler>.json`. It writes its claim before it
//! reads those of the others, so of two rulers that claim one key, at least one sees the other. That needs no agreement on who owns a group.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::TryStreamExt as _;
use object_store::ObjectStore;
use object_store::path::Path;
use serde::{Deserialize, Serialize};
use skald_model::Timestamp;
use skald_model::time::{SECOND, TimestampExt as _};
use skald_runtime::Clock;
use skald_storage::layout::Content;
use skald_storage::store::{put_object, read_if_exists};
use xxhash_rust::xxh3::xxh3_64;

use super::ChannelId;

/// Longer than a request can take. After a crash, the next ruler waits at most this long to repeat the message.
const CLAIM_DURATION: Duration = Duration::from_mins(1);
/// How long and how many keys are remembered.
const MAX_AGE: Duration = Duration::from_hours(24);
const MAX_KEYS: usize = 10_000;

/// The [keys](crate::Notification::keys) of notifications.
pub(super) type Keys = BTreeSet<u64>;

/// The receipts of all channels, as one ruler reads and writes them.
pub struct Receipts {
    store: Arc<dyn ObjectStore>,
    clock: Arc<dyn Clock>,
    ruler: String,
}

/// The right to send a message to a channel.
pub(super) struct Claim {
    path: Path,
    record: Record,
    /// Those of the claimed keys that the channel has already received.
    pub(super) sent: Keys,
}

/// The object of one ruler and one channel.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    claimed: Keys,
    claimed_at: Timestamp,
    /// The oldest first.
    sent: VecDeque<(u64, Timestamp)>,
}

impl Receipts {
    /// Creates the receipts of the member `ruler`, whose name must be unique.
    pub fn new(store: Arc<dyn ObjectStore>, clock: Arc<dyn Clock>, ruler: String) -> Self {
        Self { store, clock, ruler }
    }

    /// Claims `keys`, or returns `None` while another ruler is sending one of them. A channel may have one claim at a time.
    pub(super) async fn claim(&self, channel: &ChannelId, keys: &Keys) -> Result<Option<Claim>> {
        let directory = Path::from(Content::Receipts.path())
            .join(channel.tenant.as_str())
            .join(format!("{:016x}", xxh3_64(channel.name.as_bytes())));
        let path = directory.clone().join(format!("{}.json", self.ruler));

        let record =
            Record { claimed: keys.clone(), claimed_at: self.clock.now(), ..self.read(&path).await? };
        let mut claim = Claim { sent: record.sent_among(keys).collect(), path, record };
        self.write(&claim).await?;

        let oldest_second = self.clock.now().minus(MAX_AGE) / SECOND;
        let objects: Vec<_> = self.store.list(Some(&directory)).try_collect().await?;
        for object in objects {
            if object.location == claim.path || object.last_modified.timestamp() < oldest_second {
                continue;
            }
            let other = self.read(&object.location).await?;
            if other.is_sending(keys, self.clock.now()) {
                self.release(claim, Keys::new()).await?;
                return Ok(None);
            }
            claim.sent.extend(other.sent_among(keys));
        }
        Ok(Some(claim))
    }

    /// Ends `claim`, and notes the keys that the channel has `received`.
    pub(super) async fn release(&self, mut claim: Claim, received: Keys) -> Result<()> {
        let now = self.clock.now();
        let Record { claimed, sent, .. } = &mut claim.record;
        claimed.clear();
        sent.extend(received.into_iter().map(|key| (key, now)));

        let expired = sent.partition_point(|(_, time)| now.since(*time) > MAX_AGE);
        sent.drain(..expired.max(sent.len().saturating_sub(MAX_KEYS)));
        self.write(&claim).await
    }

    /// A missing or damaged object has no receipts, which at worst repeats a message.
    async fn read(&self, path: &Path) -> Result<Record> {
        let json = read_if_exists(&self.store, path).await?;
        Ok(json.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default())
    }

    async fn write(&self, claim: &Claim) -> Result<()> {
        put_object(&self.store, &claim.path, &serde_json::to_vec(&claim.record)?.into()).await?;
        Ok(())
    }
}

impl Record {
    /// The clock of its ruler may be ahead of `now`.
    fn is_sending(&self, keys: &Keys, now: Timestamp) -> bool {
        let age = Duration::from_nanos(now.abs_diff(self.claimed_at));
        age < CLAIM_DURATION && !self.claimed.is_disjoint(keys)
    }

    fn sent_among(&self, keys: &Keys) -> impl Iterator<Item = u64> {
        self.sent.iter().map(|(key, _)| *key).filter(|key| keys.contains(key))
    }
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;
    use skald_model::TenantId;
    use skald_runtime::clock::ManualClock;

    use super::*;

    fn rulers(clock: &ManualClock) -> [Receipts; 2] {
        let store = Arc::new(InMemory::new());
        ["a", "b"].map(|name| Receipts::new(store.clone(), Arc::new(clock.clone()), name.to_owned()))
    }

    fn channel(name: &str) -> ChannelId {
        ChannelId { tenant: TenantId::new("t").unwrap(), name: name.to_owned() }
    }

    #[tokio::test]
    async fn ruler_waits_for_the_message_of_another_and_then_learns_what_it_had() {
        let [a, b] = rulers(&ManualClock::new(0));
        let ops = channel("ops");
        let claim = a.claim(&ops, &[1, 2].into()).await.unwrap().unwrap();
        assert!(b.claim(&ops, &[2, 3].into()).await.unwrap().is_none());

        a.release(claim, [1, 2].into()).await.unwrap();
        assert_eq!(b.claim(&ops, &[2, 3].into()).await.unwrap().unwrap().sent, [2].into());
        assert_eq!(a.claim(&ops, &[1].into()).await.unwrap().unwrap().sent, [1].into());
    }

    #[tokio::test]
    async fn claim_holds_up_neither_other_keys_nor_other_channels() {
        let [a, b] = rulers(&ManualClock::new(0));
        a.claim(&channel("ops"), &[1].into()).await.unwrap().unwrap();
        assert!(b.claim(&channel("ops"), &[2].into()).await.unwrap().is_some());
        assert!(b.claim(&channel("chat"), &[1].into()).await.unwrap().is_some());
    }

    #[tokio::test]
    async fn claim_of_a_crashed_ruler_expires() {
        let clock = ManualClock::new(0);
        let [a, b] = rulers(&clock);
        a.claim(&channel("ops"), &[1].into()).await.unwrap().unwrap();
        clock.set(0.plus(CLAIM_DURATION));
        assert!(b.claim(&channel("ops"), &[1].into()).await.unwrap().unwrap().sent.is_empty());
    }
}
