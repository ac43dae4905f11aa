//! Asks the ingesters for their parts of a query.
//!
//! All ingesters are asked, because each may hold entries that nobody else has. Those that do not answer, and those that the
//! view knows to be absent, are *lacking*. The query goes on without them as long as the answers of the others are sure to
//! be complete ([`View::is_sure_without`]). Otherwise it fails and names them, unless the tenant accepts partial answers.

mod compare;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use prometheus::IntCounter;
use skald_cluster::View;
use skald_model::{Error, Kind, Result};
use skald_rpc::Ingester;
use skald_rpc::frontend::PARTIAL_RESULT;
use tokio::time::Instant;

pub(crate) use self::compare::{COMPARED_MAX, IdentitiesBySide, Identity, exclusions, requests};
pub(crate) use self::plan::{Plan, Side, counted_elsewhere, once, plan};

/// Once the answers of some ingesters suffice, the others get at least this much more time. They get as much time again as
/// the first ones took, if that is more.
const PATIENCE_MIN: Duration = Duration::from_millis(500);
/// Longest time in which an ingester that works on a task must answer a small question, to show that it is alive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The warnings that go with an answer. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Warnings(Arc<Mutex<BTreeSet<String>>>);

impl Warnings {
    pub(crate) fn add(&self, warning: String) {
        self.0.lock().insert(warning);
    }

    /// Returns the warnings, each once.
    pub(crate) fn list(&self) -> Vec<String> {
        self.0.lock().iter().cloned().collect()
    }
}

/// Options for asking ingesters.
#[derive(Clone, Debug)]
pub(crate) struct AskOptions {
    /// Longest time that an ingester may take if the query can go on without it.
    pub(crate) timeout: Duration,
    /// True if the tenant accepts partial answers.
    pub(crate) allows_partial: bool,
    /// Gets a warning if an answer is partial.
    pub(crate) warnings: Warnings,
    /// Counts the ingesters that were lacking.
    pub(crate) lacking_total: IntCounter,
}

/// The ingesters that one attempt of a query asks.
pub(crate) struct Replicas {
    view: Arc<View>,
    options: AskOptions,
    /// The ingesters that did not answer, by their position in the view, with the error.
    lacking: Mutex<BTreeMap<usize, Error>>,
}

impl Replicas {
    pub(crate) fn new(view: Arc<View>, options: AskOptions) -> Self {
        Self { view, options, lacking: Mutex::default() }
    }

    /// Returns the view that the ingesters were taken from.
    pub(crate) fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// Returns true if one ingester has all entries that the table lacks.
    pub(crate) fn is_single(&self) -> bool {
        self.view.ingesters().len() == 1
            && self.view.replication_factor() == 1
            && self.view.absent().is_empty()
            && self.view.is_complete()
    }

    /// Returns true if the others are sure to have every acknowledged entry without these ingesters and the lacking ones.
    pub(crate) fn is_sure_without(&self, more: &[usize]) -> bool {
        let lacking = self.lacking.lock();
        self.is_sure(lacking.keys().chain(more))
    }

    fn is_sure<'a>(&self, lacking: impl Iterator<Item = &'a usize>) -> bool {
        let present = lacking.map(|i| (&*self.view.ingesters()[*i].name, self.view.zone(*i)));
        let absent = self.view.absent().iter().map(|a| (&*a.name, &*a.zone));
        self.view.is_sure_without(present.chain(absent))
    }

    /// Asks all ingesters but those that are lacking. Returns the answers with their ingesters' positions in the view.
    pub(crate) async fn ask<T, F>(&self, question: impl Fn(Arc<dyn Ingester>) -> F) -> Result<Vec<(usize, T)>>
    where
        F: Future<Output = Result<T>>,
    {
        self.check()?;
        let asked: Vec<_> = {
            let lacking = self.lacking.lock();
            let there = |i: &usize| !lacking.contains_key(i);
            (0..self.view.ingesters().len()).filter(there).collect()
        };
        let known: Vec<usize> = self.lacking.lock().keys().copied().collect();
        let questions = asked.into_iter().map(|i| (i, question(self.view.ingesters()[i].service.clone())));
        let may_leave = |pending: &[usize]| self.is_sure(known.iter().chain(pending));
        let outcomes = gather(questions, self.options.timeout, may_leave, self.options.allows_partial).await;
        let (mut answers, mut lost) = (Vec::with_capacity(outcomes.len()), Vec::new());
        for (position, outcome) in outcomes {
            match outcome {
                Ok(answer) => answers.push((position, answer)),
                Err(error) if is_absence(&error) => lost.push((position, error)),
                Err(error) => return Err(error),
            }
        }
        self.lose(lost)?;
        answers.sort_by_key(|(position, _)| *position);
        Ok(answers)
    }

    /// Asks some ingesters, each of which has to answer, however long it works. Returns `None` if one was lost meanwhile and the
    /// query can go on without it: then the work has to be divided again.
    pub(crate) async fn ask_these<T, F>(
        &self,
        questions: impl IntoIterator<Item = (usize, F)>,
    ) -> Result<Option<Vec<(usize, T)>>>
    where
        F: Future<Output = Result<T>>,
    {
        let mut asked: FuturesUnordered<_> = questions
            .into_iter()
            .map(|(position, question)| async move {
                tokio::select! {
                    biased;
                    answer = question => (position, answer),
                    error = self.is_gone(position) => (position, Err(error)),
                }
            })
            .collect();
        let mut answers = Vec::new();
        while let Some((position, outcome)) = asked.next().await {
            match outcome {
                Ok(answer) => answers.push((position, answer)),
                Err(error) if is_absence(&error) => {
                    self.lose(vec![(position, error)])?;
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }
        answers.sort_by_key(|(position, _)| *position);
        Ok(Some(answers))
    }

    /// Runs `attempt` again until it loses no ingester.
    pub(crate) async fn until_settled<T, F>(&self, mut attempt: impl FnMut() -> F) -> Result<T>
    where
        F: Future<Output = Result<Option<T>>>,
    {
        // Each further attempt has one ingester less.
        for _ in 0..=self.view.ingesters().len() {
            if let Some(outcome) = attempt().await? {
                return Ok(outcome);
            }
        }
        Err(Error::unavailable("ingesters come and go faster than the query can ask them"))
    }

    /// Waits until an ingester is gone, and returns the reason. An ingester that works for long is asked a small question from
    /// time to time; if it answers, it is only busy.
    async fn is_gone(&self, position: usize) -> Error {
        let member = &self.view.ingesters()[position];
        loop {
            tokio::time::sleep(self.options.timeout).await;
            // Nobody else could do its work, so it is waited for until the deadline of the query.
            if !self.options.allows_partial && !self.is_sure_without(&[position]) {
                continue;
            }
            match tokio::time::timeout(PROBE_TIMEOUT, member.service.flush_progress()).await {
                Ok(Err(error)) if is_absence(&error) => return error,
                Ok(_) => {}
                Err(_) => return late(self.options.timeout),
            }
        }
    }

    /// Adds ingesters to the lacking ones. Fails if they are too many.
    fn lose(&self, lost: Vec<(usize, Error)>) -> Result<()> {
        for (position, error) in &lost {
            let ingester = &*self.view.ingesters()[*position].name;
            tracing::debug!(ingester, %error, "a query goes on without an ingester");
        }
        self.options.lacking_total.inc_by(lost.len() as u64);
        self.lacking.lock().extend(lost);
        self.check()
    }

    fn check(&self) -> Result<()> {
        if self.is_sure_without(&[]) {
            return Ok(());
        }
        let text = self.lacking_text();
        if !self.options.allows_partial {
            return Err(Error::unavailable(format!(
                "entries may be missing, because too many ingesters do not answer: {text}"
            )));
        }
        self.options
            .warnings
            .add(format!("{PARTIAL_RESULT}, because too many ingesters do not answer: {text}"));
        Ok(())
    }

    fn lacking_text(&self) -> String {
        let lacking = self.lacking.lock();
        let named = |(i, error): (&usize, &Error)| format!("{} ({error})", self.view.ingesters()[*i].name);
        let absent = self.view.absent().iter().map(|a| format!("{} (absent)", a.name));
        let unread = "all that the register names, which has not been read yet".to_owned();
        let unread = (!self.view.is_complete()).then_some(unread);
        lacking.iter().map(named).chain(absent).chain(unread).collect::<Vec<_>>().join(", ")
    }
}

/// Returns true if an error says that a member does not answer, and not that the task is wrong.
pub(crate) fn is_absence(error: &Error) -> bool {
    matches!(error.kind, Kind::Unavailable | Kind::Timeout)
}

fn late(timeout: Duration) -> Error {
    Error::new(Kind::Timeout, format!("no answer within {timeout:.1?}"))
}

/// Awaits the answers to `questions`, by position.
///
/// `may_leave` tells whether the query can go on without some ingesters. If it can, their answers become errors after
/// `timeout`, and sooner once the others have answered (see [`PATIENCE_MIN`]). If it can't, they are waited for, unless
/// `partial` answers are allowed.
pub(crate) async fn gather<T, F>(
    questions: impl IntoIterator<Item = (usize, F)>,
    timeout: Duration,
    may_leave: impl Fn(&[usize]) -> bool,
    partial: bool,
) -> Vec<(usize, Result<T>)>
where
    F: Future<Output = Result<T>>,
{
    let begin = Instant::now();
    let mut pending = Vec::new();
    let mut asked = FuturesUnordered::new();
    for (position, question) in questions {
        pending.push(position);
        asked.push(async move { (position, question.await) });
    }
    let (mut out, mut failed) = (Vec::with_capacity(pending.len()), Vec::new());
    let mut patience: Option<Instant> = None;
    while !pending.is_empty() {
        let missing: Vec<usize> = pending.iter().chain(&failed).copied().collect();
        let suffices = may_leave(&missing);
        if suffices && patience.is_none() && !out.is_empty() {
            patience = Some(Instant::now() + begin.elapsed().max(PATIENCE_MIN));
        }
        let end = begin + timeout;
        let until = match suffices || partial {
            true => Some(patience.filter(|_| suffices).map_or(end, |p| p.min(end))),
            false => None,
        };
        tokio::select! {
            biased;
            Some((position, outcome)) = asked.next() => {
                pending.retain(|p| *p != position);
                if outcome.as_ref().is_err_and(is_absence) {
                    failed.push(position);
                }
                let end_of_all = outcome.as_ref().is_err_and(|e| !is_absence(e));
                out.push((position, outcome));
                if end_of_all {
                    return out;
                }
            }
            () = tokio::time::sleep_until(until.unwrap_or(begin)), if until.is_some() => {
                out.extend(pending.drain(..).map(|p| (p, Err(late(begin.elapsed())))));
            }
        }
    }
    out
}
