//! `skald series`: lists streams or analyzes their label cardinality.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use anyhow::{Context as _, Result};

use crate::connection::Connection;
use crate::flags::{OutputFormat, TimeFlags};
use crate::output::{format_label_map, write_csv};
use crate::reporter::format_count;
use crate::response::{LabelMap, ListResponse};
use crate::search;
use crate::session::Session;
use crate::table::{Align, write_table};

/// Arguments of `skald series`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Searches for labels, or stream selectors, for example '{app="checkout"}'; lists streams that match any of them
    #[arg(default_value = "{}")]
    selectors: Vec<String>,
    /// Print the number of distinct values and streams per label instead of the streams
    #[arg(long, conflicts_with = "output")]
    analyze_labels: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Default)]
    output: OutputFormat,
    #[command(flatten)]
    times: TimeFlags,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// Prints one stream per line, or the cardinality table for `--analyze-labels`.
pub(crate) async fn run(args: &Args, mut session: Session) -> Result<()> {
    let mut parameters = args.times.to_parameters(session.now)?.to_vec();
    let mut selectors = Vec::new();
    for text in &args.selectors {
        selectors.push(search::to_selector(&session, text).await?);
    }
    parameters.extend(selectors.iter().map(|selector| ("match[]", selector.clone())));
    let response: ListResponse<LabelMap> =
        session.client.get_json("/loki/api/v1/series", &parameters).await?;

    if response.data.is_empty() {
        for selector in &selectors {
            search::report_empty(&session, "streams", selector, args.times.range(session.now)?).await;
        }
    } else if args.analyze_labels {
        session.reporter.info(&format!("{} streams", format_count(response.data.len() as u64)));
        let align = [Align::Left, Align::Right, Align::Right];
        let rows = label_cardinality(&response.data);
        write_table(&mut session.out, ["LABEL", "VALUES", "STREAMS"], &rows, align)?;
    } else {
        write_streams(&mut session.out, args.output, &response.data).context("failed to write")?;
    }
    session.out.flush().context("failed to write")
}

fn write_streams(out: &mut impl Write, format: OutputFormat, streams: &[LabelMap]) -> io::Result<()> {
    if format == OutputFormat::Csv {
        write_csv(out, ["labels"])?;
    }
    for stream in streams {
        match format {
            OutputFormat::Default | OutputFormat::Raw => writeln!(out, "{}", format_label_map(stream))?,
            OutputFormat::Jsonl => writeln!(out, "{}", serde_json::to_string(stream)?)?,
            OutputFormat::Csv => write_csv(out, [&*format_label_map(stream)])?,
        }
    }
    Ok(())
}

#[derive(Default)]
struct LabelUsage<'a> {
    values: BTreeSet<&'a str>,
    streams: u64,
}

/// Returns one `[label, distinct values, streams]` row per label, highest cardinality first.
fn label_cardinality(streams: &[LabelMap]) -> Vec<[String; 3]> {
    let mut labels: BTreeMap<&str, LabelUsage<'_>> = BTreeMap::new();
    for (name, value) in streams.iter().flatten() {
        let usage = labels.entry(name).or_default();
        usage.values.insert(value);
        usage.streams += 1;
    }

    let mut rows: Vec<_> = labels.into_iter().collect();
    rows.sort_by_key(|(name, usage)| (Reverse(usage.values.len()), *name));
    rows.into_iter()
        .map(|(name, usage)| {
            [name.to_owned(), format_count(usage.values.len() as u64), format_count(usage.streams)]
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::tests::label_map;

    #[test]
    fn sorts_labels_by_cardinality() {
        let streams = [label_map(&[("app", "x"), ("pod", "1")]), label_map(&[("app", "x"), ("pod", "2")])];
        assert_eq!(
            label_cardinality(&streams),
            [["pod", "2", "2"], ["app", "1", "2"]].map(|row| row.map(str::to_owned))
        );
    }
}
