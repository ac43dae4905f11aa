//! Tests of the parser and the printers, including Loki's error messages.

use skald_model::limits::Dialect;

use super::*;
use crate::ast::*;

#[track_caller]
fn assert_formats(query: &str, formatted: &str) {
    let expr = parse_with(query, Dialect::Loki).unwrap();
    assert_eq!(format_query(&expr), formatted);
}

#[track_caller]
fn assert_parse_error(query: &str, error: &str) {
    let actual = parse_with(query, Dialect::Loki).unwrap_err();
    assert_eq!(actual.to_string(), error, "{query}");
}

#[test]
fn label_filters_nest_by_precedence() {
    assert_formats(
        r#"{app="a"} | json | a="x" and b>5 or c=250ms"#,
        r#"{app="a"} | json | ( ( a="x" , b>5 ) or c==250ms )"#,
    );
    assert_formats(r#"{app="a"} | a="x" b="y", c="z""#, r#"{app="a"} | ( a="x" , ( b="y" , c="z" ) )"#);
}

#[test]
fn operator_precedence_matches_promql() {
    assert_formats("2 ^ 3 ^ 2", "512");
    assert_formats("10 - 3 - 2", "5");
    assert_formats(
        r#"rate({a="b"}[5m]) + rate({a="c"}[5m]) * 2"#,
        r#"(rate({a="b"}[5m]) + (rate({a="c"}[5m]) * 2))"#,
    );
    assert_formats(
        r#"rate({a="b"}[5m]) / on (x,y) group_left (z) rate({a="c"}[5m])"#,
        r#"(rate({a="b"}[5m]) / on (x,y) group_left (z) rate({a="c"}[5m]))"#,
    );
}

#[test]
fn errors_report_position() {
    // The messages are Loki's. It reports line 0 for some tokens, such as ranges.
    assert_parse_error("", "parse error : syntax error: unexpected $end");
    assert_parse_error(
        "{app='a'}",
        "parse error at line 1, col 6: syntax error: unexpected IDENTIFIER, expecting STRING",
    );
    assert_parse_error("{app='abc'}", "parse error at line 1, col 6: invalid char literal");
    assert_parse_error(r#"{app="\q"}"#, "parse error at line 1, col 6: invalid char escape");
    assert_parse_error("08", "parse error at line 1, col 1: invalid digit '8' in octal literal");
    assert_parse_error(
        r#"rate({a="b"}[5m"#,
        "parse error at line 0, col 13: missing closing ']' in duration",
    );
    assert_parse_error(
        r#"topk by (a) ({a="b"})"#,
        "parse error at line 1, col 21: syntax error: unexpected )",
    );
}

#[test]
fn strict_mode_rejects_extensions() {
    let Expr::Log(log) = parse(r#"{} |= "x" [5m]"#).unwrap() else { panic!("expected a log query") };
    assert_eq!(log.range.map(skald_model::time::nanos), Some(300_000_000_000));
    assert!(log.selector.matchers.is_empty());
    assert_parse_error(r#"{a="b"} [5m]"#, "parse error at line 0, col 9: syntax error: unexpected RANGE");
    assert!(parse(r#"rate({a=~".*"}[5m])"#).is_ok());
}

#[test]
fn parse_selector_accepts_only_matchers() {
    let strict = Dialect::Loki;
    assert_eq!(parse_selector(r#"{a="b"}"#, strict, false).unwrap().matchers.len(), 1);
    let e = parse_selector(r#"{a="b"} |= "x""#, strict, false).unwrap_err();
    assert_eq!(e.to_string(), "only label matchers are supported");
    // The last argument is `allow_empty`, which permits `{}` in strict mode.
    assert!(parse_selector("{}", strict, false).is_err());
    assert!(parse_selector("{}", strict, true).is_ok());
}

#[test]
fn handles_deep_and_long_queries() {
    let deep = "(".repeat(60_000) + "1" + &")".repeat(60_000);
    assert!(parse(&deep).is_ok(), "parentheses do not add AST depth");
    let chain = vec![r#"rate({a="b"}[5m])"#; 5000].join("+");
    assert!(parse(&chain).unwrap_err().to_string().contains("nested too deeply"));
    let sums = "sum(".repeat(10_000) + r#"rate({a="b"}[5m])"# + &")".repeat(10_000);
    assert!(parse(&sums).unwrap_err().to_string().contains("nested too deeply"));
    let many = format!(r#"{{a="b"}} |= "x"{}"#, r#" or "y""#.repeat(15_000));
    assert!(parse(&many).is_ok());
    let unclosed = r#"{a="b"} | json | "#.to_owned() + &"(".repeat(100_000);
    assert!(parse(&unclosed).is_err());
}

mod properties {
    use super::*;
    use proptest::prelude::*;

    fn string_literal() -> impl Strategy<Value = String> {
        prop_oneof![
            "[a-z .*]{0,6}".prop_map(|t| skald_literals::strings::quote(&t)),
            "[a-z\\\\\"\n\t\u{e9}\u{200b}\u{7f}]{0,5}".prop_map(|t| skald_literals::strings::quote(&t)),
            Just("\"\\xff\"".to_owned()),
            Just("`raw \"text\"`".to_owned()),
        ]
    }

    fn name() -> impl Strategy<Value = String> {
        prop::sample::select(vec!["a", "b_1", "level", "rate", "ip", "bytes", "__error__"])
            .prop_map(String::from)
    }

    fn selector() -> impl Strategy<Value = String> {
        let op = prop::sample::select(vec!["=", "!=", "=~", "!~"]);
        let matcher = (name(), op, "[a-z.|]{0,4}")
            .prop_map(|(n, op, v)| format!("{n}{op}{}", skald_literals::strings::quote(&v)));
        prop::collection::vec(matcher, 0..3).prop_map(|m| format!("{{{}}}", m.join(", ")))
    }

    fn label_filter() -> impl Strategy<Value = String> {
        let op = prop::sample::select(vec!["=", "==", "!=", ">", ">=", "<", "<="]);
        let quantity = prop::sample::select(vec![
            "5", "-0.25", "1e9", "+3", "250ms", "1h30m", "-5m", "5MB", "77GiB", "1.5KiB",
        ]);
        let leaf = prop_oneof![
            (name(), op, quantity).prop_map(|(n, op, q)| format!("{n} {op} {q}")),
            (name(), string_literal()).prop_map(|(n, t)| format!("{n}={t}")),
            name().prop_map(|n| format!("{n}=~\"x.*\"")),
            name().prop_map(|n| format!("{n}!=ip(\"10.0.0.0/8\")")),
        ];
        leaf.prop_recursive(3, 8, 2, |inner| {
            let join = prop::sample::select(vec![" and ", " or ", ", ", " "]);
            prop_oneof![
                (inner.clone(), join, inner.clone()).prop_map(|(a, j, b)| format!("{a}{j}{b}")),
                inner.prop_map(|a| format!("({a})")),
            ]
        })
    }

    fn stage() -> impl Strategy<Value = String> {
        let line = prop::sample::select(vec!["|=", "!=", "|~", "!~", "|>", "!>"]);
        let fixed = prop::sample::select(vec![
            "| json",
            "| json a=\"x.y\", b",
            "| logfmt",
            "| logfmt --strict --keep-empty a",
            "| unpack",
            "| decolorize",
            "| regexp \"(?P<x>.)\"",
            "| pattern \"<a> <_>\"",
            "| label_format a=b, c=\"{{.x}}\"",
            "| drop a, b=\"x\"",
            "| keep a, b=~\"x\"",
            "|= ip(\"::1\") or \"x\"",
        ]);
        prop_oneof![
            (line, string_literal(), prop::collection::vec(string_literal(), 0..2)).prop_map(
                |(op, t, alternatives)| {
                    let alternatives: String = alternatives.iter().map(|m| format!(" or {m}")).collect();
                    format!("{op} {t}{alternatives}")
                }
            ),
            fixed.prop_map(String::from),
            label_filter().prop_map(|f| format!("| {f}")),
            string_literal().prop_map(|t| format!("| line_format {t}")),
        ]
    }

    fn log() -> impl Strategy<Value = String> {
        (selector(), prop::collection::vec(stage(), 0..4))
            .prop_map(|(s, stages)| format!("{s} {}", stages.join(" ")))
    }

    fn metric() -> impl Strategy<Value = String> {
        let offset = prop::sample::select(vec!["", " offset 5m", " offset -1h30m"]);
        let range = prop_oneof![
            (log(), offset.clone()).prop_map(|(l, o)| format!("rate({l} [5m]{o})")),
            (log(), offset).prop_map(|(l, o)| format!(
                "quantile_over_time(0.5, {l} | unwrap duration(x) | a>1 [90s]{o}) by (a,b)"
            )),
        ];
        let leaf = prop_oneof![
            range,
            Just("vector(0.5)".to_owned()),
            Just("1e-9".to_owned()),
            Just("-2".to_owned())
        ];
        leaf.prop_recursive(3, 8, 2, |inner| {
            let op = prop::sample::select(vec![
                "+",
                "-",
                "*",
                "/",
                "%",
                "^",
                "==",
                ">= bool",
                "/ on (a) group_left (b)",
                "* ignoring ()",
            ]);
            let set = prop::sample::select(vec!["and", "or", "unless on (a)"]);
            let wrapper = prop::sample::select(vec![
                "sum by (a,b) (",
                "topk(5, ",
                "sort(",
                "avg without () (",
                "label_replace(",
            ]);
            prop_oneof![
                (inner.clone(), op, inner.clone()).prop_map(|(a, op, b)| format!("{a} {op} {b}")),
                (inner.clone(), set, inner.clone()).prop_map(|(a, op, b)| format!("sum({a}) {op} sum({b})")),
                (wrapper, inner).prop_map(|(f, a)| match f {
                    "label_replace(" => format!("label_replace({a}, \"a\", \"$1\", \"b\", \"(.*)\")"),
                    f => format!("{f}{a})"),
                }),
            ]
        })
    }

    proptest! {
        #[test]
        fn canonical_form_round_trips(query in prop_oneof![log(), metric()]) {
            let expr = match parse(&query) {
                Ok(expr) => expr,
                // A few generated queries are invalid, such as `or` after a line filter or set operations on
                // scalars.
                Err(e) => return Err(TestCaseError::reject(e.to_string())),
            };
            let printed = canonical(&expr);
            let reparsed = parse(&printed).map_err(|e| TestCaseError::fail(format!("{query}\n{printed}\n{e}")))?;
            // Compare the debug output, because NaN != NaN.
            prop_assert_eq!(format!("{reparsed:?}"), format!("{expr:?}"), "{} printed as {}", query, printed);
            prop_assert_eq!(canonical(&reparsed), printed);
            // The pretty-printed form must also parse, although not necessarily to the same AST.
            let formatted = format_query(&expr);
            let is_finite = !formatted.contains("NaN") && !formatted.contains("Inf");
            prop_assert!(!is_finite || parse(&formatted).is_ok(), "{} formatted as {}", query, formatted);
        }

        #[test]
        fn parser_never_panics(
            tokens in prop::collection::vec(prop::sample::select(vec![
                "{", "}", "a", "=", "=~", "\"x\"", "`", "'", ",", "|", "|=", "or", "and", "(", ")", "[5m]", "[", "rate", "sum", "by",
                "json", "logfmt", "--strict", "unwrap", "5", "5m", "1MB", "-", "0x", "08", "1e", ".", "offset", "topk", "#", "\n", "ü",
                "label_replace", "on", "bool", "/*", "//", "\\", "ip", "vector", "\u{0}",
            ]), 0..25),
            separator in prop::sample::select(vec!["", " "]),
        ) {
            let query = tokens.join(separator);
            for dialect in [Dialect::Extended, Dialect::Loki] {
                if let Ok(expr) = parse_with(&query, dialect) {
                    let _ = (canonical(&expr), format_query(&expr));
                }
            }
        }
    }
}

#[test]
fn keywords_can_be_label_names() {
    let templates = [
        r#"{NAME="1"} | json | NAME="1" | a="2" and NAME > 3 or NAME=~"x""#,
        r#"{a="b"} | logfmt != "x" | json NAME="a" | label_format NAME="x" | drop NAME | keep a, NAME"#,
        r#"sum by (a, NAME) (max_over_time({a="b"} | logfmt | unwrap NAME [1m] offset 1h) by (NAME))"#,
        r#"rate({a="b"}[1m]) / on (NAME) group_left (a) rate({a="b"} | NAME <= 1s [1m])"#,
    ];
    let keywords = "by without bool json regexp logfmt line_format label_format unwrap unpack offset pattern on \
                    ignoring group_left group_right decolorize drop keep or and unless";
    for template in templates {
        let expected = canonical(&parse(&template.replace("NAME", "zzz")).unwrap());
        for keyword in keywords.split_whitespace() {
            let query = template.replace("NAME", keyword);
            let text = canonical(&parse(&query).unwrap_or_else(|error| panic!("{query}: {error}")));
            assert_eq!(text, expected.replace("zzz", keyword));
            assert_eq!(canonical(&parse(&text).unwrap()), text);
            assert!(parse_with(&query, Dialect::Loki).is_err(), "{query}");
        }
    }

    for query in [r#"{a="b"} | pattern != "x""#, r#"{a="b"} | (json != "x")"#, r#"{a="b"} | (Unpack != 5)"#] {
        let expr = parse(query).unwrap();
        assert_eq!(parse(&canonical(&expr)).unwrap(), expr, "{query}");
    }
}
