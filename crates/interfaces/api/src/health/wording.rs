//! Describes a diagnosis to an operator or to a tenant. This module does no I/O.

use skald_cluster::Role;
use skald_model::health::{Finding, Health};
use skald_model::rfc3339;
use skald_rpc::health::Fault;

use super::diagnose::{Diagnosis, Problem};

const MAX_FINDINGS: usize = 50;
const MAX_NAMED_MEMBERS: usize = 3;
const WITHOUT_STORE: &str = "Queries of stored logs may fail, and notifications wait. Pushes succeed until the ingesters' memory is full.";

/// The sentences of a finding.
struct Wording {
    /// Without its full stop. The detail of the problem follows it.
    headline: String,
    effect: String,
    action: &'static str,
}

/// How much of a finding a tenant may see.
enum Disclosure {
    /// All but the members.
    Detail,
    /// The headline, and this action. The detail may have a path, an address, or a rule that not every account may read.
    Headline(&'static str),
    Effect,
}

pub(super) fn for_operator(diagnosis: &Diagnosis) -> Health {
    let findings: Vec<_> = diagnosis.problems.iter().map(|problem| finding(diagnosis, problem)).collect();
    let mut healthy = match diagnosis.responsive {
        1 => "Skald is healthy.".to_owned(),
        count => format!("Skald is healthy, and {count} members answer."),
    };
    if !diagnosis.in_transition.is_empty() {
        healthy += &format!(" Starting or leaving: {}.", list_members(diagnosis, &diagnosis.in_transition));
    }

    let mut health = summarize(findings, healthy);
    if diagnosis.may_be_cut_off {
        health.summary += " The member that was asked reaches few others, so it may be cut off itself.";
    }
    health
}

/// Shows `tenants` the faults that they can mend. Of the other faults that affect them, they learn only the effect.
pub(super) fn for_tenants(diagnosis: &Diagnosis, tenants: &[String]) -> Health {
    let mut findings = Vec::new();
    for problem in &diagnosis.problems {
        if problem.tenant.as_ref().is_some_and(|tenant| !tenants.contains(tenant)) {
            continue;
        }

        let mut finding = Finding { members: Vec::new(), ..finding(diagnosis, problem) };
        match disclosure(problem) {
            Disclosure::Detail => {}
            Disclosure::Headline(action) => {
                finding.what = format!("{}.", wording(diagnosis, problem).headline);
                action.clone_into(&mut finding.action);
            }
            Disclosure::Effect => {
                finding.what = "Skald has a fault that only its operators can mend.".to_owned();
                finding.action = "Tell the operators. `skald status` shows them the cause, unless a flag or a variable names a tenant.".to_owned();
            }
        }
        findings.push(finding);
    }
    summarize(findings, "Skald is healthy, as far as this account may see.".to_owned())
}

fn disclosure(problem: &Problem) -> Disclosure {
    match problem.fault {
        Fault::ReceiverFailing | Fault::RuleFailing | Fault::RateLimited | Fault::PushesRejected => {
            Disclosure::Detail
        }
        Fault::EntriesLost => Disclosure::Headline(
            "The warning of a query gives the period. Send its lines again, if you still have them.",
        ),
        Fault::RulesNotLoaded if problem.tenant.is_some() => Disclosure::Headline(
            "Check the rules with `skald rules check`, or ask the operators, who see the error.",
        ),
        Fault::MonitorLagging | Fault::RemoteWriteFailing => {
            Disclosure::Headline("Tell the operators, who see the error.")
        }
        Fault::PushesUnauthorized => Disclosure::Headline(
            "If your logs are missing, check the credentials of your agents. The pushes may be those of somebody else.",
        ),
        _ => Disclosure::Effect,
    }
}

fn summarize(mut findings: Vec<Finding>, healthy: String) -> Health {
    let mut summary = findings.first().map_or(healthy, |first| first.what.clone());
    if findings.len() > MAX_FINDINGS {
        summary += &format!(" Only the first {MAX_FINDINGS} of {} findings are listed.", findings.len());
        findings.truncate(MAX_FINDINGS);
    }
    Health { summary, findings }
}

fn finding(diagnosis: &Diagnosis, problem: &Problem) -> Finding {
    let Wording { headline, effect, action } = wording(diagnosis, problem);
    let detail = problem.detail.trim_end_matches('.');
    Finding {
        fault: problem.fault.name(),
        what: if detail.is_empty() { format!("{headline}.") } else { format!("{headline}: {detail}.") },
        members: diagnosis.culprits(problem).to_vec(),
        tenant: problem.tenant.clone(),
        since: problem.since.map(rfc3339::format_seconds),
        effect,
        action: action.to_owned(),
    }
}

#[expect(clippy::too_many_lines, reason = "a table with one row for each fault")]
fn wording(diagnosis: &Diagnosis, problem: &Problem) -> Wording {
    let members = list_members(diagnosis, &problem.members);
    let is_one = problem.members.len() == 1;
    let tenant = problem.tenant.as_deref().unwrap_or_default();
    let new =
        |headline: String, effect: &str, action| Wording { headline, effect: effect.to_owned(), action };

    match problem.fault {
        Fault::DiskFull => new(
            format!("The disk of {members} is full, or nearly so"),
            "A member with a full disk can neither accept nor flush entries. Pushes fail unless enough others have room.",
            "Enlarge the disk, or free space on it. If it holds the tables, shorten the retention.",
        ),
        Fault::WalFailing => new(
            format!("The write-ahead log of {members} is broken"),
            "Pushes fail unless enough other ingesters accept them.",
            "Check the disk, and restart the ingester.",
        ),
        Fault::StoreRefusing => new(
            format!("The object store refuses the credentials of {members}"),
            WITHOUT_STORE,
            "Correct the access key, or what it is allowed to do. Do not delete the ingesters' volumes meanwhile.",
        ),
        Fault::StoreUnavailable => new(
            format!("The object store is down or slow for {members}"),
            WITHOUT_STORE,
            "Check the store, the bucket, and the network to them. Do not delete the ingesters' volumes meanwhile.",
        ),
        Fault::MemberHanging => new(
            format!("The process of {members} is frozen, overloaded or cut off by the network"),
            &effect_of_absence(diagnosis),
            "Check the process, its machine and the network to it, and restart the process.",
        ),
        Fault::MemberDown => new(
            if is_one {
                format!("The member {members} is down")
            } else {
                format!("The members {members} are down")
            },
            &effect_of_absence(diagnosis),
            "Read its log, and start it again with its data. If it is running, compare its gossip key, tokens and store with \
             those of the others. Only if its disk is gone for good, POST `forget=NAME` to `/ring`.",
        ),
        Fault::DuplicateProcess => new(
            format!("A second process uses the store in the place of {members}"),
            "Queries may miss the newest entries.",
            "Stop one of the two processes, or give them different names in one cluster.",
        ),
        Fault::ClockSkew => new(
            format!("The clock of {members} is wrong"),
            "Lines may be rejected for their timestamps, the newest lines may be missing from queries, and alerts may be late.",
            "Synchronize the clock of the machine, for example with NTP.",
        ),
        Fault::RoleMissing => {
            let roles: Vec<_> = diagnosis.lost_roles.iter().map(|role| role.name()).collect();
            new(
                format!("No {} is running", roles.join(" and no ")),
                &effect_of_absence(diagnosis),
                "Start a member with that role in `--target`. If one is running, check that its `memberlist` settings and its store are those of this member.",
            )
        }
        Fault::IngestersMissing => new(
            "Too few ingesters are running".to_owned(),
            "New entries have less redundancy than configured. Pushes that lack a quorum are slow, or fail.",
            "Start the missing ingesters. If one is running, read its log, and compare its `memberlist` settings and its store \
             with those of the others. If you have removed ingesters on purpose, lower `common.replication_factor`.",
        ),
        Fault::FlushFailing => new(
            format!("Flushes of tenant {tenant} fail on {members}"),
            "New entries stay in the write-ahead log, and pushes are rejected once the ingesters' memory is full.",
            "Mend what the error names. `skald table check` finds a damaged table.",
        ),
        Fault::CompactionFailing => new(
            format!("Compaction of tenant {tenant} fails on {members}"),
            effect_of_losing(Role::Compactor),
            "Mend what the error names. `skald table check` finds a damaged table.",
        ),
        Fault::StandingDown => new(
            format!("The work of {members} is held up"),
            "Other members with the same role take over. Without those, requests fail.",
            "Check the network between the members.",
        ),
        Fault::PushesFailing => new(
            format!("Pushes of tenant {tenant} fail"),
            "Lines arrive late, and are lost if the sender gives up.",
            "Mend what the error names. If memory is short, add ingesters or distributors.",
        ),
        Fault::BlockDamaged => new(
            format!("A stored block is missing or corrupt, as reads on {members} have found"),
            "Queries of the period that the block covers fail.",
            "Run `skald table check`, which names the block. Restore it from a backup, or drop it with `skald table repair`. \
             This finding ends ten minutes after the last read that has failed.",
        ),
        Fault::EntriesLost => new(
            "Acknowledged entries may be lost".to_owned(),
            "Queries and rules that read the period may miss entries, and warn of that.",
            "Send the entries again, start an ingester with the lost write-ahead log, or restore lost blocks from a backup. Keep \
             the data directory on a persistent volume. This finding ends after a day, or when you delete the record of the loss from \
             the store, usually from `_skald/ingesters`.",
        ),
        Fault::FileInvalid => new(
            format!("A changed file cannot be loaded by {members}"),
            "The last valid version stays in force, so new limits, accounts or certificates have no effect.",
            "Correct the file. It is loaded again by itself.",
        ),
        Fault::RulesNotLoaded => new(
            if tenant.is_empty() {
                "Rules cannot be loaded".to_owned()
            } else {
                format!("Rules of tenant {tenant} cannot be loaded")
            },
            "Those rules are not evaluated, unless an earlier version of them was loaded.",
            "Mend what the error names. `skald rules check` tests a file. The rules are loaded again by themselves.",
        ),
        Fault::MonitorLagging => new(
            if tenant.is_empty() {
                "The monitor of runs is behind".to_owned()
            } else {
                format!("The monitor of runs is behind for tenant {tenant}")
            },
            "Events of runs are written late, and so are the messages about failed runs.",
            "Mend what the error names. Without one, wait for the burst of runs to pass, or add queriers and rulers. The monitor catches up by itself.",
        ),
        Fault::RemoteWriteFailing => new(
            format!("Remote write of the recording rules of tenant {tenant} fails"),
            "Recorded series have gaps, or are late.",
            "Check the endpoint, and its URL and credentials in `ruler.remote_write`. Samples that wait are sent by themselves afterwards.",
        ),
        Fault::RuleFailing => new(
            format!("A rule of tenant {tenant} cannot be evaluated"),
            "The rule raises no new alert, and records nothing.",
            "Read its error on the Alerts page of the web UI, or in /prometheus/api/v1/rules.",
        ),
        Fault::ReceiverFailing => new(
            format!("A receiver does not accept the notifications of tenant {tenant}"),
            "Nobody is told of alerts and failed runs there.",
            "Check the receiver, and its URL. Messages that wait are sent by themselves afterwards.",
        ),
        Fault::RateLimited => new(
            format!("Tenant {tenant} sends more than its limit allows"),
            "Lines arrive late, and are lost if the sender gives up.",
            "Raise the setting, or send less. `skald cost` shows which services send the most.",
        ),
        Fault::PushesRejected => new(
            format!("Lines of tenant {tenant} are rejected"),
            "The rejected lines are not stored.",
            "Correct the sender, or change the setting.",
        ),
        Fault::RetentionSuspended => new(
            "Retention is suspended, because the store may be an archive".to_owned(),
            "No entries expire, so the store keeps growing.",
            "Write the word `live` or `archive` into the store's `_skald/purpose`, and restart the servers.",
        ),
        Fault::PushesUnauthorized => new(
            "Pushes are refused as unauthorized (401 or 403)".to_owned(),
            "Their lines are not stored, and are lost if the sender gives up.",
            "Correct the token, the password or the tenant of that sender, or the permissions of its account. The response that it gets says which.",
        ),
        Fault::Other => new(
            format!("A newer release reports a fault on {members}"),
            "Unknown.",
            "Ask that member with `skald status --addr`.",
        ),
    }
}

/// Returns what users notice of the members that are missing.
fn effect_of_absence(diagnosis: &Diagnosis) -> String {
    let mut effects: Vec<_> = diagnosis.lost_roles.iter().map(|role| effect_of_losing(*role)).collect();
    effects.dedup();
    if !effects.is_empty() {
        return effects.join(" ");
    }

    if diagnosis.is_impaired {
        return "Too few members are left: queries of recent logs fail, and pushes are slow or fail."
            .to_owned();
    }
    "Other members take over the work, as long as enough of them are left. Some requests may be slower."
        .to_owned()
}

fn effect_of_losing(role: Role) -> &'static str {
    match role {
        Role::Distributor | Role::Ingester => "Pushes fail.",
        Role::Querier | Role::QueryFrontend => "Queries and rules fail.",
        Role::Compactor => "Queries become slower, and deleted or expired entries stay in the store.",
        Role::Ruler => "Nobody is told of alerts and failed runs.",
    }
}

/// Returns a list such as `a (ingester), b (querier)`.
fn list_members(diagnosis: &Diagnosis, names: &[String]) -> String {
    if names.len() > 1 && names.len() == diagnosis.roles.len() {
        return "all members".to_owned();
    }

    let describe = |name: &String| match diagnosis.roles.get(name) {
        Some(roles) if roles.len() < Role::ALL.len() => format!("{name} ({})", roles.join(", ")),
        _ => name.clone(),
    };
    let mut parts: Vec<_> = names.iter().take(MAX_NAMED_MEMBERS).map(describe).collect();
    if names.len() > MAX_NAMED_MEMBERS {
        parts.push(format!("{} more", names.len() - MAX_NAMED_MEMBERS));
    }

    match parts.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => parts.concat(),
    }
}
