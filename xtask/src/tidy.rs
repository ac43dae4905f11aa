//! Checks project conventions. CI also runs it as a test.

mod cycles;
mod density;
mod dependencies;
mod files;
pub(crate) mod links;
mod packages;
mod secrets;
mod version;

use anyhow::Result;

/// Options of `tidy`.
#[derive(Default, clap::Args)]
pub(crate) struct Args {
    /// The Git tag of a release, which must match the version.
    #[arg(long)]
    pub(crate) tag: Option<String>,
}

/// Runs all checks and prints the findings. Returns `true` if there are none.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let mut findings = Vec::new();
    let packages = packages::read()?;
    findings.extend(dependencies::check(&packages));
    findings.extend(packages::check(&packages)?);
    findings.extend(files::check()?);
    findings.extend(version::check_declarations(args.tag.as_deref())?);
    for finding in &findings {
        println!("{finding}");
    }
    println!("tidy: {} findings", findings.len());
    Ok(findings.is_empty())
}

#[cfg(test)]
mod tests {
    #[test]
    #[ignore = "needs Git and a checkout"]
    fn repository_is_tidy() {
        assert!(super::run(&super::Args::default()).unwrap(), "see the findings above");
    }
}
