//! The named numbers in the lines of a run, such as its loss and its step.

mod extract;
mod names;
mod survey;

pub use self::extract::{Extractor, Field, MAX_NAME_BYTES, Number, push_name};
pub use self::names::PROGRESS;
use self::names::{EPOCH_NAMES, STEP_NAMES, has_name};
pub use self::survey::{FieldStats, Survey};

/// Returns the field that counts training steps.
pub fn find_step(fields: &[Field]) -> Option<&Field> {
    // A fractional `step` is a duration.
    counters(fields, STEP_NAMES).find(|field| field.number.value.fract() == 0.0)
}

/// Returns the field that counts epochs.
pub fn find_epoch(fields: &[Field]) -> Option<&Field> {
    counters(fields, EPOCH_NAMES).next()
}

/// Returns the step and the epoch of a record, or `None` if it has neither.
pub fn find_position(fields: &[Field]) -> Option<[Option<f64>; 2]> {
    let position = [find_step(fields), find_epoch(fields)].map(|field| Some(field?.number.value));
    (position != [None; 2]).then_some(position)
}

/// Returns the fields that have one of `names`, in the order of those.
fn counters<'a>(fields: &'a [Field], names: &[&str]) -> impl Iterator<Item = &'a Field> {
    names.iter().flat_map(move |name| fields.iter().filter(move |field| has_name(&field.name, name)))
}
