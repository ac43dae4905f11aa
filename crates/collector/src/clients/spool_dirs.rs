//! Assigns a spool directory to each client, so that spooled batches survive changes to the configuration.
//!
//! A directory is named `INDEX-NAME-URL-TENANT`: the client's position, and hashes of its settings. At
//! startup each client takes over the most similar directory and renames it. Every client has a directory,
//! even if it is empty, so a client without a match is new, and inherits from one that has disappeared.

use std::fs;
use std::path::{Path, PathBuf};

use skald_push::Spool;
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

/// Returns the spool directory of each client, below `root`.
pub(super) fn assign(root: &Path, clients: &[ClientConfig]) -> Vec<PathBuf> {
    let wanted: Vec<_> =
        clients.iter().enumerate().map(|(index, client)| DirName::new(index, client)).collect();
    let mut unclaimed = list_sorted(root);
    let mut inherited: Vec<Option<PathBuf>> = vec![None; wanted.len()];

    for round in [Round::Exact, Round::Name, Round::UrlAndTenant, Round::Url, Round::Any] {
        // The remaining clients inherit in order. If some were removed, those with batches go first.
        let remaining_clients = inherited.iter().filter(|dir| dir.is_none()).count();
        if round == Round::Any && unclaimed.len() > remaining_clients {
            unclaimed.sort_by_cached_key(|dir| !Spool::exists(&dir.path(root)));
        }

        for (wanted, inherited) in wanted.iter().zip(&mut inherited) {
            if inherited.is_none()
                && let Some(index) = unclaimed.iter().position(|dir| wanted.matches(dir, round))
            {
                *inherited = Some(unclaimed.remove(index).path(root));
            }
        }
    }

    for dir in unclaimed {
        remove_if_empty(&dir.path(root));
    }
    wanted.iter().zip(inherited).map(|(dir, inherited)| claim(dir.path(root), inherited)).collect()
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

/// Renames the inherited directory to `dir`, or else creates that. Returns the directory to use.
fn claim(dir: PathBuf, inherited: Option<PathBuf>) -> PathBuf {
    let Some(inherited) = inherited else {
        // The spool reports the error if it is ever needed.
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
