//! Keeps requests to this machine away from the proxy that the environment names.
//!
//! Such a proxy would receive the logs and credentials, and could not reach the server. The HTTP clients of the object
//! stores and of Kubernetes read the environment themselves, so `NO_PROXY` is the one switch that reaches all clients.

const LOOPBACK: &str = "localhost,localhost.,127.0.0.0/8,::1/128,::ffff:127.0.0.0/104,0.0.0.0/32,::/128";

/// Adds the names and addresses of the loopback interface to `NO_PROXY`.
///
/// Must be called before any other thread is spawned.
pub fn bypass_proxy_for_loopback() {
    let mut values = ["NO_PROXY", "no_proxy"].into_iter().filter_map(skald_runtime::env_var);
    let configured = values.find(|value| !value.is_empty()).unwrap_or_default();
    let entries = configured.split(',').map(str::trim).filter(|entry| !entry.is_empty());
    let exceptions: Vec<_> = entries.chain([LOOPBACK]).collect();

    #[expect(unsafe_code, reason = "the libraries have no other common setting")]
    // SAFETY: no other thread runs that could read the environment.
    unsafe {
        std::env::set_var("NO_PROXY", exceptions.join(","));
        // One library knows the wildcard only if it stands alone, and another does not apply it to addresses.
        if exceptions.contains(&"*") {
            for name in ["http_proxy", "https_proxy", "all_proxy", "no_proxy"] {
                std::env::remove_var(name);
                std::env::remove_var(name.to_uppercase());
            }
        }
    }
}
