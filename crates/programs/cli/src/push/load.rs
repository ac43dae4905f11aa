//! Loads files into a server that runs in this process.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use skald_model::TimeRange;
use skald_records::line_time::DateOrder;
use skald_runtime::CancellationToken;
use skald_secret::Secret;
use skald_sender::Batch;

use super::delivery::{Delivery, DeliveryFlags, Summary};
use super::input::{Input, InputFlags};
use super::{Args, Pusher};
use crate::connection::{Connection, CredentialFlags};
use crate::files::decode::Medium;
use crate::http::Client;
use crate::reporter::{Reporter, format_quantity};
use crate::time::{InputZone, parse_date_order};

const BATCH_BYTES: u64 = 1 << 20;
const RETRIES: u32 = 100;

/// Log files that the command line names.
#[derive(Clone, Debug, clap::Args)]
pub struct Files {
    /// Files and directories, which may be compressed; - is stdin
    #[arg(value_name = "PATH", required = true)]
    paths: Vec<PathBuf>,
    /// Time zone of timestamps that name none: UTC, Europe/Berlin or +05:30 [default: local time]
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true)]
    timezone: Option<InputZone>,
    /// What comes first in dates such as 11/03/25: day, month or year [default: what fits each file]
    #[arg(long, value_name = "PART", value_parser = parse_date_order)]
    date_order: Option<DateOrder>,
}

impl Files {
    /// Pushes the lines with their own timestamps to the server at `address`, which takes `token`, and returns their time range. Reports its
    /// progress and the files that it skips on stderr. Ignores the environment's connection settings, and handles no signals.
    ///
    /// # Errors
    /// Fails if a path does not exist, if the files have no line, or if the server stops accepting them.
    pub async fn load(&self, address: SocketAddr, token: &Secret) -> Result<TimeRange> {
        let credentials = CredentialFlags { bearer_token: Some(token.clone()), ..CredentialFlags::default() };
        let args = Args {
            verdict: Default::default(),
            input: InputFlags::for_files(self.paths.clone(), self.timezone, self.date_order),
            rate: None,
            batch_bytes: BATCH_BYTES,
            batch_wait: Duration::from_secs(1),
            delivery: DeliveryFlags::for_local_server(),
            connection: Connection { retries: RETRIES, credentials, ..Connection::for_local_server(address) },
        };
        let reporter = Reporter::new(false);
        let client = Client::new(args.connection.resolve(|_| None)?, reporter.clone())?;

        let mut input = Input::open(&args.input, &client, &reporter, CancellationToken::new()).await?;
        if input.medium() == Medium::Pipe {
            reporter.info("reading until the input ends");
        }

        // Even a pipe can wait for this server.
        let delivery = Delivery::start(
            &args.delivery,
            Medium::File,
            args.input.push_client(&client, &reporter, true).await?.push_client(),
            reporter.clone(),
            CancellationToken::new(),
            CancellationToken::new(),
        )?;

        let mut pusher = Pusher {
            args: &args,
            batch: Batch::default(),
            delivery,
            rate_limiter: None,
            reporter: &reporter,
        };
        pusher.push_all(&mut input).await?;
        pusher.delivery.drain().await;
        let lines = pusher.delivery.acknowledged();
        let Summary { counts, .. } = pusher.delivery.finish().await?;

        let range = input.time_range().context("the files have no lines")?;
        input.print_guesses();
        if counts.is_complete() {
            reporter.info(&format!("loaded {}", format_quantity(lines, "line", "lines")));
        } else {
            reporter.warn(&counts.to_string());
        }
        Ok(range)
    }
}
