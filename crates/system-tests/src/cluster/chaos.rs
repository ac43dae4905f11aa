//! Disturbs the cluster: one member at a time, because a quorum of two of three allows no more. The next
//! disturbance may come before the cluster has recovered completely.

use std::thread::sleep;
use std::time::Instant;

use anyhow::Result;
use skald_harness::cluster::members::{Member, Members};
use skald_harness::random::Random;

/// A way to disturb the cluster.
#[derive(Clone, Copy, Debug)]
enum Disturbance {
    /// `kill -9` of an ingester, which is started again after a while.
    KillIngester,
    /// An ingester is paused and goes on later. The others take it for dead; it does not know that.
    FreezeIngester,
    /// SIGTERM of an ingester, which is started again: one step of a rolling restart.
    RestartIngester,
    /// One more ingester joins, or leaves again.
    Scale,
    KillQuerier,
    FreezeQuerier,
    KillDoor,
    KillCompactor,
    /// An ingester is cut off from another member, or from all, for a while.
    CutIngester,
    /// The disk with the write-ahead log of an ingester is full for a while.
    FillDisk,
}

const DISTURBANCES: [(Disturbance, u64); 10] = [
    (Disturbance::KillIngester, 30),
    (Disturbance::FreezeIngester, 15),
    (Disturbance::RestartIngester, 15),
    (Disturbance::Scale, 15),
    (Disturbance::KillQuerier, 10),
    (Disturbance::FreezeQuerier, 5),
    (Disturbance::KillDoor, 10),
    (Disturbance::KillCompactor, 10),
    (Disturbance::CutIngester, 30),
    (Disturbance::FillDisk, 20),
];

fn choose(members: &Members, random: &mut Random) -> Disturbance {
    let possible = |disturbance: &Disturbance| match disturbance {
        Disturbance::CutIngester => members.network.is_some(),
        Disturbance::FillDisk => members.ingesters.iter().all(|m| m.disk.is_some()),
        _ => true,
    };
    let candidates = || DISTURBANCES.iter().filter(|(disturbance, _)| possible(disturbance));
    let mut number = random.within(0..candidates().map(|(_, weight)| weight).sum());
    for (disturbance, weight) in candidates() {
        if number < *weight {
            return *disturbance;
        }
        number -= weight;
    }
    Disturbance::KillIngester
}

/// Disturbs the cluster again and again until `deadline`.
pub(super) fn run(members: &mut Members, seed: u64, deadline: Instant) -> Result<()> {
    let mut random = Random::new(seed, 0xc4a05);
    let begun = Instant::now();
    while Instant::now() < deadline {
        sleep(random.millis(500..4000));
        let disturbance = choose(members, &mut random);
        let name = disturb(members, disturbance, &mut random)?;
        println!("cluster-test: {:5.1} s {disturbance:?} {name}", begun.elapsed().as_secs_f64());
    }
    Ok(())
}

fn disturb(members: &mut Members, disturbance: Disturbance, random: &mut Random) -> Result<String> {
    let steady = members.steady;
    let any = |of: &mut [Member], random: &mut Random| random.within(0..of.len() as u64) as usize;
    match disturbance {
        Disturbance::KillIngester => {
            let member = any(&mut members.ingesters[..steady], random);
            kill_and_restart(&mut members.ingesters[member], random)
        }
        Disturbance::FreezeIngester => {
            let member = any(&mut members.ingesters[..steady], random);
            freeze_and_wake(&mut members.ingesters[member], random)
        }
        Disturbance::RestartIngester => {
            let number = any(&mut members.ingesters[..steady], random);
            let member = &mut members.ingesters[number];
            member.stop()?;
            sleep(random.millis(0..2000));
            member.spawn()?;
            member.wait_ready()?;
            Ok(member.name.clone())
        }
        Disturbance::Scale => {
            let member = &mut members.ingesters[steady];
            if member.is_running()? {
                member.stop()?;
                return Ok(format!("{} goes", member.name));
            }
            member.spawn()?;
            member.wait_ready()?;
            Ok(format!("{} comes", member.name))
        }
        Disturbance::KillQuerier => {
            let member = any(&mut members.queriers, random);
            kill_and_restart(&mut members.queriers[member], random)
        }
        Disturbance::FreezeQuerier => {
            let member = any(&mut members.queriers, random);
            freeze_and_wake(&mut members.queriers[member], random)
        }
        Disturbance::KillDoor => {
            let member = any(&mut members.doors, random);
            kill_and_restart(&mut members.doors[member], random)
        }
        Disturbance::KillCompactor => {
            let member = any(&mut members.compactors, random);
            kill_and_restart(&mut members.compactors[member], random)
        }
        Disturbance::CutIngester => cut_and_join(members, random),
        Disturbance::FillDisk => {
            let member = any(&mut members.ingesters[..steady], random);
            fill_and_clear(&members.ingesters[member], random)
        }
    }
}

fn cut_and_join(members: &Members, random: &mut Random) -> Result<String> {
    let Some(network) = &members.network else { return Ok("nobody".to_owned()) };
    let member = &members.ingesters[random.within(0..members.steady as u64) as usize];
    let everybody =
        members.doors.iter().chain(&members.queriers).chain(&members.compactors).chain(&members.ingesters);
    let mut others: Vec<&Member> = everybody.filter(|m| m.number != member.number).collect();
    if random.percent(60) {
        others = vec![others[random.within(0..others.len() as u64) as usize]];
    }
    for other in &others {
        network.cut(member.number, other.number)?;
    }
    let absent = if random.percent(50) { random.millis(500..3000) } else { random.millis(6000..15_000) };
    sleep(absent);
    for other in &others {
        network.join(member.number, other.number)?;
    }
    let from = if others.len() == 1 { others[0].name.as_str() } else { "everybody" };
    Ok(format!("{} from {from} (for {absent:?})", member.name))
}

fn fill_and_clear(member: &Member, random: &mut Random) -> Result<String> {
    let Some(disk) = &member.disk else { return Ok("nobody".to_owned()) };
    disk.fill()?;
    let absent = random.millis(1000..12_000);
    sleep(absent);
    disk.clear()?;
    Ok(format!("{} (full for {absent:?})", member.name))
}

fn kill_and_restart(member: &mut Member, random: &mut Random) -> Result<String> {
    member.kill()?;
    // Sometimes back before anybody has noticed, sometimes long after others have taken over.
    let absent = if random.percent(50) { random.millis(0..1500) } else { random.millis(4000..15_000) };
    sleep(absent);
    member.spawn()?;
    member.wait_ready()?;
    Ok(format!("{} (away for {absent:?})", member.name))
}

fn freeze_and_wake(member: &mut Member, random: &mut Random) -> Result<String> {
    member.freeze()?;
    let absent = if random.percent(50) { random.millis(500..3000) } else { random.millis(6000..15_000) };
    sleep(absent);
    member.wake()?;
    Ok(format!("{} (frozen for {absent:?})", member.name))
}
