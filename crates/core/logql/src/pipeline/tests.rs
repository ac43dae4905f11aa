//! Tests of pipeline stages, and that pushing projections and filters into parsers does not change results.

use super::*;
use crate::ast::Expr;
use crate::plan::LogQuery;

/// Runs a line of the stream `{app="a", pod="p"}` through a query, ignoring the query's selector. Returns
/// `<line> <stream labels> <parsed labels>`, or `None` if the line is dropped.
fn run(query: &str, line: &str, metadata: &[(&str, &str)]) -> Option<String> {
    let Expr::Log(log) = crate::parse(query).unwrap() else { panic!("expected a log query") };
    let query = LogQuery::compile(&log);
    assert!(query.deferred_error.is_none(), "{:?}", query.deferred_error);
    if !query.predicate.matches(line.as_bytes()) {
        return None;
    }
    let stream = Labels::from_pairs([("app", "a"), ("pod", "p")]);
    let metadata = Labels::from_pairs(metadata.iter().copied());
    let line = Bytes::from(line.to_owned());
    let mut task = query.pipeline?.task();
    let entry = task.process(1_768_440_000_000_000_000, &line, &stream, metadata.as_ref()).unwrap()?;
    Some(format!("{} {} {}", String::from_utf8_lossy(&entry.line), entry.labels.stream, entry.labels.parsed))
}

#[track_caller]
fn check(query: &str, line: &str, expected: &str) {
    assert_eq!(run(query, line, &[]).as_deref(), Some(expected), "{query} over {line}");
}

#[test]
fn logfmt_keeps_backslashes_in_unquoted_values() {
    assert_passes(r"| logfmt | path=`C:\new x`", "path=C:\\new\u{fffd}x", true);
}

#[test]
fn keys_in_other_scripts_keep_their_letters() {
    assert_passes(r#"| logfmt | ไม่="1" | label_format x="{{.ไม้}}" | x="2""#, "ไม่=1 ไม้=2", true);
    for (parser, line) in [
        ("json", r#"{"Москва":"a","Казань":"b","用户":{"名":"c"}}"#),
        ("logfmt", "Москва=a Казань=b 用户.名=c"),
    ] {
        assert_passes(&format!(r#"| {parser} | Москва="a" | Казань="b" | 用户_名="c""#), line, true);
        assert_passes(&format!(r#"| {parser} | Казань="a""#), line, false);
    }
}

#[test]
fn json_flattens_and_renames() {
    check(
        r#"{a="b"} | json | drop app, pod"#,
        r#"{"x":{"y z":1.50,"n":null,"l":[1]},"app":"q","1d":"\u00e9","x_y_z":2}"#,
        r#"{"x":{"y z":1.50,"n":null,"l":[1]},"app":"q","1d":"\u00e9","x_y_z":2} {} {_1d="é", app_extracted="q", x_y_z="1.50"}"#,
    );
}

#[test]
fn keep_restricts_extracted_labels() {
    check(
        r#"{a="b"} | json | keep x_y | line_format "{{.x_y}}{{.gone}}""#,
        r#"{"gone":"g","x":{"y":"v","z":"w"},"big":1}"#,
        r#"v {} {x_y="v"}"#,
    );
}

#[test]
fn pushed_down_filter_stops_parser() {
    let output = run(r#"{a="b"} | json | level="info""#, r#"{"level":"error","x":broken"#, &[]);
    assert_eq!(output, None);
}

#[test]
fn unterminated_object_yields_no_labels_if_the_parser_stops_inside_it() {
    let line = r#"{"req":{"ms":8,"path":"/a"#;
    assert_eq!(run(r#"{a="b"} | json | req_ms="8" | keep app"#, line, &[]), None);
    assert!(run(r#"{a="b"} | json | req_ms!="8""#, line, &[]).is_some());
}

#[test]
fn key_named_like_the_error_label_does_not_hide_a_syntax_error() {
    assert!(
        run(r#"{a="b"} | json | __error__!="" | keep app"#, r#"{"__error__":"x","a":broken"#, &[]).is_some()
    );
}

#[test]
fn unparsable_values_set_error_labels() {
    check(
        r#"{a="b"} | logfmt | d > 1s | drop app, pod"#,
        "d=5",
        r#"d=5 {} {__error__="LabelFilterErr", __error_details__="time: missing unit in duration \"5\"", d="5"}"#,
    );
    check(
        r#"{a="b"} | logfmt | d > 1s | drop app, pod, __error__, __error_details__"#,
        "d=5",
        r#"d=5 {} {d="5"}"#,
    );
    assert_eq!(run(r#"{a="b"} | logfmt | d != 1s"#, "x=1", &[]), None);
}

#[test]
fn suffixes_parsed_label_on_metadata_collision() {
    let out =
        run(r#"{a="b"} | logfmt | level="m" | keep level, level_extracted"#, "level=p", &[("level", "m")]);
    assert_eq!(out.as_deref(), Some(r#"level=p {} {level_extracted="p"}"#));
}

#[test]
fn pattern_and_regexp_extract_captures() {
    check(
        r#"{a="b"} | pattern "<a> [<b>] <_>" | regexp "(?P<n>\\d+)$" | drop app, pod"#,
        "x [y] z 15",
        r#"x [y] z 15 {} {a="x", b="y", n="15"}"#,
    );
}

#[test]
fn label_format_reads_input_labels() {
    check(
        r#"{a="b"} | logfmt | label_format x="{{.y}}", z="{{.x}}", w=y | drop app, pod"#,
        "x=1 y=2",
        r#"x=1 y=2 {} {w="2", x="2", z="1"}"#,
    );
}

#[test]
fn unpack_replaces_line() {
    check(
        r#"{a="b"} | unpack |= "inner" | drop app, pod"#,
        r#"{"node":"n1","_entry":"the \"inner\" line","n":5}"#,
        r#"the "inner" line {} {node="n1"}"#,
    );
}

#[test]
fn defers_invalid_stage_errors() {
    for (query, error) in [
        (
            r#"{a="b"} |~ "(""#,
            r#"parse error : stage '|~ "("' : error parsing regexp: missing closing ): `(`"#,
        ),
        (
            r#"{a="b"} |~ ip("10.0.0.1")"#,
            r#"parse error : stage '|~ ip("10.0.0.1")' : ip: invalid operation"#,
        ),
        (
            r#"{a="b"} | line_format "{{.x""#,
            r#"parse error : stage '| line_format "{{.x"' : invalid line template: template: line:1: unclosed action"#,
        ),
        (
            r#"{a="b"} | label_format a=b,a=c"#,
            "parse error : stage '| label_format a=b,a=c' : multiple label name 'a' not allowed in a single format operation",
        ),
    ] {
        let Expr::Log(log) = crate::parse(query).unwrap() else { panic!("expected a log query") };
        assert_eq!(LogQuery::compile(&log).deferred_error.unwrap().to_string(), error);
    }
}

#[test]
fn plain_labels_suffix_colliding_metadata() {
    let mut plain = PlainLabels::default();
    let stream = Labels::from_pairs([("app", "a")]);
    let metadata = Labels::from_pairs([("app", "m")]);
    let a = plain.labels(&stream, metadata.as_ref());
    assert_eq!(a.structured_metadata.to_string(), r#"{app_extracted="m"}"#);
    assert!(Arc::ptr_eq(&a, &plain.labels(&stream, metadata.as_ref())));
}

/// A probe is a first parsing pass that extracts only the filtered labels. The lines are of five kinds, and
/// too many pass for the probe to stay enabled, so they are parsed both with and without it.
#[test]
fn probing_does_not_change_results() {
    let Expr::Log(log) = crate::parse(r#"{a="b"} | json | n >= 3 | t="x" | drop app, pod"#).unwrap() else {
        panic!("expected a log query")
    };
    let mut task = LogQuery::compile(&log).pipeline.unwrap().task();
    let stream = Labels::from_pairs([("app", "a"), ("pod", "p")]);
    let mut passed = vec![];
    for i in 0..2000 {
        let line = match i % 5 {
            0 => format!(r#"{{"o":{{"p":"{i}"}},"n":{},"t":"x"}}"#, i % 7),
            1 => r#"{"t":"y","n":9}"#.to_owned(),
            2 => r#"{"n":"many","t":"x"}"#.to_owned(),
            3 => "no json".to_owned(),
            _ => format!(r#"{{"t":"x","n":{i}"#),
        };
        let line = Bytes::from(line);
        if let Some(entry) = task.process(0, &line, &stream, LabelsRef::EMPTY).unwrap() {
            passed.push((i, entry.labels.parsed.to_string()));
        }
    }
    for (i, labels) in &passed {
        match i % 5 {
            0 => assert_eq!(*labels, format!(r#"{{n="{}", o_p="{i}", t="x"}}"#, i % 7)),
            2 => assert!(labels.starts_with(r#"{__error__="LabelFilterErr""#), "{labels}"),
            4 => assert!(labels.starts_with(r#"{__error__="JSONParserErr""#), "{labels}"),
            other => panic!("line {other} should not pass: {labels}"),
        }
    }
    assert_eq!(
        passed.iter().filter(|(i, _)| i % 5 == 0).count(),
        (0..2000).filter(|i| i % 5 == 0 && i % 7 >= 3).count()
    );
    assert_eq!(passed.iter().filter(|(i, _)| i % 5 == 2).count(), 400);
    assert_eq!(passed.iter().filter(|(i, _)| i % 5 == 4).count(), 400);
}

/// Runs a line through a query's pipeline with low per-entry limits.
fn run_bounded(query: &str, line: &str) -> Result<Option<ProcessedEntry>, Error> {
    let Expr::Log(log) = crate::parse(query).unwrap() else { panic!("expected a log query") };
    let mut task = LogQuery::compile(&log).pipeline.unwrap().task();
    let bounds = QueryBounds { entry_bytes: 100_000, entry_steps: 10_000, ..QueryBounds::default() };
    task.set_bounds(bounds, &Cancellation::default());
    task.process(0, &Bytes::from(line.to_owned()), &Labels::empty(), LabelsRef::EMPTY)
}

#[test]
fn stages_share_per_entry_budget() {
    let repeated = |stage: &str| format!(r#"{{a="b"}} | {}"#, [stage; 30].join(" | "));
    let big = "x".repeat(10_000);
    let paths: Vec<String> = (0..30).map(|i| format!(r#"a{i}="k""#)).collect();
    for (query, line, setting) in [
        (repeated(r#"line_format "{{ __line__ }}{{ __line__ }}""#), "x", "querier.query_entry_bytes"),
        (repeated(r#"label_format l="{{ .l }}{{ .l }}x""#), "x", "querier.query_entry_bytes"),
        (repeated(r#"line_format "{{ range 900 }}{{ end }}""#), "x", "querier.query_entry_steps"),
        (
            format!(r#"{{a="b"}} | json {}"#, paths.join(",")),
            &format!(r#"{{"k":"{big}"}}"#),
            "query_entry_bytes",
        ),
        (
            r#"{a="b"} | line_format `{{define "a"}}{{template "a"}}{{end}}{{template "a"}}`"#.into(),
            "x",
            "template",
        ),
    ] {
        let error = run_bounded(&query, line).unwrap_err();
        assert_eq!(error.kind, skald_model::Kind::InvalidArgument);
        assert!(error.message.contains(setting), "{error}");
    }
    let copies = r#"{a="b"} | line_format "{{ __line__ }}{{ __line__ }}" | label_format l="{{ __line__ }}""#;
    assert!(run_bounded(copies, &"x".repeat(1 << 20)).is_ok(), "budget scales with line length");
}

#[test]
fn cancellation_aborts_task() {
    let Expr::Log(log) = crate::parse(r#"{a="b"} | json"#).unwrap() else { panic!("expected a log query") };
    let mut task = LogQuery::compile(&log).pipeline.unwrap().task();
    let cancellation = Cancellation::default();
    task.set_bounds(QueryBounds::default(), &cancellation);
    assert!(task.accepts(0, b"{}", &Labels::empty(), LabelsRef::EMPTY).unwrap());
    cancellation.cancel();
    let error = task.accepts(0, b"{}", &Labels::empty(), LabelsRef::EMPTY).unwrap_err();
    assert_eq!(error.kind, skald_model::Kind::Cancelled);
}

#[test]
fn line_filters_see_decolorized_line() {
    let red = "\u{1b}[31mred\u{1b}[0m";
    assert_eq!(run(r#"{a="b"} | decolorize | drop app, pod |~ "^red$""#, red, &[]).unwrap(), "red {} {}");
    assert_eq!(run(r#"{a="b"} | decolorize |= "31m""#, red, &[]), None);
}

/// Asserts that `line` passes `stages` if `expected` is `true`, and that it is dropped otherwise.
#[track_caller]
fn assert_passes(stages: &str, line: &str, expected: bool) {
    assert_eq!(run(&format!(r#"{{a="b"}} {stages}"#), line, &[]).is_some(), expected, "{stages} over {line}");
}

#[test]
fn label_filter_regexes_are_anchored() {
    assert_passes(r#"| logfmt | status!~"2.*""#, "status=502", true);
    assert_passes(r#"| logfmt | status=~"5.*""#, "status=405", false);
    assert_passes(r#"| logfmt | level=~"warn|write""#, "level=unwarned", false);
    assert_passes(r#"| logfmt | level=~"""#, "level=info", false);
}

#[test]
fn label_filters_see_output_of_earlier_stages() {
    assert_passes(r#"| logfmt | label_format a="{{lower .a}}" | a="x""#, "a=X", true);
    assert_passes(r#"| logfmt | label_format b=a | a="""#, "a=1", true);
    assert_passes(r#"| logfmt | drop a="1" | a="""#, "a=1", true);
    assert_passes(r#"| logfmt | keep b | a!="1""#, "a=1", true);
    assert_passes(r#"| json | json a="b" | a=2"#, r#"{"a":1,"b":2}"#, true);
    assert_passes(r#"| json | __error_details__=~".*closing.*""#, "no json", true);
}

#[test]
fn typed_filters_compare_entries_with_errors() {
    assert_passes("| logfmt | wait > 2s and rows < 10", "wait=never rows=900", false);
    assert_passes("| logfmt | wait > 2s | rows < 10", "wait=never rows=5", true);
    assert_passes(r#"| json | addr=ip("10.0.0.0/8")"#, r#"{"addr":"1.1.1.1","x"#, false);
    assert_passes(r#"| json | n > 1 | __error__="JSONParserErr""#, r#"{"n":"many","x"#, true);
}

#[test]
fn json_accepts_non_finite_numbers() {
    let line = r#"{"a":NaN,"b":Infinity,"c":-Infinity,"d":1}"#;
    let expected = format!(r#"{line} {{}} {{a="NaN", b="Infinity", c="-Infinity", d="1"}}"#);
    check(r#"{a="b"} | json | drop app, pod"#, line, &expected);
    check(r#"{a="b"} | json a, b, c, d | drop app, pod"#, line, &expected);
}

#[test]
fn json_paths_do_not_shadow_metadata() {
    let line = r#"{"trace":"t2"}"#;
    for query in
        [r#"{a="b"} | json trace"#, r#"{a="b"} | json trace="trace""#, r#"{a="b"} | logfmt | json trace"#]
    {
        let out = run(&format!("{query} | keep trace, trace_extracted"), line, &[("trace", "t1")]);
        assert_eq!(out.unwrap(), format!(r#"{line} {{}} {{trace_extracted="t2"}}"#), "{query}");
    }
}

#[test]
fn pattern_captures_preserve_whitespace() {
    check(
        "{a=\"b\"} | pattern \"<a>:<b>\" | drop app, pod",
        " x\t: y\n z ",
        " x\t: y\n z  {} {a=\" x\\t\", b=\" y\\n z \"}",
    );
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(2000))]

    #[test]
    fn pushdown_does_not_change_results(
        is_json: bool,
        stages in proptest::collection::vec(proptest::sample::select(vec![
            "a > 1", "b < 2", "a > 1s", r#"a="1""#, r#"a!="1""#, r#"b="""#, r#"b=~"x|2""#, "a_extracted > 1",
            r#"a=ip("10.0.0.0/8")"#, "a > 1 or b > 1", r#"__error__="""#, "drop a", r#"drop b="1""#, "keep a",
            r#"keep a="2", b"#, "label_format a=b", r#"label_format b="{{.a}}""#, "PARSER", r#"PARSER a="b""#,
            r#"regexp "(?P<a>[0-9])""#, "unpack",
        ]), 1..5),
        pairs in proptest::collection::vec(("[abc][ \u{a0}]?", "[12x]|2s|10\\.0\\.0\\.1"), 0..4),
        metadata in "[ac]",
    ) {
        let pairs = pairs.iter();
        let (parser, line) = if is_json {
            let pairs: String = pairs.map(|(k, v)| format!(r#""{k}":"{v}","#)).collect();
            ("json", format!(r#"{{{pairs}"_entry":"{{}}"}}"#))
        } else {
            ("logfmt", pairs.map(|(k, v)| format!("{k}={v} ")).collect())
        };
        let query = format!(r#"{{a="b"}} | PARSER | {}"#, stages.join(" | ")).replace("PARSER", parser);
        let Expr::Log(log) = crate::parse(&query).unwrap() else { panic!("expected a log query") };
        let (line, metadata) = (Bytes::from(line), Labels::from_pairs([(&*metadata, "2")]));
        let [optimized, plain] = [true, false].map(|pushdown| {
            let mut pipeline = Arc::into_inner(Pipeline::compile(&log.stages, &None).unwrap()).unwrap();
            for op in &mut pipeline.stages {
                if let (Op::Parse(stage), false) = (op, pushdown) {
                    (stage.hints, stage.probe, stage.prefilters) = (ParserHints::default(), None, vec![]);
                }
            }
            let entry = Arc::new(pipeline).task().process(0, &line, &Labels::empty(), metadata.as_ref());
            format!("{:?}", entry.unwrap())
        });
        proptest::prop_assert_eq!(optimized, plain, "{} over {:?}", query, line);
    }
}
