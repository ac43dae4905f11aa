//! Attacks on the gossip port by a peer that is not a cluster member.

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use skald_harness::random::Random;

use super::Attack;
use super::target::Target;

pub(super) const ATTACKS: &[Attack] = &[
    Attack { name: "gossip-malformed", config: MEMBER_CONFIG, run: malformed },
    Attack { name: "gossip-without-key", config: MEMBER_CONFIG_WITH_KEY, run: without_key },
];

const MEMBER_CONFIG: &str = "
common: {replication_factor: 1}
server: {grpc_listen_port: {grpc}}
memberlist: {bind_port: {gossip}, join_members: ['127.0.0.1:{gossip}']}
";

const MEMBER_CONFIG_WITH_KEY: &str = "
common: {replication_factor: 1}
server: {grpc_listen_port: {grpc}}
memberlist: {bind_port: {gossip}, join_members: ['127.0.0.1:{gossip}'], gossip_key_file: '{directory}/gossip.key'}
";

/// The message that opens a gossip exchange (SYN), listing no members, for the unnamed cluster. Every packet
/// starts with a two-byte magic number, the protocol version and the message type.
const SYN: &[u8] = b"\x53\xb0\x01\x00\x00\x06\x00skald/";

/// Sends random packets, truncated packets, and decompression bombs that expand to 200 MB.
fn malformed(target: &Target) -> Result<()> {
    let socket = socket()?;
    let mut random = Random::new(1, 1);
    let bomb = decompression_bomb();

    for i in 0..40_000 {
        // Mix valid SYNs, bombs and random bytes. Then give some a plausible header, and truncate a third.
        let mut packet = match i % 4 {
            0 => SYN.to_vec(),
            1 if i % 40 == 1 => bomb.clone(),
            _ => (0..random.within(0..400)).map(|_| random.next() as u8).collect(),
        };
        if i % 8 > 2 && packet.len() > 8 {
            packet[..4].copy_from_slice(&[0x53, 0xb0, (i % 2) as u8, (i % 5) as u8]);
        }
        if i % 3 == 0 {
            packet.truncate(random.within(0..packet.len() as u64 + 1) as usize);
        }

        // The kernel silently drops packets that the receiver does not read in time.
        socket.send_to(&packet, target.gossip).context("failed to send a packet")?;
    }
    Ok(())
}

/// Returns a packet header followed by as many compressed blocks as fit into 60 KB.
fn decompression_bomb() -> Vec<u8> {
    /// A zstd frame that expands to 64 KB of zeros by run-length encoding.
    const BLOCK: &[u8] = b"\x28\xb5\x2f\xfd\xa0\xff\xff\x00\x00\xfb\xff\x07\x00";

    let mut bomb = vec![0x53, 0xb0, 1, 0];
    while bomb.len() < 60_000 {
        // Each block is preceded by a byte that marks it as compressed and by its 16-bit length.
        bomb.extend_from_slice(&[1, BLOCK.len() as u8, 0]);
        bomb.extend_from_slice(BLOCK);
    }
    // A zero byte ends the list.
    bomb.push(0);
    bomb
}

/// A SYN that is not authenticated with the gossip key must get no response.
fn without_key(target: &Target) -> Result<()> {
    let socket = socket()?;
    socket.send_to(SYN, target.gossip).context("failed to send a packet")?;
    match socket.recv(&mut [0; 65_507]) {
        Ok(len) => bail!("expected no response, got {len} bytes"),
        Err(_) => Ok(()),
    }
}

fn socket() -> Result<UdpSocket> {
    let socket = UdpSocket::bind("127.0.0.1:0").context("failed to bind a UDP socket")?;
    socket.set_read_timeout(Some(Duration::from_secs(1))).context("failed to set a timeout")?;
    Ok(socket)
}
