//! Diagnoses the lines of one resolved run, all together or those of one execution.

use std::collections::BTreeSet;
use std::sync::Arc;

use skald_analysis::{Analyzer, Selection};
use skald_diagnosis::identity::EVENT_STREAM;
use skald_diagnosis::{Job, KnownFailures, Run};
use skald_formats::state_report::{self, State};
use skald_model::time::TimestampExt as _;
use skald_model::{Result, Timestamp};
use skald_records::origin::Part;

use crate::candidate::{add_matcher, none_of};
use crate::reader::{Depth, Examined, Reader};
use crate::resolve::Resolved;

/// A run, with what its diagnoses need.
pub(crate) struct Diagnoser {
    pub(crate) analyzer: Analyzer,
    pub(crate) site: Arc<KnownFailures>,
    pub(crate) mlflow_url: String,
    pub(crate) now: Timestamp,
    pub(crate) run: Resolved,
    /// The lines that can explain it.
    pub(crate) lines: Selection,
}

/// Returns the lines that can explain `run`, of which its platform says `job`.
pub(crate) fn lines(run: &Resolved, job: Option<&Job>) -> Selection {
    let mut lines = run.scope.context.clone();
    if run.candidate.reports_query().is_some() {
        // Kubernetes' events and the exits of containers only repeat what a report says.
        let mut streams = BTreeSet::from([state_report::LABEL_VALUE]);
        if job.is_some_and(|job| job.latest().state != State::Ended) {
            streams.insert(EVENT_STREAM);
        }
        lines.query = add_matcher(&lines.query, &none_of(state_report::LABEL, &streams));
    }
    lines
}

/// Returns the run as it was discovered, with its queries.
pub(crate) fn name(Resolved { candidate, scope, dag, locator, .. }: &Resolved) -> Run {
    let mut run =
        Run { query: scope.query.clone(), context_query: scope.context.query.clone(), ..candidate.to_run() };
    if let Some(dag) = dag {
        run.query = dag.query(None).unwrap_or_else(|| dag.mentions());
        run.context_query.clone_from(&run.query);
        run.service = dag.service();
        run.last.0 = locator.last;
        run.facts.duration_seconds = Some(locator.last.since(locator.first).as_secs_f64());
    }
    run
}

impl Diagnoser {
    pub(crate) fn name(&self) -> Run {
        name(&self.run)
    }

    /// Diagnoses some of its `lines`, of which the platform says `job`.
    pub(crate) async fn examine(
        &self,
        mut lines: Selection,
        job: Option<Job>,
        depth: Depth,
    ) -> Result<Examined> {
        if let Some(sidecars) = job.as_ref().map(Job::sidecars).filter(|sidecars| !sidecars.is_empty()) {
            for name in Part::Container.names() {
                lines = lines.with_stages(&format!("| {}", none_of(name, sidecars)));
            }
        }
        if let Some(submitted) = job.as_ref().and_then(|job| job.reused_at) {
            lines.range.start = lines.range.start.max(submitted.min(lines.range.end - 1));
        }

        let Resolved { candidate, scope, .. } = &self.run;
        let reader = Reader {
            analyzer: &self.analyzer,
            run: candidate,
            site: &self.site,
            mlflow_url: &self.mlflow_url,
            context: &lines,
            counts_named_lines: scope.query != scope.context.query,
            depth,
            now: self.now,
        };
        Box::pin(reader.examine(job)).await
    }
}
