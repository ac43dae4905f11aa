//! Runs Skald as a single process or as a small cluster, for commands that compare the two.

use std::path::Path;

use anyhow::{Result, bail};

use crate::cluster::members::{ClusterSpec, Members};
use crate::process::Process;
use crate::server::{Client, Setup};

/// A running Skald deployment.
pub enum Deployment {
    /// A single process that runs all roles.
    Process(Setup, Process),
    /// A cluster of one process for the distributor and the query frontend, two queriers, one compactor and
    /// three ingesters.
    Cluster(Members),
}

impl Deployment {
    /// Starts a cluster if `replication_factor` is set, and otherwise a single process. `settings` holds
    /// additional YAML configuration sections.
    pub fn start(
        binary: &Path,
        directory: &Path,
        replication_factor: Option<usize>,
        settings: &str,
    ) -> Result<Self> {
        let Some(replication_factor) = replication_factor else {
            let setup = Setup::new(binary, directory, &format!("auth_enabled: false\n{settings}"))?;
            let server = setup.start()?;
            return Ok(Self::Process(setup, server));
        };
        let mut members = Members::new(&ClusterSpec::small(binary, directory, replication_factor, settings))?;
        members.start_all()?;
        Ok(Self::Cluster(members))
    }

    /// Returns a client for pushes and queries.
    pub fn client(&self) -> Client {
        match self {
            Self::Process(setup, _) => setup.client(),
            Self::Cluster(members) => members.endpoint_clients().remove(0),
        }
    }

    /// Returns the PIDs by component.
    pub fn components(&self) -> Vec<(&'static str, Vec<u32>)> {
        match self {
            Self::Process(_, server) => vec![("all", vec![server.id()])],
            Self::Cluster(members) => members.components(),
        }
    }

    /// Fails if a process has exited unexpectedly.
    pub fn check_alive(&mut self) -> Result<()> {
        match self {
            Self::Process(_, server) => match server.try_wait()? {
                Some(status) => bail!("server exited unexpectedly: {status}\n{}", server.log_tail()),
                None => Ok(()),
            },
            Self::Cluster(members) => members.check_alive(),
        }
    }

    /// Restarts all processes.
    pub fn restart(self) -> Result<Self> {
        match self {
            Self::Process(setup, server) => {
                server.stop()?;
                let server = setup.start()?;
                Ok(Self::Process(setup, server))
            }
            Self::Cluster(mut members) => {
                members.stop_all()?;
                members.start_all()?;
                Ok(Self::Cluster(members))
            }
        }
    }

    /// Stops all processes.
    pub fn stop(self) -> Result<()> {
        match self {
            Self::Process(_, server) => server.stop(),
            Self::Cluster(mut members) => members.stop_all(),
        }
    }
}
