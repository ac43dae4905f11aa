//! End-to-end pipeline tests. The conformance suite also covers the stages that Promtail has.

mod training;

use std::sync::Arc;

use skald_model::Timestamp;

use super::*;

const NOW: Timestamp = 1_700_000_000_000_000_000;

/// Runs lines through a pipeline and formats each output entry as `line {labels} metadata @timestamp`. The
/// initial label and an unchanged timestamp are omitted.
fn run(stages: &str, lines: &[&str]) -> Vec<String> {
    run_bytes(stages, &lines.iter().map(|line| line.as_bytes()).collect::<Vec<_>>())
}

fn run_bytes(stages: &str, lines: &[&[u8]]) -> Vec<String> {
    let metrics = JobMetrics::new(&prometheus::Registry::new()).unwrap();
    let stages: Vec<Yaml> = skald_config::yaml::from_str(stages).unwrap();
    let mut pipeline = Pipeline::compile(&stages, &metrics, false).unwrap();
    let names = pipeline.names.clone();
    let target = Arc::new(LabelSet::new(1, &names, [("job", "app")]));
    let mut out = vec![];
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut emit = |entry: &Entry<'_>, _: &mut Context<'_>| {
        let mut labels: Vec<_> =
            entry.labels().map(|(name, value)| format!("{}={}", names.resolve(name), text(value))).collect();
        labels.sort();
        labels.retain(|label| label != "job=app");
        let metadata =
            entry.metadata().map(|(name, value)| format!(" {}:{}", names.resolve(name), text(value)));
        let labels = if labels.is_empty() { String::new() } else { format!(" {{{}}}", labels.join(",")) };
        let time = entry.time.timestamp();
        let time = if time == NOW { String::new() } else { format!(" @{time}") };
        out.push(format!("{}{labels}{}{time}", text(entry.line()), metadata.collect::<String>()));
    };
    let mut context = Context::new(NOW, 0, &metrics.lines);
    let source = lines.join(&b'\n');
    let mut entry = Entry::new(&source, target, Buffers::default());
    let mut from = 0;
    for line in lines {
        entry.start_line(
            from,
            from + line.len(),
            EntryTime::new(NOW, TimeSource::Generated),
            Extent::default(),
        );
        pipeline.run(&mut entry, &mut context, &mut emit);
        from += line.len() + 1;
    }
    while pipeline.flush(Release::Final, &mut entry, &mut context, &mut emit) {}
    out
}

#[test]
fn cri_joins_partial_lines() {
    let lines = [
        "1970-01-01T00:00:01Z stdout P a-",
        "1970-01-01T00:00:02Z stderr F x",
        "1970-01-01T00:00:03Z stdout F b",
        "no container's line",
    ];
    let expected =
        ["x {stream=stderr} @2000000000", "a-b {stream=stdout} @3000000000", "no container's line"];
    assert_eq!(run("[cri: {}]", &lines), expected);
}

#[test]
fn json_extracts_paths_and_expressions() {
    let stages = "
        - json: {expressions: {level: , user: ctx.user.name, n: 'ctx.n', all: ctx, last: 'list[-1]', unused: x}}
        - labels: {level: , user: , last: }
        - structured_metadata: {n: n}
        - output: {source: all}";
    // Quote `n`, which YAML 1.1 resolves to `false`.
    let stages = stages.replace("n: 'ctx.n'", "'n': 'ctx.n'").replace("{n: n}", "{'n': 'n'}");
    let line = r#"{"level": "info", "ctx": {"user": {"name": "ana"}, "n": 2.50}, "list": [1, 2]}"#;
    let expected = r#"{"n":2.5,"user":{"name":"ana"}} {last=2,level=info,user=ana} n:2.5"#;
    assert_eq!(run(&stages, &[line, "{broken"]), [expected, "{broken"]);
}

#[test]
fn multiline_splits_at_firstline_and_max_lines() {
    let stages = "[multiline: {firstline: '^#', max_lines: 3}]";
    let lines = ["stray", "# a", "1", "2", "3", "# b"];
    assert_eq!(run(stages, &lines), ["stray", "# a\n1\n2", "3", "# b"]);
}

#[test]
fn match_skips_nested_stages_on_mismatch() {
    let stages = r#"
        - regex: {expression: '^(?P<w>\w+)'}
        - labels: {w: }
        - match: {selector: '{w=~"a.*"} |= "x" !~ "y$"', stages: [{static_labels: {hit: "1"}}, {match: {selector: '{w="ab"}', action: drop}}]}
        - static_labels: {end: "1"}"#;
    let lines = ["a x", "ab x", "a xy", "b x"];
    let expected = ["a x {end=1,hit=1,w=a}", "a xy {end=1,w=a}", "b x {end=1,w=b}"];
    assert_eq!(run(stages, &lines), expected);
}

/// Promtail's `fudge` action gives a line without a valid timestamp the previous timestamp plus 1 ns. The
/// first line has no previous timestamp, so it keeps its own.
#[test]
fn timestamp_fudges_on_failure() {
    let stages = "
        - regex: {expression: '^t=(?P<t>\\S+)'}
        - timestamp: {source: t, format: Unix}";
    let expected = ["x", "t=5 @5000000000", "x @5000000001", "t=bad @5000000002"];
    assert_eq!(run(stages, &["x", "t=5", "x", "t=bad"]), expected);
}

#[test]
fn template_and_replace_read_extracted_map() {
    let stages = "
        - regex: {expression: '^(?P<user>\\w+): (?P<rest>.*)$'}
        - template: {source: rest, template: '{{ .job }} {{ ToUpper .Value }} {{ .none }}'}
        - output: {source: rest}
        - replace: {expression: '([A-Z]+)', replace: '<{{ .Value | lower }}/{{ .user }}>'}";
    assert_eq!(run(stages, &["ana: hi you"]), ["app <hi/ana> <you/ana> <no value>"]);
}

#[test]
fn template_supports_sprig_functions() {
    for (template, expected) in [
        (r#"{{ "HTTPServer error-count" | snakecase }}"#, "http_server_error_count"),
        (
            r#"{{ "a_b c" | camelcase }} {{ "Ana Maria" | initials }} {{ abbrev 6 "long text" }}"#,
            "ABC AM lon...",
        ),
        (r#"{{ "b,a,b" | splitList "," | uniq | sortAlpha | join "+" }}"#, "a+b"),
        (
            r#"{{ (split "/" "x/y")._1 }} {{ base "/a/b.log" }} {{ ext "/a/b.log" }} {{ dir "/a/b.log" }}"#,
            "y b.log .log /a",
        ),
        (r#"{{ list 1 "a" | toJson }} {{ dict "k" 2 | toJson }}"#, r#"[1,"a"] {"k":2}"#),
        (r#"{{ ternary "yes" "no" true }} {{ coalesce "" 0 "c" }} {{ quote "a" 1 }}"#, r#"yes c "a" "1""#),
        (
            r#"{{ until 3 | join "," }} {{ untilStep 5 0 -2 | join "," }} {{ kindOf 1.5 }}"#,
            "0,1,2 5,3,1 float64",
        ),
        (
            r#"{{ without (list 1 2 3) 2 | toJson }} {{ pick (dict "a" 1 "b" 2) "a" | toJson }}"#,
            r#"[1,3] {"a":1}"#,
        ),
        (
            r#"{{ regexFind "[0-9]+" "a12b3" }} {{ regexFindAll "[0-9]" "a12b3" 2 }} {{ regexMatch "(" "x" }}"#,
            "12 [1 2] false",
        ),
        (r#"{{ regexSplit "z+" "pizzaz" -1 | toJson }} {{ regexQuoteMeta "1.2" }}"#, r#"["pi","a",""] 1\.2"#),
        (
            r#"{{ splitList "" "abc" }} {{ (splitn "/" 2 "a/b/c")._1 }} {{ wrapWith 3 "|" "ab cdef" }}"#,
            "[a b c] b/c ab|cde|f",
        ),
        (
            r#"{{ b32enc "foobar" }} {{ b32dec "MZXW6===" }} {{ adler32sum "abc" }}"#,
            "MZXW6YTBOI====== foo 38600999",
        ),
        (
            r#"{{ seq 3 }},{{ seq 0 2 5 }} {{ chunk 2 (list 1 2 3) }} {{ clean "/a/../b//c/" }}"#,
            "1 2 3,0 2 4 [[1 2] [3]] /b/c",
        ),
        (
            r#"{{ dict "a" (dict "b" "<") | dig "a" "b" "none" | toJson }} {{ keys . }}"#,
            r#""\u003c" [Entry job]"#,
        ),
        (
            r#"{{ dateInZone "15:04" (toDate "2006" "2024" | dateModify "1h") "Asia/Tokyo" }} {{ duration "95" }}"#,
            "10:00 1m35s",
        ),
        (r#"{{ sha256sum "a" | trunc 8 }} {{ plural "line" "lines" 2 }}"#, "ca978112 lines"),
    ] {
        let stages = format!("[template: {{source: t, template: '{template}'}}, output: {{source: t}}]");
        assert_eq!(run(&stages, &["x"]), [expected], "{template}");
    }
}

#[test]
fn logfmt_stops_at_malformed_pair() {
    let stages = "
        - logfmt: {mapping: {a: , b: c, d: }}
        - labels: {a: , b: , d: }";
    let line = r#"a="x \"y\"" c= z d==1 a=2"#;
    assert_eq!(run(stages, &[line]), [format!(r#"{line} {{a=x "y",b=}}"#)]);
}

#[test]
fn docker_joins_partial_lines() {
    let line = |log: &str| format!(r#"{{"log":"{log}","stream":"stdout","time":"1970-01-01T00:00:01Z"}}"#);
    let head = "x".repeat(16 << 10);
    let expected = format!("{head}tail\n {{stream=stdout}} @1000000000");
    assert_eq!(run("[docker: ]", &[&line(&head), &line("tail\\n")]), [expected]);
}

#[test]
fn json_formats_values_like_go() {
    for (value, expected) in [
        ("-0", "-0"),
        ("[12345678901234567890, 1e21, 1e3]", "[12345678901234567000,1e+21,1000]"),
        (r#""half \ud83d, whole \ud83d\ude00, \\ud83d""#, "half \u{fffd}, whole 😀, \\ud83d"),
    ] {
        let stages = "[json: {expressions: {v: }}, template: {source: v, template: '{{ trim .Value }}'}, output: {source: v}]";
        assert_eq!(run(stages, &[&format!(r#"{{"v": {value}}}"#)]), [expected]);
    }
}

#[test]
fn match_extracts_current_labels() {
    let stages = r#"[static_labels: {a: b}, match: {selector: '{a="b"}', stages: [output: {source: a}]}]"#;
    assert_eq!(run(stages, &["x"]), ["b {a=b}"]);
}

#[test]
fn replace_ignores_empty_group_at_end_of_another() {
    let stages = r"[replace: {expression: '(\w+@\w+(]?))', replace: 'EMAIL'}]";
    assert_eq!(run(stages, &["from a@b to c@d]"]), ["from EMAIL to EMAIL"]);
}

#[test]
fn docker_removes_return_of_crlf() {
    let lines = [r#"{"log":"a\r\n"}"#, r#"{"log":"a\n"}"#];
    assert_eq!(run("[docker: {}]", &lines[..1]), run("[docker: {}]", &lines[1..]));
}

#[test]
fn replace_fills_empty_group_and_extracts_first_match() {
    let stages = r"[replace: {expression: '=(?P<v>\w*)', replace: '<{{ .Value }}>'}, labels: {v: }]";
    assert_eq!(run(stages, &["a=1 b="]), ["a=<1> b=<> {v=<1>}"]);
}

#[test]
fn decolorize_strips_private_sequences() {
    assert_eq!(run("[decolorize: ]", &["\x1b[?25l\x1b[1;31mred\x1b[0m"]), ["red"]);
}

#[test]
fn cri_joins_split_utf8_sequence() {
    let fragments: [&[u8]; 2] =
        [b"1970-01-01T00:00:01Z stdout P caf\xc3", b"1970-01-01T00:00:02Z stdout F \xa9 au lait"];
    assert_eq!(run_bytes("[cri: {}]", &fragments), ["caf\u{e9} au lait {stream=stdout} @2000000000"]);
}

/// The test database has a single record, which covers the addresses below 128.0.0.0.
#[test]
fn geoip_adds_location_labels() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("city.mmdb");
    std::fs::write(&file, geoip::tests::test_database()).unwrap();
    let stages = "
        - regex: {expression: '^(?P<ip>\\S+)'}
        - geoip: {db: FILE, source: ip, db_type: city, custom_lookups: {north: location.latitude}}";
    let stages = stages.replace("FILE", &file.display().to_string());
    let labels = "geoip_city_name=Uppsala,geoip_country_code=SE,geoip_location_latitude=59.5,north=59.5";
    assert_eq!(
        run(&stages, &["10.1.2.3 GET /", "200.0.0.1 GET /", "- GET /"]),
        [&format!("10.1.2.3 GET / {{{labels}}}"), "200.0.0.1 GET /", "- GET /"]
    );
}

#[test]
fn rejects_invalid_stage_configs() {
    let metrics = JobMetrics::new(&prometheus::Registry::new()).unwrap();
    for (stages, expected) in [
        ("[nope: {}]", "nope"),
        ("[{json: {expressions: {a: a}}, labels: {a: }}]", "only one key"),
        ("[json: {expressions: {a: 'b[['}}]", "JMES"),
        ("[regex: {expression: '(?P<a>'}]", "regular expression"),
        ("[labels: {bad-name: x}]", "label"),
        ("[match: {selector: 'job=app', stages: [{static_labels: {a: b}}]}]", "selector"),
        ("[match: {selector: '{a=\"b\"} | json', stages: [{static_labels: {a: b}}]}]", "selector"),
        ("[template: {source: t, template: '{{ .a '}]", "template"),
        ("[geoip: {db: x, source: ip, db_type: town}]", "city, country or asn"),
        ("[geoip: {db: /nowhere, source: ip, db_type: city}]", "/nowhere"),
        ("[metrics: {m: {type: Summary, config: {action: inc}}}]", "summary"),
    ] {
        let stages: Vec<Yaml> = skald_config::yaml::from_str(stages).unwrap();
        let error = Pipeline::compile(&stages, &metrics, false).err().unwrap();
        assert!(format!("{error:#}").contains(expected), "{error:#}");
    }
}

#[test]
fn replace_never_leaves_its_match_in_the_line() {
    let lines = ["a pin=12 b pin=3"];
    assert_eq!(run(r"[replace: {expression: 'pin=\d+', replace: 'pin=*'}]", &lines), ["a pin=* b pin=*"]);
    let failing = r#"[replace: {expression: 'pin=(\d+)', replace: '{{ .Value | Replace "a" "b" 1 }}'}]"#;
    assert_eq!(run(failing, &["pin=12"]), ["pin=<template failed>"]);
}

#[test]
fn settings_keep_their_spelling() {
    for text in ["1.10", "007", "1e3", "0x1F", "1_000", "no", "true", "12345678901234567890123"] {
        assert_eq!(run(&format!("[static_labels: {{a: {text}}}]"), &["x"]), [format!("x {{a={text}}}")]);
        let stages = format!("[logfmt: {{mapping: {{a: }}}}, drop: {{Source: a, value: {text}}}]");
        assert_eq!(run(&stages, &[&format!("a={text}"), "a=1"]), ["a=1"]);
    }
}

#[test]
fn drop_by_source_keeps_json_without_that_field() {
    assert_eq!(run("[json: {expressions: {a: }}, drop: {source: a}]", &[r#"{"a":1}"#, "{}"]), ["{}"]);
}
