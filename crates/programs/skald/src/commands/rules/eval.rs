//! `skald rules eval`: replays alerting rules against the historical logs of a server.

mod prefetch;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use serde::Serialize;
use skald_cli::{Connection, Session, TimeFlags, format_time};
use skald_model::time::{TimestampExt as _, nanos};
use skald_model::{TenantId, TimeRange, Timestamp};
use skald_ruler::rules::{Rule, RuleGroup};
use skald_ruler::{DryRun, DryRunOptions};

use super::files::read_groups;
use super::queries::{HttpQueries, first_step};
use super::{DEFAULT_INTERVAL, MAX_EVALUATIONS, RuleFiles};
use prefetch::Prefetcher;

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

pub(super) async fn run(args: &Args) -> Result<ExitCode> {
    let session = Session::new(&args.connection)?;
    let range = args.times.range(session.now)?;
    let server = HttpQueries(session.client);

    let mut history = vec![];
    for group in read_alerting_rules(args)? {
        history.extend(replay(group, &server, range).await?);
    }
    history.sort_by(|a, b| a.active_at.cmp(&b.active_at));

    print_history(&history, args.output)?;
    if history.is_empty() {
        skald_cli::write_stderr(super::NO_RESULT_TIP);
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the groups of the files, reduced to the alerting rules that `--rule` selects.
fn read_alerting_rules(args: &Args) -> Result<Vec<RuleGroup>> {
    let mut groups = read_groups(&args.files.files)?;
    for name in &args.rules {
        let mut rules = groups.iter().flat_map(|group| &group.rules);
        ensure!(rules.any(|rule| rule.alert == *name), "the files have no alerting rule named {name:?}");
    }

    let is_selected =
        |rule: &Rule| rule.is_alerting() && (args.rules.is_empty() || args.rules.contains(&rule.alert));
    for group in &mut groups {
        group.rules.retain(is_selected);
        for Rule { alert, .. } in group.rules.extract_if(.., |rule| rule.is_subscription()) {
            skald_cli::write_stderr(&format!(
                "note: skipping the subscription {alert}; `skald query` shows the lines that it selects"
            ));
        }
    }

    groups.retain(|group| !group.rules.is_empty());
    ensure!(!groups.is_empty(), "no matching alerting rules found in the files");
    Ok(groups)
}

/// Evaluates `group` throughout `range`, so that its queries run at the multiples of its interval. Returns its alerts.
async fn replay(group: RuleGroup, server: &HttpQueries, range: TimeRange) -> Result<Vec<AlertRecord>> {
    let interval = group.interval.unwrap_or(DEFAULT_INTERVAL);
    let count = range.end.saturating_sub(range.start) / nanos(interval);
    ensure!(
        count <= MAX_EVALUATIONS,
        "{}: the range requires {count} evaluations, limit is {MAX_EVALUATIONS}; choose a shorter range (--since)",
        group.name
    );

    let offset = group.query_offset.unwrap_or_default();
    let queries = Arc::new(Prefetcher::new(server.clone(), &group, interval, range.end.minus(offset)));
    // A placeholder: the tenant that is sent to the server comes from the connection flags.
    let tenant = TenantId::new("any")?;
    let options = DryRunOptions { interval, ..DryRunOptions::default() };
    let mut dry_run = DryRun::new(&[group], &tenant, queries, options)?;

    let start = first_step(range.start.minus(offset), interval).plus(offset);
    let mut active = BTreeMap::new();
    let mut history = vec![];
    let mut time = start;
    while time <= range.end {
        if let Some(error) = dry_run.evaluate(start, time).await.first() {
            bail!("{error}");
        }
        update_history(&dry_run, time, &mut active, &mut history);
        time = dry_run.next_evaluation(start, time);
    }

    history.extend(active.into_values());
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
