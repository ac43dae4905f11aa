//! The description of a route, from which its authorization and auditing follow.

use axum::routing::MethodFilter;
use http::Method;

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
    /// Whether its changes lose nothing and interrupt nobody, although they need a permission of administrators.
    pub is_harmless: bool,
}

impl Route {
    /// Creates a route whose `GET` changes nothing.
    pub fn new(access: Access, methods: MethodFilter, path: &'static str) -> Self {
        Self { access, methods, path, has_mutating_get: false, is_harmless: false }
    }

    /// Returns `true` if a request with `method` changes nothing.
    pub(crate) fn only_reads(&self, method: &Method) -> bool {
        matches!(*method, Method::GET | Method::HEAD) && !self.has_mutating_get
    }

    /// Returns `true` if a request with `method` can erase entries, or disrupt the service. That follows from the permission,
    /// so a new route is *destructive* unless it says otherwise.
    pub(crate) fn is_destructive(&self, method: &Method) -> bool {
        let is_privileged = matches!(self.access, Access::Delete | Access::Admin | Access::Operate);
        is_privileged && !self.is_harmless && !self.only_reads(method)
    }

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
