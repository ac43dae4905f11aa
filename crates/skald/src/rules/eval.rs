//! `skald rules eval`: replays alerting rules against the historical logs of a server.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use serde::Serialize;
use skald_client::{Connection, Session, TimeFlags, format_time};
use skald_model::{TenantId, Timestamp};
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
    /// Print one JSON object per alert
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    connection: Connection,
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

pub(super) async fn run(args: &Args) -> Result<bool> {
    let session = Session::new(&args.connection)?;
    let range = args.times.range(session.now)?;
    let mut groups: Vec<_> = read_groups(&args.files.files)?.into_iter().map(|(_, group)| group).collect();
    for group in &mut groups {
        group.rules.retain(|rule| {
            rule.is_alerting() && (args.rules.is_empty() || args.rules.iter().any(|name| name == rule.name()))
        });
    }
    groups.retain(|group| !group.rules.is_empty());
    anyhow::ensure!(!groups.is_empty(), "no matching alerting rules found in the files");
    let settings = DryRunOptions { interval: DEFAULT_INTERVAL, ..DryRunOptions::default() };
    // A placeholder: the tenant that is sent to the server comes from the connection flags.
    let tenant = TenantId::new("any")?;
    let queries = Arc::new(HttpQueries::new(session));
    let mut dry_run = DryRun::new(&groups, &tenant, queries, settings).map_err(anyhow::Error::msg)?;
    let count = (range.end - range.start) / skald_model::time::nanos(dry_run.interval());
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
    for alert in &history {
        println!("{}", if args.json { serde_json::to_string(alert)? } else { alert.describe() });
    }
    if !args.json {
        let fired = history.iter().filter(|alert| alert.fired_at.is_some()).count();
        println!("{fired} alerts would have fired; {} never left the pending state", history.len() - fired);
    }
    Ok(true)
}

/// Updates `active` after the evaluation at `time`, and moves resolved alerts to `history`.
fn update_history(
    dry_run: &DryRun,
    time: Timestamp,
    active: &mut BTreeMap<BTreeMap<String, String>, AlertRecord>,
    history: &mut Vec<AlertRecord>,
) {
    let mut ended = std::mem::take(active);
    for alert in dry_run.alerts() {
        let new_record = || AlertRecord {
            labels: alert.labels.clone(),
            annotations: BTreeMap::new(),
            active_at: format_time(alert.active_at),
            fired_at: None,
            ended_at: None,
        };
        let mut record = ended.remove(&alert.labels).unwrap_or_else(new_record);
        if alert.is_firing && record.fired_at.is_none() {
            record.fired_at = Some(format_time(time));
            record.annotations = alert.annotations;
        }
        active.insert(alert.labels, record);
    }
    history
        .extend(ended.into_values().map(|alert| AlertRecord { ended_at: Some(format_time(time)), ..alert }));
}

impl AlertRecord {
    fn describe(&self) -> String {
        let labels: Vec<_> = self.labels.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
        let time_or =
            |time: &Option<String>, fallback: &str| time.clone().unwrap_or_else(|| fallback.to_owned());
        let mut out = format!(
            "active {}, fired {}, ended {}: {{{}}}",
            self.active_at,
            time_or(&self.fired_at, "never"),
            time_or(&self.ended_at, "not yet"),
            labels.join(", ")
        );
        for (name, value) in &self.annotations {
            out += &format!("\n    {name}: {}", value.replace('\n', "\n        "));
        }
        out
    }
}
