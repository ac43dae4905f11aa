//! The health of the cluster, as any of its members reports it.
//!
//! ```text
//! Reporter::report ─► Observation ─► diagnose ─► Problem ─► wording ─► Health
//! (each member)       (with its      (pure)                 (for an operator, or for a tenant)
//!                     membership)
//! ```
//!
//! Nothing runs until somebody asks. Concurrent requests share one gathering, and each scrape of a member's metrics
//! makes at most one call to each other member.

mod diagnose;
mod redundancy;
#[cfg(test)]
mod tests;
mod wording;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use http::StatusCode;
use skald_cluster::{Role, State};
use skald_http::error::{ApiError, HandlerResult};
use skald_http::response::json_response;
use skald_ingestion_rules::credentials;
use skald_model::health::RejectionList;
use skald_model::time::TimestampExt as _;
use skald_model::{Error, Kind, Result, TimeRange, Timestamp};
use skald_rpc::health::{Fault, Inquiry, Report, Reporter};
use skald_runtime::Clock;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use self::diagnose::{Answer, Diagnosis, Observation, diagnose, without_replaced};
use crate::cluster::{MemberStatus, Members, Startup};
use crate::handlers::active_queries::proxy_scope;
use crate::push::rejections::{self, RejectionLog};
use crate::push::unauthorized::UnauthorizedPushes;
use crate::request::context::RequestContext;

/// How long a member may take to answer. Clients expect the result within five seconds.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a diagnosis is reused for requests, and for scrapes.
const REQUEST_MAX_AGE: Duration = Duration::from_secs(1);
const SCRAPE_MAX_AGE: Duration = Duration::from_secs(10);
/// A member that is still starting after this long is stuck.
const MAX_STARTUP: Duration = Duration::from_mins(10);
/// A fault that is found again within this time is assumed to have lasted.
const MAX_SIGHTING_GAP: Duration = Duration::from_mins(5);
/// Together, these keep a report below gRPC's limit of 4 MB.
const MAX_CONDITIONS: usize = 5000;
const MAX_DETAIL_BYTES: usize = 500;

/// Asks the members of the cluster.
pub(crate) struct Inspector {
    members: Arc<dyn Members>,
    local: Arc<dyn Reporter>,
    clock: Arc<dyn Clock>,
    for_requests: LastDiagnosis,
    for_scrapes: LastDiagnosis,
    /// When the faults whose beginning no member knows were first and last found.
    sightings: parking_lot::Mutex<BTreeMap<Fault, TimeRange>>,
}

/// A diagnosis, and when it was finished. The lock is held during a gathering, so that others wait for its result.
type LastDiagnosis = Mutex<Option<(Instant, Arc<Diagnosis>)>>;

/// Adds the rejections of this process to what the process knows of its roles.
pub(crate) struct LocalReporter {
    pub(crate) process: Arc<dyn Reporter>,
    pub(crate) rejections: Arc<RejectionLog>,
    pub(crate) unauthorized: Arc<UnauthorizedPushes>,
}

/// `GET /api/v1/status/all`: the findings of all tenants, or of those that a proxy names.
pub(crate) async fn status_for_operator(inspector: Arc<Inspector>, request: RequestContext) -> HandlerResult {
    if proxy_scope(&request)?.is_some() {
        // Label policies are applied only on the routes that read.
        if request.parts.headers.contains_key("x-prom-label-policy") {
            return Err(ApiError::new(
                StatusCode::FORBIDDEN,
                "a caller with a label policy must use /api/v1/status",
            ));
        }
        return status(inspector, request).await;
    }

    let diagnosis = inspector.diagnosis(&Inquiry::Conditions).await?;
    Ok(json_response(&serde_json::json!(wording::for_operator(&diagnosis))))
}

/// `GET /api/v1/status`. On a server without tenants or accounts, the caller is also the operator.
pub(crate) async fn status(inspector: Arc<Inspector>, request: RequestContext) -> HandlerResult {
    let tenants = visible_tenants(&request)?;
    let diagnosis = inspector.diagnosis(&Inquiry::Conditions).await?;
    let health = if request.shared.config.auth_enabled || tenants.is_empty() {
        wording::for_tenants(&diagnosis, &tenants)
    } else {
        wording::for_operator(&diagnosis)
    };
    Ok(json_response(&serde_json::json!(health)))
}

/// `GET /api/v1/rejections`
pub(crate) async fn list_rejections(inspector: Arc<Inspector>, request: RequestContext) -> HandlerResult {
    let inquiry = Inquiry::Rejections(visible_tenants(&request)?);
    let mut distributors = without_replaced(inspector.members.members());
    distributors.retain(|member| member.has_role(Role::Distributor.name()));

    let mut all = Vec::new();
    let mut unknown_distributors = 0;
    for observation in inspector.observe(distributors, &inquiry).await {
        match observation.answer {
            Answer::Report { report, .. } => all.extend(report.rejections),
            Answer::Timeout | Answer::Failed(_) => unknown_distributors += 1,
            Answer::NotAsked | Answer::Stuck => {}
        }
    }

    let list = RejectionList { rejections: rejections::merge(all), unknown_distributors };
    Ok(json_response(&serde_json::json!(list)))
}

/// Returns the request's tenants, except those for which it has a label policy. An error may name any stream.
fn visible_tenants(request: &RequestContext) -> Result<Vec<String>> {
    let scope = request.scope()?;
    let unrestricted =
        scope.tenant.tenants().filter(|tenant| scope.policy.for_tenant(tenant).is_unrestricted());
    Ok(unrestricted.map(|tenant| tenant.to_string()).collect())
}

impl Inspector {
    pub(crate) fn new(members: Arc<dyn Members>, local: Arc<dyn Reporter>, clock: Arc<dyn Clock>) -> Self {
        Self {
            members,
            local,
            clock,
            for_requests: Mutex::default(),
            for_scrapes: Mutex::default(),
            sightings: parking_lot::Mutex::default(),
        }
    }

    /// Returns the findings in Prometheus' text format. They name no tenant. There are no series while they are unknown.
    pub(crate) async fn metrics(&self) -> String {
        let Ok(diagnosis) = self.diagnosis(&Inquiry::Faults).await else { return String::new() };
        let mut series = Vec::new();
        for problem in &diagnosis.problems {
            let fault = problem.fault.name();
            let members = diagnosis.culprits(problem);
            if members.is_empty() {
                series.push(format!("fault={fault:?},member=\"\""));
            }
            for member in members {
                let member = member.replace(|c: char| c == '"' || c == '\\' || c.is_control(), "_");
                series.push(format!("fault={fault:?},member=\"{member}\""));
            }
        }
        series.sort_unstable();
        series.dedup();

        let mut text = format!(
            "# HELP skald_health_findings Number of findings in the whole cluster; 0 if it is healthy.\n\
             # TYPE skald_health_findings gauge\n\
             skald_health_findings {}\n\
             # HELP skald_health_finding A root cause that `skald status` reports, and a member that has it.\n\
             # TYPE skald_health_finding gauge\n",
            series.len()
        );
        for labels in series {
            let _ = writeln!(text, "skald_health_finding{{{labels}}} 1");
        }
        text
    }

    async fn diagnosis(&self, inquiry: &Inquiry) -> Result<Arc<Diagnosis>> {
        // It would blame the members that it has not met yet.
        if self.members.startup() == Startup::Discovering {
            return Err(Error::unavailable(
                "this member is starting, and does not know the other members yet",
            ));
        }

        let (last, max_age) = match inquiry {
            Inquiry::Faults => (&self.for_scrapes, SCRAPE_MAX_AGE),
            _ => (&self.for_requests, REQUEST_MAX_AGE),
        };
        let mut last = last.lock().await;
        if let Some((finished_at, diagnosis)) = &*last
            && finished_at.elapsed() < max_age
        {
            return Ok(diagnosis.clone());
        }

        let members = without_replaced([self.members.members(), self.members.forgotten()].concat());
        let mut diagnosis = diagnose(&self.observe(members, inquiry).await, self.clock.now());
        self.date_by_sightings(&mut diagnosis);
        let diagnosis = Arc::new(diagnosis);
        *last = Some((Instant::now(), diagnosis.clone()));
        Ok(diagnosis)
    }

    /// Gives each problem whose beginning is unknown, such as a full disk, the time when this member first found it.
    fn date_by_sightings(&self, diagnosis: &mut Diagnosis) {
        let now = self.clock.now();
        let mut sightings = self.sightings.lock();
        let earlier = std::mem::take(&mut *sightings);
        for problem in diagnosis.problems.iter_mut().filter(|problem| problem.since.is_none()) {
            let seen = earlier.get(&problem.fault).filter(|seen| now.since(seen.end) < MAX_SIGHTING_GAP);
            let first = seen.map_or(now, |seen| seen.start);
            sightings.insert(problem.fault, TimeRange { start: first, end: now });
            problem.since = Some(first);
        }
    }

    async fn observe(&self, members: Vec<MemberStatus>, inquiry: &Inquiry) -> Vec<Observation> {
        let observe =
            async |member: MemberStatus| Observation { answer: self.ask(&member, inquiry).await, member };
        join_all(members.into_iter().map(observe)).await
    }

    async fn ask(&self, member: &MemberStatus, inquiry: &Inquiry) -> Answer {
        let is_joining = member.state == State::Joining.name();
        if is_joining && !member.is_local && self.clock.now().since(member.started_at) > MAX_STARTUP {
            return Answer::Stuck;
        }

        let report = if member.is_local {
            self.local.report(inquiry)
        } else if member.grpc.is_empty() || member.has_stopped {
            return Answer::NotAsked;
        } else {
            self.members.report(member, inquiry)
        };

        let asked_at = self.clock.now();
        match timeout(REPORT_TIMEOUT, report).await {
            Ok(Ok(report)) if !member.is_local && report.name != member.name => {
                Answer::Failed(format!("its address {} now belongs to {}", member.grpc, report.name))
            }
            Ok(Ok(report)) => {
                Answer::Report { clock_offset: offset(report.now, asked_at, self.clock.now()), report }
            }
            Ok(Err(error)) if error.kind != Kind::Timeout => Answer::Failed(error.message),
            _ => Answer::Timeout,
        }
    }
}

/// Returns by how many nanoseconds `time` lies after `end` or, as a negative number, before `start`.
fn offset(time: Timestamp, start: Timestamp, end: Timestamp) -> i64 {
    time.saturating_sub(time.max(start).min(end))
}

#[async_trait]
impl Reporter for LocalReporter {
    async fn report(&self, inquiry: &Inquiry) -> Result<Report> {
        let mut report = self.process.report(inquiry).await?;
        if let Inquiry::Rejections(tenants) = inquiry {
            report.rejections = self.rejections.list(report.now, tenants);
            return Ok(report);
        }

        let conditions = &mut report.conditions;
        conditions.extend(self.rejections.conditions(report.now));
        conditions.extend(self.unauthorized.condition(report.now));
        conditions.sort_by_key(|condition| (condition.fault, condition.since));
        if *inquiry == Inquiry::Faults {
            conditions.dedup_by_key(|condition| condition.fault);
        }
        conditions.truncate(MAX_CONDITIONS);

        for condition in conditions {
            let detail = credentials::mask(condition.detail.lines().next().unwrap_or_default());
            condition.detail = detail[..detail.floor_char_boundary(MAX_DETAIL_BYTES)].to_owned();
        }
        Ok(report)
    }
}
