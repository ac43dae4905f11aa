//! Runs the cluster simulation for a fixed range of seeds, and checks that it is deterministic.
//!
//! A seed determines the workload and the injected faults of one run, which records its events in a trace.
//! The second argument of `run` selects whether that trace is printed.

use skald_sim::run::run;

/// The seeds are split across four tests so that they run in parallel. CI runs further seeds.
const SEEDS_PER_TEST: u64 = 3;

fn assert_invariants_hold(seeds: std::ops::Range<u64>) {
    let mut acknowledged = 0;
    let mut succeeded = 0;
    for seed in seeds {
        let outcome = run(seed, false);
        let tail = || outcome.trace_tail[outcome.trace_tail.len().saturating_sub(60)..].join("\n");
        assert!(outcome.violations.is_empty(), "{}\nseed {seed} violates {:#?}", tail(), outcome.violations);
        acknowledged += outcome.acknowledged;
        succeeded += outcome.queries.succeeded;
    }
    assert!(acknowledged > 0 && succeeded > 0, "expected acknowledged pushes and successful queries");
}

#[test]
fn invariants_hold_for_seed_range_1() {
    assert_invariants_hold(0..SEEDS_PER_TEST);
}

#[test]
fn invariants_hold_for_seed_range_2() {
    assert_invariants_hold(SEEDS_PER_TEST..2 * SEEDS_PER_TEST);
}

#[test]
fn invariants_hold_for_seed_range_3() {
    assert_invariants_hold(2 * SEEDS_PER_TEST..3 * SEEDS_PER_TEST);
}

#[test]
fn invariants_hold_for_seed_range_4() {
    assert_invariants_hold(3 * SEEDS_PER_TEST..4 * SEEDS_PER_TEST);
}

#[test]
fn same_seed_reproduces_trace() {
    for seed in [1, 5, 23, 77, 1234] {
        let first = run(seed, false);
        let second = run(seed, false);
        if first.trace_digest != second.trace_digest {
            let differs = |(a, b): &(&String, &String)| a != b;
            let first_difference = first.trace_tail.iter().zip(&second.trace_tail).find(differs);
            panic!(
                "seed {seed} is nondeterministic: {:?} vs {:?}; first difference: {first_difference:#?}",
                first.trace_digest, second.trace_digest
            );
        }
    }
    assert_ne!(run(1, false).trace_digest, run(2, false).trace_digest);
}

#[test]
fn runs_are_told_rightly() {
    // Seed 23 has an outage of 30 hours, after which the monitor starts before an agent has reconnected.
    for seed in (0..SEEDS_PER_TEST).chain([23]) {
        let outcome = skald_sim::runs::run(seed, false);
        assert!(outcome.violations.is_empty(), "seed {seed} violates {:#?}", outcome.violations);
        assert!(outcome.acknowledged > 0);
    }
}
