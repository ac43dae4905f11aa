//! Disk spool for deliveries whose source files may be deleted before an outage ends.
//!
//! Normally the tailed files are the buffer and nothing is spooled. Each spooled delivery is one file, named
//! by its sequence number. Its lines are acknowledged once that file is written, and the file is deleted when
//! all clients have finished with it.
//!
//! A [`Delivery`] is a group of encoded batches, one per client and tenant, that are acknowledged together.
//! Lines that are pushed to the collector use a different spool, `sources::spool`.

use std::collections::VecDeque;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use prost::Message as _;
use skald_push::EncodedBatch;
use skald_runtime::blocking;

use crate::feed::{Delivery, Push};

/// The on-disk FIFO queue of one job's deliveries.
pub(crate) struct DeliverySpool {
    dir: PathBuf,
    max_bytes: u64,
    /// The client URLs, in the order of [`Delivery::pushes`].
    clients: Vec<String>,
    /// Set by the source while a rotated or deleted file has unacknowledged lines.
    files_at_risk: Arc<AtomicBool>,
    /// Sequence number and size in bytes of each spool file, oldest first.
    files: VecDeque<(u64, u64)>,
    next_sequence: u64,
    /// Ensures that a full spool is logged once, not on every check.
    has_logged_full: bool,
}

/// The on-disk Protobuf format of a delivery.
#[derive(Clone, PartialEq, prost::Message)]
struct SpooledDelivery {
    #[prost(message, repeated, tag = "1")]
    pushes: Vec<SpooledPush>,
    /// The URLs of all clients at the time of writing, including those without a push.
    #[prost(string, repeated, tag = "2")]
    clients: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SpooledPush {
    /// The client's index in the configuration at the time of writing. It may have changed since.
    #[prost(uint32, tag = "1")]
    client_index: u32,
    #[prost(string, tag = "2")]
    client: String,
    #[prost(string, tag = "3")]
    tenant: String,
    #[prost(uint64, tag = "4")]
    entries: u64,
    #[prost(uint64, tag = "5")]
    bytes: u64,
    #[prost(bytes = "bytes", tag = "6")]
    body: Bytes,
}

impl DeliverySpool {
    /// Opens the spool in `dir` and recovers the deliveries of earlier runs. The first write creates `dir`.
    pub(crate) fn open(
        dir: &Path,
        max_bytes: u64,
        clients: Vec<String>,
        files_at_risk: Arc<AtomicBool>,
    ) -> io::Result<Self> {
        let mut files = vec![];
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            entries => Some(entries?),
        };
        for entry in entries.into_iter().flatten() {
            let entry = entry?;
            // Partially written files have a `.new` extension and do not parse as numbers.
            if let Some(sequence) = entry.file_name().to_str().and_then(|name| name.parse::<u64>().ok()) {
                files.push((sequence, entry.metadata()?.len()));
            }
        }
        files.sort_unstable();
        let next_sequence = files.last().map_or(1, |(last, _)| last + 1);
        let (dir, files) = (dir.to_owned(), files.into());
        Ok(Self { dir, max_bytes, clients, files_at_risk, next_sequence, files, has_logged_full: false })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Returns `true` if a rotated or deleted file has unacknowledged lines and the spool has capacity.
    pub(super) fn should_spool(&mut self) -> bool {
        if !self.files_at_risk.load(Ordering::Relaxed) {
            return false;
        }
        let bytes: u64 = self.files.iter().map(|(_, bytes)| bytes).sum();
        let has_capacity = bytes < self.max_bytes;
        if !has_capacity && !self.has_logged_full {
            let (dir, max_size) = (self.dir.display(), self.max_bytes);
            tracing::error!(%dir, max_size, "spool is full, unsent lines of deleted files may be lost");
        }
        self.has_logged_full = !has_capacity;
        has_capacity
    }

    /// Appends a delivery. Logs the error and returns `false` if the write fails.
    pub(super) async fn push(&mut self, delivery: &Delivery) -> bool {
        let bytes = self.encode(delivery);
        let (path, size) = (self.path(self.next_sequence), bytes.len() as u64);
        let written = blocking(move || write_atomically(&path, &bytes)).await;
        match written.map_err(io::Error::other).flatten() {
            Ok(()) => {
                self.files.push_back((self.next_sequence, size));
                self.next_sequence += 1;
                true
            }
            Err(error) => {
                tracing::error!(%error, dir = %self.dir.display(), "failed to spool delivery");
                false
            }
        }
    }

    /// Reads the oldest delivery without removing it. Discards unreadable spool files.
    pub(super) async fn read_oldest(&mut self) -> Option<Delivery> {
        while let Some((sequence, _)) = self.files.front() {
            let path = self.path(*sequence);
            let read = blocking(move || fs::read(path)).await.map_err(io::Error::other).flatten();
            let decoded = read.and_then(|bytes| Ok(SpooledDelivery::decode(Bytes::from(bytes))?));
            match decoded {
                Ok(delivery) => return Some(self.restore_delivery(delivery)),
                Err(error) => {
                    let dir = self.dir.display();
                    tracing::error!(%error, sequence, %dir, "failed to read spooled delivery, dropping it");
                    self.remove_oldest().await;
                }
            }
        }
        None
    }

    /// Deletes the oldest delivery.
    pub(super) async fn remove_oldest(&mut self) {
        let Some((sequence, _)) = self.files.pop_front() else { return };
        let path = self.path(sequence);
        let removed = blocking(move || fs::remove_file(path)).await;
        if let Err(error) = removed.map_err(io::Error::other).flatten() {
            tracing::warn!(%error, sequence, "failed to remove spool file");
        }
    }

    fn path(&self, sequence: u64) -> PathBuf {
        self.dir.join(format!("{sequence:010}"))
    }

    fn encode(&self, delivery: &Delivery) -> Vec<u8> {
        let clients = self.clients.iter().zip(&delivery.pushes).enumerate();
        let pushes = clients.flat_map(|(index, (client, pushes))| {
            pushes.iter().map(move |push| SpooledPush {
                client_index: index as u32,
                client: client.clone(),
                tenant: push.tenant.clone(),
                entries: push.batch.entries,
                bytes: push.bytes,
                body: push.batch.body.clone(),
            })
        });
        SpooledDelivery { pushes: pushes.collect(), clients: self.clients.clone() }.encode_to_vec()
    }

    /// Maps spooled pushes to the currently configured clients: by URL if possible, otherwise by index.
    fn restore_delivery(&self, spooled: SpooledDelivery) -> Delivery {
        let mut pushes: Vec<Vec<Push>> = self.clients.iter().map(|_| vec![]).collect();
        for push in spooled.pushes {
            let stored_index = Some(push.client_index as usize).filter(|index| *index < self.clients.len());
            let index = stored_index.filter(|index| self.clients[*index] == push.client);
            let index = index.or_else(|| self.clients.iter().position(|client| *client == push.client));
            // A new URL at the old index is assumed to be the same client with a changed address.
            let index =
                index.or(stored_index.filter(|index| !spooled.clients.contains(&self.clients[*index])));
            let Some(index) = index else {
                let (client, entries) = (push.client, push.entries);
                tracing::warn!(
                    client,
                    entries,
                    "client is no longer configured, dropping its spooled entries"
                );
                continue;
            };
            let batch = EncodedBatch { entries: push.entries, body: push.body };
            pushes[index].push(Push { tenant: push.tenant, batch, bytes: push.bytes });
        }
        Delivery::from_spool(pushes)
    }
}

/// Writes to a temporary file and renames it, so that `path` is never partially written.
fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    let temp_path = path.with_extension("new");
    let written = fs::write(&temp_path, bytes).and_then(|()| fs::rename(&temp_path, path));
    if written.is_err() {
        let _ = fs::remove_file(&temp_path);
    }
    written
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a delivery with one push, for the second of two clients.
    fn delivery(body: &'static str) -> Delivery {
        let batch = EncodedBatch { entries: 1, body: Bytes::from_static(body.as_bytes()) };
        Delivery::from_spool(vec![vec![], vec![Push { tenant: "t".into(), batch, bytes: 1 }]])
    }

    fn open(dir: &Path, max_bytes: u64, clients: &[&str]) -> DeliverySpool {
        let clients = clients.iter().map(|name| name.to_string()).collect();
        DeliverySpool::open(&dir.join("spool"), max_bytes, clients, Arc::new(AtomicBool::new(true))).unwrap()
    }

    /// Removes the oldest delivery. Returns the index of the client that its push is for, and the body.
    async fn pop(spool: &mut DeliverySpool) -> Option<(usize, Bytes)> {
        let delivery = spool.read_oldest().await?;
        spool.remove_oldest().await;
        let index = delivery.pushes.iter().position(|pushes| !pushes.is_empty())?;
        Some((index, delivery.pushes[index][0].batch.body.clone()))
    }

    #[tokio::test]
    async fn restores_order_and_clients_after_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = open(dir.path(), 1000, &["a", "b"]);
        assert!(spool.push(&delivery("one")).await && spool.push(&delivery("two")).await);
        fs::write(dir.path().join("spool/0000000003.new"), "half of a deliv").unwrap();
        drop(spool);

        // Client `b` has moved to index 0, and its spooled pushes follow it. A new push goes to `c`.
        let mut spool = open(dir.path(), 1000, &["b", "c"]);
        assert_eq!(pop(&mut spool).await, Some((0, "one".into())));
        assert!(spool.push(&delivery("three")).await);
        assert_eq!(pop(&mut spool).await, Some((0, "two".into())));
        assert_eq!(pop(&mut spool).await, Some((1, "three".into())));
        assert!(spool.is_empty());
    }

    /// The push is spooled for `b` at index 1. After the restart, an unknown URL at that index counts as the
    /// new address of `b` and receives the push. If `a` has moved there instead, the push is dropped.
    #[tokio::test]
    async fn follows_url_change_but_not_other_client() {
        for (clients, expected) in [(["a", "moved"], Some((1, "one".into()))), (["new", "a"], None)] {
            let dir = tempfile::tempdir().unwrap();
            assert!(open(dir.path(), 1000, &["a", "b"]).push(&delivery("one")).await);
            assert_eq!(pop(&mut open(dir.path(), 1000, &clients)).await, expected);
        }
    }

    #[tokio::test]
    async fn stops_spooling_while_full() {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = open(dir.path(), 10, &["a", "b"]);
        assert!(spool.should_spool());
        assert!(spool.push(&delivery("more than that")).await);
        assert!(!spool.should_spool());
        spool.remove_oldest().await;
        assert!(spool.should_spool());
        spool.files_at_risk.store(false, Ordering::Relaxed);
        assert!(!spool.should_spool());
    }
}
