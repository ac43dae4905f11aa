//! Generator of mostly valid LogQL queries.
//!
//! Each function returns random text for the construct that it is named after. `depth` limits further nesting. In a
//! `match rng.below(n)`, an arm's probability is its share of the `n` numbers; the weights are arbitrary.

use skald_literals::strings::quote;
use skald_logql::functions::{RANGE_FUNCTIONS, SampleSource, VECTOR_FUNCTIONS};
use skald_logql::template::FUNCTIONS;

use super::Rng;

const NAMES: &[&str] = &["app", "a", "b", "level", "n", "dur", "size", "a_b", "trace", "x", "__error__"];
const REGEXES: &[&str] = &[
    "",
    "a",
    ".*",
    ".+",
    "a|b",
    "(a+)+$",
    "(?i)ERROR|warn",
    "[^a]",
    r"\d+\.\d*",
    r"\pL{3}",
    "(a|b|ab)*c",
    "^$",
    "x{2,5}?",
    r"\bé",
    "(?s:.)*",
    "(",
    r"\pL{1000}{1000}",
    "((((a?){20}){20}){20}){20}",
];
const STRINGS: &[&str] =
    &["", "a", "error", "é", "\u{fffd}", "\"", "\\", "\n", "{{.a}}", "%d", "1", "-1", "1.5e3", "5m", "2KB"];
const JSON_PATHS: &[&str] = &[r#""a.b""#, r#""a[0]""#, r#""[\"a b\"]""#, r#""a.a.a.a.a""#];
const PARSER_REGEXES: &[&str] = &["`(?P<a>.*)(?P<b>.)`", "`(?P<x>(a|b)*)`", "`(?P<a>é)?`", "`a`"];

/// Generates a log query or a metric query.
pub(super) fn query(rng: &mut Rng) -> String {
    if rng.one_in(2) { log(rng) } else { metric(rng, 4) }
}

fn log(rng: &mut Rng) -> String {
    let mut out = selector(rng);
    for _ in 0..rng.below(6) {
        out += " ";
        out += &stage(rng);
    }
    out
}

fn selector(rng: &mut Rng) -> String {
    match rng.below(6) {
        0 => format!("{{app=~{}}}", regex(rng)),
        1 => format!(r#"{{app=~".+", {}!~{}}}"#, name(rng), regex(rng)),
        2 => r#"{app="a", level=""}"#.into(),
        _ => r#"{app=~"a|b"}"#.into(),
    }
}

fn name(rng: &mut Rng) -> &'static str {
    rng.choose(NAMES)
}

fn regex(rng: &mut Rng) -> String {
    let mut pattern = rng.choose(REGEXES).to_owned();
    if rng.one_in(4) {
        pattern += rng.choose(REGEXES);
    }
    quote(&pattern)
}

fn string(rng: &mut Rng) -> String {
    quote(rng.choose(STRINGS))
}

fn stage(rng: &mut Rng) -> String {
    match rng.below(24) {
        0 | 1 => format!("|= {}", string(rng)),
        2 => format!("!= {} or {}", string(rng), string(rng)),
        3 => format!("|~ {}", regex(rng)),
        4 => format!("!~ {}", regex(rng)),
        5 => format!("|> {}", rng.choose(&["`<_>`", "`<_>=<_> <_>`", "`a<_>`", "``", r#""\xff<_>""#])),
        6 => r#"|= ip("10.0.0.0/8")"#.into(),
        7 | 8 => "| json".into(),
        9 => format!("| json {}={}, b", name(rng), rng.choose(JSON_PATHS)),
        10 | 11 => format!("| logfmt {}", rng.choose(&["", "--strict", "--keep-empty", r#"x="a""#, "a, b"])),
        12 => format!("| regexp {}", rng.choose(PARSER_REGEXES)),
        13 => format!("| pattern {}", rng.choose(&["`<a> <b>`", "`<_>=<x>`", "`<a>`", "`x`"])),
        14 => "| unpack".into(),
        15 => format!("| {}", label_filter(rng, 3)),
        16 => format!("| line_format {}", quote(&template(rng, 3))),
        17 => format!("| label_format {}={}, y={}", name(rng), quote(&template(rng, 2)), name(rng)),
        18 => "| decolorize".into(),
        19 => format!("| drop {}, {}={}", name(rng), name(rng), string(rng)),
        20 => format!("| keep {}, {}=~{}", name(rng), name(rng), regex(rng)),
        21 => format!("|= anywhere({})", string(rng)),
        22 => format!("!= field(`{}{}`)", name(rng), rng.choose(&["=1", "=", "=é", ">1", "<=5ms", ">1KB"])),
        _ => format!("| {} | {}", rng.choose(&["json", "logfmt"]), label_filter(rng, 1)),
    }
}

fn label_filter(rng: &mut Rng, depth: usize) -> String {
    if depth > 0 && rng.one_in(3) {
        let operator = rng.choose(&["and", "or", ","]);
        return format!("({} {operator} {})", label_filter(rng, depth - 1), label_filter(rng, depth - 1));
    }

    let name = name(rng);
    let operator = rng.choose(&["=", "!=", ">", ">=", "<", "<=", "=="]);
    match rng.below(6) {
        0 => format!("{name}={}", string(rng)),
        1 => format!("{name}=~{}", regex(rng)),
        2 => format!("{name}{operator}{}", rng.choose(&["1", "-1.5", "1e308", "0"])),
        3 => format!("{name}{operator}{}", rng.choose(&["5m", "1h30m", "10ns"])),
        4 => format!("{name}{operator}{}", rng.choose(&["5KB", "16GiB", "1B"])),
        _ => format!(r#"{name}=ip("10.0.0.1-10.0.0.9")"#),
    }
}

/// Generates a template that may try to exhaust the step, depth or output budget.
fn template(rng: &mut Rng, depth: usize) -> String {
    let parts = 1 + rng.below(3);
    (0..parts).map(|_| template_part(rng, depth)).collect()
}

fn template_part(rng: &mut Rng, depth: usize) -> String {
    if depth == 0 {
        return ["{{", value(rng), "}}"].concat();
    }

    let inner = template(rng, depth - 1);
    match rng.below(10) {
        0 => ["{{if ", &call(rng, 2), "}}", &inner, "{{else}}x{{end}}"].concat(),
        1 => {
            let items = rng.choose(&["3", "999999999", "$.", "fromJson __line__"]);
            ["{{range ", items, "}}", &inner, "{{end}}"].concat()
        }
        2 => ["{{with ", &call(rng, 2), "}}", &inner, "{{end}}"].concat(),
        // Infinite recursion.
        3 => [r#"{{define "t"}}"#, &inner, r#"{{template "t" .}}{{end}}{{template "t" .}}"#].concat(),
        // Exponential growth.
        4 => ["{{$x := ", &call(rng, 1), "}}{{range 99}}{{$x = print $x $x}}{{end}}", &inner].concat(),
        _ => ["{{", &call(rng, 3), "}}", rng.choose(&["", " ", "a", "é"])].concat(),
    }
}

fn call(rng: &mut Rng, depth: usize) -> String {
    if depth == 0 {
        return value(rng).to_owned();
    }

    let names: Vec<&str> = FUNCTIONS.names().collect();
    let arguments: Vec<String> = (0..rng.below(4))
        .map(|_| if rng.one_in(3) { format!("({})", call(rng, depth - 1)) } else { value(rng).to_owned() })
        .collect();
    format!("{} {}", rng.choose(&names), arguments.join(" "))
}

fn value(rng: &mut Rng) -> &'static str {
    rng.choose(&[
        ".a",
        ".level",
        ".",
        "$",
        "__line__",
        "__timestamp__",
        "now",
        "0",
        "1",
        "-1",
        "99999999",
        "1e308",
        "1.5",
        "nil",
        "true",
        "`x`",
        "`%s%999999d`",
        "`(a*)*b`",
        "`.*`",
        "`$0$0$0`",
        "`2006-01-02 MST`",
        "`UTC`",
        "`[1,{\"a\":[2]}]`",
        "``",
        "'x'",
    ])
}

fn metric(rng: &mut Rng, depth: usize) -> String {
    if depth == 0 || rng.one_in(3) {
        return range(rng);
    }

    let inner = metric(rng, depth - 1);
    match rng.below(6) {
        0 | 1 => vector_aggregation(rng, &inner),
        2 => label_replace(rng, &inner),
        3 => format!("{inner} {} {}", operator(rng), rng.choose(&["2", "vector(1)", "-0.5", "0"])),
        _ => {
            let matching =
                rng.choose(&["", "on()", "on(app) group_left(level)", "ignoring(a) group_right()", "bool"]);
            format!("({inner}) {} {matching} ({})", operator(rng), metric(rng, depth - 1))
        }
    }
}

fn vector_aggregation(rng: &mut Rng, inner: &str) -> String {
    let function = &VECTOR_FUNCTIONS[rng.below(VECTOR_FUNCTIONS.len())];
    let count = if matches!(function.name, "topk" | "bottomk" | "approx_topk") { "3, " } else { "" };
    let grouping = match function.name {
        "sort" | "sort_desc" | "approx_topk" => String::new(),
        _ => grouping(rng),
    };
    format!("{} {grouping} ({count}{inner})", function.name)
}

fn label_replace(rng: &mut Rng, inner: &str) -> String {
    let destination = name(rng);
    let replacement = rng.choose(&["$1", "$1$1$1", "${1}x", ""]);
    let source = name(rng);
    let pattern = rng.choose(&["(.*)", "(.)(.*)", ""]);
    format!(r#"label_replace({inner}, "{destination}", "{replacement}", "{source}", "{pattern}")"#)
}

fn operator(rng: &mut Rng) -> &'static str {
    rng.choose(&["+", "-", "*", "/", "%", "^", "==", "!=", ">", "<=", "and", "or", "unless"])
}

fn grouping(rng: &mut Rng) -> String {
    match rng.below(4) {
        0 => format!("by ({}, {})", name(rng), name(rng)),
        1 => format!("without ({})", name(rng)),
        2 => "by ()".into(),
        _ => String::new(),
    }
}

fn range(rng: &mut Rng) -> String {
    let function = &RANGE_FUNCTIONS[rng.below(RANGE_FUNCTIONS.len())];
    let unwrap = match function.sample_source {
        SampleSource::Unwrapped => true,
        SampleSource::EntriesOrUnwrapped => rng.one_in(3),
        SampleSource::Entries | SampleSource::LineLengths | SampleSource::LabelHashes => false,
    };

    let mut log_query = log(rng);
    if unwrap {
        log_query += &format!(
            " | {} | unwrap {}",
            rng.choose(&["json", "logfmt"]),
            rng.choose(&["n", "duration(dur)", "bytes(size)"])
        );
        log_query += rng.choose(&["", r#" | __error__="""#]);
    }

    let parameter = match function.sample_source {
        SampleSource::LabelHashes => "n, ",
        _ if function.has_parameter => "0.9, ",
        _ => "",
    };
    let grouping = if function.allows_grouping { grouping(rng) } else { String::new() };
    let interval = rng.choose(&["5s", "1m", "100ms", "52w"]);
    let offset = rng.choose(&["", "", " offset 1m", " offset -5s"]);
    format!("{}({parameter}{log_query}[{interval}]{offset}) {grouping}", function.name)
}
