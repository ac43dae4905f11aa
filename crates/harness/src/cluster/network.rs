//! Gives each member a network of its own, so that members can be cut off from each other. The networks are Linux
//! namespaces, joined by a bridge. This needs the program `ip` and, on most machines, root.

use std::process::Command;

use anyhow::{Context, Result};

use crate::workspace;

/// The networks of all members; removed when dropped.
pub struct Network {
    /// The beginning of all names. It is short, because names of devices have at most 15 characters.
    prefix: String,
    members: usize,
}

impl Network {
    /// Creates the networks. Fails if this machine does not allow it.
    pub fn new(members: usize) -> Result<Self> {
        let network = Self { prefix: format!("sk{}", std::process::id() % 100_000), members };
        let bridge = network.bridge();
        ip(&["link", "add", &bridge, "type", "bridge"])
            .context("failed to create a network; this needs root and the program `ip`")?;
        ip(&["address", "add", &format!("{}/24", network.gateway()), "dev", &bridge])?;
        ip(&["link", "set", &bridge, "up"])?;
        for member in 0..members {
            let (name, device) = (network.namespace(member), network.device(member));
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

    /// Returns the address of a member.
    pub fn address(&self, member: usize) -> String {
        format!("{}.{}", subnet(), member + 10)
    }

    /// Returns a program with arguments that starts another program in the network of a member.
    pub fn entrance(&self, member: usize) -> Vec<String> {
        ["ip", "netns", "exec"].map(String::from).into_iter().chain([self.namespace(member)]).collect()
    }

    /// Cuts two members off from each other.
    pub fn cut(&self, one: usize, other: usize) -> Result<()> {
        self.routes("add", one, other)
    }

    /// Undoes [`Self::cut`].
    pub fn join(&self, one: usize, other: usize) -> Result<()> {
        self.routes("del", one, other)
    }

    fn routes(&self, what: &str, one: usize, other: usize) -> Result<()> {
        for (from, to) in [(one, other), (other, one)] {
            let to = format!("{}/32", self.address(to));
            ip(&["-n", &self.namespace(from), "route", what, "blackhole", &to])?;
        }
        Ok(())
    }

    fn gateway(&self) -> String {
        format!("{}.1", subnet())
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
        // Each of them fails only if it was never made.
        for member in 0..self.members {
            let _ = ip(&["netns", "delete", &self.namespace(member)]);
        }
        let _ = ip(&["link", "delete", &self.bridge()]);
    }
}

/// Returns a subnet that differs between runs at the same time.
fn subnet() -> String {
    format!("10.213.{}", std::process::id() % 250)
}

fn ip(arguments: &[&str]) -> Result<()> {
    workspace::run(Command::new("ip").args(arguments))
}
