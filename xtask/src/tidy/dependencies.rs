//! Enforces the layers, which are the folders of `crates`.

use super::packages::Package;

/// From the lowest to the highest. `xtask` counts as `testing`.
const LAYERS: [&str; 7] =
    ["core", "infrastructure", "analyses", "services", "interfaces", "programs", "testing"];

/// Returns a finding for each disallowed dependency, and for each crate that is in no layer.
pub(crate) fn check(packages: &[Package]) -> Vec<String> {
    let mut findings = Vec::new();
    for package in packages {
        if !LAYERS.contains(&layer(package)) {
            findings
                .push(format!("{}: move it into one of the folders {LAYERS:?} of `crates`", package.name));
        }
        for dependency in packages.iter().filter(|other| package.dependencies.contains(&other.name)) {
            if let Some(reason) = violation(layer(package), layer(dependency)) {
                findings.push(format!("{} may not depend on {}: {reason}", package.name, dependency.name));
            }
        }
    }
    findings
}

fn layer(package: &Package) -> &str {
    if package.name == "xtask" {
        return "testing";
    }
    package.manifest.iter().nth_back(2).and_then(|folder| folder.to_str()).unwrap_or_default()
}

/// Returns why a crate of the layer `from` may not depend on one of `to`.
fn violation(from: &str, to: &str) -> Option<&'static str> {
    let height = |name| LAYERS.iter().position(|layer| *layer == name);
    if height(to) > height(from) {
        return Some("it is in a higher layer");
    }
    (to == "services" && height(from) < height("programs"))
        .then_some("call a service through its trait in `rpc`")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(layer: &str, name: &str, dependency: &str) -> Package {
        let manifest = format!("crates/{layer}/{name}/Cargo.toml").into();
        Package { name: name.into(), manifest, license: None, dependencies: vec![dependency.into()] }
    }

    #[test]
    fn dependencies_point_down_and_only_programs_name_services() {
        for (from, to, is_allowed) in [
            ("core", "core", true),
            ("programs", "services", true),
            ("core", "infrastructure", false),
            ("services", "services", false),
            ("interfaces", "services", false),
            ("programs", "testing", false),
            ("core", "elsewhere", false),
        ] {
            let findings = check(&[package(from, "a", "b"), package(to, "b", "")]);
            assert_eq!(findings.is_empty(), is_allowed, "{from} on {to}: {findings:?}");
        }
    }
}
