//! The processes of the cluster.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use super::disk::SmallDisk;
use super::network::Network;
use crate::process::Process;
use crate::seaweed::Seaweed;
use crate::server::{Client, Setup, free_port};

/// Longest time until a member is ready.
const READY: Duration = Duration::from_secs(60);

/// A process of the cluster, running or not.
pub struct Member {
    /// Its name in the cluster.
    pub name: String,
    /// Its number in the network.
    pub number: usize,
    setup: Setup,
    server: Option<Process>,
    stopped: bool,
    /// Its small disk, if it has one. This field comes after `server`, so that the process ends first.
    pub disk: Option<SmallDisk>,
}

/// The size and the settings of a cluster.
pub struct Plan<'a> {
    /// The program.
    pub binary: &'a Path,
    /// The directory for the files of all members.
    pub directory: &'a Path,
    /// Number of doors: processes that are distributor and query frontend in one.
    pub doors: usize,
    /// Number of queriers.
    pub queriers: usize,
    /// Number of compactors.
    pub compactors: usize,
    /// Ingesters that run all the time.
    pub ingesters: usize,
    /// Ingesters that join and leave during the run.
    pub spare_ingesters: usize,
    /// Number of ingesters that keep each entry.
    pub replication_factor: usize,
    /// Further sections of the configuration as YAML; `{name}` stands for the name of the member.
    pub settings: &'a str,
    /// The object store for the tables; without one they lie in `directory`.
    pub store: Option<&'a Seaweed>,
    /// The faults of the ingesters' object store, as `SKALD_FAULTS` has them.
    pub faults: Option<&'a str>,
    /// Give each member a network of its own.
    pub network: bool,
    /// Give each ingester a small disk of its own.
    pub small_disks: bool,
}

impl<'a> Plan<'a> {
    /// Plans a cluster of one door, two queriers, one compactor and three ingesters.
    pub fn small(
        binary: &'a Path,
        directory: &'a Path,
        replication_factor: usize,
        settings: &'a str,
    ) -> Self {
        Self {
            binary,
            directory,
            doors: 1,
            queriers: 2,
            compactors: 1,
            ingesters: 3,
            spare_ingesters: 0,
            replication_factor,
            settings,
            store: None,
            faults: None,
            network: false,
            small_disks: false,
        }
    }
}

/// The processes of a cluster.
pub struct Members {
    directory: PathBuf,
    /// Processes that are distributor and query frontend in one.
    pub doors: Vec<Member>,
    /// The ingesters, including those that are not running.
    pub ingesters: Vec<Member>,
    /// The queriers.
    pub queriers: Vec<Member>,
    /// The compactors.
    pub compactors: Vec<Member>,
    /// Number of ingesters that run all the time. The others in `ingesters` join and leave.
    pub steady: usize,
    /// The networks of the members, if each has its own. This field comes last, so that the processes end first.
    pub network: Option<Network>,
}

impl Members {
    /// Prepares the members of a plan without starting them.
    pub fn new(plan: &Plan<'_>) -> Result<Self> {
        let mut names: Vec<(String, &str)> = Vec::new();
        names.extend((1..=plan.doors).map(|n| (format!("door-{n}"), "distributor,query-frontend")));
        names.extend((1..=plan.queriers).map(|n| (format!("querier-{n}"), "querier")));
        names.extend((1..=plan.compactors).map(|n| (format!("compactor-{n}"), "compactor")));
        let ingesters = plan.ingesters + plan.spare_ingesters;
        names.extend((1..=ingesters).map(|n| (format!("ingester-{n}"), "ingester")));
        let network = plan.network.then(|| Network::new(names.len())).transpose()?;
        let host = |member: usize| network.as_ref().map_or("127.0.0.1".to_owned(), |n| n.address(member));
        let gossip: Vec<u16> = names.iter().map(|_| free_port()).collect::<Result<_>>()?;
        // The doors are known to everybody, as the addresses of a service are.
        let doors: Vec<_> = (0..plan.doors).map(|n| format!("\"{}:{}\"", host(n), gossip[n])).collect();
        let storage = match plan.store {
            Some(store) => store.storage(),
            None => format!(
                "  storage:\n    filesystem:\n      chunks_directory: {}\n",
                plan.directory.join("tables").display()
            ),
        };
        let mut members = Vec::new();
        for (number, (name, target)) in names.iter().enumerate() {
            let addresses = Addresses {
                host: host(number),
                grpc: free_port()?,
                gossip: gossip[number],
                join: doors.join(", "),
            };
            let config = config(name, target, plan.replication_factor, &addresses, &storage);
            let config = config + &plan.settings.replace("{name}", name);
            let mut setup = Setup::new(plan.binary, &plan.directory.join(name), &config)?;
            setup.host = addresses.host;
            setup.entrance = network.as_ref().map(|n| n.entrance(number)).unwrap_or_default();
            let is_ingester = *target == "ingester";
            if let Some(faults) = plan.faults.filter(|_| is_ingester) {
                setup.environment.push(("SKALD_FAULTS".to_owned(), faults.to_owned()));
            }
            let disk =
                (plan.small_disks && is_ingester).then(|| SmallDisk::mount(&setup.data())).transpose()?;
            members.push(Member { name: name.clone(), number, setup, server: None, stopped: false, disk });
        }
        let ingester_members = members.split_off(plan.doors + plan.queriers + plan.compactors);
        let compactors = members.split_off(plan.doors + plan.queriers);
        let queriers = members.split_off(plan.doors);
        Ok(Self {
            directory: plan.directory.to_owned(),
            doors: members,
            ingesters: ingester_members,
            queriers,
            compactors,
            steady: plan.ingesters,
            network,
        })
    }

    /// Returns the directory of the tables, if they do not lie in an object store.
    pub fn tables(&self) -> PathBuf {
        self.directory.join("tables")
    }

    /// Returns a client for each door.
    pub fn doors(&self) -> Vec<Client> {
        self.doors.iter().map(|m| m.setup.client()).collect()
    }

    /// Starts all members except the spare ingesters, and waits until they are ready.
    pub fn start_all(&mut self) -> Result<()> {
        for member in self.steady_members() {
            member.spawn()?;
        }
        for member in self.steady_members() {
            member.wait_ready()?;
        }
        Ok(())
    }

    fn steady_members(&mut self) -> impl Iterator<Item = &mut Member> {
        let ingesters = self.ingesters.iter_mut().take(self.steady);
        self.doors.iter_mut().chain(ingesters).chain(&mut self.queriers).chain(&mut self.compactors)
    }

    fn all(&mut self) -> impl Iterator<Item = &mut Member> {
        self.doors.iter_mut().chain(&mut self.ingesters).chain(&mut self.queriers).chain(&mut self.compactors)
    }

    /// Returns the ids of the running processes, by role.
    pub fn components(&self) -> Vec<(&'static str, Vec<u32>)> {
        let pids =
            |members: &[Member]| members.iter().filter_map(|m| Some(m.server.as_ref()?.id())).collect();
        vec![
            ("door", pids(&self.doors)),
            ("ingesters", pids(&self.ingesters)),
            ("queriers", pids(&self.queriers)),
            ("compactors", pids(&self.compactors)),
        ]
    }

    /// Fails if a member has ended by itself.
    pub fn check(&mut self) -> Result<()> {
        self.all().try_for_each(|member| member.is_running().map(|_| ()))
    }

    /// Wakes and starts all members that should run, and waits until they are ready.
    pub fn heal(&mut self) -> Result<()> {
        for member in self.all() {
            member.wake()?;
        }
        for member in self.steady_members() {
            if !member.is_running()? {
                member.spawn()?;
            }
        }
        for member in self.steady_members() {
            member.wait_ready()?;
        }
        Ok(())
    }

    /// Flushes through a door. If the store fails, or a member has just been started, this may need several
    /// attempts.
    pub fn flush(&self) -> Result<()> {
        let start = Instant::now();
        loop {
            match self.doors()[0].flush() {
                Ok(()) => return Ok(()),
                Err(error) if start.elapsed() > Duration::from_secs(90) => return Err(error),
                Err(_) => sleep(Duration::from_millis(300)),
            }
        }
    }

    /// Stops all members, the ingesters last.
    pub fn stop_all(&mut self) -> Result<()> {
        for member in self
            .doors
            .iter_mut()
            .chain(&mut self.queriers)
            .chain(&mut self.compactors)
            .chain(&mut self.ingesters)
        {
            member.stop()?;
        }
        Ok(())
    }

    /// Stops all members except the compactors, the ingesters last.
    pub fn stop_all_but_compactors(&mut self) -> Result<()> {
        for member in self.doors.iter_mut().chain(&mut self.queriers).chain(&mut self.ingesters) {
            member.stop()?;
        }
        Ok(())
    }

    /// Returns a configuration for commands that work on the tables without a server.
    pub fn tool(&self) -> &Setup {
        &self.compactors[0].setup
    }
}

impl Member {
    /// Starts the process without waiting for it to be ready.
    pub fn spawn(&mut self) -> Result<()> {
        self.server = Some(self.setup.spawn().with_context(|| self.name.clone())?);
        Ok(())
    }

    /// Waits until the member is ready, if it runs.
    pub fn wait_ready(&mut self) -> Result<()> {
        let Some(server) = &mut self.server else { return Ok(()) };
        self.setup.wait_ready(server, READY).with_context(|| self.name.clone())
    }

    /// Returns true if the process runs. Fails if it has ended by itself.
    pub fn is_running(&mut self) -> Result<bool> {
        let Some(server) = &mut self.server else { return Ok(false) };
        match server.ended()? {
            None => Ok(true),
            Some(status) => bail!("{} ended by itself: {status}\n{}", self.name, server.log_tail()),
        }
    }

    /// `kill -9`.
    pub fn kill(&mut self) -> Result<()> {
        self.wake()?;
        self.server.take().map_or(Ok(()), Process::kill)
    }

    /// Deletes the data of the process, which must not run.
    pub fn lose_data(&self) -> Result<()> {
        std::fs::remove_dir_all(self.setup.data()).with_context(|| format!("the data of {}", self.name))
    }

    /// Sends SIGTERM and waits until the process ends.
    pub fn stop(&mut self) -> Result<()> {
        self.wake()?;
        let name = self.name.clone();
        self.server.take().map_or(Ok(()), Process::stop).with_context(|| format!("stopping {name}"))
    }

    /// Pauses the process (SIGSTOP).
    pub fn freeze(&mut self) -> Result<()> {
        if let Some(server) = &self.server {
            server.signal("STOP")?;
            self.stopped = true;
        }
        Ok(())
    }

    /// Lets a paused process go on (SIGCONT).
    pub fn wake(&mut self) -> Result<()> {
        if std::mem::take(&mut self.stopped)
            && let Some(server) = &self.server
        {
            server.signal("CONT")?;
        }
        Ok(())
    }
}

/// The addresses of a member, and those of the members that it joins.
struct Addresses {
    host: String,
    grpc: u16,
    gossip: u16,
    join: String,
}

/// Returns the configuration of a member, without `Plan::settings`.
fn config(name: &str, target: &str, replication_factor: usize, at: &Addresses, storage: &str) -> String {
    let Addresses { host, grpc, gossip, join } = at;
    format!(
        "\
target: {target}
auth_enabled: false
server:
  grpc_listen_address: {host}
  grpc_listen_port: {grpc}
common:
  replication_factor: {replication_factor}
  instance_addr: {host}
{storage}memberlist:
  node_name: {name}
  bind_addr: [{host}]
  bind_port: {gossip}
  join_members: [{join}]
  cluster_label: test
  failure_timeout: 4s
"
    )
}
