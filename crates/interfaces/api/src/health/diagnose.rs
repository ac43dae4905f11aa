//! Turns what the members say, and which of them are silent, into root causes. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skald_cluster::{Role, State};
use skald_config::units::format_duration;
use skald_model::time::SECOND;
use skald_model::{Timestamp, lost_wal};
use skald_rpc::health::{Condition, Fault, Report};

use super::{REPORT_TIMEOUT, redundancy};
use crate::cluster::MemberStatus;

/// Synchronized clocks are far closer than this. Ingesters allow for a few seconds.
const MAX_CLOCK_SKEW: i64 = 5 * SECOND;

/// A member, and what it has answered.
#[derive(Clone, Debug)]
pub(super) struct Observation {
    pub(super) member: MemberStatus,
    pub(super) answer: Answer,
}

#[derive(Clone, Debug)]
pub(super) enum Answer {
    Report {
        report: Report,
        /// By how many nanoseconds the member's clock is at least ahead of the local one. Negative if it is behind.
        clock_offset: i64,
    },
    Timeout,
    Failed(String),
    /// The member has been starting for longer than any WAL takes to replay.
    Stuck,
    /// The member has stopped, or does not yet serve calls.
    NotAsked,
}

/// The root causes in a cluster, and what is needed to describe them.
#[derive(Debug, Default)]
pub(super) struct Diagnosis {
    /// Causes come before their possible effects.
    pub(super) problems: Vec<Problem>,
    /// The roles of each member.
    pub(super) roles: BTreeMap<String, Vec<String>>,
    /// The number of members that have answered.
    pub(super) responsive: usize,
    /// The members that are starting or leaving.
    pub(super) in_transition: Vec<String>,
    /// The roles that the cluster needs, and that no responsive member runs.
    pub(super) lost_roles: Vec<Role>,
    /// Whether a role lacks the members that it depends on.
    pub(super) is_impaired: bool,
    /// Whether most members hang, which suggests that the local one is cut off.
    pub(super) may_be_cut_off: bool,
}

/// The conditions of all members that have the same fault and tenant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Problem {
    pub(super) fault: Fault,
    pub(super) tenant: Option<String>,
    pub(super) members: Vec<String>,
    /// The detail of the first member.
    pub(super) detail: String,
    pub(super) since: Option<Timestamp>,
}

/// A condition, and the member that has it. The name is empty for a condition of the whole cluster.
struct Located<'a> {
    member: &'a str,
    condition: Condition,
}

/// Removes the members that have died and been replaced.
///
/// A process without a WAL gets a new name at each start. Its successor is a member with the same roles that has started
/// since its last heartbeat, or at its address. A registered ingester has no successor, because it may hold entries.
/// The placeholder of a lost WAL is no process, and its ingester has already returned.
pub(super) fn without_replaced(members: Vec<MemberStatus>) -> Vec<MemberStatus> {
    let mut by_start = members;
    by_start.retain(|member| member.is_alive || lost_wal::ingester(&member.name).is_none());
    by_start.sort_by_key(|member| member.started_at);

    let mut kept = Vec::<MemberStatus>::new();
    for member in by_start {
        let is_replaceable = |old: &MemberStatus| {
            !old.is_local && !old.is_registered() && !old.has_stopped && old.roles == member.roles
        };
        // Gossip may not have noticed the death yet.
        let at_address = kept.iter().position(|old| is_replaceable(old) && old.http == member.http);
        let is_dead = |old: &MemberStatus| !old.is_alive && old.last_heartbeat < member.started_at;
        if let Some(index) =
            at_address.or_else(|| kept.iter().position(|old| is_replaceable(old) && is_dead(old)))
        {
            kept.remove(index);
        }
        kept.push(member);
    }

    kept.sort_by(|a, b| a.name.cmp(&b.name));
    kept
}

/// Returns the root causes. A member that should have answered and has not is always one of them.
pub(super) fn diagnose(observations: &[Observation], now: Timestamp) -> Diagnosis {
    let observations = &without_dismissed(observations);
    let mut diagnosis = Diagnosis::default();
    let mut conditions = skewed_clocks(observations);
    for observation @ Observation { member, answer } in observations {
        let locate = |condition| Located { member: &member.name, condition };
        if let Answer::Report { report, .. } = answer {
            diagnosis.responsive += 1;
            conditions.extend(report.conditions.iter().cloned().map(locate));
        }
        conditions.extend(observation.absence().map(locate));

        diagnosis.roles.insert(member.name.clone(), member.roles.clone());
        if observation.is_in_transition() {
            diagnosis.in_transition.push(member.name.clone());
        }
    }

    // A standalone process has no gRPC address, and runs exactly the roles that it was asked to.
    let is_clustered = observations.iter().any(|own| !own.member.grpc.is_empty());
    let needed_roles: &[Role] = if is_clustered { &Role::ALL } else { &[] };
    for &role in needed_roles {
        let holders: Vec<_> = observations.iter().filter(|own| own.member.has_role(role.name())).collect();
        // A cluster works without a ruler, so a ruler is missed only if there was one.
        if holders.iter().any(|holder| holder.is_present()) || (role == Role::Ruler && holders.is_empty()) {
            continue;
        }

        diagnosis.lost_roles.push(role);
        if holders.iter().all(|holder| holder.absence().is_none()) {
            let since = holders.iter().filter_map(|holder| holder.last_seen()).max();
            let condition = Condition { since, ..Condition::new(Fault::RoleMissing, "") };
            conditions.push(Located { member: "", condition });
        }
    }

    conditions
        .extend(redundancy::shortage(observations, now).map(|condition| Located { member: "", condition }));

    let hanging = observations.iter().filter(|own| matches!(own.answer, Answer::Timeout)).count();
    diagnosis.may_be_cut_off = hanging > diagnosis.responsive;
    // A member needs some seconds to find that it lacks a quorum, and need not have any role that calls ingesters.
    let ingesters = || observations.iter().filter(|own| own.member.has_role(Role::Ingester.name()));
    let absent = ingesters().filter(|own| own.absence().is_some()).count();
    diagnosis.is_impaired = absent > ingesters().filter(|own| own.is_present()).count()
        || conditions.iter().any(|own| own.condition.fault == Fault::StandingDown);
    diagnosis.problems = merge(without_symptoms(conditions));
    diagnosis
}

/// Removes the silent members that an operator has forgotten, through whichever member.
fn without_dismissed(observations: &[Observation]) -> Vec<Observation> {
    let mut dismissed = BTreeSet::new();
    for observation in observations {
        if let Answer::Report { report, .. } = &observation.answer {
            dismissed.extend(&report.dismissed);
        }
    }
    observations
        .iter()
        .filter(|own| own.member.is_alive || !dismissed.contains(&own.member.name))
        .cloned()
        .collect()
}

/// Returns the members whose clocks are far from the median. Of two members that disagree, either may be wrong.
fn skewed_clocks(observations: &[Observation]) -> Vec<Located<'_>> {
    let mut clocks = Vec::new();
    for Observation { member, answer } in observations {
        if let Answer::Report { clock_offset, .. } = answer {
            clocks.push((*clock_offset, member.name.as_str()));
        }
    }
    clocks.sort_unstable();

    let mut skewed = Vec::new();
    for (index, &(offset, member)) in clocks.iter().enumerate() {
        let reference = if clocks.len() == 2 { 1 - index } else { clocks.len() / 2 };
        let skew = offset.saturating_sub(clocks[reference].0);
        if skew.saturating_abs() > MAX_CLOCK_SKEW {
            let seconds = (skew.saturating_abs() as f64 / SECOND as f64).round();
            let amount = format_duration(Duration::from_secs_f64(seconds));
            let direction = if skew > 0 { "ahead of" } else { "behind" };
            let detail = format!("{member} is {amount} {direction} the rest of the cluster");
            skewed.push(Located { member, condition: Condition::new(Fault::ClockSkew, detail) });
        }
    }
    skewed
}

fn without_symptoms(mut conditions: Vec<Located<'_>>) -> Vec<Located<'_>> {
    let present: BTreeSet<_> = conditions
        .iter()
        .map(|own| (own.condition.fault, own.member, own.condition.tenant.clone()))
        .collect();
    conditions.retain(|Located { member, condition: symptom }| {
        // A tenant does not see the faults of another one, so those must not hide its own.
        !present.iter().any(|(cause, culprit, tenant)| {
            explains(*cause, symptom.fault, culprit == member)
                && (tenant.is_none() || *tenant == symptom.tenant)
        })
    });
    conditions
}

/// Returns `true` if `symptom` is to be expected while `cause` lasts. A cause always precedes its symptoms in the order of
/// faults, so that no two faults can hide each other.
fn explains(cause: Fault, symptom: Fault, is_same_member: bool) -> bool {
    use Fault::{
        BlockDamaged, CompactionFailing, DiskFull, FlushFailing, IngestersMissing, MemberDown, MemberHanging,
        MonitorLagging, PushesFailing, ReceiverFailing, RoleMissing, RuleFailing, RulesNotLoaded,
        StandingDown, StoreRefusing, StoreUnavailable, WalFailing,
    };

    match (cause, symptom) {
        (DiskFull, WalFailing | StoreUnavailable)
        | (DiskFull | WalFailing | StoreRefusing | StoreUnavailable, FlushFailing | CompactionFailing)
        // A notification waits for the store and for queries, and a sync of the rules for the store.
        | (StoreRefusing | StoreUnavailable, ReceiverFailing | RulesNotLoaded) => is_same_member,
        (StoreRefusing, StoreUnavailable)
        | (MemberHanging | MemberDown | RoleMissing | StoreRefusing | StoreUnavailable, StandingDown)
        | (StandingDown, ReceiverFailing)
        | (StoreRefusing | StoreUnavailable | MemberHanging | MemberDown | RoleMissing | StandingDown | BlockDamaged, MonitorLagging | RuleFailing) => true,
        (_, PushesFailing) => cause < PushesFailing && !matches!(cause, IngestersMissing | CompactionFailing),
        _ => false,
    }
}

fn merge(conditions: Vec<Located<'_>>) -> Vec<Problem> {
    let mut problems = BTreeMap::new();
    for Located { member, condition: Condition { fault, tenant, detail, since } } in conditions {
        let key = (fault, tenant.clone());
        let problem =
            problems.entry(key).or_insert(Problem { fault, tenant, members: Vec::new(), detail, since });
        problem.since = problem.since.into_iter().chain(since).min();
        if !member.is_empty() && !problem.members.iter().any(|known| known == member) {
            problem.members.push(member.to_owned());
        }
    }
    problems.into_values().collect()
}

impl Diagnosis {
    /// Returns the members to which `problem` is peculiar. The store, a receiver and a sender fail for whoever calls them.
    pub(super) fn culprits<'a>(&self, problem: &'a Problem) -> &'a [String] {
        let is_store = matches!(problem.fault, Fault::StoreRefusing | Fault::StoreUnavailable);
        let is_shared = is_store && 2 * problem.members.len() > self.responsive;
        if is_shared || problem.fault >= Fault::PushesFailing { &[] } else { &problem.members }
    }
}

impl Observation {
    /// Returns the fault of a member that should have answered, and has not.
    pub(super) fn absence(&self) -> Option<Condition> {
        let member = &self.member;
        let (fault, detail) = match &self.answer {
            Answer::Report { .. } => return None,
            _ if self.is_in_transition() => return None,
            Answer::NotAsked if member.has_stopped && !member.is_registered() => return None,
            Answer::NotAsked if member.has_stopped => {
                (Fault::MemberDown, "it was stopped, and may hold entries that it has not flushed".to_owned())
            }
            Answer::NotAsked => (Fault::MemberDown, "it has ended while it was starting".to_owned()),
            Answer::Stuck => {
                (Fault::MemberDown, "it does not finish starting, and its /ready says why".to_owned())
            }
            Answer::Failed(error) => (Fault::MemberDown, error.clone()),
            Answer::Timeout => (Fault::MemberHanging, format!("no answer within {REPORT_TIMEOUT:?}")),
        };
        Some(Condition { since: self.last_seen(), ..Condition::new(fault, detail) })
    }

    fn is_in_transition(&self) -> bool {
        self.member.is_alive
            && self.member.state != State::Active.name()
            && !matches!(self.answer, Answer::Stuck)
    }

    fn is_present(&self) -> bool {
        matches!(self.answer, Answer::Report { .. }) || self.is_in_transition()
    }

    pub(super) fn last_seen(&self) -> Option<Timestamp> {
        Some(self.member.last_heartbeat).filter(|time| *time != 0)
    }
}
