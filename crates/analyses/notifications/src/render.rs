//! Gives a notification its text, from the entries as they are now. Deletes and label policies thus apply by themselves.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use skald_analysis::records::{self, StoredRecord};
use skald_analysis::{Analyzer, Page, Pager, Selection};
use skald_diagnosis::{RetryVerdict, Run, Status};
use skald_literals::units::format_prometheus_duration;
use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Direction, Labels, LogEntry, Result, TimeRange, Timestamp, events, rfc3339};
use skald_records::origin::{Origin, Part};
use skald_records::signature::title;
use skald_records::{Exception, Record};
use skald_runs::events::{EventKind, RunEvent};
use url::form_urlencoded;

use crate::channels::TOOLS;
use crate::event::Event;
use crate::ledger::CAPACITY;
use crate::occurrence::{Occurrence, line_key};
use crate::outbox::{Notification, VIEW_ANNOTATION, mask_credentials, without_own};
use crate::reference::{Message, News, Reference, RunNews};
use crate::subscription::{Mode, Subscription};

/// The notifications of one message for which the last metrics are read, and the examples of a summary.
const MAX_DETAILED: usize = 10;
const PAGE_EVENTS: usize = 500;
/// The examples of a summary are looked for in this many pages of events.
const MAX_EXAMPLE_PAGES: usize = 10;
/// A correction names this many of its incidents.
const MAX_NAMED_INCIDENTS: usize = 100;
const EXCERPT_BYTES: usize = 260;
/// A link shows this much around the lines.
const LINK_MARGIN: Duration = Duration::from_mins(1);
const SCHEDULE_NOTE: &str = "Until it succeeds, failures with this cause go into digests.";
const LATE_ADVICE: &str = "Unless somebody has sent old logs, an agent was cut off, or a clock is wrong.";

/// Renders the notifications of one subscription, best in the order of their times.
pub struct Renderer<'r> {
    analyzer: Analyzer,
    subscription: &'r Subscription,
    /// The entries that were read last.
    page: Page,
    /// The positions in `page`, by time and by each of their [keys](entry_keys).
    positions: HashMap<(Timestamp, u64), usize>,
    rendered: usize,
    /// The signatures whose incidents have been counted.
    counted: HashSet<String>,
}

impl<'r> Renderer<'r> {
    /// Creates a renderer that reads entries through `analyzer`.
    pub fn new(analyzer: Analyzer, subscription: &'r Subscription) -> Self {
        Self {
            analyzer,
            subscription,
            page: Page::default(),
            positions: HashMap::new(),
            rendered: 0,
            counted: HashSet::new(),
        }
    }

    /// Gives `notification` the text for `reference`. Returns `false` if the entry is gone.
    ///
    /// # Errors
    /// Fails if a query does.
    pub async fn render(&mut self, notification: &mut Notification, reference: &Reference) -> Result<bool> {
        let fixed = |(_, value): &(String, String)| !value.is_empty() && !value.contains("{{");
        notification.labels = self.subscription.labels.clone().into_iter().filter(fixed).collect();
        notification.annotations =
            without_own(self.subscription.annotations.clone().into_iter().filter(fixed).collect());
        notification.set_labels(&[("alertname", &self.subscription.name)]);
        if let News::Late { is_partial } = reference.news {
            return self.describe_late(notification, reference, is_partial).await;
        }

        let Some(entry) = self.find(reference).await? else { return Ok(false) };
        self.rendered += 1;
        let is_detailed = self.rendered <= MAX_DETAILED;

        if let News::Run(news) = reference.news
            && let Some(mut event) = RunEvent::parse(entry.timestamp, &entry.line)
        {
            // A message shows the first run with each cause, and can do without this count.
            if self.counted.len() < MAX_DETAILED && self.counted.insert(event.run.signature.clone()) {
                event.run.next.seen =
                    skald_runs::events::seen(&self.analyzer, &event.run, notification.fired_at)
                        .await
                        .unwrap_or_default();
            }
            if news.message == Some(Message::Correction) && event.is_incident() {
                describe_partial_recovery(notification, &event);
            } else {
                describe_run(notification, reference, news, &event, &entry.labels.stream);
            }
            label_incidents(notification, &event, news);
            if is_detailed
                && event.run.status == Status::Succeeded
                && let Some(line) = self.last_metrics(&event.run).await
            {
                notification.annotate("lines", line);
            }
        } else {
            // If its trace cannot be read, the entry alone must do.
            let whole = if reference.has_more_lines {
                records::containing(&self.analyzer, &entry).await.ok()
            } else {
                None
            };
            self.describe_lines(notification, reference, &entry, whole);
        }
        Ok(true)
    }

    async fn find(&mut self, reference: &Reference) -> Result<Option<LogEntry>> {
        let last = reference.last;
        let is_legacy = matches!(reference.news, News::Run(RunNews { message: None, .. }));
        let wanted = (last, if is_legacy { reference.kind } else { reference.line });
        if !self.positions.contains_key(&wanted) {
            let selection = if reference.is_for_run() {
                Selection {
                    query: self.subscription.selector.to_string(),
                    range: TimeRange::new(last, last.plus(LINK_MARGIN)),
                }
            } else {
                Selection { query: self.subscription.query.clone(), range: TimeRange::inclusive(last, last) }
            };
            let mut pager = Pager::new(&self.analyzer, selection, Direction::Forward);
            while pager.remaining().contains(last) && !self.positions.contains_key(&wanted) {
                // One page is in memory at a time.
                self.positions.clear();
                self.page = Page::default();
                self.page = pager.next(PAGE_EVENTS).await?;

                let entries = self.page.to_vec();
                let keys = self.analyzer.compute(move |_| {
                    let mut positions = HashMap::new();
                    for (position, entry) in entries.iter().enumerate() {
                        positions.extend(
                            entry_keys(entry).into_iter().map(|key| ((entry.timestamp, key), position)),
                        );
                    }
                    Ok(positions)
                });
                self.positions = keys.await?;
            }
        }
        Ok(self.positions.get(&wanted).map(|position| self.page[*position].clone()))
    }

    /// Describes the summary of doubtful entries, with the newest of them as examples. Returns `false` if all its lines are gone.
    async fn describe_late(
        &self,
        notification: &mut Notification,
        reference: &Reference,
        is_partial: bool,
    ) -> Result<bool> {
        let selection = Selection { query: self.subscription.query.clone(), range: reference.times() };
        let entries = Pager::new(&self.analyzer, selection, Direction::Backward).next(PAGE_EVENTS).await?;

        // The range can also have entries of an earlier summary.
        let max_examples = if is_partial { MAX_DETAILED } else { MAX_DETAILED.min(reference.count as usize) };
        let is_for_runs = self.subscription.is_for_runs();
        let mut examples = if is_for_runs {
            self.late_runs(&entries, max_examples).await?
        } else {
            self.late_lines(&entries, max_examples).await?
        };

        let count = reference.count;
        let noun = if is_for_runs { "run" } else { "line" };
        let subject = match count {
            _ if is_partial => format!("Many {noun}s"),
            1 => format!("1 {noun}"),
            _ => format!("{count} {noun}s"),
        };
        let end = rfc3339::format_seconds(reference.last.plus(Duration::from_secs(1)));
        notification.annotate("summary", format!("{subject} from before {end} arrived over a day late"));
        examples.insert(0, LATE_ADVICE.to_owned());
        notification.annotate("description", examples.join("\n"));
        notification.set_labels(&[("late", "true")]);
        notification.cause = notification.id.clone();
        notification.view =
            if is_for_runs { with_times("tab=runs", reference) } else { self.view(reference) };
        // Erased events are written again, so their runs remain to be told.
        Ok(is_for_runs || !entries.is_empty())
    }

    /// Returns a line about each of the newest runs that have a late event among `matches`.
    async fn late_runs(&self, matches: &[LogEntry], limit: usize) -> Result<Vec<String>> {
        let (Some(newest), Some(oldest)) = (matches.first(), matches.last()) else { return Ok(Vec::new()) };
        let stored = Selection {
            query: format!(r#"{} |= `"late":true`"#, self.subscription.selector),
            range: TimeRange::inclusive(oldest.timestamp, newest.timestamp),
        };
        let mut pager = Pager::new(&self.analyzer, stored, Direction::Backward);

        let mut runs = HashSet::new();
        let mut examples = Vec::new();
        for _ in 0..MAX_EXAMPLE_PAGES {
            let page = pager.next(PAGE_EVENTS).await?;
            for event in Event::read(&self.analyzer, &page, matches).await? {
                let run = &event.stored.run;
                if event.is_match && examples.len() < limit && runs.insert(event.run) {
                    examples.push(excerpt(
                        &format!("Run {} ({}){}", run.title(), run.status, phrase(": ", &run.cause)),
                        "",
                    ));
                }
            }
            if pager.is_done() || examples.len() == limit {
                break;
            }
        }
        Ok(examples)
    }

    /// Returns one of `entries` for each of their first kinds.
    async fn late_lines(&self, entries: &[LogEntry], limit: usize) -> Result<Vec<String>> {
        let mut kinds = HashSet::new();
        let mut occurrences = Occurrence::read(&self.analyzer, entries).await?;
        occurrences.retain(|occurrence| kinds.insert(occurrence.kind));

        let lines = occurrences
            .iter()
            .take(limit)
            .map(|occurrence| String::from_utf8_lossy(&entries[occurrence.index].line));
        Ok(lines.map(|line| excerpt(&line, "")).collect())
    }

    async fn last_metrics(&self, run: &Run) -> Option<String> {
        let lines = Selection {
            query: run.context_query.clone(),
            range: TimeRange::inclusive(run.first.0, run.last.0),
        };
        let metrics = lines.with_stages(r"|~ `(?i)(loss|acc|accuracy|f1|auc|perplexity|reward)\W{1,4}\d`");
        let entries = self.analyzer.entries(&metrics, Direction::Backward, 1).await.ok()?;
        Some(excerpt(&String::from_utf8_lossy(&entries.first()?.line), "loss"))
    }

    fn describe_lines(
        &self,
        notification: &mut Notification,
        reference: &Reference,
        entry: &LogEntry,
        whole: Option<StoredRecord>,
    ) {
        let origin = Origin::for_entry(entry);
        let service = origin.get(Part::Service).unwrap_or_default();
        let line = match whole {
            Some(whole) => Vec::from_iter(whole.values.iter().map(|[_, line]| &**line)).join("\n"),
            None => String::from_utf8_lossy(&entry.line).into_owned(),
        };
        let own = Record::read(&line, entry.labels.structured_metadata.as_ref());

        let count = reference.count;
        let noun = if count == 1 { "line" } else { "lines" };
        let amount = match reference.news {
            News::Burst => format!("{count} more {noun}, of too many kinds to list,"),
            News::Repeats => format!("{count} more {noun}"),
            _ if self.subscription.mode == Mode::New => format!("{count} {noun} of a new kind"),
            _ => format!("{count} {noun}"),
        };
        notification.annotate(
            "summary",
            format!("{amount}{}{}", phrase(" from ", service), phrase(" in ", &place_in_namespace(origin))),
        );
        if reference.news == (News::NewKind { may_be_forgotten: true }) {
            notification.annotate("description", format!("It may not be new: this search has over {CAPACITY} kinds of line, more than are remembered."));
        }

        let filters = self.subscription.query.split_once('}').unwrap_or_default().1;
        // The fields of a long line would displace its message, and so would a header that is a row of its own.
        let first_row = own.message.lines().next().unwrap_or_default();
        let message = ((line.len() > EXCERPT_BYTES || (own.exceptions.is_empty() && line.contains('\n')))
            && !excerpt(&line, filters)
                .contains(&first_row[..first_row.floor_char_boundary(EXCERPT_BYTES / 4)]))
        .then(|| excerpt(&own.message, filters));
        let mut shown: Vec<_> = own
            .exceptions
            .last()
            .map(describe_exception)
            .into_iter()
            .chain(message)
            .chain([excerpt(&line, filters)])
            .collect();
        shown.dedup_by(|later, earlier| earlier.starts_with(&**later));
        notification.annotate("lines", shown.join("\n"));

        notification.set_labels(&[("service_name", service), place(origin), ("signature", &own.signature())]);
        notification.cause = reference.kind.to_string();
        notification.view = self.view(reference);
    }

    fn view(&self, reference: &Reference) -> String {
        let named = self.subscription.annotations.get(VIEW_ANNOTATION).cloned();
        let page = named.unwrap_or_else(|| encode(&[("query", &self.subscription.query)]));
        with_times(&page, reference)
    }
}

/// Returns the keys by which references name `entry`. One of release 0.4 names only the run of an event.
fn entry_keys(entry: &LogEntry) -> Vec<u64> {
    let Some(event) = Event::parse(entry) else { return vec![line_key(entry)] };
    event.split().iter().flat_map(|part| [part.key(), part.run]).collect()
}

fn with_times(page: &str, reference: &Reference) -> String {
    format!("{page}&from={}&to={}", reference.first.minus(LINK_MARGIN), reference.last.plus(LINK_MARGIN))
}

fn summarize_run(event: &RunEvent, count: u64, news: RunNews) -> String {
    let run = &event.run;
    let outcome = match run.status {
        Status::Running if event.is_incident() => "keeps crashing".to_owned(),
        Status::Running if event.kind == EventKind::Interrupted => "was restarted after a failure".to_owned(),
        Status::Running if event.corrects == Some(Status::Waiting) => "has started".to_owned(),
        Status::Running => "is running again".to_owned(),
        Status::Waiting if run.is_incident() => "cannot start".to_owned(),
        Status::Waiting | Status::Retrying | Status::Lost => format!("is {}", run.status),
        Status::Cancelled => "was cancelled".to_owned(),
        status => {
            format!("has {status}{}", phrase(" in task ", if run.is_incident() { &run.task } else { "" }))
        }
    };

    let title = run.title();
    let command =
        if run.total_executions > 1 { phrase(" (command ", &run.command_id) } else { String::new() };
    let outcome = if command.is_empty() { outcome } else { format!("{outcome}{command})") };
    let runs = |count| if count == 1 { "run" } else { "runs" };
    match (news, run.schedule()) {
        (RunNews { is_digest: true, .. }, Some(schedule)) => {
            format!(
                "Schedule {schedule}: {count} more {} with this problem. The latest, {title}, {outcome}",
                runs(count)
            )
        }
        (RunNews { is_digest: true, .. }, None) => {
            let noun = if count == 1 { "incident" } else { "incidents" };
            format!("Run {title}: {count} more {noun} with this cause. In the latest, it {outcome}")
        }
        (RunNews { closed_failures: Some(count), .. }, Some(schedule)) => {
            format!(
                "Schedule {schedule} works again, after {count} {} with problems. Run {title} {outcome}",
                runs(count)
            )
        }
        (RunNews { message: Some(Message::FollowUp), .. }, _) => {
            format!("Run {title} {outcome}: the cause has arrived")
        }
        _ => format!("Run {title} {outcome}"),
    }
}

fn describe_run(
    notification: &mut Notification,
    reference: &Reference,
    news: RunNews,
    event: &RunEvent,
    labels: &Labels,
) {
    let RunEvent { run, locator, .. } = event;
    let is_restart = event.kind == EventKind::Interrupted;
    notification.annotate("summary", summarize_run(event, reference.count, news));

    let category = run.category.map_or_default(|category| category.to_string());
    let is_one_of_several = run.total_executions > 1 && !run.command_id.is_empty();
    let seconds = match event
        .incident
        .filter(|incident| is_one_of_several && incident.times.end > incident.times.start + SECOND)
    {
        Some(incident) => Some(incident.times.end.since(incident.times.start).as_secs_f64()),
        None => run.facts.duration_seconds,
    };
    let duration = seconds.map(|seconds| format_prometheus_duration((seconds as i64).saturating_mul(SECOND)));
    // The labels of an event have only what all its streams share.
    let pod = Labels::from_pairs((!run.pod.is_empty()).then_some(("pod", &*run.pod)));

    let facts = [
        ("Cause: ", (event.is_incident() || run.is_incident() || is_restart).then(|| run.cause.clone())),
        ("Restarts: ", (is_restart || run.own_restarts() > 0).then(|| run.restarts.to_string())),
        ("Verdict: ", run.describe_verdict()),
        ("Command: ", is_one_of_several.then(|| describe_command(run))),
        ("", run.next.seen.map(|seen| seen.to_string())),
        // The cause of a run that cannot start already has the platform's words.
        ("", run.platform.as_ref().filter(|platform| !platform.needs_action).map(ToString::to_string)),
        (
            "Schedule: ",
            if event.is_incident() {
                run.schedule().map(|name| format!("{name}. {SCHEDULE_NOTE}"))
            } else {
                None
            },
        ),
        ("Category: ", Some(category.clone())),
        ("Duration: ", duration),
        ("Last loss: ", run.facts.loss.map(|loss| loss.to_string())),
        ("Owner: ", Some(run.usage.owner.clone())),
        ("Service: ", Some(run.service.clone()).filter(|name| name != "unknown_service")),
        ("In: ", Some(place_in_namespace(Origin::new(pod.as_ref(), labels.as_ref())))),
        ("Node: ", Some(run.node.clone())),
        ("GPU hours: ", (run.usage.gpus > 0).then(|| run.usage.gpu_hours.to_string())),
        ("", run.describe_inference().map(str::to_owned)),
    ];

    let lines = facts.map(|(lead, value)| phrase(lead, &value.unwrap_or_default()));
    notification.annotate(
        "description",
        Vec::from_iter(lines.into_iter().filter(|line| !line.is_empty())).join("\n"),
    );

    let status = run.status.to_string();
    notification.set_labels(&[
        ("run", &run.id),
        ("run_key", &locator.key.run),
        ("status", &status),
        ("verdict", &run.next.verdict.map_or_default(|verdict| verdict.to_string())),
        ("owner", &run.usage.owner),
        ("category", &category),
        ("schedule", run.schedule().unwrap_or_default()),
        ("task", &run.task),
        ("command_id", &run.command_id),
    ]);

    // Each success has its own results, and a run that has recovered has no signature.
    notification.cause = format!(
        "{status}\n{}",
        if run.status == Status::Succeeded || is_restart { &locator.key.run } else { &run.signature }
    );
    if reference.is_digest() {
        notification.cause.clone_from(&notification.id);
    } else if run.next.verdict == Some(RetryVerdict::RetryElsewhere) {
        notification.cause += &run.node;
    }

    notification.help_link.clone_from(&run.next.link);
    if !run.next.link.is_empty() {
        notification.annotate("runbook_url", &run.next.link);
    }
    for (tool, name) in TOOLS {
        if let Some(link) = run.links.get(tool) {
            notification.annotate(name, link);
        }
    }
    notification.sources = Some(TimeRange::inclusive(locator.first, reference.last.max(run.last.0)));
    notification.is_good_news = !event.is_incident();
    notification.view = run_view(event);
}

/// Describes the correction in an event that has another incident, of which a notification of its own tells.
fn describe_partial_recovery(notification: &mut Notification, event: &RunEvent) {
    let run = &event.run;
    notification.annotate(
        "summary",
        format!("Run {}: an earlier incident is over, but its status is {}", run.title(), run.status),
    );
    notification.set_labels(&[
        ("run", &run.id),
        ("run_key", &event.locator.key.run),
        ("owner", &run.usage.owner),
    ]);
    notification.cause.clone_from(&notification.id);
    notification.is_good_news = true;
    notification.view = run_view(event);
}

fn run_view(event: &RunEvent) -> String {
    let RunEvent { run, locator, .. } = event;
    encode(&[
        ("tab", "runs"),
        ("run", &format!("{}={}", run.by, run.id)),
        ("query", &locator.query),
        ("from", &locator.first.to_string()),
        ("to", "now"),
    ])
}

/// Names the incident that a notification tells of, or those that it corrects. A digest stands for many.
fn label_incidents(notification: &mut Notification, event: &RunEvent, news: RunNews) {
    if news.is_digest {
        return;
    }
    if let Some(incident) = event.incident
        && news.message != Some(Message::Correction)
    {
        let follow_up = if news.message == Some(Message::FollowUp) { "true" } else { "" };
        notification.set_labels(&[("incident", &incident.id.to_string()), ("follow_up", follow_up)]);
        // A correction has a message of its own.
        if event.corrects.is_some() {
            return;
        }
    }

    let resolved = Vec::from_iter(event.resolves.iter().take(MAX_NAMED_INCIDENTS).map(ToString::to_string));
    notification.set_labels(&[("resolves", &resolved.join(","))]);
}

fn describe_command(run: &Run) -> String {
    let name = &run.usage.job_name;
    if name.is_empty() { run.command_id.clone() } else { format!("{} ({name})", run.command_id) }
}

/// Returns the pod, or else the node or the file, with the name of its label in a notification.
fn place(origin: Origin<'_>) -> (&'static str, &str) {
    let places = [("pod", Part::Pod), ("host", Part::Node), ("filename", Part::File)];
    places.into_iter().find_map(|(name, part)| Some((name, origin.get(part)?))).unwrap_or_default()
}

fn place_in_namespace(origin: Origin<'_>) -> String {
    let parts = [origin.get(Part::Namespace).unwrap_or_default(), place(origin).1];
    Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty() && *part != events::MIXED)).join("/")
}

fn describe_exception(exception: &Exception) -> String {
    let place = exception.frames.first().map(|frame| format!(" (in {} {})", frame.file, frame.function));
    excerpt(&title(&exception.kind, &exception.message), "") + &place.unwrap_or_default()
}

/// Returns the row of `text` that has the longest of the words of `filters`, or else the first, shortened around that word.
/// Credentials are masked first, because a part of one could not be recognized.
fn excerpt(text: &str, filters: &str) -> String {
    let text = mask_credentials("", text);
    let lowercase = text.to_ascii_lowercase();
    let words = filters.split(|c: char| !c.is_alphanumeric()).filter(|word| word.len() > 2);
    let (_, at) = words
        .filter_map(|word| Some((word.len(), lowercase.find(&word.to_ascii_lowercase())?)))
        .max()
        .unwrap_or_default();

    let row_start = text[..at].rfind('\n').map_or(0, |end| end + 1);
    let row = text[row_start..].lines().next().unwrap_or_default();
    let wanted =
        (at - row_start).saturating_sub(EXCERPT_BYTES / 3).min(row.len().saturating_sub(EXCERPT_BYTES));
    let start = row.floor_char_boundary(wanted);
    let end = row.floor_char_boundary(wanted + EXCERPT_BYTES);
    [if start > 0 { "…" } else { "" }, &row[start..end], if end < row.len() { "…" } else { "" }].concat()
}

/// Returns `value` behind `lead`, or nothing if it is empty.
fn phrase(lead: &str, value: &str) -> String {
    if value.is_empty() { String::new() } else { format!("{lead}{value}") }
}

fn encode(parameters: &[(&str, &str)]) -> String {
    form_urlencoded::Serializer::new(String::new()).extend_pairs(parameters).finish()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_excerpt_has_the_match(before in "[aé \n]{0,9}[aé ]{0,600}", after in "[aé ]{0,600}") {
            let shown = excerpt(&format!("{before}Corrupt{after}"), r#"|~ "(?i)corrupt""#);
            prop_assert!(shown.contains("Corrupt") && shown.len() < EXCERPT_BYTES + 10);
        }
    }
}
