//! The archive that receives expired entries. It is always a local directory, even if the tables are in S3.

use std::path::{Path, PathBuf};

use anyhow::Result;
use skald_harness::server::Setup;

/// The archive directory, and a configuration that uses it as primary storage.
pub(super) struct Archive {
    pub(super) path: PathBuf,
    /// Runs `skald` subcommands against the archive's tables.
    pub(super) setup: Setup,
}

impl Archive {
    /// Prepares an archive under the test's `directory`.
    pub(super) fn new(binary: &Path, directory: &Path) -> Result<Self> {
        let path = directory.join("archive");
        let config =
            format!("common: {{storage: {{filesystem: {{chunks_directory: {}}}}}}}\n", path.display());
        Ok(Self { setup: Setup::new(binary, &directory.join("archivist"), &config)?, path })
    }
}
