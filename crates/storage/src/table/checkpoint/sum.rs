//! Summing up a log: the checkpoint before and the commits since become a new checkpoint.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::read::read_whole;
use super::write::ActionWriter;
use crate::table::action::{self, Action, Metadata, Protocol, Txn};
use crate::table::entry::decode_path;
use crate::table::error::LogError;
use crate::table::snapshot::INGESTER_APP_PREFIX;

/// An idle ingester's transaction outlives tombstones by 90 days, in milliseconds. A write-ahead log that is older is replayed
/// in full, and the duplicates are removed.
const INGESTER_TXN_EXTRA_MS: i64 = 90 * 24 * 3600 * 1000;

/// A new checkpoint.
#[derive(Debug)]
pub(in crate::table) struct Checkpoint {
    pub(in crate::table) file: Bytes,
    /// Number of actions in it.
    pub(in crate::table) actions: i64,
    /// Number of blocks in it.
    pub(in crate::table) adds: i64,
}

/// Makes the checkpoint of a version from the files of an older one (none if there is none) and all commits since, in
/// order. Leaves out the tombstones of files that were removed before `tombstones_since` (milliseconds since the Unix epoch).
///
/// Holds the commits and the compressed files in memory, but only a part of the older checkpoint's rows at a time.
pub(in crate::table) fn sum_up(
    older: Vec<Bytes>,
    commits: &[Bytes],
    tombstones_since: i64,
) -> Result<Checkpoint, LogError> {
    let mut recent = RecentActions::default();
    for action in commits.iter().flat_map(|commit| action::decode(commit)) {
        recent.apply(action.map_err(|e| LogError::Damaged(format!("a commit: {e}")))?)?;
    }
    let mut rows = Rows::new(tombstones_since)?;
    for file in older {
        read_whole(file, |action| if recent.replaces(&action)? { Ok(()) } else { rows.add(&action) })?;
    }
    let RecentActions { protocol, metadata, txns, files } = recent;
    let table = protocol.map(Action::Protocol).into_iter().chain(metadata.map(Action::MetaData));
    for action in table.chain(txns.into_values().map(Action::Txn)).chain(files.into_values()) {
        rows.add(&action)?;
    }
    rows.finish()
}

/// Makes a checkpoint from the complete state of a table. `tombstones_since` is as for [`sum_up`].
pub(in crate::table) fn from_actions(
    actions: impl Iterator<Item = serde_json::Result<Action>>,
    tombstones_since: i64,
) -> Result<Checkpoint, LogError> {
    let mut rows = Rows::new(tombstones_since)?;
    for action in actions {
        rows.add(&action.map_err(unwritten)?)?;
    }
    rows.finish()
}

/// The last action of the commits on each subject.
#[derive(Default)]
struct RecentActions {
    protocol: Option<Protocol>,
    metadata: Option<Metadata>,
    txns: BTreeMap<String, Txn>,
    /// By path, additions and removals.
    files: BTreeMap<String, Action>,
}

impl RecentActions {
    fn apply(&mut self, action: Action) -> Result<(), LogError> {
        match action {
            Action::CommitInfo(_) => {}
            Action::Protocol(protocol) => self.protocol = Some(protocol),
            Action::MetaData(metadata) => self.metadata = Some(metadata),
            Action::Txn(txn) => drop(self.txns.insert(txn.app_id.clone(), txn)),
            Action::Add(ref add) => drop(self.files.insert(decode_path(&add.path)?, action)),
            Action::Remove(ref remove) => drop(self.files.insert(decode_path(&remove.path)?, action)),
        }
        Ok(())
    }

    /// Returns true if an older action no longer counts.
    fn replaces(&self, older: &Action) -> Result<bool, LogError> {
        Ok(match older {
            Action::CommitInfo(_) => true,
            Action::Protocol(_) => self.protocol.is_some(),
            Action::MetaData(_) => self.metadata.is_some(),
            Action::Txn(txn) => self.txns.contains_key(&txn.app_id),
            Action::Add(add) => self.files.contains_key(&decode_path(&add.path)?),
            Action::Remove(remove) => self.files.contains_key(&decode_path(&remove.path)?),
        })
    }
}

/// The rows of the new checkpoint.
struct Rows {
    writer: ActionWriter,
    tombstones_since: i64,
    actions: i64,
    adds: i64,
}

impl Rows {
    fn new(tombstones_since: i64) -> Result<Self, LogError> {
        Ok(Self { writer: ActionWriter::new().map_err(unwritten)?, tombstones_since, actions: 0, adds: 0 })
    }

    fn finish(self) -> Result<Checkpoint, LogError> {
        let Self { writer, actions, adds, .. } = self;
        Ok(Checkpoint { file: writer.finish().map_err(unwritten)?.into(), actions, adds })
    }

    fn add(&mut self, action: &Action) -> Result<(), LogError> {
        match action {
            Action::Remove(remove) if remove.deletion_timestamp.unwrap_or(0) < self.tombstones_since => {
                return Ok(());
            }
            Action::Txn(Txn { app_id, last_updated: Some(at), .. })
                if app_id.starts_with(INGESTER_APP_PREFIX)
                    && at.saturating_add(INGESTER_TXN_EXTRA_MS) < self.tombstones_since =>
            {
                return Ok(());
            }
            Action::Add(_) => self.adds += 1,
            _ => {}
        }
        self.actions += 1;
        self.writer.write(action).map_err(unwritten)
    }
}

fn unwritten(error: impl std::fmt::Display) -> LogError {
    LogError::Damaged(format!("no checkpoint can be made of it: {error}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;
    use crate::table::action::{Add, Properties, Remove};

    /// The rows of a checkpoint, as the `parquet` crate reads them with all their columns.
    fn rows(checkpoint: &Checkpoint) -> Vec<Value> {
        use parquet::file::reader::{FileReader as _, SerializedFileReader};
        let reader = SerializedFileReader::new(checkpoint.file.clone()).unwrap();
        let rows: Vec<Value> =
            reader.get_row_iter(None).unwrap().map(|r| r.unwrap().to_json_value()).collect();
        assert_eq!(rows.len() as i64, checkpoint.actions);
        assert_eq!(rows.iter().filter(|row| !row["add"].is_null()).count() as i64, checkpoint.adds);
        rows
    }

    /// A row or line as text, without fields that are null.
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

    fn add(path: &str, text: &str) -> Action {
        let tags: Properties = [("a".into(), Some(text.into())), ("b".into(), Some(String::new()))].into();
        let partition_values = [("date".into(), Some("2026-01-31".into()))].into();
        Action::Add(Add {
            path: path.into(),
            partition_values,
            size: i64::MAX,
            modification_time: -1,
            data_change: true,
            stats: Some("{}".into()),
            tags: (!text.is_empty()).then_some(tags),
        })
    }

    fn remove(path: &str, at: i64) -> Action {
        Action::Remove(Remove { path: path.into(), deletion_timestamp: Some(at), ..Default::default() })
    }

    fn txn(app_id: &str, version: i64) -> Action {
        Action::Txn(Txn { app_id: app_id.into(), version, last_updated: None })
    }

    fn table() -> [Action; 2] {
        [Action::Protocol(Protocol::of_new_table()), Action::MetaData(Metadata::of_new_table(24, 7))]
    }

    fn commit(actions: &[Action]) -> Bytes {
        action::encode(actions.to_vec(), 0).unwrap()
    }

    #[test]
    fn rows_are_what_the_commits_said() {
        let [protocol, metadata] = table();
        let actions = [protocol, metadata, txn("i", 3), add("x", "ü\""), add("y", ""), remove("z", 5)];
        let checkpoint = sum_up(Vec::new(), &[commit(&actions)], 0).unwrap();
        let found: BTreeSet<String> = rows(&checkpoint).into_iter().map(compact).collect();
        let said = actions.iter().map(|action| compact(serde_json::to_value(action).unwrap()));
        assert_eq!(found, said.collect());
    }

    #[test]
    fn tombstones_stay_until_they_expire() {
        let commits = [commit(&table()), commit(&[add("x", ""), add("y", "")]), commit(&[remove("x", 5)])];
        let removes = |since, older: Vec<Bytes>, commits: &[Bytes]| {
            let checkpoint = sum_up(older, commits, since).unwrap();
            (rows(&checkpoint).iter().filter(|row| !row["remove"].is_null()).count(), checkpoint.file)
        };
        let (kept, file) = removes(5, Vec::new(), &commits);
        assert_eq!(kept, 1);
        assert_eq!(removes(5, vec![file.clone()], &[]).0, 1);
        assert_eq!(removes(6, vec![file], &[]).0, 0);
        assert_eq!(removes(6, Vec::new(), &commits).0, 0);
    }

    #[test]
    fn large_tables_have_several_row_groups() {
        let text = "x".repeat(5 << 20);
        let adds: Vec<Action> = (0..4).map(|n| add(&n.to_string(), &text)).collect();
        let checkpoint = sum_up(Vec::new(), &[commit(&table()), commit(&adds)], 0).unwrap();
        assert_eq!(rows(&checkpoint).len(), 6);
        assert!(checkpoint.file.len() < text.len());
    }

    proptest! {
        /// A checkpoint of a checkpoint is the checkpoint of the whole log.
        #[test]
        fn it_does_not_matter_where_the_log_is_cut(
            log in proptest::collection::vec((0u8..3, 0u8..4, 0i64..9), 0..12),
            cut in 0usize..12,
        ) {
            let [protocol, metadata] = table();
            let mut commits = vec![commit(&[protocol, metadata])];
            commits.extend(log.iter().map(|(kind, name, n)| {
                let (path, text) = (format!("p{name}"), "t".repeat(*n as usize));
                commit(&[match kind { 0 => add(&path, &text), 1 => remove(&path, *n), _ => txn(&path, *n) }])
            }));
            let (first, second) = commits.split_at(1 + cut.min(log.len()));
            let sorted = |checkpoint: &Checkpoint| rows(checkpoint).into_iter().map(compact).collect::<BTreeSet<_>>();
            let older = sum_up(Vec::new(), first, 4).unwrap();
            let in_two = sum_up(vec![older.file], second, 4).unwrap();
            let at_once = sum_up(Vec::new(), &commits, 4).unwrap();
            prop_assert_eq!(sorted(&in_two), sorted(&at_once));
            prop_assert_eq!(in_two.actions, at_once.actions);
        }
    }
}
