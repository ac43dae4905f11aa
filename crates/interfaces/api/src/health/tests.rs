use proptest::prelude::*;
use skald_cluster::State;
use skald_model::time::SECOND;
use skald_rpc::health::Condition;

use super::*;

/// Long after the members of the tests have started, and after their last heartbeats.
const NOW: Timestamp = 1000 * SECOND;

const FAULTS: [Fault; 20] = [
    Fault::DiskFull,
    Fault::WalFailing,
    Fault::StoreRefusing,
    Fault::StoreUnavailable,
    Fault::DuplicateProcess,
    Fault::FlushFailing,
    Fault::CompactionFailing,
    Fault::StandingDown,
    Fault::PushesFailing,
    Fault::BlockDamaged,
    Fault::FileInvalid,
    Fault::ReceiverFailing,
    Fault::RuleFailing,
    Fault::RateLimited,
    Fault::PushesRejected,
    Fault::EntriesLost,
    Fault::RulesNotLoaded,
    Fault::MonitorLagging,
    Fault::RemoteWriteFailing,
    Fault::PushesUnauthorized,
];

fn member(name: &str, role: Role) -> MemberStatus {
    MemberStatus {
        name: name.to_owned(),
        roles: vec![role.name().to_owned()],
        state: State::Active.name().to_owned(),
        is_alive: true,
        grpc: format!("{name}:9095"),
        http: format!("{name}:80"),
        last_heartbeat: 10 * SECOND,
        ..MemberStatus::default()
    }
}

fn answer(conditions: Vec<Condition>, clock_offset: i64) -> Answer {
    Answer::Report { report: Report { conditions, ..Report::default() }, clock_offset }
}

/// Returns a healthy cluster with one member for each role, in the order of [`Role::ALL`].
fn cluster() -> Vec<Observation> {
    let observe = |role: Role| Observation {
        member: member(&format!("{}-host", role.name()), role),
        answer: answer(Vec::new(), 0),
    };
    Role::ALL.map(observe).into()
}

fn faults(observations: &[Observation]) -> Vec<Fault> {
    diagnose(observations, NOW).problems.iter().map(|problem| problem.fault).collect()
}

fn stop(observation: &mut Observation) {
    observation.member.state = State::Left.name().to_owned();
    observation.member.is_alive = false;
    observation.member.has_stopped = true;
    observation.answer = Answer::NotAsked;
}

#[test]
fn outage_of_the_store_is_one_finding() {
    let mut observations = cluster();
    for observation in &mut observations {
        let symptoms =
            [Fault::StandingDown, Fault::FlushFailing, Fault::PushesFailing, Fault::StoreUnavailable];
        observation.answer = answer(symptoms.map(|fault| Condition::new(fault, "refused")).into(), 0);
    }

    let health = wording::for_operator(&diagnose(&observations, NOW));
    assert_eq!(health.summary, "The object store is down or slow for all members: refused.");
    assert_eq!(health.findings.len(), 1);
}

#[test]
fn names_a_hanging_member_instead_of_its_role() {
    let mut observations = cluster();
    observations[2].answer = Answer::Timeout;
    observations[3].answer = answer(vec![Condition::new(Fault::StandingDown, "no querier responds")], 0);

    let health = wording::for_operator(&diagnose(&observations, NOW));
    let [finding] = health.findings.as_slice() else { panic!("{health}") };
    assert_eq!(finding.members, ["querier-host"]);
    assert_eq!(finding.since.as_deref(), Some("1970-01-01T00:00:10Z"));
    assert_eq!(finding.effect, "Queries and rules fail.");
}

#[test]
fn member_that_starts_or_leaves_is_no_fault_while_it_lives() {
    for state in [State::Joining, State::Leaving] {
        let mut observations = cluster();
        observations[1].member.state = state.name().to_owned();
        observations[1].answer = Answer::NotAsked;
        assert_eq!(faults(&observations), []);

        observations[1].member.is_alive = false;
        assert_eq!(faults(&observations), [Fault::MemberDown]);
    }
}

#[test]
fn misses_a_ruler_only_if_there_was_one() {
    let mut observations = cluster();
    stop(&mut observations[5]);
    assert_eq!(wording::for_operator(&diagnose(&observations, NOW)).summary, "No ruler is running.");

    observations.pop();
    assert_eq!(faults(&observations), []);
    observations.pop();
    assert_eq!(wording::for_operator(&diagnose(&observations, NOW)).summary, "No compactor is running.");
}

#[test]
fn stopped_ingester_is_down_while_it_is_registered() {
    let mut observations = cluster();
    observations.push(Observation { member: member("second", Role::Ingester), answer: Answer::NotAsked });
    stop(&mut observations[6]);
    assert_eq!(faults(&observations), []);

    observations[6].member.registered_at = 1;
    assert_eq!(faults(&observations), [Fault::MemberDown]);
}

#[test]
fn blames_the_clock_that_differs_from_most_even_if_it_is_the_local_one() {
    let mut observations = cluster();
    for observation in &mut observations[1..] {
        observation.answer = answer(Vec::new(), -600 * SECOND);
    }
    let problems = diagnose(&observations, NOW).problems;
    assert_eq!(problems[0].members, ["distributor-host"]);
    assert_eq!(problems[0].detail, "distributor-host is 10m ahead of the rest of the cluster");
}

#[test]
fn member_that_never_finishes_starting_is_down() {
    let mut observations = cluster();
    observations[1].member.state = State::Joining.name().to_owned();
    observations[1].answer = Answer::Stuck;
    assert_eq!(faults(&observations), [Fault::MemberDown]);
}

#[test]
fn standalone_process_misses_no_role() {
    let member = MemberStatus { grpc: String::new(), ..member("local", Role::Querier) };
    assert_eq!(faults(&[Observation { member, answer: answer(Vec::new(), 0) }]), []);
}

#[test]
fn fault_of_one_tenant_hides_none_of_another() {
    let mut observations = cluster();
    observations[0].answer = answer(vec![Condition::for_tenant(Fault::PushesFailing, "b", "", 0)], 0);
    observations[1].answer = answer(vec![Condition::for_tenant(Fault::FlushFailing, "a", "", 0)], 0);
    assert_eq!(faults(&observations), [Fault::FlushFailing, Fault::PushesFailing]);
}

#[test]
fn slow_answer_is_no_skew() {
    assert_eq!([0, 5, 9, 12].map(|time| offset(time, 2, 9)), [-2, 0, 0, 3]);
}

#[test]
fn one_successor_replaces_one_dead_member() {
    let dead = |name| MemberStatus { is_alive: false, ..member(name, Role::Querier) };
    let started =
        |name, seconds| MemberStatus { started_at: seconds * SECOND, ..member(name, Role::Querier) };
    let names = |members| without_replaced(members).into_iter().map(|member| member.name).collect::<Vec<_>>();

    assert_eq!(names(vec![dead("a"), started("peer", 9)]), ["a", "peer"]);
    assert_eq!(names(vec![dead("a"), dead("b"), started("new", 11)]), ["b", "new"]);
    assert_eq!(
        names(vec![started("a", 0), MemberStatus { http: "a:80".into(), ..started("new", 9) }]),
        ["new"]
    );
    assert_eq!(names(vec![MemberStatus { registered_at: 1, ..dead("a") }, started("new", 11)]), ["a", "new"]);
}

#[test]
fn placeholder_of_a_lost_wal_is_no_member() {
    let returned = MemberStatus { registered_at: 1, ..member("a", Role::Ingester) };
    let name = skald_model::lost_wal::name("a", "7f3a");
    let placeholder = MemberStatus { name, is_alive: false, ..returned.clone() };
    assert_eq!(without_replaced(vec![placeholder, returned.clone()]), [returned]);
}

/// Returns a cluster with an ingester for each of `zones`. The first `stopped` of them have shut down `seconds` ago.
fn replicated(factor: usize, zones: &[&str], stopped: usize, seconds: i64) -> Vec<Observation> {
    let mut observations = cluster();
    observations.retain(|own| !own.member.has_role(Role::Ingester.name()));
    for (index, zone) in zones.iter().enumerate() {
        let report = Report { replication_factor: factor, ..Report::default() };
        let mut ingester = Observation {
            member: MemberStatus {
                zone: (*zone).to_owned(),
                ..member(&format!("{index}-host"), Role::Ingester)
            },
            answer: Answer::Report { report, clock_offset: 0 },
        };
        if index < stopped {
            stop(&mut ingester);
            ingester.member.last_heartbeat = NOW - seconds * SECOND;
        }
        observations.push(ingester);
    }
    observations
}

#[test]
fn misses_ingesters_that_have_stopped_or_never_joined() {
    let summary =
        |observations: Vec<Observation>| wording::for_operator(&diagnose(&observations, NOW)).summary;
    assert_eq!(
        summary(replicated(3, &[""; 3], 2, 0)),
        "Too few ingesters are running: common.replication_factor is 3, but the cluster has only 1; stopped: 0-host, 1-host."
    );
    assert_eq!(
        summary(replicated(3, &["a", "a", "b", "b", "c", "c"], 2, 60)),
        "Too few ingesters are running: none is left in the zone a; stopped: 0-host, 1-host."
    );

    for observations in
        [replicated(3, &[""; 3], 1, 60), replicated(3, &[""; 2], 0, 0), replicated(2, &[""; 2], 1, 60)]
    {
        assert_eq!(faults(&observations), [Fault::IngestersMissing]);
        let json = serde_json::to_string(&wording::for_tenants(&diagnose(&observations, NOW), &[])).unwrap();
        assert!(json.contains("ingesters_missing") && !json.contains("-host"), "{json}");
    }
}

#[test]
fn complete_layouts_and_rolling_restarts_miss_no_ingester() {
    let layouts = [
        replicated(1, &[""], 0, 0),
        replicated(2, &["a", "a"], 0, 0),
        replicated(3, &["a", "a", "b"], 0, 0),
        // Scaled down.
        replicated(3, &[""; 5], 2, 600),
        replicated(3, &["d", "a", "b", "c"], 1, 600),
        // One ingester, or one zone, restarts.
        replicated(2, &[""; 2], 1, 30),
        replicated(3, &["a", "a", "b", "b", "c", "c"], 2, 30),
    ];
    for observations in layouts {
        assert_eq!(faults(&observations), [], "{observations:?}");
    }

    let mut forming = replicated(3, &[""], 0, 0);
    forming.last_mut().unwrap().member.started_at = NOW - 30 * SECOND;
    assert_eq!(faults(&forming), []);
}

#[test]
fn crashed_ingester_is_one_finding() {
    let mut observations = replicated(3, &["a", "b", "c"], 0, 0);
    observations.last_mut().unwrap().answer = Answer::Failed("connection refused".to_owned());
    assert_eq!(faults(&observations), [Fault::MemberDown]);
}

#[test]
fn a_tenant_learns_that_the_monitor_is_behind_but_not_why() {
    let mut observations = cluster();
    let failure = Condition::for_tenant(Fault::MonitorLagging, "a", "cannot read s3://bucket", 0);
    observations[0].answer = answer(vec![failure], 0);
    let diagnosis = diagnose(&observations, NOW);

    let summary = |tenant: &str| wording::for_tenants(&diagnosis, &[tenant.to_owned()]).summary;
    assert_eq!(summary("a"), "The monitor of runs is behind for tenant a.");
    assert_eq!(summary("b"), "Skald is healthy, as far as this account may see.");
    assert_eq!(
        wording::for_operator(&diagnosis).summary,
        "The monitor of runs is behind for tenant a: cannot read s3://bucket."
    );
}

fn any_answer() -> impl Strategy<Value = Answer> {
    let condition = (prop::sample::select(&FAULTS[..]), prop::bool::ANY).prop_map(|(fault, is_own)| {
        let tenant = if is_own { "own" } else { "secret-tenant" };
        if matches!(fault, Fault::RulesNotLoaded | Fault::MonitorLagging | Fault::RemoteWriteFailing) {
            Condition::for_tenant(fault, tenant, "secret-path", 0)
        } else if fault >= Fault::FlushFailing
            && !matches!(fault, Fault::StandingDown | Fault::EntriesLost | Fault::PushesUnauthorized)
        {
            Condition::for_tenant(fault, tenant, format!("detail of {tenant}"), 0)
        } else {
            Condition::new(fault, "secret-path")
        }
    });
    prop_oneof![
        8 => prop::collection::vec(condition, 0..2).prop_map(|conditions| answer(conditions, 0)),
        1 => Just(Answer::Timeout),
        1 => Just(Answer::Failed("secret-address".to_owned())),
    ]
}

fn any_cluster() -> impl Strategy<Value = Vec<Observation>> {
    prop::collection::vec(any_answer(), Role::ALL.len()).prop_map(|answers| {
        cluster()
            .into_iter()
            .zip(answers)
            .map(|(healthy, answer)| Observation { answer, ..healthy })
            .collect()
    })
}

proptest! {
    #[test]
    fn first_finding_is_the_most_basic_fault_and_silence_is_never_health(observations in any_cluster()) {
        let basic_fault = |observation: &Observation| match &observation.answer {
            Answer::Report { report, .. } => report.conditions.iter().map(|condition| condition.fault).min(),
            Answer::Timeout => Some(Fault::MemberHanging),
            _ => Some(Fault::MemberDown),
        };
        prop_assert_eq!(faults(&observations).first().copied(), observations.iter().filter_map(basic_fault).min());
    }

    #[test]
    fn tenant_learns_nothing_of_members_or_other_tenants(observations in any_cluster()) {
        let health = wording::for_tenants(&diagnose(&observations, NOW), &["own".to_owned()]);
        let json = serde_json::to_string(&health).unwrap();
        prop_assert!(!json.contains("secret") && !json.contains("-host"), "{}", json);
    }
}
