//! Aliases for renamed settings.

use serde_json::Value;

/// The section, old name and current name of each renamed setting.
pub(super) const RENAMED: [(&str, &str, &str); 12] = [
    ("server", "page_enabled", "ui_enabled"),
    ("server", "form_bytes_max", "max_inflight_form_bytes"),
    ("server", "head_bytes_max", "max_inflight_header_bytes"),
    ("server", "answer_bytes_max", "max_response_bytes"),
    ("distributor", "inflight_bytes_max", "max_inflight_bytes"),
    ("distributor", "background_bytes_max", "max_background_bytes"),
    ("distributor", "spare_after", "hedge_after"),
    ("querier", "fetch_bytes_max", "max_fetch_bytes"),
    ("querier", "query_memory_max", "max_query_memory"),
    ("compactor", "first_field_columns", "preferred_field_columns"),
    ("compactor", "never_field_columns", "excluded_field_columns"),
    ("table", "snapshots_bytes_max", "snapshot_cache_bytes"),
];

/// Returns the current name of a dotted key.
pub(super) fn resolve_key(key: &str) -> String {
    let alias = RENAMED.iter().find(|(section, old, _)| key.split_once('.') == Some((section, old)));
    alias.map_or_else(|| key.to_owned(), |(section, _, new)| format!("{section}.{new}"))
}

/// Replaces the old names in a configuration file.
///
/// # Errors
/// Fails if the file sets both names of a setting.
pub(super) fn resolve_file(tree: &mut Value) -> Result<(), String> {
    for (section, old, new) in RENAMED {
        if let Some(Value::Object(settings)) = tree.get_mut(section)
            && let Some(value) = settings.remove(old)
            && settings.insert(new.to_owned(), value).is_some()
        {
            return Err(format!("{section}.{old} is an alias of {section}.{new}; set only one of them"));
        }
    }
    Ok(())
}
