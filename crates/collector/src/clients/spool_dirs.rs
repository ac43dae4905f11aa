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

/// Positions of the fields in a directory name.
const INDEX: usize = 0;
const NAME: usize = 1;
const URL: usize = 2;
const TENANT: usize = 3;

/// Stands for an unnamed client.
const NO_NAME: &str = "_";

/// The fields that must be equal in each round of matching.
const ROUNDS: [&[usize]; 5] = [&[INDEX, NAME, URL, TENANT], &[NAME], &[URL, TENANT], &[URL], &[]];

/// Returns the spool directory of each client, below `root`.
pub(super) fn assign(root: &Path, clients: &[ClientConfig]) -> Vec<PathBuf> {
    let wanted: Vec<_> = clients.iter().enumerate().map(|(index, client)| fields(index, client)).collect();
    let names = fs::read_dir(root)
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut unclaimed: Vec<Vec<String>> =
        names.map(|name| name.split('-').map(str::to_owned).collect()).collect();
    unclaimed.retain(|fields| fields.len() == 4);
    let path = |fields: &[String]| root.join(fields.join("-"));
    unclaimed.sort();
    let mut previous = vec![None; wanted.len()];
    for round in ROUNDS {
        // The remaining clients inherit in order. If some were removed, those with batches go first.
        if round.is_empty()
            && unclaimed.len() > previous.iter().filter(|dir: &&Option<_>| dir.is_none()).count()
        {
            unclaimed.sort_by_cached_key(|fields| !Spool::exists(&path(fields)));
        }
        for (fields, previous) in wanted.iter().zip(&mut previous) {
            if previous.is_none() && (round != [NAME] || fields[NAME] != NO_NAME) {
                let is_match =
                    |other: &Vec<String>| round.iter().all(|field| other[*field] == fields[*field]);
                *previous = unclaimed.iter().position(is_match).map(|index| path(&unclaimed.remove(index)));
            }
        }
    }
    for dir in unclaimed.iter().map(|fields| path(fields)) {
        if fs::remove_dir(&dir).is_err() && Spool::exists(&dir) {
            let dir = dir.display();
            tracing::warn!(%dir, "keeping spooled batches of a removed client; add a client to send them, or delete them");
        }
    }
    let claim = |(fields, previous): (&Vec<String>, Option<PathBuf>)| {
        let dir = path(fields);
        match previous {
            Some(previous) if fs::rename(&previous, &dir).is_err() => return previous,
            Some(_) => {}
            // The spool reports the error if it is ever needed.
            None => drop(skald_runtime::create_dir_durably(&dir)),
        }
        dir
    };
    wanted.iter().zip(previous).map(claim).collect()
}

fn fields(index: usize, client: &ClientConfig) -> Vec<String> {
    let hash = |text: &str| format!("{:08x}", xxh3_64(text.as_bytes()) as u32);
    let name = if client.name.is_empty() { NO_NAME.to_owned() } else { hash(&client.name) };
    vec![index.to_string(), name, hash(client.url.expose()), hash(&client.tenant_id)]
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
