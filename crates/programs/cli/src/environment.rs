//! The environment variables to which flags fall back.

/// Returns the value of a flag, falling back to [`prefixed_env_var`].
pub(crate) fn flag_or_env<T: Clone + From<String>>(
    flag: Option<&T>,
    env: impl Fn(&str) -> Option<String>,
    name: &str,
) -> Option<T> {
    flag.cloned().or_else(|| prefixed_env_var(env, name).map(T::from))
}

/// Returns the first non-empty value of the variables `SKALD_<name>` and `LOKI_<name>`.
pub(crate) fn prefixed_env_var(env: impl Fn(&str) -> Option<String>, name: &str) -> Option<String> {
    let mut prefixes = ["SKALD", "LOKI"].iter();
    prefixes.find_map(|prefix| env(&format!("{prefix}_{name}")).filter(|text| !text.is_empty()))
}
