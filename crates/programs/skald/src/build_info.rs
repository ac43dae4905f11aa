//! Build information, as the metrics and the API report it.

use skald_build_info::{BRANCH, DATE, REVISION, VERSION};
use skald_runtime::metrics::BuildInfo;

pub(crate) const INFO: BuildInfo =
    BuildInfo { version: VERSION, revision: REVISION, branch: BRANCH, date: DATE };
