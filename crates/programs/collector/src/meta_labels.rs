//! Builds the `__meta_*` and `__address__` labels that discoverers and sources offer to relabeling.

use std::collections::BTreeMap;

use skald_relabel::TargetLabels;

/// Sets meta labels whose names share a prefix, such as `__meta_docker_`.
pub(crate) struct MetaLabels<'l> {
    labels: &'l mut TargetLabels,
    prefix: &'static str,
}

impl<'l> MetaLabels<'l> {
    pub(crate) fn new(labels: &'l mut TargetLabels, prefix: &'static str) -> Self {
        Self { labels, prefix }
    }

    pub(crate) fn set(&mut self, name: &str, value: &str) {
        self.labels.insert(format!("{}{name}", self.prefix), value.to_owned());
    }

    /// Sets `KIND_NAME` for each pair. The names need not be valid label names.
    pub(crate) fn set_all(&mut self, kind: &str, pairs: &BTreeMap<String, String>) {
        for (name, value) in pairs {
            self.set(&format!("{kind}_{}", sanitize_label_name(name)), value);
        }
    }
}

/// Formats `host:port` like Go's `net.JoinHostPort`, with IPv6 addresses in brackets.
pub(crate) fn join_host_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Replaces every character that is invalid in a label name with `_`.
pub(crate) fn sanitize_label_name(name: &str) -> String {
    name.replace(|c: char| !c.is_ascii_alphanumeric(), "_")
}
