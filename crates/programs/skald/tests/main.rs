//! Tests of the `skald` binary. They are one program, so that they share `support` and are linked once.
#![expect(clippy::unwrap_used, clippy::panic, reason = "a panic fails the test")]
#![expect(clippy::disallowed_methods, reason = "tests may spawn threads and read the system clock")]

mod access;
mod agreement;
mod analysis;
mod auth;
mod cli;
mod cluster;
mod compaction;
mod deletes;
mod grafana;
mod import;
mod inputs;
mod leaks;
mod limits;
mod masking;
mod push_input;
mod push_job;
mod push_outage;
mod rotations;
mod rules;
mod rules_sync;
mod safety;
mod serve;
mod shared_machine;
mod support;
mod tail;
mod tls;
mod webhook;
