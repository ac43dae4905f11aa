//! Reads the rank that a line states.

use std::collections::BTreeSet;

use skald_records::launcher::Prefix;
use skald_records::pattern::Pattern;

use crate::{Evidence, Line, has_progress};

/// PyTorch's prefix, the like after a logger's level, or a field with a rank, or else a field with a local rank.
static NAMED_RANK: Pattern = Pattern::new(concat!(
    r"(?s)^(?:(?: *\S+: )?(?:\[default\d+\]:)?\[(?i:default|rank)[: ]*",
    r"|.*?(?:DEBUG|INFO|WARNING|ERROR)[ \]:|-]{1,4}\[(?i:rank)[: ]?",
    r#"|.*?\b(?:(?:global_|world_)?rank["']: ?["']?|rank=)|.*?\blocal_rank["']: ?["']?)(?P<rank>\d+)"#,
));
/// The other forms of a [`Prefix`], as a query has to spell them.
static OTHER_PREFIXES: [Pattern; 5] = [
    Pattern::new(r"^(?: *\S+: ?)?\[[a-zA-Z_]+(?P<rank>\d+)\]:"),
    Pattern::new(r"^\[(?:[^\],]*,)?(?P<rank>\d+)\]<std"),
    Pattern::new(r"^\[0*(?P<rank>\d{1,3})\](?: |$)"),
    Pattern::new(r"^ {0,3}0*(?P<rank>\d{1,6}):(?: |$)"),
    Pattern::new(r"^(?:rank|Rank|RANK)[ =:]*0*(?P<rank>\d+)"),
];

/// With fewer lines for each number, they are more likely a numbered list.
const MIN_LINES_PER_RANK: usize = 3;

/// Returns the rank in the prefix of a launcher, or else in a field.
pub fn parse_rank(text: &str) -> Option<u32> {
    match Prefix::parse(text.as_bytes()) {
        Some(prefix) => text[prefix.rank].parse().ok(),
        None => NAMED_RANK.capture(text)?.parse().ok(),
    }
}

/// Returns regular expressions for the forms of ranks among `texts`, which have one. In such lines, the group `rank` of the
/// first that matches is the result of [`parse_rank`].
pub fn rank_patterns(texts: &[&str]) -> Vec<&'static str> {
    if texts.is_empty() {
        return Vec::new();
    }

    let unnamed: Vec<_> = texts.iter().filter(|text| !NAMED_RANK.is_match(text)).collect();
    let others = OTHER_PREFIXES.iter().filter(|pattern| unnamed.iter().any(|text| pattern.is_match(text)));
    std::iter::once(&NAMED_RANK).chain(others).map(Pattern::as_str).collect()
}

/// Returns `true` if `text` has a *bare* prefix, such as `2:`, `[2]` or `Rank 2`. Lists, R's values and scores begin alike.
pub(crate) fn has_bare_prefix(text: &str) -> bool {
    Prefix::parse(text.as_bytes()).is_some_and(|prefix| is_bare(&text[..prefix.len]))
}

fn is_bare(prefix: &str) -> bool {
    let is_named = prefix.contains('[') && prefix.contains(|c: char| c.is_ascii_alphabetic());
    !is_named && !prefix.contains('=')
}

fn has_bare_rank(line: &Line) -> bool {
    has_bare_prefix(&line.text) && parse_rank(&line.text) == line.origin.rank
}

/// Removes the ranks that come from bare prefixes, unless the run as a whole shows that they number its processes.
pub(crate) fn drop_doubtful(evidence: &mut Evidence) {
    let (bare, others): (Vec<_>, Vec<_>) = evidence.lines.iter().partition(|line| has_bare_rank(line));
    if bare.is_empty() {
        return;
    }
    let is_nested = others.iter().any(|line| numbers_a_launcher(line));
    if !is_nested && number_processes(&bare, evidence) {
        return;
    }

    let certain: BTreeSet<_> = others.iter().filter_map(|line| line.origin.rank).collect();
    let doubtful: BTreeSet<_> =
        bare.iter().filter_map(|line| line.origin.rank).filter(|rank| !certain.contains(rank)).collect();
    for line in evidence.lines.iter_mut().filter(|line| has_bare_rank(line)) {
        line.origin.rank.take_if(|rank| is_nested || doubtful.contains(rank));
    }
    for activity in &mut evidence.activities {
        activity.origin.rank.take_if(|rank| certain.is_empty() || doubtful.contains(rank));
    }
}

fn number_processes(bare: &[&Line], evidence: &Evidence) -> bool {
    let ranks: BTreeSet<_> = evidence.activities.iter().filter_map(|activity| activity.origin.rank).collect();
    let is_common = 2 * bare.len() >= evidence.lines.len() || bare.len() >= MIN_LINES_PER_RANK * ranks.len();

    // Processes take turns, whereas the number of an epoch only grows.
    let steps: Vec<_> = bare.iter().filter(|line| has_progress(&line.text)).collect();
    let is_counter = steps.is_sorted_by_key(|line| line.origin.rank)
        && matches!(steps[..], [first, .., last] if first.source == last.source && first.origin.rank != last.origin.rank);
    is_common && !is_counter && ranks.len() > 1 && ranks.contains(&0)
}

/// Returns `true` for a line such as `1: [rank11]:`, in which the task of `srun` is a whole `torchrun`.
pub(crate) fn numbers_a_launcher(line: &Line) -> bool {
    let Some(outer) = Prefix::parse_outermost(line.text.as_bytes()) else { return false };
    is_bare(&line.text[..outer.len]) && line.text[outer.rank].parse().ok() != parse_rank(&line.text)
}
