//! A profile in the shared files of AWS, `~/.aws/config` and `~/.aws/credentials`.
//!
//! The source is "Shared config and credentials files" in the AWS SDKs and Tools Reference Guide.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use configparser::ini::Ini;

use super::Environment;
use crate::{Error, Result};

/// The profile that `AWS_PROFILE` selects, or else the default one.
pub(super) struct Profile {
    pub(super) name: String,
    settings: BTreeMap<String, String>,
}

impl Profile {
    /// Reads the profile. The default profile is empty if the files do not have it.
    ///
    /// # Errors
    /// Fails if a file is malformed, or if a selected profile cannot be found.
    pub(super) fn read(environment: &Environment) -> Result<Self> {
        let selected = environment.get("AWS_PROFILE").or(environment.get("AWS_DEFAULT_PROFILE"));
        let name = selected.unwrap_or("default");

        let mut settings = BTreeMap::new();
        if let Some(path) = file_path(environment, "AWS_CONFIG_FILE", "config") {
            if name == "default" {
                settings.extend(read_section(&path, name)?);
            }
            settings.extend(read_section(&path, &format!("profile {name}"))?);
        }
        if let Some(path) = file_path(environment, "AWS_SHARED_CREDENTIALS_FILE", "credentials") {
            settings.extend(read_section(&path, name)?);
        }

        if settings.is_empty() && name != "default" {
            return Err(Error::Config(format!(
                "AWS_PROFILE is {name:?}, but no readable AWS config or credentials file has that profile"
            )));
        }
        Ok(Self { name: name.to_owned(), settings })
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.settings.get(key).map(String::as_str)
    }
}

fn file_path(environment: &Environment, variable: &str, name: &str) -> Option<PathBuf> {
    let default = format!("~/.aws/{name}");
    let path = environment.get(variable).unwrap_or(&default);
    match path.strip_prefix("~/") {
        Some(relative) => Some(Path::new(environment.get("HOME")?).join(relative)),
        None => Some(path.into()),
    }
}

fn read_section(path: &Path, section: &str) -> Result<BTreeMap<String, String>> {
    let invalid = |reason: &dyn std::fmt::Display| Error::Config(format!("{}: {reason}", path.display()));
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        // A service often has the `HOME` of another user, or a placeholder.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied
            ) =>
        {
            return Ok(BTreeMap::new());
        }
        Err(error) => return Err(invalid(&error)),
    };

    let mut parser = Ini::new_cs();
    // A secret may contain `#` or `;`.
    parser.set_inline_comment_symbols(Some(&[]));
    let mut sections = parser.read(without_nested_settings(&text)).map_err(|error| invalid(&error))?;

    let settings = sections.remove(section).into_iter().flatten();
    let set = settings.filter_map(|(key, value)| Some((key.to_lowercase(), value?)));
    Ok(set.filter(|(_, value)| !value.is_empty()).collect())
}

/// Blanks the settings of single services, which are indented under a line such as `dynamodb =`.
fn without_nested_settings(text: &str) -> String {
    let mut kept = String::new();
    let mut parent_indent = None;
    for line in text.lines() {
        let content = line.trim_start();
        let indent = line.len() - content.len();
        let is_blank = content.is_empty() || content.starts_with(['#', ';']);
        if !is_blank && parent_indent.is_none_or(|parent| indent <= parent) {
            let has_no_value = content.split_once('=').is_some_and(|(_, value)| value.trim().is_empty());
            parent_indent = has_no_value.then_some(indent);
            kept.push_str(content);
        }
        kept.push('\n');
    }
    kept
}
