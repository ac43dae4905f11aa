//! After writes have stopped, compaction, retention and vacuum must converge and leave a valid table.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use skald_harness::cluster::members::Members;
use skald_harness::python;
use skald_harness::server::Setup;

use super::archive::Archive;
use super::{Shared, expirer, read_table_rows};

/// Maximum time for the compactors to finish all work. A flushed block is merged only after the other
/// replicas have had about 30 seconds to flush, and the replaced files are then kept for
/// `retention_delete_delay`.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(180);

/// Waits until the expired entries are archived, and neither the table nor the archive has orphan files. Only
/// the compactors are running at this point.
pub(super) fn await_convergence(members: &Members, archive: &Archive, shared: &Shared) -> Result<()> {
    let start = Instant::now();
    loop {
        let table_report = members.cli_setup().run_command(&["table", "check"])?;
        let archive_report = archive.setup.run_command(&["table", "check"])?;
        if orphan_count(&table_report)? == 0
            && orphan_count(&archive_report)? == 0
            && is_archive_complete(archive, shared)?
        {
            println!("cluster-test: compactors converged after {:.0} s", start.elapsed().as_secs_f64());
            return Ok(());
        }
        if start.elapsed() > CONVERGENCE_TIMEOUT {
            shared.add_finding(format!(
                "compactors did not converge within {CONVERGENCE_TIMEOUT:?}:\n{table_report}{archive_report}"
            ));
            return Ok(());
        }
        sleep(Duration::from_millis(500));
    }
}

/// Without Python's `deltalake`, the test reads no rows from tables, so there is nothing to wait for.
fn is_archive_complete(archive: &Archive, shared: &Shared) -> Result<bool> {
    if python::import_error(&["deltalake"]).is_some() {
        return Ok(true);
    }
    Ok(expirer::count_unarchived(shared, &read_table_rows(&archive.path)?) == 0)
}

/// Parses the number of orphan files from the output of `skald table check`.
fn orphan_count(report: &str) -> Result<u64> {
    match report.lines().find(|line| line.contains("await vacuum")) {
        None => Ok(0),
        Some(line) => {
            let count = line.split(' ').next().and_then(|word| word.parse().ok());
            count.with_context(|| format!("failed to parse the file count in: {line}"))
        }
    }
}

/// Runs `skald table check` on all rows. Prints its report, or records its error as a finding.
pub(super) fn check(name: &str, setup: &Setup, shared: &Shared) {
    match setup.check_table() {
        Ok(report) => print!("cluster-test: {name}: {report}"),
        Err(error) => shared.add_finding(format!("{name}: {error:#}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_orphan_count() {
        let table = "table of tenant fake at version 7: 2 blocks, 9 rows, 800 bytes; 0 problems\n";
        assert_eq!(orphan_count(table).unwrap(), 0);
        let files = "12 obsolete files (345 bytes) await vacuum\n";
        assert_eq!(orphan_count(&format!("{table}{files}")).unwrap(), 12);
    }
}
