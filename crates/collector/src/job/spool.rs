//! Keeps deliveries on disk during an outage, if the files that their lines come from may be deleted before it ends.
//!
//! As long as the files can wait, they are the buffer and nothing is written. A delivery is a file whose name is a number. Its lines
//! count as acknowledged once it is there, and it is deleted when all clients have them.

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

/// The deliveries of one job that wait on disk.
pub(crate) struct DeliverySpool {
    folder: PathBuf,
    bytes_max: u64,
    /// The names of the clients, in the order in which a delivery has their pushes.
    clients: Vec<String>,
    /// True while files with lines that are not acknowledged may be deleted.
    is_urgent: Arc<AtomicBool>,
    /// The numbers of the files and their sizes, oldest first.
    files: VecDeque<(u64, u64)>,
    next: u64,
    /// True if it was told that there is no more room.
    has_complained: bool,
}

/// A delivery as it is kept on disk.
#[derive(Clone, PartialEq, prost::Message)]
struct SpooledDelivery {
    #[prost(message, repeated, tag = "1")]
    pushes: Vec<SpooledPush>,
    /// The names of all clients at the time, including those without a push.
    #[prost(string, repeated, tag = "2")]
    clients: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SpooledPush {
    /// The place of the client in the configuration, and its name. The place may have changed since.
    #[prost(uint32, tag = "1")]
    place: u32,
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
    /// Finds what earlier runs have left in a folder. It is made when something has to be kept.
    pub(crate) fn open(
        folder: &Path,
        bytes_max: u64,
        clients: Vec<String>,
        is_urgent: Arc<AtomicBool>,
    ) -> io::Result<Self> {
        let mut files = vec![];
        let listed = match fs::read_dir(folder) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            listed => Some(listed?),
        };
        for entry in listed.into_iter().flatten() {
            let entry = entry?;
            // Files that were not written to their end have other names.
            if let Some(number) = entry.file_name().to_str().and_then(|name| name.parse().ok()) {
                files.push((number, entry.metadata()?.len()));
            }
        }
        files.sort_unstable();
        Ok(Self {
            folder: folder.to_owned(),
            bytes_max,
            clients,
            is_urgent,
            next: files.last().map_or(1, |(last, _)| last + 1),
            files: files.into(),
            has_complained: false,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Returns true if deliveries should be kept here, and there is room for them.
    pub(super) fn is_wanted(&mut self) -> bool {
        if !self.is_urgent.load(Ordering::Relaxed) {
            return false;
        }
        let bytes: u64 = self.files.iter().map(|(_, bytes)| bytes).sum();
        let has_room = bytes < self.bytes_max;
        if !has_room && !self.has_complained {
            let (folder, max_size) = (self.folder.display(), self.bytes_max);
            tracing::error!(%folder, max_size, "the spool is full: lines of files that are deleted now may be lost");
        }
        self.has_complained = !has_room;
        has_room
    }

    /// Writes a delivery. Returns false if that is not possible.
    pub(super) async fn put(&mut self, delivery: &Delivery) -> bool {
        let bytes = self.encode(delivery);
        let (path, size) = (self.path(self.next), bytes.len() as u64);
        let written = blocking(move || write(&path, &bytes)).await;
        match written.map_err(io::Error::other).flatten() {
            Ok(()) => {
                self.files.push_back((self.next, size));
                self.next += 1;
                true
            }
            Err(error) => {
                tracing::error!(%error, folder = %self.folder.display(), "a delivery cannot be kept on disk");
                false
            }
        }
    }

    /// Reads the oldest delivery.
    pub(super) async fn first(&mut self) -> Option<Delivery> {
        while let Some((number, _)) = self.files.front() {
            let path = self.path(*number);
            let read = blocking(move || fs::read(path)).await.map_err(io::Error::other).flatten();
            let decoded = read.and_then(|bytes| Ok(SpooledDelivery::decode(Bytes::from(bytes))?));
            match decoded {
                Ok(delivery) => return Some(self.delivery(delivery)),
                Err(error) => {
                    tracing::error!(%error, number, folder = %self.folder.display(), "a delivery on disk is lost");
                    self.remove_first().await;
                }
            }
        }
        None
    }

    /// Deletes the oldest delivery.
    pub(super) async fn remove_first(&mut self) {
        let Some((number, _)) = self.files.pop_front() else { return };
        let path = self.path(number);
        let removed = blocking(move || fs::remove_file(path)).await;
        if let Err(error) = removed.map_err(io::Error::other).flatten() {
            tracing::warn!(%error, number, "failed to remove a delivery that all clients have");
        }
    }

    fn path(&self, number: u64) -> PathBuf {
        self.folder.join(format!("{number:010}"))
    }

    fn encode(&self, delivery: &Delivery) -> Vec<u8> {
        let clients = self.clients.iter().zip(&delivery.pushes).enumerate();
        let pushes = clients.flat_map(|(place, (client, pushes))| {
            pushes.iter().map(move |push| SpooledPush {
                place: place as u32,
                client: client.clone(),
                tenant: push.tenant.clone(),
                entries: push.batch.entries,
                bytes: push.bytes,
                body: push.batch.body.clone(),
            })
        });
        SpooledDelivery { pushes: pushes.collect(), clients: self.clients.clone() }.encode_to_vec()
    }

    fn delivery(&self, spooled: SpooledDelivery) -> Delivery {
        let mut pushes: Vec<Vec<Push>> = self.clients.iter().map(|_| vec![]).collect();
        for push in spooled.pushes {
            let same_place = Some(push.place as usize).filter(|place| *place < self.clients.len());
            let place = same_place.filter(|place| self.clients[*place] == push.client);
            let place = place.or_else(|| self.clients.iter().position(|client| *client == push.client));
            // A new URL in the place of the old one is the same client at another address.
            let place = place.or(same_place.filter(|place| !spooled.clients.contains(&self.clients[*place])));
            let Some(place) = place else {
                let (client, entries) = (push.client, push.entries);
                tracing::warn!(
                    client,
                    entries,
                    "entries on disk are for a client that is gone, they are dropped"
                );
                continue;
            };
            let batch = EncodedBatch { entries: push.entries, body: push.body };
            pushes[place].push(Push { tenant: push.tenant, batch, bytes: push.bytes });
        }
        Delivery::kept(pushes)
    }
}

/// Writes a file that has its name only when it is whole.
fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder)?;
    }
    let new = path.with_extension("new");
    let written = fs::write(&new, bytes).and_then(|()| fs::rename(&new, path));
    if written.is_err() {
        let _ = fs::remove_file(&new);
    }
    written
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delivery(text: &'static str) -> Delivery {
        let batch = EncodedBatch { entries: 1, body: Bytes::from_static(text.as_bytes()) };
        Delivery::kept(vec![vec![], vec![Push { tenant: "t".into(), batch, bytes: 1 }]])
    }

    fn open(folder: &Path, bytes_max: u64, clients: &[&str]) -> DeliverySpool {
        let clients = clients.iter().map(|name| name.to_string()).collect();
        DeliverySpool::open(&folder.join("spool"), bytes_max, clients, Arc::new(AtomicBool::new(true)))
            .unwrap()
    }

    async fn take(spool: &mut DeliverySpool) -> Option<(usize, Bytes)> {
        let delivery = spool.first().await?;
        spool.remove_first().await;
        let place = delivery.pushes.iter().position(|pushes| !pushes.is_empty())?;
        Some((place, delivery.pushes[place][0].batch.body.clone()))
    }

    #[tokio::test]
    async fn deliveries_come_back_in_their_order_and_to_their_clients_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = open(dir.path(), 1000, &["a", "b"]);
        assert!(spool.put(&delivery("one")).await && spool.put(&delivery("two")).await);
        fs::write(dir.path().join("spool/0000000003.new"), "half of a deliv").unwrap();
        drop(spool);

        let mut spool = open(dir.path(), 1000, &["b", "c"]);
        assert_eq!(take(&mut spool).await, Some((0, "one".into())));
        assert!(spool.put(&delivery("three")).await);
        assert_eq!(take(&mut spool).await, Some((0, "two".into())));
        assert_eq!(take(&mut spool).await, Some((1, "three".into())));
        assert!(spool.is_empty());
    }

    #[tokio::test]
    async fn a_client_with_a_new_url_keeps_its_deliveries_but_another_client_does_not_get_them() {
        for (clients, expected) in [(["a", "moved"], Some((1, "one".into()))), (["new", "a"], None)] {
            let dir = tempfile::tempdir().unwrap();
            assert!(open(dir.path(), 1000, &["a", "b"]).put(&delivery("one")).await);
            assert_eq!(take(&mut open(dir.path(), 1000, &clients)).await, expected);
        }
    }

    #[tokio::test]
    async fn a_full_spool_takes_nothing_until_there_is_room() {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = open(dir.path(), 10, &["a", "b"]);
        assert!(spool.is_wanted());
        assert!(spool.put(&delivery("more than that")).await);
        assert!(!spool.is_wanted());
        spool.remove_first().await;
        assert!(spool.is_wanted());
        spool.is_urgent.store(false, Ordering::Relaxed);
        assert!(!spool.is_wanted());
    }
}
