//! Finds a command that hangs while other commands of its job keep logging, as one trial of a sweep can.
//!
//! Each command whose steps have stopped is examined as if it were the whole run, so the same rules judge its silence. A command that has
//! never logged a step is left alone, because it may be a helper that has nothing to say.

use std::collections::BTreeSet;

use skald_analysis::Selection;
use skald_diagnosis::{MIN_HANG_TIME, Status, Window};
use skald_formats::state_report::COMMAND_LABEL;
use skald_model::time::TimestampExt as _;
use skald_model::{Result, Timestamp};

use super::{Examined, MAX_SOURCES, Reader};
use crate::candidate::any_of;

/// Replaces the diagnosis of a running job with that of a command that hangs, if there is one.
pub(super) async fn find_hang(reader: &Reader<'_>, whole: &mut Examined) -> Result<()> {
    let is_running = whole.diagnosis.status == Status::Running;
    let Some(job) = whole.collected.evidence.job().filter(|job| is_running && job.commands.len() > 1) else {
        return Ok(());
    };

    // The recent lines rule out most commands, whose older lines are then not read.
    let running = job.commands.iter().filter(|(_, runs)| **runs).map(|(id, _)| id.clone()).collect();
    let quiet = &running - &with_steps(reader, &running, reader.now.minus(MIN_HANG_TIME)).await?;
    for id in with_steps(reader, &quiet, Timestamp::MIN).await?.into_iter().take(MAX_SOURCES) {
        let context = &select(reader, &[id.clone()].into());
        let mut own = Reader { context, ..*reader }.examine_with_rhythm(Some(job.clone())).await?.diagnosis;
        if let (Status::Stalled, Some(hang)) = (own.status, own.findings.first_mut()) {
            hang.message += &format!(" ({COMMAND_LABEL} {id})");
            whole.diagnosis = own;
            break;
        }
    }
    Ok(())
}

/// Returns those of the commands `ids` that have logged a step since `start`.
async fn with_steps(
    reader: &Reader<'_>,
    ids: &BTreeSet<String>,
    start: Timestamp,
) -> Result<BTreeSet<String>> {
    let mut steps = select(reader, ids).with_stages(&Window::Progress.filter());
    steps.range.start = steps.range.start.max(start);
    if ids.is_empty() || steps.range.is_empty() {
        return Ok(BTreeSet::new());
    }
    let groups = reader.analyzer.count_by(&steps, [COMMAND_LABEL].into()).await?.groups;
    Ok(groups.iter().filter_map(|(labels, _)| Some(labels.get(COMMAND_LABEL)?.to_owned())).collect())
}

fn select(reader: &Reader<'_>, ids: &BTreeSet<String>) -> Selection {
    reader.context.with_stages(&format!("| {}", any_of(COMMAND_LABEL, ids)))
}
