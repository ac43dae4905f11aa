//! Each failed run of each tenant is told once, whichever members monitor it meanwhile.

use std::collections::BTreeSet;
use std::time::Instant;

use serde_json::json;

use super::Cluster;
use crate::support::{Server, WAIT_TIMEOUT, now, poll_until};
use crate::webhook::Webhook;

const TENANTS: usize = 10;

/// Has one run of each tenant fail, and returns their names.
fn fail_runs(server: &Server, round: usize) -> Vec<String> {
    let fail = |tenant| {
        let job = format!("fit-{tenant}-{round}");
        let report = json!({ "id": job, "state": "failed", "exit_code": 1 }).to_string();
        let stream = |labels, line| json!({ "stream": labels, "values": [[now().to_string(), line]] });
        let streams = [
            stream(json!({ "job_id": job }), "KeyError: 'label'"),
            stream(json!({ "job_id": job, "stream": "run_state" }), &report),
        ];
        let body = json!({ "streams": streams }).to_string();
        let push = || server.tenant_request(&format!("team-{tenant}"), "/loki/api/v1/push", Some(&body)).0;
        poll_until(|| push() == 204, || server.log());
        job
    };
    (0..TENANTS).map(fail).collect()
}

#[test]
#[ignore = "needs three servers and two minutes, because it is a load test"]
fn failed_runs_of_ten_tenants_are_told_once_through_a_rolling_restart() {
    let cluster = Cluster::new();
    let webhook = Webhook::start();
    let start = |index: usize| {
        let settings = ["--set=auth_enabled=true", "--set=ruler.run_monitor_interval=1s", &webhook.flag];
        let gossip_port = if index == 0 { cluster.seed_port } else { 0 };
        Server::spawn(cluster.command(&format!("member-{index}"), "all", gossip_port).args(settings))
    };
    let mut members = Vec::from_iter((0..3).map(start));
    for member in &members {
        member.wait_for_status("/ready", 200);
    }

    let mut failed = Vec::new();
    for index in 0..3 {
        let member = members.remove(index);
        failed.extend(fail_runs(&members[0], 2 * index));
        member.terminate();
        failed.extend(fail_runs(&members[0], 2 * index + 1));
        members.insert(index, start(index));
        members[index].wait_for_status("/ready", 200);
    }

    let told = || Vec::from_iter(webhook.alerts().iter().map(|alert| alert["labels"]["run"].to_string()));
    // A channel pauses for as long as one wait lasts, so each message gets two.
    while BTreeSet::from_iter(told()).len() < failed.len() {
        let count = told().len();
        let start = Instant::now();
        poll_until(|| told().len() > count || start.elapsed() > WAIT_TIMEOUT / 2, String::new);
        poll_until(|| told().len() > count, || format!("{count} are told\n{}", members[0].log()));
    }

    let mut told = told();
    told.sort();
    failed.sort();
    assert_eq!(told, Vec::from_iter(failed.iter().map(|job| json!(job).to_string())));
}
