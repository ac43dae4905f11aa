//! Storage of a tenant's delete request lists. The file content is defined by `skald-removal`.
//!
//! Every change creates a new [generation](skald_model::removal) of the list. Each is stored twice, as
//! `_skald/deletes/<generation>.json` and `.copy`. Unlike a commit, a list cannot be reconstructed from the
//! blocks, and losing it would make deleted entries visible again.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use object_store::{ObjectStoreExt as _, PutMode};
use skald_model::TenantId;

use super::catalog::Catalog;
use super::error::{Error, Result};
use super::metrics::ObjectKind;
use crate::checksum;
use crate::layout::Content;
use crate::rewrite::Removal;
use crate::store::read_if_exists;

const DELETES_DIR: &str = Content::DeleteLists.path();
/// File names pad the generation to this many digits.
const GENERATION_DIGITS: usize = 10;

type CompiledRequests = Arc<dyn Removal>;

/// Callbacks that interpret delete request lists for check and repair: this crate does not parse LogQL.
#[derive(Clone, Copy, Debug)]
pub struct DeleteListCodec {
    /// Compiles the requests in a list that are processed or whose generation is at most the given one.
    /// Returns `None` if the list is invalid.
    pub compile: fn(&[u8], u64) -> Option<CompiledRequests>,
    /// Re-encodes a list (an empty one for `None`) with the given generation.
    pub renumber: fn(Option<&[u8]>, u64) -> Bytes,
}

/// Returns the paths of both copies of a list, relative to the table root.
pub(super) fn list_paths(generation: u64) -> [String; 2] {
    ["json", "copy"].map(|extension| format!("{DELETES_DIR}/{generation:0GENERATION_DIGITS$}.{extension}"))
}

/// Returns the generation in the file name of either copy of a list.
fn parse_generation(file_name: &str) -> Option<u64> {
    let (digits, extension) = file_name.split_once('.')?;
    if digits.len() != GENERATION_DIGITS || !matches!(extension, "json" | "copy") {
        return None;
    }
    digits.parse().ok()
}

impl Catalog {
    /// Returns the first intact copy of a list.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if both copies are missing or corrupt; [`Error::Store`] if the store fails.
    pub async fn read_delete_list(&self, tenant: &TenantId, generation: u64) -> Result<Bytes> {
        let paths = list_paths(generation);
        for path in &paths {
            if let Some(list) = self.read_list_copy(tenant, path, generation).await? {
                return Ok(list);
            }
            self.count_corruption(ObjectKind::DeleteList);
        }

        let reason = format!("delete requests in {} are missing or corrupt", paths[0]);
        Err(Error::Corrupt { table: self.table_root(tenant).to_string(), reason })
    }

    /// Returns one copy of a list; `None` if it is missing or corrupt.
    pub(super) async fn read_list_copy(
        &self,
        tenant: &TenantId,
        path: &str,
        generation: u64,
    ) -> Result<Option<Bytes>> {
        let file = read_if_exists(&self.store, &self.location(tenant, path)).await;
        let file = file.map_err(|e| self.table(tenant).store_error("read the delete requests", e))?;
        Ok(file.filter(|file| checksum::from_json::<serde_json::Value>(file, generation as i64).is_ok()))
    }

    /// Stores a list under a new generation. Returns false if a different list already has that generation.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn create_delete_list(&self, tenant: &TenantId, generation: u64, list: &Bytes) -> Result<bool> {
        for path in list_paths(generation) {
            let location = self.location(tenant, &path);
            match self.store.put_opts(&location, list.clone().into(), PutMode::Create.into()).await {
                Ok(_) => {}
                // The file may be this list, if the response to an earlier attempt was lost.
                Err(object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. }) => {
                    if self.read_list_copy(tenant, &path, generation).await?.as_ref() != Some(list) {
                        return Ok(false);
                    }
                }
                Err(e) => return Err(self.table(tenant).store_error("write the delete requests", e)),
            }
        }
        Ok(true)
    }

    /// Overwrites each stored copy that differs from `list`.
    pub(super) async fn replace_delete_list(
        &self,
        tenant: &TenantId,
        generation: u64,
        list: &Bytes,
    ) -> Result<()> {
        for path in list_paths(generation) {
            if self.read_list_copy(tenant, &path, generation).await?.as_ref() != Some(list) {
                let written = self.store.put(&self.location(tenant, &path), list.clone().into()).await;
                written.map_err(|e| self.table(tenant).store_error("write the delete requests", e))?;
            }
        }
        Ok(())
    }

    /// Returns the stored generations, each with its modification time in Unix seconds.
    ///
    /// # Errors
    /// Fails if the store fails.
    pub async fn delete_list_generations(&self, tenant: &TenantId) -> Result<BTreeMap<u64, i64>> {
        let mut generations = BTreeMap::new();
        for object in self.list_dir(tenant, DELETES_DIR).await? {
            if let Some(generation) = object.location.filename().and_then(parse_generation) {
                generations.insert(generation, object.last_modified.timestamp());
            }
        }
        Ok(generations)
    }

    /// Restores a lost copy of the `current` list, and deletes the lists that were superseded before the
    /// timestamp `before` (Unix seconds).
    ///
    /// # Errors
    /// Fails, and deletes nothing, if the current list cannot be read.
    pub async fn vacuum_delete_lists(&self, tenant: &TenantId, current: u64, before: i64) -> Result<()> {
        if current == 0 {
            return Ok(());
        }
        let list = self.read_delete_list(tenant, current).await?;
        self.replace_delete_list(tenant, current, &list).await?;

        let lists = self.delete_list_generations(tenant).await?;
        // This generation was current at `before`, so only earlier ones are deleted.
        let Some((oldest_needed, _)) = lists.range(..=current).rfind(|(_, modified)| **modified < before)
        else {
            return Ok(());
        };
        for (generation, _) in lists.range(..*oldest_needed) {
            for path in list_paths(*generation) {
                self.remove_file(tenant, &path).await?;
            }
        }
        Ok(())
    }
}
