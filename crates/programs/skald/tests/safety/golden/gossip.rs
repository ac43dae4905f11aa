//! A signed gossip packet with the state of a member.

use std::net::{SocketAddr, UdpSocket};

use super::*;

pub(super) const GOSSIP: Fixture = Fixture { name: "gossip", since: "0.4.0", write };

const PACKET_FILE: &str = "syn-ack.packet";
const MESSAGE_TYPE_OFFSET: usize = 3;
const MAX_PACKETS: usize = 500;
const SYN: u8 = 0;
const SYN_ACK: u8 = 1;

/// A member whose only seed is a socket of the test.
struct Member {
    server: Server,
    seed: UdpSocket,
    _data: TempDir,
}

impl Member {
    fn start(name: &str) -> Self {
        let seed = UdpSocket::bind("127.0.0.1:0").unwrap();
        seed.set_read_timeout(Some(crate::support::WAIT_TIMEOUT)).unwrap();
        let data = tempfile::tempdir().unwrap();
        // Members of different clusters refuse each other.
        write_file(&data.path().join("tables/_skald/cluster-id"), b"golden");
        let server = start_member(data.path(), name, &seed.local_addr().unwrap().to_string());
        Self { server, seed, _data: data }
    }

    /// Returns the member's next packet of a type, and its address.
    fn receive(&self, message_type: u8) -> (Vec<u8>, SocketAddr) {
        let mut buffer = vec![0; 1 << 16];
        for _ in 0..MAX_PACKETS {
            let (length, address) = self.seed.recv_from(&mut buffer).unwrap();
            if buffer[MESSAGE_TYPE_OFFSET] == message_type {
                return (buffer[..length].to_vec(), address);
            }
        }
        panic!("the member sends no packet of type {message_type}");
    }
}

/// A member responds to the SYN of one that does not know it with its entire state.
fn write(directory: &Path) {
    let (syn, _) = Member::start("other").receive(SYN);
    let member = Member::start("golden");
    let (_, address) = member.receive(SYN);

    member.seed.send_to(&syn, address).unwrap();
    let (syn_ack, _) = member.receive(SYN_ACK);
    write_file(&directory.join(PACKET_FILE), &syn_ack);
}

#[test]
fn discovers_member_from_its_packet() {
    for directory in GOSSIP.copies() {
        let member = Member::start("reader");
        let (_, address) = member.receive(SYN);
        member.seed.send_to(&fs::read(directory.path().join(PACKET_FILE)).unwrap(), address).unwrap();
        member.server.wait_for_body("/memberlist", "golden");

        let (_, body) = member.server.get_with_headers("/memberlist", &[("Accept", "application/json")]);
        let members: Value = serde_json::from_str(&body).unwrap();
        let expected =
            ["golden", "north", "distributor", "ingester", "querier", "query-frontend", "compactor", "ruler"];
        assert_contains(&members["members"][0].to_string(), &expected);
    }
}
