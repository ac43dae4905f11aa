//! `skald rules test`: rule unit tests in promtool's format, with log lines instead of series as input.

mod format;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, ensure};
use http::HeaderMap;
use skald_cli::Client;
use skald_model::label_text::parse_label_set;
use skald_model::time::{TimestampExt as _, nanos};
use skald_model::{LabelPolicy, TenantId, Timestamp};
use skald_ruler::rules::RuleGroup;
use skald_ruler::{ActiveAlert, DryRun, DryRunOptions, QueryClient as _};
use skald_sender::{Batch, Entry};

use super::files::read_groups;
use super::queries::HttpQueries;
use super::report::{Case, Report};
use super::server::{Server, with_server};
use super::{MAX_EVALUATIONS, ReportArgs, print_report};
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
const BATCH_BYTES: usize = 1 << 20;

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
    ensure!(!file.tests.is_empty(), "the file has no tests");
    ensure!(!file.evaluation_interval.0.is_zero(), "evaluation_interval must be greater than 0");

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
    validate_test(file, test, groups)?;
    let client = server.client(tenant)?;
    push_input(&client, test, test.interval.unwrap_or(file.evaluation_interval)).await?;

    let queries = Arc::new(HttpQueries(client));
    let settings = DryRunOptions {
        interval: file.evaluation_interval.0,
        external_labels: test.external_labels.clone(),
        external_url: test.external_url.clone(),
    };
    let dry_run = DryRun::new(groups, tenant, queries.clone(), settings)?;

    let mut errors = run_alert_tests(dry_run, &test.alert_rule_test).await;
    for check in &test.logql_expr_test {
        if let Err(error) = check_query(check, tenant, &queries).await {
            errors.push(format!("{} at {}: {error}", check.expr, check.eval_time));
        }
    }

    // A broken rule fails in the same way at each evaluation.
    let mut seen = BTreeSet::new();
    errors.retain(|error| seen.insert(error.clone()));
    Ok(errors)
}

/// Refuses a test that would pass whatever the rules do, or would not end.
fn validate_test(file: &TestFile, test: &Test, groups: &[RuleGroup]) -> Result<()> {
    ensure!(
        !test.alert_rule_test.is_empty() || !test.logql_expr_test.is_empty(),
        "the test has neither alert_rule_test nor logql_expr_test"
    );

    let intervals = groups.iter().map(|group| group.interval.unwrap_or(file.evaluation_interval.0));
    let shortest = intervals.min().unwrap_or(file.evaluation_interval.0);
    for AlertTest { alertname, eval_time, .. } in &test.alert_rule_test {
        let rules = groups.iter().flat_map(|group| &group.rules);
        let named: Vec<_> = rules.filter(|rule| rule.is_alerting() && rule.alert == *alertname).collect();
        ensure!(!named.is_empty(), "rule_files have no alerting rule named {alertname:?}");
        ensure!(
            !named.iter().all(|rule| rule.is_subscription()),
            "{alertname} is a subscription, which tests do not evaluate; count its lines with logql_expr_test"
        );

        let count = nanos(eval_time.0) / nanos(shortest);
        ensure!(
            count <= MAX_EVALUATIONS,
            "eval_time {eval_time} requires {count} evaluations, limit is {MAX_EVALUATIONS}"
        );
    }
    Ok(())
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
        errors.extend(check_alerts(check, &dry_run.alerts()));
    }
    errors
}

async fn push_input(client: &Client, test: &Test, interval: Period) -> Result<()> {
    let mut batch = Batch::default();
    for series in &test.input_series {
        let context = || format!("input_series {}", series.series);
        let labels =
            parse_label_set(&series.series, usize::MAX).map_err(|error| anyhow!("{}: {error}", context()))?;
        for InputLine { offset, line } in series.lines(interval.0).with_context(context)? {
            batch.add(&labels, Entry { timestamp: START_TIME.plus(offset), line: &line, metadata: &[] });
            if batch.bytes() >= BATCH_BYTES {
                push(client, std::mem::take(&mut batch)).await?;
            }
        }
    }
    push(client, batch).await
}

async fn push(client: &Client, batch: Batch) -> Result<()> {
    if batch.is_empty() {
        return Ok(());
    }
    match client.push_client().push_once(&batch.encode()?, HeaderMap::new()).await.failure() {
        Some(reason) => anyhow::bail!("failed to push input lines: {reason}"),
        None => Ok(()),
    }
}

/// Compares the firing alerts with the expected ones. Returns a failure message if they differ.
fn check_alerts(check: &AlertTest, alerts: &[ActiveAlert]) -> Option<String> {
    let mut unmatched: Vec<_> =
        alerts.iter().filter(|alert| alert.name == check.alertname && alert.is_firing).collect();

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
        differences.push(format!("found    {:?} with {:?}", labels_without_name(alert), alert.annotations));
    }

    if differences.is_empty() {
        return None;
    }

    let mut named = alerts.iter().filter(|alert| alert.name == check.alertname).peekable();
    if named.peek().is_none() {
        differences.push("found no alert".to_owned());
    }
    for alert in named.filter(|alert| !alert.is_firing) {
        let since = Period(alert.active_at.since(START_TIME));
        differences.push(format!("pending  {:?} since {since}", labels_without_name(alert)));
    }
    Some(format!("{} at {}:\n{}", check.alertname, check.eval_time, differences.join("\n")))
}

fn is_expected(alert: &ActiveAlert, expected: &ExpectedAlert) -> bool {
    labels_without_name(alert) == expected.exp_labels
        && expected.exp_annotations.as_ref().is_none_or(|annotations| *annotations == alert.annotations)
}

fn labels_without_name(alert: &ActiveAlert) -> BTreeMap<String, String> {
    let mut labels = alert.labels.clone();
    labels.remove("alertname");
    labels
}

/// Runs a query, and fails unless its result is the expected samples.
async fn check_query(check: &QueryTest, tenant: &TenantId, queries: &HttpQueries) -> Result<()> {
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
        let labels = parse_label_set(&sample.labels, usize::MAX)
            .map_err(|error| anyhow!("labels {}: {error}", sample.labels))?;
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
