//! Data-driven compatibility tests for Loki configuration files.
//!
//! Each file in `tests/fixtures/loki` states its expectations in header comments:
//!
//! - `#= key value`: the effective value of a key. The pseudo-key `tables` is the storage location.
//! - `#? key`: the key is reported as unsupported.
//! - `#! fragment`: loading fails with an error that contains the fragment.
//! - `#$ NAME=value`: sets the variable and enables variable expansion.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::super::*;

/// Keeps the test from passing vacuously if the fixture path is incorrect.
const MIN_FILES: usize = 50;

#[test]
fn loki_fixtures_match_expectations() {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/loki");
    let mut files: Vec<_> =
        std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    assert!(files.len() >= MIN_FILES);
    let failures: Vec<String> = files.iter().flat_map(|file| check_fixture(file)).collect();
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

/// Returns a message for each expectation of `file` that does not hold.
fn check_fixture(file: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(file).unwrap();
    let directives = |prefix: &str| -> Vec<&str> {
        text.lines().filter_map(|line| line.strip_prefix(prefix)).map(str::trim).collect()
    };
    let environment: Vec<(String, String)> = directives("#$")
        .iter()
        .map(|line| line.split_once('=').unwrap())
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    let expand_env = !environment.is_empty();
    let sources = Sources { files: vec![file.to_owned()], expand_env, environment, ..Sources::default() };
    let name = file.file_name().unwrap().to_string_lossy();
    let loaded = Config::load(&sources);
    let expected_errors = directives("#!");
    let (loaded, mut failures) = match (loaded, &expected_errors[..]) {
        (Ok(loaded), []) => (loaded, Vec::new()),
        (Ok(_), _) => return vec![format!("{name}: expected an error, but the file loaded")],
        (Err(error), []) => return vec![format!("{name}: {error}")],
        (Err(error), fragments) => {
            let missing = fragments.iter().filter(|fragment| !error.to_string().contains(**fragment));
            return missing.map(|fragment| format!("{name}: expected {fragment:?} in: {error}")).collect();
        }
    };
    let tree = to_tree(&loaded.config);
    for line in directives("#=") {
        let (key, expected) = line.split_once(' ').unwrap_or((line, ""));
        let actual = match key {
            "tables" => loaded.config.common.storage.location(),
            key => match tree.pointer(&format!("/{}", key.replace('.', "/"))) {
                Some(Value::String(text)) => text.clone(),
                Some(other) => other.to_string(),
                None => "(no such key)".into(),
            },
        };
        if actual != expected {
            failures.push(format!("{name}: {key}: expected {expected}, got {actual}"));
        }
    }
    let unsupported: Vec<String> =
        IgnoredSummary::new(&loaded.ignored).unsupported.into_iter().map(|setting| setting.name).collect();
    // Ruler settings are out of scope for this test.
    let unsupported: Vec<&str> =
        unsupported.iter().map(String::as_str).filter(|key| !key.starts_with("ruler")).collect();
    if unsupported != directives("#?") {
        failures.push(format!("{name}: unexpected list of unsupported keys: {unsupported:?}"));
    }
    failures
}

#[test]
fn data_flag_moves_everything_that_skald_writes_out_of_loki_directories() {
    let file = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fixtures/loki/chart-single-binary-local-rules.yaml");
    let flag = |name: &str, key: &str, value: &str| Flag {
        name: name.into(),
        key: Some(key.into()),
        value: value.into(),
    };
    let flags =
        vec![flag("--data", "common.path_prefix", "/own"), flag("--set", "ingester.wal.dir", "/fast")];
    let config = Config::load(&Sources { files: vec![file], flags, ..Sources::default() }).unwrap().config;
    assert_eq!(config.common.storage.directory().unwrap(), Path::new("/own/tables"));
    assert_eq!(config.ruler.wal.dir, Path::new("/own/ruler-wal"));
    assert_eq!(config.ingester.wal.dir, Path::new("/fast"));
}
