//! Small memory budgets for the load and attack tests, so that an overrun is quick and easy to detect.

/// Each budget's configuration key and size in MiB.
const BUDGETS: [(&str, u64); 10] = [
    ("compactor.memory_budget", 32),
    ("distributor.max_inflight_bytes", 24),
    ("distributor.stream_cache_bytes", 4),
    ("ingester.memory_budget", 64),
    ("ingester.wal.queue_bytes", 8),
    ("querier.block_cache_bytes", 16),
    ("querier.max_fetch_bytes", 32),
    ("querier.query_memory_budget", 48),
    ("frontend.metadata_cache_bytes", 4),
    ("table.snapshot_cache_bytes", 16),
];

/// Returns the sum of all budgets, in MiB.
pub(crate) fn total_mib() -> u64 {
    BUDGETS.iter().map(|(_, size)| size).sum()
}

/// Returns the YAML configuration that sets the budgets.
pub(crate) fn config() -> String {
    // Each section, and the settings other than budgets that are appended to it.
    let sections: &[(&str, &str)] = &[
        ("distributor", ""),
        ("ingester", ", segment_target_bytes: 16MB, memory_wait: 1s"),
        ("querier", ""),
        ("frontend", ""),
        ("compactor", ", compaction_interval: 5s, min_blocks: 4"),
        ("table", ""),
    ];
    let mut text = String::new();
    for (section, extra) in sections {
        let mut keys = Vec::new();
        for (key, size) in BUDGETS {
            if let Some(key) = key.strip_prefix(&format!("{section}.")) {
                keys.push(match key.split_once('.') {
                    Some((inner, key)) => format!("{inner}: {{{key}: {size}MB}}"),
                    None => format!("{key}: {size}MB"),
                });
            }
        }
        text += &format!("{section}: {{{}{extra}}}\n", keys.join(", "));
    }
    text
}
