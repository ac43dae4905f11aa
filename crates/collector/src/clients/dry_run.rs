//! Output of `-dry-run`, which prints entries instead of sending them.

use skald_gotext::{Time, layout};

use crate::config::ClientConfig;
use crate::feed::Delivery;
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

/// Prints the timestamp, labels and line of each entry.
#[expect(clippy::print_stdout, reason = "a dry run writes to standard output")]
pub(super) fn print_entries(delivery: &Delivery) {
    // Every client receives the same entries, so print only the first client's.
    let Some(pushes) = delivery.pushes.first() else { return };
    for push in pushes {
        let request = match PushRequest::from_snappy(&push.batch.body, MAX_BATCH_BYTES) {
            Ok(request) => request,
            Err(error) => {
                tracing::error!(error, "failed to decode batch for printing");
                continue;
            }
        };
        for stream in &request.streams {
            for entry in &stream.entries {
                let time = Time::from_nanos(i128::from(entry.timestamp()));
                let time = layout::format(&time, "2006-01-02T15:04:05.999999999-0700");
                println!("{time}\t{}\t{}", stream.labels, String::from_utf8_lossy(&entry.line));
            }
        }
    }
}
