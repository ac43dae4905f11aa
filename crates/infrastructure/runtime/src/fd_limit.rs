//! The file descriptor limit (`RLIMIT_NOFILE`).
//!
//! Many systems start processes with a low soft limit. At 1024, a few hundred idle clients would leave no
//! descriptors for blocks and WAL files.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit to the hard limit. Failures are ignored.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

/// Returns the soft limit, or `usize::MAX` if there is none.
pub fn soft_limit() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raises_soft_limit_to_hard_limit() {
        raise_limit();
        assert_eq!(soft_limit() as u64, getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX));
    }
}
