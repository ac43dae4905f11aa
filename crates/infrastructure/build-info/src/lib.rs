//! The version and the Git revision that the binaries report.
//!
//! An optimized build reads the revision and the branch from its checkout. The variables `SKALD_REVISION`,
//! `SKALD_BRANCH` and `SKALD_BUILD_DATE` override them at compile time. A value that is not found is `unknown`.
//!
//! Only programs depend on this crate, because every dependent is recompiled when the revision changes.
//!
//! # Examples
//! ```
//! let line = format!("skald, {}", skald_build_info::DESCRIPTION);
//! assert!(line.contains(skald_build_info::REVISION));
//! ```

// `Cargo.toml` says why this is a dependency.
use heck as _;

/// The semantic version of the release.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The commit that was checked out. Uncommitted changes are not reflected.
pub const REVISION: &str = env!("SKALD_REVISION");

/// The branch that was checked out, or `HEAD` if there was none.
pub const BRANCH: &str = env!("SKALD_BRANCH");

/// The build date. It is not detected, so that builds are reproducible.
pub const DATE: &str = env!("SKALD_BUILD_DATE");

/// What a server or collector logs at startup, unless it was built with the profile `release` or `dist`.
pub const OPTIMIZATION_NOTICE: Option<&str> = if env!("SKALD_IS_RELEASE_BUILD").is_empty() {
    Some(
        "this build is not fully optimized; for production and benchmarks, build with `cargo build --release`",
    )
} else {
    None
};

/// What `--version` prints after the name of the program.
pub const DESCRIPTION: &str = concat!(
    "version ",
    env!("CARGO_PKG_VERSION"),
    " (branch: ",
    env!("SKALD_BRANCH"),
    ", revision: ",
    env!("SKALD_REVISION"),
    ")"
);
