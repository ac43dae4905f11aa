//! Generates the tables of the configuration reference from the doc comments of the configuration structs, and
//! the defaults that `skald config show` prints.
//!
//! Each table follows a marker:
//!
//! - After `<!-- selected keys -->`, it keeps the keys that it has. To add one, add a row with its dotted key.
//! - After `<!-- keys: server -->`, it gets the keys for which that is the most specific section of the page,
//!   except for those that the advanced page selects.

mod settings;

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use skald_harness::workspace;

use self::settings::{Setting, Structs};

/// The settings that users set.
const MAIN_PAGE: &str = "docs/configuration.md";
/// Internal timers and derived budgets.
const ADVANCED_PAGE: &str = "docs/advanced-settings.md";

const SELECTION_MARKER: &str = "<!-- selected keys -->";
const TABLE_HEADER: &str = "| key | default | description |\n|---|---|---|\n";

/// Options of `config-docs`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Use this binary instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Rewrite the pages instead of comparing them.
    #[arg(long)]
    write: bool,
}

/// Returns `true` if the pages are up to date, or were rewritten.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let defaults =
        workspace::output(Command::new(binary).args(["config", "show"]).current_dir(workspace::root()))?;
    let defaults =
        skald_config::yaml::from_str(&defaults).context("`skald config show` did not print YAML")?;

    let mut structs = Structs::default();
    structs.add_directory(&workspace::root().join("crates"))?;
    let mut settings = structs.settings(&defaults)?;

    let advanced_page = workspace::read(&workspace::root().join(ADVANCED_PAGE))?;
    let advanced_keys: Vec<_> = advanced_page.lines().filter_map(row_key).collect();
    let is_advanced_current = update(ADVANCED_PAGE, &settings, args)?;

    settings.retain(|setting| !advanced_keys.contains(&setting.key.as_str()));
    let is_main_current = update(MAIN_PAGE, &settings, args)?;

    println!("config-docs: {} keys, and {} advanced ones", settings.len(), advanced_keys.len());
    Ok(is_main_current && is_advanced_current)
}

/// Rewrites or compares one page. Returns `true` if it is up to date afterward.
fn update(name: &str, settings: &[Setting], args: &Args) -> Result<bool> {
    let path = workspace::root().join(name);
    let page = workspace::read(&path)?;
    let generated = render(&page, settings).with_context(|| format!("failed to generate {name}"))?;

    if args.write {
        std::fs::write(&path, &generated).with_context(|| format!("failed to write {name}"))?;
    } else if generated != page {
        println!("{name} is out of date; run `cargo xtask config-docs --write`");
        return Ok(false);
    }
    Ok(true)
}

/// Returns `page` with a new table after each marker.
fn render(page: &str, settings: &[Setting]) -> Result<String> {
    let all_sections: Vec<_> = page.lines().filter_map(parse_marker).flatten().collect();

    let mut out = String::new();
    let mut lines = page.lines().peekable();
    while let Some(line) = lines.next() {
        out += &format!("{line}\n");
        let sections = parse_marker(line);
        if sections.is_none() && line != SELECTION_MARKER {
            continue;
        }

        let mut old_keys = Vec::new();
        while let Some(row) = lines.next_if(|line| line.is_empty() || line.starts_with('|')) {
            old_keys.extend(row_key(row));
        }

        let rows = match sections {
            Some(sections) => section_rows(&sections, &all_sections, settings),
            None => selected_rows(&old_keys, settings)?,
        };
        out += &format!("\n{TABLE_HEADER}{rows}\n");
    }

    Ok(format!("{}\n", out.trim_end()))
}

/// Returns the rows of the settings whose most specific section, among `all_sections`, is one of `sections`.
fn section_rows(sections: &[&str], all_sections: &[&str], settings: &[Setting]) -> String {
    let mut rows = String::new();
    for setting in settings {
        let key = &setting.key;
        let parents = all_sections.iter().filter(|section| key.starts_with(&format!("{section}.")));

        let name = match (parents.max_by_key(|section| section.len()), sections) {
            (Some(parent), [only]) if parent == only => &key[parent.len() + 1..],
            (Some(parent), _) if sections.contains(parent) => key,
            (None, []) => key,
            _ => continue,
        };
        rows += &format_row(name, setting);
    }
    rows
}

fn selected_rows(keys: &[&str], settings: &[Setting]) -> Result<String> {
    let mut rows = String::new();
    for &key in keys {
        let setting = settings
            .iter()
            .find(|setting| setting.key == key)
            .with_context(|| format!("{key} is not a setting of this page"))?;
        rows += &format_row(key, setting);
    }
    Ok(rows)
}

fn format_row(name: &str, setting: &Setting) -> String {
    format!("| `{name}` | {} | {} |\n", setting.default, setting.description.replace('|', "\\|"))
}

/// Returns the key in the first cell of a table's row.
fn row_key(line: &str) -> Option<&str> {
    line.strip_prefix("| `")?.split('`').next()
}

/// Returns the sections of a marker. That of the top level has none.
fn parse_marker(line: &str) -> Option<Vec<&str>> {
    Some(line.strip_circumfix("<!-- keys:", "-->")?.split_whitespace().collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const SOURCE: &str = r#"
        #[derive(Deserialize)]
        struct Config {
            server: http::Server,
        }
        #[derive(Deserialize)]
        struct Server {
            /// The
            /// port.
            ///
            /// For developers.
            #[serde(rename = "port")]
            number: u16,
            /// The name.
            ///
            /// Default: the host's.
            name: String,
            /// A timer.
            ///
            /// Only for tests.
            timer: u64,
        }"#;

    #[test]
    fn selection_keeps_its_keys_and_rejects_unknown_ones() {
        let settings = ["a.x", "a.y", "b.z"].map(|key| Setting {
            key: key.into(),
            default: "1".into(),
            description: "Text".into(),
        });

        let page = render("<!-- selected keys -->\n| `b.z` |\n| `a.x` | stale |\n", &settings).unwrap();
        assert!(page.ends_with("---|\n| `b.z` | 1 | Text |\n| `a.x` | 1 | Text |\n"), "{page}");
        assert_eq!(render(&page, &settings).unwrap(), page);
        assert!(render("<!-- selected keys -->\n| `gone` |\n", &settings).is_err());
    }

    #[test]
    fn replaces_tables_and_rejects_undocumented_keys() {
        let mut structs = Structs::default();
        structs.add_source(SOURCE).unwrap();
        let mut defaults = json!({"server": {"port": 80, "name": "", "timer": 1}});
        let settings = structs.settings(defaults.as_object().unwrap()).unwrap();

        let page = render("<!-- keys: server -->\n| stale |\n\nText\n", &settings).unwrap();
        assert!(
            page.ends_with(
                "---|\n| `port` | `80` | The port |\n| `name` | the host's | The name |\n\nText\n"
            ),
            "{page}"
        );
        assert_eq!(render(&page, &settings).unwrap(), page);

        defaults["server"]["other"] = 1.into();
        assert!(structs.settings(defaults.as_object().unwrap()).is_err());
    }
}
