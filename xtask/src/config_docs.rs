//! Generates the tables of `docs/configuration.md` from the doc comments of the configuration structs, and the defaults
//! that `skald config show` prints.
//!
//! A table follows a marker such as `<!-- keys: server -->`, and has the keys for which that is the most specific section.

mod settings;

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use skald_harness::workspace;

use self::settings::{Setting, Structs};

const PAGE: &str = "docs/configuration.md";

/// Options of `config-docs`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Use this binary instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Rewrite the page instead of comparing it.
    #[arg(long)]
    write: bool,
}

/// Returns `true` if the page is up to date, or was rewritten.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let defaults =
        workspace::output(Command::new(binary).args(["config", "show"]).current_dir(workspace::root()))?;
    let defaults =
        skald_config::yaml::from_str(&defaults).context("`skald config show` did not print YAML")?;

    let mut structs = Structs::default();
    structs.add_directory(&workspace::root().join("crates"))?;
    let settings = structs.settings(&defaults)?;

    let path = workspace::root().join(PAGE);
    let page = workspace::read(&path)?;
    let generated = render(&page, &settings);
    if args.write {
        std::fs::write(&path, &generated).with_context(|| format!("failed to write {PAGE}"))?;
    } else if generated != page {
        println!("{PAGE} is out of date; run `cargo xtask config-docs --write`");
        return Ok(false);
    }
    println!("config-docs: {} keys", settings.len());
    Ok(true)
}

/// Returns `page` with a new table after each marker.
fn render(page: &str, settings: &[Setting]) -> String {
    let all_sections: Vec<_> = page.lines().filter_map(parse_marker).flatten().collect();

    let mut out = String::new();
    let mut lines = page.lines().peekable();
    while let Some(line) = lines.next() {
        out += &format!("{line}\n");
        let Some(sections) = parse_marker(line) else { continue };
        while lines.next_if(|line| line.is_empty() || line.starts_with('|')).is_some() {}

        out += "\n| key | default | description |\n|---|---|---|\n";
        for Setting { key, default, description } in settings {
            let parents = all_sections.iter().filter(|section| key.starts_with(&format!("{section}.")));
            let name = match (parents.max_by_key(|section| section.len()), &sections[..]) {
                (Some(parent), [only]) if parent == only => &key[parent.len() + 1..],
                (Some(parent), _) if sections.contains(parent) => key,
                (None, []) => key,
                _ => continue,
            };
            out += &format!("| `{name}` | {default} | {} |\n", description.replace('|', "\\|"));
        }
        out.push('\n');
    }
    out
}

/// Returns the sections of a marker. That of the top level has none.
fn parse_marker(line: &str) -> Option<Vec<&str>> {
    Some(line.strip_prefix("<!-- keys:")?.strip_suffix("-->")?.split_whitespace().collect())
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
        }"#;

    #[test]
    fn replaces_tables_and_rejects_undocumented_keys() {
        let mut structs = Structs::default();
        structs.add_source(SOURCE).unwrap();
        let settings =
            structs.settings(json!({"server": {"port": 80, "name": ""}}).as_object().unwrap()).unwrap();

        let page = render("<!-- keys: server -->\n| stale |\n\nText\n", &settings);
        assert!(
            page.ends_with(
                "---|\n| `port` | `80` | The port |\n| `name` | the host's | The name |\n\nText\n"
            ),
            "{page}"
        );
        assert_eq!(render(&page, &settings), page);
        assert!(
            structs
                .settings(json!({"server": {"port": 80, "name": "", "other": 1}}).as_object().unwrap())
                .is_err()
        );
    }
}
