use std::collections::BTreeSet;

use skald_model::time::{DAY, MINUTE};

use super::*;
use crate::{Rfc3339, Usage};

const NODES: usize = 200;
const BAD_NODES: [&str; 3] = ["n142", "n17", "n88"];

fn run(owner: &str, program: &str, nodes: &[&str], category: Option<Category>) -> Run {
    Run {
        status: if category.is_some() { Status::Failed } else { Status::Succeeded },
        category,
        signature: category.map_or_default(|category| category.to_string()),
        nodes: nodes.iter().map(|node| (*node).to_owned()).collect(),
        usage: Usage { owner: owner.to_owned(), job_name: program.to_owned(), ..Usage::default() },
        ..Run::default()
    }
}

fn summarize(group_by: GroupBy, runs: impl IntoIterator<Item = Run>) -> RunSummary {
    let mut tally = Tally::new(group_by);
    for run in runs {
        tally.add(&run);
    }
    tally.finish()
}

fn suspects(summary: &RunSummary) -> Vec<&str> {
    let is_suspect = |group: &&Group| group.suspicion.as_ref().is_some_and(|suspicion| suspicion.is_suspect);
    let leading = summary.groups.iter().take_while(is_suspect);
    let names: BTreeSet<_> = leading.map(|group| group.name.as_str()).collect();
    assert_eq!(names.len(), summary.groups.iter().filter(is_suspect).count());
    names.into_iter().collect()
}

fn letters(number: usize) -> String {
    number.to_string().bytes().map(|digit| char::from(digit - b'0' + b'a')).collect()
}

/// Simulates a month. 40 owners fail in 2 to 40% of their runs, and retry on the same nodes. Two more always crash, one of them on
/// one node. Jobs have 1 to 8 nodes and prefer the first. A bad node ends every third run, and only half of those name it.
fn month(seed: u64, bad_nodes: &[&str]) -> Vec<Run> {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut runs = Vec::new();
    for number in 0..20_000 {
        let owner = random.usize(..42);
        let size = [1, 1, 1, 2, 4, 8][random.usize(..6)];
        let first = if owner == 41 { 5 } else { random.usize(..NODES).min(random.usize(..2 * NODES)) };
        let nodes: Vec<_> = (first..first + size).map(|node| format!("n{}", node % NODES)).collect();
        let nodes: Vec<_> = nodes.iter().map(String::as_str).collect();

        let bug_rate = if owner >= 40 { 1.0 } else { 0.02 + 0.38 * owner as f64 / 39.0 };
        let bad_node = nodes.iter().find(|node| bad_nodes.contains(node));
        let (category, node, attempts) = match bad_node {
            _ if random.f64() < bug_rate => (Some(Category::Code), nodes[0], random.usize(1..6)),
            Some(node) if random.u8(..3) == 0 && random.bool() => (Some(Category::Hardware), *node, 1),
            Some(_) if random.u8(..5) == 0 => (Some(Category::Network), "", 1),
            _ => (None, "", 1),
        };

        let program = letters(random.usize(..if owner == 41 { 500 } else { 5 }));
        let run = run(&letters(owner), &program, &nodes, category);
        let last = number * (30 * DAY / 20_000);
        let attempts = (0..attempts as i64).map(|attempt| Rfc3339(last + attempt * MINUTE));
        runs.extend(attempts.map(|last| Run { node: node.to_owned(), last, ..run.clone() }));
    }
    runs
}

#[test]
fn three_bad_nodes_of_200_come_first_and_no_other_is_suspect() {
    for seed in 0..3 {
        assert_eq!(suspects(&summarize(GroupBy::Node, month(seed, &BAD_NODES))), BAD_NODES, "seed {seed}");
    }
}

#[test]
fn owner_who_always_crashes_makes_no_node_suspect() {
    assert_eq!(suspects(&summarize(GroupBy::Node, month(3, &[]))), [""; 0]);
}

#[test]
fn node_that_fails_four_programs_is_suspect() {
    let programs = ["fit", "tune", "score", "embed"];
    let failed = programs.map(|program| run("ada", program, &["n2"], Some(Category::Hardware)));
    let succeeded = ["n1", "n3"].repeat(8).into_iter().map(|node| run("ada", "fit", &[node], None));
    assert_eq!(suspects(&summarize(GroupBy::Node, failed.into_iter().chain(succeeded.clone()))), ["n2"]);

    let retried = ["fit-1", "fit-2", "fit-3", "fit-4"]
        .map(|program| run("ada", program, &["n2"], Some(Category::Code)));
    assert_eq!(suspects(&summarize(GroupBy::Node, retried.into_iter().chain(succeeded))), [""; 0]);
}

#[test]
fn the_only_node_is_not_suspect() {
    let failed = ["fit", "tune", "score"].map(|program| run("ada", program, &["n1"], Some(Category::Code)));
    let succeeded = run("ada", "embed", &["n1"], None);
    assert_eq!(suspects(&summarize(GroupBy::Node, failed.into_iter().chain([succeeded]))), [""; 0]);
}

#[test]
fn loss_falls_to_the_node_of_the_cause() {
    let mut failed = run("ada", "fit", &["n1", "n2"], Some(Category::Hardware));
    failed.node = "n2".to_owned();
    failed.usage = Usage { gpu_hours: 8.0, lost_gpu_hours: 8.0, ..failed.usage };

    let summary = summarize(GroupBy::Node, [failed]);
    let rows = summary.groups.iter().map(|group| {
        let Totals { runs, failed, gpu_hours, lost_gpu_hours, .. } = group.totals;
        format!("{} {runs} {failed} {gpu_hours} {lost_gpu_hours}", group.name)
    });
    assert_eq!(Vec::from_iter(rows), ["n2 1 1 4 8", "n1 1 0 4 0"]);
    assert_eq!((summary.totals.runs, summary.totals.lost_gpu_hours), (1, 8.0));
}
