//! Lets a scheduler act on the verdict of a run, by an exit code.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use skald_diagnosis::{KnownFailures, RetryVerdict};
use skald_runtime::env_var;

/// `EX_TEMPFAIL` of `sysexits.h`. The next three codes are those of the other verdicts.
const FIRST_EXIT_CODE: u8 = 75;

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct VerdictFlags {
    /// If the run has failed, exit with 75 (retry), 76 (retry elsewhere), 77 (fix first) or 78 (unknown)
    #[arg(long)]
    pub(crate) exit_verdict: bool,
    /// A file of your own known failures, for a diagnosis without a server [env: `SKALD_KNOWN_FAILURES`]
    #[arg(long, value_name = "FILE")]
    pub(crate) known_failures: Option<PathBuf>,
}

impl VerdictFlags {
    pub(crate) fn load_known_failures(&self) -> Result<Arc<KnownFailures>> {
        let Some(path) =
            self.known_failures.clone().or_else(|| env_var("SKALD_KNOWN_FAILURES").map(PathBuf::from))
        else {
            return Ok(Arc::default());
        };
        let text =
            std::fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))?;
        Ok(KnownFailures::parse(&text).with_context(|| path.display().to_string())?.into())
    }
}

pub(crate) fn exit_code(verdict: RetryVerdict) -> u8 {
    FIRST_EXIT_CODE
        + match verdict {
            RetryVerdict::Retry => 0,
            RetryVerdict::RetryElsewhere => 1,
            RetryVerdict::FixFirst => 2,
            RetryVerdict::Unknown => 3,
        }
}
