//! Action reconciliation: builds a checkpoint from the previous checkpoint and the commits after it.
//!
//! A checkpoint consists of separately encoded [subfiles](super::subfiles). A large day has one subfile for its
//! blocks (`add` actions) and one for its tombstones (`remove` actions). All other actions are in the first
//! subfile. Days are keyed by their number since the Unix epoch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::read::read_actions;
use super::subfiles::{Directory, StoredTombstones, SubfileWriter};
use super::write::ActionWriter;
use crate::table::action::{self, Action, Add, Metadata, Protocol, Remove, Txn};
use crate::table::entry::{BlockEntry, decode_path};
use crate::table::error::LogError;
use crate::table::paths::partition_date;
use crate::table::snapshot::INGESTER_APP_PREFIX;
use crate::table::state::{DaySummary, StoredDay};

/// Checkpoints retain the `txn` action of an idle ingester for 90 days longer than tombstones.
///
/// The action tells the ingester how much of its WAL is already flushed. An ingester that returns after the
/// action has expired flushes its whole WAL again, and the resulting duplicates are removed later.
const INGESTER_TXN_GRACE: Duration = Duration::from_secs(90 * 24 * 3600);

/// A day with fewer blocks or tombstones has no subfile for them, because it would not be worth a request.
const MIN_SUBFILE_ACTIONS: usize = 16;
/// A subfile keeps expired tombstones for up to this long, so that not every checkpoint has to rewrite it.
const TOMBSTONE_GRACE: Duration = Duration::from_secs(24 * 3600);

/// An encoded checkpoint.
#[derive(Debug)]
pub(in crate::table) struct Checkpoint {
    pub(in crate::table) file: Bytes,
    /// The total number of actions.
    pub(in crate::table) actions: i64,
    /// The number of `add` actions.
    pub(in crate::table) adds: i64,
}

/// Begins a checkpoint from the files of the `previous` checkpoint (empty if there is none) and all later
/// commits, in order. Tombstones older than `tombstones_since` (Unix milliseconds) have expired.
///
/// The subfiles of the days that the commits do not change are copied without being decoded.
pub(in crate::table) fn from_log(
    previous: Vec<Bytes>,
    commits: &[Bytes],
    tombstones_since: i64,
) -> Result<CheckpointBuilder, LogError> {
    let mut recent = RecentActions::default();
    for action in commits.iter().flat_map(|commit| action::decode(commit)) {
        recent.apply(action.map_err(|e| LogError::Corrupt(format!("invalid commit: {e}")))?)?;
    }

    let mut builder = CheckpointBuilder { tombstones_since, ..CheckpointBuilder::default() };
    let changed_dates = recent.files.keys().filter_map(|path| partition_date(path)).collect();
    for file in previous {
        for changed in builder.copy_unchanged(&file, &changed_dates)? {
            read_actions(changed, |action| {
                if !recent.supersedes(&action)? {
                    builder.add(action)?;
                }
                Ok(())
            })?;
        }
    }

    for action in recent.into_actions() {
        builder.add(action)?;
    }
    Ok(builder)
}

/// Begins a checkpoint from the complete state of a table. `tombstones_since` is as for [`from_log`].
pub(in crate::table) fn from_actions(
    actions: impl Iterator<Item = serde_json::Result<Action>>,
    tombstones_since: i64,
) -> Result<CheckpointBuilder, LogError> {
    let mut builder = CheckpointBuilder { tombstones_since, ..CheckpointBuilder::default() };
    for action in actions {
        builder.add(action.map_err(encode_error)?)?;
    }
    Ok(builder)
}

/// The latest protocol, metadata, `txn` per application, and file action per path in a range of commits.
#[derive(Default)]
struct RecentActions {
    protocol: Option<Protocol>,
    metadata: Option<Metadata>,
    txns: BTreeMap<String, Txn>,
    /// `add` and `remove` actions by path.
    files: BTreeMap<String, Action>,
}

impl RecentActions {
    fn apply(&mut self, action: Action) -> Result<(), LogError> {
        match action {
            Action::CommitInfo(_) => {}
            Action::Protocol(protocol) => self.protocol = Some(protocol),
            Action::MetaData(metadata) => self.metadata = Some(metadata),
            Action::Txn(txn) => {
                self.txns.insert(txn.app_id.clone(), txn);
            }
            Action::Add(Add { ref path, .. }) | Action::Remove(Remove { ref path, .. }) => {
                self.files.insert(decode_path(path)?, action);
            }
        }
        Ok(())
    }

    /// Returns true if a recent action supersedes the given action of the previous checkpoint.
    fn supersedes(&self, previous: &Action) -> Result<bool, LogError> {
        Ok(match previous {
            Action::CommitInfo(_) => true,
            Action::Protocol(_) => self.protocol.is_some(),
            Action::MetaData(_) => self.metadata.is_some(),
            Action::Txn(txn) => self.txns.contains_key(&txn.app_id),
            Action::Add(add) => self.files.contains_key(&decode_path(&add.path)?),
            Action::Remove(remove) => self.files.contains_key(&decode_path(&remove.path)?),
        })
    }

    fn into_actions(self) -> impl Iterator<Item = Action> {
        let protocol = self.protocol.map(Action::Protocol);
        let metadata = self.metadata.map(Action::MetaData);
        let txns = self.txns.into_values().map(Action::Txn);
        protocol.into_iter().chain(metadata).chain(txns).chain(self.files.into_values())
    }
}

/// Sorts actions into the subfiles of a checkpoint, dropping expired transaction identifiers, and the expired tombstones
/// of deleted files.
#[derive(Default)]
pub(in crate::table) struct CheckpointBuilder {
    tombstones_since: i64,
    /// The actions of the first subfile.
    first: Vec<Action>,
    adds: BTreeMap<i32, Vec<Add>>,
    removes: BTreeMap<i32, Vec<Remove>>,
    /// The expired tombstones, by day and path.
    expired: BTreeMap<i32, BTreeMap<String, Remove>>,
    block_subfiles: BTreeMap<i32, BlockSubfile>,
    tombstone_subfiles: BTreeMap<i32, TombstoneSubfile>,
}

/// The encoded `add` actions of one day.
struct BlockSubfile {
    bytes: Bytes,
    summary: DaySummary,
}

/// The encoded `remove` actions of one day.
struct TombstoneSubfile {
    bytes: Bytes,
    count: u64,
    /// The oldest deletion timestamp, in Unix milliseconds.
    oldest: i64,
}

impl CheckpointBuilder {
    /// Takes over the subfiles of `file` that stay as they are. Returns the others, whose actions must be added.
    fn copy_unchanged(
        &mut self,
        file: &Bytes,
        changed_dates: &BTreeSet<i32>,
    ) -> Result<Vec<Bytes>, LogError> {
        let Some(directory) = Directory::read(file)? else { return Ok(vec![file.clone()]) };
        let mut changed = vec![directory.first.slice(file)?];

        for (date, day) in directory.blocks {
            let bytes = day.subfile.slice(file)?;
            if changed_dates.contains(&date) {
                changed.push(bytes);
            } else {
                self.block_subfiles.insert(date, BlockSubfile { bytes, summary: day.summary });
            }
        }

        for (date, StoredTombstones { subfile, count, oldest }) in directory.tombstones {
            let bytes = subfile.slice(file)?;
            if changed_dates.contains(&date) || self.is_past_grace(oldest, TOMBSTONE_GRACE) {
                changed.push(bytes);
            } else {
                self.tombstone_subfiles.insert(date, TombstoneSubfile { bytes, count, oldest });
            }
        }
        Ok(changed)
    }

    fn add(&mut self, action: Action) -> Result<(), LogError> {
        let path = match &action {
            Action::Add(Add { path, .. }) | Action::Remove(Remove { path, .. }) => decode_path(path)?,
            _ => String::new(),
        };
        let date = partition_date(&path);

        if self.is_expired(&action) {
            // A repair clears a tombstone with the timestamp 0.
            if let (Action::Remove(remove @ Remove { deletion_timestamp: Some(1..), .. }), Some(date)) =
                (action, date)
            {
                self.expired.entry(date).or_default().insert(path, remove);
            }
            return Ok(());
        }

        match (action, date) {
            (Action::Add(add), Some(date)) => self.adds.entry(date).or_default().push(add),
            (Action::Remove(remove), Some(date)) => self.removes.entry(date).or_default().push(remove),
            (action, _) => self.first.push(action),
        }
        Ok(())
    }

    /// Returns the days that have expired tombstones.
    pub(in crate::table) fn expired_dates(&self) -> Vec<i32> {
        self.expired.keys().copied().collect()
    }

    /// Retains the tombstone of `path`, even if it has expired.
    pub(in crate::table) fn retain_tombstone(&mut self, date: i32, path: &str) {
        if let Some(remove) = self.expired.get_mut(&date).and_then(|day| day.remove(path)) {
            self.removes.entry(date).or_default().push(remove);
        }
    }

    fn is_expired(&self, action: &Action) -> bool {
        match action {
            Action::Remove(remove) => remove.deletion_timestamp.unwrap_or(0) < self.tombstones_since,
            Action::Txn(Txn { app_id, last_updated: Some(last_updated_ms), .. }) => {
                app_id.starts_with(INGESTER_APP_PREFIX)
                    && self.is_past_grace(*last_updated_ms, INGESTER_TXN_GRACE)
            }
            _ => false,
        }
    }

    /// Returns `true` if `time_ms` is more than `grace` before the expiry of tombstones.
    fn is_past_grace(&self, time_ms: i64, grace: Duration) -> bool {
        time_ms.saturating_add(grace.as_millis() as i64) < self.tombstones_since
    }

    pub(in crate::table) fn finish(mut self) -> Result<Checkpoint, LogError> {
        self.encode_days()?;

        let mut actions = self.first.len() as u64;
        let mut adds = self.first.iter().filter(|action| matches!(action, Action::Add(_))).count() as u64;

        let mut writer = SubfileWriter::default();
        let mut directory =
            Directory { first: writer.append(encode_subfile(self.first)?), ..Directory::default() };
        for (date, BlockSubfile { bytes, summary }) in self.block_subfiles {
            actions += summary.blocks;
            adds += summary.blocks;
            directory.blocks.insert(date, StoredDay { subfile: writer.append(bytes), summary });
        }
        for (date, TombstoneSubfile { bytes, count, oldest }) in self.tombstone_subfiles {
            actions += count;
            directory
                .tombstones
                .insert(date, StoredTombstones { subfile: writer.append(bytes), count, oldest });
        }

        let file = writer.finish(&directory).map_err(encode_error)?;
        Ok(Checkpoint { file, actions: actions as i64, adds: adds as i64 })
    }

    /// Encodes the file actions of large days as subfiles, and moves the others to the first subfile.
    fn encode_days(&mut self) -> Result<(), LogError> {
        for (date, adds) in std::mem::take(&mut self.adds) {
            if adds.len() < MIN_SUBFILE_ACTIONS {
                self.first.extend(adds.into_iter().map(Action::Add));
                continue;
            }
            let blocks = adds.iter().map(|add| BlockEntry::from_add(add).map(Arc::new));
            let summary = DaySummary::new(&blocks.collect::<Result<Vec<_>, _>>()?);
            let bytes = encode_subfile(adds.into_iter().map(Action::Add))?;
            self.block_subfiles.insert(date, BlockSubfile { bytes, summary });
        }

        for (date, removes) in std::mem::take(&mut self.removes) {
            if removes.len() < MIN_SUBFILE_ACTIONS {
                self.first.extend(removes.into_iter().map(Action::Remove));
                continue;
            }
            let oldest = removes.iter().filter_map(|remove| remove.deletion_timestamp).min().unwrap_or(0);
            let count = removes.len() as u64;
            let bytes = encode_subfile(removes.into_iter().map(Action::Remove))?;
            self.tombstone_subfiles.insert(date, TombstoneSubfile { bytes, count, oldest });
        }
        Ok(())
    }
}

fn encode_subfile(actions: impl IntoIterator<Item = Action>) -> Result<Bytes, LogError> {
    let mut writer = ActionWriter::new().map_err(encode_error)?;
    for action in actions {
        writer.write(&action).map_err(encode_error)?;
    }
    Ok(writer.finish().map_err(encode_error)?.into())
}

fn encode_error(error: impl std::fmt::Display) -> LogError {
    LogError::Corrupt(format!("failed to encode checkpoint: {error}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;
    use crate::table::action::{Add, Properties, Remove};

    fn from_log(previous: Vec<Bytes>, commits: &[Bytes], since: i64) -> Result<Checkpoint, LogError> {
        super::from_log(previous, commits, since)?.finish()
    }

    /// Reads all rows and columns of a checkpoint directly with the `parquet` crate.
    fn rows(checkpoint: &Checkpoint) -> Vec<Value> {
        use parquet::file::reader::{FileReader as _, SerializedFileReader};
        let reader = SerializedFileReader::new(checkpoint.file.clone()).unwrap();
        let rows: Vec<Value> =
            reader.get_row_iter(None).unwrap().map(|r| r.unwrap().to_json_value()).collect();
        assert_eq!(rows.len() as i64, checkpoint.actions);
        assert_eq!(rows.iter().filter(|row| !row["add"].is_null()).count() as i64, checkpoint.adds);
        rows
    }

    /// Serializes an action as JSON without null fields.
    fn compact(value: Value) -> String {
        fn strip(value: &mut Value) {
            if let Value::Object(fields) = value {
                fields.retain(|_, v| !v.is_null());
                fields.values_mut().for_each(strip);
            }
        }
        let mut value = value;
        strip(&mut value);
        value.to_string()
    }

    fn add(path: &str, value: &str) -> Action {
        let tags: Properties = [("a".into(), Some(value.into())), ("b".into(), Some(String::new()))].into();
        let partition_values = [("date".into(), Some("2026-01-31".into()))].into();
        Action::Add(Add {
            path: path.into(),
            partition_values,
            size: i64::MAX,
            modification_time: -1,
            data_change: true,
            stats: Some("{}".into()),
            tags: (!value.is_empty()).then_some(tags),
        })
    }

    fn remove(path: &str, deleted_at: i64) -> Action {
        Action::Remove(Remove {
            path: path.into(),
            deletion_timestamp: Some(deleted_at),
            ..Default::default()
        })
    }

    fn txn(app_id: &str, version: i64) -> Action {
        Action::Txn(Txn { app_id: app_id.into(), version, last_updated: None })
    }

    fn table_actions() -> [Action; 2] {
        [
            Action::Protocol(Metadata::for_new_table(Duration::ZERO, 0).protected(Duration::ZERO).protocol()),
            Action::MetaData(Metadata::for_new_table(Duration::from_secs(24 * 3600), 7)),
        ]
    }

    fn commit(actions: &[Action]) -> Bytes {
        action::encode(actions.to_vec(), 0).unwrap()
    }

    #[test]
    fn rows_match_committed_actions() {
        let [protocol, metadata] = table_actions();
        let actions = [protocol, metadata, txn("i", 3), add("x", "ü\""), add("y", ""), remove("z", 5)];
        let checkpoint = from_log(Vec::new(), &[commit(&actions)], 0).unwrap();
        let found: BTreeSet<String> = rows(&checkpoint).into_iter().map(compact).collect();
        let expected = actions.iter().map(|action| compact(serde_json::to_value(action).unwrap()));
        assert_eq!(found, expected.collect());
    }

    #[test]
    fn retains_tombstones_until_expiry() {
        let commits =
            [commit(&table_actions()), commit(&[add("x", ""), add("y", "")]), commit(&[remove("x", 5)])];
        // Builds a checkpoint that drops the tombstones older than `since`, and returns the number of
        // remaining tombstones along with the file. `x` is removed at time 5.
        let removes = |since, previous: Vec<Bytes>, commits: &[Bytes]| {
            let checkpoint = from_log(previous, commits, since).unwrap();
            (rows(&checkpoint).iter().filter(|row| !row["remove"].is_null()).count(), checkpoint.file)
        };
        let (retained, file) = removes(5, Vec::new(), &commits);
        assert_eq!(retained, 1);
        assert_eq!(removes(5, vec![file.clone()], &[]).0, 1);
        assert_eq!(removes(6, vec![file], &[]).0, 0);
        assert_eq!(removes(6, Vec::new(), &commits).0, 0);
    }

    #[test]
    fn writes_multiple_row_groups() {
        let tag = "x".repeat(5 << 20);
        let adds: Vec<Action> = (0..4).map(|n| add(&n.to_string(), &tag)).collect();
        let checkpoint = from_log(Vec::new(), &[commit(&table_actions()), commit(&adds)], 0).unwrap();
        assert_eq!(rows(&checkpoint).len(), 6);
        assert!(checkpoint.file.len() < tag.len());
    }

    proptest! {
        #[test]
        fn incremental_checkpoint_equals_full_checkpoint(
            log in proptest::collection::vec((0u8..3, 0u8..4, 0i64..9), 0..12),
            split in 0usize..12,
        ) {
            let [protocol, metadata] = table_actions();
            let mut commits = vec![commit(&[protocol, metadata])];
            commits.extend(log.iter().map(|(kind, name, n)| {
                let (path, text) = (format!("p{name}"), "t".repeat(*n as usize));
                commit(&[match kind { 0 => add(&path, &text), 1 => remove(&path, *n), _ => txn(&path, *n) }])
            }));
            let (first, second) = commits.split_at(1 + split.min(log.len()));
            let sorted = |checkpoint: &Checkpoint| rows(checkpoint).into_iter().map(compact).collect::<BTreeSet<_>>();
            let previous = from_log(Vec::new(), first, 4).unwrap();
            let incremental = from_log(vec![previous.file], second, 4).unwrap();
            let full = from_log(Vec::new(), &commits, 4).unwrap();
            prop_assert_eq!(sorted(&incremental), sorted(&full));
            prop_assert_eq!(incremental.actions, full.actions);
        }
    }
}
