//! The names of the numbers that count steps and epochs, or that measure nothing.

/// The name of a fraction that has none in the line, such as the `450/1000` of a progress bar.
pub const PROGRESS: &str = "progress";

/// The names of step counters, best first. A name may have a prefix, as in `trainer_global_step`.
pub(super) const STEP_NAMES: &[&str] = &[
    "global_step",
    "global_steps",
    "step",
    "step_num",
    "iteration",
    "iter",
    "num_updates",
    "timesteps",
    "steps",
    "it",
    "batch",
    "batch_idx",
    PROGRESS,
];
pub(super) const EPOCH_NAMES: &[&str] = &["epoch", "epoch_num"];
/// The names of numbers that say where or when a line was written.
pub(super) const ORIGIN_NAMES: &[&str] =
    &["rank", "pid", "ts", "timestamp", "lineno", "map_index", "try_number"];
/// Words that turn a counter into a rate or a setting, as in `max_steps`.
const MODIFIERS: &[&str] = &["per", "max", "best", "warmup", "accumulation", "accum", "total"];

/// Returns `true` if `name` counts progress or identifies a process, rather than measuring something.
pub(super) fn is_counter(name: &str) -> bool {
    STEP_NAMES.iter().chain(EPOCH_NAMES).chain(ORIGIN_NAMES).any(|counter| has_name(name, counter))
}

/// Returns `true` if `name` is `counter`, possibly with a prefix that does not make it a rate or a setting.
pub(super) fn has_name(name: &str, counter: &str) -> bool {
    let Some(prefix) = name.strip_suffix(counter) else { return false };
    if prefix.is_empty() {
        return true;
    }

    let is_modified = counter != "timesteps" && prefix.split('_').any(|word| MODIFIERS.contains(&word));
    prefix.ends_with('_') && !is_modified
}
