//! Reads the rank that an unwrapped text states.

use crate::launcher::Prefix;
use crate::pattern::Pattern;

/// The prefix of PyTorch, SGLang or vLLM, the like after a logger's level, or a field with a rank, or else a field with a local rank.
static NAMED_RANK: Pattern = Pattern::new(concat!(
    r"(?s)^(?:(?: *\S+: )?(?:\[default\d+\]:)?\[(?i:default|rank)[: ]*",
    r"|(?:\x1b\[[\d;]*m)?(?:\[[\d :.,-]+(?:[DP]P\d+ )*|\(\w+_)TP",
    r"|.*?(?:DEBUG|INFO|WARNING|ERROR)[ \]:|-]{1,4}\[(?i:rank)[: ]?",
    r#"|.*?\b(?:(?:global_|world_)?rank\\?["']: ?["']?|rank=)|.*?\blocal_rank["']: ?["']?)(?P<rank>\d+)"#,
));
/// The other forms of a [`Prefix`], as a query has to spell them.
static OTHER_PREFIXES: [Pattern; 6] = [
    Pattern::new(r"^(?: *\S+: ?)?\[[a-zA-Z_]+(?P<rank>\d+)\]:"),
    Pattern::new(r"^\[(?:[^\],]*,)?(?P<rank>\d+)\]<std"),
    Pattern::new(r"^\[0*(?P<rank>\d{1,3})\](?: |$)"),
    Pattern::new(r"^ {0,3}0*(?P<rank>\d{1,6}):(?: |$)"),
    Pattern::new(r"^[a-z][a-z0-9.-]*\d{3}[a-z0-9.-]* (?P<rank>\d{1,6}):(?: |$)"),
    Pattern::new(r"^(?:rank|Rank|RANK)[ =:]*0*(?P<rank>\d+)"),
];

/// Returns the rank in the prefix of a launcher, or else in a field.
pub fn parse(text: &str) -> Option<u32> {
    match Prefix::parse(text.as_bytes()) {
        Some(prefix) => text[prefix.rank].parse().ok(),
        None => NAMED_RANK.capture(text)?.parse().ok(),
    }
}

/// Returns regular expressions for the forms of ranks among `texts`, which have one. In such lines, the group `rank` of the
/// first that matches is the result of [`parse`].
pub fn patterns(texts: &[&str]) -> Vec<&'static str> {
    if texts.is_empty() {
        return Vec::new();
    }

    let unnamed: Vec<_> = texts.iter().filter(|text| !NAMED_RANK.is_match(text)).collect();
    let others = OTHER_PREFIXES.iter().filter(|pattern| unnamed.iter().any(|text| pattern.is_match(text)));
    std::iter::once(&NAMED_RANK).chain(others).map(Pattern::as_str).collect()
}

/// Returns `true` if `text` has a *bare* prefix, such as `2:`, `[2]` or `Rank 2`. Lists, R's values and scores begin alike.
pub fn has_bare_prefix(text: &str) -> bool {
    Prefix::parse(text.as_bytes()).is_some_and(|prefix| is_bare(&text[..prefix.len]))
}

/// Returns `true` if `prefix` is a bare one.
pub fn is_bare(prefix: &str) -> bool {
    let is_named = prefix.contains('[') && prefix.contains(|c: char| c.is_ascii_alphabetic());
    !is_named && !prefix.contains('=')
}
