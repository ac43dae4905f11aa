//! Generates queries with bad LogQL, timestamps, numbers or percent-encoding, in the URL or a form body.

use skald_harness::random::Random;

use super::request::Request;

/// A path, and invalid values for each of its parameters.
type Endpoint<'a> = (&'static str, &'a [(&'static str, &'a [&'static str])]);
type Parameters = Vec<(&'static str, String)>;

/// Generates a malformed query request.
pub(super) fn generate(random: &mut Random) -> Request {
    match random.within(0..100) {
        0..45 => bad_query(random),
        45..80 => bad_parameter(random),
        80..90 => bad_escape(random),
        _ => miscellaneous(random),
    }
}

/// Builds a GET with the parameters in the URL, or a POST with them in a form body.
fn request(random: &mut Random, family: &'static str, path: &str, parameters: &Parameters) -> Request {
    let text: Vec<String> =
        parameters.iter().map(|(name, value)| format!("{name}={}", escape(value))).collect();
    let text = text.join("&");
    // The request line has a lower size limit than a form body.
    if text.len() > 16_000 || random.percent(30) {
        return Request::new(family, "POST", path)
            .with_header("Content-Type", "application/x-www-form-urlencoded")
            .body(text);
    }
    Request::new(family, "GET", format!("{path}?{text}"))
}

fn escape(text: &str) -> String {
    use std::fmt::Write as _;
    let mut out = String::new();
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b'.' => out.push(byte as char),
            _ => write!(out, "%{byte:02X}").expect("writing to a String cannot fail"),
        }
    }
    out
}

/// Generates a string that is not valid LogQL.
fn invalid_logql(random: &mut Random) -> String {
    // Excludes invalid templates, line filter regexes and `ip()` patterns, which Loki reports only when there
    // are lines to process.
    const INVALID_QUERIES: &[&str] = &[
        "",
        " ",
        "{",
        "}",
        "{}{}",
        "{a}",
        "{a=}",
        "{=\"b\"}",
        "{a=\"b\"",
        "{a=\"b\"}}",
        "{a=\"b\",,}",
        "{a=~\"(\"}",
        "{a=~\"[z-a]\"}",
        "{a=~\"*\"}",
        "{a==\"b\"}",
        "{a=\"b\"} |",
        "{a=\"b\"} |=",
        "{a=\"b\"} |= x",
        "{a=\"b\"} | foo bar",
        "{a=\"b\"} | json |",
        "{a=\"b\"} | regexp \"(\"",
        "{a=\"b\"} | pattern \"\"",
        "{a=\"b\"} | label_format",
        "{a=\"b\"} | x >",
        "{a=\"b\"} | x > 5xyz",
        "{a=\"b\"} | unwrap",
        "{a=\"b\"}[",
        "rate({a=\"b\"})",
        "rate({a=\"b\"}[)",
        "rate({a=\"b\"}[5x])",
        "rate({a=\"b\"}[5m]) by",
        "rate({a=\"b\"}[5m]) offset",
        "sum(",
        "sum by (",
        "sum by (x)",
        "topk({a=\"b\"}[5m])",
        "topk(0, rate({a=\"b\"}[5m]))",
        "quantile_over_time(x, {a=\"b\"} | unwrap y [5m])",
        "sum_over_time({a=\"b\"}[5m])",
        "1 +",
        "+",
        "1 1",
        "foo(1)",
        "vector()",
        "label_replace(vector(1))",
        "{a=\"b\"} /* x",
        "\u{0}",
    ];
    match random.within(0..10) {
        0 => {
            // Nest as deeply as the query length limit allows.
            let openers =
                ["(", "sum(", "-", "rate({a=\"b\"} | (", "vector(1) + (", "{a=\"b\"} | (((a=\"b\" or "];
            let open = random.pick(&openers);
            open.repeat(random.within(1..100_000 / open.len() as u64) as usize)
        }
        // Exceeds the query length limit of 128 KiB.
        1 => format!("{{a=\"{}\"}}", "x".repeat(random.within(131_073..140_000) as usize)),
        2 => (0..random.within(1..200))
            .map(|_| char::from(random.within(1..128) as u8))
            .chain(['\u{0}'])
            .collect(),
        3 => {
            // An unterminated string.
            let content = "é\\\"".repeat(random.within(0..50) as usize);
            format!("{{a=\"b\"}} |= \"{content}")
        }
        4 => format!("{}{{a=\"b\"", random.pick(INVALID_QUERIES)),
        _ => random.pick(INVALID_QUERIES).to_owned(),
    }
}

fn bad_query(random: &mut Random) -> Request {
    let text = invalid_logql(random);
    let endpoints = [
        ("/loki/api/v1/query_range", "query"),
        ("/loki/api/v1/query", "query"),
        ("/loki/api/v1/format_query", "query"),
        ("/api/prom/query", "query"),
        ("/loki/api/v1/labels", "query"),
        ("/loki/api/v1/label/a/values", "query"),
        ("/loki/api/v1/series", "match[]"),
        ("/loki/api/v1/index/stats", "query"),
        ("/loki/api/v1/index/volume", "query"),
        ("/loki/api/v1/index/volume_range", "query"),
        ("/loki/api/v1/patterns", "query"),
        ("/loki/api/v1/detected_fields", "query"),
        ("/loki/api/v1/detected_labels", "query"),
        ("/loki/api/v1/tail", "query"),
    ];
    let (path, name) = random.pick(&endpoints);
    // The metadata endpoints accept an empty selector, which matches all streams.
    let optional = !path.contains("/query") && !path.contains("format_query");
    let text = if optional && text.trim().is_empty() { "{".to_owned() } else { text };
    request(random, "query", path, &vec![(name, text)])
}

fn bad_parameter(random: &mut Random) -> Request {
    let time = [
        "x",
        "2026-13-01T00:00:00Z",
        "1.2.3",
        "99999999999999999999",
        "now",
        "--5",
        "2026-01-01",
        "1e999",
        "\u{0}",
    ];
    let number = ["x", "-1", "1.5", "99999999999999999999", "0x10", "1e3", "ten", "\u{0}"];

    let range: Endpoint<'_> = (
        "/loki/api/v1/query_range",
        &[
            ("start", &time),
            ("end", &time),
            ("limit", &["x", "-1", "0", "5001", "99999999999999999999", "1.5", "0x10"]),
            ("step", &["x", "-5m", "0", "-1", "NaN", "1h1x", "1ns", "0.000001"]),
            ("interval", &["x", "-1", "-5m", "1h1x"]),
            ("direction", &["up", "forwards", "1", "\u{0}"]),
            ("since", &["x", "-1h", "1.5h", "1h1h", "99999999y"]),
        ],
    );
    let instant: Endpoint<'_> =
        ("/loki/api/v1/query", &[("time", &time), ("limit", &number), ("direction", &["up", "sideways"])]);
    let labels: Endpoint<'_> =
        ("/loki/api/v1/labels", &[("start", &time), ("end", &time), ("since", &["x", "-1h", "1.5h"])]);
    let values = ("/loki/api/v1/label/a/values", labels.1);
    let series = ("/loki/api/v1/series", labels.1);
    let stats = ("/loki/api/v1/index/stats", &labels.1[..2]);
    let volume = ("/loki/api/v1/index/volume", &labels.1[..2]);
    let tail: Endpoint<'_> = (
        "/loki/api/v1/tail",
        &[("delay_for", &["x", "-1", "6", "100"]), ("limit", &["x", "-1"]), ("start", &time)],
    );
    let legacy: Endpoint<'_> = (
        "/api/prom/query",
        &[("start", &time), ("end", &time), ("limit", &["x", "-1"]), ("direction", &["up"])],
    );

    let endpoints = [range, range, instant, labels, values, series, stats, volume, tail, legacy];
    let (path, parameters) = random.pick(&endpoints);
    let (name, invalid) = random.pick(parameters);
    let mut chosen: Parameters = vec![(name, random.pick(invalid).to_owned())];
    let query = if path == "/loki/api/v1/query" { "vector(1)" } else { "{a=\"b\"}" };
    chosen.push(("query", query.into()));

    if path == "/loki/api/v1/query_range" && random.percent(15) {
        // Parameters that are valid individually but not in combination.
        chosen = vec![("query", "{a=\"b\"}".into())];
        let times: &[_] = match random.within(0..3) {
            0 => &[("start", "1700000001"), ("end", "1700000000")],
            1 => &[("start", "1700000000"), ("end", "1700100000"), ("step", "1")],
            _ => &[("start", "1600000000"), ("end", "1700000000")],
        };
        chosen.extend(times.iter().map(|&(name, value)| (name, value.to_owned())));
    }
    request(random, "parameter", path, &chosen)
}

/// Generates a request with invalid percent-encoding.
fn bad_escape(random: &mut Random) -> Request {
    let invalid = random.pick(&["%", "%z", "%zz", "%2", "%u0041", "a;b=c", "%%", "%-1"]);
    let path = random.pick(&["/loki/api/v1/query_range", "/loki/api/v1/query", "/api/prom/query"]);
    if random.percent(50) {
        return Request::new("escape", "GET", format!("{path}?query={invalid}"));
    }
    Request::new("escape", "POST", path)
        .with_header("Content-Type", "application/x-www-form-urlencoded")
        .body(format!("query={invalid}"))
}

fn miscellaneous(random: &mut Random) -> Request {
    match random.within(0..3) {
        0 => Request::new("other", "POST", "/log_level?log_level=loud"),
        // The body is not a form, so the query parameter is missing.
        1 => Request::new("other", "POST", random.pick(&["/loki/api/v1/query_range", "/loki/api/v1/query"]))
            .with_header(
                "Content-Type",
                random.pick(&["application/json", "text/plain", "a/b/c", "multipart/form-data"]),
            )
            .body("query=vector(1)"),
        _ => {
            let target = format!("/loki/api/v1/query?query=vector(1)&time={}", "9".repeat(20_000));
            Request::new("other", "GET", target)
        }
    }
}
