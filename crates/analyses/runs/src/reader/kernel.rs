//! Searches the kernel logs of a run's nodes. The reader's label policy applies, as to any query.

use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::Diagnosis;
use skald_diagnosis::kernel::{KEYWORDS, KernelLine, PROGRAM_ERRORS, short_name};
use skald_logql::syntax::quote;
use skald_model::{Direction, LogEntry, MatchOp, Result};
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
    let labels = analyzer.frontend.label_names(analyzer.metadata_request(range, Vec::new())).await?;
    let hosts = quote(&host_pattern(diagnosis));
    let keywords = KEYWORDS.map(quote).join(" or ");
    let mut no_container = pod_matchers(MatchOp::NotMatch);
    no_container.extend(Part::Container.names().iter().map(|name| format!(r#"{name}="""#)));
    // Only the filter applies to structured metadata.
    let [matchers, filter] = [", ", " and "].map(|separator| no_container.join(separator));

    let mut lines = Vec::new();
    for key in labels.iter().filter(|key| Part::Node.names().contains(&key.as_str()) || *key == INSTANCE) {
        let query = format!(
            "{{{key}=~{hosts}, {NO_RUN}, {matchers}}} |= {keywords} !~ `{PROGRAM_ERRORS}` | {filter}"
        );
        let entries =
            analyzer.all_entries(&Selection { query, range }, Direction::Forward, MAX_LINES).await?;
        lines.extend(entries.iter().filter_map(|entry| kernel_line(entry, key)));
    }

    lines.retain(|line| diagnosis.nodes.contains(&line.node));
    Ok(lines)
}

fn host_pattern(diagnosis: &Diagnosis) -> String {
    if diagnosis.nodes.len() > MAX_SELECTED_NODES {
        return ".+".to_owned();
    }
    let names: Vec<_> = diagnosis.nodes.iter().map(|node| regex::escape(node)).collect();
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
