//! Generates Rust code from `proto/` into `crates/infrastructure/rpc/src/gen/`.
//!
//! The output is checked in, so builds need neither this command nor `protoc`. A test detects stale output.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context as _, Result};
use skald_harness::workspace;

const PROTO_DIR: &str = "proto";
/// The files to compile, relative to [`PROTO_DIR`].
const FILES: [&str; 6] = [
    "skald/v1/types.proto",
    "skald/v1/distributor.proto",
    "skald/v1/ingester.proto",
    "skald/v1/querier.proto",
    "skald/v1/frontend.proto",
    "skald/v1/probe.proto",
];
const GENERATED_DIR: &str = "crates/infrastructure/rpc/src/gen";

/// Writes the generated code.
pub(crate) fn run() -> Result<()> {
    let dir = workspace::root().join(GENERATED_DIR);
    workspace::create_dir(&dir)?;
    for (name, code) in generate()? {
        let path = dir.join(name);
        fs::write(&path, code).with_context(|| format!("failed to write {}", path.display()))?;
    }
    Ok(())
}

/// Generates the code and returns it by file name.
fn generate() -> Result<BTreeMap<String, String>> {
    let root = workspace::root().join(PROTO_DIR);
    let files =
        protox::compile(FILES.map(|f| root.join(f)), [&root]).context("failed to compile proto files")?;
    let out = tempfile::tempdir().context("failed to create a temporary directory")?;
    tonic_prost_build::configure()
        .out_dir(out.path())
        .bytes(".")
        .compile_fds(files)
        .context("failed to generate code")?;
    let mut generated = BTreeMap::new();
    for entry in fs::read_dir(out.path())? {
        let path = entry?.path();
        let name = path.file_name().map_or_default(|n| n.to_string_lossy().into_owned());
        generated.insert(name, fs::read_to_string(&path)?);
    }
    Ok(generated)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_code_is_up_to_date() {
        let generated = generate().unwrap();
        assert!(generated.contains_key("skald.v1.rs"));
        for (name, code) in generated {
            let path = workspace::root().join(GENERATED_DIR).join(&name);
            let checked_in = fs::read_to_string(&path).unwrap_or_default();
            assert!(checked_in == code, "{} is not up to date; run `cargo xtask codegen`", path.display());
        }
    }
}
