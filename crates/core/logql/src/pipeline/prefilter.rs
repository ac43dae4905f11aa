//! Prefilters that reject lines before parsing by evaluating a label filter on the raw bytes.
//!
//! In `| json | status >= 500`, most lines fail the filter. The label `status` can only come from a key that
//! ends in `status`, apart from whitespace. The prefilter checks every such occurrence, including those in
//! nested objects, strings and longer keys. It rejects the line if all candidate values fail the filter, or if
//! there are none and the filter requires the label. All other lines go to the parser.

use memchr::memmem::Finder;

use super::filter::Filter;
use super::json_scan::{self, Kind, skip_whitespace};
use super::labels::{DUPLICATE_SUFFIX, NameId};
use super::logfmt_scan::token_end;
use super::parsers::Parser;

/// A conservative, parser-free evaluation of a single-label filter.
#[derive(Debug)]
pub(crate) struct Prefilter {
    /// The label that the filter reads.
    pub(crate) label: NameId,
    filter: Filter,
    syntax: Syntax,
    /// Finds the end of every candidate key. May yield false positives.
    key_finder: Finder<'static>,
}

#[derive(Clone, Copy, Debug)]
enum Syntax {
    Json,
    Logfmt,
}

impl Prefilter {
    /// Creates a prefilter for `filter` on the label `name`, or returns `None` if unsupported. No stage
    /// between the parser and the filter may change labels.
    pub(crate) fn new(parser: &Parser, filter: &Filter, name: &str) -> Option<Self> {
        let syntax = match parser {
            Parser::Json => Syntax::Json,
            Parser::Logfmt { .. } => Syntax::Logfmt,
            _ => return None,
        };
        if !filter.requires_label() || !name.is_ascii() || name.ends_with(DUPLICATE_SUFFIX) {
            return None;
        }

        // Sanitizing and flattening both introduce `_`, so only the part after the last `_` is certain to
        // appear verbatim in the line.
        let key_suffix = name.rsplit('_').next().filter(|key_suffix| !key_suffix.is_empty())?;
        Some(Self {
            label: filter.single_label().unwrap_or_default(),
            filter: filter.clone(),
            syntax,
            key_finder: Finder::new(key_suffix.as_bytes()).into_owned(),
        })
    }

    /// Returns `true` if the line certainly fails the filter, provided only the parser can set the label.
    pub(crate) fn rejects(&self, line: &[u8]) -> bool {
        match self.syntax {
            Syntax::Json => self.rejects_json(line),
            Syntax::Logfmt => self.rejects_logfmt(line),
        }
    }

    /// Checks each occurrence of the key's suffix for the form `suffix": value`. Any doubt leaves the line to the
    /// parser.
    fn rejects_json(&self, line: &[u8]) -> bool {
        for offset in self.key_finder.find_iter(line) {
            // The parser trims keys, so whitespace may precede the closing quote.
            let key_end = offset + self.key_finder.needle().len();
            let Some(quote) = (key_end..line.len()).find(|i| !matches!(line[*i], b' ' | b'\t'..=b'\r'))
            else {
                break;
            };
            match line[quote] {
                b'"' => {}
                // A non-ASCII byte may start Unicode whitespace, which the parser also trims.
                0x80.. => return false,
                // The occurrence is not at the end of a string.
                _ => continue,
            }

            let Some(colon) = skip_whitespace(line, quote + 1) else { break };
            if line[colon] != b':' {
                // The end of a string value, not a key.
                continue;
            }

            let Ok(value) = json_scan::scan_value(line, colon + 1) else { return false };
            match value.kind {
                Kind::String | Kind::Number | Kind::Boolean if self.rejects_value(value.text) => {}
                // Objects and arrays yield no label with this name.
                Kind::Object | Kind::Array => {}
                _ => return false,
            }
        }

        // The search misses keys that contain escape sequences.
        memchr::memchr(b'\\', line).is_none()
    }

    fn rejects_logfmt(&self, line: &[u8]) -> bool {
        let key_len = self.key_finder.needle().len();
        self.key_finder.find_iter(line).all(|offset| self.rejects_logfmt_pair(line, offset + key_len))
    }

    /// Returns `true` if the candidate key that ends at `key_end` cannot make the line pass.
    #[inline]
    fn rejects_logfmt_pair(&self, line: &[u8], key_end: usize) -> bool {
        let start = match line.get(key_end) {
            Some(b'=') => key_end + 1,
            // Without `=` there is no value, unless a non-ASCII byte starts whitespace that the parser trims from
            // the key.
            next => return next.is_none_or(u8::is_ascii),
        };

        if line.get(start) == Some(&b'"') {
            let text = &line[start + 1..];
            let Some(end) = memchr::memchr2(b'"', b'\\', text) else { return false };
            return text[end] == b'"' && self.rejects_value(&text[..end]);
        }

        let end = token_end(line, start);
        match line.get(end) {
            // Not a valid pair, or inside a quoted value.
            Some(b'=' | b'"') => true,
            _ => self.rejects_value(&line[start..end]),
        }
    }

    /// Returns `true` if `value` certainly fails the filter. The parser may rewrite escapes and non-ASCII
    /// characters, so values with either are never rejected.
    fn rejects_value(&self, value: &[u8]) -> bool {
        let Ok(text) = str::from_utf8(value) else { return false };
        text.is_ascii() && !text.contains('\\') && self.filter.rejects_value(text)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use proptest::prelude::*;
    use skald_model::{Labels, LabelsRef};

    use crate::ast::Expr;
    use crate::pipeline::{Op, Pipeline};
    use crate::plan::LogQuery;

    fn pipeline(stages: &str) -> Pipeline {
        let Expr::Log(log) = crate::parse(&format!("{{a=\"b\"}} {stages}")).unwrap() else {
            panic!("expected a log query")
        };
        Arc::into_inner(LogQuery::compile(&log).pipeline.unwrap()).unwrap()
    }

    fn run(pipeline: Pipeline, line: &str, stream: &Labels) -> Option<String> {
        let line = Bytes::from(line.to_owned());
        let entry = Arc::new(pipeline).task().process(0, &line, stream, LabelsRef::EMPTY).unwrap()?;
        Some(format!("{} {}", entry.labels.stream, entry.labels.parsed))
    }

    /// Returns `true` if a prefilter rejects the line.
    fn is_prefiltered(stages: &str, line: &str) -> bool {
        let pipeline = pipeline(stages);
        let Some(Op::Parse(parse)) = pipeline.stages.first() else { panic!("expected a parser stage") };
        parse.prefilters.iter().any(|s| s.rejects(line.as_bytes()))
    }

    #[test]
    fn rejects_failing_lines_before_parsing() {
        let json = "| json | status >= 500";
        assert!(is_prefiltered(json, r#"{"status":200,"x":{"status" : "404"}}"#));
        assert!(is_prefiltered(json, r#"{"msg":"the status","status":[500]}"#));
        assert!(is_prefiltered(json, "no json"));
        assert!(!is_prefiltered(json, r#"{"status":500}"#));
        assert!(!is_prefiltered(json, r#"{"status ":500}"#), "keys are trimmed");
        assert!(!is_prefiltered(json, "{\"status\u{a0}\":500}"), "keys are trimmed");
        assert!(!is_prefiltered(json, r#"{"x":{"status":500}}"#), "nested candidate passes");
        assert!(!is_prefiltered(json, r#"{"status":"many"}"#), "unparsable value passes with an error");
        assert!(!is_prefiltered(json, r#"{"msg":"\n","status":200}"#), "keys may contain escapes");
        assert!(is_prefiltered("| json | x_ms > 5", r#"{"x":{"ms":5},"other_ms":1}"#));
        assert!(is_prefiltered(r#"| json | level="error""#, r#"{"level":"info"}"#));
        assert!(!is_prefiltered(r#"| json | level!="error""#, r#"{"level":"error"}"#), "label is optional");
        assert!(is_prefiltered("| logfmt | d > 1s", r#"a=b d=5ms msg="c d=7s""#));
        assert!(is_prefiltered("| logfmt | d > 1s", r#"a=b d="5ms""#));
        assert!(!is_prefiltered("| logfmt | d > 1s", "a=b d=5s"));
        assert!(!is_prefiltered("| logfmt | d > 1s", "a=b d="));
        assert!(
            !is_prefiltered("| logfmt | drop x | d > 1s", "d=1ms"),
            "intervening stage may change labels"
        );
        assert!(!is_prefiltered("| logfmt | json | d > 1s", "d=1ms"));
        let json = "| json | x > 2 | status < 7";
        assert!(is_prefiltered(json, r#"{"x":"0ms","status":7}"#), "earlier error does not matter");
        assert!(is_prefiltered(r#"| json | x > 2 | level="error""#, r#"{"x":"0ms","level":"info"}"#));
    }

    proptest! {
        #[test]
        fn prefilter_does_not_change_results(
            stages in prop_oneof![
                Just("| json | status >= 5"), Just("| json | level=\"error\""), Just("| json | x_ms > 2 | status < 7"),
                Just("| json | level=~\"err.*\" | x=\"1\""), Just("| json | __error__=\"\" | status = 5"),
                Just("| logfmt | status >= 5"), Just("| logfmt | level=\"error\""), Just("| logfmt | d > 2s | status < 7"),
                Just("| logfmt --strict | x_ms > 2"), Just("| logfmt --keep-empty | level=~\"e.+\""),
                Just("| json | logfmt | status > 3"), Just("| logfmt | x > 1KB or status > 3 | level=\"error\""),
            ],
            json in any::<bool>(),
            pairs in proptest::collection::vec(
                (
                    "(status|level|x|ms|x_ms|x-ms|d|a\\.status|st\\\\u0061tus|_)",
                    prop_oneof![
                        "[0-9]{1,2}(ms|s|kb)?", "(error|info|err|true|null|)", "\"[0-9a-z =]{0,8}(status\\\\\"|level)?\"",
                        "\\{\"(status|ms|x)\":[0-9]\\}", "\\[[0-9]\\]", "é|=|\"",
                    ],
                    "( |, |,)",
                ),
                0..5,
            ),
            end in "(\\}|x|)",
            shadows_status in any::<bool>(),
        ) {
            let text = pairs.iter().map(|(k, v, separator)| {
                if json { format!("\"{k}\":{v}{separator}") } else { format!("{k}={v} ") }
            }).collect::<String>();
            let line = if json { format!("{{{}{end}", text.trim_end_matches([' ', ','])) } else { text };
            let stream = Labels::from_pairs([("app", "a"), (if shadows_status { "status" } else { "pod" }, "6")]);
            let (with_prefilters, mut without_prefilters) = (pipeline(stages), pipeline(stages));
            for op in &mut without_prefilters.stages {
                if let Op::Parse(parse) = op {
                    parse.prefilters.clear();
                }
            }
            prop_assert_eq!(run(with_prefilters, &line, &stream), run(without_prefilters, &line, &stream), "{}", line);
        }
    }
}
