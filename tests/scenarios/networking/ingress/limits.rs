//! The limits of the ingress proxy's process.

use std::io::{ErrorKind, Write};
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use tests::cluster::run;
use tests::{Cluster, MemoryCap, can_run, wait_for};

use super::{HOST, MINUTE, NODE, curl, plain_site, proxy_pids, wait_until_served};

/// Without a limit, the incomplete request heads of this many connections would take 240 MB.
const CONNECTIONS: usize = 4_000;
const HEAD_BYTES: usize = 60_000;
const MEMORY_MIB: u64 = 192;
/// The documented limit on idle connections from one source address.
const SOURCE_IDLE_MAX: usize = 1_024;
const SECOND_CLIENT: &str = "10.89.0.200";

fn is_open(stream: &TcpStream) -> bool {
    stream
        .peek(&mut [0])
        .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

#[test]
fn idle_connections_of_one_client_exhaust_neither_memory_nor_the_proxy() {
    let name = "idle_connections_of_one_client_exhaust_neither_memory_nor_the_proxy";
    if !can_run(name, &["ip", "nft", "curl", "prlimit"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    let setup = format!(
        "ip address add {SECOND_CLIENT}/32 dev lo && prlimit --pid {} --nofile=8192:",
        std::process::id()
    );
    let setup = run(Command::new("sh").args(["-c", &setup]));
    assert_eq!(setup.code, 0, "{}", setup.stderr);
    cluster.apply(&plain_site());
    let second = ["--interface", SECOND_CLIENT];
    wait_until_served("http", "/", &second);
    let cap = MemoryCap::new(proxy_pids(&cluster)[0], MEMORY_MIB);

    let head = format!("GET / HTTP/1.1\r\nX-Long: {}", "x".repeat(HEAD_BYTES));
    let mut streams = Vec::new();
    for number in 0..CONNECTIONS {
        let mut stream = TcpStream::connect((NODE, 80)).expect("the proxy accepts");
        stream
            .write_all(head.as_bytes())
            .expect("the newest connection stays open");
        stream.set_nonblocking(true).expect("a socket");
        streams.push(stream);
        if number % 200 == 0 {
            let (_, page) = curl(NODE, "http", "/", &second);
            assert!(page.ends_with(" 200"), "after {number} connections: {page}");
        }
    }
    wait_for("the closing of idle connections", MINUTE, || {
        assert!(cap.is_process_running(), "the proxy exceeded {MEMORY_MIB} MiB");
        (streams.iter().filter(|stream| is_open(stream)).count() <= SOURCE_IDLE_MAX).then_some(())
    });
    assert!(
        !is_open(&streams[0]) && is_open(&streams[CONNECTIONS - 1]),
        "the oldest is closed first"
    );
    for options in [&second[..], &[]] {
        assert!(curl(NODE, "http", "/", options).1.ends_with(" 200"));
    }
    assert!(cap.is_process_running());
}

#[test]
fn confined_proxy_buffers_an_upload_in_a_file_until_its_client_disconnects() {
    let name = "confined_proxy_buffers_an_upload_in_a_file_until_its_client_disconnects";
    if !can_run(name, &["ip", "nft", "curl"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(&plain_site());
    wait_until_served("http", "/", &[]);
    let descriptors = format!("/proc/{}/fd", proxy_pids(&cluster)[0]);
    let has_file = || {
        let open = std::fs::read_dir(&descriptors).expect("the proxy runs");
        let mut files = open.filter_map(|entry| std::fs::metadata(entry.ok()?.path()).ok());
        files.any(|file| file.nlink() == 0 && file.len() > 500_000)
    };
    let mut upload = TcpStream::connect((NODE, 80)).expect("the proxy accepts");
    let data = "x".repeat(1_000_000);
    write!(
        upload,
        "POST / HTTP/1.1\r\nHost: {HOST}\r\nTransfer-Encoding: chunked\r\n\r\nffffff\r\n{data}"
    )
    .expect("the proxy reads");
    wait_for("a temporary file", MINUTE, || has_file().then_some(()));
    drop(upload);
    wait_for("its deletion", MINUTE, || (!has_file()).then_some(()));
}
