//! Expands environment variables in a configuration file, for `-config.expand-env`.

use std::collections::BTreeSet;

use crate::yaml::{self, Node};

/// Maximum nesting depth of references in defaults.
const MAX_DEPTH: usize = 32;

/// The characters from which on YAML drops text without an error, each with a substitute that means nothing to YAML.
const INDICATORS: [(&str, &str); 3] = [("#", "\u{e000}"), ("!", "\u{e001}"), ("&", "\u{e002}")];

/// The syntax of references. All dialects expand `${NAME}` and its shell-style variants, such as `${NAME:-default}`,
/// and turn `$$` into `$`. Any other dollar is text, because it may be a part of a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// Ignores the substring operator in `${NAME:1:2}`. Braces that hold no valid reference, such as `${...}` in a
    /// comment, are left unchanged.
    Server,
    /// Also expands `$NAME`, as the server did up to version 0.4. It tells where that version has stored its data.
    Braceless,
    /// Turns two backslashes into one, as Promtail does.
    Collector,
}

/// Why a file cannot be expanded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The reference in this line is malformed.
    #[error("line {0}: missing closing brace; expected ${{NAME}} or ${{NAME:-default}}")]
    Malformed(usize),
    /// YAML would drop a part of the value of this variable.
    #[error(
        "YAML reads a #, ! or & in the value of {0} as a comment, a tag or an anchor, and would cut the value; \
         write '${{{0}}}' in single quotes, or remove the comment from the value"
    )]
    Cut(String),
}

/// The result of [`expand`].
#[derive(Debug)]
pub struct Expanded {
    /// The text without references.
    pub text: String,
    /// One message for each variable that is unset and has no default, and so became the empty string, for each
    /// ambiguous reference, and for the first pair of backslashes that became one.
    pub warnings: Vec<String>,
    /// The first line that has the name of a set variable after a dollar, but without braces.
    pub braceless_line: Option<usize>,
}

/// Expands the references in `text`. `lookup` returns the value of a variable.
///
/// # Errors
/// Fails if a reference is malformed, or if YAML would cut its value.
pub fn expand(
    text: &str,
    dialect: Dialect,
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Result<Expanded, Error> {
    let mut expander = Expander::new(dialect, lookup);
    let expanded = expander.expand(text)?;
    if let Some(name) = expander.used.iter().find(|name| is_cut(name, text, &expanded, dialect, lookup)) {
        return Err(Error::Cut(name.clone()));
    }

    // A longer run of backslashes shows that the author knows of the rule.
    let has_lone_pair = |line: &str| line.split(|c| c != '\\').any(|run| run.len() == 2);
    let halved_line = if dialect == Dialect::Collector { text.lines().position(has_lone_pair) } else { None };
    let backslashes = halved_line.map(|index| {
        format!("line {}: expansion turns two backslashes into one; write four to keep two", index + 1)
    });

    let warnings = expander.unset.iter().map(|name| {
        format!("variable {name} is not set and expands to nothing; set it, or write ${{{name}:-default}}")
    });
    let ambiguous = expander.ambiguous.iter().map(|expression| {
        let (name, _) = split_name(expression);
        format!(
            "${{{name}-…}} is not set and expands to the text after its first hyphen; set the variable, or write \
             ${{{name}:-default}} for a default"
        )
    });
    let warnings = warnings.chain(ambiguous).chain(backslashes).collect();
    let braceless_line =
        text.lines().position(|line| has_braceless_name(line, lookup)).map(|index| index + 1);
    Ok(Expanded { text: expanded, warnings, braceless_line })
}

/// Returns `true` if the document `expanded` would read differently if the [`INDICATORS`] in the variable `name` were text.
fn is_cut(
    name: &str,
    text: &str,
    expanded: &str,
    dialect: Dialect,
    lookup: &dyn Fn(&str) -> Option<String>,
) -> bool {
    let value = lookup(name).unwrap_or_default();
    let shielded =
        INDICATORS.iter().fold(value.clone(), |text, (real, substitute)| text.replace(real, substitute));
    // A value with several lines is a piece of YAML, which may have comments.
    if shielded == value || value.contains('\n') {
        return false;
    }

    let shielded_lookup = |other: &str| if other == name { Some(shielded.clone()) } else { lookup(other) };
    let Ok(reference) = Expander::new(dialect, &shielded_lookup).expand(text) else { return false };
    let read = |document: &str| Some(scalars(&yaml::parse_first(document, yaml::Options::default()).ok()?));
    read(&reference).is_some_and(|intended| read(expanded) != Some(intended))
}

/// Returns the keys and values at or below `node`, with the [`INDICATORS`] in place of their substitutes.
fn scalars(node: &Node) -> Vec<String> {
    let restore = |text: &str| {
        INDICATORS.iter().fold(text.to_owned(), |text, (real, substitute)| text.replace(substitute, real))
    };
    let children = node.items().iter().chain(node.pairs().iter().flat_map(|(key, value)| [key, value]));
    node.as_str().map(restore).into_iter().chain(children.flat_map(scalars)).collect()
}

/// Returns `true` if `line` has `$NAME` outside a comment, and that variable is set.
fn has_braceless_name(line: &str, lookup: &dyn Fn(&str) -> Option<String>) -> bool {
    let setting = line.split(" #").next().unwrap_or_default().replace("$$", "");
    !setting.starts_with('#') && setting.split('$').skip(1).any(|after| lookup(split_name(after).0).is_some())
}

/// A `${NAME}` in a document that was not expanded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reference<'a> {
    /// The name of the variable.
    pub name: &'a str,
    /// The line of the value.
    pub line: usize,
}

/// Returns the references in the values at or below `node`.
pub fn find_references(node: &Node) -> Vec<Reference<'_>> {
    let mut references: Vec<_> = node.items().iter().flat_map(find_references).collect();
    for after in node.as_str().unwrap_or_default().split("${").skip(1) {
        let (name, rest) = split_name(after);
        if name.starts_with(|c: char| c.is_ascii_alphabetic()) && rest.contains('}') {
            references.push(Reference { name, line: node.line() });
        }
    }

    for (key, value) in node.pairs() {
        let mut nested = find_references(value);
        // Under these keys, a name with lowercase letters, such as `${pod}`, is taken for a regex capture group.
        if matches!(key.as_str(), Some("replacement" | "target_label" | "template")) {
            nested.retain(|reference| !reference.name.contains(char::is_lowercase));
        }
        references.extend(nested);
    }
    references
}

struct Expander<'a> {
    dialect: Dialect,
    lookup: &'a dyn Fn(&str) -> Option<String>,
    used: BTreeSet<String>,
    unset: BTreeSet<String>,
    /// Expressions that look like a name with a hyphen, and were read as a name with a default.
    ambiguous: BTreeSet<String>,
}

impl<'a> Expander<'a> {
    fn new(dialect: Dialect, lookup: &'a dyn Fn(&str) -> Option<String>) -> Self {
        Self { dialect, lookup, used: BTreeSet::new(), unset: BTreeSet::new(), ambiguous: BTreeSet::new() }
    }

    fn expand(&mut self, text: &str) -> Result<String, Error> {
        let mut out = String::with_capacity(text.len());
        let mut rest = text;

        while let Some(offset) = rest.find(['$', '\\']) {
            out.push_str(&rest[..offset]);
            let tail = &rest[offset..];
            let before = &text[..text.len() - tail.len()];

            let Some(after) = self.expand_one(tail, &mut out) else {
                return Err(Error::Malformed(before.split('\n').count()));
            };
            rest = after;
        }
        Ok(out + rest)
    }

    /// Expands the reference or escape at the start of `text`. Returns the text after it, or `None` if it is malformed.
    fn expand_one<'t>(&mut self, text: &'t str, out: &mut String) -> Option<&'t str> {
        match (text.as_bytes(), self.dialect) {
            ([b'$', b'$', ..], _) | ([b'\\', b'\\', ..], Dialect::Collector) => {
                out.push_str(&text[..1]);
                Some(&text[2..])
            }
            ([b'$', b'{', ..], _) => {
                let end = 2 + find_closing_brace(&text[2..])?;
                match self.evaluate(&text[2..end]) {
                    Some(value) => out.push_str(&value),
                    None if self.dialect != Dialect::Collector => out.push_str(&text[..=end]),
                    None => return None,
                }
                Some(&text[end + 1..])
            }
            ([b'$', b'a'..=b'z' | b'A'..=b'Z' | b'_', ..], Dialect::Braceless) => {
                let (name, rest) = split_name(&text[1..]);
                out.push_str(&(self.lookup)(name).unwrap_or_default());
                Some(rest)
            }
            _ => {
                out.push_str(&text[..1]);
                Some(&text[1..])
            }
        }
    }

    /// Evaluates the expression between `${` and `}`. Returns `None` if it is not a valid reference.
    fn evaluate(&mut self, expression: &str) -> Option<String> {
        // `${#NAME}` is the length of the value.
        if let Some(name) = expression.strip_prefix('#') {
            return Some((self.lookup)(name).unwrap_or_default().chars().count().to_string());
        }

        let (name, modifier) = split_name(expression);
        if name.is_empty() {
            return None;
        }

        // Kubernetes allows hyphens in names, so `${data-dir}` is either that variable, or `data` with a default.
        if self.dialect != Dialect::Collector && modifier.starts_with('-') {
            if let Some(value) = (self.lookup)(expression) {
                self.used.insert(expression.to_owned());
                return Some(value);
            }
            if name.contains(char::is_lowercase) && (self.lookup)(name).is_none() {
                self.ambiguous.insert(expression.to_owned());
            }
        }

        self.used.insert(name.to_owned());
        let value = (self.lookup)(name);
        // In Promtail, `:?` supplies a default instead of failing.
        let operators: &[&str] = match self.dialect {
            Dialect::Server | Dialect::Braceless => &[":-", ":=", "=", "-"],
            Dialect::Collector => &[":-", ":=", "=", ":?"],
        };
        if let Some(default) = operators.iter().find_map(|operator| modifier.strip_prefix(operator)) {
            return match value {
                Some(value) if !value.is_empty() => Some(value),
                _ => self.expand(default).ok(),
            };
        }

        if value.is_none() {
            self.unset.insert(name.to_owned());
        }

        let value = value.unwrap_or_default();
        // In a Loki configuration, `${PORT:3100}` is a typo for `${PORT:-3100}`, so it must not select a substring.
        if self.dialect != Dialect::Collector && modifier.starts_with(':') {
            return Some(value);
        }
        modify(value, modifier)
    }
}

/// Splits `text` after the name of the variable with which it starts.
fn split_name(text: &str) -> (&str, &str) {
    let length = text.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || *byte == b'_').count();
    text.split_at(length)
}

/// Returns the offset of the first unmatched `}`, or `None` if there is none or braces are nested too deeply.
fn find_closing_brace(text: &str) -> Option<usize> {
    let mut depth = 0usize;
    for (offset, byte) in text.bytes().enumerate() {
        match byte {
            b'{' if depth == MAX_DEPTH => return None,
            b'{' => depth += 1,
            b'}' if depth == 0 => return Some(offset),
            b'}' => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Applies one of Bash's operators. As in Promtail, `:+` has no effect, and operands are literals rather than patterns.
fn modify(value: String, modifier: &str) -> Option<String> {
    Some(match modifier.as_bytes() {
        [] => value,
        [b':', b'+', ..] => value,
        [b'^', b'^', ..] => value.to_uppercase(),
        [b'^', ..] => map_first_char(&value, |c| c.to_uppercase().collect()),
        [b',', b',', ..] => value.to_lowercase(),
        [b',', ..] => map_first_char(&value, |c| c.to_lowercase().collect()),
        [b':', ..] => substring(&value, &modifier[1..]),
        [b'#', b'#', ..] => value.trim_prefix(&modifier[2..]).to_owned(),
        [b'#', ..] => value.trim_prefix(&modifier[1..]).to_owned(),
        [b'%', b'%', ..] => value.trim_suffix(&modifier[2..]).to_owned(),
        [b'%', ..] => value.trim_suffix(&modifier[1..]).to_owned(),
        [b'/', b'/', ..] => {
            let (from, to) = modifier[2..].split_once('/').unwrap_or((&modifier[2..], ""));
            if from.is_empty() { value } else { value.replace(from, to) }
        }
        [b'/', ..] => {
            let (from, to) = modifier[1..].split_once('/').unwrap_or((&modifier[1..], ""));
            value.replacen(from, to, 1)
        }
        _ => return None,
    })
}

fn map_first_char(text: &str, map: impl Fn(char) -> String) -> String {
    let mut chars = text.chars();
    chars.next().map_or_default(|c| map(c) + chars.as_str())
}

/// Returns the characters selected by `OFFSET` or `OFFSET:LENGTH`, or all if `OFFSET` is not a number.
/// As in Bash, negative numbers count from the end.
fn substring(text: &str, range: &str) -> String {
    let (from, length) = range.split_once(':').unwrap_or((range, ""));
    let Ok(from) = from.trim().parse::<i64>() else { return text.to_owned() };

    let chars: Vec<char> = text.chars().collect();
    let count = chars.len() as i64;
    let from = if from < 0 { (count + from).max(0) } else { from.min(count) };
    let to = match length.trim().parse::<i64>() {
        Ok(length) if length < 0 => (count + length).max(from),
        Ok(length) => from.saturating_add(length).min(count),
        Err(_) => count,
    };

    chars[from as usize..to as usize].iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lookup(name: &str) -> Option<String> {
        (name == "A").then(|| "staging".to_owned())
    }

    #[test]
    fn expands_each_dialect() {
        for (dialect, text, expected) in [
            (Dialect::Collector, "${A} ${B:-x} ${B=y} ${A:-x}", "staging x y staging"),
            (Dialect::Collector, "$A $${A} ${A^^} ${B:x}|${A:x}", "$A ${A} STAGING |staging"),
            (Dialect::Collector, "${A:1:2} ${A#sta} ${A/g/G}", "ta ging staGing"),
            (Dialect::Collector, r"a\\b \d ${B:?z} ${A:+x}", r"a\b \d z staging"),
            (Dialect::Server, r"$A ${A:31} ${B:-${A}} 5$ $1 $$A \\", r"$A staging staging 5$ $1 $A \\"),
            (Dialect::Server, "blue$heron42 ${B:-x$y}", "blue$heron42 x$y"),
            (Dialect::Braceless, "$A x$B ${A}", "staging x staging"),
        ] {
            assert_eq!(expand(text, dialect, &lookup).unwrap().text, expected, "{text}");
        }
    }

    #[test]
    fn warns_of_halved_backslashes() {
        let warnings = |text, dialect| expand(text, dialect, &lookup).unwrap().warnings;
        assert!(warnings("a\nCORP\\\\dan", Dialect::Collector)[0].starts_with("line 2: "));
        assert!(warnings(r"\d CORP\\\\dan", Dialect::Collector).is_empty());
        assert!(warnings(r"CORP\\dan", Dialect::Server).is_empty());
    }

    #[test]
    fn name_with_hyphen_is_used_or_reported() {
        let lookup = |name: &str| (name == "data-dir").then(|| "/data".to_owned());
        let Expanded { text, warnings, .. } =
            expand("${data-dir} ${PORT-80} ${wal-dir}", Dialect::Server, &lookup).unwrap();
        assert_eq!(text, "/data 80 dir");
        assert!(matches!(&warnings[..], [warning] if warning.starts_with("${wal-…}")), "{warnings:?}");
    }

    #[test]
    fn reports_mistakes() {
        assert_eq!(expand("a\n${A-x}", Dialect::Collector, &lookup).unwrap_err(), Error::Malformed(2));
        let warnings = expand("${A} ${B:15d} ${C:-}", Dialect::Server, &lookup).unwrap().warnings;
        assert_eq!(
            warnings,
            ["variable B is not set and expands to nothing; set it, or write ${B:-default}"]
        );

        let root =
            crate::yaml::parse("- replacement: ${1}/${pod}\n- key: ${s3_key:-secret}", Default::default())
                .unwrap();
        assert_eq!(find_references(&root), [Reference { name: "s3_key", line: 2 }]);
    }

    #[test]
    fn refuses_a_value_that_yaml_would_cut() {
        let error = |text, value: &str| expand(text, Dialect::Server, &|_| Some(value.to_owned())).err();
        for value in ["blue #heron", "#heron", "!heron", "!blue heron", "&heron"] {
            assert_eq!(error("key: ${A}\nb: 1", value), Some(Error::Cut("A".to_owned())), "{value}");
            assert_eq!(error("key: '${A}'\nb: \"${A}\" # ${A}\nc: |\n  ${A}", value), None, "{value}");
        }
        for value in ["blue#heron!&", "[a, b!]", "'a #b'", "\n  a: 1 # one"] {
            assert_eq!(error("key: ${A}", value), None, "{value}");
        }
    }

    #[test]
    fn finds_set_variable_without_braces() {
        let line = |text| expand(text, Dialect::Server, &lookup).unwrap().braceless_line;
        assert_eq!(line("a: x$B $$A ${A} # $A\n# $A"), None);
        assert_eq!(line("a: 1\nb: $A/logs"), Some(2));
    }
}
