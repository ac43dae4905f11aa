//! Query normalization: rewrites equal meanings to equal syntax trees, which then get equal plans and cache keys.
//!
//! ```text
//! | trace_id=~"4bf92f35"        | trace_id="4bf92f35"
//! |~ ".*(warn|error).*"         |= "error" or "warn"
//! !~ "warn|error"               != "error" != "warn"
//! | json |= "b" |= "" |= "a"    |= "a" |= "b" | json
//! ```
//!
//! Label filters keep their order, and stay even if they pass everything: whether a parser reports a malformed line depends
//! on the labels that later stages read.

use skald_model::{MatchOp, Matcher, Selector};

use crate::ast::{LabelFilter, LineFilter, LineOp, LineOperand, Stage};
use crate::pipeline::line;

/// Returns a selector for the same streams, with sorted matchers.
pub(crate) fn normalize_selector(selector: &Selector) -> Selector {
    let mut matchers: Vec<_> = selector.matchers.iter().map(normalize_matcher).collect();
    matchers.sort_by_cached_key(Matcher::to_string);
    matchers.dedup();
    Selector { matchers, policy: selector.policy.clone(), includes_events: selector.includes_events }
}

/// Returns stages with the same result. A stage that may be invalid keeps its text, which its error quotes.
pub(crate) fn normalize_stages(stages: &[Stage]) -> Vec<Stage> {
    let mut normalized = Vec::with_capacity(stages.len());
    // Line filters commute with all stages that do not rewrite the line.
    for commuting in stages.split_inclusive(Stage::rewrites_line) {
        let mut line_filters = Vec::new();
        let mut others = Vec::new();
        for stage in commuting {
            match stage {
                Stage::LineFilter(filter) if is_text_filter(filter) => {
                    line_filters.extend(normalize_line_filter(filter));
                }
                Stage::LabelFilter(filter) => others.push(Stage::LabelFilter(normalize_label_filter(filter))),
                other => others.push(other.clone()),
            }
        }

        // Substring searches are the cheapest, so they come first.
        line_filters.sort_by_cached_key(|filter| {
            (is_regex(filter.op), Stage::LineFilter(filter.clone()).to_string())
        });
        line_filters.dedup();
        normalized.extend(line_filters.into_iter().map(Stage::LineFilter));
        normalized.extend(others.extract_if(.., |stage| matches!(stage, Stage::LineFilter(_))));
        normalized.extend(others);
    }
    normalized
}

fn is_regex(op: LineOp) -> bool {
    matches!(op, LineOp::Matches | LineOp::NotMatches)
}

/// Returns `true` if the filter has only substrings, or only valid regular expressions.
fn is_text_filter(filter: &LineFilter) -> bool {
    filter.alternatives.iter().all(|operand| match operand {
        LineOperand::Text(_) => matches!(filter.op, LineOp::Contains | LineOp::NotContains),
        operand => matches!(operand, LineOperand::Regex(_)),
    })
}

fn normalize_line_filter(filter: &LineFilter) -> Vec<LineFilter> {
    let literals: Option<Vec<_>> = filter.alternatives.iter().map(operand_literals).collect();
    let Some(literals) = literals else { return vec![filter.clone()] };
    let mut literals = literals.concat();
    literals.sort();
    literals.dedup();

    let matches_every_line = literals.iter().any(String::is_empty);
    let operands = literals.into_iter().map(LineOperand::Text);
    if filter.op.is_negated() {
        operands.map(|operand| LineFilter { op: LineOp::NotContains, alternatives: vec![operand] }).collect()
    } else if matches_every_line {
        Vec::new()
    } else {
        vec![LineFilter { op: LineOp::Contains, alternatives: operands.collect() }]
    }
}

/// Returns the strings that the operand finds, if they are few.
fn operand_literals(operand: &LineOperand) -> Option<Vec<String>> {
    match operand {
        LineOperand::Text(text) => Some(vec![text.clone()]),
        LineOperand::Regex(regex) => line::searched_strings(regex),
        _ => None,
    }
}

fn normalize_label_filter(filter: &LabelFilter) -> LabelFilter {
    match filter {
        LabelFilter::Matcher(matcher) => LabelFilter::Matcher(normalize_matcher(matcher)),
        other => other.clone(),
    }
}

/// Replaces a regular expression that matches one string with a comparison.
fn normalize_matcher(matcher: &Matcher) -> Matcher {
    let op = if matcher.op == MatchOp::Match { MatchOp::Equal } else { MatchOp::NotEqual };
    if let Some([value]) = matcher.regex().and_then(line::matched_values).as_deref()
        && let Ok(comparison) = Matcher::new(&matcher.name, op, value)
    {
        return comparison;
    }
    matcher.clone()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;
    use skald_model::{Labels, LabelsRef};

    use super::*;
    use crate::{Expr, LogExpr, LogQuery, Pipeline, canonical, parse};

    const STAGES: [&str; 18] = [
        "|= ``",
        "!~ ``",
        "|= `a=b`",
        "|= `k` or `ab`",
        "!= `b ` or `s`",
        "|~ `.*(ab|b=).*`",
        "!~ `ab|k`",
        "|~ `(?i)ask`",
        "|~ `(?i)a s` or `ab`",
        "|~ `^a.*b`",
        "| decolorize",
        "| decolorize |= `ab`",
        "| logfmt",
        "| a=~`b`",
        "| a!~`^(b)$`",
        "| a=~``",
        "| a=~`b.*` or b=`a`",
        "| line_format `{{.a}}k`",
    ];

    fn parse_log(stages: &str) -> LogExpr {
        let Ok(Expr::Log(log)) = parse(&format!("{{}} {stages}")) else { panic!("invalid stages: {stages}") };
        log
    }

    fn normalized(stages: &str) -> String {
        let log = parse_log(stages);
        canonical(&Expr::Log(LogExpr { stages: normalize_stages(&log.stages), ..log }))
    }

    #[test]
    fn equal_meanings_get_equal_stages() {
        for (spelling, expected) in [
            ("| id=~`x1`", r#"| id="x1""#),
            (r"| id!~`^(a\.b)$`", r#"| id!="a.b""#),
            ("|~ `.*(warn|error).*`", r#"|= "error" or "warn""#),
            ("!~ `warn|error`", r#"!= "error" != "warn""#),
            ("| json |~ `a+b` |= `b` |~ `(?i)` |= `a`", r#"|= "a" |= "b" |~ "a+b" | json"#),
            ("|= `b` | unpack | json |= `a`", r#"|= "b" | unpack |= "a" | json"#),
        ] {
            assert_eq!(normalized(spelling), format!("{{}} {expected}"));
        }
    }

    proptest! {
        #[test]
        fn the_plan_agrees_with_the_stages_as_written(
            stages in prop::collection::vec(prop::sample::select(&STAGES[..]), 1..4),
            lines in prop::collection::vec("(a|b|a=b|b=a| |[sS\u{17f}][k\u{212a}]|\x1b|\\[1m|\x1b\\[1m){0,7}", 40),
        ) {
            let log = parse_log(&stages.join(" "));
            let plan = LogQuery::compile(&log);
            let mut written = Pipeline::compile(&log.stages, &None).unwrap().task();
            let mut planned = plan.pipeline.clone().unwrap_or_else(|| Pipeline::empty(&None)).task();

            for line in lines.into_iter().map(Bytes::from) {
                let [expected, found] = [&mut written, &mut planned].map(|task| {
                    let entry = task.process(0, &line, &Labels::empty(), LabelsRef::EMPTY).unwrap();
                    entry.map(|entry| (entry.line, entry.labels))
                });
                prop_assert_eq!(&found.filter(|_| plan.predicate.matches(&line)), &expected, "{:?}", line);

                for clause in plan.predicate.clauses().iter().filter(|_| expected.is_some()) {
                    let has_literal = clause.literals.iter().any(|literal| {
                        let text = if literal.folded { line.to_ascii_lowercase() } else { line.to_vec() };
                        memchr::memmem::find(&text, literal.text).is_some()
                    });
                    let is_exempt = clause.unless.iter().any(|hazard| hazard.occurs_in(&line));
                    prop_assert!(has_literal || is_exempt, "{clause:?} in {line:?}");
                }
            }
        }
    }
}
