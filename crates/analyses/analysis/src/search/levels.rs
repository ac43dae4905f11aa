//! The names and spellings with which people search for levels.

/// Fields with these names hold a level.
const NAMES: [&str; 8] =
    ["level", "lvl", "severity", "loglevel", "log_level", "log.level", "levelname", "detected_level"];

/// The spellings of each level, from the least severe. The first is the one that ingestion detects.
const LEVELS: [&[&str]; 7] = [
    &["trace"],
    &["debug", "dbg"],
    &["info", "information"],
    &["warn", "warning", "wrn"],
    &["error", "err"],
    &["critical", "crit"],
    &["fatal", "panic"],
];

/// Returns all spellings of `value`, if a field `name` with that value is a level.
pub(super) fn spellings(name: &str, value: &str) -> Option<&'static [&'static str]> {
    severity(name, value).map(|index| LEVELS[index])
}

/// Returns the levels that satisfy a comparison such as `level>=warn`, if it is one and there are any.
pub(super) fn compare(name: &str, operator: &str, value: &str) -> Option<Vec<&'static str>> {
    let index = severity(name, value)?;
    let levels = match operator {
        ">" => &LEVELS[index + 1..],
        ">=" => &LEVELS[index..],
        "<" => &LEVELS[..index],
        _ => &LEVELS[..=index],
    };
    (!levels.is_empty()).then(|| levels.iter().map(|spellings| spellings[0]).collect())
}

pub(super) fn is_level_name(name: &str) -> bool {
    NAMES.contains(&name.to_ascii_lowercase().as_str())
}

fn severity(name: &str, value: &str) -> Option<usize> {
    if !is_level_name(name) {
        return None;
    }
    let value = value.to_ascii_lowercase();
    let singular = value.trim_suffix('s');
    LEVELS.iter().position(|spellings| spellings.contains(&singular))
}
