//! Serves DNS queries of this node's pods over UDP and TCP.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use domain::base::iana::Rcode;
use ipnet::Ipv4Net;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;

use super::datagrams::{QUERY_BYTES_MAX, ReceiveBuffer, send_batch};
use super::forward::{CachedResponse, Forwarder};
use super::message::{InvalidQuery, Query, UpstreamQuery};
use super::resolve::{Resolution, resolve_query};
use super::response_cache::ResponseCache;
use super::zone::Zone;
use crate::auth::controller_link::random;

/// The maximum number of queries that wait for upstream resolvers. Each needs a task and a few KiB.
const FORWARDED_MAX: usize = 1_000;
/// The same limit for one pod, so that a few pods cannot block all others.
const FORWARDED_PER_POD_MAX: usize = 200;
/// The maximum number of open TCP connections. Each needs a file descriptor.
const CONNECTIONS_MAX: usize = 500;
const CONNECTIONS_PER_POD_MAX: usize = 50;
/// The idle timeout of a connection (RFC 7766, section 6.2.3: a few seconds). It also limits the time to finish sending a query
/// or reading a response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after a socket error, which could otherwise repeat at once.
const ERROR_DELAY: Duration = Duration::from_millis(100);

/// The DNS server's shared state.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) zone: ArcSwap<Zone>,
    forwarder: Arc<Forwarder>,
    /// The allowed clients: this node's pods and the node itself.
    pods: Ipv4Net,
    own_addresses: Vec<IpAddr>,
    forwarded_queries: SlotLimiter,
    connections: SlotLimiter,
}

/// The handling of one query.
enum QueryAction {
    /// The response is sent at once.
    Respond(Bytes),
    /// The response is sent at once, and can be cached until the zone changes.
    RespondAndCache(Bytes),
    /// The query waits for the upstream resolvers.
    Forward {
        query: Query,
        aliases: Vec<String>,
        room: usize,
    },
    /// No response is sent.
    Ignore,
}

impl Server {
    pub(super) fn new(zone: Zone, forwarder: Forwarder, pods: Ipv4Net, own: Vec<IpAddr>) -> Self {
        Self {
            zone: ArcSwap::from_pointee(zone),
            forwarder: Arc::new(forwarder),
            pods,
            own_addresses: own,
            forwarded_queries: SlotLimiter::new(FORWARDED_MAX, FORWARDED_PER_POD_MAX),
            connections: SlotLimiter::new(CONNECTIONS_MAX, CONNECTIONS_PER_POD_MAX),
        }
    }

    /// Whether a client is allowed. The node's firewall rules also enforce this, but they can be missing briefly.
    fn is_allowed_client(&self, from: IpAddr) -> bool {
        match from {
            IpAddr::V4(address) if self.pods.contains(&address) => true,
            from => from.is_loopback() || self.own_addresses.contains(&from),
        }
    }

    /// Serves a UDP socket until the task is dropped.
    pub(super) async fn serve_udp(self: Arc<Self>, socket: Arc<UdpSocket>) {
        let (mut inbox, mut cache, mut answers) =
            (ReceiveBuffer::new(), ResponseCache::default(), Vec::new());
        loop {
            let questions = match inbox.receive(&socket).await {
                Ok(questions) => questions,
                Err(error) => {
                    tracing::debug!(%error, "failed to receive a DNS query");
                    tokio::time::sleep(ERROR_DELAY).await;
                    continue;
                }
            };
            let zone = self.zone.load_full();
            cache.set_zone(&zone);
            for (question, from) in questions {
                let pod = IpAddr::V4(*from.ip());
                if !self.is_allowed_client(pod) {
                    continue;
                }
                let again = cache.get(question).map(QueryAction::Respond);
                match again.unwrap_or_else(|| self.handle_query(question, &zone, None)) {
                    QueryAction::Ignore => {}
                    QueryAction::Respond(reply) => answers.push((reply, from)),
                    QueryAction::RespondAndCache(reply) => {
                        cache.insert(question, &reply);
                        answers.push((reply, from));
                    }
                    QueryAction::Forward {
                        query,
                        aliases,
                        room: size_limit,
                    } => {
                        let (server, socket) = (Arc::clone(&self), Arc::clone(&socket));
                        tokio::spawn(async move {
                            let reply = server.forward(&query, aliases, size_limit, pod).await;
                            send_batch(&socket, &[(reply, from)]).await;
                        });
                    }
                }
            }
            send_batch(&socket, &answers).await;
            answers.clear();
            // Yielding lets Service updates and upstream responses through during a flood.
            tokio::task::yield_now().await;
        }
    }

    /// Accepts TCP connections until the task is dropped.
    pub(super) async fn serve_tcp(self: Arc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, from)) if self.is_allowed_client(from.ip()) => {
                    let server = Arc::clone(&self);
                    tokio::spawn(async move {
                        if let Err(error) = server.serve_connection(stream, from.ip()).await {
                            tracing::debug!(%error, %from, "a DNS connection failed");
                        }
                    });
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(%error, "failed to accept a DNS connection");
                    tokio::time::sleep(ERROR_DELAY).await;
                }
            }
        }
    }

    async fn serve_connection(&self, mut stream: TcpStream, from: IpAddr) -> io::Result<()> {
        let Some(_slot) = self.connections.acquire(from) else {
            return Ok(());
        };
        loop {
            // The client has closed the connection or is idle.
            let Ok(Ok(length)) = timeout(IDLE_TIMEOUT, stream.read_u16()).await else {
                return Ok(());
            };
            let mut question = vec![0; usize::from(length)];
            if question.len() > QUERY_BYTES_MAX {
                return Ok(());
            }
            timeout(IDLE_TIMEOUT, stream.read_exact(&mut question)).await??;
            let step = self.handle_query(&question, &self.zone.load(), Some(usize::from(u16::MAX)));
            let reply = match step {
                QueryAction::Ignore => return Ok(()),
                QueryAction::Respond(reply) | QueryAction::RespondAndCache(reply) => reply,
                QueryAction::Forward {
                    query,
                    aliases,
                    room: size_limit,
                } => self.forward(&query, aliases, size_limit, from).await,
            };
            let length = u16::try_from(reply.len()).map_err(io::Error::other)?;
            let whole = [length.to_be_bytes().as_slice(), &reply].concat();
            timeout(IDLE_TIMEOUT, stream.write_all(&whole)).await??;
        }
    }

    /// Starts handling a query. `size_limit` limits the response's size; for UDP it is `None`, and the query sets the limit.
    fn handle_query(&self, bytes: &[u8], zone: &Zone, size_limit: Option<usize>) -> QueryAction {
        let query = match Query::parse(bytes) {
            Ok(query) => query,
            Err(InvalidQuery::ErrorResponse(reply)) => return QueryAction::Respond(reply),
            Err(InvalidQuery::Ignored) => return QueryAction::Ignore,
        };
        let size_limit = size_limit.unwrap_or_else(|| query.udp_size_limit());
        match resolve_query(&query, zone, random()) {
            Resolution::Local(reply) if reply.records.len() < 2 => {
                QueryAction::RespondAndCache(query.local_response(&reply, &zone.config, size_limit))
            }
            // Not cached, because the order of the records is random.
            Resolution::Local(reply) => {
                QueryAction::Respond(query.local_response(&reply, &zone.config, size_limit))
            }
            Resolution::Forward { aliases } => match UpstreamQuery::from_query(&query, aliases.last()) {
                None => QueryAction::Respond(query.error_response(Rcode::SERVFAIL)),
                Some(upstream_query) => match self.forwarder.cached(&upstream_query) {
                    Some(cached) => {
                        QueryAction::Respond(response_from_cache(&query, &aliases, &cached, size_limit))
                    }
                    None => QueryAction::Forward {
                        query,
                        aliases,
                        room: size_limit,
                    },
                },
            },
        }
    }

    async fn forward(&self, query: &Query, aliases: Vec<String>, size_limit: usize, from: IpAddr) -> Bytes {
        let cached = match (
            self.forwarded_queries.acquire(from),
            UpstreamQuery::from_query(query, aliases.last()),
        ) {
            (Some(_slot), Some(upstream_query)) => self.forwarder.resolve(&upstream_query).await,
            _ => None,
        };
        match cached {
            Some(cached) => response_from_cache(query, &aliases, &cached, size_limit),
            None => query.error_response(Rcode::SERVFAIL),
        }
    }
}

fn response_from_cache(
    query: &Query,
    aliases: &[String],
    cached: &CachedResponse,
    size_limit: usize,
) -> Bytes {
    query.forwarded_response(aliases, &cached.response, cached.age(), size_limit)
}

/// A counter of slots, with a total limit and a limit per client.
#[derive(Debug)]
struct SlotLimiter {
    total_max: usize,
    per_client_max: usize,
    usage: Mutex<SlotUsage>,
}

#[derive(Debug, Default)]
struct SlotUsage {
    total: usize,
    by_client: HashMap<IpAddr, usize>,
}

/// One slot, which is released when it is dropped.
struct SlotGuard<'a> {
    limiter: &'a SlotLimiter,
    client: IpAddr,
}

impl SlotLimiter {
    fn new(most: usize, most_each: usize) -> Self {
        Self {
            total_max: most,
            per_client_max: most_each,
            usage: Mutex::default(),
        }
    }

    fn acquire(&self, by: IpAddr) -> Option<SlotGuard<'_>> {
        let mut usage = self.usage.lock().unwrap_or_else(PoisonError::into_inner);
        let own = usage.by_client.get(&by).copied().unwrap_or_default();
        if usage.total >= self.total_max || own >= self.per_client_max {
            return None;
        }
        usage.total += 1;
        usage.by_client.insert(by, own + 1);
        Some(SlotGuard {
            limiter: self,
            client: by,
        })
    }
}

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        let mut usage = self.limiter.usage.lock().unwrap_or_else(PoisonError::into_inner);
        usage.total -= 1;
        if let Some(own) = usage.by_client.get_mut(&self.client) {
            *own -= 1;
            if *own == 0 {
                usage.by_client.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_limited_per_client_and_released_on_drop() {
        let limiter = SlotLimiter::new(3, 2);
        let [one, other] = [1, 2].map(|last| IpAddr::from([10, 244, 1, last]));
        let first = limiter.acquire(one);
        let _second = limiter.acquire(one);
        assert!(first.is_some() && limiter.acquire(one).is_none());
        let _third = limiter.acquire(other);
        assert!(limiter.acquire(other).is_none(), "the total limit is three");
        drop(first);
        assert!(limiter.acquire(other).is_some());
        assert_eq!(limiter.usage.lock().unwrap().by_client.len(), 2);
    }
}
