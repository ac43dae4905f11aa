//! Runs the code blocks of Markdown documents verbatim, to verify that the documented commands work.
//!
//! A document's `sh` blocks run sequentially in one shell, in an empty directory. A `text` or `json` block
//! directly below a command is its expected output, in which `…` is a wildcard. `sql` and `python` blocks are
//! piped to DuckDB and Python. An HTML comment above a block changes how it is handled:
//!
//! - `<!-- docs-test: server -->`: start a server that runs until the next server block or the end of the
//!   document.
//! - `<!-- docs-test: file NAME -->`: write the block to a file.
//! - `<!-- docs-test: if COMMAND -->`: run the block only if the command succeeds.
//! - `<!-- docs-test: skip REASON -->`: skip the block.
//!
//! The documented port and data directory are replaced with temporary ones.

mod document;
mod script;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use skald_harness::workspace;

use self::document::{Action, matches_output};
use self::script::Outcome;

/// Options of `docs`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The documents, relative to the repository root.
    #[arg(default_values = ["README.md", "docs/getting-started.md", "docs/api-tour.md", "docs/logql.md", "docs/sql.md", "docs/archive.md", "docs/teams.md", "docs/api.md", "docs/ingestion.md", "docs/search.md", "docs/states.md", "docs/collector-reference.md", "docs/masking.md", "docs/testing-rules.md"])]
    documents: Vec<PathBuf>,
    /// Fail if a block is skipped because a required tool is missing.
    #[arg(long)]
    strict: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Runs the commands of all documents. Returns `true` if each succeeded with the documented output.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let mut passed = true;
    for document in &args.documents {
        passed &= check(document, &binary, args.strict).with_context(|| document.display().to_string())?;
    }
    Ok(passed)
}

fn check(document: &Path, binary: &Path, strict: bool) -> Result<bool> {
    let text =
        std::fs::read_to_string(workspace::root().join(document)).context("failed to read the document")?;
    let blocks = document::parse_blocks(&text)?;
    let outcomes = script::run(&blocks, binary)?;

    let mut ran = 0;
    let mut skipped = 0;
    let mut failed = 0;
    for (block, outcome) in blocks.iter().zip(outcomes) {
        let location = format!("{}:{}", document.display(), block.line);
        match (outcome, &block.expected_output) {
            (Outcome::Passed(output), Some(expected)) if !matches_output(expected, &output) => {
                println!(
                    "{location}: output differs from the document\n--- expected\n{expected}--- actual\n{output}"
                );
                failed += 1;
            }
            (Outcome::Passed(_), _) => ran += 1,
            (Outcome::Failed(output), _) => {
                println!("{location}: block failed, skipping the remaining blocks\n{}{output}", block.text);
                failed += 1;
            }
            (Outcome::NotRun, _) => {
                if failed == 0
                    && let Action::Run { condition: Some(condition), .. } = &block.action
                {
                    println!("{location}: skipped, condition failed: {condition}");
                    skipped += 1;
                }
            }
        }
    }

    println!("docs-test: {}: {ran} blocks passed, {failed} failed, {skipped} skipped", document.display());
    Ok(failed == 0 && (skipped == 0 || !strict))
}
