//! Emulation of Loki's bugs, as an AST rewrite.
//!
//! The engine has a single semantics: stages run from left to right, and optimizations do not change results.
//! Some of Loki's optimizations do. For tenants with `loki_strict`, the frontend rewrites a query into one
//! that returns what Loki returns. Rule numbers refer to `crates/testing/system-tests/conformance/server/QUIRKS.md`.

mod simplify;

use skald_model::{MatchOp, Matcher};
use skald_regex::{RegexBudget, RegexError};

use self::simplify::simplify_regex;
use crate::ast::{Expr, LabelFilter, LabelFormatValue, LogExpr, RangeAggregation, Stage};
use crate::error::ParseError;
use crate::pipeline::{DUPLICATE_SUFFIX, ERROR, ERROR_DETAILS, may_change_label};
use crate::template;

/// Rewrites a query so that it reproduces the bugs in Loki's pipeline. The rewrite is not idempotent.
///
/// # Errors
/// Fails if the rewritten regular expressions exceed `regex_budget`.
pub fn emulate_loki_bugs(mut expr: Expr, regex_budget: &mut RegexBudget) -> Result<Expr, ParseError> {
    let result = match &mut expr {
        Expr::Log(log) => rewrite_log(log, regex_budget),
        Expr::Metric(metric) => {
            metric.ranges_mut().into_iter().try_for_each(|range| rewrite_range(range, regex_budget))
        }
    };
    result.map_err(|error| ParseError::without_position(error.to_string()))?;
    Ok(expr)
}

fn rewrite_range(range: &mut RangeAggregation, budget: &mut RegexBudget) -> Result<(), RegexError> {
    rewrite_log(&mut range.log, budget)?;
    let mut filters = range.unwrap.iter_mut().flat_map(|unwrap| &mut unwrap.filters);
    filters.try_for_each(|filter| rewrite_matchers(filter, budget))
}

fn rewrite_log(log: &mut LogExpr, budget: &mut RegexBudget) -> Result<(), RegexError> {
    for stage in &mut log.stages {
        if let Stage::LabelFilter(filter) = stage {
            rewrite_matchers(filter, budget)?;
        }
    }

    hoist_line_filters(&mut log.stages);
    copy_filters_to_parser(log)?;
    hide_errors_from_templates(&mut log.stages);
    Ok(())
}

/// Reproduces two bugs of Loki's label filters. Loki turns some regexes into substring searches, so they need
/// not match the entire value. It also treats `__error_details__` as empty, even if the entry has an error
/// (rule 39).
fn rewrite_matchers(filter: &mut LabelFilter, budget: &mut RegexBudget) -> Result<(), RegexError> {
    match filter {
        LabelFilter::And(left, right) | LabelFilter::Or(left, right) => {
            rewrite_matchers(left, budget)?;
            rewrite_matchers(right, budget)?;
        }
        LabelFilter::Matcher(matcher) if &*matcher.name == ERROR_DETAILS => {
            // Replace the matcher by one that always gives its result for an empty value.
            let op = if matcher.matches_empty() { MatchOp::Match } else { MatchOp::NotMatch };
            *matcher = Matcher::with_budget(ERROR_DETAILS, op, ".*", budget)?;
        }
        LabelFilter::Matcher(matcher)
            if &*matcher.name != ERROR && matches!(matcher.op, MatchOp::Match | MatchOp::NotMatch) =>
        {
            if let Some(simplified) = simplify_regex(&matcher.value) {
                *matcher = Matcher::with_budget(&matcher.name, matcher.op, &simplified, budget)?;
            }
        }
        _ => {}
    }
    Ok(())
}

/// Moves line filters ahead of `decolorize`, so that they see the color codes (rule 61).
fn hoist_line_filters(stages: &mut [Stage]) {
    for run in stages.split_mut(|stage| matches!(stage, Stage::LineFormat(_) | Stage::Unpack)) {
        if run.contains(&Stage::Decolorize) {
            // `false` sorts first and the sort is stable, so the line filters move to the front in their order.
            run.sort_by_key(|stage| !matches!(stage, Stage::LineFilter(_)));
        }
    }
}

/// Reproduces Loki's early evaluation of label filters (rule 40).
///
/// Loki applies the first filter on each label twice: where it is written, and already inside the parser that
/// extracts the label. This changes the result if a stage in between changes the label. For example, `| json
/// | drop level="error" | level=""` returns no entry whose level is `error`. This function inserts a copy of
/// each such filter directly after the first parser.
///
/// This is an approximation, because a filter cannot tell an extracted label from a stored one.
fn copy_filters_to_parser(log: &mut LogExpr) -> Result<(), RegexError> {
    // Bounds the quadratic search, and the growth of the query.
    const MAX_LOOKAHEAD_STAGES: usize = 64;

    let Some(parser) = log.stages.iter().position(evaluates_filters) else { return Ok(()) };
    let later = &log.stages[parser + 1..];

    // Labels in the selector are stream labels rather than extracted ones, so their filters are not copied.
    let mut seen: Vec<&str> = log.selector.matchers.iter().map(|m| &*m.name).collect();
    let mut copies = vec![];
    for (index, stage) in later.iter().enumerate().take(MAX_LOOKAHEAD_STAGES) {
        let Stage::LabelFilter(filter) = stage else { continue };
        let [name] = filter.label_names()[..] else { continue };
        if matches!(filter, LabelFilter::Ip { .. }) || name.starts_with("__error") || seen.contains(&name) {
            continue;
        }
        seen.push(name);

        if later[..index].iter().any(|stage| may_change_label(stage, name)) {
            copies.push(Stage::LabelFilter(only_if_extracted(filter, name)?));
        }
    }

    log.stages.splice(parser + 1..parser + 1, copies);
    Ok(())
}

/// Returns `true` for the parsers inside which Loki evaluates label filters.
fn evaluates_filters(stage: &Stage) -> bool {
    match stage {
        Stage::Json(paths) => paths.is_empty(),
        Stage::Logfmt { .. } | Stage::Regexp(_) | Stage::Pattern(_) | Stage::Unpack => true,
        _ => false,
    }
}

/// Returns a copy of `filter` that passes entries for which the parser did not set the label `name`. Either the
/// label is missing, or it already existed and the parser wrote to `<name>_extracted` instead.
fn only_if_extracted(filter: &LabelFilter, name: &str) -> Result<LabelFilter, RegexError> {
    let suffixed = format!("{name}{DUPLICATE_SUFFIX}");
    let missing = LabelFilter::Matcher(Matcher::new(name, MatchOp::Equal, "")?);
    let shadowed = LabelFilter::Matcher(Matcher::new(&suffixed, MatchOp::NotEqual, "")?);

    let not_extracted = LabelFilter::Or(missing.into(), shadowed.into());
    Ok(LabelFilter::Or(not_extracted.into(), filter.clone().into()))
}

/// Hides the error labels from templates if `json` extracted nothing, unless the query filters on `__error__`
/// (rule 62). This is an approximation: it checks only how the line starts.
fn hide_errors_from_templates(stages: &mut [Stage]) {
    if stages.iter().any(|stage| matches!(stage, Stage::LabelFilter(f) if f.label_names().contains(&ERROR))) {
        return;
    }

    for stage in stages {
        match stage {
            Stage::LineFormat(text) => hide_errors(text),
            Stage::LabelFormat(formats) => {
                for format in formats {
                    if let LabelFormatValue::Template(text) = &mut format.value {
                        hide_errors(text);
                    }
                }
            }
            _ => {}
        }
    }
}

/// Wraps a template in a condition, so that it reads empty error labels if the line is not JSON.
fn hide_errors(text: &mut String) {
    const IS_NOT_JSON: &str = r#"and (eq .__error__ "JSONParserErr") (not (hasPrefix `{"` __line__))"#;

    if !text.contains(".__error") {
        return;
    }

    // No label has the replacement name, so the template reads an empty value.
    let hidden = text.replace(".__error", ".__hidden_error");
    let rewritten = ["{{if ", IS_NOT_JSON, "}}", &hidden, "{{else}}", text, "{{end}}"].concat();
    // An invalid template must keep its error message.
    if template::parse("", text).is_ok() && template::parse("", &rewritten).is_ok() {
        *text = rewritten;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use skald_model::{Labels, LabelsRef};

    use super::*;
    use crate::{LogQuery, canonical, parse};

    /// Runs the canonical text of `expr` on `line`, as a querier does, and returns the resulting line.
    fn run(expr: &Expr, line: &str) -> Option<String> {
        let Expr::Log(log) = parse(&canonical(expr)).unwrap() else { panic!("expected a log query") };
        let query = LogQuery::compile(&log);
        let line = Bytes::from(line.to_owned());
        let stream = Labels::from_pairs([("app", "a")]);
        let entry = query.pipeline.unwrap().task().process(0, &line, &stream, LabelsRef::EMPTY).unwrap()?;
        query.predicate.matches(&line).then(|| String::from_utf8_lossy(&entry.line).into_owned())
    }

    /// Returns the results of `stages` on `line` without and with the rewrite.
    fn results(stages: &str, line: &str) -> [Option<String>; 2] {
        let expr = parse(&format!(r#"{{app="a"}} {stages}"#)).unwrap();
        let rewritten = emulate_loki_bugs(expr.clone(), &mut RegexBudget::standalone()).unwrap();
        [run(&expr, line), run(&rewritten, line)]
    }

    #[test]
    fn filters_drop_entries_only_after_rewrite() {
        for (stages, line) in [
            (r#"| logfmt | status!~"2.*""#, "status=502"),
            (r#"| decolorize |= "ERROR disk""#, "\u{1b}[31mERROR\u{1b}[0m disk"),
            (r#"| drop x | decolorize != "31m""#, "\u{1b}[31mred"),
            (r#"| json | drop level="error" | level="""#, r#"{"level":"error"}"#),
            (r#"| logfmt | label_format level="{{lower .level}}" | level="error""#, "level=ERROR"),
            (r#"| json | __error_details__!="""#, "no json"),
        ] {
            // The entry passes the original query, and the rewritten one drops it.
            assert_eq!(results(stages, line).map(|line| line.is_some()), [true, false], "{stages}");
        }
    }

    #[test]
    fn copied_filters_ignore_labels_that_were_not_extracted() {
        for stages in [r#"| logfmt | label_format b=a | b="1""#, r#"| logfmt | drop app | app="""#] {
            assert!(results(stages, "a=1").iter().all(Option::is_some), "{stages}");
        }
    }

    #[test]
    fn templates_miss_errors_only_after_rewrite() {
        let render = |line| results(r#"| json | line_format "{{.__error__}}""#, line).map(Option::unwrap);
        assert_eq!(render("no json"), ["JSONParserErr", ""]);
        assert_eq!(render(r#"{"a":"b","c"#), ["JSONParserErr", "JSONParserErr"]);
    }
}
