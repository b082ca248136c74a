//! Sends load through a proxy with wrk and h2load, and measures the proxy.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::proxies::{Proxy, SMALL_BYTES, Site};

/// The time in which the connections of a steady load are opened. The measurement starts afterwards.
const WARM_UP: Duration = Duration::from_secs(1);
/// The time in which CPU time and requests are counted. It ends before the load does.
const WINDOW: Duration = Duration::from_millis(900);
/// Concurrent requests on each HTTP/2 connection.
const STREAMS: usize = 4;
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

impl Load {
    pub(crate) fn measure(self, site: &Site, proxy: &Proxy) -> Sample {
        let counters = || (proxy.cpu_time(), site.requests(), Instant::now());
        let mut before = counters();
        let (generator, mut after) = (self.start(site, proxy), None);
        if let Self::Steady(..) = self {
            sleep(WARM_UP);
            before = counters();
            sleep(WINDOW);
            after = Some(counters());
        }
        let output = generator.wait_with_output().expect("the load generator");
        let after = after.unwrap_or_else(counters);
        let report = String::from_utf8_lossy(&output.stdout);
        let p99_millis = match self {
            Self::Steady(Protocol::Plain, _) => wrk_p99(&report),
            _ => h2load_p99(&report, site),
        };
        let requests = (after.1 - before.1) as f64;
        Sample {
            cpu_micros: (after.0 - before.0).as_secs_f64() * 1e6 / requests,
            p99_millis: p99_millis.unwrap_or_else(|| panic!("requests to {} failed:\n{report}", proxy.name)),
            requests_per_second: requests / (after.2 - before.2).as_secs_f64(),
        }
    }

    /// wrk counts the time of TLS handshakes into its latencies, and it resumes sessions. So h2load sends all load with TLS.
    fn start(self, site: &Site, proxy: &Proxy) -> Child {
        let (protocol, path, options) = match self {
            Self::Steady(Protocol::Plain, count) => {
                (Protocol::Plain, "small", format!("-c{count} -d2 --latency"))
            }
            Self::Steady(protocol, count) => (protocol, "small", format!("-c{count} -D1 --warm-up-time=1")),
            Self::Large(protocol) => (protocol, "large", "-c8 -n400".to_owned()),
            Self::Handshakes => (Protocol::Tls, "small", "-c400 -n400".to_owned()),
        };
        let is_wrk = matches!(self, Self::Steady(Protocol::Plain, _));
        let mut command = Command::new(if is_wrk { "wrk" } else { "h2load" });
        command.arg("-t1").args(options.split(' '));
        if !is_wrk {
            let log = site.path("latencies");
            fs::write(&log, "").expect("our directory"); // h2load appends
            command.arg("--log-file").arg(log);
            command.args(["--tls13-ciphers=TLS_AES_128_GCM_SHA256", "--groups=X25519"]);
            command.arg(match protocol {
                Protocol::Http2 => format!("-m{STREAMS}"),
                Protocol::Plain | Protocol::Tls => "--h1".to_owned(),
            });
        }
        command.arg(match protocol {
            Protocol::Plain => format!("http://localhost:{}/{path}", proxy.port),
            Protocol::Tls | Protocol::Http2 => format!("https://localhost:{}/{path}", proxy.port + 1),
        });
        command
            .stdout(Stdio::piped())
            .spawn()
            .expect("the load generator")
    }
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
fn h2load_p99(report: &str, site: &Site) -> Option<f64> {
    let log = fs::read_to_string(site.path("latencies")).expect("the log of h2load");
    let durations = log.lines().map(|line| line.rsplit('\t').next()?.parse().ok());
    let mut micros: Vec<u32> = durations.collect::<Option<_>>()?;
    micros.sort_unstable();
    let p99 = f64::from(*micros.get(micros.len() * 99 / 100)?) / 1e3;
    (report.contains(" 0 failed, 0 errored") && report.contains(" 0 3xx, 0 4xx, 0 5xx")).then_some(p99)
}
