//! Tells the ranks that lines state from numbers that only look like them.

use std::collections::BTreeSet;

use skald_records::launcher::Prefix;
use skald_records::rank::{self, has_bare_prefix, is_bare};

use crate::reading::line::Line;
use crate::reading::marks::has_progress;
use crate::reading::workers::Activity;

/// With fewer lines for each number, they are more likely a numbered list.
const MIN_LINES_PER_RANK: usize = 3;

fn has_bare_rank(line: &Line) -> bool {
    has_bare_prefix(&line.text) && rank::parse(&line.text) == line.origin.rank
}

/// Removes the ranks that come from bare prefixes, unless the run as a whole shows that they number its processes.
pub(crate) fn drop_doubtful(lines: &mut [Line], activities: &mut [Activity]) {
    let (bare, others): (Vec<_>, Vec<_>) = lines.iter().partition(|line| has_bare_rank(line));
    if bare.is_empty() {
        return;
    }
    let is_nested = others.iter().any(|line| numbers_a_launcher(line));
    if !is_nested && number_processes(&bare, lines, activities) {
        return;
    }

    let certain: BTreeSet<_> = others.iter().filter_map(|line| line.origin.rank).collect();
    let doubtful: BTreeSet<_> =
        bare.iter().filter_map(|line| line.origin.rank).filter(|rank| !certain.contains(rank)).collect();
    for line in lines.iter_mut().filter(|line| has_bare_rank(line)) {
        line.origin.rank.take_if(|rank| is_nested || doubtful.contains(rank));
    }
    for activity in activities {
        activity.origin.rank.take_if(|rank| certain.is_empty() || doubtful.contains(rank));
    }
}

fn number_processes(bare: &[&Line], lines: &[Line], activities: &[Activity]) -> bool {
    let ranks: BTreeSet<_> = activities.iter().filter_map(|activity| activity.origin.rank).collect();
    let is_common = 2 * bare.len() >= lines.len() || bare.len() >= MIN_LINES_PER_RANK * ranks.len();

    // Processes take turns, whereas the number of an epoch only grows.
    let steps: Vec<_> = bare.iter().filter(|line| has_progress(&line.text)).collect();
    let is_counter = steps.is_sorted_by_key(|line| line.origin.rank)
        && matches!(steps[..], [first, .., last] if first.source == last.source && first.origin.rank != last.origin.rank);
    is_common && !is_counter && ranks.len() > 1 && ranks.contains(&0)
}

/// Returns `true` for a line such as `1: [rank11]:`, in which the task of `srun` is a whole `torchrun`.
pub(crate) fn numbers_a_launcher(line: &Line) -> bool {
    let Some(outer) = Prefix::parse_outermost(line.text.as_bytes()) else { return false };
    is_bare(&line.text[..outer.len]) && line.text[outer.rank].parse().ok() != rank::parse(&line.text)
}
