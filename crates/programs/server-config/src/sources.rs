//! The inputs of the configuration: files, environment variables and flags.

use std::path::PathBuf;

/// The inputs from which the configuration is loaded.
#[derive(Debug, Default)]
pub struct Sources {
    /// Candidate files. Only the first one that exists is read. If empty, no file is read.
    pub files: Vec<PathBuf>,
    /// Expands `${NAME}` and `${NAME:-default}` in the file from the environment.
    pub expand_env: bool,
    /// Environment variables. Those with the prefix `SKALD_` set keys.
    pub environment: Vec<(String, String)>,
    /// Command-line flags, which have the highest precedence.
    pub flags: Vec<Flag>,
    /// The memory limit of the process's cgroup, in bytes.
    pub cgroup_limit: Option<u64>,
}

/// A flag that sets a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flag {
    /// The flag as the user typed it, for error messages.
    pub name: String,
    /// The dotted key, or `None` for a Loki flag, whose key is derived from its name.
    pub key: Option<String>,
    /// The value as it was given.
    pub value: String,
}

impl Flag {
    /// Creates the flag `name`, which sets the dotted `key`.
    pub fn for_key(name: &str, key: &str, value: &str) -> Self {
        Self { name: name.into(), key: Some(key.into()), value: value.into() }
    }
}
