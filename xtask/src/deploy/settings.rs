//! Verifies each container's configuration with its flags, environment and files.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

/// Stands in for a key or token that a deployment generates when it starts.
pub(super) const GENERATED_KEY: &str = "0123456789abcdef0123456789abcdef";

/// A binary that can verify its configuration without starting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Binary {
    /// The server.
    Skald,
    /// The collector, which is in the same directory as the server.
    Collector,
}

/// A Skald process as a container would start it.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) binary: Binary,
    /// The file and the service or object that define it.
    pub(super) name: String,
    pub(super) environment: Vec<(String, String)>,
    /// The command and its flags.
    pub(super) arguments: Vec<String>,
    /// The path and content of each mounted file.
    pub(super) files: Vec<(String, String)>,
}

impl Process {
    /// Runs the configuration check and returns its error message, if any. `binary` is the server.
    pub(super) fn verify(&self, binary: &Path) -> Result<Option<String>> {
        let directory = tempfile::tempdir().context("failed to create a directory for configurations")?;
        let mut path_map = Vec::new();
        for (path, _) in &self.files {
            let name = Path::new(path).file_name().unwrap_or_default();
            path_map.push((path.as_str(), directory.path().join(name).display().to_string()));
        }
        for ((_, text), (_, path)) in self.files.iter().zip(&path_map) {
            std::fs::write(path, rewrite_paths(text, &path_map))
                .with_context(|| format!("failed to write {path}"))?;
        }

        let (binary, verify_flag) = match self.binary {
            Binary::Skald => (binary.to_owned(), "--verify-config"),
            Binary::Collector => (binary.with_file_name("skald-collector"), "-check-syntax"),
        };
        let mut command = Command::new(&binary);
        command
            .args(self.arguments.iter().map(|argument| rewrite_paths(argument, &path_map)))
            .arg(verify_flag);
        // A container gets these from a Secret or from its identity. The check must never ask this machine's cloud for them.
        command.env_clear().env("AWS_EC2_METADATA_DISABLED", "true");
        command.env("AWS_ACCESS_KEY_ID", "skald").env("AWS_SECRET_ACCESS_KEY", GENERATED_KEY);
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        let output = command.output().with_context(|| format!("failed to start {}", binary.display()))?;

        if output.status.success() {
            return Ok(None);
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        Ok(Some(format!("{}: {}", self.name, stderr.trim())))
    }
}

/// Replaces the container paths, by which files and flags refer to files, with local ones.
fn rewrite_paths(text: &str, path_map: &[(&str, String)]) -> String {
    path_map.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
}
