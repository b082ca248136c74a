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

use super::message::{Asked, Dialect, Heard};
use crate::link::random;
use crate::resolv_conf::ResolvConf;

/// Maximum number of resolvers for one query, as in C libraries (resolv.conf(5), MAXNS).
const RESOLVERS_MAX: usize = 3;
/// Time before the next resolver is tried. Clients wait 5 s.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long a resolver that did not respond is tried last.
const SILENCE: Duration = Duration::from_secs(30);
/// The last resolver may use the rest of this time, which ends shortly before the client gives up.
pub(super) const QUERY_MAX: Duration = Duration::from_millis(4_500);
/// When an unanswered query is sent again, counted from the first datagram.
const RESENDS: [Duration; 3] = [
    Duration::from_millis(400),
    Duration::from_millis(1_200),
    Duration::from_millis(2_800),
];
/// From this resend on, queries have no OPT record, because some resolvers and firewalls drop EDNS (RFC 6891, section 6.2.2).
const FIRST_PLAIN_RESEND: usize = 1;
/// How long a resolver that answered only without EDNS is queried that way.
const PLAIN: Duration = Duration::from_secs(60);
/// Largest response by UDP. Some resolvers exceed the size that the query permits.
const RESPONSE_BYTES_MAX: usize = 4_096;
const PORT: u16 = 53;

/// The resolvers that resolv.conf currently lists.
#[derive(Debug)]
pub(super) struct Resolvers {
    file: PathBuf,
    /// This node's own DNS addresses. Forwarding to them would loop.
    own: Vec<IpAddr>,
    seen: Mutex<Seen>,
}

#[derive(Debug, Default)]
struct Seen {
    /// Modification time and length of the file when it was read.
    stamp: Option<(SystemTime, u64)>,
    all: Vec<Upstream>,
}

#[derive(Clone, Copy, Debug)]
struct Upstream {
    address: SocketAddr,
    /// It is queried last until then.
    silent_until: Option<Instant>,
    /// It is queried without EDNS until then.
    plain_until: Option<Instant>,
}

impl Resolvers {
    pub(super) fn new(file: PathBuf, own: Vec<IpAddr>) -> Self {
        Self {
            file,
            own,
            seen: Mutex::default(),
        }
    }

    /// Queries the resolvers in turn. Returns `None` if all of them fail.
    pub(super) async fn ask(&self, asked: &Asked) -> Option<Heard> {
        let deadline = Instant::now() + QUERY_MAX;
        let upstreams = self.order();
        for (index, upstream) in upstreams.iter().enumerate() {
            let (resolver, now) = (upstream.address, Instant::now());
            let until = match index + 1 == upstreams.len() {
                true => deadline.max(now + PATIENCE),
                false => now + PATIENCE,
            };
            let is_plain = upstream.plain_until.is_some_and(|until| until > now) && !asked.needs_edns();
            let first = if is_plain { Dialect::Plain } else { Dialect::Edns };
            let response = timeout_at(until, by_datagram(resolver, asked, first)).await;
            match response.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok((heard, dialect)) if heard.is_cut() || heard.is_final() => {
                    if dialect != first {
                        self.update(resolver, |upstream| upstream.plain_until = Some(now + PLAIN));
                    }
                    if !heard.is_cut() {
                        return Some(heard);
                    }
                    let whole = timeout(PATIENCE, by_stream(resolver, asked, dialect)).await;
                    // The truncated response is better than none, and it is marked as truncated.
                    let whole = whole.ok().and_then(Result::ok).filter(Heard::is_final);
                    return Some(whole.unwrap_or(heard));
                }
                // This resolver failed; the next one may succeed.
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(%resolver, %error, "an upstream resolver does not respond");
                    self.update(resolver, |upstream| {
                        upstream.silent_until = Some(Instant::now() + SILENCE)
                    });
                }
            }
        }
        None
    }

    /// Returns the resolvers in the order of the file, with recently silent resolvers last.
    fn order(&self) -> Vec<Upstream> {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let stamp = fs::metadata(&self.file).and_then(|found| Ok((found.modified()?, found.len())));
        let stamp = stamp.ok();
        if stamp != seen.stamp || seen.all.is_empty() {
            let bytes = fs::read(&self.file).unwrap_or_default();
            let text = String::from_utf8_lossy(&bytes);
            seen.all = self
                .listed(&text)
                .into_iter()
                .map(|address| Upstream {
                    address,
                    silent_until: None,
                    plain_until: None,
                })
                .collect();
            seen.stamp = stamp;
        }
        let now = Instant::now();
        let mut all = seen.all.clone();
        all.sort_by_key(|upstream| upstream.silent_until.is_some_and(|until| until > now));
        all
    }

    fn listed(&self, text: &str) -> Vec<SocketAddr> {
        let mut servers = ResolvConf::read(text).servers;
        if servers.is_empty() {
            // resolv.conf(5): without an entry, the local resolver is used.
            servers.push(Ipv4Addr::LOCALHOST.to_string());
        }
        let addresses = servers.iter().filter_map(|server| parse_server(server));
        let others = addresses.filter(|address| !self.own.contains(&address.ip()));
        others.take(RESOLVERS_MAX).collect()
    }

    fn update(&self, resolver: SocketAddr, change: impl FnMut(&mut Upstream)) {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let found = seen
            .all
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

/// Queries one resolver by UDP until it responds, and returns the response with the dialect that it answers. Each query uses a new
/// socket, so that its port cannot be predicted. Datagrams that do not match the query are ignored.
async fn by_datagram(resolver: SocketAddr, asked: &Asked, first: Dialect) -> io::Result<(Heard, Dialect)> {
    let any: IpAddr = match resolver {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(resolver).await?;
    // One id for each dialect, so that a late response is attributed correctly.
    let edns_id = random() as u16;
    let id = |dialect: Dialect| {
        if dialect == Dialect::Edns {
            edns_id
        } else {
            !edns_id
        }
    };
    let (began, mut dialect, mut resent) = (Instant::now(), first, 0);
    let mut buffer = vec![0; RESPONSE_BYTES_MAX];
    socket.send(&asked.write(id(dialect), dialect)).await?;
    loop {
        let resend_at = began + RESENDS.get(resent).copied().unwrap_or_default();
        tokio::select! {
            length = socket.recv(&mut buffer) => {
                let bytes = buffer.get(..length?).unwrap_or_default();
                let read = |sent| Some((Heard::read(bytes, asked, id(sent))?, sent));
                match read(first).or_else(|| read(dialect)) {
                    None => continue,
                    Some((heard, Dialect::Edns)) if heard.rejects_edns() && !heard.is_cut() => {
                        if dialect == Dialect::Plain {
                            continue;
                        }
                        dialect = Dialect::Plain;
                    }
                    Some(response) => return Ok(response),
                }
            }
            () = tokio::time::sleep_until(resend_at), if resent < RESENDS.len() => {
                if resent >= FIRST_PLAIN_RESEND {
                    dialect = Dialect::Plain;
                }
                resent += 1;
            }
        }
        socket.send(&asked.write(id(dialect), dialect)).await?;
    }
}

/// Queries by TCP, for a response that does not fit a datagram (RFC 7766).
async fn by_stream(resolver: SocketAddr, asked: &Asked, dialect: Dialect) -> io::Result<Heard> {
    let mut stream = TcpStream::connect(resolver).await?;
    let id = random() as u16;
    let question = asked.write(id, dialect);
    let length = u16::try_from(question.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[length.to_be_bytes().as_slice(), &question].concat())
        .await?;
    let mut answer = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut answer).await?;
    Heard::read(&answer, asked, id)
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
