//! The commands that need the server's code, each with its arguments. The client commands are in `skald_cli`.

pub(crate) mod auth;
pub(crate) mod backup;
pub(crate) mod collect;
pub(crate) mod config;
pub(crate) mod config_args;
pub(crate) mod demo;
pub(crate) mod health;
pub(crate) mod restore;
pub(crate) mod retention;
pub(crate) mod rules;
pub(crate) mod serve;
pub(crate) mod table;
pub(crate) mod tenant;
pub(crate) mod view;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result};
use skald_runtime::threads;

pub(crate) fn build_runtime() -> Result<tokio::runtime::Runtime> {
    // Tokio wakes its blocking threads in turn, so a few tasks a second keep all threads of a burst alive for its default of ten seconds.
    // Each thread has allocator pages of its own, whose free space reaches about 8 MB within hours.
    let keep_alive = std::time::Duration::from_millis(100);
    Ok(threads::runtime(threads::cores())?.thread_keep_alive(keep_alive).build()?)
}

fn temp_dir(prefix: &str) -> Result<tempfile::TempDir> {
    let private = Permissions::from_mode(0o700);
    tempfile::Builder::new()
        .prefix(prefix)
        .permissions(private)
        .tempdir()
        .context("failed to create temporary directory")
}
