//! Reads the console format of structlog, in which Airflow 3 writes to its standard output:
//!
//! ```text
//! 2027-01-04T15:22:51.786119Z [error    ] Task failed with exception     [task] dag_id=nightly error_detail=[{'exc_type': 'ValueError', …}]
//! ```
//!
//! A value is a word, or else what Python's `repr` makes of it.

use super::fields::{Fields, array_text, split_key, split_quoted};
use crate::pattern::Pattern;

/// The message may have words in brackets too, so this many are tried as the name of the logger.
const MAX_CANDIDATES: usize = 8;

static HEADER: Pattern =
    Pattern::new(r"^\d{4}-\d\d-\d\d[T ][\d:.]{8,18}(?:Z|[+-]\d\d:\d\d)? \[([a-z]{4,9}) *\] ");
static LOGGER: Pattern = Pattern::new(r" \[[\w.-]+\](?: |$)");

/// Returns the fields of `line`, with its message as `event`. Returns `None` if it has another format, or names no logger.
pub(super) fn parse(line: &str) -> Option<Fields> {
    let rest = &line[HEADER.find(line)?.end..];
    LOGGER.find_all(rest).take(MAX_CANDIDATES).find_map(|logger| {
        let mut fields = Fields::default();
        fields.push("event".to_owned(), rest[..logger.start].trim_end().to_owned());
        fields.push("level".to_owned(), HEADER.capture(line)?.to_owned());

        let mut pairs = &rest[logger.end..];
        while !pairs.is_empty() {
            let (name, after) = split_key(pairs)?;
            let (value, after) = split_value(after)?;
            fields.push(name.to_owned(), value);
            pairs = after.trim_start_matches(' ');
        }
        Some(fields)
    })
}

/// Returns the text of the value with which `text` begins, and the rest. The value is read as JSON with Python's quotes and constants.
fn split_value(text: &str) -> Option<(String, &str)> {
    let mut json = String::new();
    let mut depth = 0usize;
    let mut rest = text;
    while let Some(next) = rest.chars().next().filter(|next| *next != ' ' || depth > 0) {
        if let Some((string, after)) = split_string(rest) {
            if json.is_empty() {
                return Some((string, after));
            }
            json += &serde_json::to_string(&string).ok()?;
            rest = after;
            continue;
        }

        let constants = [("None", "null"), ("True", "true"), ("False", "false")];
        let own = &rest[..next.len_utf8()];
        let (word, same) =
            constants.into_iter().find(|(word, _)| rest.starts_with(word)).unwrap_or((own, own));
        json += same;
        rest = &rest[word.len()..];
        match next {
            '[' | '{' | '(' | '<' => depth += 1,
            ']' | '}' | ')' | '>' => depth = depth.saturating_sub(1),
            '\'' | '"' | '\n' => return None,
            _ => {}
        }
    }

    let items: Vec<_> = serde_json::from_str(&json).unwrap_or_default();
    Some((array_text("", &items).unwrap_or_else(|| text[..text.len() - rest.len()].to_owned()), rest))
}

/// Returns the contents of the Python string with which `text` begins, and the rest.
pub fn split_string(text: &str) -> Option<(String, &str)> {
    split_quoted(text, |_| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "2027-01-04T15:23:00.790678Z [info     ] ";

    #[test]
    fn reads_the_values_that_python_writes() {
        let pairs = r#"exit_code=<Negsignal.SIGKILL: -9> query= run_id='Bob\'s "re-run" [x] a=b' ti_id=UUID('01a2') state=None"#;
        let fields = parse(&format!("{HEAD}Workload finished              [supervisor] {pairs}")).unwrap();
        let expected = [
            "Workload finished",
            "info",
            "<Negsignal.SIGKILL: -9>",
            "",
            r#"Bob's "re-run" [x] a=b"#,
            "UUID('01a2')",
            "None",
        ];
        assert_eq!(Vec::from_iter(fields.iter().map(|(_, value)| value)), expected);
    }

    #[test]
    fn brackets_in_the_message_are_no_logger() {
        let message =
            "Setting external_executor_id for <TaskInstance: a.b manual__1 [queued] ti_id=01a2> to 2";
        let fields = parse(&format!("{HEAD}{message} [airflow.jobs] loc=runner.py:1643")).unwrap();
        assert_eq!(fields.get("event"), Some(message));
    }

    proptest::proptest! {
        #[test]
        fn no_value_panics(pairs in r#"(a=|[ '"\\\[\]{}é]|None|\\x1|\\u00e){0,16}"#) {
            parse(&format!("{HEAD}done [task] {pairs}"));
        }
    }
}
