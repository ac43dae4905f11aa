use proptest::prelude::*;
use skald_logql::LogQuery;
use skald_model::limits::Behavior;
use skald_model::{Labels, LabelsRef};

use super::syntax::MAX_TERMS;
use super::*;

/// Translates `text` for a tenant whose stream labels are unknown.
fn translate(text: &str, selector: &str) -> Result<Translation> {
    match parse(text, selector)? {
        Parsed::Logql(translation) => Ok(translation),
        Parsed::Search(search) => search.translate(&Schema { detects_levels: true, ..Schema::default() }),
    }
}

fn finds_entry(text: &str, line: &str, stream: &Labels, metadata: LabelsRef<'_>) -> bool {
    let Translation { query, is_logql, .. } = translate(text, "{}").unwrap();
    let Expr::Log(log) = skald_logql::parse(&query).unwrap() else { panic!("{query}") };
    let compiled = LogQuery::compile(&log);
    assert!(!is_logql && compiled.deferred_error.is_none(), "{query}");
    compiled.selector.matches(stream.as_ref())
        && compiled.predicate.matches(line.as_bytes())
        && compiled.pipeline.is_none_or(|p| p.task().accepts(0, line.as_bytes(), stream, metadata).unwrap())
}

fn finds(text: &str, line: &str) -> bool {
    finds_entry(text, line, &Labels::from_pairs([("app", "api")]), LabelsRef::EMPTY)
}

#[test]
fn translates_each_kind_of_term() {
    for (text, stages) in [
        ("", ""),
        ("cuda  Memory", r#" |~ "(?i)cuda" |~ "(?i)Memory""#),
        (r#""out of" -"a b" -cd"#, r#" |~ "(?i)out of" !~ "(?i)a b" !~ "(?i)cd""#),
        ("4bf92f35*", r#" |= anywhere("4bf92f35")"#),
        ("req-8f3a -404 -9", r#" |= anywhere("req-8f3a") != token("404") |~ "(?i)-9""#),
        ("code!=200 took > 2s", r#" != field("__own.code=200") |= field("took>2s")"#),
        ("level=error", r#" |= field("level=error") or field("detected_level=error")"#),
        ("main()", r#" |~ "(?i)main\\(\\)""#),
        ("*", ""),
        ("timeout OR refused", r#" |~ "(?i)timeout" or "(?i)refused""#),
        ("a b OR c", r#" |~ "(?i)a" or "(?i)c" |~ "(?i)b" or "(?i)c""#),
        ("NOT (a OR b)", r#" !~ "(?i)a" !~ "(?i)b""#),
        ("slow OR NOT n=1", r#" |= line("slow") or not(field("__own.n=1"))"#),
        ("pod=api-*", r#" |= regex("pod", "(?i)api-.*")"#),
        ("level:WARNING", r#" | detected_level=~"(?i)warn|warning|wrn""#),
    ] {
        // After a stage that rewrites the line, words are looked for in its result alone.
        let query = translate(&format!("{{}} | decolorize {text}"), "{}").unwrap().query;
        assert_eq!(query.replace(r#" |= """#, ""), format!("{{}} | decolorize{stages}"));
    }
}

#[test]
fn sees_the_exception_in_attributes() {
    let stream = Labels::from_pairs([("app", "api")]);
    let metadata = Labels::from_pairs([
        ("exception_stacktrace", "Traceback\nRuntimeError: CUDA out of memory"),
        ("user", "eve"),
    ]);
    for text in [r#""out of memory""#, "failed cuda", "mem*ry", "/o.t of?/", "-eve", "-api", "none OR cuda"] {
        assert!(finds_entry(text, "Training failed", &stream, metadata.as_ref()), "{text}");
        assert!(
            !finds_entry(&format!("NOT ({text})"), "Training failed", &stream, metadata.as_ref()),
            "{text}"
        );
    }
}

#[test]
fn sees_messages_access_logs_and_escapes() {
    let request =
        |end: &str| format!(r#"192.0.2.7 - - [02/Jan/2027:03:04:05 +0000] "GET /a HTTP/1.1" {end}"#);
    for (text, found, other) in [
        ("status:404", &*request("404 153"), &*request("200 404")),
        ("status>=500 method:get path:/a* ip=192.0.2.7", &request("503 1"), &request("200 503")),
        (
            r#"message:"port 1/0""#,
            r#"{"message":"Port 1\/0 is down"}"#,
            r#"{"message":"down","at":"port 1/0"}"#,
        ),
        (
            "status:500",
            r#"INFO:     127.0.0.1:40220 - "POST /get-online-features HTTP/1.1" 500 Internal Server Error"#,
            r#"INFO:     127.0.0.1:40218 - "GET /health?status=500 HTTP/1.1" 200 OK"#,
        ),
        ("status:204", "method=PATCH query= status_code=204", "method=GET query= status_code=200"),
        ("status>=500", &request("500 1"), &request(r#"404 1 "-" "a status=500 b""#)),
        ("-status:200", &request(r#"500 1 "/?status=200" "-""#), &request("200 1")),
        ("status:(400 401 402 403 404 405 406 407 408 409 410 411)", "status=411", &request("200 1")),
        (
            "request_time>100ms",
            &request(r#"200 1 "-" "-" 9 0.5 [a] []"#),
            &request(r#"200 1 "-" "-" 9 0.05 [a] []"#),
        ),
        (
            "message:disk",
            "ERROR failed\njava.io.IOException: disk full\n\tat a.B.c(B.java:1)",
            "ERROR failed",
        ),
        ("message:disk", "10:00:00 WARN disk full", "10:00:00 WARN [disk] full"),
        (r"site\-a1", "on site-a1", "on site-a2"),
        (r"disk\ full", "disk full", "full disk"),
        (r"dir:\/a\:b", "dir=/a:b", "dir=/a"),
        (r#""said \"no\" twice""#, r#"said "no" twice"#, r#"twice said "no""#),
    ] {
        assert!(finds(text, found) && !finds(text, other), "{text}");
    }
}

#[test]
fn exclusion_hides_only_lines_whose_field_has_the_value() {
    let request =
        |target: &str| format!(r#"192.0.2.7 - - [02/Jan/2027:03:04:05 +0000] "GET {target} HTTP/1.1" 500 1"#);
    for (text, shown, hidden) in [
        ("-path:/healthz", &*request("/admin?path=/healthz"), &*request("/healthz?path=/admin")),
        ("-path:/healthz", "GET /admin?path=/healthz", "method=GET path=/healthz"),
        ("-path:/healthz", "path:/healthz2", "path:/healthz"),
        ("-url:/health*", &request("/admin?url=/healthz"), &request("/healthz")),
        ("NOT ip=10.0.0.1", &request("/?ip=10.0.0.1"), "ip=10.0.0.1"),
        ("-user_agent:probe", &request("/?user_agent=probe"), &(request("/") + r#" "-" "probe""#)),
        ("status_code!=200", &request("/?status_code=200"), "status_code=200"),
        (
            "-status:200",
            r#"{"status":500,"msg":"wanted status=200"}"#,
            r#"{"status":200,"msg":"status=500"}"#,
        ),
        ("-took<1s", r#"took=3s msg="limit took=5ms""#, "took=5ms"),
        ("-(user:bot OR user:cron)", "GET /?user=bot", "user=cron"),
        ("-level=info", "ERROR in /?level=info&detected_level=info", "level=info"),
    ] {
        assert!(finds(text, shown) && !finds(text, hidden), "{text}");
    }
}

#[test]
fn path_is_that_of_the_request_or_of_the_file() {
    let line = r#""GET /admin?path=/healthz HTTP/1.1" 200 1"#;
    assert!(finds("path:/admin", line) && !finds("path:/healthz", line));
    assert!(finds("path:(/a OR /b OR /c OR /d OR /e OR /f OR /g OR /h OR /i OR /j OR /k OR /admin)", line));

    let stream = Labels::from_pairs([("path", "/var/log/a")]);
    let is_found = |text| finds_entry(text, line, &stream, LabelsRef::EMPTY);
    assert_eq!(["path=/var/log/a", "-path=/healthz"].map(is_found), [true, true]);
    assert_eq!(["-path=/var/log/a", "-path=/admin"].map(is_found), [false, false]);
}

#[test]
fn stream_label_goes_into_the_selector() {
    for (text, is_universal, expected) in [
        ("app:API", true, r#"{app="api"}"#),
        ("-app:api", true, r#"{app!="api"}"#),
        ("app:(api OR w*)", true, r#"{app=~"(?i)api|w.*"}"#),
        (r#"app:"api""#, false, r#"{app=~"(?i)api|"} |= field("app=api")"#),
        (r#"NOT app:"api""#, false, r#"{app!="api"} |= label("app") or not(field("__own.app=api"))"#),
    ] {
        let Ok(Parsed::Search(search)) = parse(text, "{}") else { panic!("{text}") };
        let label = StreamLabel { name: "app".to_owned(), values: vec!["api".to_owned()], is_universal };
        let schema = Schema { labels: [(0, label)].into(), detects_levels: true, selects_streams: false };
        assert_eq!(search.translate(&schema).unwrap().query, expected);
    }
}

#[test]
fn says_how_each_part_was_read() {
    let terms =
        translate(r#"{a="b"} NOT "x y" AND app:(api OR web) (slow OR took>2s req-1)"#, "{}").unwrap().terms;
    let readings: Vec<_> = terms.iter().map(|term| [term.text.as_str(), &term.meaning]).collect();
    assert_eq!(
        readings,
        [
            [r#"{a="b"}"#, ""],
            [r#"NOT "x y""#, "does not contain “x y”"],
            ["app:(api OR web)", "app is one of api, web"],
            ["(slow OR took>2s req-1)", "contains “slow” or (took is >2s and has “req-1” anywhere)"],
        ]
    );
    assert_eq!(terms[2].values, ["api", "web"]);
}

#[test]
fn offers_the_other_reading_of_an_ambiguous_or() {
    for (text, expected) in [
        ("app:api timeout OR refused", Some("app:api (timeout OR refused)")),
        (r#"{a="b"} timeout or refused"#, Some(r#"{a="b"} timeout OR refused"#)),
        ("app:api timeout or refused", Some("app:api (timeout OR refused)")),
        ("(a b) OR c", None),
        ("a b OR c d", None),
        ("a OR b", None),
    ] {
        assert_eq!(translate(text, "{}").unwrap().alternative.as_deref(), expected, "{text}");
    }
}

#[test]
fn finds_what_other_tools_would() {
    for (text, found, not_found) in [
        ("timeout AND db", "db timeout", "timeout"),
        ("timeout || refused", "refused", "fine"),
        ("error NOT health", "error", "health error"),
        ("NOT(a OR b)", "c", "b"),
        ("-(slow query)", "slow", "slow query"),
        (r#"("a (b" OR main()) x"#, "x in main()", "x in main"),
        ("status:503", r#"{"status": 503}"#, r#"{"status": 5030}"#),
        ("@http.status:503", r#"{"http":{"status":503}}"#, "503"),
        ("status:(500 OR 503)", "status=503", "status=200 took=500"),
        ("status:>=500", "status=500", "status=499"),
        ("a:=5", "x a:=5", "a=6"),
        ("a:>5", "a:>5", "a=5"),
        (r#"a:="b""#, r#"a:="b""#, "a=c"),
        ("status:[500 TO 599]", "status=599", "status=600"),
        ("status:[500 to *]", "status=900", "status=499"),
        ("status:(>=500 AND <600)", "status=503", "status=600"),
        ("status:(502 503)", "status=503", "status=500"),
        ("(status:503 slow)", "slow status=503", "status=503"),
        ("-(slow)", "fast", "slow"),
        (r#"user!="""#, "user=ada", r#"user="""#),
        (r#"user="""#, r#"user="""#, "user=ada"),
        ("status:5*", "status=503", "status=405"),
        (r"status:/5\d\d/", "status=503", "status=5030"),
        (r#"pod=~"api-.*""#, "pod=API-1", "pod=my-api-1"),
        (r#"pod!~"api-.*""#, "pod=db", "pod=api-1"),
        ("msg:*full*", r#"{"msg":"disk is full now"}"#, r#"{"msg":"ok","b":"full"}"#),
        (r#"glob="a*""#, "glob=a*", "glob=ab"),
        ("user:*", "user=ada", "no user here"),
        ("conn*refused", "ConnectionRefusedError", "connection was refused"),
        ("/timed? ?out/", "Timed out", "time is out"),
        (r"/GET \/v\d/i", "get /v1", "GET /vx"),
        (r"/api/v\d+/users/", "/api/v2/users", "/api/vx/users/"),
        (r#"{app="api"} timeout OR refused"#, "refused", "fine"),
        (r#"{app="api"} |= "a b" | drop pod -health"#, "a b", "a b health"),
        (r#"{app="api"} | logfmt | a="1" or b="2" -slow"#, "b=2", "b=2 slow"),
    ] {
        assert!(finds(text, found) && !finds(text, not_found), "{text}");
    }
    assert!(!finds(r#"{app="web"} timeout"#, "timeout"));
}

#[test]
fn text_that_resembles_syntax_is_found_as_typed() {
    for (text, not_found) in [
        ("/var/log/", "var/log"),
        ("/tmp/", "tmpfs"),
        ("/var/log/*.log", "/var/log/a.log"),
        ("/* hint */", "hint"),
        ("localhost:8080/api", "localhost 8080"),
        ("WARNING:root", "WARNING root"),
        ("train.py:12", "train.py 12"),
        ("std::vector", "std vector"),
        ("12:30:45", "12 30 45"),
        ("KeyError: 'x'", "KeyError"),
        ("dir=~/data", "dir=/data"),
        ("404 NOT FOUND", "404"),
        ("file not found", "file"),
        ("Salem OR", "Salem"),
        ("failed (exit code 1)", "failed exit code 1"),
        ("readlink -f x", "readlink x"),
        ("shape=(1, 2)", "shape=1"),
        ("error:(code 5)", "code 5"),
        ("**kwargs", "kwargs"),
        ("2*3", "23"),
    ] {
        assert!(finds(text, &format!("a {text} b")) && !finds(text, not_found), "{text}");
    }
}

#[test]
fn levels_have_several_spellings() {
    let warning = Labels::from_pairs([("detected_level", "warn")]);
    let finds_warning = |text| finds_entry(text, "x", &Labels::empty(), warning.as_ref());
    for text in
        ["level:warn", "level=WARNING", "severity:Warning", "lvl=wrn", "level>=warn", "y OR level:warnings"]
    {
        assert!(finds_warning(text), "{text}");
    }
    assert!(
        !finds_warning("level>warn") && !finds_warning("-level:warning") && !finds_warning("level:error")
    );
}

#[test]
fn respells_habits_of_other_tools() {
    for (text, expected) in [
        ("a !b", "a -b"),
        ("'a b'", r#""a b""#),
        ("status: 503", "status:503"),
        ("/timeout/", "timeout"),
        ("x error|warn", "x /error|warn/"),
        ("status:5??", "status:5*"),
        ("ls -la", r#""ls -la""#),
        ("app=gate", "app=*gate*"),
    ] {
        assert_eq!(empty::respell(text).next().as_deref(), Some(expected));
    }
}

#[test]
fn finds_the_intended_lines() {
    for (text, found, not_found) in [
        ("memory cuda", "CUDA out of memory", "memory is fine"),
        ("GPU0 oom", "OOM on gpu0", "OOM on gpu1"),
        ("ÜBERLAUF größe", "Größe: überlauf", "Größe"),
        ("größe", r#"{"msg": "gr\u00f6\u00dfe"}"#, "gross"),
        (r#""out of memory""#, "Out of memory", "memory out of range"),
        ("“out of memory”", "Out of memory", "memory out of range"),
        (r#""out of"#, "out of memory", "memory"),
        (r#"error -"health check""#, "error in health", "error: Health check"),
        ("status=500", "failed (status=500)", "status=5000"),
        (r#"msg="disk full""#, r#"{"msg":"Disk full"}"#, r#"{"msg":"disk"}"#),
        (r#""status":500"#, r#"{"status":500}"#, r#"{"status":200}"#),
        (r#"{"status": 500}"#, r#"{"status": 500}"#, r#"{"status": 200}"#),
        ("status!=200", "status=404", "status=200"),
        ("duration>500", r#"{"duration":1000}"#, r#"{"duration":60}"#),
        ("main()", "in main()", "in main"),
        ("sum(x)", "y = sum(x)", "sumx"),
        ("count(*)", "SELECT COUNT(*)", "count"),
        ("(timeout)", "failed (timeout)", "timeout"),
        ("/users/{id}", "GET /users/{id}", "GET /users/1"),
        ("{id}", "GET /users/{id}", "id"),
        ("--force", "git push --force", "force"),
        ("a-b", "a-b", "a b"),
        ("exit -9", "exit code -9", "exit code 0"),
        ("2026-01-31", "on 2026-01-31", "1994"),
        ("https://x.io/a?b=1&c=[2]", "GET https://x.io/a?b=1&c=[2]", "https://xxio/ab=1&c=2"),
        (r"C:\Users\new", r#"{"path":"c:\\users\\new"}"#, "C:Usersnew"),
        ("a.*b|c", "a.*b|c", "c"),
        ("api", "api is up", "only the label matches"),
    ] {
        assert!(finds(text, found) && !finds(text, not_found), "{text}");
    }
}

#[test]
fn finds_ids_in_lines_metadata_and_labels() {
    let ids = "0af7651916cd43dd8448eb211c80319c 550e8400-e29b-41d4-a716-446655440000 01ARZ3NDEKTSV4RRFFQ69G5FAV \
               1234567890123456789 4712 req-8f3a deadbeef brave-otter cus_NffrFeUf 10.0.3.17 1e500";
    for id in ids.split(' ') {
        let labels = Labels::from_pairs([("any", &*format!("00-{id}-01"))]);
        let none = Labels::empty();
        for text in [id.to_lowercase(), id.to_uppercase(), format!("\"{id}\"")] {
            assert!(finds(&text, &format!(r#"{{"id":"{id}"}}"#)) && !finds(&text, "other"), "{text}");
            assert!(finds_entry(&text, "", &labels, none.as_ref()), "{text}");
            assert!(finds_entry(&text, "", &none, labels.as_ref()), "{text}");
        }
    }
}

#[test]
fn logql_is_unchanged_and_its_errors_are_reported() {
    for text in [r#"{app="a"} |= "x""#, "{}", r#"100 * sum(rate({app="a"}[1m]))"#, "vector(1)"] {
        let translation = translate(text, "{}").unwrap();
        assert!(translation.is_logql);
        assert_eq!(translation.query, text);
    }
    for text in [
        "{",
        "{app",
        "{app=a}",
        r#"{app="a""#,
        r#"{app="a"} |= "#,
        r#"{app="a"} OR timeout"#,
        r#"{app="a"} x OR {app="b"}"#,
        r#"{app="a"} timeout | json"#,
        r#"{app="a"} |= "x" or y"#,
        r#"app="a"} |= "x""#,
        r#"|= "x""#,
        r#"sun(rate({app="a"}[1m]))"#,
        "sum by (app) (",
        "rate(errors[5m])",
    ] {
        assert!(translate(text, "{}").unwrap_err().message.starts_with("parse error"), "{text}");
        assert!(finds(&format!("\"{text}\""), text), "{text}");
    }
}

#[test]
fn long_searches_are_rejected() {
    assert!(translate(&"word ".repeat(MAX_TERMS), "{}").is_ok());
    assert!(translate(&"a ".repeat(MAX_TERMS + 1), "{}").unwrap_err().message.contains("limit 100"));
    assert!(translate(&"a".repeat(MAX_TEXT_BYTES + 1), "{}").unwrap_err().message.contains("limit 4096"));

    assert!(translate("(a OR b", "{}").unwrap_err().message.contains("not closed"));
    let nested = format!("{}a OR b{}", "(".repeat(1000), ")".repeat(1000));
    assert!(translate(&nested, "{}").unwrap_err().message.contains("nested"));
    let pairs: Vec<_> = (0..40).map(|i| format!("a{i} b{i}")).collect();
    assert!(translate(&pairs.join(" OR "), "{}").unwrap_err().message.contains("too complex"));
}

#[test]
fn selector_satisfies_the_limits() {
    let strict =
        Limits { behavior: Behavior::LOKI, required_labels: vec!["env".into()], ..Limits::default() };
    assert_eq!(widest_selector(&Limits::default(), &[]), "{}");
    assert_eq!(widest_selector(&strict, &[]), r#"{env=~".*", service_name=~".+"}"#);
    assert_eq!(widest_selector(&strict, &["env".into(), "job".into()]), r#"{env=~".*", job=~".+"}"#);
}

/// A search with its own evaluation, which shares no code with the translation.
#[derive(Clone, Debug)]
enum Model {
    Word(&'static str),
    Regex(&'static str),
    Equals(&'static str, u8),
    Prefix(&'static str, u8),
    Above(&'static str, u8),
    Not(Box<Model>),
    And(Box<Model>, Box<Model>),
    Or(Box<Model>, Box<Model>),
}

const WORDS: [&str; 4] = ["disk", "full", "größe", "req-7"];
const NAMES: [&str; 3] = ["status", "rank", "took"];

/// The words of a line, and the values of [`NAMES`] in the line, in metadata and in a label.
#[derive(Debug)]
struct ModelEntry {
    words: Vec<&'static str>,
    values: [Option<u8>; 3],
}

impl Model {
    fn holds(&self, entry: &ModelEntry) -> bool {
        let value = |name| entry.values[NAMES.iter().position(|other| other == name).unwrap()];
        match self {
            Self::Word(word) | Self::Regex(word) => entry.words.contains(word),
            Self::Equals(name, expected) => value(name) == Some(*expected),
            Self::Prefix(name, digit) => {
                value(name).is_some_and(|v| v.to_string().starts_with(&digit.to_string()))
            }
            Self::Above(name, bound) => value(name).is_some_and(|v| v > *bound),
            Self::Not(inner) => !inner.holds(entry),
            Self::And(left, right) => left.holds(entry) && right.holds(entry),
            Self::Or(left, right) => left.holds(entry) || right.holds(entry),
        }
    }

    /// Writes the search with only the parentheses that it needs. The bits of `style` choose among spellings.
    fn text(&self, style: u32, min_precedence: u8) -> String {
        let choose = |first, second| if style.is_multiple_of(2) { first } else { second };
        let (text, precedence) = match self {
            Self::Word(word) => (format!("{0}{word}{0}", choose("", "\"")), 3),
            Self::Regex(word) => (format!("/({word})+/"), 3),
            Self::Equals(name, value) => (format!("{name}{}{value}", choose("=", ":")), 3),
            Self::Prefix(name, digit) => (format!("{name}{}{digit}*", choose("=", ":")), 3),
            Self::Above(name, bound) => (format!("{name}{}{bound}", choose(">", ":>")), 3),
            Self::Not(inner) if matches!(**inner, Self::Not(_)) => {
                (format!("NOT {}", inner.text(style / 2, 2)), 2)
            }
            Self::Not(inner) => (format!("{}{}", choose("-", "NOT "), inner.text(style / 2, 2)), 2),
            Self::And(left, right) => {
                ([left.text(style / 2, 1), right.text(style / 3, 1)].join(choose(" ", " AND ")), 1)
            }
            Self::Or(left, right) => ([left.text(style / 2, 0), right.text(style / 3, 0)].join(" OR "), 0),
        };
        if precedence < min_precedence { format!("({text})") } else { text }
    }
}

impl ModelEntry {
    fn is_found_by(&self, text: &str) -> bool {
        let [status, rank, took] = self.values.map(|value| value.map(|value| value.to_string()));
        let line =
            self.words.join(" ").to_ascii_uppercase() + &status.map_or_default(|v| format!(" status={v}"));
        let stream = Labels::from_pairs(rank.as_deref().map(|value| ("rank", value)));
        let metadata = Labels::from_pairs(took.as_deref().map(|value| ("took", value)));
        finds_entry(text, &line, &stream, metadata.as_ref())
    }
}

fn any_value() -> impl Strategy<Value = u8> {
    prop::sample::select(&[1, 2, 12, 21][..])
}

fn any_model() -> impl Strategy<Value = Model> {
    let word = || prop::sample::select(&WORDS[..]);
    let name = || prop::sample::select(&NAMES[..]);
    let term = prop_oneof![
        word().prop_map(Model::Word),
        word().prop_map(Model::Regex),
        (name(), any_value()).prop_map(|(name, value)| Model::Equals(name, value)),
        (name(), any_value()).prop_map(|(name, value)| Model::Prefix(name, value)),
        (name(), any_value()).prop_map(|(name, value)| Model::Above(name, value)),
    ];
    term.prop_recursive(3, 8, 2, |inner| {
        prop_oneof![
            inner.clone().prop_map(|inner| Model::Not(inner.into())),
            (inner.clone(), inner.clone()).prop_map(|(left, right)| Model::And(left.into(), right.into())),
            (inner.clone(), inner).prop_map(|(left, right)| Model::Or(left.into(), right.into())),
        ]
    })
}

fn any_entry() -> impl Strategy<Value = ModelEntry> {
    let words = prop::sample::subsequence(&WORDS[..], 0..=WORDS.len());
    let values = prop::array::uniform3(prop::option::of(any_value()));
    (words, values).prop_map(|(words, values)| ModelEntry { words, values })
}

proptest! {
    #[test]
    fn search_agrees_with_a_plain_evaluation(model in any_model(), style: u32, entry in any_entry()) {
        let text = model.text(style, 0);
        prop_assert_eq!(entry.is_found_by(&text), model.holds(&entry), "{}", text);

        let terms: Vec<_> = translate(&text, "{}").unwrap().terms.into_iter().map(|term| term.text).collect();
        prop_assert_eq!(entry.is_found_by(&terms.join(" ")), model.holds(&entry), "{:?}", terms);
    }

    #[test]
    fn any_text_becomes_valid_logql_or_an_error_with_advice(text in r#"([-"“ =!<>{}()|~`\\a1.:*/]| OR |NOT |\PC|[\x00-\x1f]){0,24}"#) {
        match translate(&text, "{}") {
            Ok(Translation { is_logql: true, .. }) => {}
            Ok(_) => _ = finds(&text, ""),
            // A few negated alternatives with unusual letters can exceed the budget for filters.
            Err(error) => {
                let remedies = ["enclose it in double quotes", "Use fewer alternatives"];
                prop_assert!(remedies.iter().any(|remedy| error.message.contains(remedy)), "{}", error);
            }
        }
    }

    #[test]
    fn line_is_found_by_any_of_its_words(words in prop::collection::vec(r#"([-"'=<>{}()|\\.:,/]|[abÄß15_]{1,3}){1,6}"#, 1..5)) {
        let line = words.join(" ");
        for word in words.iter().filter(|word| !word.starts_with(['-', '/']) && !word.contains(":/") && !word.contains("=/")) {
            if translate(word, "{}").is_ok_and(|translation| !translation.is_logql) {
                prop_assert!(finds(word, &line) && finds(&word.to_ascii_uppercase(), &line), "{}", word);
            }
        }
    }
}
