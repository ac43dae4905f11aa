//! Configures, starts and stops the members of a test cluster.
//!
//! A member is one Skald process. An *endpoint* is a member that runs the distributor, the query frontend
//! and the ruler, and so serves clients.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use super::disk::SmallDisk;
use super::network::Network;
use crate::process::{Process, Signal};
use crate::seaweed::Seaweed;
use crate::server::{Client, Setup, free_port};

const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster member, whose process may or may not be running.
pub struct Member {
    /// The node name.
    pub name: String,
    /// The member's index in the [`Network`].
    pub index: usize,
    /// How the next process of the member is started.
    pub setup: Setup,
    process: Option<Process>,
    paused: bool,
    /// The member's tmpfs, if any. Declared after `process`, so that the unmount follows the kill.
    pub disk: Option<SmallDisk>,
}

/// The topology and configuration of a cluster.
pub struct ClusterSpec<'a> {
    /// Path of the `skald` binary.
    pub binary: &'a Path,
    /// The parent directory of all members' files.
    pub directory: &'a Path,
    /// Number of endpoints: processes that run the distributor, the query frontend and the ruler.
    pub endpoints: usize,
    /// Number of queriers.
    pub queriers: usize,
    /// Number of compactors.
    pub compactors: usize,
    /// Number of ingesters that run for the whole test.
    pub ingesters: usize,
    /// Number of additional ingesters that join and leave during the test.
    pub transient_ingesters: usize,
    /// Number of ingesters that store each entry.
    pub replication_factor: usize,
    /// Additional YAML configuration sections. `{name}` is replaced with the member's name.
    pub settings: &'a str,
    /// The object store for the tables. If `None`, they are stored under `directory`.
    pub store: Option<&'a Seaweed>,
    /// Whether each member gets its own network namespace.
    pub network: bool,
    /// Whether each ingester gets its own [`SmallDisk`].
    pub small_disks: bool,
}

impl<'a> ClusterSpec<'a> {
    /// Specifies a cluster of one endpoint, two queriers, one compactor and three ingesters.
    pub fn small(
        binary: &'a Path,
        directory: &'a Path,
        replication_factor: usize,
        settings: &'a str,
    ) -> Self {
        Self {
            binary,
            directory,
            endpoints: 1,
            queriers: 2,
            compactors: 1,
            ingesters: 3,
            transient_ingesters: 0,
            replication_factor,
            settings,
            store: None,
            network: false,
            small_disks: false,
        }
    }

    /// Returns the name and `target` setting of each member, grouped by role.
    fn member_targets(&self) -> Vec<(String, &'static str)> {
        let ingesters = self.ingesters + self.transient_ingesters;
        let mut names = Vec::new();
        names.extend(
            (1..=self.endpoints).map(|n| (format!("endpoint-{n}"), "distributor,query-frontend,ruler")),
        );
        names.extend((1..=self.queriers).map(|n| (format!("querier-{n}"), "querier")));
        names.extend((1..=self.compactors).map(|n| (format!("compactor-{n}"), "compactor")));
        names.extend((1..=ingesters).map(|n| (format!("ingester-{n}"), "ingester")));
        names
    }

    /// Returns the `common.storage` section of the configuration.
    fn storage_config(&self) -> String {
        match self.store {
            Some(store) => store.storage_config(),
            None => format!(
                "  storage:\n    filesystem:\n      chunks_directory: {}\n",
                self.directory.join("tables").display()
            ),
        }
    }
}

/// All members of a cluster, grouped by role.
pub struct Members {
    directory: PathBuf,
    /// The members that run the distributor, the query frontend and the ruler.
    pub endpoints: Vec<Member>,
    /// The ingesters, including those that are not running.
    pub ingesters: Vec<Member>,
    /// The queriers.
    pub queriers: Vec<Member>,
    /// The compactors.
    pub compactors: Vec<Member>,
    /// Number of leading `ingesters` that run for the whole test. The rest join and leave.
    pub permanent_ingesters: usize,
    /// The members' network namespaces, if enabled. Declared last, so that the processes are killed first.
    pub network: Option<Network>,
}

impl Members {
    /// Configures the members without starting them.
    pub fn new(spec: &ClusterSpec<'_>) -> Result<Self> {
        let names = spec.member_targets();
        let network = if spec.network { Some(Network::new(names.len())?) } else { None };
        let hosts = match &network {
            Some(network) => (0..names.len()).map(|index| network.address(index)).collect(),
            None => vec!["127.0.0.1".to_owned(); names.len()],
        };
        let gossip: Vec<u16> = names.iter().map(|_| free_port()).collect::<Result<_>>()?;
        // The endpoints are the gossip seeds, like the well-known addresses of a service.
        let seeds: Vec<_> = (0..spec.endpoints).map(|n| format!("\"{}:{}\"", hosts[n], gossip[n])).collect();
        let storage = spec.storage_config();

        let mut members = Vec::new();
        for (index, (name, target)) in names.iter().enumerate() {
            let grpc = free_port()?;
            let join = seeds.join(", ");
            let addresses = Addresses { host: hosts[index].clone(), grpc, gossip: gossip[index], join };
            let config = member_config(name, target, spec.replication_factor, &addresses, &storage);
            let config = config + &spec.settings.replace("{name}", name);

            let mut setup = Setup::new(spec.binary, &spec.directory.join(name), &config)?;
            setup.host = addresses.host;
            setup.launcher = network.as_ref().map_or_default(|n| n.launcher(index));

            let has_small_disk = spec.small_disks && *target == "ingester";
            let disk = if has_small_disk { Some(SmallDisk::mount(&setup.data_dir())?) } else { None };
            members.push(Member { name: name.clone(), index, setup, process: None, paused: false, disk });
        }

        let ingester_members = members.split_off(spec.endpoints + spec.queriers + spec.compactors);
        let compactors = members.split_off(spec.endpoints + spec.queriers);
        let queriers = members.split_off(spec.endpoints);
        Ok(Self {
            directory: spec.directory.to_owned(),
            endpoints: members,
            ingesters: ingester_members,
            queriers,
            compactors,
            permanent_ingesters: spec.ingesters,
            network,
        })
    }

    /// Returns the directory that holds the tables if no object store is configured.
    pub fn tables_dir(&self) -> PathBuf {
        self.directory.join("tables")
    }

    /// Returns a client for each endpoint.
    pub fn endpoint_clients(&self) -> Vec<Client> {
        self.endpoints.iter().map(|m| m.setup.client()).collect()
    }

    /// Starts all members except the transient ingesters, and waits until they are ready.
    pub fn start_all(&mut self) -> Result<()> {
        self.permanent_members().try_for_each(Member::spawn)?;
        self.permanent_members().try_for_each(Member::wait_ready)
    }

    /// Returns all members except the transient ingesters, the endpoints first.
    pub fn permanent_members(&mut self) -> impl Iterator<Item = &mut Member> {
        let ingesters = self.ingesters.iter_mut().take(self.permanent_ingesters);
        self.endpoints.iter_mut().chain(ingesters).chain(&mut self.queriers).chain(&mut self.compactors)
    }

    fn iter_mut(&mut self) -> impl Iterator<Item = &mut Member> {
        [&mut self.endpoints, &mut self.ingesters, &mut self.queriers, &mut self.compactors]
            .into_iter()
            .flatten()
    }

    /// Returns the PIDs of the running processes, by role.
    pub fn components(&self) -> Vec<(&'static str, Vec<u32>)> {
        vec![
            ("endpoint", pids(&self.endpoints)),
            ("ingesters", pids(&self.ingesters)),
            ("queriers", pids(&self.queriers)),
            ("compactors", pids(&self.compactors)),
        ]
    }

    /// Fails if a member has exited unexpectedly.
    pub fn check_alive(&mut self) -> Result<()> {
        self.iter_mut().try_for_each(|member| member.is_running().map(|_| ()))
    }

    /// Resumes paused members, restarts stopped permanent members, and waits until those are ready.
    pub fn heal(&mut self) -> Result<()> {
        self.iter_mut().try_for_each(Member::resume)?;
        for member in self.permanent_members() {
            if !member.is_running()? {
                member.spawn()?;
            }
        }
        self.permanent_members().try_for_each(Member::wait_ready)
    }

    /// Flushes through the first endpoint. Retries for up to 90 s, because a recently started member can fail an attempt.
    pub fn flush(&self) -> Result<()> {
        let start = Instant::now();
        loop {
            match self.endpoint_clients()[0].flush() {
                Ok(()) => return Ok(()),
                Err(error) if start.elapsed() > Duration::from_secs(90) => return Err(error),
                Err(_) => sleep(Duration::from_millis(300)),
            }
        }
    }

    /// Stops all members, the ingesters last.
    pub fn stop_all(&mut self) -> Result<()> {
        let stateless = self.endpoints.iter_mut().chain(&mut self.queriers).chain(&mut self.compactors);
        stateless.chain(&mut self.ingesters).try_for_each(Member::stop)
    }

    /// Stops all members except the compactors, the ingesters last.
    pub fn stop_all_but_compactors(&mut self) -> Result<()> {
        let stateless = self.endpoints.iter_mut().chain(&mut self.queriers);
        stateless.chain(&mut self.ingesters).try_for_each(Member::stop)
    }

    /// Returns a setup for CLI commands that access the tables without a server.
    pub fn cli_setup(&self) -> &Setup {
        &self.compactors[0].setup
    }
}

impl Member {
    /// Starts the process without waiting for it to be ready.
    pub fn spawn(&mut self) -> Result<()> {
        self.process = Some(self.setup.spawn().with_context(|| self.name.clone())?);
        Ok(())
    }

    /// Waits until the member is ready. Returns immediately if it is not running.
    pub fn wait_ready(&mut self) -> Result<()> {
        let Some(process) = &mut self.process else { return Ok(()) };
        self.setup.wait_ready(process, READY_TIMEOUT).with_context(|| self.name.clone())
    }

    /// Returns `true` if the process is running. Fails if it has exited unexpectedly.
    pub fn is_running(&mut self) -> Result<bool> {
        let Some(process) = &mut self.process else { return Ok(false) };
        match process.try_wait()? {
            None => Ok(true),
            Some(status) => bail!("{} exited unexpectedly: {status}\n{}", self.name, process.log_tail()),
        }
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) -> Result<()> {
        self.resume()?;
        self.process.take().map_or(Ok(()), Process::kill)
    }

    /// Deletes the member's data directory. The process must not be running.
    pub fn wipe_data(&self) -> Result<()> {
        std::fs::remove_dir_all(self.setup.data_dir())
            .with_context(|| format!("failed to delete the data directory of {}", self.name))
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn stop(&mut self) -> Result<()> {
        self.resume()?;
        let name = self.name.clone();
        self.process.take().map_or(Ok(()), Process::stop).with_context(|| format!("failed to stop {name}"))
    }

    /// Pauses the process (SIGSTOP).
    pub fn pause(&mut self) -> Result<()> {
        if let Some(process) = &self.process {
            process.signal(Signal::STOP)?;
            self.paused = true;
        }
        Ok(())
    }

    /// Resumes a paused process (SIGCONT).
    pub fn resume(&mut self) -> Result<()> {
        if std::mem::take(&mut self.paused)
            && let Some(process) = &self.process
        {
            process.signal(Signal::CONT)?;
        }
        Ok(())
    }
}

/// Returns the PIDs of the members that are running.
fn pids(members: &[Member]) -> Vec<u32> {
    members.iter().filter_map(|member| member.process.as_ref()).map(Process::id).collect()
}

/// A member's listen addresses and its gossip seeds.
struct Addresses {
    host: String,
    grpc: u16,
    gossip: u16,
    join: String,
}

/// Returns a member's YAML configuration, without [`ClusterSpec::settings`].
fn member_config(
    name: &str,
    target: &str,
    replication_factor: usize,
    addresses: &Addresses,
    storage: &str,
) -> String {
    let Addresses { host, grpc, gossip, join } = addresses;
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
