//! Fault injection for the cluster test.
//!
//! Only one member is affected at a time, which is all that a quorum of two out of three tolerates. The next
//! fault may start before the cluster has fully recovered.

use std::thread::sleep;
use std::time::Instant;

use anyhow::Result;
use skald_harness::cluster::members::{Member, Members};
use skald_harness::random::Random;

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Sends SIGKILL to an ingester and restarts it later.
    KillIngester,
    /// Suspends an ingester and resumes it later. Its peers may declare it dead without its knowledge.
    PauseIngester,
    /// Sends SIGTERM to an ingester and restarts it, as one step of a rolling restart.
    RestartIngester,
    /// Starts the additional ingester, or stops it if it is running.
    Scale,
    KillQuerier,
    PauseQuerier,
    KillGateway,
    KillCompactor,
    /// Temporarily partitions an ingester from one other member, or from all of them.
    PartitionIngester,
    /// Temporarily fills an ingester's WAL disk.
    FillDisk,
}

impl Fault {
    fn is_supported(self, members: &Members) -> bool {
        match self {
            Self::PartitionIngester => members.network.is_some(),
            Self::FillDisk => members.ingesters.iter().all(|member| member.disk.is_some()),
            _ => true,
        }
    }
}

/// The relative probability of each fault.
const FAULT_WEIGHTS: [(Fault, u64); 10] = [
    (Fault::KillIngester, 30),
    (Fault::PauseIngester, 15),
    (Fault::RestartIngester, 15),
    (Fault::Scale, 15),
    (Fault::KillQuerier, 10),
    (Fault::PauseQuerier, 5),
    (Fault::KillGateway, 10),
    (Fault::KillCompactor, 10),
    (Fault::PartitionIngester, 30),
    (Fault::FillDisk, 20),
];

fn choose(members: &Members, random: &mut Random) -> Fault {
    let candidates: Vec<_> = FAULT_WEIGHTS.iter().filter(|(fault, _)| fault.is_supported(members)).collect();
    let total_weight = candidates.iter().map(|(_, weight)| weight).sum();

    let mut roll = random.within(0..total_weight);
    for (fault, weight) in candidates {
        if roll < *weight {
            return *fault;
        }
        roll -= weight;
    }
    Fault::KillIngester
}

/// Injects random faults until `deadline`.
pub(super) fn run(members: &mut Members, seed: u64, deadline: Instant) -> Result<()> {
    let mut random = Random::new(seed, 0xc4a05);
    let start = Instant::now();
    while Instant::now() < deadline {
        sleep(random.millis(500..4000));
        let fault = choose(members, &mut random);
        let description = inject(members, fault, &mut random)?;
        println!("cluster-test: {:5.1} s {fault:?} {description}", start.elapsed().as_secs_f64());
    }
    Ok(())
}

fn inject(members: &mut Members, fault: Fault, random: &mut Random) -> Result<String> {
    let permanent = members.permanent_ingesters;
    match fault {
        Fault::KillIngester => kill_and_restart(pick(&mut members.ingesters[..permanent], random), random),
        Fault::PauseIngester => pause_and_resume(pick(&mut members.ingesters[..permanent], random), random),
        Fault::RestartIngester => stop_and_restart(pick(&mut members.ingesters[..permanent], random), random),
        Fault::Scale => join_or_leave(&mut members.ingesters[permanent]),
        Fault::KillQuerier => kill_and_restart(pick(&mut members.queriers, random), random),
        Fault::PauseQuerier => pause_and_resume(pick(&mut members.queriers, random), random),
        Fault::KillGateway => kill_and_restart(pick(&mut members.endpoints, random), random),
        Fault::KillCompactor => kill_and_restart(pick(&mut members.compactors, random), random),
        Fault::PartitionIngester => partition_and_heal(members, random),
        Fault::FillDisk => fill_and_clear(pick(&mut members.ingesters[..permanent], random), random),
    }
}

fn pick<'a>(candidates: &'a mut [Member], random: &mut Random) -> &'a mut Member {
    let index = random.index(candidates.len());
    &mut candidates[index]
}

fn stop_and_restart(member: &mut Member, random: &mut Random) -> Result<String> {
    member.stop()?;
    sleep(random.millis(0..2000));
    member.spawn()?;
    member.wait_ready()?;
    Ok(member.name.clone())
}

fn join_or_leave(member: &mut Member) -> Result<String> {
    if member.is_running()? {
        member.stop()?;
        return Ok(format!("{} left", member.name));
    }
    member.spawn()?;
    member.wait_ready()?;
    Ok(format!("{} joined", member.name))
}

fn partition_and_heal(members: &Members, random: &mut Random) -> Result<String> {
    let Some(network) = &members.network else { return Ok("skipped".to_owned()) };
    let member = &members.ingesters[random.index(members.permanent_ingesters)];
    let roles = [&members.endpoints, &members.queriers, &members.compactors, &members.ingesters];
    let mut others: Vec<&Member> = roles.into_iter().flatten().filter(|m| m.index != member.index).collect();
    if random.percent(60) {
        others = vec![random.pick(&others)];
    }

    for other in &others {
        network.partition(member.index, other.index)?;
    }
    let duration = if random.percent(50) { random.millis(500..3000) } else { random.millis(6000..15_000) };
    sleep(duration);
    for other in &others {
        network.reconnect(member.index, other.index)?;
    }

    let from = if others.len() == 1 { others[0].name.as_str() } else { "all members" };
    Ok(format!("{} from {from} (for {duration:?})", member.name))
}

fn fill_and_clear(member: &Member, random: &mut Random) -> Result<String> {
    let Some(disk) = &member.disk else { return Ok("skipped".to_owned()) };
    disk.fill()?;
    let duration = random.millis(1000..12_000);
    sleep(duration);
    disk.clear()?;
    Ok(format!("{} (full for {duration:?})", member.name))
}

fn kill_and_restart(member: &mut Member, random: &mut Random) -> Result<String> {
    member.kill()?;
    // Restart either before the failure is detected, or long after peers have taken over.
    let duration = if random.percent(50) { random.millis(0..1500) } else { random.millis(4000..15_000) };
    sleep(duration);
    member.spawn()?;
    member.wait_ready()?;
    Ok(format!("{} (down for {duration:?})", member.name))
}

fn pause_and_resume(member: &mut Member, random: &mut Random) -> Result<String> {
    member.pause()?;
    let duration = if random.percent(50) { random.millis(500..3000) } else { random.millis(6000..15_000) };
    sleep(duration);
    member.resume()?;
    Ok(format!("{} (paused for {duration:?})", member.name))
}
