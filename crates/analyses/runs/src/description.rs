//! The result of a diagnosis, without the lines that it has read.

use skald_diagnosis::{Execution, Finding, FindingKind, Run, Status};
use skald_model::Timestamp;

use crate::reader::Examined;

/// A diagnosed run or execution.
#[derive(Clone, Debug, Default)]
pub struct Description {
    /// Its state.
    pub run: Run,
    /// The same for readers who may not see the kernel logs, if one of those explains it.
    pub without_kernel: Option<Run>,
    /// The time of its cause, or else of its last line.
    pub cause_time: Timestamp,
    /// See [`Diagnosis::kernel_fault`](skald_diagnosis::Diagnosis::kernel_fault).
    pub(crate) kernel_fault: Option<String>,
    pub(crate) findings: Vec<Finding>,
    cause_kind: Option<FindingKind>,
    /// The command that has logged its cause, or empty.
    pub(crate) command: String,
}

impl Description {
    /// `named` is what was known before the diagnosis.
    pub(crate) fn new(examined: &Examined, named: Run) -> Self {
        let Examined { collected, diagnosis, .. } = examined;
        let without_kernel = examined.without_kernel.clone().map(|own| combine(examined, own, named.clone()));
        let run = combine(examined, examined.to_run(), named);

        let cause_time = diagnosis.findings.first().map_or(run.last.0, |cause| cause.time.0);
        let line = collected.evidence.lines.iter().find(|line| line.time == cause_time);
        Self {
            cause_time,
            kernel_fault: diagnosis.kernel_fault.clone(),
            findings: diagnosis.findings.clone(),
            cause_kind: diagnosis.findings.first().map(|cause| cause.kind),
            command: line.map_or_default(|line| line.source.command.clone()),
            run,
            without_kernel,
        }
    }

    /// Returns `true` if entries that are still on their way may well replace its cause: a silence may be a delay, and what a command
    /// has logged is the cause of its job only once that command's reports say so.
    pub fn is_provisional(&self) -> bool {
        let is_by_command = !self.command.is_empty();
        let is_nan = self.cause_kind == Some(FindingKind::Nan);
        let is_foreign =
            if self.run.total_executions > 1 { is_by_command || is_nan } else { is_by_command && is_nan };
        self.run.has_hung() || (self.run.command_id.is_empty() && is_foreign)
    }

    /// Names the command of an incident: the `execution` that has it, or without one the command that has logged the cause.
    pub(crate) fn with_command(mut self, execution: Option<&Execution>) -> Self {
        let command = execution.map_or(&self.command, |execution| &execution.report.command_id);
        for run in [&mut self.run].into_iter().chain(&mut self.without_kernel) {
            if run.is_incident() {
                run.command_id.clone_from(command);
            }
        }
        self
    }

    /// Returns the description of a run whose status and cause are those of `execution`.
    pub(crate) fn decided_by(&self, execution: &Self) -> Self {
        Self {
            run: decide(&self.run, &execution.run),
            without_kernel: execution.without_kernel.as_ref().map(|own| decide(&self.run, own)),
            ..execution.clone()
        }
    }
}

fn combine(examined: &Examined, mut diagnosed: Run, named: Run) -> Run {
    diagnosed.facts.duration_seconds = named.facts.duration_seconds.or(diagnosed.facts.duration_seconds);
    let first = if examined.collected.line_count > 0 { diagnosed.first } else { named.first };
    Run {
        id: named.id,
        by: named.by,
        service: named.service,
        files: named.files,
        command_id: named.command_id,
        first: named.first.min(first),
        last: named.last.max(diagnosed.last),
        lines: examined.collected.line_count,
        query: named.query,
        context_query: named.context_query,
        ..diagnosed
    }
}

/// The totals are those of the `whole` run, and so is the platform's state if it says more.
fn decide(whole: &Run, execution: &Run) -> Run {
    let is_whole_platform = match (&whole.platform, &execution.platform) {
        (Some(job), Some(own)) if execution.status == Status::Failed => {
            job.name != own.name && job.state.is_final()
        }
        _ => true,
    };

    let mut usage = whole.usage.clone();
    if !is_whole_platform {
        usage.job_name.clone_from(&execution.usage.job_name);
    }
    if execution.status.is_failure() {
        usage.lost_gpu_hours = usage.gpu_hours;
    }
    let mut facts = execution.facts.clone();
    facts.duration_seconds = whole.facts.duration_seconds;
    Run {
        platform: if is_whole_platform { &whole.platform } else { &execution.platform }.clone(),
        usage,
        facts,
        nodes: &whole.nodes | &execution.nodes,
        aliases: &whole.aliases | &execution.aliases,
        links: whole.links.clone().into_iter().chain(execution.links.clone()).collect(),
        first: whole.first,
        last: whole.last,
        lines: whole.lines,
        errors: whole.errors,
        restarts: whole.restarts,
        ranks: whole.ranks.max(execution.ranks),
        query: whole.query.clone(),
        ..execution.clone()
    }
}
