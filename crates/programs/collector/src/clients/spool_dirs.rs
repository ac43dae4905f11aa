//! Assigns a spool directory to each client, so that spooled batches survive changes to the configuration.
//!
//! A directory is named `INDEX-NAME-URL-TENANT`: the client's position, and hashes of its settings. At
//! startup each client takes over the most similar existing directory and renames it. Matching runs in
//! [`Round`]s that require less and less similarity.
//!
//! The last round accepts any directory, which covers a client whose name and URL have both changed. A
//! directory is created even for a client that never spools, so an unchanged client always finds its own.

use std::cmp::Reverse;
use std::fs;
use std::path::{Path, PathBuf};

use skald_sender::Spool;
use xxhash_rust::xxh3::xxh3_64;

use crate::config::ClientConfig;

/// Stands for an unnamed client.
const NO_NAME: &str = "_";

/// The name of a spool directory.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DirName {
    index: String,
    name: String,
    url: String,
    tenant: String,
}

/// What a client and a directory must have in common, strongest first.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    Exact,
    Name,
    UrlAndTenant,
    Url,
    Any,
}

/// The directory of one client.
struct Assignment {
    /// The name that follows from the client's current settings.
    wanted: DirName,
    /// The existing directory that the client takes over, once a round has found one.
    inherited: Option<PathBuf>,
}

/// Returns the spool directory of each client, below `root`.
pub(super) fn assign(root: &Path, clients: &[ClientConfig]) -> Vec<PathBuf> {
    let mut assignments: Vec<_> = clients
        .iter()
        .enumerate()
        .map(|(index, client)| Assignment { wanted: DirName::new(index, client), inherited: None })
        .collect();
    let mut unclaimed = list_sorted(root);

    for round in [Round::Exact, Round::Name, Round::UrlAndTenant, Round::Url] {
        run_round(round, root, &mut assignments, &mut unclaimed);
    }

    let unmatched_clients = assignments.iter().filter(|assignment| assignment.inherited.is_none()).count();
    if unclaimed.len() > unmatched_clients {
        // Some directories will be left over. Hand out those that hold batches first, so that they get sent.
        unclaimed.sort_by_cached_key(|dir| Reverse(Spool::exists(&dir.path(root))));
    }
    run_round(Round::Any, root, &mut assignments, &mut unclaimed);

    for dir in unclaimed {
        remove_if_empty(&dir.path(root));
    }
    assignments
        .into_iter()
        .map(|Assignment { wanted, inherited }| claim(wanted.path(root), inherited))
        .collect()
}

/// Gives each client that has no directory yet the first unclaimed one that matches in this round.
fn run_round(round: Round, root: &Path, assignments: &mut [Assignment], unclaimed: &mut Vec<DirName>) {
    for assignment in assignments.iter_mut().filter(|assignment| assignment.inherited.is_none()) {
        if let Some(index) = unclaimed.iter().position(|dir| assignment.wanted.matches(dir, round)) {
            assignment.inherited = Some(unclaimed.remove(index).path(root));
        }
    }
}

fn list_sorted(root: &Path) -> Vec<DirName> {
    let Ok(entries) = fs::read_dir(root) else { return vec![] };
    let mut dirs: Vec<_> =
        entries.flatten().filter_map(|entry| DirName::parse(entry.file_name().to_str()?)).collect();
    dirs.sort();
    dirs
}

fn remove_if_empty(dir: &Path) {
    if fs::remove_dir(dir).is_err() && Spool::exists(dir) {
        tracing::warn!(
            dir = %dir.display(),
            "keeping spooled batches of a removed client; add a client to send them, or delete them"
        );
    }
}

/// Renames the inherited directory to `dir`, or creates `dir` if there is none. Returns the directory to use.
fn claim(dir: PathBuf, inherited: Option<PathBuf>) -> PathBuf {
    let Some(inherited) = inherited else {
        // A failure is ignored here, because the spool reports it when a batch has to be written.
        let _ = skald_runtime::create_dir_durably(&dir);
        return dir;
    };
    if fs::rename(&inherited, &dir).is_ok() { dir } else { inherited }
}

impl DirName {
    fn new(index: usize, client: &ClientConfig) -> Self {
        Self {
            index: index.to_string(),
            name: if client.name.is_empty() { NO_NAME.to_owned() } else { short_hash(&client.name) },
            url: short_hash(client.url.expose()),
            tenant: short_hash(&client.tenant_id),
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let fields: Vec<_> = text.split('-').map(str::to_owned).collect();
        let [index, name, url, tenant] = fields.try_into().ok()?;
        Some(Self { index, name, url, tenant })
    }

    fn path(&self, root: &Path) -> PathBuf {
        let Self { index, name, url, tenant } = self;
        root.join(format!("{index}-{name}-{url}-{tenant}"))
    }

    fn matches(&self, other: &Self, round: Round) -> bool {
        match round {
            Round::Exact => self == other,
            Round::Name => self.name != NO_NAME && self.name == other.name,
            Round::UrlAndTenant => self.url == other.url && self.tenant == other.tenant,
            Round::Url => self.url == other.url,
            Round::Any => true,
        }
    }
}

fn short_hash(text: &str) -> String {
    format!("{:08x}", xxh3_64(text.as_bytes()) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Spools one record for the last client of `before`. Returns the index of the client of `after` that
    /// gets it.
    fn heir(root: &Path, before: &str, after: &str) -> Option<usize> {
        let dirs = |yaml| assign(root, &skald_config::yaml::from_str::<Vec<ClientConfig>>(yaml).unwrap());
        Spool::open(&dirs(before).pop().unwrap(), 100, |_, _| {}).unwrap().append(b"x").unwrap();
        dirs(after).iter().position(|dir| Spool::exists(dir))
    }

    #[test]
    fn spool_follows_its_client() {
        for (before, after, expected) in [
            ("[{url: a}]", "[{url: b, tenant_id: t}]", 0),
            ("[{url: a}, {url: b}]", "[{url: b}, {url: a}]", 0),
            ("[{url: a}, {url: b}]", "[{url: c}, {url: a}]", 0),
            ("[{url: a}, {url: b}]", "[{url: c}, {url: d}]", 1),
            ("[{url: a}, {url: b}]", "[{url: c}]", 0),
            ("[{url: a}, {url: a, tenant_id: t}]", "[{url: a, tenant_id: t}, {url: a}]", 0),
            ("[{url: a, name: x}, {url: b, name: y}]", "[{url: c, name: y}, {url: d, name: x}]", 0),
        ] {
            assert_eq!(
                heir(tempfile::tempdir().unwrap().path(), before, after),
                Some(expected),
                "{before} {after}"
            );
        }
    }

    #[test]
    fn keeps_spool_of_removed_client() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(heir(root.path(), "[{url: a}, {url: b}]", "[{url: a}]"), None);
        assert!(fs::read_dir(root.path()).unwrap().any(|dir| Spool::exists(&dir.unwrap().path())));
    }
}
