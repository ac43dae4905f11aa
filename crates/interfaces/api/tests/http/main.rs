//! Integration tests of the HTTP API, run against mock services that record their calls.
#![allow(clippy::unwrap_used, clippy::panic, clippy::print_stdout, unreachable_pub, reason = "test code")]

mod audit;
mod conformance;
mod deletes;
mod documents;
mod entries;
mod losses;
mod otlp;
mod permissions;
mod push;
mod query;
mod services;
mod status;
mod ui;
