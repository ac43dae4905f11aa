use proptest::prelude::*;
use skald_logql::LogQuery;
use skald_model::limits::Behavior;
use skald_model::{Labels, LabelsRef};

use super::*;

fn finds_entry(text: &str, line: &str, stream: &Labels, metadata: LabelsRef<'_>) -> bool {
    let Translation { query, is_logql, .. } = translate(text, "{}").unwrap();
    let Expr::Log(log) = skald_logql::parse(&query).unwrap() else { panic!("{query}") };
    let compiled = LogQuery::compile(&log);
    assert!(!is_logql && compiled.deferred_error.is_none(), "{query}");
    compiled.predicate.matches(line.as_bytes())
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
        (r#""out of" -"a b" -c"#, r#" |~ "(?i)out of" !~ "(?i)a b" !~ "(?i)c""#),
        ("req-8f3a -404 -9", r#" |= anywhere("req-8f3a") != anywhere("404") |= "-9""#),
        ("status!=200 took > 2s", r#" != field("status=200") |= field("took>2s")"#),
        ("level=error", r#" |= field("level=error") or field("detected_level=error")"#),
        ("main()", r#" |~ "(?i)main\\(\\)""#),
    ] {
        assert_eq!(
            translate(text, "{}").unwrap(),
            Translation { query: format!("{{}}{stages}"), is_logql: false, selector: Some("{}".into()) }
        );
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
        r#"{app="a"} timeout"#,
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
}

#[test]
fn selector_satisfies_the_limits() {
    let strict =
        Limits { behavior: Behavior::LOKI, required_labels: vec!["env".into()], ..Limits::default() };
    assert_eq!(widest_selector(&Limits::default(), &[]), "{}");
    assert_eq!(widest_selector(&strict, &[]), r#"{env=~".*", service_name=~".+"}"#);
    assert_eq!(widest_selector(&strict, &["env".into(), "job".into()]), r#"{env=~".*", job=~".+"}"#);
}

proptest! {
    #[test]
    fn any_text_becomes_valid_logql_or_a_syntax_error(text in r#"([-"“ =!<>{}()|~`\\a1.]|\PC|[\x00-\x1f]){0,24}"#) {
        match translate(&text, "{}") {
            Ok(Translation { is_logql: true, .. }) => {}
            Ok(_) => _ = finds(&text, ""),
            Err(error) => prop_assert!(LOGQL.is_match(text.trim().as_bytes()), "{}", error),
        }
    }

    #[test]
    fn line_is_found_by_any_of_its_words(words in prop::collection::vec(r#"([-"'=<>{}()|\\.:,]|[abÄß15_]{1,3}){1,6}"#, 1..5)) {
        let line = words.join(" ");
        for word in words.iter().filter(|word| !word.starts_with('-')) {
            if translate(word, "{}").is_ok_and(|translation| !translation.is_logql) {
                prop_assert!(finds(word, &line) && finds(&word.to_ascii_uppercase(), &line), "{}", word);
            }
        }
    }
}
