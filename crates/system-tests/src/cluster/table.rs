//! Checks the table when nobody writes any more: compactors must finish their work and leave the table in good
//! order.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use skald_harness::cluster::members::Members;
use skald_harness::server::Setup;

use super::Shared;
use super::archive::Archive;

/// Longest time until compactors have nothing left to do. Blocks with lists of pushes wait half a minute before
/// they are merged, and old files wait for `retention_delete_delay` after that.
const REST: Duration = Duration::from_secs(120);

/// Waits until the table has no expired entries, and neither table nor archive has files that it does not need.
/// Only compactors run meanwhile.
pub(super) fn come_to_rest(members: &Members, archive: &Archive, shared: &Shared) -> Result<()> {
    let begun = Instant::now();
    loop {
        let checked = members.tool().command(&["table", "check"])?;
        let archived = archive.tool().command(&["table", "check"])?;
        let plan = members.tool().command(&["retention", "plan"])?;
        if orphans(&checked)? == 0 && orphans(&archived)? == 0 && plan.contains("nothing would go") {
            println!("cluster-test: nothing is left over after {:.0} s", begun.elapsed().as_secs_f64());
            return Ok(());
        }
        if begun.elapsed() > REST {
            shared.add_finding(format!("something is left over after {REST:?}:\n{checked}{archived}{plan}"));
            return Ok(());
        }
        sleep(Duration::from_millis(500));
    }
}

/// Reads from the output of `skald table check` how many files the table does not need.
fn orphans(checked: &str) -> Result<u64> {
    match checked.lines().find(|line| line.contains("that the table does not name")) {
        None => Ok(0),
        Some(line) => {
            let count = line.split(' ').next().and_then(|word| word.parse().ok());
            count.with_context(|| format!("no number of files in: {line}"))
        }
    }
}

/// Checks all rows. Prints the result, or reports an error as a finding.
pub(super) fn check(what: &str, tool: &Setup, shared: &Shared) {
    match tool.check_table() {
        Ok(checked) => print!("cluster-test: {what}: {checked}"),
        Err(error) => shared.add_finding(format!("{what}: {error:#}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_the_files_that_a_check_tells_of() {
        let table = "table of tenant fake at version 7: 2 blocks, 9 rows, 800 bytes; 0 found wrong\n";
        assert_eq!(orphans(table).unwrap(), 0);
        let files =
            "12 files (345 bytes) that the table does not name and that vacuum will remove:\n  a.parquet\n";
        assert_eq!(orphans(&format!("{table}{files}")).unwrap(), 12);
    }
}
