//! Turns the events of containers that run to completion into [state reports](skald_formats::state_report). Performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skald_formats::state_report::{Occasion, REPEAT_INTERVAL, State, StateReport};
use skald_model::time::{SECOND, TimestampExt as _};
use skald_model::{Timestamp, rfc3339};

use super::MAX_CONTAINERS;
use super::containers::{Container, Details, Event};
use crate::sources::MAX_RESTARTS;

/// With `true` or `false`, this label of a container says whether it is a run.
const RUN_LABEL: &str = "skald.run";
/// Swarm and Kubernetes restart their containers without Docker's policies.
const ORCHESTRATOR_LABELS: [&str; 2] = ["com.docker.swarm.task.id", "io.kubernetes.pod.uid"];
const SHORT_ID_LENGTH: usize = 12;
/// `SIGINT`, `SIGQUIT`, `SIGKILL` and `SIGTERM`. Others, such as `SIGHUP`, do not ask a container to end.
const STOP_SIGNALS: [&str; 4] = ["2", "3", "9", "15"];
/// A container that runs this long after such a signal has ignored it.
const MAX_STOP_DURATION: Duration = Duration::from_mins(10);
const EXIT_BY_CTRL_C: i32 = 128 + 2;
const EXITS_BY_STOP: [i32; 2] = [128 + 9, 128 + 15];

/// The containers that are runs, by ID. The positions file holds this value.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Runs {
    /// The time of the last event that was handled.
    pub(super) since: Timestamp,
    known: BTreeMap<String, Run>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Run {
    /// Those of its output.
    pub(super) labels: Vec<(String, String)>,
    pub(super) report: StateReport,
    /// Earlier events are about earlier attempts.
    started_at: Timestamp,
    reported_at: Timestamp,
    stopped_at: Option<Timestamp>,
    has_run_out_of_memory: bool,
}

/// Returns `false` for a *service*: a container that is meant to keep running.
pub(super) fn is_run(container: &Container, details: Option<&Details>) -> bool {
    let label = |name| container.labels.get(name).map(String::as_str);
    let policy = details.map(|details| details.host_config.restart_policy.name.as_str());
    let is_service = matches!(policy, Some("always" | "unless-stopped"))
        || label("com.docker.compose.oneoff") == Some("False")
        || ORCHESTRATOR_LABELS.into_iter().any(|name| label(name).is_some());
    label(RUN_LABEL).and_then(|value| value.parse().ok()).unwrap_or(!is_service)
}

/// Returns the ID as `docker ps` shows it.
pub(super) fn short_id(id: &str) -> &str {
    id.get(..SHORT_ID_LENGTH).unwrap_or(id)
}

impl Runs {
    pub(super) fn new(since: Timestamp) -> Self {
        Self { since, known: BTreeMap::new() }
    }

    pub(super) fn contains(&self, id: &str) -> bool {
        self.known.contains_key(id)
    }

    /// Adds a container that was running at `seen_at`. It has no `details` if Docker has removed it since. Returns it if it is new.
    pub(super) fn add(
        &mut self,
        container: &Container,
        details: Option<&Details>,
        labels: Vec<(String, String)>,
        seen_at: Timestamp,
    ) -> Option<Run> {
        if self.known.len() >= MAX_CONTAINERS {
            self.known.retain(|_, run| !run.report.state.is_final());
        }
        if self.known.len() >= MAX_CONTAINERS || self.contains(&container.id) {
            return None;
        }

        let started_at = details.and_then(start_time).unwrap_or(seen_at);
        let is_restarting = details.is_some_and(|details| details.state.restarting);
        let name = container.names.first().map(|name| name.trim_start_matches('/'));
        let owner = ["owner", "user"].into_iter().find_map(|name| container.labels.get(name));
        let report = StateReport {
            id: short_id(&container.id).to_owned(),
            state: if is_restarting { State::Retrying } else { State::Running },
            platform: "Docker".to_owned(),
            // Docker counts a restart before its delay.
            attempt: details.map_or(0, |details| details.restart_count.saturating_sub(is_restarting.into())),
            name: name.unwrap_or_default().to_owned(),
            owner: owner.cloned().unwrap_or_default(),
            start_second: Some(started_at / SECOND),
            ..StateReport::default()
        };
        let run = Run {
            labels,
            report,
            started_at,
            reported_at: seen_at,
            stopped_at: None,
            has_run_out_of_memory: false,
        };
        self.known.insert(container.id.clone(), run.clone());
        Some(run)
    }

    /// Handles an event, and returns the run if its report has changed. A `die` needs the current `details`, unless the container is gone.
    pub(super) fn handle(&mut self, event: &Event, details: Option<&Details>) -> Option<Run> {
        self.since = event.time;
        let id = &event.actor.id;
        let attribute = |name| event.actor.attributes.get(name).map(String::as_str);
        let run = self.known.get_mut(id).filter(|run| run.started_at <= event.time)?;

        match event.action.as_str() {
            "start" if run.report.state != State::Running => {
                run.restart(event.time);
                return Some(run.clone());
            }
            "die" if run.report.state == State::Running => {
                let may_recover = |details: &&Details| {
                    details.host_config.restart_policy.maximum_retry_count > 0
                        || run.report.attempt < MAX_RESTARTS
                };
                let will_restart = details.filter(may_recover).is_some_and(|details| {
                    details.state.restarting
                        || (details.restart_count > 0 && start_time(details) > Some(event.time))
                });
                run.has_run_out_of_memory |= details.is_some_and(|details| details.state.oom_killed);
                run.end(attribute("exitCode").and_then(|code| code.parse().ok()), will_restart, event.time);
                return self.finish(id);
            }
            "kill" if attribute("signal").is_some_and(|signal| STOP_SIGNALS.contains(&signal)) => {
                run.stopped_at = Some(event.time);
            }
            "oom" => run.has_run_out_of_memory = true,
            "destroy" if run.report.state.is_final() => drop(self.known.remove(id)),
            _ => {}
        }
        None
    }

    /// Returns the IDs of the containers to [check](Self::check).
    pub(super) fn due(&self, now: Timestamp) -> Vec<String> {
        let is_due =
            |run: &Run| !run.report.state.is_final() && run.reported_at <= now.minus(REPEAT_INTERVAL);
        self.known.iter().filter(|(_, run)| is_due(run)).map(|(id, _)| id.clone()).collect()
    }

    /// Repeats the report of a container that still runs, and ends the run of any other. Docker keeps only its latest events, and only in
    /// memory, so a `die` can be missed.
    pub(super) fn check(
        &mut self,
        id: &str,
        details: Option<&Details>,
        now: Timestamp,
    ) -> Option<(Run, Occasion)> {
        let run = self.known.get_mut(id)?;
        let state = details.map(|details| &details.state);
        if state.is_some_and(|state| state.running) {
            run.reported_at = now;
            return Some((run.clone(), Occasion::Repetition));
        }

        run.has_run_out_of_memory |= state.is_some_and(|state| state.oom_killed);
        // Without the `kill`, a stop cannot be told from a crash.
        let code = state.map(|state| state.exit_code);
        let code = code.filter(|code| run.has_run_out_of_memory || !EXITS_BY_STOP.contains(code));
        let end = state.and_then(|state| rfc3339::parse(state.finished_at.as_bytes()));
        run.end(code, false, end.unwrap_or(run.reported_at));
        Some((self.finish(id)?, Occasion::Change))
    }

    /// Returns a run whose attempt has ended. One that was restarted is kept, because `docker start` resets Docker's count of attempts.
    fn finish(&mut self, id: &str) -> Option<Run> {
        let run = self.known.get(id)?;
        if run.report.state.is_final() && run.report.attempt == 0 {
            self.known.remove(id)
        } else {
            Some(run.clone())
        }
    }
}

impl Run {
    fn restart(&mut self, time: Timestamp) {
        self.report = StateReport {
            state: State::Running,
            attempt: self.report.attempt + 1,
            reason: String::new(),
            exit_code: None,
            start_second: Some(time / SECOND),
            end_second: None,
            ..self.report.clone()
        };
        self.started_at = time;
        self.stopped_at = None;
        self.has_run_out_of_memory = false;
    }

    fn end(&mut self, exit_code: Option<i32>, will_restart: bool, time: Timestamp) {
        let is_stopped = self.stopped_at.is_some_and(|stop| time.since(stop) <= MAX_STOP_DURATION);
        let state = match exit_code {
            _ if is_stopped => State::Cancelled,
            _ if will_restart => State::Retrying,
            None => State::Ended,
            Some(0) => State::Succeeded,
            Some(EXIT_BY_CTRL_C) => State::Cancelled,
            Some(_) => State::Failed,
        };
        let is_out_of_memory = self.has_run_out_of_memory && matches!(state, State::Retrying | State::Failed);

        self.report.state = state;
        self.report.reason = if is_out_of_memory { "OOMKilled".to_owned() } else { String::new() };
        self.report.exit_code = exit_code;
        self.report.end_second = Some(time / SECOND);
    }
}

fn start_time(details: &Details) -> Option<Timestamp> {
    rfc3339::parse(details.state.started_at.as_bytes())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn describe(Run { report, .. }: &Run) -> String {
        format!(
            "{} {} {} {:?} {}",
            report.name, report.attempt, report.state, report.exit_code, report.reason
        )
    }

    /// Handles the events that were recorded from Docker 20.10, as a collector would that restarts after each.
    fn replay(name: &str, details: impl Fn(&Runs) -> Option<Details>) -> Vec<String> {
        let events =
            include_str!("events.jsonl").lines().map(|line| serde_json::from_str::<Event>(line).unwrap());
        let mut runs = Runs::new(0);
        let mut reports = Vec::new();
        for event in events.filter(|event| event.actor.attributes["name"].starts_with(name)) {
            runs = serde_json::from_str(&serde_json::to_string(&runs).unwrap()).unwrap();
            if event.action == "start" {
                reports.extend(runs.add(&event.container(), None, vec![], event.time));
            }
            reports.extend(runs.handle(&event, details(&runs).as_ref()));
        }
        reports.iter().map(|run| describe(run).trim_end().to_owned()).collect()
    }

    #[test]
    fn tells_a_crash_from_a_lack_of_memory_a_stop_and_a_success() {
        let reports = replay("d0", |_| None);
        assert!(reports[..4].iter().all(|report| report.ends_with("0 running None")));
        assert_eq!(
            reports[4..],
            [
                "d02-oom 0 failed Some(137) OOMKilled",
                "d01-crash 0 failed Some(1)",
                "d04-noisy-success 0 succeeded Some(0)",
                "d03-stopped 0 cancelled Some(137)",
            ]
        );
    }

    #[test]
    fn a_container_is_retrying_until_docker_gives_up() {
        let details = |runs: &Runs| {
            let is_first = runs.known.values().all(|run| run.report.attempt == 0);
            from_value(json!({"State": {"Restarting": is_first}})).ok()
        };
        assert_eq!(
            replay("retry", details),
            [
                "retry 0 running None",
                "retry 0 retrying Some(3)",
                "retry 1 running None",
                "retry 1 failed Some(3)"
            ]
        );
    }

    #[test]
    fn an_end_without_events_is_found_and_a_possible_stop_is_no_failure() {
        let now = Timestamp::plus(0, REPEAT_INTERVAL);
        for (state, expected) in [
            (json!({"Running": true}), State::Running),
            (json!({"ExitCode": 1}), State::Failed),
            (json!({"ExitCode": 137}), State::Ended),
            (json!({"ExitCode": 137, "OOMKilled": true}), State::Failed),
        ] {
            let mut runs = Runs::new(0);
            runs.add(&Container::default(), None, vec![], 0);
            assert_eq!(runs.due(now), [""]);

            let details = from_value(json!({"State": state})).unwrap();
            assert_eq!(runs.check("", Some(&details), now).unwrap().0.report.state, expected);
            assert!(runs.due(now).is_empty());
        }
    }

    #[test]
    fn services_are_no_runs() {
        for (policy, labels, expected) in [
            ("no", json!({}), true),
            ("on-failure", json!({}), true),
            ("unless-stopped", json!({}), false),
            ("", json!({"com.docker.compose.oneoff": "False"}), false),
            ("", json!({"com.docker.compose.oneoff": "True"}), true),
            ("", json!({"com.docker.compose.oneoff": "False", "skald.run": "true"}), true),
        ] {
            let details = from_value(json!({"HostConfig": {"RestartPolicy": {"Name": policy}}})).unwrap();
            let container = from_value(json!({"Labels": labels})).unwrap();
            assert_eq!(is_run(&container, Some(&details)), expected, "{policy} {labels}");
        }
    }
}
