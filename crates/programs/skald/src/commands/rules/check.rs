//! `skald rules check`: validates and lints rule files.

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use skald_cli::{Connection, Session};
use skald_model::time::DAY;
use skald_ruler::rules::{Rule, RuleGroup};
use skald_ruler::{lint_rule, selectors};

use super::files::{NamespacedGroup, parse};
use super::report::{Case, Report};
use super::{DEFAULT_INTERVAL, ReportArgs, RuleFiles, print_report};

/// Arguments of `skald rules check`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    files: RuleFiles,
    /// Also query the server, and warn about selectors that match no stream in the last 24 hours
    #[arg(long)]
    with_server: bool,
    /// Treat warnings as errors
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    report: ReportArgs,
    #[command(flatten)]
    connection: Connection,
}

pub(super) async fn run(args: &Args) -> Result<ExitCode> {
    let server = args.with_server.then(|| Session::new(&args.connection)).transpose()?;

    let mut report = Report::default();
    for path in &args.files.files {
        let file = path.display().to_string();
        let text = std::fs::read_to_string(path).with_context(|| format!("failed to read {file}"))?;
        match parse(path, &text) {
            Err(error) => {
                let errors = vec![error.to_string()];
                report.cases.push(Case { file, name: "file".into(), errors, warnings: vec![] });
            }
            Ok(parsed) => {
                for NamespacedGroup { group, .. } in &parsed.groups {
                    check_group(&file, group, server.as_ref(), &mut report).await?;
                }
            }
        }
    }

    if args.strict {
        for case in &mut report.cases {
            case.errors.append(&mut case.warnings);
        }
    }
    Ok(print_report(&report, &args.report))
}

/// Adds a case to `report` for each rule of `group`.
async fn check_group(
    file: &str,
    group: &RuleGroup,
    server: Option<&Session>,
    report: &mut Report,
) -> Result<()> {
    for (index, rule) in group.rules.iter().enumerate() {
        let mut warnings = lint_rule(group, index, DEFAULT_INTERVAL);
        if let Some(server) = server {
            warnings.extend(check_selectors(rule, server).await?);
        }

        let name = format!("{}: {}", group.name, rule.name());
        report.cases.push(Case { file: file.to_owned(), name, errors: vec![], warnings });
    }
    Ok(())
}

/// Returns a warning for each selector of `rule` that matches nothing on the server.
async fn check_selectors(rule: &Rule, server: &Session) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for selector in selectors(rule) {
        if !has_streams(server, &selector.to_string()).await? {
            warnings.push(format!("no stream in the last 24 hours matches {selector}"));
        }
    }
    Ok(warnings)
}

/// Returns `true` if `selector` matches a stream in the last 24 hours.
async fn has_streams(server: &Session, selector: &str) -> Result<bool> {
    let start = server.now - DAY;
    let params =
        [("match[]", selector.to_owned()), ("start", start.to_string()), ("end", server.now.to_string())];

    let body = server.client.get("/loki/api/v1/series", &params).await?;
    let response: serde_json::Value = serde_json::from_slice(&body)?;
    Ok(response["data"].as_array().is_some_and(|streams| !streams.is_empty()))
}
