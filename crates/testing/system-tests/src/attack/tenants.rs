//! Pushes under many throwaway tenant IDs, and re-pushes of deleted entries.

use anyhow::{Context as _, Result, bail, ensure};
use skald_harness::clock;
use skald_harness::server::Response;

use super::Attack;
use super::target::{ATTACKER, Target};

pub(super) const ATTACKS: &[Attack] = &[
    Attack { name: "repush-after-delete", config: "", run: repush_after_delete },
    Attack { name: "tenants-by-header", config: "", run: many_tenants },
];

/// The content type used for requests without a body.
pub(super) const FORM: &str = "application/x-www-form-urlencoded";

/// Number of tenants that push one entry each.
const TENANTS: usize = 1000;

/// Pushes an entry, deletes it, and pushes it again, with no query in between.
fn repush_after_delete(target: &Target) -> Result<()> {
    let body = push_body(clock::now() - 30_000_000_000);
    let push = || target.client.post_as(ATTACKER, "/loki/api/v1/push", "application/json", body.as_bytes());
    let query = "/loki/api/v1/delete?query=%7Bapp%3D%22x%22%7D&start=1000000000";
    expect_204("the first push", &push()?)?;
    expect_204("the delete request", &target.client.post_as(ATTACKER, query, FORM, &[])?)?;
    expect_204("the second push", &push()?)?;
    for is_flushed in [false, true] {
        if is_flushed {
            expect_204("a flush", &target.client.post("/flush", FORM, &[])?)?;
        }
        let response = target.query(r#"{app="x"}"#)?.json()?;
        let streams = response["data"]["result"].as_array().context("no streams")?;
        if streams.len() != 1 {
            bail!("entry pushed after the delete request is missing (flushed: {is_flushed})");
        }
    }
    Ok(())
}

/// Pushes an entry for each of many tenants, and flushes all of them.
fn many_tenants(target: &Target) -> Result<()> {
    let body = push_body(clock::now());
    for i in 0..TENANTS {
        let tenant = format!("nobody-{i}");
        let response =
            target.client.post_as(&tenant, "/loki/api/v1/push", "application/json", body.as_bytes())?;
        expect_204("a push", &response)?;
    }
    expect_204("a flush", &target.client.post("/flush", FORM, &[])?)
}

fn push_body(timestamp: i64) -> String {
    let stream = serde_json::json!({"stream": {"app": "x"}, "values": [[timestamp.to_string(), "a line"]]});
    serde_json::json!({ "streams": [stream] }).to_string()
}

/// Fails unless the response status is 204.
pub(super) fn expect_204(operation: &str, response: &Response) -> Result<()> {
    ensure!(response.status == 204, "{operation} returned status {}: {}", response.status, response.text());
    Ok(())
}
