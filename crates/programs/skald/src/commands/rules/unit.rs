//! `skald rules test`: rule unit tests in promtool's format, with log lines instead of series as input.

mod format;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow, ensure};
use http::{HeaderMap, HeaderValue};
use skald_model::label_text::parse_label_set;
use skald_model::time::TimestampExt as _;
use skald_model::{LabelPolicy, TenantId, Timestamp};
use skald_ruler::rules::RuleGroup;
use skald_ruler::{DryRun, DryRunOptions, FiringAlert, QueryClient};
use skald_sender::{Batch, Entry};

use super::files::read_groups;
use super::report::{Case, Report};
use super::server::{Server, with_server};
use super::{ReportArgs, print_report};
use format::{AlertTest, ExpectedAlert, InputLine, Period, QueryTest, Test, TestFile};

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
/// The relative difference up to which a sample has its expected value.
const TOLERANCE: f64 = 1e-9;

pub(super) async fn run(args: &Args) -> Result<ExitCode> {
    // The future contains a whole server, so it is boxed to keep it off the stack.
    let report = Box::pin(with_server(async |server| {
        let mut report = Report::default();
        for path in &args.files {
            run_file(path, &server, &mut report).await.with_context(|| path.display().to_string())?;
        }
        Ok(report)
    }));
    Ok(print_report(&report.await?, &args.report))
}

async fn run_file(path: &Path, server: &Server, report: &mut Report) -> Result<()> {
    let text = std::fs::read_to_string(path).context("failed to read the file")?;
    let file: TestFile = skald_config::yaml::from_str(&text).context("invalid test file")?;

    let directory = path.parent().unwrap_or(Path::new("."));
    let rules: Vec<_> = file.rule_files.iter().map(|rules| directory.join(rules)).collect();
    let groups = read_groups(&rules)?;

    for (index, test) in file.tests.iter().enumerate() {
        // A separate tenant isolates each test's logs.
        let tenant = TenantId::new(&format!("test-{}", report.cases.len()))?;
        let result = run_test(&file, test, &groups, &tenant, server).await;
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
    server: &Server,
) -> Result<Vec<String>> {
    push_input(server, test, test.interval.unwrap_or(file.evaluation_interval), tenant).await?;

    let settings = DryRunOptions {
        interval: file.evaluation_interval.0,
        external_labels: test.external_labels.clone(),
        external_url: test.external_url.clone(),
    };
    let dry_run = DryRun::new(groups, tenant, server.queries.clone(), settings)?;

    let mut errors = run_alert_tests(dry_run, &test.alert_rule_test).await;
    for check in &test.logql_expr_test {
        if let Err(error) = check_query(check, tenant, &*server.queries).await {
            errors.push(format!("{} at {}: {error}", check.expr, check.eval_time));
        }
    }
    errors.dedup();
    Ok(errors)
}

/// Advances the simulated ruler to the time of each check, and then compares its alerts. Returns the failure
/// messages.
async fn run_alert_tests(mut dry_run: DryRun, checks: &[AlertTest]) -> Vec<String> {
    let mut checks: Vec<_> = checks.iter().collect();
    checks.sort_by_key(|check| check.eval_time.0);

    let mut errors = vec![];
    let mut time = START_TIME;
    for check in checks {
        while time <= START_TIME.plus(check.eval_time.0) {
            errors.extend(dry_run.evaluate(START_TIME, time).await);
            time = dry_run.next_evaluation(START_TIME, time);
        }
        errors.extend(check_alerts(check, dry_run.firing_alerts(&check.alertname)));
    }
    errors
}

async fn push_input(server: &Server, test: &Test, interval: Period, tenant: &TenantId) -> Result<()> {
    let mut batch = Batch::default();
    for series in &test.input_series {
        let labels = parse_label_set(&series.series)
            .map_err(|error| anyhow!("input_series {}: {error}", series.series))?;
        for InputLine { offset, line } in series.lines(interval.0) {
            batch.add(&labels, Entry { timestamp: START_TIME.plus(offset), line: &line, metadata: &[] });
        }
    }
    if batch.is_empty() {
        return Ok(());
    }

    let mut headers = HeaderMap::new();
    headers.insert("x-scope-orgid", HeaderValue::from_str(tenant.as_str())?);
    let client = server.client.push_client();
    match client.push_once(&batch.encode()?, headers).await.failure() {
        Some(reason) => anyhow::bail!("failed to push input lines: {reason}"),
        None => Ok(()),
    }
}

/// Compares the firing alerts with the expected ones. Returns a failure message if they differ.
fn check_alerts(check: &AlertTest, mut unmatched: Vec<FiringAlert>) -> Option<String> {
    let mut differences = vec![];
    for expected in &check.exp_alerts {
        if let Some(index) = unmatched.iter().position(|alert| is_expected(alert, expected)) {
            unmatched.remove(index);
        } else if let Some(annotations) = &expected.exp_annotations {
            differences.push(format!("expected {:?} with {annotations:?}", expected.exp_labels));
        } else {
            differences.push(format!("expected {:?}", expected.exp_labels));
        }
    }
    for alert in unmatched {
        differences.push(format!("found    {:?} with {:?}", alert.labels, alert.annotations));
    }

    if differences.is_empty() {
        return None;
    }
    Some(format!("{} at {}:\n{}", check.alertname, check.eval_time, differences.join("\n")))
}

fn is_expected(alert: &FiringAlert, expected: &ExpectedAlert) -> bool {
    alert.labels == expected.exp_labels
        && expected.exp_annotations.as_ref().is_none_or(|annotations| *annotations == alert.annotations)
}

/// Runs a query, and fails unless its result is the expected samples.
async fn check_query(check: &QueryTest, tenant: &TenantId, queries: &dyn QueryClient) -> Result<()> {
    let time = START_TIME.plus(check.eval_time.0);
    let query_tags = "";
    let samples = queries
        .samples(tenant, &LabelPolicy::default(), &check.expr, time, query_tags)
        .await
        .map_err(|error| anyhow!(error.message))?;
    let mut found: Vec<_> = samples.into_iter().map(|sample| (sample.labels, sample.value)).collect();
    found.sort_by(|(a, _), (b, _)| a.cmp(b));

    let mut expected = vec![];
    for sample in &check.exp_samples {
        let labels =
            parse_label_set(&sample.labels).map_err(|error| anyhow!("labels {}: {error}", sample.labels))?;
        expected.push((labels, sample.value));
    }
    expected.sort_by(|(a, _), (b, _)| a.cmp(b));

    let all_match =
        found.iter().zip(&expected).all(|((labels, value), (expected_labels, expected_value))| {
            labels == expected_labels && (value - expected_value).abs() <= TOLERANCE * expected_value.abs()
        });
    ensure!(all_match && found.len() == expected.len(), "expected {expected:?}, found {found:?}");
    Ok(())
}
