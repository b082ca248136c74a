//! Queries the upstream resolvers of the node.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout, timeout_at};

use super::message::{QueryFormat, UpstreamQuery, UpstreamResponse};
use crate::auth::controller_link::random;
use crate::network::resolv_conf::ResolvConf;

/// Maximum number of resolvers for one query, as in C libraries (resolv.conf(5), MAXNS).
const RESOLVERS_MAX: usize = 3;
/// Time before the next resolver is tried. Clients wait 5 s.
const RESOLVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a resolver that did not respond is tried last.
const UNRESPONSIVE_PENALTY: Duration = Duration::from_secs(30);
/// The total time limit for a query, slightly shorter than the client's timeout. The last resolver may use all of the remaining time.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_millis(4_500);
/// When an unanswered query is sent again, counted from the first datagram.
const RESEND_DELAYS: [Duration; 3] = [
    Duration::from_millis(400),
    Duration::from_millis(1_200),
    Duration::from_millis(2_800),
];
/// From this resend on, queries have no OPT record, because some resolvers and firewalls drop EDNS (RFC 6891, section 6.2.2).
const FIRST_PLAIN_RESEND: usize = 1;
/// How long a resolver that answered only without EDNS is queried that way.
const NO_EDNS_PERIOD: Duration = Duration::from_secs(60);
/// Largest response by UDP. Some resolvers exceed the size that the query permits.
const RESPONSE_BYTES_MAX: usize = 4_096;
const PORT: u16 = 53;

/// The resolvers that resolv.conf currently lists.
#[derive(Debug)]
pub(super) struct Resolvers {
    file: PathBuf,
    /// This node's own DNS addresses. Forwarding to them would loop.
    own_addresses: Vec<IpAddr>,
    list: Mutex<ResolverList>,
}

#[derive(Debug, Default)]
struct ResolverList {
    /// Modification time and length of the file when it was read.
    stamp: Option<(SystemTime, u64)>,
    upstreams: Vec<Upstream>,
}

#[derive(Clone, Copy, Debug)]
struct Upstream {
    address: SocketAddr,
    /// Until this time, the resolver is queried after all others.
    unresponsive_until: Option<Instant>,
    /// Until this time, the resolver is queried without EDNS.
    no_edns_until: Option<Instant>,
}

impl Resolvers {
    pub(super) fn new(file: PathBuf, own: Vec<IpAddr>) -> Self {
        Self {
            file,
            own_addresses: own,
            list: Mutex::default(),
        }
    }

    /// Queries the resolvers in turn. Returns `None` if all of them fail.
    pub(super) async fn query(&self, query: &UpstreamQuery) -> Option<UpstreamResponse> {
        let deadline = Instant::now() + QUERY_TIMEOUT;
        let upstreams = self.ordered_upstreams();
        for (index, upstream) in upstreams.iter().enumerate() {
            let (resolver, now) = (upstream.address, Instant::now());
            let until = match index + 1 == upstreams.len() {
                true => deadline.max(now + RESOLVER_TIMEOUT),
                false => now + RESOLVER_TIMEOUT,
            };
            let is_plain = upstream.no_edns_until.is_some_and(|until| until > now) && !query.needs_edns();
            let first = if is_plain {
                QueryFormat::Plain
            } else {
                QueryFormat::Edns
            };
            let response = timeout_at(until, query_udp(resolver, query, first)).await;
            match response.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok((reply, format)) if reply.is_truncated() || reply.is_final() => {
                    if format != first {
                        self.update(resolver, |upstream| {
                            upstream.no_edns_until = Some(now + NO_EDNS_PERIOD)
                        });
                    }
                    if !reply.is_truncated() {
                        return Some(reply);
                    }
                    let whole = timeout(RESOLVER_TIMEOUT, query_tcp(resolver, query, format)).await;
                    // The truncated response is better than none, and it is marked as truncated.
                    let whole = whole.ok().and_then(Result::ok).filter(UpstreamResponse::is_final);
                    return Some(whole.unwrap_or(reply));
                }
                // This resolver failed; the next one may succeed.
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(%resolver, %error, "an upstream resolver does not respond");
                    self.update(resolver, |upstream| {
                        upstream.unresponsive_until = Some(Instant::now() + UNRESPONSIVE_PENALTY)
                    });
                }
            }
        }
        None
    }

    /// Returns the resolvers in the order of the file, with recently silent resolvers last.
    fn ordered_upstreams(&self) -> Vec<Upstream> {
        let mut list = self.list.lock().unwrap_or_else(PoisonError::into_inner);
        let stamp = fs::metadata(&self.file).and_then(|found| Ok((found.modified()?, found.len())));
        let stamp = stamp.ok();
        if stamp != list.stamp || list.upstreams.is_empty() {
            let bytes = fs::read(&self.file).unwrap_or_default();
            let text = String::from_utf8_lossy(&bytes);
            list.upstreams = self
                .parse_nameservers(&text)
                .into_iter()
                .map(|address| Upstream {
                    address,
                    unresponsive_until: None,
                    no_edns_until: None,
                })
                .collect();
            list.stamp = stamp;
        }
        let now = Instant::now();
        let mut all = list.upstreams.clone();
        all.sort_by_key(|upstream| upstream.unresponsive_until.is_some_and(|until| until > now));
        all
    }

    fn parse_nameservers(&self, text: &str) -> Vec<SocketAddr> {
        let mut servers = ResolvConf::parse(text).servers;
        if servers.is_empty() {
            // resolv.conf(5): without an entry, the local resolver is used.
            servers.push(Ipv4Addr::LOCALHOST.to_string());
        }
        let addresses = servers.iter().filter_map(|server| parse_server(server));
        let others = addresses.filter(|address| !self.own_addresses.contains(&address.ip()));
        others.take(RESOLVERS_MAX).collect()
    }

    fn update(&self, resolver: SocketAddr, change: impl FnMut(&mut Upstream)) {
        let mut list = self.list.lock().unwrap_or_else(PoisonError::into_inner);
        let found = list
            .upstreams
            .iter_mut()
            .filter(|upstream| upstream.address == resolver);
        found.for_each(change);
    }
}

/// Parses a `nameserver` value. A link-local IPv6 address has an interface, as in `fe80::1%eth0`.
fn parse_server(text: &str) -> Option<SocketAddr> {
    let Some((address, interface)) = text.split_once('%') else {
        return Some(SocketAddr::new(text.parse().ok()?, PORT));
    };
    let index = interface.parse().ok();
    let index = index.or_else(|| nix::net::if_::if_nametoindex(interface).ok())?;
    Some(SocketAddrV6::new(address.parse().ok()?, PORT, 0, index).into())
}

/// Queries one resolver by UDP until it responds. Returns the response, and whether the answered query had EDNS. Each query uses a new
/// socket, so that its port cannot be predicted. Datagrams that do not match the query are ignored.
async fn query_udp(
    resolver: SocketAddr,
    query: &UpstreamQuery,
    first: QueryFormat,
) -> io::Result<(UpstreamResponse, QueryFormat)> {
    let any: IpAddr = match resolver {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(resolver).await?;
    // Queries with and without EDNS have different ids, so that a late response is attributed to the right one.
    let edns_id = random() as u16;
    let id = |format: QueryFormat| {
        if format == QueryFormat::Edns {
            edns_id
        } else {
            !edns_id
        }
    };
    let (began, mut format, mut resent) = (Instant::now(), first, 0);
    let mut buffer = vec![0; RESPONSE_BYTES_MAX];
    socket.send(&query.encode(id(format), format)).await?;
    loop {
        let resend_at = began + RESEND_DELAYS.get(resent).copied().unwrap_or_default();
        tokio::select! {
            length = socket.recv(&mut buffer) => {
                let bytes = buffer.get(..length?).unwrap_or_default();
                let read = |sent| Some((UpstreamResponse::parse(bytes, query, id(sent))?, sent));
                match read(first).or_else(|| read(format)) {
                    None => continue,
                    Some((reply, QueryFormat::Edns)) if reply.rejects_edns() && !reply.is_truncated() => {
                        if format == QueryFormat::Plain {
                            continue;
                        }
                        format = QueryFormat::Plain;
                    }
                    Some(response) => return Ok(response),
                }
            }
            () = tokio::time::sleep_until(resend_at), if resent < RESEND_DELAYS.len() => {
                if resent >= FIRST_PLAIN_RESEND {
                    format = QueryFormat::Plain;
                }
                resent += 1;
            }
        }
        socket.send(&query.encode(id(format), format)).await?;
    }
}

/// Queries by TCP, for a response that does not fit a datagram (RFC 7766).
async fn query_tcp(
    resolver: SocketAddr,
    query: &UpstreamQuery,
    format: QueryFormat,
) -> io::Result<UpstreamResponse> {
    let mut stream = TcpStream::connect(resolver).await?;
    let id = random() as u16;
    let question = query.encode(id, format);
    let length = u16::try_from(question.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[length.to_be_bytes().as_slice(), &question].concat())
        .await?;
    let mut answer = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut answer).await?;
    UpstreamResponse::parse(&answer, query, id)
        .ok_or_else(|| io::Error::other("the response is malformed or does not match the query"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_local_resolver_keeps_its_interface() {
        for text in ["fe80::1%lo", "fe80::1%1"] {
            assert_eq!(parse_server(text), "[fe80::1%1]:53".parse().ok());
        }
        assert_eq!(parse_server("fe80::1%missing0"), None);
    }
}
