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

/// Returns the field that counts training steps.
pub fn find_step(fields: &[Field]) -> Option<&Field> {
    find_counter(fields, STEP_NAMES)
}

/// Returns the field that counts epochs.
pub fn find_epoch(fields: &[Field]) -> Option<&Field> {
    find_counter(fields, EPOCH_NAMES)
}

/// Returns `true` if `name` counts progress or identifies a process, rather than measuring something.
fn is_counter(name: &str) -> bool {
    STEP_NAMES.iter().chain(EPOCH_NAMES).chain(&["rank", "pid", "ts", "timestamp"]).any(|n| has_name(name, n))
}

fn find_counter<'a>(fields: &'a [Field], names: &[&str]) -> Option<&'a Field> {
    let mut candidates =
        names.iter().flat_map(|name| fields.iter().filter(move |field| has_name(&field.name, name)));
    // A fractional `step` is a duration.
    candidates.find(|field| field.number.value.fract() == 0.0 || names == EPOCH_NAMES)
}

/// Returns `true` if `name` is `counter`, possibly with a prefix that does not make it a rate or a setting.
fn has_name(name: &str, counter: &str) -> bool {
    let Some(prefix) = name.strip_suffix(counter) else { return false };
    let is_other = |word| ["per", "max", "best", "warmup", "accumulation", "accum", "total"].contains(&word);
    prefix.is_empty()
        || (prefix.ends_with('_') && (counter == "timesteps" || !prefix.split('_').any(is_other)))
}
