//! Runs the commands of documents as they stand in the text, so that what a reader types works.
//!
//! The blocks marked `sh` of a document run one after the other in one shell, in an empty directory. A block `text` or
//! `json` right below one is the output that it must have; `…` stands for any text. Blocks `sql` and `python` are given
//! to DuckDB and Python. A comment above a block says what else to do with it:
//!
//! - `<!-- docs-test: server -->`: it starts a server, which runs until the next one or the end of the document.
//! - `<!-- docs-test: file NAME -->`: it is the content of a file.
//! - `<!-- docs-test: if COMMAND -->`: it runs only where this command succeeds.
//! - `<!-- docs-test: skip REASON -->`: it does not run.
//!
//! The commands reach a port and directories of this test instead of those that the text names.

mod document;
mod script;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use skald_harness::workspace;

use self::document::{Action, matches};
use self::script::Outcome;

/// Options of `docs`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The documents, as paths from the root of the checkout.
    #[arg(default_values = ["README.md", "docs/getting-started.md", "docs/sql.md", "docs/archive.md"])]
    documents: Vec<PathBuf>,
    /// Fail if a block does not run because a program is missing.
    #[arg(long)]
    strict: bool,
    /// A binary to use instead of building one.
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// Runs the commands of all documents. Returns true if each succeeded and had the output that the text shows.
pub(crate) fn run(args: &Args) -> Result<bool> {
    let binary = workspace::release_binary(args.binary.as_deref())?;
    let mut passed = true;
    for document in &args.documents {
        passed &= check(document, &binary, args.strict).with_context(|| document.display().to_string())?;
    }
    Ok(passed)
}

fn check(document: &Path, binary: &Path, strict: bool) -> Result<bool> {
    let text = std::fs::read_to_string(workspace::root().join(document)).context("failed to read it")?;
    let blocks = document::blocks(&text)?;
    let outcomes = script::run(&blocks, binary)?;
    let (mut ran, mut left_out, mut findings) = (0, 0, 0);
    for (block, outcome) in blocks.iter().zip(outcomes) {
        let place = format!("{}:{}", document.display(), block.line);
        match (outcome, &block.output) {
            (Outcome::Passed(output), Some(shown)) if !matches(shown, &output) => {
                println!(
                    "{place}: the output is not what the text shows\n--- text\n{shown}--- output\n{output}"
                );
                findings += 1;
            }
            (Outcome::Passed(_), _) => ran += 1,
            (Outcome::Failed(output), _) => {
                println!("{place}: the block failed, and those after it did not run\n{}{output}", block.text);
                findings += 1;
            }
            (Outcome::NotRun, _) => {
                if let (Action::Run { condition: Some(condition), .. }, 0) = (&block.action, findings) {
                    println!("{place}: not run, because this command fails: {condition}");
                    left_out += 1;
                }
            }
        }
    }
    println!(
        "docs-test: {}: {ran} blocks passed, {findings} failed, {left_out} left out",
        document.display()
    );
    Ok(findings == 0 && (left_out == 0 || !strict))
}
