//! The `skald-collector` binary.

use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;

/// mimalloc is faster than the system allocator and returns freed memory to the OS sooner.
#[global_allocator]
static ALLOCATOR: skald_allocator::Allocator = skald_allocator::Allocator;

#[expect(clippy::disallowed_methods, reason = "the configuration may reference environment variables")]
fn main() -> ExitCode {
    skald_allocator::configure();
    skald_http_client::bypass_proxy_for_loopback();
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    disable_nss_plugins();

    let arguments: Result<Vec<_>, _> = std::env::args_os().skip(1).map(OsString::into_string).collect();
    match arguments {
        Ok(arguments) => skald_collector::run(arguments, |name| std::env::var(name).ok()),
        Err(argument) => {
            let _ = writeln!(std::io::stderr(), "error: argument {argument:?} is not valid UTF-8");
            ExitCode::FAILURE
        }
    }
}

/// Restricts glibc's host name resolution to `/etc/hosts` and DNS.
///
/// `/etc/nsswitch.conf` may list other NSS services. glibc loads those as shared libraries, even into a
/// statically linked binary, and a library built for another glibc version can crash the process.
#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
#[expect(unsafe_code, reason = "glibc has no safe API for this")]
fn disable_nss_plugins() {
    unsafe extern "C" {
        fn __nss_configure_lookup(
            database: *const std::ffi::c_char,
            services: *const std::ffi::c_char,
        ) -> std::ffi::c_int;
    }
    // SAFETY: both arguments are NUL-terminated strings, and no other thread is running yet.
    unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
}
