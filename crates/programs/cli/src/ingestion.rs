//! `skald ingestion preview`: shows what ingestion rules would have done to stored entries.
//!
//! The command reads the entries that each rule selects, and runs the distributor's evaluator on them.

use std::collections::HashMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use skald_ingestion_rules::{Count, Evaluator, Outcome, Rule, RuleSet};
use skald_logql::units::format_bytes;
use skald_model::labels::format_borrowed_pairs;
use skald_model::limits::{IngestionRule, RuleAction};
use skald_model::{Direction, LabelsRef, TimeRange, Timestamp};

use crate::connection::Connection;
use crate::flags::TimeFlags;
use crate::http::RetryMode;
use crate::output::format_label_map;
use crate::pagination::{Pager, fetch_next_entries};
use crate::reporter::{format_count, format_quantity};
use crate::response::{Entry, to_labels};
use crate::session::Session;
use crate::time::format_exact;

const PAGE_ENTRIES: u64 = 5000;
/// The default of the setting `no_auth_tenant`.
const DEFAULT_TENANT: &str = "fake";

/// A subcommand of `skald ingestion`.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Show what rules would have masked, dropped or sampled of the stored lines. Changes nothing.
    Preview(Args),
}

/// Arguments of `skald ingestion preview`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// A server configuration, a runtime configuration, or a file with only the settings ingestion_rules and
    /// mask_credentials
    #[arg(required_unless_present = "mask_credentials")]
    file: Option<PathBuf>,
    /// Preview the built-in masks, whatever the file says
    #[arg(long)]
    mask_credentials: bool,
    /// Maximum number of entries to read for each rule, newest first; 0 reads all
    #[arg(short = 'n', long, value_name = "N", default_value_t = 100_000)]
    limit: u64,
    /// Number of lines to show for each rule
    #[arg(long, value_name = "N", default_value_t = 5)]
    examples: usize,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// The parts of a file that can have rules.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Sections {
    limits_config: Option<Settings>,
    overrides: Option<HashMap<String, Option<Settings>>>,
    no_auth_tenant: Option<String>,
}

/// The two limits that the command reads.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Settings {
    ingestion_rules: Option<Vec<IngestionRule>>,
    mask_credentials: Option<bool>,
}

/// What one rule would have done.
#[derive(Default)]
struct Preview {
    /// The entries that were read.
    selected: u64,
    count: Count,
    examples: Vec<String>,
    /// The time of the oldest entry that was read.
    oldest: Timestamp,
}

/// Prints a preview of each rule.
pub(crate) async fn run(args: &Args, mut session: Session) -> Result<()> {
    let settings = match &args.file {
        Some(file) => read_settings(file, session.client.tenant())
            .with_context(|| format!("failed to read the rules in {}", file.display()))?,
        None => Settings::default(),
    };
    let masks_credentials = args.mask_credentials || settings.mask_credentials == Some(true);
    let rules = RuleSet::new(&settings.ingestion_rules.unwrap_or_default(), masks_credentials)?;
    ensure!(
        !rules.rules().is_empty(),
        "the file has no ingestion_rules and no mask_credentials for this tenant, which --tenant selects"
    );

    let range = args.times.range(session.now)?;
    for (index, rule) in rules.rules().iter().enumerate() {
        let preview = preview(&session, args, &rules, index, range).await;
        session.reporter.clear_progress();

        let preview = preview.with_context(|| format!("failed to preview rule {}", rule.name))?;
        write!(session.out, "{}", preview.describe(rule, args.limit)).context("failed to write")?;
        session.out.flush().context("failed to write")?;
    }
    Ok(())
}

/// Reads the settings at the top of `file`, in its `limits_config`, and in the overrides of `tenant`. The last one wins.
fn read_settings(file: &Path, tenant: Option<&str>) -> Result<Settings> {
    let text = std::fs::read_to_string(file)?;
    let Sections { limits_config, overrides, no_auth_tenant } = skald_config::yaml::from_str(&text)?;
    let tenant = tenant.or(no_auth_tenant.as_deref()).unwrap_or(DEFAULT_TENANT);
    let own = overrides.and_then(|mut overrides| overrides.remove(tenant)).flatten();

    let mut settings: Settings = skald_config::yaml::from_str(&text)?;
    for section in [limits_config, own].into_iter().flatten() {
        settings.ingestion_rules = section.ingestion_rules.or(settings.ingestion_rules);
        settings.mask_credentials = section.mask_credentials.or(settings.mask_credentials);
    }
    Ok(settings)
}

/// Runs all `rules` on the entries of the rule at `index`, because an earlier one may discard them.
async fn preview(
    session: &Session,
    args: &Args,
    rules: &RuleSet,
    index: usize,
    range: TimeRange,
) -> Result<Preview> {
    let rule = &rules.rules()[index];
    let mut pager = Pager::new(Direction::Backward, range, PAGE_ENTRIES, args.limit);
    let mut evaluator = Evaluator::new(rules);
    let mut preview = Preview::default();

    while let Some(entries) =
        fetch_next_entries(&session.client, &mut pager, &rule.query, RetryMode::FailFast).await?
    {
        for entry in entries {
            evaluator.start_stream(&to_labels(&entry.labels));
            let outcome = evaluator.evaluate(
                entry.timestamp,
                entry.line.as_bytes(),
                to_labels(&entry.metadata).as_ref(),
            );

            let count = evaluator.counts()[index];
            if count != preview.count && preview.examples.len() < args.examples {
                preview.examples.push(example(&entry, &outcome));
            }
            preview = Preview { selected: preview.selected + 1, count, oldest: entry.timestamp, ..preview };
        }
        session.reporter.draw_progress(None, || {
            format!("{}: read {} entries", rule.name, format_count(preview.selected))
        });
    }
    Ok(preview)
}

/// Formats a discarded entry as it is, and a masked one as it would be stored.
fn example(entry: &Entry, outcome: &Outcome) -> String {
    let stream = format_label_map(&entry.labels);
    let Outcome::Mask { line, metadata } = outcome else { return format!("{stream} {}", entry.line) };

    let mut text = format!("{stream} {}", String::from_utf8_lossy(line));
    let masked = LabelsRef::from_trusted(metadata).iter();
    let mut changed =
        masked.filter(|(name, value)| entry.metadata.get(*name).is_some_and(|old| old != value)).peekable();
    if changed.peek().is_some() {
        text += &format!(" {}", format_borrowed_pairs(changed));
    }
    text
}

impl Preview {
    fn describe(&self, rule: &Rule, limit: u64) -> String {
        if self.selected == 0 {
            return format!("{}: selects no stored entry in the time range\n", rule.name);
        }

        let verb = if rule.action == RuleAction::Mask { "mask" } else { "discard" };
        let mut text = format!(
            "{}: would {verb} {} of {} ({})",
            rule.name,
            format_count(self.count.entries),
            format_quantity(self.selected, "selected entry", "selected entries"),
            format_bytes(self.count.bytes)
        );
        if self.selected == limit {
            text += &format!("; read only back to {} (--limit)", format_exact(self.oldest));
        }

        for example in &self.examples {
            text += &format!("\n  {}", example.replace('\n', "\n  "));
        }
        text + "\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overrides_of_the_tenant_win_and_text_keeps_its_spelling() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "
no_auth_tenant: own
limits_config: {mask_credentials: true, ingestion_rules: [{name: all, query: '{}', action: drop}]}
overrides:
  own: {ingestion_rules: [{name: pin, query: '{}', action: mask, regex: 0071}]}
";
        std::fs::write(&file, text).unwrap();

        let own = read_settings(file.path(), None).unwrap();
        assert_eq!(own.mask_credentials, Some(true));
        assert_eq!(own.ingestion_rules.unwrap()[0].regex.as_deref(), Some("0071"));
        let other = read_settings(file.path(), Some("other")).unwrap();
        assert_eq!(other.ingestion_rules.unwrap()[0].name, "all");
    }
}
