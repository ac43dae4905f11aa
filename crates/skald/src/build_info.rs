//! Build information. Release builds set the `SKALD_*` variables at compile time.

use skald_runtime::metrics::BuildInfo;

pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

pub(crate) const INFO: BuildInfo = BuildInfo {
    version: VERSION,
    revision: or_unknown(option_env!("SKALD_REVISION")),
    branch: or_unknown(option_env!("SKALD_BRANCH")),
    date: or_unknown(option_env!("SKALD_BUILD_DATE")),
};

const fn or_unknown(value: Option<&'static str>) -> &'static str {
    match value {
        Some(value) => value,
        None => "unknown",
    }
}

/// Returns the line that `skald version` prints.
pub(crate) fn version_line() -> String {
    let BuildInfo { version, revision, branch, date } = INFO;
    format!("skald, version {version} (branch: {branch}, revision: {revision}, built: {date})")
}
