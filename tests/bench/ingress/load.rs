//! Sends load through a proxy with wrk and h2load, and measures the proxy.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::proxies::{Proxy, SMALL_BYTES, Site};

/// A steady load is measured after this many requests per connection. By then its connections are open.
const WARM_UP_REQUESTS: usize = 10;
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// The time in which CPU time and requests are counted.
const WINDOW: Duration = Duration::from_millis(1_300);
/// Concurrent requests on each HTTP/2 connection.
const STREAMS: usize = 4;
/// The file in which h2load logs each response.
const LOG: &str = "latencies";
/// Below the limit of idle connections from one address.
const IDLE_CONNECTIONS: usize = 1_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Plain,
    /// HTTP/1.1 with TLS.
    Tls,
    /// HTTP/2 with TLS.
    Http2,
}

/// A pattern of requests.
#[derive(Clone, Copy)]
pub(crate) enum Load {
    /// Small responses without pause, on this many connections.
    Steady(Protocol, usize),
    /// Responses of 1 MiB on eight connections.
    Large(Protocol),
    /// One small response on each new connection, with a full handshake.
    Handshakes,
}

/// The result of one run.
#[derive(Clone, Copy)]
pub(crate) struct Sample {
    /// The proxy's CPU time per request, in the kernel too.
    pub(crate) cpu_micros: f64,
    pub(crate) p99_millis: f64,
    pub(crate) requests_per_second: f64,
}

/// The counters of the proxy, the backend and h2load at one moment.
struct Reading {
    time: Instant,
    cpu: Duration,
    requests: u64,
    log_bytes: usize,
}

impl Load {
    /// wrk counts the time of TLS handshakes into its latencies, and it resumes sessions. So h2load sends all load with TLS.
    pub(crate) fn measure(self, site: &Site, proxy: &Proxy) -> Sample {
        let read = || Reading::new(site, proxy);
        let steady = |connections: usize| {
            let start = read();
            while site.requests() < start.requests + (connections * WARM_UP_REQUESTS) as u64 {
                assert!(
                    start.time.elapsed() < WARM_UP_TIMEOUT,
                    "{} forwards too few requests",
                    proxy.name
                );
                sleep(WINDOW / 10);
            }
            let before = read();
            sleep(WINDOW);
            [before, read()]
        };
        let whole = |protocol, path, options| {
            let (mut command, before) = (h2load(site, proxy, protocol, path, options), read());
            let report = String::from_utf8(command.output().expect("h2load").stdout).expect("text");
            assert!(
                report.contains(" 0 failed, 0 errored"),
                "{}: {report}",
                proxy.name
            );
            [before, read()]
        };
        let [before, after] = match self {
            Self::Steady(Protocol::Plain, count) => {
                let mut command = Command::new("wrk");
                command.args(["-t1", "-d2", "--latency", &format!("-c{count}")]);
                command.arg(format!("http://localhost:{}/small", proxy.port));
                let wrk = command.stdout(Stdio::piped()).spawn().expect("wrk");
                let [before, after] = steady(count);
                let report = String::from_utf8(wrk.wait_with_output().expect("wrk").stdout).expect("text");
                let p99 = wrk_p99(&report).unwrap_or_else(|| panic!("{}: {report}", proxy.name));
                return Sample::new(&before, &after, p99);
            }
            // With `--duration`, h2load never exits if a connection is completed late. So it gets endless work and is killed.
            Self::Steady(protocol, count) => {
                let options = format!("-c{count} -n1000000000");
                let mut command = h2load(site, proxy, protocol, "small", &options);
                let mut h2load = command.stdout(Stdio::null()).spawn().expect("h2load");
                let readings = steady(count);
                h2load.kill().and_then(|()| h2load.wait()).expect("our child");
                readings
            }
            Self::Large(protocol) => whole(protocol, "large", "-c8 -n400"),
            Self::Handshakes => whole(Protocol::Tls, "small", "-c400 -n400"),
        };
        let log = fs::read_to_string(site.path(LOG)).expect("the log of h2load");
        let p99 = h2load_p99(&log[before.log_bytes..after.log_bytes]);
        Sample::new(
            &before,
            &after,
            p99.unwrap_or_else(|| panic!("requests to {} failed", proxy.name)),
        )
    }
}

impl Reading {
    fn new(site: &Site, proxy: &Proxy) -> Self {
        Self {
            requests: site.requests(),
            cpu: proxy.cpu_time(),
            time: Instant::now(),
            log_bytes: fs::metadata(site.path(LOG)).map_or(0, |log| log.len() as usize),
        }
    }
}

impl Sample {
    fn new(before: &Reading, after: &Reading, p99_millis: f64) -> Self {
        let requests = (after.requests - before.requests) as f64;
        Self {
            cpu_micros: (after.cpu - before.cpu).as_secs_f64() * 1e6 / requests,
            p99_millis,
            requests_per_second: requests / (after.time - before.time).as_secs_f64(),
        }
    }
}

/// Empties the log of h2load, and returns its command.
fn h2load(site: &Site, proxy: &Proxy, protocol: Protocol, path: &str, options: &str) -> Command {
    fs::write(site.path(LOG), "").expect("our directory");
    let mut command = Command::new("h2load");
    command
        .args(options.split(' '))
        .arg("--log-file")
        .arg(site.path(LOG));
    command.args(["--tls13-ciphers=TLS_AES_128_GCM_SHA256", "--groups=X25519"]);
    command.arg(match protocol {
        Protocol::Http2 => format!("-m{STREAMS}"),
        Protocol::Plain | Protocol::Tls => "--h1".to_owned(),
    });
    command.arg(match protocol {
        Protocol::Plain => format!("http://localhost:{}/{path}", proxy.port),
        Protocol::Tls | Protocol::Http2 => format!("https://localhost:{}/{path}", proxy.port + 1),
    });
    command
}

/// Returns the memory that a plain connection needs after its first response. Call it before any load, which leaves free memory behind.
pub(crate) fn idle_connection_kib(proxy: &Proxy) -> f64 {
    let open = |count| -> Vec<TcpStream> { (0..count).map(|_| used_connection(proxy.port)).collect() };
    let _first = open(IDLE_CONNECTIONS / 10); // lets each thread allocate its buffers
    let before = proxy.memory_kib();
    let measured = open(IDLE_CONNECTIONS * 9 / 10);
    proxy.memory_kib().saturating_sub(before) as f64 / measured.len() as f64
}

fn used_connection(port: u16) -> TcpStream {
    let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", port)).expect("the proxy"));
    let request = b"GET /small HTTP/1.1\r\nHost: localhost\r\n\r\n";
    stream.get_mut().write_all(request).expect("the proxy");
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(stream.read_line(&mut head).expect("the proxy"), 0, "{head}");
    }
    stream.read_exact(&mut [0; SMALL_BYTES]).expect("the body");
    stream.into_inner()
}

/// Returns `None` if a request failed.
fn wrk_p99(report: &str) -> Option<f64> {
    let line = report.lines().find_map(|line| line.trim().strip_prefix("99%"))?;
    let units = [("us", 1e-3), ("ms", 1.0), ("s", 1e3)].into_iter();
    let mut parsed = units
        .filter_map(|(unit, factor)| Some(line.trim().strip_suffix(unit)?.parse::<f64>().ok()? * factor));
    parsed
        .next()
        .filter(|_| !report.contains("Non-2xx") && !report.contains("Socket errors"))
}

/// Returns `None` if a request failed. A line of the log has the start time, the status and the duration in microseconds.
fn h2load_p99(log: &str) -> Option<f64> {
    let durations = log.lines().map(|line| line.split_once("\t200\t")?.1.parse().ok());
    let mut micros: Vec<u32> = durations.collect::<Option<_>>()?;
    micros.sort_unstable();
    Some(f64::from(*micros.get(micros.len() * 99 / 100)?) / 1e3)
}
