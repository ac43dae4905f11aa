//! Tests of template parsing, execution, error messages and resource limits.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::budget::{Budget, BudgetExceeded};
use crate::functions::{self, Arguments, Call, Function, FunctionResult, Functions};
use crate::value::Record;

const ALL: Functions = Functions(&[functions::GO, functions::STRINGS, functions::SPRIG, HOST_FUNCTIONS]);
const HOST_FUNCTIONS: &[Function] = &[Function::from_host("double", 1, 1, &[])];
const BUDGET: Budget = Budget { steps: 100_000, depth: Budget::MAX_DEPTH, bytes: 1 << 20 };

/// Serves as both the host and the template data.
#[derive(Debug)]
struct TestHost;

impl Record for TestHost {
    fn field(&self, name: &str) -> Option<Value<'_>> {
        Some(Value::text(match name {
            "a" => "x",
            "n" => "12",
            "json" => r#"{"k":[1,"two"],"m":{"x":null}}"#,
            "wrong" => return None,
            _ => "",
        }))
    }
    fn fields(&self) -> BTreeMap<String, Value<'_>> {
        ["a", "n", "json"].iter().filter_map(|n| Some((n.to_string(), self.field(n)?))).collect()
    }
    fn type_name(&self) -> &'static str {
        "map[string]string"
    }
}

impl Host for TestHost {
    fn now(&self) -> i64 {
        1_768_449_663_000_000_000
    }
    fn call<'a>(&'a self, name: &'static str, _: &mut Call<'_>, a: Arguments<'_, 'a>) -> FunctionResult<'a> {
        Ok(Value::text(format!("{name}:{}", 2 * a.int(0))))
    }
}

fn run_with_budget(text: &str, budget: Budget) -> Result<String, String> {
    let template = Template::parse("line", text, ALL).map_err(|e| e.to_string())?;
    let mut out = vec![];
    template
        .execute(&Value::Record(&TestHost), &TestHost, &mut Meter::new(budget), &mut out)
        .map_err(|e| e.to_string())?;
    Ok(String::from_utf8_lossy(&out).into_owned())
}

fn run(text: &str) -> Result<String, String> {
    run_with_budget(text, BUDGET)
}

#[test]
fn evaluates_actions_and_control_flow() {
    for (text, expected) in [
        ("{{.a}}-{{ .nosuch }}-{{`raw`}}", "x--raw"),
        ("{{- .a -}}  {{/* c */ -}} end", "xend"),
        ("{{ if eq .a \"y\" }}1{{ else if .n }}2{{ else }}3{{ end }}", "2"),
        ("{{ if .nosuch }}1 {{- else -}} 2{{ end }}", "2"),
        ("{{ with .nosuch }}{{ . }}{{ else }}none{{ end }}", "none"),
        ("{{ with .nosuch }}{{ . }}{{ else with .n }}{{ . }}{{ end }}", "12"),
        ("{{ $x := .a }}{{ $x = \"z\" }}{{ $x }}", "z"),
        ("{{ $x := 1 }}{{ if true }}{{ $x := 2 }}{{ $x }}{{ end }}{{ $x }}", "21"),
        ("{{ range $i, $e := (fromJson .json).k }}{{ $i }}={{ $e }};{{ end }}", "0=1;1=two;"),
        ("{{ range fromJson .json }}{{ . }} {{ end }}", "[1 two] map[x:<nil>] "),
        ("{{ range $i, $e := (fromJson .json).k }}{{ if $i }}{{ break }}{{ end }}{{ $e }}{{ end }}", "1"),
        ("{{ range 3 }}{{ if eq . 1 }}{{ continue }}{{ end }}{{ . }}{{ else }}none{{ end }}", "02"),
        ("{{ range 0 }}{{ . }}{{ else }}none{{ end }}", "none"),
        ("{{ (fromJson .json).m.x }}{{ (fromJson .json).none }}", "<no value><no value>"),
        ("{{ define \"t\" }}<{{ . }}>{{ end }}{{ template \"t\" .a }}", "<x>"),
        ("{{ $x := 1 }}{{ define \"t\" }}{{ $x := . }}{{ $x }}{{ end }}{{ template \"t\" 2 }}{{ $x }}", "21"),
        ("{{ block \"t\" .a }}<{{ . }}>{{ end }}", "<x>"),
        ("{{ and .a .n }} {{ or .nosuch .n }} {{ not .a }}", "12 12 false"),
        ("{{ 1.5 }}{{ 2 }}{{ 'a' }}{{ true }}{{ 1e3 }}{{ 0x10 }}", "1.5297true100016"),
        ("{{ 4e7 }} {{ mulf 1000 1000 }} {{ 123456.5 }}", "4e+07 1e+06 123456.5"),
        ("{{ .a | printf \"%s-%s\" .n }}", "12-x"),
        ("{{ len . }} {{ . }}", r#"3 map[a:x json:{"k":[1,"two"],"m":{"x":null}} n:12]"#),
        ("{{ $.a }} {{ 21 | double }} {{ now | unixEpoch }}", "x double:42 1768449663"),
        ("{{ now.Year }}-{{ now.Month }}-{{ now.Day }} {{ now.Weekday }}", "2026-January-15 Thursday"),
        ("{{ printf \"%02d\" now.Month }} {{ eq now.Month 1 }} {{ now.UTC.Unix }}", "01 true 1768449663"),
        ("{{ now.Format \"15:04\" }} {{ \"2006\" | now.Format }}", "04:01 2026"),
        ("{{ $t := now }}{{ $t.Hour }} {{ $t.Before now }} {{ (now).Minute }}", "4 false 1"),
    ] {
        assert_eq!(run(text).as_deref(), Ok(expected), "{text}");
    }
}

#[test]
fn evaluates_shared_functions() {
    for (text, expected) in [
        (
            r#"{{ printf "%05d|%.2f|%x|%q|%-4s|%4s|%v|%d" 7 1.005 255 "a" "b" "c" .n "s" }}"#,
            r#"00007|1.00|ff|"a"|b   |   c|12|%!d(string=s)"#,
        ),
        (r#"{{ printf "%[2]s %[1]s %%" "a" "b" }} {{ printf "%x %d" "az" }}"#, "b a % 617a %!d(MISSING)"),
        (
            r#"{{ printf "%+.3e|%08.3f|%-6.1f|%g" 12345.678 -3.14159 2.25 1e21 }}"#,
            "+1.235e+04|-003.142|2.2   |1e+21",
        ),
        (r#"{{ addf 0.1 0.2 }} {{ divf 10 3 }} {{ mulf 1.1 1.1 }}"#, "0.3 3.3333333333333335 1.21"),
        (r#"{{ int "0x1f" }} {{ int "12.00" }} {{ int "1.5" }}"#, "31 12 0"),
        (r#"{{ round 2.5 0 }} {{ round 1.2345 2 }} {{ floor -1.5 }}"#, "3 1.23 -2"),
        (r#"{{ trunc 3 "abcdef" }} {{ trunc -2 "abcdef" }} {{ substr 1 3 "abcdef" }}"#, "abc ef bc"),
        (r#"{{ default "d" .nosuch }} {{ .a | default "d" }}"#, "d x"),
        (r#"{{ Replace "aaa" "a" "b" 2 }} {{ repeat 3 "x" }} {{ indent 2 "a\nb" }}"#, "bba xxx   a\n  b"),
        (r#"{{ replace "" "-" "ab" }} {{ Trim "xaxx" "x" }} {{ TrimLeft "xax" "x" }}"#, "-a-b- a ax"),
        (r#"{{ html "<a>" }} {{ js "it's" }} {{ urlquery "a b&c" }}"#, r"&lt;a&gt; it\'s a+b%26c"),
        (r#"{{ title "hello wor_ld's" }}"#, "Hello Wor_ld'S"),
        (r#"{{ index (fromJson .json).k 1 }} {{ slice "abcd" 1 3 }}"#, "two bc"),
        (r#"{{ max 1 5 3 }} {{ minf 0.5 -1.25 }} {{ mod 7 4 }}"#, "5 -1.25 3"),
    ] {
        assert_eq!(run(text).as_deref(), Ok(expected), "{text}");
    }
}

#[test]
fn error_messages_match_go() {
    for (text, expected) in [
        ("{{.x", "template: line:1: unclosed action"),
        ("{{ .x | nosuch }}", "template: line:1: function \"nosuch\" not defined"),
        ("{{ if }}x{{ end }}", "template: line:1: missing value for if"),
        ("{{ range }}", "template: line:1: missing value for range"),
        ("{{ if .a }}x", "template: line:1: unexpected EOF"),
        ("x{{ end }}", "template: line:1: unexpected {{end}}"),
        ("{{ $x }}", "template: line:1: undefined variable \"$x\""),
        ("{{ $x := 1 }}{{ define \"t\" }}{{ $x }}{{ end }}", "template: line:1: undefined variable \"$x\""),
        ("{{ \"abc }}", "template: line:1: unterminated quoted string"),
        (
            "{{ div 1 0 }}",
            "template: line:1:3: executing \"line\" at <div 1 0>: error calling div: runtime error: integer divide by zero",
        ),
        (
            "a\n{{ index .a 99 }}",
            "template: line:2:3: executing \"line\" at <index .a 99>: error calling index: index out of range: 99",
        ),
        (
            "{{ trunc .a \"b\" }}",
            "template: line:1:9: executing \"line\" at <.a>: wrong type for value; expected int; got string",
        ),
        (
            "{{ 5 | replace \"a\" \"b\" }}",
            "template: line:1:19: executing \"line\" at <\"b\">: wrong type for value; expected string; got int",
        ),
        (
            "{{ index .a (len \"a text that is long\") }}",
            "template: line:1:3: executing \"line\" at <index .a (len \"a text that is long\")>: error calling index: index out of range: 19",
        ),
        (
            "{{ now.Format }}",
            "template: line:1:6: executing \"line\" at <now.Format>: wrong number of args for Format: want 1 got 0",
        ),
        (
            "{{ now.Age }}",
            "template: line:1:6: executing \"line\" at <now.Age>: can't evaluate field Age in type time.Time",
        ),
        (
            "{{ trunc 1 }}",
            "template: line:1:3: executing \"line\" at <trunc>: wrong number of args for trunc: want 2 got 1",
        ),
        (
            "{{ lt 1 \"a\" }}",
            "template: line:1:3: executing \"line\" at <lt 1 \"a\">: error calling lt: incompatible types for comparison",
        ),
        (
            "{{ .a.b }}",
            "template: line:1:3: executing \"line\" at <.a.b>: can't evaluate field b in type string",
        ),
        (
            "{{ .wrong }}",
            "template: line:1:3: executing \"line\" at <.wrong>: can't evaluate field wrong in type map[string]string",
        ),
        (
            "{{ template \"t\" }}",
            "template: line:1:3: executing \"line\" at <{{template \"t\"}}>: template \"t\" not defined",
        ),
    ] {
        assert_eq!(run(text).unwrap_err(), expected, "{text}");
    }
}

#[test]
fn reports_referenced_fields() {
    let fields = |text: &str| Template::parse("line", text, ALL).unwrap().fields().map(<[String]>::to_vec);
    let names = fields("{{.a}}{{ if eq .b \"x\" }}{{ $.c }}{{ end }}{{ (len .d) }}").unwrap();
    assert_eq!(names, ["a", "b", "c", "d"]);
    assert_eq!(fields("{{ index . \"a\" }}"), None);
}

/// Short templates must not be able to amplify work or memory beyond the budget.
#[test]
fn enforces_step_and_byte_limits() {
    const STEPS: &str = "exceeds the limit of 100000 steps";
    const BYTES: &str = "exceeds the limit of 1048576 bytes";
    for (text, expected) in [
        ("{{ range 9999999999 }}{{ end }}", STEPS),
        ("{{ range 9999 }}{{ range 9999 }}{{ end }}{{ end }}", STEPS),
        ("{{ $x := repeat 99999 \"x\" }}{{ range 9999 }}{{ $y := contains \"y\" $x }}{{ end }}", STEPS),
        ("{{ range 9999 }}{{ repeat 999 \"x\" }}{{ end }}", BYTES),
        ("{{ repeat 9223372036854775807 \"xy\" }}", BYTES),
        ("{{ $x := \"xy\" }}{{ range 99 }}{{ $x = print $x $x }}{{ end }}", BYTES),
        ("{{ printf \"%999999d%999999d\" 1 1 }}", BYTES),
        ("{{ printf \"%*s%.999999f\" 999999 \"x\" 1.0 }}", BYTES),
        ("{{ indent 99999 (repeat 99 \"\\n\") }}", BYTES),
        ("{{ replace \"\" (repeat 9999 \"x\") (repeat 9999 \"x\") }}", BYTES),
        ("{{ Replace (repeat 9999 \"x\") \"x\" (repeat 9999 \"x\") -1 }}", BYTES),
        ("{{ fromJson (print \"[\" (repeat 99999 \"1,\") \"1]\") }}", BYTES),
        ("{{ html (repeat 400000 \"<\") }}", BYTES),
        ("{{ range 99999 }}{{ $x := len $ }}{{ end }}", BYTES),
    ] {
        let error = run(text).unwrap_err();
        assert!(error.ends_with(expected), "{text}: {error}");
    }
}

#[test]
fn meter_distinguishes_budget_errors() {
    let exceeded = |text: &str| {
        let template = Template::parse("line", text, ALL).unwrap();
        let mut meter = Meter::new(BUDGET);
        template.execute(&Value::Record(&TestHost), &TestHost, &mut meter, &mut vec![]).unwrap_err();
        meter.exceeded()
    };
    assert_eq!(exceeded("{{ div 1 0 }}"), None);
    assert_eq!(exceeded("{{ range 999999 }}{{ end }}"), Some(BudgetExceeded::Steps(BUDGET.steps)));
    let huge_width = "{{ printf \"%99999999d\" (repeat 9999999 \"x\") }}";
    assert_eq!(exceeded(huge_width), Some(BudgetExceeded::Bytes(BUDGET.bytes)));
    let recursion = "{{ define \"a\" }}{{ template \"a\" }}{{ end }}{{ template \"a\" }}";
    assert_eq!(exceeded(recursion), Some(BudgetExceeded::Depth(Budget::MAX_DEPTH)));
}

/// Returns one template for each nesting construct, nested `depth` levels deep.
fn nested_templates(depth: usize) -> Vec<String> {
    let nest = |open: &str, inner: &str, close: &str| open.repeat(depth) + inner + &close.repeat(depth);
    let recursion = |body: String| format!("{{{{define \"a\"}}}}{body}{{{{end}}}}{{{{template \"a\" .}}}}");
    vec![
        nest("{{if 1}}", "x", "{{end}}"),
        nest("{{if 0}}{{else}}", "x", "{{end}}"),
        nest("{{with 1}}", "x", "{{end}}"),
        nest("{{range 1}}", "x", "{{end}}"),
        nest("{{block \"b\" .}}", "x", "{{end}}"),
        format!("{{{{if 0}}}}{}{{{{end}}}}", "{{else if 0}}".repeat(depth)),
        format!("{{{{{}}}}}", nest("(", "1", ")")),
        format!("{{{{{}}}}}", nest("print (", "1", ")")),
        format!("{{{{{}}}}}", nest("(", ".a", ").b")),
        format!("{{{{1{}}}}}", " | print".repeat(depth)),
        format!("{{{{fromJson `{}`}}}}", nest("[", "1", "]")),
        recursion("{{template \"a\" .}}".into()),
        recursion(nest("{{if 1}}", "{{template \"a\" .}}", "{{end}}")),
        recursion(format!("{{{{template \"a\" {}}}}}", nest("(print ", ".", ")"))),
    ]
}

#[test]
fn deep_nesting_does_not_overflow_stack() {
    // Server workers have 2 MiB of stack, some of which is in use when a template runs.
    let small_stack = std::thread::Builder::new().stack_size(1 << 20);
    let run_all = || {
        for depth in [10, 90, 99, 100, 101, 100_000] {
            for text in nested_templates(depth) {
                let result = run(&text);
                // At depth 10, only recursion, `block` and fields of a string may fail. Deeper templates may
                // exceed the limit, but must not overflow the stack.
                let may_fail = ["define", "block", ").b"].iter().any(|part| text.contains(part));
                assert!(depth > 10 || may_fail || result.is_ok(), "{text}: {result:?}");
            }
        }
        let chain = &nested_templates(1000)[5];
        assert_eq!(run(chain).as_deref(), Ok(""), "an `else if` chain must not count as nesting");
    };
    small_stack.spawn(run_all).unwrap().join().unwrap();
}

/// Generates mostly well-formed templates that use every construct that can amplify work or memory.
fn arbitrary_template() -> impl Strategy<Value = String> {
    let value = prop::sample::select(vec![
        ".a",
        ".json",
        ".",
        "$",
        "$x",
        "1",
        "99999999",
        "-1",
        "\"%s%999999d\"",
        "\"\"",
        "\"x\\n\"",
        "'x'",
        "1.5",
        "nil",
    ]);
    let name = prop::sample::select(
        functions::GO.iter().chain(functions::SPRIG).map(|f| f.name).collect::<Vec<_>>(),
    );
    let call = (name, prop::collection::vec(value, 0..4))
        .prop_map(|(f, values)| format!("{f} {}", values.join(" ")));
    let call =
        call.prop_recursive(3, 8, 2, |inner| (inner.clone(), inner).prop_map(|(a, b)| format!("{a} ({b})")));
    let leaf = prop_oneof![
        call.clone().prop_map(|c| format!("{{{{{c}}}}}")),
        call.clone().prop_map(|c| format!("{{{{$x = {c}}}}}")),
        Just("{{template \"t\" $x}}".to_owned()),
        Just("{{$x = print $x $x}}".to_owned()),
        "[a-z {}.$|()\"-]{0,6}",
    ];
    let body = leaf.prop_recursive(6, 24, 3, move |inner| {
        let open = prop_oneof![
            call.clone().prop_map(|c| format!("{{{{if {c}}}}}")),
            call.clone().prop_map(|c| format!("{{{{with {c}}}}}")),
            Just("{{range 9999}}".to_owned()),
            Just("{{range $i, $x := fromJson .json}}".to_owned()),
        ];
        (open, prop::collection::vec(inner, 1..3))
            .prop_map(|(open, parts)| format!("{open}{}{{{{end}}}}", parts.concat()))
    });
    (body.clone(), body)
        .prop_map(|(a, b)| format!("{{{{$x := .a}}}}{{{{define \"t\"}}}}{{{{$x := .}}}}{a}{{{{end}}}}{b}"))
}

proptest! {
    #[test]
    fn arbitrary_input_does_not_panic(text in "(\\{\\{|\\}\\}| |-|if|end|else|range|\\.a|\\$x|:=|\"s\"|`|\\(|\\)|\\||len|printf|%d|1|\\.|,|/\\*|\\*/){0,20}") {
        let _ = run(&text);
    }

    #[test]
    fn output_stays_within_budget(text in arbitrary_template()) {
        let budget = Budget { steps: 5_000, depth: 20, bytes: 10_000 };
        if let Ok(template) = Template::parse("line", &text, ALL) {
            let (mut meter, mut out) = (Meter::new(budget), vec![]);
            // Executions that share a meter share the budget.
            for _ in 0..2 {
                let _ = template.execute(&Value::Record(&TestHost), &TestHost, &mut meter, &mut out);
            }
            prop_assert!(out.len() <= budget.bytes);
        }
    }
}
