//! The description of a route, from which its authorization and auditing follow.

use axum::routing::MethodFilter;

use crate::caller::Access;

/// A path and the methods that one handler serves on it.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// The required permission. A path whose methods need different permissions has one route per permission.
    pub access: Access,
    /// The HTTP methods. `GET` implies `HEAD`.
    pub methods: MethodFilter,
    /// The path, with parameters in braces.
    pub path: &'static str,
    /// Whether `GET` has side effects, for compatibility with Loki tooling. Browsers must then use `POST`.
    pub has_mutating_get: bool,
}

impl Route {
    /// Returns the path without the prefix of its API, such as `query_range`.
    pub fn name(&self) -> &'static str {
        let prefixes = ["/loki/api/v1/", "/api/v1/", "/api/prom/"];
        prefixes.iter().find_map(|prefix| self.path.strip_prefix(prefix)).unwrap_or(self.path)
    }

    /// Derives the `route` metric label from the path as Loki does, for example
    /// `loki_api_v1_label_name_values`.
    pub fn metric_label(&self) -> String {
        let words: Vec<_> =
            self.path.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
        if words.is_empty() {
            return "root".to_owned();
        }
        words.join("_").to_ascii_lowercase()
    }
}
