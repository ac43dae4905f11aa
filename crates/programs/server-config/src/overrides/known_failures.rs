//! The file of a site's known failures, which is reloaded like the overrides.

use std::path::PathBuf;

use anyhow::{Error, Result, anyhow};
use prometheus::IntGauge;
use skald_diagnosis::KnownFailures;
use skald_runtime::reload::FileSource;

use crate::file::read_file;

pub(super) struct KnownFailuresFile {
    pub(super) path: PathBuf,
    pub(super) last_reload_successful: IntGauge,
}

impl FileSource for KnownFailuresFile {
    type Files = String;
    type Value = String;
    type Error = Error;

    fn setting(&self) -> &str {
        "runtime_config.known_failures_file"
    }

    fn read(&self) -> Result<String> {
        read_file(&self.path)
    }

    fn build(&self, text: &String) -> Result<String> {
        KnownFailures::parse(text)
            .map_err(|error| anyhow!("known_failures_file {}: {error}", self.path.display()))?;
        Ok(text.clone())
    }

    fn summary(&self, text: &String) -> String {
        format!("{} lines", text.lines().count())
    }

    fn on_poll(&self, succeeded: bool) {
        self.last_reload_successful.set(i64::from(succeeded));
    }
}
