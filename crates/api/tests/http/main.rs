//! Tests the HTTP surface over services that only record their calls.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    unreachable_pub,
    reason = "all of this is test code"
)]

mod conformance;
mod deletes;
mod entries;
mod push;
mod query;
mod rights;
mod services;
mod status;
mod ui;
