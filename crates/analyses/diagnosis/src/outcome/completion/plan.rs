//! Reads how long a run means to train, for loops that count without a total.

use skald_records::pattern::Pattern;

use crate::events::progress::Unit;
use crate::reading::evidence::Evidence;

/// Settings such as `warmup_epochs` and `save_steps` must not match.
static EPOCHS: Pattern = Pattern::new(concat!(
    r#"(?i)(?:^|[^\w-]|--)(?:(?:(?:max|num|nb?|total|end|train|training)[_ -]?)+epochs?|epochs|epoch_num)"#,
    r#"["']?[ =:.|]+(\d+)\b"#,
));
static STEPS: Pattern = Pattern::new(concat!(
    r#"(?i)(?:^|[^\w-]|--)(?:(?:max|num|n|total|train|training|optimization)[_ -]?)+(?:steps?|iters?|iterations)"#,
    r#"["']?[ =:.|]+(\d+)\b"#,
));

/// Returns the number of epochs or steps that the first lines of a run state, as in `max_epochs=20`.
pub(crate) fn planned_total(evidence: &Evidence, unit: Unit) -> Option<u64> {
    let setting = match unit {
        Unit::Epoch => &EPOCHS,
        Unit::Step => &STEPS,
        Unit::Item | Unit::Batch | Unit::Repetition => return None,
    };

    let opening = evidence.head.iter().chain(evidence.lines.iter().take(Evidence::HEAD_LINES));
    let mut totals = opening.filter_map(|line| setting.capture(line.stored())?.parse::<u64>().ok());
    // A value that changes is a counter, such as the `total steps` so far.
    let first = totals.next()?;
    totals.all(|total| total == first).then_some(first)
}
