//! The binary behind `cargo xtask sim`: runs a range of seeds and reports the first to violate an invariant.

#![expect(clippy::print_stdout, reason = "a command line tool reports on standard output")]

use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use skald_sim::run::{Outcome, run};

/// Runs the deterministic cluster simulation for a range of seeds.
#[derive(Parser)]
struct Args {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// Check the events of runs instead of the store.
    #[arg(long)]
    runs: bool,
    /// First seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Number of trailing trace events to print for a failing seed.
    #[arg(long, default_value_t = 120)]
    tail: usize,
    /// Print every trace event as it happens.
    #[arg(long)]
    events: bool,
    /// Continue after a failing seed.
    #[arg(long)]
    keep_going: bool,
}

fn main() -> ExitCode {
    let args = Args::parse();
    #[expect(clippy::disallowed_methods, reason = "measures the simulation's speed in wall-clock time")]
    let started_at = Instant::now();
    let mut events = 0;
    let mut acknowledged = 0;
    let mut succeeded = 0;
    let mut failed = 0;
    let mut failed_seeds = 0;
    let mut runs = 0u64;

    for seed in args.from..args.from.saturating_add(args.seeds) {
        let outcome =
            if args.runs { skald_sim::runs::run(seed, args.events) } else { run(seed, args.events) };
        runs += 1;
        events += outcome.trace_digest.events;
        acknowledged += outcome.acknowledged;
        succeeded += outcome.queries.succeeded;
        failed += outcome.queries.failed;

        if !outcome.violations.is_empty() {
            failed_seeds += 1;
            print_failure(seed, &outcome, &args);
            if !args.keep_going {
                break;
            }
        } else if runs.is_multiple_of(100) {
            println!("{runs} seeds, {:.1} per second", runs as f64 / started_at.elapsed().as_secs_f64());
        }
    }

    println!(
        "{runs} seeds in {:.1} s ({:.1} per second): {events} events, {acknowledged} entries acknowledged, \
         {succeeded} successful and {failed} failed queries, {failed_seeds} failing seeds",
        started_at.elapsed().as_secs_f64(),
        runs as f64 / started_at.elapsed().as_secs_f64(),
    );
    if failed_seeds == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints the last trace events of a failing seed, and its violations.
fn print_failure(seed: u64, outcome: &Outcome, args: &Args) {
    let first_event = outcome.trace_tail.len().saturating_sub(args.tail);
    for event in &outcome.trace_tail[first_event..] {
        println!("{event}");
    }

    println!("\nseed {seed} violates invariants:");
    for violation in &outcome.violations {
        println!("  {violation}");
    }
    let subject = if args.runs { " --runs" } else { "" };
    println!("to reproduce: cargo xtask sim{subject} --from {seed} --seeds 1 --events");
}
