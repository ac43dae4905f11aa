//! What the process log says about a query.
//!
//! Skald's own log is often collected into Skald. If it quoted what a query searches for, the query would then find
//! that line, and an alerting rule would fire on its own evaluation.

/// The log has at most this many bytes of a query.
const MAX_LOGGED_BYTES: usize = 4 << 10;

/// Returns `query` with `"…"` for each string outside of its stream selectors.
pub(crate) fn without_search_terms(query: &str) -> String {
    let mut rest = &query[..query.floor_char_boundary(MAX_LOGGED_BYTES)];
    let mut result = String::new();
    let mut is_in_selector = false;

    while let Some(start) = rest.find(['"', '`']) {
        let (code, from_string) = rest.split_at(start);
        if let Some(brace) = code.rfind(['{', '}']) {
            is_in_selector = code[brace..].starts_with('{');
        }

        let (string, after) = from_string.split_at(string_len(from_string.as_bytes()));
        result.push_str(code);
        result.push_str(if is_in_selector { string } else { "\"…\"" });
        rest = after;
    }
    result + rest
}

/// Returns the length of the string at the start of `text`, with its quotes. An unterminated one takes all of `text`.
fn string_len(text: &[u8]) -> usize {
    let quote = text[0];
    let mut position = 1;
    while position < text.len() && text[position] != quote {
        let is_escape = quote == b'"' && text[position] == b'\\';
        position += if is_escape { 2 } else { 1 };
    }
    text.len().min(position + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_only_the_strings_of_selectors() {
        for (query, expected) in [
            (r#"{a="}", b=`x`} |= "{\"é" != `\` | c="d""#, r#"{a="}", b=`x`} |= "…" != "…" | c="…""#),
            (
                r#"rate({a="1"} |= "x" [5m]) / rate({a="2"}[5m])"#,
                r#"rate({a="1"} |= "…" [5m]) / rate({a="2"}[5m])"#,
            ),
            (r#"{a="1"} |= "cut \"#, r#"{a="1"} |= "…""#),
        ] {
            assert_eq!(without_search_terms(query), expected);
        }
    }
}
