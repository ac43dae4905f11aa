//! Attacks through delete requests, which are persisted and re-evaluated on every startup, query and flush.

use anyhow::{Result, bail, ensure};

use super::Attack;
use super::target::{ATTACKER, Target, expect_rejection};

pub(super) const ATTACKS: &[Attack] = &[
    Attack { name: "delete-templates", config: "", run: delete_templates },
    Attack { name: "delete-expressions", config: "", run: delete_expressions },
];

/// Sends a delete request whose range ends now.
fn delete(target: &Target, query: &str) -> Result<skald_harness::server::Response> {
    let parameters = [("query", query), ("start", "1700000000")];
    target.client.post_params_as(ATTACKER, "/loki/api/v1/delete", &parameters)
}

/// Delete filters with recursive or expensive templates, which would be evaluated for every entry.
fn delete_templates(target: &Target) -> Result<()> {
    target.push(&["a line"; 100])?;
    for template in [
        "{{define `a`}}{{template `a`}}{{end}}{{template `a`}}",
        "{{ range 999999 }}{{ end }}",
        "{{ repeat 999999 `x` }}",
    ] {
        let response = delete(target, &format!("{{app=\"x\"}} | line_format {template:?} |= `x`"))?;
        ensure!(response.status == 204, "status {}: {}", response.status, response.text());
    }
    target.query(r#"{app="x"}"#)?;
    target.client.flush()
}

/// Hundreds of delete requests with regexes. Each one creates a new version of the tenant's request list.
fn delete_expressions(target: &Target) -> Result<()> {
    target.push(&["a line"])?;
    for n in 0..300 {
        let response = delete(target, &format!(r#"{{app="x"}} |~ "\\pL{{3}}{n}""#))?;
        if response.status != 204 {
            return expect_rejection(&response, "regular expressions");
        }
        target.query(r#"{app="x"}"#)?;
    }
    bail!("expected a rejection, but all delete requests were accepted")
}
