//! Output of `-dry-run`, which prints entries instead of sending them.

use std::io::IsTerminal as _;

use futures::future::BoxFuture;
use http::HeaderMap;
use skald_formats::terminal::sanitize;
use skald_gotext::{Time, layout};
use skald_scraper::{SentEntry, decode_batch};
use skald_sender::{Destination, Event, Push, PushResponse};

use crate::config::ClientConfig;

/// Prints the configuration of each client.
#[expect(clippy::print_stdout, reason = "a dry run writes to standard output")]
pub(super) fn print_clients(configs: &[ClientConfig]) {
    println!("Clients configured:");
    for config in configs {
        println!("----------------------\n{}", skald_config::yaml::to_string(config).unwrap_or_default());
    }
}

/// A destination that prints the timestamp, labels and line of each entry.
pub(super) struct Printer;

impl Destination for Printer {
    fn send<'a>(&'a self, push: &'a Push) -> BoxFuture<'a, PushResponse> {
        match decode_batch(&push.batch.body) {
            Ok(entries) => print_entries(&entries),
            Err(error) => tracing::error!(%error, "failed to decode batch for printing"),
        }
        Box::pin(async { PushResponse::new(204, &HeaderMap::new(), &[]) })
    }

    fn observe(&self, _event: Event<'_>) {}
}

#[expect(clippy::print_stdout, reason = "a dry run writes to standard output")]
fn print_entries(entries: &[SentEntry]) {
    let is_terminal = std::io::stdout().is_terminal();
    for SentEntry { labels, line } in entries {
        let time = Time::from_nanos(i128::from(line.timestamp.unwrap_or_default()));
        let time = layout::format(&time, "2006-01-02T15:04:05.999999999-0700");
        let text = if is_terminal { sanitize(&line.text) } else { String::from_utf8_lossy(&line.text) };
        println!("{time}\t{labels}\t{text}");
    }
}
