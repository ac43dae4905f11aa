//! The file descriptor limit (`RLIMIT_NOFILE`).
//!
//! Many systems start processes with a low soft limit. At 1024, a few hundred idle clients would leave no
//! descriptors for blocks and WAL files.

/// Raises the soft limit to the hard limit. Failures are ignored.
pub(crate) fn raise_limit() {
    let Some(limit) = get_rlimit() else { return };
    let raised = libc::rlimit { rlim_cur: limit.rlim_max, ..limit };
    #[expect(unsafe_code, reason = "the standard library has no wrapper for setrlimit")]
    // SAFETY: `raised` is valid for reads for the duration of the call. On failure, the limit is unchanged.
    unsafe {
        libc::setrlimit(libc::RLIMIT_NOFILE, &raw const raised);
    }
}

/// Returns the soft limit, or 1024 if it cannot be read.
pub(crate) fn soft_limit() -> usize {
    get_rlimit().and_then(|limit| usize::try_from(limit.rlim_cur).ok()).unwrap_or(1024)
}

fn get_rlimit() -> Option<libc::rlimit> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    #[expect(unsafe_code, reason = "the standard library has no wrapper for getrlimit")]
    // SAFETY: `limit` is valid for writes for the duration of the call.
    let status = unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) };
    (status == 0).then_some(limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raises_soft_limit_to_hard_limit() {
        raise_limit();
        assert_eq!(soft_limit() as u64, get_rlimit().unwrap().rlim_max);
    }
}
