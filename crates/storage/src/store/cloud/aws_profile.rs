//! A profile in the shared files of AWS, `~/.aws/config` and `~/.aws/credentials`.
//!
//! The source is "Shared config and credentials files" in the AWS SDKs and Tools Reference Guide.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use configparser::ini::Ini;

use super::Environment;
use crate::store::{Error, Result};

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
        let config_section = if name == "default" { name.to_owned() } else { format!("profile {name}") };

        let mut settings = BTreeMap::new();
        if let Some(path) = file_path(environment, "AWS_CONFIG_FILE", "config") {
            settings.extend(read_section(&path, &config_section)?);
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
    match environment.get(variable) {
        Some(path) => Some(path.into()),
        None => Some(Path::new(environment.get("HOME")?).join(".aws").join(name)),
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
    let mut sections = parser.read(text).map_err(|error| invalid(&error))?;

    let settings = sections.remove(section).into_iter().flatten();
    Ok(settings.filter_map(|(key, value)| Some((key, value.filter(|value| !value.is_empty())?))).collect())
}
