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

use super::answer::{Answer, answer};
use super::datagrams::{Inbox, QUESTION_BYTES_MAX, send};
use super::forward::{Forwarder, Known};
use super::message::{Asked, Query, Unreadable};
use super::said::Said;
use super::zone::Zone;
use crate::link::random;

/// Queries that wait for upstream resolvers. Each needs a task and a few KiB.
const WAITING_MAX: usize = 1_000;
/// The same limit for one pod, so that a few pods cannot block all others.
const WAITING_EACH_MAX: usize = 200;
/// Open TCP connections. Each needs a file descriptor.
const CONNECTIONS_MAX: usize = 500;
const CONNECTIONS_EACH_MAX: usize = 50;
/// The idle timeout of a connection (RFC 7766, section 6.2.3: a few seconds). It also limits the time to finish sending a query
/// or reading a response.
const IDLE: Duration = Duration::from_secs(10);
/// Pause after a socket error, which could otherwise repeat at once.
const PAUSE: Duration = Duration::from_millis(100);

/// The DNS server's shared state.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) zone: ArcSwap<Zone>,
    forwarder: Arc<Forwarder>,
    /// The allowed clients: this node's pods and the node itself.
    pods: Ipv4Net,
    own: Vec<IpAddr>,
    waiting: Places,
    connections: Places,
}

/// The handling of one query.
enum Step {
    /// The response is sent at once.
    Told(Bytes),
    /// The response is sent at once, and can be cached until the zone changes.
    Lasting(Bytes),
    /// The query waits for the upstream resolvers.
    Waits {
        query: Query,
        aliases: Vec<String>,
        room: usize,
    },
    /// No response is sent.
    Ignored,
}

impl Server {
    pub(super) fn new(zone: Zone, forwarder: Forwarder, pods: Ipv4Net, own: Vec<IpAddr>) -> Self {
        Self {
            zone: ArcSwap::from_pointee(zone),
            forwarder: Arc::new(forwarder),
            pods,
            own,
            waiting: Places::new(WAITING_MAX, WAITING_EACH_MAX),
            connections: Places::new(CONNECTIONS_MAX, CONNECTIONS_EACH_MAX),
        }
    }

    /// Whether a client is allowed. The node's firewall rules also enforce this, but they can be missing briefly.
    fn knows(&self, from: IpAddr) -> bool {
        match from {
            IpAddr::V4(address) if self.pods.contains(&address) => true,
            from => from.is_loopback() || self.own.contains(&from),
        }
    }

    /// Serves a UDP socket until the task is dropped.
    pub(super) async fn datagrams(self: Arc<Self>, socket: Arc<UdpSocket>) {
        let (mut inbox, mut said, mut answers) = (Inbox::new(), Said::default(), Vec::new());
        loop {
            let questions = match inbox.receive(&socket).await {
                Ok(questions) => questions,
                Err(error) => {
                    tracing::debug!(%error, "failed to receive a DNS query");
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            };
            let zone = self.zone.load_full();
            said.follow(&zone);
            for (question, from) in questions {
                let pod = IpAddr::V4(*from.ip());
                if !self.knows(pod) {
                    continue;
                }
                let again = said.again(question).map(Step::Told);
                match again.unwrap_or_else(|| self.begin(question, &zone, None)) {
                    Step::Ignored => {}
                    Step::Told(reply) => answers.push((reply, from)),
                    Step::Lasting(reply) => {
                        said.keep(question, &reply);
                        answers.push((reply, from));
                    }
                    Step::Waits { query, aliases, room } => {
                        let (server, socket) = (Arc::clone(&self), Arc::clone(&socket));
                        tokio::spawn(async move {
                            let reply = server.ask(&query, aliases, room, pod).await;
                            send(&socket, &[(reply, from)]).await;
                        });
                    }
                }
            }
            send(&socket, &answers).await;
            answers.clear();
            // Yielding lets Service updates and upstream responses through during a flood.
            tokio::task::yield_now().await;
        }
    }

    /// Accepts TCP connections until the task is dropped.
    pub(super) async fn streams(self: Arc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, from)) if self.knows(from.ip()) => {
                    let server = Arc::clone(&self);
                    tokio::spawn(async move {
                        if let Err(error) = server.stream(stream, from.ip()).await {
                            tracing::debug!(%error, %from, "a DNS connection failed");
                        }
                    });
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(%error, "failed to accept a DNS connection");
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }

    async fn stream(&self, mut stream: TcpStream, from: IpAddr) -> io::Result<()> {
        let Some(_place) = self.connections.take(from) else {
            return Ok(());
        };
        loop {
            // The client has closed the connection or is idle.
            let Ok(Ok(length)) = timeout(IDLE, stream.read_u16()).await else {
                return Ok(());
            };
            let mut question = vec![0; usize::from(length)];
            if question.len() > QUESTION_BYTES_MAX {
                return Ok(());
            }
            timeout(IDLE, stream.read_exact(&mut question)).await??;
            let step = self.begin(&question, &self.zone.load(), Some(usize::from(u16::MAX)));
            let reply = match step {
                Step::Ignored => return Ok(()),
                Step::Told(reply) | Step::Lasting(reply) => reply,
                Step::Waits { query, aliases, room } => self.ask(&query, aliases, room, from).await,
            };
            let length = u16::try_from(reply.len()).map_err(io::Error::other)?;
            let whole = [length.to_be_bytes().as_slice(), &reply].concat();
            timeout(IDLE, stream.write_all(&whole)).await??;
        }
    }

    /// Starts handling a query. `room` limits the response's size; for UDP it is `None`, and the query sets the limit.
    fn begin(&self, bytes: &[u8], zone: &Zone, room: Option<usize>) -> Step {
        let query = match Query::read(bytes) {
            Ok(query) => query,
            Err(Unreadable::Answered(reply)) => return Step::Told(reply),
            Err(Unreadable::Ignored) => return Step::Ignored,
        };
        let room = room.unwrap_or_else(|| query.room());
        match answer(&query, zone, random()) {
            Answer::Own(reply) if reply.records.len() < 2 => {
                Step::Lasting(query.reply(&reply, &zone.facts, room))
            }
            // Not cached, because the order of the records is random.
            Answer::Own(reply) => Step::Told(query.reply(&reply, &zone.facts, room)),
            Answer::Elsewhere { aliases } => match Asked::of(&query, aliases.last()) {
                None => Step::Told(query.failure(Rcode::SERVFAIL)),
                Some(asked) => match self.forwarder.recall(&asked) {
                    Some(known) => Step::Told(passed_on(&query, &aliases, &known, room)),
                    None => Step::Waits { query, aliases, room },
                },
            },
        }
    }

    async fn ask(&self, query: &Query, aliases: Vec<String>, room: usize, from: IpAddr) -> Bytes {
        let known = match (self.waiting.take(from), Asked::of(query, aliases.last())) {
            (Some(_place), Some(asked)) => self.forwarder.ask(&asked).await,
            _ => None,
        };
        match known {
            Some(known) => passed_on(query, &aliases, &known, room),
            None => query.failure(Rcode::SERVFAIL),
        }
    }
}

fn passed_on(query: &Query, aliases: &[String], known: &Known, room: usize) -> Bytes {
    query.pass_on(aliases, &known.heard, known.age(), room)
}

/// A counter of slots, with a total limit and a limit per client.
#[derive(Debug)]
struct Places {
    most: usize,
    most_each: usize,
    taken: Mutex<Taken>,
}

#[derive(Debug, Default)]
struct Taken {
    all: usize,
    by: HashMap<IpAddr, usize>,
}

/// One slot, which is released when it is dropped.
struct Place<'a> {
    places: &'a Places,
    by: IpAddr,
}

impl Places {
    fn new(most: usize, most_each: usize) -> Self {
        Self {
            most,
            most_each,
            taken: Mutex::default(),
        }
    }

    fn take(&self, by: IpAddr) -> Option<Place<'_>> {
        let mut taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        let own = taken.by.get(&by).copied().unwrap_or_default();
        if taken.all >= self.most || own >= self.most_each {
            return None;
        }
        taken.all += 1;
        taken.by.insert(by, own + 1);
        Some(Place { places: self, by })
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut taken = self.places.taken.lock().unwrap_or_else(PoisonError::into_inner);
        taken.all -= 1;
        if let Some(own) = taken.by.get_mut(&self.by) {
            *own -= 1;
            if *own == 0 {
                taken.by.remove(&self.by);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_takes_all_places_and_each_comes_back() {
        let places = Places::new(3, 2);
        let [one, other] = [1, 2].map(|last| IpAddr::from([10, 244, 1, last]));
        let first = places.take(one);
        let _second = places.take(one);
        assert!(first.is_some() && places.take(one).is_none());
        let _third = places.take(other);
        assert!(places.take(other).is_none(), "the total limit is three");
        drop(first);
        assert!(places.take(other).is_some());
        assert_eq!(places.taken.lock().unwrap().by.len(), 2);
    }
}
