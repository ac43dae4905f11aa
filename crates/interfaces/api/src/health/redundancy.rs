//! Compares the ingesters with the replication factor and with the zones that they had. This module does no I/O.
//!
//! An ingester that has crashed is a fault of its own. One that has shut down cleanly, or has never joined, leaves no such
//! trace, and is missed only by counting.

use std::collections::BTreeSet;

use skald_cluster::Role;
use skald_model::Timestamp;
use skald_model::time::SECOND;
use skald_rpc::health::{Condition, Fault};

use super::diagnose::{Answer, Observation};

/// How long an ingester may be away between leaving the cluster and joining it again.
const RESTART_GRACE: i64 = 45 * SECOND;
const MAX_NAMED_INGESTERS: usize = 5;

/// Returns a condition if new entries get fewer replicas than configured, or replicas in fewer zones than they used to.
pub(super) fn shortage(observations: &[Observation], now: Timestamp) -> Option<Condition> {
    let factor = observations.iter().filter_map(replication_factor).max()?;
    let ingesters = observations.iter().filter(|own| own.member.has_role(Role::Ingester.name()));
    let (expected, stopped): (Vec<_>, Vec<_>) =
        ingesters.partition(|own| !own.member.has_stopped || own.absence().is_some());
    // A role without any member is reported as such.
    if expected.is_empty() {
        return None;
    }

    let kept_zones = zones(&expected);
    let lost_zones = Vec::from_iter(zones(&stopped).difference(&kept_zones).copied());
    let missing_zones = lost_zones.len().min(factor.saturating_sub(domain_count(&expected)));
    let missing_ingesters = factor.saturating_sub(expected.len());
    let missing = missing_ingesters.max(missing_zones);
    if missing == 0 {
        return None;
    }

    // A rolling restart takes one replica away at a time. In a new cluster, any number have yet to start.
    let left_at = stopped.iter().filter_map(|own| own.last_seen()).max();
    // The local member cannot tell what happened before its own start.
    let local = observations.iter().filter(|own| own.member.is_local);
    let starts = expected.iter().copied().chain(local).map(|own| own.member.started_at);
    let is_changing = starts.chain(left_at).any(|time| now.abs_diff(time) < RESTART_GRACE.unsigned_abs());
    if is_changing && (missing == 1 || stopped.is_empty()) {
        return None;
    }

    let mut detail = if missing_ingesters > 0 {
        format!("common.replication_factor is {factor}, but the cluster has only {}", expected.len())
    } else {
        format!("none is left in the zone {}", lost_zones.join(", or in "))
    };
    if !stopped.is_empty() {
        let names = stopped.iter().take(MAX_NAMED_INGESTERS).map(|own| own.member.name.as_str());
        detail += &format!("; stopped: {}", Vec::from_iter(names).join(", "));
    }
    Some(Condition { since: left_at, ..Condition::new(Fault::IngestersMissing, detail) })
}

fn replication_factor(observation: &Observation) -> Option<usize> {
    let Answer::Report { report, .. } = &observation.answer else { return None };
    Some(report.replication_factor)
}

fn zones<'a>(ingesters: &[&'a Observation]) -> BTreeSet<&'a str> {
    ingesters.iter().map(|own| own.member.zone.as_str()).filter(|zone| !zone.is_empty()).collect()
}

/// Returns the number of [failure domains](skald_cluster::quorum::FailureDomain).
fn domain_count(ingesters: &[&Observation]) -> usize {
    zones(ingesters).len() + ingesters.iter().filter(|own| own.member.zone.is_empty()).count()
}
