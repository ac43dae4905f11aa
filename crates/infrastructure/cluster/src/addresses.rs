//! Resolution of seed addresses and detection of the address to advertise.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{anyhow, bail};

/// Timeout of one DNS lookup.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of [`resolve`].
#[derive(Default)]
pub(crate) struct ResolvedSeeds {
    pub(crate) addresses: BTreeSet<SocketAddr>,
    /// One error per failed lookup.
    pub(crate) errors: Vec<anyhow::Error>,
}

/// Parses an entry of `memberlist.join_members` into `host:port`.
pub(crate) fn parse_seed(input: &str, default_port: u16) -> anyhow::Result<String> {
    let input = input.trim();
    if let Some((kind @ ("dnssrv" | "dnssrvnoa"), _)) = input.split_once('+') {
        bail!(
            "{input:?}: {kind}+ is not supported; use a host name that resolves to all members (dns+host:port)"
        );
    }

    let host = input.trim_prefix("dns+");
    if host.is_empty() || host.contains(['/', ' ']) {
        bail!("invalid address {input:?}: expected host:port");
    }

    if let Ok(ip) = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, default_port).to_string());
    }
    match host.rsplit_once(':') {
        None => Ok(format!("{host}:{default_port}")),
        Some((_, port)) if port.parse::<u16>().is_ok() => Ok(host.to_owned()),
        Some((_, port)) => Err(anyhow!("invalid port {port:?} in {input:?}")),
    }
}

/// Resolves `seeds`, each given as `host:port`.
pub(crate) async fn resolve(seeds: &[String]) -> ResolvedSeeds {
    let mut resolved = ResolvedSeeds::default();
    for seed in seeds {
        match tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(seed)).await {
            Ok(Ok(addresses)) => resolved.addresses.extend(addresses),
            Ok(Err(error)) => resolved.errors.push(anyhow!("{seed}: {error}")),
            Err(_) => resolved.errors.push(anyhow!("{seed}: DNS lookup timed out after {RESOLVE_TIMEOUT:?}")),
        }
    }
    resolved
}

/// Resolves `host`, an IP address or a host name, to its first address.
pub(crate) async fn resolve_ip(host: &str) -> anyhow::Result<IpAddr> {
    let unbracketed = host.trim_start_matches('[').trim_end_matches(']');
    if let Ok(ip) = unbracketed.parse() {
        return Ok(ip);
    }

    let mut addresses =
        tokio::net::lookup_host((unbracketed, 0)).await.map_err(|error| anyhow!("{host}: {error}"))?;
    let first = addresses.next().ok_or_else(|| anyhow!("{host} has no address"))?;
    Ok(first.ip())
}

/// Returns the source address of the route to `peers`, falling back to the default route. Sends no packets.
pub(crate) async fn outgoing_ip(peers: &BTreeSet<SocketAddr>) -> Option<IpAddr> {
    // An address reserved for documentation (RFC 5737). Connecting a UDP socket only looks up a route.
    let external = SocketAddr::from(([192, 0, 2, 1], 9));
    for peer in peers.iter().chain([&external]) {
        let wildcard: SocketAddr = if peer.is_ipv4() { ([0; 4], 0).into() } else { ([0u16; 8], 0).into() };
        let Ok(socket) = tokio::net::UdpSocket::bind(wildcard).await else { continue };
        if socket.connect(peer).await.is_ok()
            && let Ok(local) = socket.local_addr()
            && !local.ip().is_unspecified()
        {
            return Some(local.ip());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_seed_with_optional_port() {
        let check = |input: &str, expected: &str| {
            assert_eq!(parse_seed(input, 7946).unwrap(), expected, "{input}");
        };
        check("10.0.0.7", "10.0.0.7:7946");
        check("10.0.0.7:1", "10.0.0.7:1");
        check("loki-memberlist", "loki-memberlist:7946");
        check("dns+loki.default.svc:7947", "loki.default.svc:7947");
        check("::1", "[::1]:7946");
        check("[::1]:5", "[::1]:5");
        for invalid in ["", "dns+", "host:port", "dnssrv+_gossip._tcp.loki", "http://a:1"] {
            assert!(parse_seed(invalid, 7946).is_err(), "{invalid}");
        }
    }

    #[tokio::test]
    async fn outgoing_ip_follows_route_to_peer() {
        let peer = BTreeSet::from([SocketAddr::from(([127, 0, 0, 1], 7946))]);
        assert_eq!(outgoing_ip(&peer).await, Some(IpAddr::from([127, 0, 0, 1])));
    }
}
