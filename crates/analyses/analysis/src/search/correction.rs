//! Suggests a valid query for LogQL with a common mistake.

use std::sync::LazyLock;

use regex::{Captures, Regex};

use super::{MAX_TEXT_BYTES, parse_after_logql};

/// Matches a string literal, so that no repair applies inside one.
const STRING: &str = r#"(?<string>"(?:[^"\\]|\\.)*"|`[^`]*`)"#;

/// Each mistake and its replacement, in the order in which they are tried.
const REPAIRS: [(&str, &str); 12] = [
    // Single quotes.
    (r#"'(?<text>[^'"]*)'"#, r#""$text""#),
    // A regular expression whose backslashes are not doubled.
    (r#""(?<text>(?:[^"`\\]*\\[^"`\\])+[^"`\\]*)""#, "`$text`"),
    // The operators of other languages in a selector.
    (r"(?<name>[{,]\s*\w+)\s*(?:==|:)\s*", "$name="),
    // A label value without quotes.
    (r#"(?<matcher>[{,]\s*\w+\s*(?:=~|!~|!=|=))\s*(?<value>[^\s"`,}~]+)"#, r#"$matcher"$value""#),
    // Matchers without a comma.
    (r#"(?<first>[{,]\s*\w+\s*[=!~]+\s*"[^"]*")\s+(?i:and\s+)?(?<second>\w+\s*[=!])"#, "$first, $second"),
    // A wildcard instead of a regular expression.
    (r#"~\s*"\*(?<text>[^"*]*)\*?""#, r#"~".*$text.*""#),
    // A line filter in the words of another language.
    (
        r#"\|\s*(?:grep|search|contains)\s+|(?i:\band)\s+(?<text>"[^"]*")|\|\s*(?<bare>"[^"]*")"#,
        "|= $text$bare",
    ),
    (r"\|\s*(?:where|filter)\s+", "| "),
    // A line filter or a label filter without quotes.
    (
        r"(?<operator>\|[=~]\s*|\|\s*\w+\s*!?=\s*)(?<text>[A-Za-z][\w.-]*)(?<end>[\s\[]|$)",
        r#"$operator"$text"$end"#,
    ),
    // Stages that LogQL lacks, because they are parameters of the request.
    (r"\s*\|\s*(?:limit|head|tail)\s+\d+", ""),
    // An aggregation without a range.
    (r#"(?<call>(?:rate|_over_time)\s*\((?:"(?:[^"\\]|\\.)*"|[^"()\[])+)\)"#, "$call [5m])"),
    // A grouping that belongs to a sum.
    (
        r"^(?<call>(?:rate|count_over_time|bytes_\w+)\s*\(.*\))\s*(?<grouping>by\s*\([^)]*\))$",
        "sum $grouping ($call)",
    ),
];

static MISTAKES: LazyLock<[Regex; REPAIRS.len()]> = LazyLock::new(|| {
    REPAIRS.map(|(mistake, _)| Regex::new(&format!("{mistake}|{STRING}")).expect("the expressions are valid"))
});

/// Returns a valid query that `text` probably means. A pipeline without a selector gets `default_selector`.
pub(super) fn suggest(text: &str, default_selector: &str) -> Option<String> {
    if text.len() > MAX_TEXT_BYTES {
        return None;
    }

    let mut query = close_brackets(text);
    if query.starts_with('|') {
        query = format!("{default_selector} {query}");
    }
    if is_valid(&query) {
        return Some(query);
    }

    for (mistake, (_, replacement)) in MISTAKES.iter().zip(REPAIRS) {
        let repaired =
            mistake.replace_all(&query, |found: &Captures<'_>| repair(found, replacement)).into_owned();
        if repaired != query && is_valid(&repaired) {
            return Some(repaired);
        }
        query = repaired;
    }
    parse_after_logql(&query).is_some_and(|search| search.is_ok()).then_some(query)
}

fn is_valid(query: &str) -> bool {
    skald_logql::parse(query).is_ok()
}

fn repair(found: &Captures<'_>, replacement: &str) -> String {
    let is_string_literal = found.name("string").is_some();
    let template = if is_string_literal { "$string" } else { replacement };

    let mut text = String::new();
    found.expand(template, &mut text);
    text
}

/// Closes the quotes and brackets that are open at the end of `text`, and a selector that is open at a pipe.
pub(super) fn close_brackets(text: &str) -> String {
    let mut closed = String::new();
    // The stack of closing quotes and brackets that are still missing, innermost last.
    let mut expected = Vec::new();

    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        let innermost = expected.last().copied();
        if innermost == Some('}') && character == '|' && closed.ends_with(' ') {
            closed.insert(closed.len() - 1, '}');
            expected.pop();
        }
        closed.push(character);

        match character {
            '\\' if innermost == Some('"') => closed.extend(characters.next()),
            _ if innermost == Some(character) => {
                expected.pop();
            }
            _ if matches!(innermost, Some('"' | '`' | '\'')) => {}
            '"' | '`' | '\'' => expected.push(character),
            '(' => expected.push(')'),
            '[' => expected.push(']'),
            '{' => expected.push('}'),
            _ => {}
        }
    }

    closed.extend(expected.iter().rev());
    closed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrects_common_mistakes() {
        for (text, expected) in [
            ("{app=api, env=~prod|test}", r#"{app="api", env=~"prod|test"}"#),
            (r#"{app='api'} |= "it's 'a'""#, r#"{app="api"} |= "it's 'a'""#),
            (r#"{app=="api" and env="prod""#, r#"{app="api", env="prod"}"#),
            (r#"{app="api" |= "x"#, r#"{app="api"} |= "x""#),
            (r#"{app=~"*api*"}"#, r#"{app=~".*api.*"}"#),
            (r#"{app="api"} |~ "took \d+""#, r#"{app="api"} |~ `took \d+`"#),
            (r#"{app="api"} | grep timeout | limit 5"#, r#"{app="api"} |= "timeout""#),
            (r#"{app="api"} |= "a" AND "b""#, r#"{app="api"} |= "a" |= "b""#),
            (r#"{app="api"} | json | where level=error"#, r#"{app="api"} | json | level="error""#),
            (r#"|= "a""#, r#"{} |= "a""#),
            ("{app=api} timeout", r#"{app="api"} timeout"#),
            (r#"rate({app="api"}) by (pod)"#, r#"sum by (pod) (rate({app="api"} [5m]))"#),
        ] {
            assert!(!is_valid(text), "{text}");
            assert_eq!(suggest(text, "{}").as_deref(), Some(expected), "{text}");
        }
    }

    #[test]
    fn suggests_nothing_for_an_unknown_mistake() {
        assert_eq!(suggest(r#"{app="api"} | stats count() by pod"#, "{}"), None);
    }
}
