//! `skald block inspect`: prints the metadata of a block.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use clap::Subcommand;
use skald_storage::block;

#[derive(Debug, Subcommand)]
pub(crate) enum BlockCommand {
    /// Print a block's metadata: rows, streams, sizes and filters.
    Inspect {
        /// The Parquet files of the blocks.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
}

pub(crate) fn run(command: BlockCommand) -> Result<()> {
    let BlockCommand::Inspect { files } = command;
    inspect(&files)
}

/// Prints each block, under its name if there are several. An invalid file does not stop the others.
fn inspect(files: &[PathBuf]) -> Result<()> {
    if let [file] = files {
        skald_cli::write_stdout(&describe(file)?);
        return Ok(());
    }

    let mut failures = 0;
    for file in files {
        match describe(file) {
            Ok(description) => outln!("==> {} <==\n{description}", file.display()),
            Err(error) => {
                skald_cli::write_stderr(&format!("error: {error:#}"));
                failures += 1;
            }
        }
    }

    ensure!(failures == 0, "failed to inspect {failures} of {} files", files.len());
    Ok(())
}

/// Describes the block at `path`. Reads only the metadata at the end of the file.
fn describe(path: &Path) -> Result<String> {
    let name = path.display();
    let mut reader = File::open(path).with_context(|| format!("failed to open {name}"))?;
    let size = reader.metadata().with_context(|| format!("failed to read {name}"))?.len();

    // The size of the metadata is not known in advance, so start with a guess. If that is too little,
    // `NeedTail` reports the offset from which to read.
    let mut start = size.saturating_sub(block::TAIL_SIZE_HINT);
    loop {
        let tail = read_tail(&mut reader, start).with_context(|| format!("failed to read {name}"))?;
        match block::inspect(&tail, size) {
            Err(block::Error::NeedTail { offset }) if offset < start => start = offset,
            result => return result.with_context(|| format!("{name} is not a valid Skald block")),
        }
    }
}

fn read_tail(file: &mut File, start: u64) -> std::io::Result<Bytes> {
    file.seek(SeekFrom::Start(start))?;
    let mut tail = Vec::new();
    file.read_to_end(&mut tail)?;
    Ok(tail.into())
}
