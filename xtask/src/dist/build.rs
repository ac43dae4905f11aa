//! Identifies the binaries of a release by what they report.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use skald_harness::workspace::output;

/// The version and the Git revision of a binary.
#[derive(Debug, PartialEq)]
pub(super) struct Build {
    pub version: String,
    pub revision: String,
}

impl Build {
    /// Runs `binary --version`. Fails if the binary does not know its revision.
    pub(super) fn from_binary(binary: &Path) -> Result<Self> {
        let text = output(Command::new(binary).arg("--version"))?;
        Self::parse(&text).with_context(|| format!("cannot release `{}`", text.trim()))
    }

    /// Runs `command --version`, and fails unless it reports this build.
    pub(super) fn verify(&self, command: &mut Command) -> Result<()> {
        let text = output(command.arg("--version"))?;
        let is_same = Self::parse(&text).is_ok_and(|reported| reported == *self);
        ensure!(is_same, "`{}` is not version {} at revision {}", text.trim(), self.version, self.revision);
        Ok(())
    }

    /// Like [`Self::verify`] for `skald`, and also for the collector that `skald collect` finds.
    pub(super) fn verify_with_collector(&self, skald: impl Fn() -> Command) -> Result<()> {
        self.verify(&mut skald())?;
        self.verify(skald().arg("collect"))
    }

    /// Parses `skald, version 1.2.3 (branch: main, revision: 5e1025f6…)`.
    fn parse(text: &str) -> Result<Self> {
        let version = word_after(text, ", version ").context("it reports no version")?;
        let revision = word_after(text, "revision: ").context("it reports no revision")?;
        ensure!(revision != "unknown", "build it in a Git checkout, or with SKALD_REVISION set");
        Ok(Self { version: version.to_owned(), revision: revision.to_owned() })
    }
}

fn word_after<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    text.split_once(prefix)?.1.split([' ', ')', '\n']).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_version_and_revision() {
        let line =
            "skald, version 0.1.0 (branch: main, revision: 2713c0500a128aaca01277e1a346c1c2c51b20c4)\n";
        let build = Build::parse(line).unwrap();
        assert_eq!(build.version, "0.1.0");
        assert_eq!(build.revision, "2713c0500a128aaca01277e1a346c1c2c51b20c4");
    }

    #[test]
    fn refuses_unknown_revision() {
        assert!(Build::parse("skald, version 1.2.3 (branch: main, revision: unknown)").is_err());
        assert!(Build::parse("skald, version 1.2.3\n").is_err());
    }
}
