//! Tests of Loki's template functions and of their resource limits.

use skald_gotext::Budget;
use skald_model::{Labels, LabelsRef};

use super::*;
use crate::pipeline::EntryState;

const BUDGET: Budget = Budget { steps: 1_000_000, depth: Budget::MAX_DEPTH, bytes: 16 << 20 };

fn render(text: &str) -> Result<String, String> {
    render_with_budget(text, BUDGET)
}

fn render_with_budget(text: &str, budget: Budget) -> Result<String, String> {
    let template = parse("line", text).map_err(|e| e.to_string())?;
    let mut labels = EntryState::default();
    labels.start_entry(&Labels::from_pairs([("a", "x"), ("n", "12")]), LabelsRef::EMPTY);
    let mut out = vec![];
    let cancellation = Cancellation::default();
    let timestamp = 1_768_449_663_427_968_236;
    let entry = TemplateEntry { line: b"the line", timestamp, cancellation: &cancellation };
    execute(&template, &labels, entry, &mut Meter::new(budget), &mut out).map_err(|e| e.to_string())?;
    Ok(String::from_utf8_lossy(&out).into_owned())
}

#[test]
fn renders_loki_functions() {
    for (text, expected) in [
        (r#"{{.a}}-{{ .nosuch }}-{{ . }}"#, "x--map[a:x n:12]"),
        (r#"{{ __line__ | upper }} {{ __timestamp__ | unixEpochMillis }}"#, "THE LINE 1768449663427"),
        (r#"{{ __timestamp__ | date "2006-01-02" }}"#, "2026-01-15"),
        (r#"{{ regexReplaceAll "(a)(b)?" "ab a" "<$2$1>" }}"#, "<ba> <a>"),
        (r#"{{ regexReplaceAllLiteral "a" "ba" "$1" }} {{ count "a." "abaca" }}"#, "b$1 2"),
        (r#"{{ urlencode "a b&c" }} {{ urldecode "a%20b" }}"#, "a+b%26c a b"),
        (r#"{{ duration "1m30s" }} {{ bytes "2KB" }}"#, "90 2000"),
        (r#"{{ alignLeft 4 "ab" }}|{{ alignRight 4 "ab" }}|{{ alignRight 1 "ab" }}"#, "ab  |  ab|b"),
        (r#"{{ unixToTime "1768449663" | unixEpochNanos }}"#, "1768449663000000000"),
        (
            r#"{{ toDateInZone "2006-01-02 15:04" "Europe/Rome" "2026-07-15 12:30" | unixEpoch }}"#,
            "1784111400",
        ),
    ] {
        assert_eq!(render(text).as_deref(), Ok(expected), "{text}");
    }
}

#[test]
fn regex_functions_are_charged_to_budget() {
    let budget = Budget { steps: 50_000, ..BUDGET };
    let text = r#"{{ range 9999 }}{{ $x := count "\\pL{20}" "" }}{{ end }}"#;
    let error = render_with_budget(text, budget).unwrap_err();
    assert!(error.contains("steps"), "{error}");
    let error =
        render(r#"{{ regexReplaceAll ".*" (repeat 999999 "x") "$0$0$0$0$0$0$0$0$0$0$0$0$0$0$0$0$0$0" }}"#);
    assert!(error.unwrap_err().contains("bytes"));
}
