//! Minimal DNS client for SRV lookups (RFC 2782) over UDP.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::net::UdpSocket;

/// Timeout per nameserver.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

const TYPE_SRV: u16 = 33;

/// The target of an SRV record. Priority and weight are ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SrvRecord {
    /// The fully qualified host name, with a trailing dot.
    pub host: String,
    /// The port.
    pub port: u16,
}

/// Looks up the SRV records of `name`, using the nameservers and search domains in `/etc/resolv.conf`.
/// Returns an empty list if the name does not exist.
///
/// # Errors
/// Fails if `/etc/resolv.conf` is unreadable, or if nothing was found and a lookup failed on all nameservers.
pub async fn lookup_srv(name: &str) -> io::Result<Vec<SrvRecord>> {
    let resolv_conf = fs::read_to_string("/etc/resolv.conf")?;
    let mut result = Ok(vec![]);
    for name in candidate_names(&resolv_conf, name) {
        match query_nameservers(&resolv_conf, &name).await {
            Ok(records) if records.is_empty() => {}
            Ok(records) => return Ok(records),
            Err(error) => result = Err(error),
        }
    }
    result
}

/// Returns `name`, followed by `name` in each search domain unless it is fully qualified.
fn candidate_names(resolv_conf: &str, name: &str) -> Vec<String> {
    let domains = resolv_conf.lines().filter_map(|line| line.strip_prefix("search ")).next_back();
    let domains = domains.filter(|_| !name.ends_with('.')).unwrap_or_default().split_whitespace();
    std::iter::once(name.to_owned()).chain(domains.map(|domain| format!("{name}.{domain}"))).collect()
}

/// Queries the nameservers in order and returns the first successful response.
async fn query_nameservers(resolv_conf: &str, name: &str) -> io::Result<Vec<SrvRecord>> {
    let servers =
        resolv_conf.lines().filter_map(|line| line.strip_prefix("nameserver")?.trim().parse::<IpAddr>().ok());
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "no nameserver in /etc/resolv.conf");
    for server in servers {
        match tokio::time::timeout(QUERY_TIMEOUT, query_nameserver(SocketAddr::new(server, 53), name)).await {
            Ok(Ok(records)) => return Ok(records),
            Ok(Err(error)) => last_error = error,
            Err(_) => {
                last_error = io::Error::new(io::ErrorKind::TimedOut, format!("no response from {server}"))
            }
        }
    }
    Err(last_error)
}

async fn query_nameserver(server: SocketAddr, name: &str) -> io::Result<Vec<SrvRecord>> {
    let local_address = if server.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" };
    let socket = UdpSocket::bind(local_address).await?;
    socket.connect(server).await?;
    let id = skald_runtime::random() as u16;
    socket.send(&encode_query(id, name)).await?;
    let mut response = vec![0; 4096];
    loop {
        let len = socket.recv(&mut response).await?;
        if response[..len].starts_with(&id.to_be_bytes()) {
            let parsed = parse_response(&response[..len]);
            return parsed
                .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "malformed DNS response"))?;
        }
    }
}

/// Encodes an SRV query for `name` (RFC 1035, section 4.1).
fn encode_query(id: u16, name: &str) -> Vec<u8> {
    let mut out = id.to_be_bytes().to_vec();
    // Header: recursion desired, one question, one additional record.
    out.extend([1, 0, 0, 1, 0, 0, 0, 0, 0, 1]);
    for label in name.trim_end_matches('.').split('.') {
        let label = &label.as_bytes()[..label.len().min(63)];
        out.push(label.len() as u8);
        out.extend(label);
    }
    out.push(0);
    out.extend(TYPE_SRV.to_be_bytes());
    // Class `IN`.
    out.extend([0, 1]);
    // EDNS(0) OPT record (RFC 6891): root name, type 41, UDP payload size 4096.
    out.extend([0, 0, 41, 16, 0, 0, 0, 0, 0, 0, 0]);
    out
}

/// Parses a DNS response. Returns `None` if truncated or malformed. `NXDOMAIN` (code 3) yields no records.
fn parse_response(response: &[u8]) -> Option<io::Result<Vec<SrvRecord>>> {
    let read_u16 =
        |offset: usize| Some(u16::from_be_bytes([*response.get(offset)?, *response.get(offset + 1)?]));
    // The response code is the low four bits of the flags.
    match response.get(3)? & 15 {
        0 => {}
        3 => return Some(Ok(vec![])),
        code => return Some(Err(io::Error::other(format!("nameserver returned error code {code}")))),
    }
    let (question_count, answer_count) = (read_u16(4)?, read_u16(6)?);
    // Skip the header, then each question: a name, a 2-byte type and a 2-byte class.
    let mut offset = 12;
    for _ in 0..question_count {
        offset = parse_name(response, offset)?.1 + 4;
    }
    let mut records = vec![];
    for _ in 0..answer_count {
        offset = parse_name(response, offset)?.1;
        // The name is followed by the type (2 bytes), class (2), TTL (4) and data length (2).
        let (record_type, len) = (read_u16(offset)?, usize::from(read_u16(offset + 8)?));
        offset += 10;
        // SRV data: priority, weight and port (2 bytes each), then the target name.
        if record_type == TYPE_SRV {
            records
                .push(SrvRecord { port: read_u16(offset + 4)?, host: parse_name(response, offset + 6)?.0 });
        }
        offset += len;
    }
    Some(Ok(records))
}

/// Parses a domain name, following compression pointers. Returns the name and the offset after it.
fn parse_name(response: &[u8], mut offset: usize) -> Option<(String, usize)> {
    let (mut name, mut end) = (String::new(), None);
    // Each iteration reads a label or a pointer. The bound stops pointer loops; no valid name reaches it.
    for _ in 0..256 {
        match usize::from(*response.get(offset)?) {
            0 => return Some((name, end.unwrap_or(offset + 1))),
            len @ 1..64 => {
                name.push_str(&String::from_utf8_lossy(response.get(offset + 1..offset + 1 + len)?));
                name.push('.');
                offset += 1 + len;
            }
            // A pointer: two marker bits and a 14-bit offset.
            high => {
                end = end.or(Some(offset + 2));
                offset = (high & 63) << 8 | usize::from(*response.get(offset + 1)?);
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_search_domains() {
        let resolv_conf = "nameserver 10.0.0.10\nsearch svc.cluster.local cluster.local\noptions ndots:5\n";
        let names = ["_web._tcp.a", "_web._tcp.a.svc.cluster.local", "_web._tcp.a.cluster.local"];
        assert_eq!(candidate_names(resolv_conf, names[0]), names);
        assert_eq!(candidate_names(resolv_conf, "_web._tcp.a."), ["_web._tcp.a."]);
        assert_eq!(candidate_names("", "x"), ["x"]);
    }

    #[test]
    fn parses_srv_response() {
        let query = encode_query(7, "_http._tcp.x.org");
        // Turn the query into a response: drop the 11-byte OPT record and set the answer count to 1.
        let mut response = query[..query.len() - 11].to_vec();
        response[7] = 1;
        // Pointer to the question name, type, class, TTL, length; then priority, weight, port and a target in
        // `x.org`.
        response
            .extend([0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 9, 0, 10, 0, 1, 0, 1, 0x1f, 0x90, 1, b'a', 0xc0, 23]);
        let record = SrvRecord { host: "a.x.org.".into(), port: 8080 };
        assert_eq!(parse_response(&response).unwrap().unwrap(), [record]);
        assert!((0..response.len()).all(|len| parse_response(&response[..len]).is_none()));
    }
}
