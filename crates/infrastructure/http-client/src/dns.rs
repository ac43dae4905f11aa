//! DNS lookups of SRV records (RFC 2782).

use std::io;

use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::RData;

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
    // Lookups are rare, and a new resolver follows changes of the file.
    let resolver =
        TokioResolver::builder_tokio().and_then(|builder| builder.build()).map_err(io::Error::other)?;
    lookup_with(&resolver, name).await
}

async fn lookup_with(resolver: &TokioResolver, name: &str) -> io::Result<Vec<SrvRecord>> {
    let lookup = match resolver.srv_lookup(name).await {
        Ok(lookup) => lookup,
        Err(error) if error.is_no_records_found() => return Ok(Vec::new()),
        Err(error) => return Err(io::Error::other(error)),
    };

    let records = lookup.answers().iter().filter_map(|record| match &record.data {
        RData::SRV(srv) => Some(SrvRecord { host: srv.target.to_ascii(), port: srv.port }),
        _ => None,
    });
    Ok(records.collect())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_resolver::config::{NameServerConfig, ResolverConfig};
    use hickory_resolver::proto::op::Message;
    use hickory_resolver::proto::rr::Record;
    use hickory_resolver::proto::rr::rdata::SRV;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, UdpSocket};

    use super::*;

    async fn respond_truncated(socket: UdpSocket) {
        let mut query = [0; 512];
        while let Ok((len, from)) = socket.recv_from(&mut query).await {
            let response = Message::from_vec(&query[..len]).unwrap().into_response().truncate();
            socket.send_to(&response.to_vec().unwrap(), from).await.unwrap();
        }
    }

    async fn respond_in_full(listener: TcpListener) {
        let (mut stream, _) = listener.accept().await.unwrap();
        while let Ok(len) = stream.read_u16().await {
            let mut query = vec![0; len.into()];
            stream.read_exact(&mut query).await.unwrap();

            let mut response = Message::from_vec(&query).unwrap().into_response();
            for port in 0..300 {
                let data = RData::SRV(SRV::new(0, 0, port, "a.skald.internal.".parse().unwrap()));
                response.add_answer(Record::from_rdata(response.queries[0].name().clone(), 9, data));
            }
            let response = response.to_vec().unwrap();
            stream.write_u16(response.len() as u16).await.unwrap();
            stream.write_all(&response).await.unwrap();
        }
    }

    #[tokio::test]
    async fn repeats_truncated_lookup_over_tcp() {
        let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut server = NameServerConfig::udp_and_tcp(Ipv4Addr::LOCALHOST.into());
        server.connections[0].port = udp.local_addr().unwrap().port();
        server.connections[1].port = tcp.local_addr().unwrap().port();
        let config = ResolverConfig::from_name_servers(vec![server]);
        let resolver = TokioResolver::builder_with_config(config, Default::default()).build().unwrap();

        let records = tokio::select! {
            records = lookup_with(&resolver, "_web._tcp.skald.internal.") => records.unwrap(),
            _ = futures::future::join(respond_truncated(udp), respond_in_full(tcp)) => panic!("the server has stopped"),
        };
        assert_eq!(records.len(), 300);
        assert_eq!(records[80], SrvRecord { host: "a.skald.internal.".into(), port: 80 });
    }
}
