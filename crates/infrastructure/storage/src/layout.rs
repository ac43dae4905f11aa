//! Everything that Skald keeps in a bucket.
//!
//! A new kind of object needs a row here. `skald tenant delete`, `skald backup` and `skald restore` follow the rows, and
//! the tests of the binary fail if a server leaves an object that has none. `docs/internals/formats.md` has the encodings.

use object_store::path::Path;
use skald_model::TenantId;

/// The directory beside the tables. It is not a valid tenant ID.
pub const ROOT: &str = "_skald";

/// The directory of [`Content::Rules`] within a rule store, which is [`ROOT`] unless `ruler_storage` names another place.
pub const RULES_DIRECTORY: &str = "rules";

/// Whose an object is, which decides where it lies and what erases it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// It lies in `<tenant>/<path>`. The table erases it by commits.
    Table,
    /// It lies in `<path>/<tenant>/`, which is deleted with the tenant.
    Tenant,
    /// It lies in `<path>`, and outlives all tenants.
    Store,
}

/// What an object can disclose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Text {
    /// It may have lines, labels, fields or queries.
    QuotesLogs,
    /// It has at most the names of tenants, files and processes.
    NamesOnly,
}

/// How an object gets into a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backup {
    /// As part of one consistent version of its table.
    WithTable,
    /// From the rule store, with a checksum in the manifest.
    AsRules,
    /// Search by search, so that a restore can merge them.
    AsSearches,
    /// Only the lost periods, which are added to those of the target.
    AsLostPeriods,
    /// As it is. A restore copies it only into a store without tables.
    AsPurpose,
    /// It is derived, or describes running processes.
    Omitted,
}

/// Defines [`Content`] from its rows, so that no list can miss one.
macro_rules! contents {
    ($($(#[$doc:meta])* $name:ident: $path:literal, $owner:ident, $text:ident, $backup:ident;)*) => {
        /// A kind of object.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Content {
            $($(#[$doc])* $name,)*
        }

        impl Content {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$name),*];
        }

        const ROWS: &[Row] =
            &[$(Row { path: $path, owner: Owner::$owner, text: Text::$text, backup: Backup::$backup }),*];
    };
}

struct Row {
    path: &'static str,
    owner: Owner,
    text: Text,
    backup: Backup,
}

contents! {
    /// Parquet files of entries, in a directory for each day.
    Blocks: "date=", Table, QuotesLogs, WithTable;
    /// Commits and checkpoints.
    DeltaLog: "_delta_log", Table, QuotesLogs, WithTable;
    /// The latest committed version.
    Head: "_skald/head.json", Table, NamesOnly, WithTable;
    /// Delete requests.
    DeleteLists: "_skald/deletes", Table, QuotesLogs, WithTable;
    /// Corrupt files that a repair has replaced.
    Quarantine: "_skald/quarantine", Table, QuotesLogs, Omitted;
    /// Rule groups, unless `ruler_storage` names another place.
    Rules: "_skald/rules", Tenant, QuotesLogs, AsRules;
    /// Saved searches.
    Searches: "_skald/searches", Tenant, QuotesLogs, AsSearches;
    /// Active alerts and unsent notifications.
    AlertState: "_skald/ruler", Tenant, QuotesLogs, Omitted;
    /// Hashes of what each ruler has sent to a channel.
    Receipts: "_skald/receipts", Tenant, NamesOnly, Omitted;
    /// The cursor of the monitor, and the labels of the runs that it follows.
    MonitorState: "_skald/monitor", Tenant, QuotesLogs, Omitted;
    /// An index for the compacted blocks of each day.
    DayIndexes: "_skald/days", Tenant, QuotesLogs, Omitted;
    /// Stored results of metric queries.
    Aggregates: "_skald/aggregates", Tenant, QuotesLogs, Omitted;
    /// The blocks that are on their way to the archive.
    ArchiveManifests: "_skald/archive", Tenant, QuotesLogs, Omitted;
    /// For each table, the names of the files that are to be deleted.
    VacuumState: "_skald/vacuum", Store, NamesOnly, Omitted;
    /// Tells servers that something else has changed.
    Announcement: "_skald/announcement", Store, NamesOnly, Omitted;
    /// The latest change that a command has made to a tenant.
    Notice: "_skald/notices/latest.json", Store, NamesOnly, Omitted;
    /// What each server has done about it.
    NoticeReplies: "_skald/notices/replies", Store, NamesOnly, Omitted;
    /// The names of deleted tenants.
    DeletedTenants: "_skald/notices/deleted", Store, NamesOnly, Omitted;
    /// Who has deleted a tenant, until that is in the audit log.
    UnauditedDeletions: "_skald/notices/unaudited", Store, NamesOnly, Omitted;
    /// The running processes.
    Heartbeats: "_skald/processes", Store, NamesOnly, Omitted;
    /// The processes that have stopped without flushing.
    UnflushedMarkers: "_skald/unflushed", Store, NamesOnly, Omitted;
    /// The ingesters that may have unflushed entries, and the periods whose entries may be lost.
    Ingesters: "_skald/ingesters", Store, NamesOnly, AsLostPeriods;
    /// The ID of the cluster.
    ClusterId: "_skald/cluster-id", Store, NamesOnly, Omitted;
    /// Says that the bootstrap member has prepared the store.
    Initialized: "_skald/initialized", Store, NamesOnly, Omitted;
    /// Which formats the servers read and write.
    FormatLevels: "_skald/formats", Store, NamesOnly, Omitted;
    /// The time at which retention is evaluated.
    TrustedTime: "_skald/clock.json", Store, NamesOnly, Omitted;
    /// Whether the store is live or an archive.
    Purpose: "_skald/purpose", Store, NamesOnly, AsPurpose;
    /// Marks a store as a backup.
    BackupManifest: "_skald/backup.json", Store, NamesOnly, Omitted;
    /// Short-lived tests of conditional writes.
    Probes: ".skald-probe-", Store, NamesOnly, Omitted;
}

impl Content {
    /// Returns the object or its directory, or with a final `=` or `-`, the start of its name. See [`Owner`].
    pub const fn path(self) -> &'static str {
        ROWS[self as usize].path
    }

    /// Returns whose it is.
    pub fn owner(self) -> Owner {
        ROWS[self as usize].owner
    }

    /// Returns what it can disclose.
    pub fn text(self) -> Text {
        ROWS[self as usize].text
    }

    /// Returns how it gets into a backup.
    pub fn backup(self) -> Backup {
        ROWS[self as usize].backup
    }
}

/// Returns the directories that `tenant` has outside its table.
pub fn tenant_directories(tenant: &TenantId) -> Vec<Path> {
    let own = Content::ALL.iter().filter(|content| content.owner() == Owner::Tenant);
    own.map(|content| Path::from(content.path()).join(tenant.as_str())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_quotes_logs_is_erased_with_its_tenant() {
        for content in Content::ALL {
            assert!(content.text() == Text::NamesOnly || content.owner() != Owner::Store, "{content:?}");
        }
        assert!(TenantId::new(ROOT).is_err());
    }

    #[test]
    fn default_rule_store_keeps_rules_where_their_row_says() {
        assert_eq!(Content::Rules.path(), format!("{ROOT}/{RULES_DIRECTORY}"));
    }
}
