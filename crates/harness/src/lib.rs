//! Starts, stops and calls the real programs, for integration tests, system tests and benchmarks.
//!
//! It uses no other crate of Skald: tests see what a client sees. It ends only processes that it started.

#![expect(clippy::disallowed_methods, reason = "tests use real threads and the real clock")]

pub mod answer;
pub mod clock;
pub mod cluster;
pub mod deployment;
pub mod process;
pub mod push;
pub mod pusher;
pub mod python;
pub mod random;
pub mod seaweed;
pub mod server;
pub mod usage;
pub mod workspace;
