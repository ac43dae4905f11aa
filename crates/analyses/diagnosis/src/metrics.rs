//! The named numbers in the lines of a run, such as its loss and its step.

mod extract;
mod survey;

pub use self::extract::{Extractor, Field, MAX_NAME_BYTES, Number, PROGRESS, push_name};
pub use self::survey::{FieldStats, Survey};

/// The names of step counters, best first. A name may have a prefix, as in `trainer_global_step`.
const STEP_NAMES: &[&str] = &[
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
const EPOCH_NAMES: &[&str] = &["epoch", "epoch_num"];
/// The names of numbers that say where or when a line was written.
const ORIGIN_NAMES: &[&str] = &["rank", "pid", "ts", "timestamp"];
/// Words that turn a counter into a rate or a setting, as in `max_steps`.
const MODIFIERS: &[&str] = &["per", "max", "best", "warmup", "accumulation", "accum", "total"];

/// Returns the field that counts training steps.
pub fn find_step(fields: &[Field]) -> Option<&Field> {
    // A fractional `step` is a duration.
    counters(fields, STEP_NAMES).find(|field| field.number.value.fract() == 0.0)
}

/// Returns the field that counts epochs.
pub fn find_epoch(fields: &[Field]) -> Option<&Field> {
    counters(fields, EPOCH_NAMES).next()
}

/// Returns `true` if `name` counts progress or identifies a process, rather than measuring something.
fn is_counter(name: &str) -> bool {
    STEP_NAMES.iter().chain(EPOCH_NAMES).chain(ORIGIN_NAMES).any(|counter| has_name(name, counter))
}

/// Returns the fields that have one of `names`, in the order of those.
fn counters<'a>(fields: &'a [Field], names: &[&str]) -> impl Iterator<Item = &'a Field> {
    names.iter().flat_map(move |name| fields.iter().filter(move |field| has_name(&field.name, name)))
}

/// Returns `true` if `name` is `counter`, possibly with a prefix that does not make it a rate or a setting.
fn has_name(name: &str, counter: &str) -> bool {
    let Some(prefix) = name.strip_suffix(counter) else { return false };
    if prefix.is_empty() {
        return true;
    }

    let is_modified = counter != "timesteps" && prefix.split('_').any(|word| MODIFIERS.contains(&word));
    prefix.ends_with('_') && !is_modified
}
