//! Tests the whole DNS server with real sockets, in isolated network namespaces.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use domain::base::iana::{Class, Rcode, Rtype};
use domain::base::{Message, MessageBuilder, Ttl};
use domain::rdata::A;
use nix::sched::CloneFlags;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket, UnixStream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::records::{encode_query, endpoint, records, services, view};
use crate::items::ClusterItems;
use crate::network::dns::control::Client;
use crate::network::dns::daemon::Daemon;
use crate::network::dns::{DnsConfig, Supervisor};

const SERVER: (Ipv4Addr, u16) = (Ipv4Addr::new(10, 244, 1, 1), 53);
const SHARED: (Ipv4Addr, u16) = (Ipv4Addr::new(10, 96, 0, 10), 53);

/// A node's DNS server, in the thread's network namespace.
struct TestServer {
    services: watch::Sender<Arc<ClusterItems>>,
    applied: watch::Receiver<u64>,
    _resolvers: tempfile::NamedTempFile,
}

/// Runs a test in a network namespace that has only loopback, with a paused clock.
fn in_isolated_netns<F: Future<Output = ()>>(name: &str, work: impl FnOnce() -> F + Send + 'static) {
    if !nix::unistd::geteuid().is_root() {
        testkit::skip(name, "needs root");
        return;
    }
    let thread = std::thread::spawn(move || {
        nix::sched::unshare(CloneFlags::CLONE_NEWNET).unwrap();
        sys::socket::loopback_up().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build();
        runtime.unwrap().block_on(run_with_manual_clock(work()));
    });
    thread.join().unwrap();
}

/// Polls many times before advancing the clock. Tokio's auto-advance would skip time while a datagram is in flight.
async fn run_with_manual_clock(work: impl Future<Output = ()>) {
    let mut work = std::pin::pin!(work);
    loop {
        for _ in 0..500 {
            tokio::select! {
                biased;
                () = &mut work => return,
                () = tokio::task::yield_now() => {}
            }
        }
        tokio::time::advance(Duration::from_millis(50)).await;
    }
}

impl TestServer {
    /// Starts a server that forwards to `resolvers`.
    async fn new(resolvers: &[Ipv4Addr]) -> Self {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        for address in resolvers {
            writeln!(file, "nameserver {address}").unwrap();
        }
        // The server must skip its own address, or queries would loop.
        writeln!(file, "nameserver {}", SERVER.0).unwrap();
        let place = DnsConfig::parse("10.244.1.0/24 10.244.0.0/16 10.96.0.0/16 cluster.local").unwrap();
        let web = view("default", "web", "10.96.0.7");
        let (response, services) = watch::channel(services([web]));
        let (sender, mut reached) = watch::channel(0);
        let mut supervisor = Supervisor {
            services,
            applied: sender,
            sockets: Arc::default(),
        };
        // The server's addresses are assigned to loopback.
        for address in [SERVER.0, SHARED.0] {
            let words = ["addr", "add", &format!("{address}/32"), "dev", "lo"];
            assert!(
                std::process::Command::new("ip")
                    .args(words)
                    .status()
                    .unwrap()
                    .success()
            );
        }
        let (near, far) = UnixStream::pair().unwrap();
        let mut daemon = Daemon::new(file.path().to_owned());
        tokio::spawn(async move { daemon.serve_agent(far).await });
        tokio::spawn(async move {
            supervisor
                .sync_process(Client::new(near), &place, || Ok(()))
                .await
        });
        reached.wait_for(|reached| *reached == 1).await.unwrap();
        Self {
            services: response,
            applied: reached,
            _resolvers: file,
        }
    }

    async fn resolve(&self, name: &str) -> Option<(Rcode, Vec<String>)> {
        let reply = self.raw_response(name).await?;
        let rcode = Message::from_slice(&reply).unwrap().header().rcode();
        Some((rcode, records(&reply)))
    }

    async fn raw_response(&self, name: &str) -> Option<Vec<u8>> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await.unwrap();
        socket.connect(SERVER).await.unwrap();
        socket.send(&encode_query(name, Rtype::A, None)).await.unwrap();
        let mut buffer = [0; 2000];
        // The timeout of C libraries.
        let length = timeout(Duration::from_secs(5), socket.recv(&mut buffer))
            .await
            .ok()?
            .unwrap();
        Some(buffer[..length].to_vec())
    }
}

/// The behaviour of a mock resolver.
#[derive(Clone, Copy, PartialEq)]
enum ResolverBehavior {
    Correct,
    Silent,
    /// It sends mismatched responses first.
    Spoofing,
    /// It returns SERVFAIL.
    Failing,
    /// It truncates its UDP responses.
    Truncating,
    /// It answers once.
    AnswersOnce,
    /// The first datagram is lost.
    Lossy,
    /// It answers after three seconds.
    Slow,
    /// It returns only a FORMERR header for a query with an OPT record.
    RejectsEdns,
    /// It ignores queries with an OPT record.
    DropsEdns,
}

/// Starts a resolver that returns one address for every name. Returns its counter of UDP queries.
async fn start_resolver(address: Ipv4Addr, behavior: ResolverBehavior, last: u8) -> Arc<AtomicU32> {
    let count = Arc::new(AtomicU32::new(0));
    let socket = UdpSocket::bind((address, 53)).await.unwrap();
    let listener = TcpListener::bind((address, 53)).await.unwrap();
    let counted = Arc::clone(&count);
    let reply = move |bytes: &[u8], is_short: bool, last: u8| {
        let query = Message::from_slice(bytes).unwrap();
        let rcode = match behavior {
            ResolverBehavior::Failing => Rcode::SERVFAIL,
            _ => Rcode::NOERROR,
        };
        let mut answer = MessageBuilder::new_bytes().start_answer(query, rcode).unwrap();
        answer.header_mut().set_tc(is_short);
        let name = query.sole_question().unwrap().into_qname();
        if rcode == Rcode::NOERROR && !is_short {
            let data = A::new(Ipv4Addr::new(192, 0, 2, last));
            answer.push((name, Class::IN, Ttl::from_secs(60), data)).unwrap();
        }
        answer.finish().to_vec()
    };
    tokio::spawn(async move {
        let mut buffer = [0; 2000];
        loop {
            let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
            let before = counted.fetch_add(1, Ordering::Relaxed);
            let query = &buffer[..length];
            if behavior == ResolverBehavior::Silent || behavior == ResolverBehavior::AnswersOnce && before > 0
            {
                continue;
            }
            let has_edns = Message::from_slice(query).unwrap().opt().is_some();
            match behavior {
                ResolverBehavior::Lossy if before == 0 => continue,
                ResolverBehavior::Slow => tokio::time::sleep(Duration::from_secs(3)).await,
                ResolverBehavior::DropsEdns if has_edns => continue,
                ResolverBehavior::RejectsEdns if has_edns => {
                    let header = [query[0], query[1], 0x81, 0x01, 0, 0, 0, 0, 0, 0, 0, 0];
                    socket.send_to(&header, from).await.unwrap();
                    continue;
                }
                _ => {}
            }
            if behavior == ResolverBehavior::Spoofing {
                let mut other = reply(query, false, 66);
                other[0] ^= 1; // another id
                socket.send_to(&other, from).await.unwrap();
                let mut other = reply(query, false, 66);
                other[13] ^= 1; // another name
                socket.send_to(&other, from).await.unwrap();
                socket
                    .send_to(&reply(query, false, 66)[..20], from)
                    .await
                    .unwrap();
                // A response from the wrong source port.
                let stranger = UdpSocket::bind((address, 0)).await.unwrap();
                stranger.send_to(&reply(query, false, 66), from).await.unwrap();
            }
            let response = reply(query, behavior == ResolverBehavior::Truncating, last);
            socket.send_to(&response, from).await.unwrap();
        }
    });
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut query = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut query).await.unwrap();
            let response = reply(&query, false, last);
            stream.write_u16(response.len() as u16).await.unwrap();
            stream.write_all(&response).await.unwrap();
        }
    });
    count
}

const FIRST: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const SECOND: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);

fn expected_a_record(name: &str, last: u8) -> Option<(Rcode, Vec<String>)> {
    Some((Rcode::NOERROR, vec![format!("{name} 60 IN A 192.0.2.{last}")]))
}

#[test]
fn services_resolve_at_both_addresses_over_udp_and_tcp() {
    in_isolated_netns("services_resolve_at_both_addresses", || async {
        let dns = TestServer::new(&[]).await;
        let web = "web.default.svc.cluster.local";
        let query = encode_query(web, Rtype::A, None);
        for server in [SERVER, SHARED] {
            let mut stream = TcpStream::connect(server).await.unwrap();
            // Two queries on one connection.
            for _ in 0..2 {
                stream.write_u16(query.len() as u16).await.unwrap();
                stream.write_all(&query).await.unwrap();
                let mut reply = vec![0; stream.read_u16().await.unwrap().into()];
                stream.read_exact(&mut reply).await.unwrap();
                assert_eq!(records(&reply), [format!("{web} 5 IN A 10.96.0.7")]);
            }
        }
        let known = Some((Rcode::NOERROR, vec![format!("{web} 5 IN A 10.96.0.7")]));
        assert_eq!(dns.resolve(web).await, known);

        // Responses reflect a change as soon as its revision is reported.
        let mut next = ClusterItems::clone(&services([view("default", "other", "10.96.0.8")]));
        next.revision = 9;
        dns.services.send_replace(Arc::new(next));
        dns.applied
            .clone()
            .wait_for(|reached| *reached == 9)
            .await
            .unwrap();
        assert_eq!(dns.resolve(web).await, Some((Rcode::NXDOMAIN, Vec::new())));
    });
}

#[test]
fn repeated_query_reshuffles_headless_endpoints() {
    in_isolated_netns("repeated_query_reshuffles", || async {
        let mut dns = TestServer::new(&[]).await;
        let mut headless = view("default", "db", "");
        headless.endpoints = ["10.244.1.5", "10.244.1.6"]
            .map(|address| endpoint(address, "", &[]))
            .into();
        let mut next = ClusterItems::clone(&services([headless]));
        next.revision = 2;
        dns.services.send_replace(Arc::new(next));
        dns.applied.wait_for(|reached| *reached == 2).await.unwrap();
        let mut lasts = BTreeSet::new();
        for _ in 0..64 {
            // The last byte of the response belongs to the last address.
            let mut reply = dns.raw_response("db.default.svc.cluster.local").await.unwrap();
            lasts.extend(reply.pop());
        }
        assert_eq!(lasts, [5, 6].into());
    });
}

#[test]
fn only_local_pods_get_responses() {
    in_isolated_netns("only_local_pods_get_responses", || async {
        let _ground = TestServer::new(&[]).await;
        let query = encode_query("web.default.svc.cluster.local", Rtype::A, None);
        for (from, is_answered) in [
            ([10, 244, 1, 9], true),
            ([10, 244, 2, 9], false),
            ([192, 0, 2, 9], false),
        ] {
            let from = Ipv4Addr::from(from);
            let words = ["addr", "add", &format!("{from}/32"), "dev", "lo"];
            assert!(
                std::process::Command::new("ip")
                    .args(words)
                    .status()
                    .unwrap()
                    .success()
            );
            let socket = UdpSocket::bind((from, 0)).await.unwrap();
            socket.send_to(&query, SERVER).await.unwrap();
            let mut buffer = [0; 512];
            let answered = timeout(Duration::from_secs(1), socket.recv(&mut buffer)).await;
            assert_eq!(answered.is_ok(), is_answered, "{from}");
        }
    });
}

#[test]
fn external_queries_are_coalesced_and_cached() {
    in_isolated_netns("external_queries_are_coalesced", || async {
        let count = start_resolver(FIRST, ResolverBehavior::Correct, 1).await;
        let dns = TestServer::new(&[FIRST]).await;
        let query = || dns.resolve("example.com");
        let (one, other) = tokio::join!(query(), query());
        assert_eq!(
            (&one, &other),
            (
                &expected_a_record("example.com", 1),
                &expected_a_record("example.com", 1)
            )
        );
        query().await;
        assert_eq!(count.load(Ordering::Relaxed), 1);
        for name in ["example.com.cluster.local", "none.default.svc.cluster.local"] {
            assert_eq!(dns.resolve(name).await, Some((Rcode::NXDOMAIN, Vec::new())));
        }
        assert_eq!(
            count.load(Ordering::Relaxed),
            1,
            "nothing below the cluster's domain leaves the node"
        );
        tokio::time::advance(Duration::from_secs(31)).await;
        query().await;
        assert_eq!(count.load(Ordering::Relaxed), 2);
    });
}

#[test]
fn unreachable_or_failing_resolver_is_skipped() {
    for behavior in [
        None,
        Some(ResolverBehavior::Silent),
        Some(ResolverBehavior::Failing),
    ] {
        in_isolated_netns("unreachable_or_failing_resolver", move || async move {
            let first = match behavior {
                Some(behavior) => Some(start_resolver(FIRST, behavior, 1).await),
                None => None,
            };
            start_resolver(SECOND, ResolverBehavior::Correct, 2).await;
            let dns = TestServer::new(&[FIRST, SECOND]).await;
            assert_eq!(
                dns.resolve("example.com").await,
                expected_a_record("example.com", 2)
            );
            let began = Instant::now();
            assert_eq!(
                dns.resolve("example.org").await,
                expected_a_record("example.org", 2)
            );
            assert!(
                began.elapsed() < Duration::from_secs(1),
                "the failed resolver is now tried last"
            );
            let query = first.map(|count| count.load(Ordering::Relaxed));
            assert!(
                behavior != Some(ResolverBehavior::Silent) || query == Some(3),
                "{query:?}"
            );
        });
    }
}

#[test]
fn only_resolver_is_usable_despite_loss_delay_or_missing_edns() {
    for behavior in [
        ResolverBehavior::Lossy,
        ResolverBehavior::Slow,
        ResolverBehavior::RejectsEdns,
        ResolverBehavior::DropsEdns,
    ] {
        in_isolated_netns("only_resolver_is_usable", move || async move {
            let count = start_resolver(FIRST, behavior, 1).await;
            let dns = TestServer::new(&[FIRST]).await;
            assert_eq!(
                dns.resolve("example.com").await,
                expected_a_record("example.com", 1)
            );
            if behavior != ResolverBehavior::Slow {
                let before = count.load(Ordering::Relaxed);
                assert_eq!(
                    dns.resolve("example.org").await,
                    expected_a_record("example.org", 1)
                );
                assert_eq!(
                    count.load(Ordering::Relaxed),
                    before + 1,
                    "the dialect is remembered"
                );
            }
        });
    }
}

#[test]
fn kube_dns_resolves_to_the_shared_address() {
    in_isolated_netns("kube_dns_resolves", || async {
        let dns = TestServer::new(&[]).await;
        let name = "kube-dns.kube-system.svc.cluster.local";
        let expected = vec![format!("{name} 5 IN A {}", SHARED.0)];
        assert_eq!(dns.resolve(name).await, Some((Rcode::NOERROR, expected)));
    });
}

#[test]
fn spoofed_responses_are_ignored() {
    in_isolated_netns("spoofed_responses_are_ignored", || async {
        start_resolver(FIRST, ResolverBehavior::Spoofing, 1).await;
        let dns = TestServer::new(&[FIRST]).await;
        assert_eq!(
            dns.resolve("example.com").await,
            expected_a_record("example.com", 1)
        );
    });
}

#[test]
fn truncated_response_is_retried_over_tcp() {
    in_isolated_netns("truncated_response_is_retried", || async {
        start_resolver(FIRST, ResolverBehavior::Truncating, 1).await;
        let dns = TestServer::new(&[FIRST]).await;
        assert_eq!(
            dns.resolve("example.com").await,
            expected_a_record("example.com", 1)
        );
    });
}

#[test]
fn stale_response_is_served_for_a_minute_without_resolvers() {
    in_isolated_netns("stale_response_is_served", || async {
        start_resolver(FIRST, ResolverBehavior::AnswersOnce, 1).await;
        let dns = TestServer::new(&[FIRST]).await;
        assert_eq!(
            dns.resolve("example.com").await,
            expected_a_record("example.com", 1)
        );
        tokio::time::advance(Duration::from_secs(40)).await;
        let (rcode, old) = dns.resolve("example.com").await.expect("an answer in time");
        assert_eq!((rcode, old.len()), (Rcode::NOERROR, 1));
        assert!(old[0].ends_with("A 192.0.2.1"), "{old:?}");
        tokio::time::advance(Duration::from_secs(60)).await;
        let nobody = Some((Rcode::SERVFAIL, Vec::new()));
        assert_eq!(dns.resolve("example.com").await, nobody);
    });
}
