//! Of the files that a directory yields, those that probably hold no logs but may hold secrets are *withheld*.

use std::fs;
use std::io::Read as _;
use std::path::Path;

use super::decode::{decode_file, open_zip};

/// How much of a file is searched for a private key, which may follow a chain of certificates.
const KEY_SAMPLE_BYTES: u64 = 16 << 10;

/// Words that mark a file of credentials anywhere in its name.
const CREDENTIAL_WORDS: [&str; 5] = ["accesskeys", "credentials", "kubeconfig", "secret", "secrets"];
/// Words that mark one only between dots, because the names of logs have them too, as in `env_setup.txt`.
const CREDENTIAL_PARTS: [&str; 6] = ["env", "netrc", "pgpass", "tfstate", "tfvars", "token"];

/// Why a file that nobody named is not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Withheld {
    Hidden,
    /// Its target is either read under its own name, or is a file that the user has not chosen.
    Link,
    Credentials,
    /// A ZIP archive that is not one rotated log. It may hold any of the other kinds.
    Archive,
}

impl Withheld {
    /// Returns why `path`, which was found in a directory, is withheld.
    pub(crate) fn from_path(path: &Path) -> Option<Self> {
        if path.file_name()?.as_encoded_bytes().starts_with(b".") {
            Some(Self::Hidden)
        } else if path.is_symlink() {
            Some(Self::Link)
        } else if !path.is_file() {
            None
        } else if is_general_archive(path) {
            Some(Self::Archive)
        } else {
            has_credentials(path).then_some(Self::Credentials)
        }
    }

    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Hidden => "hidden",
            Self::Link => "symbolic link",
            Self::Credentials => "private key or credentials",
            Self::Archive => "ZIP archive that is not a single log",
        }
    }
}

/// Returns `true` for a ZIP archive, unless it has one file, whose name would not be withheld.
fn is_general_archive(path: &Path) -> bool {
    // An unreadable file is reported when it is read.
    let Ok(Some(archive)) = fs::File::open(path).and_then(|file| open_zip(&file)) else { return false };
    match archive.sole_member() {
        Ok(Some(name)) => {
            name.split('/').any(|part| part.starts_with('.')) || is_named_for_credentials(Path::new(&name))
        }
        Ok(None) => true,
        Err(_) => false,
    }
}

/// Returns `true` for a file of environment variables or keys. A log that merely quotes a key is neither.
fn has_credentials(path: &Path) -> bool {
    if is_named_for_credentials(path) {
        return true;
    }

    // An unreadable file is reported when it is read.
    let mut sample = Vec::new();
    let _ = fs::File::open(path)
        .and_then(decode_file)
        .and_then(|decoded| decoded.text.take(KEY_SAMPLE_BYTES).read_to_end(&mut sample));
    let text = String::from_utf8_lossy(&sample);
    let text = text.trim_start();

    let is_pem = text.starts_with("-----BEGIN ") || text.starts_with("Bag Attributes");
    let is_service_account =
        || serde_json::from_str::<serde_json::Value>(text).is_ok_and(|json| json["private_key"].is_string());
    (is_pem && text.contains("PRIVATE KEY"))
        || text.starts_with("PuTTY-User-Key-File")
        || (text.starts_with("apiVersion: v1") && text.contains("certificate-authority"))
        || is_service_account()
}

/// Returns `true` for a name such as `prod.env.bak` or `secrets.yaml`, unless it is that of a log.
fn is_named_for_credentials(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let has_part = |parts: &[&str]| name.split('.').any(|part| parts.contains(&part));
    let has_word = name.split(['.', '_', '-', ' ']).any(|word| CREDENTIAL_WORDS.contains(&word));
    let directory =
        path.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy().to_lowercase();
    let is_in_secrets = ["secret", "secrets"].contains(&directory.as_str());
    (is_in_secrets || has_word || has_part(&CREDENTIAL_PARTS)) && !has_part(&["log", "out", "err", "jsonl"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_may_be_named_after_secrets() {
        for path in [
            "Secret/db",
            "secrets/db_password",
            "secrets.yaml",
            "env.production",
            "prod.env.bak",
            "client_secret_1.json",
            "aws-credentials",
            "ada_accessKeys.csv",
            "token",
        ] {
            assert!(is_named_for_credentials(Path::new(path)), "{path}");
        }
        for path in ["secrets/app.log.1", "env.log", "environment", "env_setup.txt", "secret_sharing.out"] {
            assert!(!is_named_for_credentials(Path::new(path)), "{path}");
        }
    }
}
