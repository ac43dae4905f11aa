//! `skald rules test`: rule unit tests in promtool's format, with log lines instead of series as input.

mod format;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use http::{HeaderMap, HeaderValue};
use skald_client::{Connection, Session};
use skald_model::label_text::parse_label_set;
use skald_model::{LabelPolicy, TenantId, Timestamp};
use skald_push::{Batch, Entry};
use skald_ruler::rules::RuleGroup;
use skald_ruler::{ActiveAlert, DryRun, DryRunOptions, QueryClient as _};

use super::files::read_groups;
use super::queries::{HttpQueries, parse_sample_value};
use super::report::{Case, Report};
use super::server::with_server;
use super::{ReportArgs, print_report};
use format::{AlertTest, ExpectedAlert, QueryTest, Test, TestFile};

/// Arguments of `skald rules test`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    /// Test files
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    report: ReportArgs,
}

/// The time at which every test starts: 2020-01-01T00:00:00Z. It is fixed, so that templates render
/// predictable times.
const START_TIME: Timestamp = 1_577_836_800_000_000_000;

pub(super) async fn run(args: &Args) -> Result<bool> {
    let report = Box::pin(with_server(async |address| {
        let mut report = Report::default();
        for path in &args.files {
            run_file(path, address, &mut report).await.with_context(|| path.display().to_string())?;
        }
        Ok(report)
    }));
    Ok(print_report(&report.await?, &args.report))
}

async fn run_file(path: &Path, address: SocketAddr, report: &mut Report) -> Result<()> {
    let text = std::fs::read_to_string(path).context("failed to read the file")?;
    let file: TestFile = skald_config::yaml::from_str(&text).context("invalid test file")?;
    let directory = path.parent().unwrap_or(Path::new("."));
    let rules: Vec<_> = file.rule_files.iter().map(|rules| directory.join(rules)).collect();
    let groups: Vec<RuleGroup> = read_groups(&rules)?.into_iter().map(|(_, group)| group).collect();
    for (index, test) in file.tests.iter().enumerate() {
        // A separate tenant isolates each test's logs.
        let tenant = TenantId::new(&format!("test-{}", report.cases.len()))?;
        let result = run_test(&file, test, &groups, &tenant, address).await;
        let errors = result.unwrap_or_else(|error| vec![format!("{error:#}")]);
        let name = if test.name.is_empty() { format!("test {}", index + 1) } else { test.name.clone() };
        report.cases.push(Case { file: path.display().to_string(), name, errors, warnings: vec![] });
    }
    Ok(())
}

/// Runs one test and returns its failure messages.
async fn run_test(
    file: &TestFile,
    test: &Test,
    groups: &[RuleGroup],
    tenant: &TenantId,
    address: SocketAddr,
) -> Result<Vec<String>> {
    let session = Session::new(&Connection::for_local_server(address))?;
    push_input(&session, test, tenant).await?;
    let queries = Arc::new(HttpQueries::new(session).with_tenant_header());
    let interval = test.interval.or(file.evaluation_interval).0;
    let settings = DryRunOptions {
        interval: skald_model::time::duration(interval),
        external_labels: test.external_labels.clone(),
        external_url: test.external_url.clone(),
    };
    let mut dry_run = DryRun::new(groups, tenant, queries.clone(), settings).map_err(anyhow::Error::msg)?;
    let mut errors = vec![];
    let mut expected: Vec<&AlertTest> = test.alert_rule_test.iter().collect();
    expected.sort_by_key(|expected| expected.eval_time.0);
    // Advance the simulated ruler to the time of each check, and then compare its alerts.
    let mut time = START_TIME;
    for check in expected {
        while time - START_TIME <= check.eval_time.0 {
            for outcome in dry_run.evaluate(START_TIME, time).await {
                errors.extend(
                    outcome.error.map(|error| format!("{}: {}: {error}", outcome.group, outcome.rule)),
                );
            }
            time = dry_run.next_evaluation(START_TIME, time);
        }
        errors.extend(check_alerts(check, &dry_run.alerts()));
    }
    for check in &test.logql_expr_test {
        errors.extend(check_query(check, tenant, &queries).await);
    }
    errors.dedup();
    Ok(errors)
}

async fn push_input(session: &Session, test: &Test, tenant: &TenantId) -> Result<()> {
    let mut batch = Batch::default();
    let mut is_empty = true;
    for series in &test.input_series {
        let labels = parse_label_set(&series.series)
            .map_err(|error| anyhow::anyhow!("input_series {}: {error}", series.series))?;
        for (time, line) in series.lines(test.interval.0) {
            batch.add(&labels, Entry { timestamp: START_TIME + time, line: &line, metadata: &[] });
            is_empty = false;
        }
    }
    if is_empty {
        return Ok(());
    }
    let mut headers = HeaderMap::new();
    headers.insert("x-scope-orgid", HeaderValue::from_str(tenant.as_str())?);
    let client = session.client.push_client();
    match client.push_once(&batch.encode()?, headers).await.failure() {
        Some(reason) => anyhow::bail!("failed to push input lines: {reason}"),
        None => Ok(()),
    }
}

/// Compares the firing alerts with the expected ones. Returns a failure message if they differ.
fn check_alerts(check: &AlertTest, alerts: &[ActiveAlert]) -> Option<String> {
    let describe = |labels: &BTreeMap<String, String>, annotations: Option<&BTreeMap<String, String>>| {
        format!("{labels:?}{}", annotations.map_or_else(String::new, |a| format!(" with {a:?}")))
    };
    let is_relevant = |alert: &&ActiveAlert| alert.name == check.alertname && alert.is_firing;
    let mut found: Vec<_> = alerts.iter().filter(is_relevant).collect();
    let mut missing = vec![];
    for ExpectedAlert { exp_labels, exp_annotations } in &check.exp_alerts {
        let is_match = |alert: &&ActiveAlert| {
            let mut labels = alert.labels.clone();
            labels.remove("alertname");
            labels == *exp_labels
                && exp_annotations.as_ref().is_none_or(|expected| *expected == alert.annotations)
        };
        match found.iter().position(is_match) {
            Some(index) => drop(found.remove(index)),
            None => missing.push(describe(exp_labels, exp_annotations.as_ref())),
        }
    }
    if missing.is_empty() && found.is_empty() {
        return None;
    }
    let mut message = format!("{} at {}:", check.alertname, check.eval_time);
    missing.iter().for_each(|alert| message += &format!("\nexpected {alert}"));
    for alert in found {
        let mut labels = alert.labels.clone();
        labels.remove("alertname");
        message += &format!("\nfound    {}", describe(&labels, Some(&alert.annotations)));
    }
    Some(message)
}

/// Runs a query and compares its result with the expected samples. Returns a failure message if they differ.
async fn check_query(check: &QueryTest, tenant: &TenantId, queries: &HttpQueries) -> Option<String> {
    let failure = |message: String| Some(format!("{} at {}: {message}", check.expr, check.eval_time));
    // The last argument holds query tags, which a test does not need.
    let policy = LabelPolicy::default();
    let samples =
        match queries.samples(tenant, &policy, &check.expr, START_TIME + check.eval_time.0, "").await {
            Ok(samples) => samples,
            Err(error) => return failure(error.message),
        };
    let mut found: Vec<_> = samples.iter().map(|s| (s.labels.clone(), s.value)).collect();
    let mut expected = vec![];
    for sample in &check.exp_samples {
        match parse_label_set(&sample.labels) {
            Ok(labels) => expected.push((labels, parse_sample_value(&sample.value.to_string()))),
            Err(error) => return failure(format!("labels {}: {error}", sample.labels)),
        }
    }
    found.sort_by(|a, b| a.0.cmp(&b.0));
    expected.sort_by(|a, b| a.0.cmp(&b.0));
    let is_equal = found.len() == expected.len()
        && found.iter().zip(&expected).all(|(a, b)| a.0 == b.0 && (a.1 - b.1).abs() <= 1e-9 * b.1.abs());
    if is_equal { None } else { failure(format!("expected {expected:?}, found {found:?}")) }
}
