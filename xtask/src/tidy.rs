//! Checks project conventions. Also runs as a test (`cargo test -p xtask`).

mod density;
mod dependencies;
mod files;
mod links;
mod packages;
mod secrets;

use anyhow::Result;

/// Runs all checks and prints the findings. Returns `true` if there are none.
pub(crate) fn run() -> Result<bool> {
    let mut findings = Vec::new();
    let packages = packages::read()?;
    findings.extend(dependencies::check(&packages));
    findings.extend(packages::check(&packages)?);
    findings.extend(files::check()?);
    for finding in &findings {
        println!("{finding}");
    }
    println!("tidy: {} findings", findings.len());
    Ok(findings.is_empty())
}

#[cfg(test)]
mod tests {
    #[test]
    fn repository_is_tidy() {
        assert!(super::run().unwrap(), "see the findings above");
    }
}
