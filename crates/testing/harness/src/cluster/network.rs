//! Network partition injection. Each member runs in its own Linux network namespace, and a bridge connects
//! the namespaces. Requires the `ip` command and, on most machines, root.

use std::process::Command;

use anyhow::{Context, Result};

use crate::workspace;

/// The bridge and the members' namespaces, removed on drop.
pub struct Network {
    /// Prefix of all namespace and device names. Device names are limited to 15 characters.
    prefix: String,
    members: usize,
}

impl Network {
    /// Creates the bridge and one namespace per member. Fails without `ip` or the required privileges.
    pub fn new(members: usize) -> Result<Self> {
        let network = Self { prefix: format!("sk{}", std::process::id() % 100_000), members };
        let bridge = network.bridge();
        ip(&["link", "add", &bridge, "type", "bridge"])
            .context("failed to create network bridge (requires root and the `ip` command)")?;
        ip(&["address", "add", &format!("{}.1/24", subnet()), "dev", &bridge])?;
        ip(&["link", "set", &bridge, "up"])?;
        for member in 0..members {
            let name = network.namespace(member);
            let device = network.device(member);
            ip(&["netns", "add", &name])?;
            ip(&["link", "add", &device, "type", "veth", "peer", "name", "eth0", "netns", &name])?;
            ip(&["link", "set", &device, "master", &bridge, "up"])?;
            let address = format!("{}/24", network.address(member));
            ip(&["-n", &name, "address", "add", &address, "dev", "eth0"])?;
            ip(&["-n", &name, "link", "set", "lo", "up"])?;
            ip(&["-n", &name, "link", "set", "eth0", "up"])?;
        }
        Ok(network)
    }

    /// Returns a member's IP address. Members start at `.10`, and the bridge has `.1`.
    pub fn address(&self, member: usize) -> String {
        format!("{}.{}", subnet(), member + 10)
    }

    /// Returns the command prefix that runs a process in a member's namespace.
    pub fn launcher(&self, member: usize) -> Vec<String> {
        ["ip", "netns", "exec"].map(String::from).into_iter().chain([self.namespace(member)]).collect()
    }

    /// Drops all traffic between two members, in both directions.
    pub fn partition(&self, first: usize, second: usize) -> Result<()> {
        self.update_blackhole_routes("add", first, second)
    }

    /// Undoes [`Self::partition`].
    pub fn reconnect(&self, first: usize, second: usize) -> Result<()> {
        self.update_blackhole_routes("del", first, second)
    }

    fn update_blackhole_routes(&self, action: &str, first: usize, second: usize) -> Result<()> {
        for (from, to) in [(first, second), (second, first)] {
            let to = format!("{}/32", self.address(to));
            ip(&["-n", &self.namespace(from), "route", action, "blackhole", &to])?;
        }
        Ok(())
    }

    fn bridge(&self) -> String {
        format!("{}b", self.prefix)
    }

    fn namespace(&self, member: usize) -> String {
        format!("{}n{member}", self.prefix)
    }

    fn device(&self, member: usize) -> String {
        format!("{}v{member}", self.prefix)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // A deletion fails only if the namespace or bridge was never created.
        for member in 0..self.members {
            let _ = ip(&["netns", "delete", &self.namespace(member)]);
        }
        let _ = ip(&["link", "delete", &self.bridge()]);
    }
}

/// Returns a subnet prefix derived from the PID, so that concurrent runs are unlikely to collide.
fn subnet() -> String {
    format!("10.213.{}", std::process::id() % 250)
}

fn ip(arguments: &[&str]) -> Result<()> {
    workspace::run(Command::new("ip").args(arguments))
}
