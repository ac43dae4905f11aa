//! `skald rules check`: validates and lints rule files.

use anyhow::Result;
use skald_client::{Connection, Session};
use skald_ruler::rules::RuleDocument;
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

pub(super) async fn run(args: &Args) -> Result<bool> {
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
        report.cases.iter_mut().for_each(|case| case.errors.append(&mut case.warnings));
    }
    Ok(print_report(&report, &args.report))
}

async fn check_document(
    file: &str,
    document: &RuleDocument,
    server: Option<&HttpQueries>,
    report: &mut Report,
) -> Result<()> {
    let lints = lint_groups(&document.groups, DEFAULT_INTERVAL);
    for group in &document.groups {
        for rule in &group.rules {
            let is_for_rule =
                |lint: &&skald_ruler::Lint| lint.group == group.name && lint.rule == rule.name();
            let mut warnings: Vec<_> =
                lints.iter().filter(is_for_rule).map(|lint| lint.message.clone()).collect();
            warnings.dedup();
            for selector in selectors(rule) {
                let selector = selector.to_string();
                if let Some(server) = server
                    && !server.has_streams(&selector).await?
                {
                    warnings.push(format!("no stream in the last 24 hours matches {selector}"));
                }
            }
            let name = format!("{}: {}", group.name, rule.name());
            report.cases.push(Case { file: file.to_owned(), name, errors: vec![], warnings });
        }
    }
    Ok(())
}
