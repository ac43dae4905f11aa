//! Output of `-dry-run`, which prints entries instead of sending them.

use futures::future::BoxFuture;
use http::HeaderMap;
use skald_gotext::{Time, layout};
use skald_push::{Destination, Event, Push, PushResponse};

use crate::config::ClientConfig;
use crate::sources::PushRequest;

/// Maximum decompressed size of a printed batch.
const MAX_BATCH_BYTES: usize = 1 << 30;

/// Prints the configuration of each client.
#[expect(clippy::print_stdout, reason = "a dry run writes to standard output")]
pub(super) fn print_clients(configs: &[ClientConfig]) {
    println!("Clients configured:");
    for config in configs {
        println!("----------------------\n{}", serde_yaml_ng::to_string(config).unwrap_or_default());
    }
}

/// A destination that prints the timestamp, labels and line of each entry.
pub(super) struct Printer;

impl Destination for Printer {
    fn send<'a>(&'a self, push: &'a Push) -> BoxFuture<'a, PushResponse> {
        match PushRequest::from_snappy(&push.batch.body, MAX_BATCH_BYTES) {
            Ok(request) => print_entries(&request),
            Err(error) => tracing::error!(error, "failed to decode batch for printing"),
        }
        Box::pin(async { PushResponse::new(204, &HeaderMap::new(), &[]) })
    }

    fn observe(&self, _event: Event<'_>) {}
}

#[expect(clippy::print_stdout, reason = "a dry run writes to standard output")]
fn print_entries(request: &PushRequest) {
    for stream in &request.streams {
        for entry in &stream.entries {
            let time = Time::from_nanos(i128::from(entry.timestamp()));
            let time = layout::format(&time, "2006-01-02T15:04:05.999999999-0700");
            println!("{time}\t{}\t{}", stream.labels, String::from_utf8_lossy(&entry.line));
        }
    }
}
