//! Checks the manifests and crate-level documentation of workspace packages.

use std::path::PathBuf;

use anyhow::{Context, Result};
use serde_json::Value;
use skald_harness::workspace;

/// A package of the workspace.
pub(crate) struct Package {
    pub(crate) name: String,
    /// The path of its `Cargo.toml`.
    pub(crate) manifest: PathBuf,
    /// Its SPDX license expression.
    pub(crate) license: Option<String>,
    /// The workspace packages it depends on, without dev-dependencies.
    pub(crate) dependencies: Vec<String>,
}

/// Reads all packages of the workspace.
pub(crate) fn read() -> Result<Vec<Package>> {
    let mut command = workspace::cargo();
    let metadata =
        workspace::output(command.args(["metadata", "--no-deps", "--format-version", "1", "--offline"]))?;
    let metadata: Value = serde_json::from_str(&metadata).context("cargo metadata did not print JSON")?;
    let packages = metadata["packages"].as_array().context("cargo metadata lists no packages")?;
    packages.iter().map(parse_package).collect()
}

fn parse_package(value: &Value) -> Result<Package> {
    let name = value["name"].as_str().context("a package has no name")?;
    let dependencies = value["dependencies"].as_array().context("a package has no dependencies")?;
    let mut workspace_dependencies: Vec<String> = dependencies
        .iter()
        .filter(|dependency| dependency["path"].is_string() && dependency["kind"] != "dev")
        .filter_map(|dependency| dependency["name"].as_str())
        .map(str::to_owned)
        .collect();
    workspace_dependencies.sort();
    workspace_dependencies.dedup();
    Ok(Package {
        name: name.to_owned(),
        manifest: value["manifest_path"].as_str().context("a package has no manifest")?.into(),
        license: value["license"].as_str().map(str::to_owned),
        dependencies: workspace_dependencies,
    })
}

/// Reports each package that is missing the project license, the workspace lints or crate documentation.
pub(crate) fn check(packages: &[Package]) -> Result<Vec<String>> {
    let mut findings = Vec::new();
    for package in packages {
        if package.license.as_deref() != Some("Apache-2.0") {
            findings.push(format!("{}: Cargo.toml must set `license.workspace = true`", package.name));
        }
        let manifest = workspace::read(&package.manifest)?;
        if !manifest.contains("[lints]\nworkspace = true\n") {
            findings.push(format!("{}: Cargo.toml must set `[lints] workspace = true`", package.name));
        }
        for root in ["src/lib.rs", "src/main.rs"] {
            let path = package.manifest.with_file_name(root);
            let Ok(source) = std::fs::read_to_string(&path) else { continue };
            if !source.starts_with("//! ") {
                findings
                    .push(format!("{}: {root} must start with crate documentation (`//! …`)", package.name));
            }
        }
    }
    Ok(findings)
}
