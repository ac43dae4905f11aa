//! Checks that `docs/configuration.md` lists every configuration key with its actual default.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;
use skald_harness::workspace;

/// Options of `config-docs`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Use this binary instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Compares `skald config show` with `docs/configuration.md`. Returns `true` if they agree.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let defaults =
        workspace::output(Command::new(binary).args(["config", "show"]).current_dir(workspace::root()))?;
    let defaults =
        skald_config::yaml::from_str(&defaults).context("`skald config show` did not print YAML")?;
    let mut settings = Vec::new();
    flatten("", &defaults, &mut settings);
    let path = workspace::root().join("docs/configuration.md");
    let text = workspace::read(&path)?;
    let findings = compare(&parse_rows(&text), &settings);
    for finding in &findings {
        println!("docs/configuration.md: {finding}");
    }
    println!("config-docs: {} keys, {} findings", settings.len(), findings.len());
    Ok(findings.is_empty())
}

/// A dotted key and its value.
type Setting = (String, Value);

fn flatten(path: &str, value: &Value, settings: &mut Vec<Setting>) {
    match value {
        Value::Mapping(map) if !map.is_empty() => {
            for (name, value) in map {
                let name = name.as_str().unwrap_or_default();
                let path = if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
                flatten(&path, value, settings);
            }
        }
        _ => settings.push((path.to_owned(), value.clone())),
    }
}

/// A row of a Markdown table of settings.
#[derive(Debug)]
struct Row<'a> {
    /// The configuration sections named in the heading above the table.
    sections: Vec<&'a str>,
    keys: Vec<&'a str>,
    default: &'a str,
}

/// Returns the rows of all tables whose first columns are `key` and `default`.
fn parse_rows(text: &str) -> Vec<Row<'_>> {
    let (mut rows, mut sections, mut in_table) = (Vec::new(), Vec::new(), false);
    for line in text.lines() {
        if line.starts_with('#') {
            sections = code_spans(line);
        }
        in_table = line.starts_with("| key | default |") || in_table && line.starts_with('|');
        let mut cells = line.trim_start_matches("| ").split(" | ");
        if let (true, Some(keys), Some(default)) = (in_table, cells.next(), cells.next())
            && keys.starts_with('`')
        {
            rows.push(Row { sections: sections.clone(), keys: code_spans(keys), default });
        }
    }
    rows
}

/// Returns the contents of the backtick-delimited code spans.
fn code_spans(text: &str) -> Vec<&str> {
    text.split('`').skip(1).step_by(2).collect()
}

fn compare(rows: &[Row<'_>], settings: &[Setting]) -> Vec<String> {
    let mut findings = Vec::new();
    let mut documented = vec![false; settings.len()];
    for row in rows {
        for key in &row.keys {
            let mut found =
                settings.iter().enumerate().filter(|(_, (path, _))| row.documents(key, path)).peekable();
            if found.peek().is_none() {
                findings.push(format!("unknown key `{key}`"));
            }
            for (index, (path, value)) in found {
                documented[index] = true;
                if !matches_default(row.default, value) {
                    let default = row.default;
                    findings
                        .push(format!("wrong default for {path}: documented {default}, actual {value:?}"));
                }
            }
        }
    }
    let missing = settings.iter().zip(documented).filter(|(_, documented)| !documented);
    findings.extend(missing.map(|((path, _), _)| format!("undocumented key {path}")));
    findings
}

impl Row<'_> {
    /// Returns `true` if `key` in this row refers to the setting `path`. A key may omit the path prefix that
    /// the heading names, and a trailing `.*` matches all nested keys.
    fn documents(&self, key: &str, path: &str) -> bool {
        let in_section =
            |section: &&str| path.strip_prefix(*section).is_some_and(|rest| rest.starts_with('.'));
        let ends_with_key =
            |key: &str| path == key || path.strip_suffix(key).is_some_and(|rest| rest.ends_with('.'));
        match key.strip_suffix('*') {
            Some(prefix) => {
                self.sections.iter().any(|section| path.starts_with(&format!("{section}.{prefix}")))
            }
            None if self.sections.is_empty() => path == key,
            None => ends_with_key(key) && self.sections.iter().any(in_section),
        }
    }
}

/// Returns `true` if `text` is consistent with the default `value`. Prose such as "the same as `port`"
/// describes a default that is computed at startup, and is not compared.
fn matches_default(text: &str, value: &Value) -> bool {
    let render = |value: &Value| match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string().trim_end_matches(".0").to_owned(),
        Value::Bool(flag) => flag.to_string(),
        _ => String::new(),
    };
    let prose: String = text.split('`').step_by(2).collect();
    match value {
        _ if text != "none" && prose.contains(char::is_alphabetic) => true,
        Value::Sequence(items) if !items.is_empty() => {
            text != "none" && items.iter().zip(code_spans(text)).all(|(item, text)| render(item) == text)
        }
        _ => render(value) == code_spans(text).concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(document: &str, yaml: &str) -> Vec<String> {
        let mut settings = Vec::new();
        flatten("", &skald_config::yaml::from_str(yaml).unwrap(), &mut settings);
        compare(&parse_rows(document), &settings)
    }

    const YAML: &str = "target: all\nserver:\n  port: 1\n  tls:\n    cert: ''\n  names: [a, b]\n";
    const DOCUMENT: &str = "## Top\n\n| key | default | |\n|---|---|---|\n| `target` | `all` | x |\n\n\
        ## `server`\n\n| key | default | |\n|---|---|---|\n| `port` | `1` | x |\n| `tls.*` | none | x |\n\
        | `names` | `a`, … | x |\n\n| flag | |\n|---|---|\n| `--x` | |\n";

    #[test]
    fn accepts_complete_document() {
        assert_eq!(findings(DOCUMENT, YAML), [""; 0]);
    }

    #[test]
    fn reports_missing_keys_unknown_keys_and_wrong_defaults() {
        assert_eq!(findings(DOCUMENT, &format!("{YAML}new: 1\n")), ["undocumented key new"]);
        // A misspelled key is reported twice: `prot` is unknown, and `port` is undocumented.
        assert_eq!(findings(&DOCUMENT.replace("`port`", "`prot`"), YAML).len(), 2);
        assert_eq!(findings(&DOCUMENT.replace("`1`", "`2`"), YAML).len(), 1);
        assert_eq!(findings(&DOCUMENT.replace("`a`", "`b`"), YAML).len(), 1);
    }
}
