//! Searches the kernel logs of a run's nodes. The reader's label policy applies, as to any query.

use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::Diagnosis;
use skald_diagnosis::kernel::{KEYWORDS, KernelLine, PROGRAM_ERRORS, short_name};
use skald_logql::syntax::quote;
use skald_model::{Direction, LogEntry, Result};

use super::collected::NODE_KEYS;
use crate::candidate::{FILENAME, run_file};

/// The labels by which collectors name the host of a journal or syslog stream, besides [`NODE_KEYS`].
const HOST_KEYS: [&str; 5] = ["host", "hostname", "host_name", "nodename", "instance"];
/// With more nodes, a query selects all hosts, and its result is filtered.
const MAX_SELECTED_NODES: usize = 256;
const MAX_LINES: usize = 500;
/// Excludes the streams of containers and runs.
const NO_WORKLOAD: &str =
    r#"pod="", k8s_pod_name="", container="", container_name="", run_id="", job_id="", job_name="""#;

/// Returns what the kernels logged when the run failed or hung.
pub(super) async fn search(analyzer: &Analyzer, diagnosis: &Diagnosis) -> Result<Vec<KernelLine>> {
    let Some(range) = diagnosis.kernel_range() else { return Ok(Vec::new()) };
    let labels = analyzer.frontend.label_names(analyzer.metadata_request(range, Vec::new())).await?;
    let hosts = quote(&host_pattern(diagnosis));
    let keywords = KEYWORDS.map(quote).join(" or ");

    let mut lines = Vec::new();
    for key in
        labels.iter().filter(|key| HOST_KEYS.contains(&key.as_str()) || NODE_KEYS.contains(&key.as_str()))
    {
        let query = format!("{{{key}=~{hosts}, {NO_WORKLOAD}}} |= {keywords} !~ `{PROGRAM_ERRORS}`");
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
