//! Resource exhaustion attacks through expensive queries.

use std::io::{Read as _, Write as _};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use super::Attack;
use super::target::{ATTACKER, Target, expect_rejection};

pub(super) const ATTACKS: &[Attack] = &[
    Attack { name: "template-recursion", config: "", run: template_recursion },
    Attack { name: "template-growth", config: "", run: template_growth },
    Attack { name: "template-steps", config: "", run: template_steps },
    Attack { name: "template-time", config: "", run: template_time },
    Attack { name: "template-tail", config: "", run: template_tail },
    Attack { name: "expressions", config: "", run: expressions },
    Attack { name: "expression-time", config: "", run: expression_time },
    Attack { name: "nested-values", config: "", run: nested_values },
    Attack { name: "long-labels", config: "", run: long_labels },
    Attack { name: "large-responses", config: "", run: large_responses },
];

/// A template that calls itself inside 90 nested conditions.
fn template_recursion(target: &Target) -> Result<()> {
    target.push(&["a line"])?;
    let nested = format!("{}{{{{template \"a\"}}}}{}", "{{if 1}}".repeat(90), "{{end}}".repeat(90));
    let template = format!("{{{{define \"a\"}}}}{nested}{{{{end}}}}{{{{template \"a\"}}}}");
    expect_rejection(&target.query(&format!("{{app=\"x\"}} | line_format `{template}`"))?, "template")?;
    let metric = format!("count_over_time({{app=\"x\"}} | label_format a=`{template}` [1h])");
    expect_rejection(&target.query(&metric)?, "template")
}

/// Template functions whose output is much larger than their input.
fn template_growth(target: &Target) -> Result<()> {
    target.push(&["a line"])?;
    for template in [
        r#"{{ printf "%1000000d" 1 | repeat 1000 }}"#,
        r#"{{ replace "" (repeat 9999 "x") (repeat 9999 "x") }}"#,
        r#"{{ $x := "xy" }}{{ range 99 }}{{ $x = print $x $x }}{{ end }}"#,
        r#"{{ regexReplaceAll "." (repeat 999999 "x") "$0$0$0$0$0$0$0$0" }}"#,
    ] {
        let response = target.query(&format!("{{app=\"x\"}} | line_format `{template}`"))?;
        expect_rejection(&response, "querier.query_entry_bytes").context(template)?;
    }

    let doubling = ["label_format l=`{{.l}}{{.l}}x`"; 40].join(" | ");
    expect_rejection(&target.query(&format!("{{app=\"x\"}} | {doubling}"))?, "querier.query_entry_bytes")
}

/// A template loop that terminates, but only after far too many steps.
fn template_steps(target: &Target) -> Result<()> {
    target.push(&["a line"])?;
    let loops = "{{ $s := repeat 1000000 `x` }}{{ range 300000 }}{{ $y := contains `y` $s }}{{ end }}";
    let query = format!("{{app=\"x\"}} | line_format {loops:?}");
    expect_rejection(&target.query(&query)?, "querier.query_entry_steps")
}

/// Sends `count` copies of a query concurrently. Fails only on a server error other than a timeout.
fn query_concurrently(target: &Target, count: usize, query: &str) -> Result<()> {
    thread::scope(|scope| {
        let threads: Vec<_> = (0..count)
            .map(|_| scope.spawn(|| target.post_query("/loki/api/v1/query_range", "query", query)))
            .collect();
        threads.into_iter().try_for_each(|thread| match thread.join().expect("thread panicked")? {
            response if response.status < 500 || response.status == 504 => Ok(()),
            response => bail!("status {}: {}", response.status, response.text()),
        })
    })
}

/// Sends concurrent queries and disconnects. The server must cancel them, to serve the next query promptly.
fn expect_cancellation(target: &Target, query: &str) -> Result<()> {
    let escaped: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let connections = (0..8).map(|_| {
        let mut connection = target.connect()?;
        write!(
            connection,
            "GET /loki/api/v1/query_range?since=1h&query={escaped} HTTP/1.1\r\nHost: localhost\r\nX-Scope-OrgID: \
             {ATTACKER}\r\n\r\n"
        )
        .context("failed to send the query")?;
        Ok(connection)
    });
    let connections = connections.collect::<Result<Vec<_>>>()?;
    thread::sleep(Duration::from_secs(2));
    drop(connections);

    let start = Instant::now();
    let response = target.query(r#"{app="x"} |= "line""#)?;
    if response.status != 200 || start.elapsed() > Duration::from_secs(5) {
        bail!("status {} after {:.1?}: {}", response.status, start.elapsed(), response.text());
    }
    Ok(())
}

/// Templates that could run until the query timeout.
fn template_time(target: &Target) -> Result<()> {
    target.push(&["a line"; 3000])?;
    let template = "{{ range 900000 }}{{ end }}";
    expect_cancellation(target, &format!("{{app=\"x\"}} | line_format {template:?} |= `z`"))?;
    let template = "{{ $s := repeat 100000 `x` }}{{ range 600 }}{{ $y := lower $s }}{{ end }}";
    expect_cancellation(target, &format!("count_over_time({{app=\"x\"}} | label_format a={template:?} [1h])"))
}

/// A live tail with a slow template.
fn template_tail(target: &Target) -> Result<()> {
    let mut connection = target.connect()?;
    let template = "%7B%7B%20range%20900000%20%7D%7D%7B%7B%20end%20%7D%7D";
    write!(
        connection,
        "GET /loki/api/v1/tail?query=%7Bapp%3D%22x%22%7D%7Cline_format%60{template}%60 HTTP/1.1\r\nHost: localhost\r\n\
         X-Scope-OrgID: {ATTACKER}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    )
    .context("failed to send the tail request")?;

    let mut status_line = [0; 12];
    connection.read_exact(&mut status_line).context("failed to read the tail response")?;
    if &status_line != b"HTTP/1.1 101" {
        bail!("tail request returned {}", String::from_utf8_lossy(&status_line));
    }
    (0..5).try_for_each(|_| target.push(&["a line"; 500]))
}

/// Many regexes, each within the size limit on its own, in every position that accepts a regex.
fn expressions(target: &Target) -> Result<()> {
    target.push(&["a line"])?;

    let filters = join_thousand(" ", |_| r#"|~ "\\pL{200}""#.to_owned());
    let matchers = join_thousand(", ", |n| format!(r#"l{n}!~"\\pL{{200}}""#));
    let labels = join_thousand(" ", |n| format!(r#"| l{n}!~"\\pL{{200}}""#));
    let groups = join_thousand("", |n| format!("(?P<g{n}>.)"));

    for query in [
        format!(r#"{{app="x"}} {filters}"#),
        format!(r#"{{app="x", {matchers}}}"#),
        format!(r#"{{app="x"}} {labels}"#),
        format!("{{app=~`(?i){}`}}", r"[\x00-\x{10ffff}]".repeat(1500)),
        format!(r#"count_over_time({{app="x"}} {filters} [1h])"#),
        format!(r#"{{app="x"}} | regexp "{groups}{groups}{groups}{groups}""#),
    ] {
        let reason = if query.contains("regexp") { "" } else { "querier.query_expression_bytes" };
        query_concurrently(target, 4, &query)?;
        expect_rejection(&target.post_query("/loki/api/v1/query_range", "query", &query)?, reason)?;
    }

    let selector = format!(r#"{{app="x", {matchers}}}"#);
    for (path, name) in [
        ("/loki/api/v1/series", "match[]"),
        ("/loki/api/v1/index/volume", "query"),
        ("/loki/api/v1/patterns", "query"),
        ("/loki/api/v1/detected_fields", "query"),
    ] {
        let response = target.post_query(path, name, &selector)?;
        expect_rejection(&response, "querier.query_expression_bytes").context(path)?;
    }
    Ok(())
}

fn join_thousand(separator: &str, item: impl Fn(usize) -> String) -> String {
    (0..1000).map(item).collect::<Vec<_>>().join(separator)
}

/// ReDoS: regexes that rescan the input for every character, or visit thousands of states per character.
fn expression_time(target: &Target) -> Result<()> {
    target.push(&["a line"; 20])?;
    let template = "{{ count `.*[^A-Z]|[A-Z]` (repeat 1000000 `A`) }}";
    expect_cancellation(target, &format!("{{app=\"x\"}} | line_format {template:?} |= `z`"))?;

    let long: String = (0..200_000).map(pseudorandom_letter).collect();
    target.push(&[&long])?;
    let large = "[^y]{0,1000}".repeat(8);
    expect_cancellation(target, &format!("{{app=\"x\"}} |~ `{large}z$`"))?;
    expect_cancellation(target, &format!("{{app=\"x\"}} | regexp `(?P<all>{}z$)`", "[^y]{0,1000}".repeat(4)))
}

/// Returns a letter from `a` to `d`, chosen by the top two bits of a multiplicative hash.
fn pseudorandom_letter(index: u32) -> char {
    char::from(b'a' + (index.wrapping_mul(2_654_435_761) >> 30) as u8)
}

/// Deeply nested JSON lines, JSON paths and query expressions.
fn nested_values(target: &Target) -> Result<()> {
    let deep = format!("{}1{}", r#"{"a":"#.repeat(20_000), "}".repeat(20_000));
    let key = "long".repeat(500);
    let long = format!(
        "{}{{{}}}{}",
        format!(r#"{{"{key}":"#).repeat(50),
        (0..5000).map(|n| format!(r#""k{n}":1"#)).collect::<Vec<_>>().join(","),
        "}".repeat(50)
    );
    target.push(&[&deep, &long])?;

    let path = ["a"; 10_000].join(".");
    let query = format!(r#"{{app="x"}} | json a="{path}""#);
    expect_rejection(&target.post_query("/loki/api/v1/query_range", "query", &query)?, "")?;

    let operators = format!("{}vector(1){}", "(1 + ".repeat(10_000), ")".repeat(10_000));
    expect_rejection(&target.post_query("/loki/api/v1/query_range", "query", &operators)?, "nested")?;

    let replaced = format!(
        "{}count_over_time({{app=\"x\"}}[1h]){}",
        "label_replace(".repeat(60),
        r#", "app", "$1$1", "app", "(.*)")"#.repeat(60)
    );
    expect_rejection(&target.query(&replaced)?, "label_replace")?;

    for query in [r#"{app="x"} | json"#, r#"count_over_time({app="x"} | json [1h])"#] {
        target.query(query)?;
    }
    target.client.get_as(ATTACKER, "/loki/api/v1/detected_fields", &[("query", r#"{app="x"}"#)])?;
    Ok(())
}

/// A query that generates a distinct 500 KB label value for each line.
fn long_labels(target: &Target) -> Result<()> {
    let lines: Vec<String> = (0..2000).map(|n| format!("line {n}")).collect();
    target.push(&lines.iter().map(String::as_str).collect::<Vec<_>>())?;
    let query = r#"count_over_time({app="x"} | label_format l="{{ __line__ }}{{ repeat 500000 `x` }}" [1h])"#;
    expect_rejection(&target.query(query)?, "querier.query_memory")
}

/// A query that expands each line to 500 KB.
fn large_responses(target: &Target) -> Result<()> {
    target.push(&["a line"; 2000])?;
    let query = r#"{app="x"} | line_format "{{ repeat 500000 `x` }}""#;
    let parameters = [("query", query), ("since", "1h"), ("limit", "2000")];
    let send = || target.client.get_as(ATTACKER, "/loki/api/v1/query_range", &parameters);
    expect_rejection(&send()?, "querier.query_memory")?;
    target.client.flush()?;
    expect_rejection(&send()?, "querier.query_memory")
}
