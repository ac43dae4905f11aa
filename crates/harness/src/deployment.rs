//! Skald as one process or as a small cluster, for commands that compare the two.

use std::path::Path;

use anyhow::{Result, bail};

use crate::cluster::members::{Members, Plan};
use crate::process::Process;
use crate::server::{Client, Setup};

/// Running processes of Skald.
pub enum Deployment {
    /// One process with all roles.
    Process(Setup, Process),
    /// A cluster with a door, two queriers, a compactor and three ingesters.
    Cluster(Members),
}

impl Deployment {
    /// Starts one process, or a cluster if there is a replication factor. `settings` are sections of the configuration.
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
        let mut members = Members::new(&Plan::small(binary, directory, replication_factor, settings))?;
        members.start_all()?;
        Ok(Self::Cluster(members))
    }

    /// Returns a client for pushes and queries.
    pub fn client(&self) -> Client {
        match self {
            Self::Process(setup, _) => setup.client(),
            Self::Cluster(members) => members.doors().remove(0),
        }
    }

    /// Returns the process ids by component.
    pub fn components(&self) -> Vec<(&'static str, Vec<u32>)> {
        match self {
            Self::Process(_, server) => vec![("everything", vec![server.id()])],
            Self::Cluster(members) => members.components(),
        }
    }

    /// Fails if a process has ended by itself.
    pub fn check(&mut self) -> Result<()> {
        match self {
            Self::Process(_, server) => match server.ended()? {
                Some(status) => bail!("the server ended by itself: {status}\n{}", server.log_tail()),
                None => Ok(()),
            },
            Self::Cluster(members) => members.check(),
        }
    }

    /// Stops all processes and starts them again.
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
