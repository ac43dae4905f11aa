//! Packets for a member of a cluster, from somebody who is none.

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use skald_harness::random::Random;

use super::Attack;
use super::target::Target;

/// The attacks of this module.
pub(super) const ATTACKS: &[Attack] = &[
    Attack { name: "gossip-malformed", config: MEMBER, run: malformed },
    Attack { name: "gossip-without-key", config: MEMBER_WITH_KEY, run: without_key },
];

const MEMBER: &str = "
common: {replication_factor: 1}
server: {grpc_listen_port: {grpc}}
memberlist: {bind_port: {gossip}, join_members: ['127.0.0.1:{gossip}']}
";

const MEMBER_WITH_KEY: &str = "
common: {replication_factor: 1}
server: {grpc_listen_port: {grpc}}
memberlist: {bind_port: {gossip}, join_members: ['127.0.0.1:{gossip}'], gossip_key_file: '{directory}/gossip.key'}
";

/// A greeting of a member that knows nobody, for the cluster without a name.
const GREETING: &[u8] = b"\x53\xb0\x01\x00\x00\x06\x00skald/";

/// Sends packets of all kinds: random ones, cut ones, and such that inflate to 200 MB.
fn malformed(target: &Target) -> Result<()> {
    let socket = socket()?;
    let mut random = Random::new(1, 1);
    // 64 KB of zeros in each block: a frame that repeats one byte.
    let block = b"\x28\xb5\x2f\xfd\xa0\xff\xff\x00\x00\xfb\xff\x07\x00";
    let mut bomb = vec![0x53, 0xb0, 1, 0];
    while bomb.len() < 60_000 {
        bomb.extend_from_slice(&[1, block.len() as u8, 0]);
        bomb.extend_from_slice(block);
    }
    bomb.push(0);
    for number in 0..40_000 {
        let mut packet = match number % 4 {
            0 => GREETING.to_vec(),
            1 if number % 40 == 1 => bomb.clone(),
            _ => (0..random.within(0..400)).map(|_| random.next() as u8).collect(),
        };
        if number % 8 > 2 && packet.len() > 8 {
            packet[..4].copy_from_slice(&[0x53, 0xb0, (number % 2) as u8, (number % 5) as u8]);
        }
        if number % 3 == 0 {
            packet.truncate(random.within(0..packet.len() as u64 + 1) as usize);
        }
        // The kernel drops what the receiver does not take in time; that is an error for nobody.
        socket.send_to(&packet, target.gossip()).context("failed to send a packet")?;
    }
    Ok(())
}

/// A greeting must draw no answer.
fn without_key(target: &Target) -> Result<()> {
    let socket = socket()?;
    socket.send_to(GREETING, target.gossip()).context("failed to send a packet")?;
    match socket.recv(&mut [0; 65_507]) {
        Ok(len) => bail!("{len} bytes came back"),
        Err(_) => Ok(()),
    }
}

fn socket() -> Result<UdpSocket> {
    let socket = UdpSocket::bind("127.0.0.1:0").context("no socket")?;
    socket.set_read_timeout(Some(Duration::from_secs(1))).context("failed to set a timeout")?;
    Ok(socket)
}
