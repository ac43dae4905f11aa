//! Attacks by delete requests: the store keeps them, and each start, query and flush reads them again.

use anyhow::{Result, bail};

use super::Attack;
use super::target::{ATTACKER, Target, expect_refusal};

/// The attacks of this module.
pub(super) const ATTACKS: &[Attack] = &[
    Attack { name: "delete-templates", config: "", run: delete_templates },
    Attack { name: "delete-expressions", config: "", run: delete_expressions },
];

/// Sends a delete request for everything up to now.
fn delete(target: &Target, query: &str) -> Result<skald_harness::server::Answer> {
    target.client().post_to(ATTACKER, "/loki/api/v1/delete", &[("query", query), ("start", "1700000000")])
}

/// Filters of delete requests that would be tried on each entry for ever, or call themselves.
fn delete_templates(target: &Target) -> Result<()> {
    target.push(&["a line"; 100])?;
    for template in [
        "{{define `a`}}{{template `a`}}{{end}}{{template `a`}}",
        "{{ range 999999 }}{{ end }}",
        "{{ repeat 999999 `x` }}",
    ] {
        let answer = delete(target, &format!("{{app=\"x\"}} | line_format {template:?} |= `x`"))?;
        if answer.status != 204 {
            bail!("status {}: {}", answer.status, answer.text());
        }
    }
    target.query(r#"{app="x"}"#)?;
    target.client().flush()
}

/// Hundreds of delete requests with expressions, each of which makes a new list.
fn delete_expressions(target: &Target) -> Result<()> {
    target.push(&["a line"])?;
    let mut last = None;
    for n in 0..300 {
        let answer = delete(target, &format!(r#"{{app="x"}} |~ "\\pL{{3}}{n}""#))?;
        last = (answer.status != 204).then_some(answer);
        if last.is_some() {
            break;
        }
        target.query(r#"{app="x"}"#)?;
    }
    match last {
        Some(refusal) => expect_refusal(&refusal, "regular expressions"),
        None => bail!("all requests were taken"),
    }
}
