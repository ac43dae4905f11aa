//! The archive that gets entries when they expire. It lies in a directory, even if the tables lie in a bucket.

use std::path::{Path, PathBuf};

use anyhow::Result;
use skald_harness::server::Setup;

/// The tables of the archive, and a configuration that names them as its own.
pub(super) struct Archive {
    place: PathBuf,
    setup: Setup,
}

impl Archive {
    /// Prepares an archive in the directory of the run.
    pub(super) fn new(binary: &Path, directory: &Path) -> Result<Self> {
        let place = directory.join("archive");
        let config =
            format!("common: {{storage: {{filesystem: {{chunks_directory: {}}}}}}}\n", place.display());
        Ok(Self { setup: Setup::new(binary, &directory.join("archivist"), &config)?, place })
    }

    pub(super) fn place(&self) -> &Path {
        &self.place
    }

    /// Returns the configuration for commands that work on the archive's tables.
    pub(super) fn tool(&self) -> &Setup {
        &self.setup
    }
}
