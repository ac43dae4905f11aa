//! Environment variable expansion in the configuration file, compatible with Promtail's `-config.expand-env`.

/// Expands `${NAME}` and its shell-style variants, such as `${NAME:-default}`.
///
/// `$NAME` without braces is left unchanged. `$${NAME}` is an escape that yields the literal `${NAME}`, and
/// two backslashes yield one.
pub(crate) fn expand_env(text: &str, lookup: &dyn Fn(&str) -> Option<String>) -> Result<String, String> {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(offset) = rest.find(['$', '\\']) {
        out.push_str(&rest[..offset]);
        let tail = &rest[offset..];
        if let Some(after) = tail.strip_prefix("\\\\") {
            out.push('\\');
            rest = after;
        } else if let Some(after) = tail.strip_prefix("$$") {
            out.push('$');
            // The braces after `$$` are literal.
            rest = after;
            if let Some(inside) = after.strip_prefix('{') {
                out.push('{');
                rest = inside;
            }
        } else if let Some(after) = tail.strip_prefix("${") {
            let end = find_closing_brace(after).ok_or("missing closing brace")?;
            out.push_str(&evaluate(&after[..end], lookup)?);
            rest = &after[end + 1..];
        } else {
            out.push_str(&tail[..1]);
            rest = &tail[1..];
        }
    }
    out.push_str(rest);
    Ok(out)
}

fn find_closing_brace(text: &str) -> Option<usize> {
    let mut depth = 0usize;
    for (offset, byte) in text.bytes().enumerate() {
        match byte {
            b'{' => depth += 1,
            b'}' if depth == 0 => return Some(offset),
            b'}' => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Evaluates the expression between `${` and `}`.
///
/// The operators are Bash's, with Promtail's deviations: `:?` supplies a default instead of failing, `:+` has
/// no effect, and prefixes, suffixes and search strings are literals rather than patterns.
fn evaluate(expression: &str, lookup: &dyn Fn(&str) -> Option<String>) -> Result<String, String> {
    if let Some(name) = expression.strip_prefix('#') {
        return Ok(lookup(name).unwrap_or_default().chars().count().to_string());
    }
    let len = expression.bytes().take_while(|b| b.is_ascii_alphanumeric() || *b == b'_').count();
    let (name, modifier) = expression.split_at(len);
    if name.is_empty() {
        return Err("missing closing brace".into());
    }
    let value = lookup(name).unwrap_or_default();
    let or_default = |default: &str| {
        if value.is_empty() { expand_env(default, lookup) } else { Ok(value.clone()) }
    };
    let split_replacement = |text: &str| {
        text.split_once('/').map_or((text.to_owned(), String::new()), |(a, b)| (a.into(), b.into()))
    };
    Ok(match modifier.as_bytes() {
        [] => value,
        [b':', b'-' | b'=' | b'?', ..] => return or_default(&modifier[2..]),
        [b'=', ..] => return or_default(&modifier[1..]),
        [b':', b'+', ..] => value,
        [b'^', b'^', ..] => value.to_uppercase(),
        [b'^', ..] => map_first_char(&value, |c| c.to_uppercase().collect()),
        [b',', b',', ..] => value.to_lowercase(),
        [b',', ..] => map_first_char(&value, |c| c.to_lowercase().collect()),
        [b':', ..] => substring(&value, &modifier[1..]),
        [b'#', b'#', ..] => value.strip_prefix(&modifier[2..]).unwrap_or(&value).to_owned(),
        [b'#', ..] => value.strip_prefix(&modifier[1..]).unwrap_or(&value).to_owned(),
        [b'%', b'%', ..] => value.strip_suffix(&modifier[2..]).unwrap_or(&value).to_owned(),
        [b'%', ..] => value.strip_suffix(&modifier[1..]).unwrap_or(&value).to_owned(),
        [b'/', b'/', ..] => {
            let (from, to) = split_replacement(&modifier[2..]);
            if from.is_empty() { value } else { value.replace(&from, &to) }
        }
        [b'/', ..] => {
            let (from, to) = split_replacement(&modifier[1..]);
            value.replacen(&from, &to, 1)
        }
        _ => return Err("missing closing brace".into()),
    })
}

fn map_first_char(text: &str, map: impl Fn(char) -> String) -> String {
    let mut chars = text.chars();
    chars.next().map(|c| map(c) + chars.as_str()).unwrap_or_default()
}

/// Returns the characters selected by `OFFSET` or `OFFSET:LENGTH`, or all if `OFFSET` is not a number.
fn substring(text: &str, range: &str) -> String {
    let (from, length) = range.split_once(':').unwrap_or((range, ""));
    let Ok(from) = from.trim().parse::<i64>() else { return text.to_owned() };
    let chars: Vec<char> = text.chars().collect();
    let count = chars.len() as i64;
    let from = if from < 0 { (count + from).max(0) } else { from.min(count) };
    let to = match length.trim().parse::<i64>() {
        Ok(length) if length < 0 => (count + length).max(from),
        Ok(length) => (from.saturating_add(length)).min(count),
        Err(_) => count,
    };
    chars[from as usize..to as usize].iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_like_promtail() {
        let lookup = |name: &str| (name == "A").then(|| "staging".to_owned());
        for (text, expected) in [
            ("${A} ${B:-x} ${B=y} ${A:-x}", "staging x y staging"),
            ("$A $${A} ${A^^} ${B:x}|${A:x}", "$A ${A} STAGING |staging"),
            ("${A:1:2} ${A#sta} ${A/g/G}", "ta ging staGing"),
            (r"a\\b \d ${B:?z} ${A:+x}", r"a\b \d z staging"),
        ] {
            assert_eq!(expand_env(text, &lookup).unwrap(), expected, "{text}");
        }
        assert!(expand_env("${A-x}", &lookup).unwrap_err().contains("missing closing brace"));
    }
}
