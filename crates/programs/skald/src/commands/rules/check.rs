//! `skald rules check`: validates and lints rule files.

use std::process::ExitCode;

use anyhow::Result;
use skald_cli::{Connection, Session};
use skald_ruler::rules::{Rule, RuleDocument};
use skald_ruler::{lint_groups, selectors};

use super::files::SourceFile;
use super::queries::HttpQueries;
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
    let server =
        if args.with_server { Some(HttpQueries::new(Session::new(&args.connection)?)) } else { None };

    let mut report = Report::default();
    for path in &args.files.files {
        let source = SourceFile::read(path)?;
        let file = path.display().to_string();
        match &source.documents {
            Err(error) => {
                let errors = vec![error.to_string()];
                report.cases.push(Case { file, name: "file".into(), errors, warnings: vec![] });
            }
            Ok(documents) => {
                for document in documents {
                    check_document(&file, document, server.as_ref(), &mut report).await?;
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

/// Adds a case to `report` for each rule of `document`.
async fn check_document(
    file: &str,
    document: &RuleDocument,
    server: Option<&HttpQueries>,
    report: &mut Report,
) -> Result<()> {
    let lints = lint_groups(&document.groups, DEFAULT_INTERVAL);
    for group in &document.groups {
        for rule in &group.rules {
            let rule_lints = lints.iter().filter(|lint| lint.group == group.name && lint.rule == rule.name());
            let mut warnings: Vec<_> = rule_lints.map(|lint| lint.message.clone()).collect();
            warnings.dedup();

            if let Some(server) = server {
                warnings.extend(check_selectors(rule, server).await?);
            }

            let name = format!("{}: {}", group.name, rule.name());
            report.cases.push(Case { file: file.to_owned(), name, errors: vec![], warnings });
        }
    }
    Ok(())
}

/// Returns a warning for each selector of `rule` that matches nothing on the server.
async fn check_selectors(rule: &Rule, server: &HttpQueries) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for selector in selectors(rule) {
        if !server.has_streams(&selector.to_string()).await? {
            warnings.push(format!("no stream in the last 24 hours matches {selector}"));
        }
    }
    Ok(warnings)
}
