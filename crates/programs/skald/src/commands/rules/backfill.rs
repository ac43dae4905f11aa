//! `skald rules backfill`: evaluates recording rules over a past time range and sends the samples by
//! Prometheus remote write.

use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use skald_cli::{Connection, Session, TimeFlags};
use skald_model::TimeRange;
use skald_model::time::TimestampExt as _;
use skald_ruler::BackfillWriter;
use skald_ruler::rules::{Rule, RuleGroup};
use skald_secret::SecretUrl;

use super::files::read_groups;
use super::queries::{HttpQueries, first_step, next_steps};
use super::{DEFAULT_INTERVAL, RuleFiles};

/// Arguments of `skald rules backfill`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    files: RuleFiles,
    /// The remote write endpoint, for example http://prometheus:9090/api/v1/write. It must accept
    /// out-of-order samples; in Prometheus, set storage.tsdb.out_of_order_time_window
    #[arg(long, value_name = "URL")]
    to_url: SecretUrl,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    connection: Connection,
}

struct Backfill {
    range: TimeRange,
    queries: HttpQueries,
    writer: BackfillWriter,
}

pub(super) async fn run(args: &Args) -> Result<ExitCode> {
    let mut groups = read_groups(&args.files.files)?;
    for group in &mut groups {
        group.rules.retain(|rule| !rule.is_alerting());
    }
    ensure!(groups.iter().any(|group| !group.rules.is_empty()), "no recording rules found in the files");

    let session = Session::new(&args.connection)?;
    let backfill = Backfill {
        range: args.times.range(session.now)?,
        queries: HttpQueries(session.client),
        writer: BackfillWriter::new("--to-url", &args.to_url)?,
    };

    let mut samples = 0;
    for group in &groups {
        for rule in &group.rules {
            let written = backfill.write_rule(group, rule).await;
            samples += written.with_context(|| format!("{}: {}", group.name, rule.record))?;
        }
    }

    outln!("{samples} samples written");
    if samples == 0 {
        skald_cli::write_stderr(super::NO_RESULT_TIP);
    }
    Ok(ExitCode::SUCCESS)
}

impl Backfill {
    /// Evaluates `rule` at the multiples of its interval after the start of the range. Returns the number of
    /// samples written.
    async fn write_rule(&self, group: &RuleGroup, rule: &Rule) -> Result<usize> {
        let step = group.interval.unwrap_or(DEFAULT_INTERVAL);
        let mut first = first_step(self.range.start + 1, step);

        let mut samples = 0;
        while first <= self.range.end {
            let steps = next_steps(first, self.range.end, step);
            let results = self.queries.samples_by_time(&rule.expr, &steps, step).await?;
            samples += self.writer.write(group, rule, results).await?;
            first = steps.end().plus(step);
        }
        Ok(samples)
    }
}
