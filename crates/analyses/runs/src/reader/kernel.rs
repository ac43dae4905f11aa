//! Searches the kernel logs of a run's nodes. The reader's label policy applies, as to any query.

use std::collections::{BTreeMap, BTreeSet};

use skald_analysis::{Analyzer, Page, Selection};
use skald_diagnosis::Diagnosis;
use skald_diagnosis::kernel::{KEYWORDS, KernelLine, PROGRAM_ERRORS, short_name};
use skald_logql::syntax::quote;
use skald_model::{Direction, LogEntry, MatchOp, Result, TimeRange};
use skald_records::origin::{INSTANCE, Part};

use crate::candidate::{FILENAME, run_file};
use crate::substreams::pod_matchers;

/// With more nodes, a query selects all hosts, and its result is filtered.
const MAX_SELECTED_NODES: usize = 256;
const MAX_LINES: usize = 500;
/// Excludes the streams of runs.
const NO_RUN: &str = r#"run_id="", job_id="", job_name="""#;

/// Returns what the kernels logged when the run failed or hung.
pub(super) async fn search(analyzer: &Analyzer, diagnosis: &Diagnosis) -> Result<Vec<KernelLine>> {
    let Some(range) = diagnosis.kernel_range() else { return Ok(Vec::new()) };
    let entries = entries(analyzer, &diagnosis.nodes, range).await?;
    let lines =
        entries.iter().flat_map(|(key, page)| page.iter().filter_map(|entry| kernel_line(entry, key)));
    Ok(lines.filter(|line| diagnosis.nodes.contains(&line.node)).collect())
}

/// Returns the first entries in `range` that may be faults of `nodes`, by the label that names their node.
pub(crate) async fn entries(
    analyzer: &Analyzer,
    nodes: &BTreeSet<String>,
    range: TimeRange,
) -> Result<BTreeMap<String, Page>> {
    let labels = analyzer.frontend.label_names(analyzer.metadata_request(range, Vec::new())).await?;
    let hosts = quote(&host_pattern(nodes));
    let keywords = KEYWORDS.map(quote).join(" or ");
    let mut no_container = pod_matchers(MatchOp::NotMatch);
    no_container.extend(Part::Container.names().iter().map(|name| format!(r#"{name}="""#)));
    // Only the filter applies to structured metadata.
    let [matchers, filter] = [", ", " and "].map(|separator| no_container.join(separator));

    let mut pages = BTreeMap::new();
    for key in labels.iter().filter(|key| Part::Node.names().contains(&key.as_str()) || *key == INSTANCE) {
        let query = format!(
            "{{{key}=~{hosts}, {NO_RUN}, {matchers}}} |= {keywords} !~ `{PROGRAM_ERRORS}` | {filter}"
        );
        let entries =
            analyzer.all_entries(&Selection { query, range }, Direction::Forward, MAX_LINES).await?;
        if !entries.is_empty() {
            pages.insert(key.clone(), entries);
        }
    }
    Ok(pages)
}

fn host_pattern(nodes: &BTreeSet<String>) -> String {
    if nodes.len() > MAX_SELECTED_NODES {
        return ".+".to_owned();
    }
    let names: Vec<_> = nodes.iter().map(|node| regex::escape(node)).collect();
    format!("({})([.:].*)?", names.join("|"))
}

/// Returns `None` for the output of a job, whose owner can make it say anything.
fn kernel_line(entry: &LogEntry, host_key: &str) -> Option<KernelLine> {
    let labels = &entry.labels.stream;
    if labels.get(FILENAME).is_some() && !run_file(labels)?.is_system_log() {
        return None;
    }

    let node = short_name(labels.get(host_key)?).to_owned();
    Some(KernelLine {
        node,
        time: entry.timestamp,
        text: skald_diagnosis::Line::default().with_entry(&entry.line, skald_model::LabelsRef::EMPTY).text,
    })
}
