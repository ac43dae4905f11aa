//! Small memory budgets for servers that are tested under load or attack, so that exceeding them is quick and shows.

/// Budgets of the server, in MiB, and the keys that set them.
const BUDGETS: [(&str, u64); 11] = [
    ("compactor.memory_budget", 32),
    ("distributor.inflight_bytes_max", 24),
    ("distributor.stream_cache_bytes", 4),
    ("ingester.memory_budget", 64),
    ("ingester.wal.queue_bytes", 8),
    ("pattern_ingester.max_bytes", 8),
    ("querier.block_cache_bytes", 16),
    ("querier.fetch_bytes_max", 32),
    ("querier.query_memory_budget", 48),
    ("frontend.metadata_cache_bytes", 4),
    ("table.snapshots_bytes_max", 16),
];

/// Returns the sum of all budgets, in MiB.
pub(crate) fn sum() -> u64 {
    BUDGETS.iter().map(|(_, size)| size).sum()
}

/// Returns the part of a configuration that sets the budgets.
pub(crate) fn config() -> String {
    let sections: &[(&str, &str)] = &[
        ("distributor", ""),
        ("ingester", ", segment_target_bytes: 16MB, memory_wait: 1s"),
        ("pattern_ingester", ""),
        ("querier", ""),
        ("frontend", ""),
        ("compactor", ", compaction_interval: 5s, min_blocks: 4"),
        ("table", ""),
    ];
    let mut text = String::new();
    for (section, more) in sections {
        let mut keys = Vec::new();
        for (key, size) in BUDGETS {
            if let Some(key) = key.strip_prefix(&format!("{section}.")) {
                keys.push(match key.split_once('.') {
                    Some((inner, key)) => format!("{inner}: {{{key}: {size}MB}}"),
                    None => format!("{key}: {size}MB"),
                });
            }
        }
        text += &format!("{section}: {{{}{more}}}\n", keys.join(", "));
    }
    text
}
