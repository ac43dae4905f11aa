//! `skald rules eval`: replays alerting rules against the historical logs of a server.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Result;
use serde::Serialize;
use skald_cli::{Connection, Session, TimeFlags, format_time};
use skald_model::time::nanos;
use skald_model::{TenantId, TimeRange, Timestamp};
use skald_ruler::rules::RuleGroup;
use skald_ruler::{DryRun, DryRunOptions};

use super::files::read_groups;
use super::queries::HttpQueries;
use super::{DEFAULT_INTERVAL, RuleFiles};

/// Arguments of `skald rules eval`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    files: RuleFiles,
    /// Evaluate only rules with this name; may be repeated
    #[arg(long = "rule", value_name = "NAME")]
    rules: Vec<String>,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "default")]
    output: OutputFormat,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum OutputFormat {
    /// Human-readable text.
    Default,
    /// One JSON object per alert.
    #[value(alias = "json")]
    Jsonl,
}

/// The lifecycle of one alert, from pending to resolved.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct AlertRecord {
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
    active_at: String,
    /// `None` if the alert never fired.
    #[serde(skip_serializing_if = "Option::is_none")]
    fired_at: Option<String>,
    /// `None` if the alert is still active at the end of the range.
    #[serde(skip_serializing_if = "Option::is_none")]
    ended_at: Option<String>,
}

/// Limit on the number of evaluations per invocation.
const MAX_EVALUATIONS: i64 = 100_000;

pub(super) async fn run(args: &Args) -> Result<ExitCode> {
    let session = Session::new(&args.connection)?;
    let range = args.times.range(session.now)?;
    let groups = read_alerting_rules(args)?;

    let settings = DryRunOptions { interval: DEFAULT_INTERVAL, ..DryRunOptions::default() };
    // A placeholder: the tenant that is sent to the server comes from the connection flags.
    let tenant = TenantId::new("any")?;
    let queries = Arc::new(HttpQueries::new(session));
    let dry_run = DryRun::new(&groups, &tenant, queries, settings)?;

    let history = replay(dry_run, range).await?;
    print_history(&history, args.output)?;
    if history.is_empty() {
        skald_cli::write_stderr(super::NO_RESULT_TIP);
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the groups of the files, reduced to the alerting rules that `--rule` selects.
fn read_alerting_rules(args: &Args) -> Result<Vec<RuleGroup>> {
    let mut groups = read_groups(&args.files.files)?;
    for group in &mut groups {
        group.rules.retain(|rule| {
            rule.is_alerting() && (args.rules.is_empty() || args.rules.iter().any(|name| name == rule.name()))
        });
    }

    groups.retain(|group| !group.rules.is_empty());
    anyhow::ensure!(!groups.is_empty(), "no matching alerting rules found in the files");
    Ok(groups)
}

/// Runs every evaluation in `range`. Returns the alerts in the order in which they became active.
async fn replay(mut dry_run: DryRun, range: TimeRange) -> Result<Vec<AlertRecord>> {
    let count = (range.end - range.start) / nanos(dry_run.interval());
    anyhow::ensure!(
        count <= MAX_EVALUATIONS,
        "the range requires {count} evaluations, limit is {MAX_EVALUATIONS}; choose a shorter range (--since)"
    );

    let mut active = BTreeMap::new();
    let mut history = vec![];
    let mut time = range.start;
    while time <= range.end {
        for outcome in dry_run.evaluate(range.start, time).await {
            if let Some(error) = outcome.error {
                anyhow::bail!("{}: {}: {error}", outcome.group, outcome.rule);
            }
        }
        update_history(&dry_run, time, &mut active, &mut history);
        time = dry_run.next_evaluation(range.start, time);
    }

    history.extend(active.into_values());
    history.sort_by(|a, b| a.active_at.cmp(&b.active_at));
    Ok(history)
}

fn print_history(history: &[AlertRecord], format: OutputFormat) -> Result<()> {
    match format {
        OutputFormat::Default => {
            for alert in history {
                outln!("{}", alert.describe());
            }

            let fired = history.iter().filter(|alert| alert.fired_at.is_some()).count();
            let pending = history.len() - fired;
            outln!("{fired} alerts would have fired; {pending} never left the pending state");
        }
        OutputFormat::Jsonl => {
            for alert in history {
                outln!("{}", serde_json::to_string(alert)?);
            }
        }
    }
    Ok(())
}

/// Updates `active` after the evaluation at `time`, and moves resolved alerts to `history`.
fn update_history(
    dry_run: &DryRun,
    time: Timestamp,
    active: &mut BTreeMap<BTreeMap<String, String>, AlertRecord>,
    history: &mut Vec<AlertRecord>,
) {
    // Every alert counts as ended unless the loop finds that it is still active.
    let mut ended = std::mem::take(active);
    for alert in dry_run.alerts() {
        let mut record = ended.remove(&alert.labels).unwrap_or_else(|| AlertRecord {
            labels: alert.labels.clone(),
            annotations: BTreeMap::new(),
            active_at: format_time(alert.active_at),
            fired_at: None,
            ended_at: None,
        });

        if alert.is_firing && record.fired_at.is_none() {
            record.fired_at = Some(format_time(time));
            record.annotations = alert.annotations;
        }
        active.insert(alert.labels, record);
    }

    for record in ended.into_values() {
        history.push(AlertRecord { ended_at: Some(format_time(time)), ..record });
    }
}

impl AlertRecord {
    fn describe(&self) -> String {
        let labels: Vec<_> = self.labels.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
        let mut out = format!(
            "active {}, fired {}, ended {}: {{{}}}",
            self.active_at,
            self.fired_at.as_deref().unwrap_or("never"),
            self.ended_at.as_deref().unwrap_or("not yet"),
            labels.join(", ")
        );

        for (name, value) in &self.annotations {
            out += &format!("\n    {name}: {}", value.replace('\n', "\n        "));
        }
        out
    }
}
