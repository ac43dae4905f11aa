//! `skald auth`: generates credentials for the auth file.

use anyhow::{Context as _, Result};
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum AuthCommand {
    /// Read a password (or a token) from standard input and print its hash.
    Hash {
        /// Hash a bearer token instead of a password.
        #[arg(long)]
        token: bool,
    },
}

pub(crate) fn run(command: &AuthCommand) -> Result<()> {
    let AuthCommand::Hash { token } = command;
    let secret = read_secret()?;

    if *token {
        outln!("sha256: \"{}\"", skald_auth::hash_token(&secret)?);
    } else {
        outln!("password: \"{}\"", skald_auth::hash_password(&secret)?);
    }
    Ok(())
}

/// Reads a password or token from the first line of standard input.
fn read_secret() -> Result<String> {
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).context("failed to read the secret")?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}
