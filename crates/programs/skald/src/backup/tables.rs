//! Copies tables between two stores, and prints the progress.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use skald_model::TenantId;
use skald_storage::table::{self, Catalog, MirrorMode, Shrinkage};

const PROGRESS_TEMPLATE: &str = "{msg} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec}, {eta} left";

/// Returns the `selected` tenants, or `all` if none are selected.
pub(super) fn select_tenants(all: BTreeSet<String>, selected: &[String]) -> Result<BTreeSet<String>> {
    if let Some(unknown) = selected.iter().find(|tenant| !all.contains(*tenant)) {
        bail!("no table found for tenant {unknown}");
    }
    Ok(if selected.is_empty() { all } else { selected.iter().cloned().collect() })
}

/// Copies tables from one store to another, for a backup or a restore.
pub(super) struct TableCopy<'a> {
    pub(super) source: &'a Catalog,
    pub(super) target: &'a Catalog,
    pub(super) mode: MirrorMode,
    pub(super) shrinkage: Shrinkage,
    /// The number of errors that were printed so far.
    pub(super) failures: usize,
}

/// How the copy of a table ended.
pub(super) enum CopyOutcome {
    /// The target is at this version. Single files may have failed nonetheless.
    Copied {
        version: i64,
    },
    /// The copy was refused, because the table has lost half of its rows or more.
    Shrunk,
    Aborted,
}

impl TableCopy<'_> {
    /// Copies a table, and prints and counts any errors.
    pub(super) async fn run(&mut self, tenant: &str) -> CopyOutcome {
        // The future is boxed because it is large.
        let error = match Box::pin(self.try_run(tenant)).await {
            Ok(version) => return CopyOutcome::Copied { version },
            Err(error) => error,
        };

        outln!("error: tenant {tenant}: {error}");
        self.failures += 1;
        match error.downcast_ref() {
            Some(table::Error::Shrunk { .. }) => CopyOutcome::Shrunk,
            _ => CopyOutcome::Aborted,
        }
    }

    /// Copies a table, and returns the version of the copy.
    async fn try_run(&mut self, tenant: &str) -> Result<i64> {
        let tenant = TenantId::new(tenant)?;
        let style = ProgressStyle::with_template(PROGRESS_TEMPLATE)?.progress_chars("=> ");
        let bar = ProgressBar::new(0).with_style(style).with_message(format!("tenant {tenant}"));

        let report = self
            .source
            .mirror(&tenant, self.target, self.mode, self.shrinkage, |done, total| {
                show_progress(&bar, done, total);
            })
            .await;
        bar.finish_and_clear();
        let report = report?;

        for file in &report.failed {
            outln!("error: {tenant}/{}: {}", file.path, file.reason);
        }
        self.failures += report.failed.len();

        let blocks = &report.snapshot.blocks;
        outln!(
            "tenant {tenant}: version {}, {} blocks, {} rows; copied and verified {} blocks ({})",
            report.snapshot.version,
            blocks.len(),
            blocks.iter().map(|block| block.summary.rows).sum::<u64>(),
            report.copied_blocks,
            HumanBytes(report.copied_bytes)
        );
        Ok(report.snapshot.version)
    }
}

/// Advances `bar`. Without a terminal, prints one line per 10% of progress instead.
fn show_progress(bar: &ProgressBar, done_bytes: u64, total_bytes: u64) {
    let previous_tenths = bar.position() * 10 / total_bytes.max(1);
    let tenths = done_bytes * 10 / total_bytes.max(1);
    if bar.is_hidden() && tenths > previous_tenths {
        outln!("{}: {} of {}", bar.message(), HumanBytes(done_bytes), HumanBytes(total_bytes));
    }

    bar.set_length(total_bytes);
    bar.set_position(done_bytes);
}
