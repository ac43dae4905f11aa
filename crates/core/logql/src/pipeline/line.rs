//! Lowers LogQL line filters to storage predicates, extracting literals from regexes for index pruning.
//!
//! ```text
//! |~ "warn|error"        two substring searches, and no regex
//! |~ "took \\d+ms"       the regex, which requires the literals "took " and "ms"
//! |~ "(?i)error"         the regex, which requires "error" in the lowercased (*folded*) line
//! ```

use std::sync::Arc;

use regex_syntax::hir::{Class, Hir, HirKind, Look};
use skald_literals::strings::to_bytes;
use skald_model::LineFilter;
use skald_model::line_filter::{CustomFilter, LineRegex, Needle};
use skald_regex::{Mode, Regex};

use super::StageError;
use super::ip::IpMatcher;
use super::pattern::Pattern;
use crate::ast::{self, LineOp, LineOperand};

/// Maximum literals that a regex is expanded into. Larger alternations run on the regex engine.
const MAX_LITERALS: usize = 8;
/// Maximum alternatives in a clause of required literals.
const MAX_CLAUSE_LITERALS: usize = 2 * MAX_LITERALS;
/// Shorter literals are not selective enough to search for.
const MIN_REQUIRED_BYTES: usize = 2;
/// Larger classes would multiply into too many alternatives when concatenated.
const MAX_EXPANDED_CLASS_CHARS: usize = 4;

/// Planning parses only expressions of up to this length a second time.
const MAX_ANALYZED_REGEX_BYTES: usize = 2048;

/// Lowers a line filter to a conjunction of predicates. Error messages match Loki's.
pub(crate) fn lower(filter: &ast::LineFilter) -> Result<Vec<LineFilter>, StageError> {
    let mut predicates = vec![];
    for operand in &filter.alternatives {
        predicates.extend(lower_operand(filter, operand)?);
    }

    // Alternatives form a disjunction. When negated, they form a conjunction of negated predicates.
    if filter.op.is_negated() || filter.alternatives.len() == 1 {
        return Ok(predicates);
    }
    Ok(vec![LineFilter::Any(predicates)])
}

fn lower_operand(filter: &ast::LineFilter, operand: &LineOperand) -> Result<Vec<LineFilter>, StageError> {
    let negated = filter.op.is_negated();
    Ok(match (operand, filter.op) {
        (LineOperand::Ip(pattern), LineOp::Contains | LineOp::NotContains) => {
            vec![custom_filter(LineCondition::Ip(IpMatcher::new(pattern)?), negated)]
        }
        (LineOperand::Ip(_), _) => return Err(StageError("ip: invalid operation".to_owned())),
        (LineOperand::Pattern(text), LineOp::Contains | LineOp::NotContains) => {
            let pattern =
                skald_patterns::Pattern::parse(text).map_err(|error| StageError(error.to_string()))?;
            let literals = pattern.literals();
            pattern_filters(filter, &literals, LineCondition::Mined(pattern))
        }
        (LineOperand::Pattern(_), _) => {
            return Err(StageError("pattern() requires the operator |= or !=".to_owned()));
        }
        (LineOperand::Entry(_), _) => {
            return Err(StageError("an entry filter needs more than the line".to_owned()));
        }
        (LineOperand::Regex(expression), _) => lower_regex(expression.clone(), negated),
        (LineOperand::Text(text), LineOp::Contains | LineOp::NotContains) => {
            vec![literal_filter(&to_bytes(text), negated)]
        }
        (LineOperand::Text(text), LineOp::Matches | LineOp::NotMatches) => {
            lower_regex(Regex::new(text, Mode::Search)?, negated)
        }
        (LineOperand::Text(text), LineOp::Pattern | LineOp::NotPattern) => {
            let pattern = Pattern::for_line_filter(text)?;
            let literals: Vec<_> = pattern.literals().map(<[u8]>::to_vec).collect();
            pattern_filters(filter, &literals, LineCondition::Pattern(pattern))
        }
    })
}

/// Lowers a pattern operand of `filter`. If it is the only one, storage can prune by its `literals`.
fn pattern_filters(
    filter: &ast::LineFilter,
    literals: &[Vec<u8>],
    pattern: LineCondition,
) -> Vec<LineFilter> {
    let negated = filter.op.is_negated();
    let required = if filter.alternatives.len() == 1 && !negated { literals } else { &[] };
    required
        .iter()
        .map(|literal| LineFilter::Contains(Needle::new(literal)))
        .chain([custom_filter(pattern, negated)])
        .collect()
}

fn literal_filter(bytes: &[u8], negated: bool) -> LineFilter {
    let needle = Needle::new(bytes);
    if negated { LineFilter::NotContains(needle) } else { LineFilter::Contains(needle) }
}

fn custom_filter(condition: LineCondition, negated: bool) -> LineFilter {
    LineFilter::Custom(Arc::new(OpaqueFilter { condition, negated }))
}

/// A predicate that storage can evaluate but not use for pruning.
#[derive(Debug)]
struct OpaqueFilter {
    condition: LineCondition,
    negated: bool,
}

#[derive(Debug)]
enum LineCondition {
    Ip(IpMatcher),
    /// The operand of `|>` or `!>`.
    Pattern(Pattern),
    /// The argument of `pattern("…")`, in the syntax of the patterns that Skald mines from logs.
    Mined(skald_patterns::Pattern),
}

impl CustomFilter for OpaqueFilter {
    fn matches(&self, line: &[u8]) -> bool {
        let is_match = match &self.condition {
            LineCondition::Ip(ip) => ip.is_match(line),
            LineCondition::Pattern(pattern) => pattern.matches(line),
            LineCondition::Mined(pattern) => pattern.matches(line),
        };
        is_match != self.negated
    }
}

/// Lowers a regex to predicates. An alternation of literals becomes substring searches. Any other regex is
/// annotated with the literals that every match must contain.
pub(super) fn lower_regex(regex: Regex, negated: bool) -> Vec<LineFilter> {
    let hir = parse_hir(&regex).as_ref().map(trim_optional);
    if let Some(literals) = hir.as_ref().and_then(exact_literals) {
        let needles: Vec<LineFilter> =
            literals.iter().map(|literal| literal_filter(literal, negated)).collect();
        // The result is a conjunction, which suits negated literals. Otherwise any one literal suffices.
        return if negated || needles.len() <= 1 { needles } else { vec![LineFilter::Any(needles)] };
    }

    let mut required = Clauses::new();
    let mut folded = Clauses::new();
    if let Some(hir) = &hir {
        collect_clauses(hir, &mut required);
        if has_case_folding(hir) {
            collect_folded_clauses(hir, &mut folded);
        }
    }

    let required =
        required.iter().map(|clause| clause.iter().map(|literal| Needle::new(literal)).collect()).collect();
    let folded =
        folded.into_iter().map(|clause| clause.into_iter().map(Vec::into_boxed_slice).collect()).collect();
    let tokens = hir.as_ref().map_or_default(required_tokens);
    let regex = LineRegex { regex, required, folded, tokens };
    vec![if negated { LineFilter::NotMatches(regex) } else { LineFilter::Matches(regex) }]
}

/// See [`LineRegex::tokens`].
fn required_tokens(hir: &Hir) -> Vec<Vec<String>> {
    let hir = boundaries_to_spaces(hir);
    let mut clauses = Clauses::new();
    collect_clauses(&hir, &mut clauses);
    if has_case_folding(&hir) {
        collect_folded_clauses(&hir, &mut clauses);
    }
    clauses.iter().filter_map(|clause| clause.iter().map(|literal| inner_id(literal)).collect()).collect()
}

/// Replaces by a space whatever ends a token.
fn boundaries_to_spaces(hir: &Hir) -> Hir {
    match hir.kind() {
        _ if is_boundary(hir) => Hir::literal(*b" "),
        HirKind::Capture(group) => boundaries_to_spaces(&group.sub),
        HirKind::Concat(parts) => Hir::concat(parts.iter().map(boundaries_to_spaces).collect()),
        HirKind::Alternation(parts) => Hir::alternation(parts.iter().map(boundaries_to_spaces).collect()),
        _ => hir.clone(),
    }
}

fn is_boundary(hir: &Hir) -> bool {
    match hir.kind() {
        HirKind::Look(look) => matches!(look, Look::WordAscii | Look::Start | Look::End),
        HirKind::Repetition(repeat) => repeat.min > 0 && is_boundary(&repeat.sub),
        HirKind::Class(Class::Unicode(class)) => !class
            .iter()
            .flat_map(|range| range.start()..=range.end().min('z'))
            .any(|c| c.is_ascii_alphanumeric()),
        _ => false,
    }
}

/// Returns the longest token of hexadecimal digits that has a delimiter on both sides.
fn inner_id(literal: &[u8]) -> Option<String> {
    let mut tokens = literal.split(|byte| !byte.is_ascii_alphanumeric());
    tokens.next();
    tokens.next_back();

    let ids = tokens.filter(|token| !token.is_empty() && token.iter().all(u8::is_ascii_hexdigit));
    String::from_utf8(ids.max_by_key(|id| id.len())?.to_ascii_lowercase()).ok()
}

fn parse_hir(regex: &Regex) -> Option<Hir> {
    regex_syntax::ParserBuilder::new().utf8(false).build().parse(regex.translated()).ok()
}

/// Returns the strings that a line filter's `regex` searches for, if it equals a few ASCII strings.
pub(crate) fn searched_strings(regex: &Regex) -> Option<Vec<String>> {
    ascii_strings(exact_literals(&trim_optional(&parse_short_hir(regex)?))?)
}

/// Returns the values that a matcher's `regex` accepts, if they are a few ASCII strings.
pub(crate) fn matched_values(regex: &Regex) -> Option<Vec<String>> {
    let HirKind::Concat(parts) = parse_short_hir(regex)?.into_kind() else { return None };
    let start = parts.iter().position(|part| *part != Hir::look(Look::Start))?;
    let end = parts.iter().rposition(|part| *part != Hir::look(Look::End))? + 1;
    ascii_strings(exact_literals(&Hir::concat(parts.get(start..end)?.to_vec()))?)
}

/// Returns lowercase strings of which every match of `regex` contains one, in any ASCII case.
pub(crate) fn matched_substrings(regex: &Regex) -> Option<Vec<String>> {
    let hir = parse_short_hir(regex)?;
    let mut clauses = Clauses::new();
    collect_folded_clauses(&hir, &mut clauses);
    if has_case_folding(&hir) {
        // These two letters have a third case, which is not ASCII.
        for literal in clauses.iter_mut().flatten() {
            let fragments = literal.split(|letter| b"ks".contains(letter));
            *literal = fragments.max_by_key(|fragment| fragment.len()).unwrap_or_default().to_vec();
        }
        clauses.retain(|clause| clause.iter().all(|literal| literal.len() >= MIN_REQUIRED_BYTES));
    }
    ascii_strings(clauses.into_iter().max_by_key(|clause| clause.iter().map(Vec::len).min())?)
}

fn parse_short_hir(regex: &Regex) -> Option<Hir> {
    if regex.pattern().len() > MAX_ANALYZED_REGEX_BYTES { None } else { parse_hir(regex) }
}

fn ascii_strings(literals: Vec<Vec<u8>>) -> Option<Vec<String>> {
    if literals.is_empty() || !literals.iter().all(|literal| literal.is_ascii()) {
        return None;
    }
    literals.into_iter().map(|literal| String::from_utf8(literal).ok()).collect()
}

/// Strips optional leading and trailing parts: in an unanchored search, `.*abc.*` is equivalent to `abc`.
fn trim_optional(hir: &Hir) -> Hir {
    match hir.kind() {
        HirKind::Repetition(repeat) if repeat.min == 0 => Hir::empty(),
        HirKind::Capture(group) => trim_optional(&group.sub),
        HirKind::Concat(parts) => {
            let start = parts.iter().position(|p| !is_optional(p)).unwrap_or(parts.len());
            let end = parts.iter().rposition(|p| !is_optional(p)).map_or(start, |p| p + 1);
            Hir::concat(parts[start..end].to_vec())
        }
        _ => hir.clone(),
    }
}

fn is_optional(hir: &Hir) -> bool {
    match hir.kind() {
        HirKind::Empty => true,
        HirKind::Repetition(repeat) => repeat.min == 0,
        _ => false,
    }
}

/// Returns the literals that the regex matches, if it equals an alternation of at most [`MAX_LITERALS`].
fn exact_literals(hir: &Hir) -> Option<Vec<Vec<u8>>> {
    let out = match hir.kind() {
        HirKind::Empty => vec![vec![]],
        HirKind::Literal(literal) => vec![literal.0.to_vec()],
        HirKind::Capture(group) => exact_literals(&group.sub)?,
        HirKind::Alternation(parts) => {
            let mut out = vec![];
            for part in parts {
                out.extend(exact_literals(part)?);
            }
            out
        }
        HirKind::Class(class) => match class.literal() {
            Some(literal) => vec![literal],
            None => expand_small_class(hir)?,
        },
        HirKind::Concat(parts) => {
            let mut out: Vec<Vec<u8>> = vec![vec![]];
            for part in parts {
                out = cross_product(&out, &exact_literals(part)?)?;
            }
            out
        }
        HirKind::Look(_) | HirKind::Repetition(_) => return None,
    };
    (out.len() <= MAX_LITERALS).then_some(out)
}

/// Concatenates each prefix with each suffix. Returns `None` if that yields more than [`MAX_LITERALS`].
fn cross_product(prefixes: &[Vec<u8>], suffixes: &[Vec<u8>]) -> Option<Vec<Vec<u8>>> {
    if prefixes.len() * suffixes.len() > MAX_LITERALS {
        return None;
    }

    let mut product = vec![];
    for prefix in prefixes {
        for suffix in suffixes {
            product.push([&prefix[..], suffix].concat());
        }
    }
    Some(product)
}

/// Expands a small class such as `[78]` into one literal per character. Skips letters, because the regex
/// engine finds all case variants faster than one search per variant would.
fn expand_small_class(hir: &Hir) -> Option<Vec<Vec<u8>>> {
    let HirKind::Class(Class::Unicode(class)) = hir.kind() else { return None };
    let mut out = vec![];
    for range in class.ranges() {
        for c in range.start()..=range.end() {
            if c.is_alphabetic() || out.len() == MAX_EXPANDED_CLASS_CHARS {
                return None;
            }
            out.push(c.to_string().into_bytes());
        }
    }
    Some(out)
}

/// Required literals in conjunctive normal form: every match contains at least one literal of each clause.
type Clauses = Vec<Vec<Vec<u8>>>;

/// Appends the clauses that every match satisfies. Literals are case-sensitive; a case-folded letter is a
/// class and ends a literal.
fn collect_clauses(hir: &Hir, out: &mut Clauses) {
    match hir.kind() {
        HirKind::Literal(literal) => push_clause(vec![literal.0.to_vec()], out),
        HirKind::Capture(group) => collect_clauses(&group.sub, out),
        HirKind::Repetition(repeat) if repeat.min > 0 => collect_clauses(&repeat.sub, out),
        HirKind::Alternation(branches) => collect_alternation(branches, collect_clauses, out),
        HirKind::Concat(parts) => {
            // Concatenate adjacent literal sets into their cross product.
            let mut run: Vec<Vec<u8>> = vec![vec![]];
            for part in parts {
                match exact_literals(part).and_then(|suffixes| cross_product(&run, &suffixes)) {
                    Some(longer) => run = longer,
                    None => {
                        push_clause(std::mem::replace(&mut run, vec![vec![]]), out);
                        collect_clauses(part, out);
                    }
                }
            }
            push_clause(run, out);
        }
        HirKind::Empty | HirKind::Class(_) | HirKind::Look(_) | HirKind::Repetition(_) => {}
    }
}

/// Appends the union of each branch's most selective clause, which holds for the whole alternation.
fn collect_alternation(branches: &[Hir], collect: fn(&Hir, &mut Clauses), out: &mut Clauses) {
    let mut union = vec![];
    for branch in branches {
        let mut clauses = vec![];
        collect(branch, &mut clauses);
        // The most selective clause is the one whose shortest literal is longest.
        match clauses.into_iter().max_by_key(|clause| clause.iter().map(Vec::len).min()) {
            Some(clause) => union.extend(clause),
            None => return,
        }
    }
    push_clause(union, out);
}

/// Appends `clause` if it is worth searching for.
fn push_clause(clause: Vec<Vec<u8>>, out: &mut Clauses) {
    if clause.len() <= MAX_CLAUSE_LITERALS && clause.iter().all(|l| l.len() >= MIN_REQUIRED_BYTES) {
        out.push(clause);
    }
}

/// Returns `true` if the regex contains a case-insensitive ASCII letter.
fn has_case_folding(hir: &Hir) -> bool {
    match hir.kind() {
        HirKind::Class(_) => folded_letter(hir).is_some(),
        HirKind::Capture(group) => has_case_folding(&group.sub),
        HirKind::Repetition(repeat) => has_case_folding(&repeat.sub),
        HirKind::Concat(parts) | HirKind::Alternation(parts) => parts.iter().any(has_case_folding),
        HirKind::Empty | HirKind::Literal(_) | HirKind::Look(_) => false,
    }
}

/// Returns the lowercase letter if the class has only the cases of one ASCII letter. Those of `k` and `s` include the
/// Kelvin sign and the long s.
fn folded_letter(hir: &Hir) -> Option<u8> {
    let HirKind::Class(Class::Unicode(class)) = hir.kind() else { return None };
    let [uppercase, lowercase, others @ ..] = class.ranges() else { return None };

    let letter = lowercase.start();
    let is_case_pair = letter.is_ascii_lowercase() && uppercase.start() == letter.to_ascii_uppercase();
    let are_cases =
        others.iter().all(|other| matches!((letter, other.start()), ('k', '\u{212a}') | ('s', '\u{17f}')));
    let are_single_chars = class.ranges().iter().all(|range| range.len() == 1);
    (is_case_pair && are_cases && are_single_chars).then_some(letter as u8)
}

/// Returns the lowercased literal if the regex is a single, possibly case-insensitive, literal.
fn folded_literal(hir: &Hir) -> Option<Vec<u8>> {
    match hir.kind() {
        HirKind::Empty => Some(vec![]),
        HirKind::Literal(literal) => Some(literal.0.to_ascii_lowercase()),
        HirKind::Class(_) => folded_letter(hir).map(|letter| vec![letter]),
        HirKind::Capture(group) => folded_literal(&group.sub),
        HirKind::Concat(parts) => {
            let literals: Vec<_> = parts.iter().map(folded_literal).collect::<Option<_>>()?;
            Some(literals.concat())
        }
        HirKind::Look(_) | HirKind::Repetition(_) | HirKind::Alternation(_) => None,
    }
}

/// Appends clauses of lowercased literals; see [`LineRegex::folded`].
fn collect_folded_clauses(hir: &Hir, out: &mut Clauses) {
    if let Some(literal) = folded_literal(hir) {
        push_clause(vec![literal], out);
        return;
    }

    match hir.kind() {
        HirKind::Capture(group) => collect_folded_clauses(&group.sub, out),
        HirKind::Repetition(repeat) if repeat.min > 0 => collect_folded_clauses(&repeat.sub, out),
        HirKind::Alternation(branches) => collect_alternation(branches, collect_folded_clauses, out),
        HirKind::Concat(parts) => {
            let mut run = vec![];
            for part in parts {
                match folded_literal(part) {
                    Some(text) => run.extend(text),
                    None => {
                        push_clause(vec![std::mem::take(&mut run)], out);
                        collect_folded_clauses(part, out);
                    }
                }
            }
            push_clause(vec![run], out);
        }
        HirKind::Empty
        | HirKind::Literal(_)
        | HirKind::Class(_)
        | HirKind::Look(_)
        | HirKind::Repetition(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn filters(text: &str) -> Vec<LineFilter> {
        lower_regex(Regex::new(text, Mode::Search).unwrap(), false)
    }

    /// Lowers a regex and renders the result. `=text` is a substring search. `~` is a regex search, followed
    /// by its required clauses, with spaces between clauses and `|` between the literals of one clause.
    fn lowered(text: &str) -> String {
        fn render(f: &LineFilter) -> String {
            let needles = |n: &[Vec<Needle>]| {
                n.iter()
                    .map(|c| {
                        c.iter().map(|n| String::from_utf8_lossy(n.bytes())).collect::<Vec<_>>().join("|")
                    })
                    .collect::<Vec<_>>()
                    .join(" ")
            };
            match f {
                LineFilter::Contains(n) => format!("={}", String::from_utf8_lossy(n.bytes())),
                LineFilter::Any(any) => any.iter().map(render).collect::<Vec<_>>().join(" or "),
                LineFilter::Matches(r) => format!("~ {}", needles(&r.required)),
                other => format!("{other:?}"),
            }
        }
        filters(text).iter().map(render).collect::<Vec<_>>().join(" and ")
    }

    #[test]
    fn extracts_literals_from_regex() {
        for (text, expected) in [
            ("error", "=error"),
            (".*error.*", "=error"),
            ("", "="),
            ("error|warn", "=error or =warn"),
            ("stage [78]", "=stage 7 or =stage 8"),
            (r"task [0-9]+\.0 in stage", "~ task  .0 in stage"),
            (
                "(Executor|TaskSetManager): (Lost|Exception)",
                "=Executor: Lost or =Executor: Exception or =TaskSetManager: Lost or =TaskSetManager: Exception",
            ),
            ("(?i)error", "~ "),
            ("first.*last", "~ first last"),
            ("a+bcd", "~ bcd"),
            ("^abc$", "~ abc"),
            (r"took \d{4}ms", "~ took  ms"),
        ] {
            assert_eq!(lowered(text), expected, "{text}");
        }
    }

    #[test]
    fn extracts_case_folded_literals() {
        let folded = |text: &str| {
            let LineFilter::Matches(r) = &filters(text)[0] else { panic!("expected a regex filter") };
            let clause = |c: &Vec<Box<[u8]>>| {
                c.iter().map(|l| String::from_utf8_lossy(l)).collect::<Vec<_>>().join("|")
            };
            r.folded.iter().map(clause).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(folded("(?i)Error"), "error");
        assert_eq!(folded("(?i)error=TIMEOUT [0-9]+ end"), "error=timeout   end");
        assert_eq!(folded("(?i)(panic|fatal): x"), "panic|fatal : x");
        assert_eq!(folded("(?i)a disk read"), "a disk read");
        assert_eq!(folded("(?i)error|[0-9]"), "");
        assert_eq!(folded("Error[0-9]+"), "", "nothing is folded");
    }

    proptest! {
        #[test]
        fn folded_literals_occur_in_every_match(
            pattern in "(ab|Bc|(ab|cde)|[abB]|1|k?|a+|(s|x)y| ){1,5}",
            line in "[abcdeABCDEksKSſ\u{212a}xyXY1 ]{0,16}",
        ) {
            for f in filters(&format!("(?i){pattern}")) {
                let LineFilter::Matches(r) = &f else { continue };
                if f.matches(line.as_bytes()) {
                    let lowercase = line.to_ascii_lowercase().replace('\u{17f}', "s").replace('\u{212a}', "k");
                    for clause in &r.folded {
                        let is_satisfied = clause.iter().any(|l| memchr::memmem::find(lowercase.as_bytes(), l).is_some());
                        prop_assert!(is_satisfied, "{clause:?}");
                    }
                }
            }
        }

        #[test]
        fn required_literals_occur_in_every_match(
            pattern in "(a|b|ab|[ab]|a\\.|(a|bb)|a+|b*|\\.|(ab|ba)c|\\^|[.]){1,5}",
            line in "[abc.\n]{0,12}",
        ) {
            let reference = Regex::new(&pattern, Mode::Search).unwrap();
            let lowered = filters(&pattern);
            let matches = lowered.iter().all(|f| f.matches(line.as_bytes()));
            prop_assert_eq!(reference.is_match(line.as_bytes()), matches);
            if matches {
                for f in &lowered {
                    if let LineFilter::Matches(r) = f {
                        for clause in &r.required {
                            prop_assert!(clause.iter().any(|n| n.finder().find(line.as_bytes()).is_some()));
                        }
                    }
                }
            }
        }
    }
}
