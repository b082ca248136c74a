//! Idle connections on every port of a controller, from the same address as its legitimate client.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rpc::tls::CONTROLLER_NAME;
use rpc::v1::MembersRequest;
use rpc::v1::api_client::ApiClient;
use tests::cluster::run;
use tests::memory_cap::MemoryCap;
use tests::{Access, Cluster, can_run, patient, wait_for};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::{ClientConfig, ClientConnection};

use super::{MINUTE, expect_new_session, flag};

const MEMORY_MIB_MAX: u64 = 192;
/// The number of connections to each port in each stage. It exceeds the controller's limit for all source addresses together.
const CONNECTIONS: usize = 520;

/// The point at which a connection becomes idle.
#[derive(Clone, Copy)]
enum Stage {
    Connected,
    SentClientHello,
    FinishedTls,
}

impl Stage {
    /// The time after which a closed connection is reopened. Handshakes are repeated less often, to leave CPU to other tests.
    fn reopen_pause(self) -> Duration {
        match self {
            Self::Connected => Duration::from_secs(1),
            Self::SentClientHello | Self::FinishedTls => Duration::from_secs(10),
        }
    }
}

/// Holds one idle connection until the controller closes it.
async fn hold_idle_connection(
    address: SocketAddr,
    stage: Stage,
    tls: Arc<ClientConfig>,
    opened: impl FnOnce(),
) -> std::io::Result<u64> {
    let mut stream = TcpStream::connect(address).await?;
    let name = CONTROLLER_NAME.try_into().expect("a server name");
    opened();
    match stage {
        Stage::Connected => {}
        Stage::SentClientHello => {
            let mut hello = Vec::new();
            ClientConnection::new(tls, name)
                .expect("a TLS client")
                .write_tls(&mut hello)?;
            stream.write_all(&hello).await?;
        }
        Stage::FinishedTls => {
            let mut stream = TlsConnector::from(tls).connect(name, stream).await?;
            return tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
        }
    }
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
}

/// Starts the flood and returns once each of its connections was opened. It lasts until the runtime is dropped.
fn start_flood(access: &Access, targets: &[(SocketAddr, Stage)]) -> tokio::runtime::Runtime {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_all().build().expect("a runtime");
    let tls = Arc::new(rpc::tls::client_config(&access.ca, None).expect("a TLS configuration"));
    let opened = Arc::new(AtomicUsize::new(0));
    for (done, &(address, stage)) in targets.iter().enumerate() {
        for _ in 0..CONNECTIONS {
            let (tls, mut first) = (tls.clone(), Some(opened.clone()));
            runtime.spawn(async move {
                loop {
                    let count = || {
                        if let Some(opened) = first.take() {
                            opened.fetch_add(1, Ordering::Relaxed);
                        }
                    };
                    // An error is expected when the controller closes an open connection.
                    let held = hold_idle_connection(address, stage, tls.clone(), count).await;
                    if let (Err(cause), Some(_)) = (held, &first) {
                        eprintln!("cannot connect to {address}: {cause}");
                    }
                    tokio::time::sleep(stage.reopen_pause()).await;
                }
            });
        }
        wait_for("the idle connections", MINUTE, || {
            (opened.load(Ordering::Relaxed) == (done + 1) * CONNECTIONS).then_some(())
        });
    }
    runtime
}

/// Sends one request over a new connection and returns the start of the response. It must arrive before idle connections time out.
fn get(address: SocketAddr, tls: Option<ClientConfig>) -> std::io::Result<[u8; 12]> {
    fn exchange(mut stream: impl Read + Write) -> std::io::Result<[u8; 12]> {
        stream.write_all(b"GET /healthz HTTP/1.1\r\nhost: controller\r\n\r\n")?;
        let mut status = [0; 12];
        stream.read_exact(&mut status).map(|()| status)
    }
    let stream = std::net::TcpStream::connect(address)?;
    stream.set_read_timeout(Some(patient(Duration::from_secs(4))))?;
    let Some(mut tls) = tls else {
        return exchange(stream);
    };
    tls.alpn_protocols.clear();
    let name = CONTROLLER_NAME.try_into().expect("a server name");
    let client = ClientConnection::new(Arc::new(tls), name).expect("a TLS client");
    exchange(tokio_rustls::rustls::StreamOwned::new(client, stream))
}

#[test]
fn idle_connections_lock_out_no_client_agent_or_member() {
    if !can_run(
        "idle_connections_lock_out_no_client_agent_or_member",
        &["ip", "nft", "prlimit"],
    ) {
        return;
    }
    let pid = std::process::id().to_string();
    let limit = run(Command::new("prlimit").args(["--pid", &pid, "--nofile=8192:"]));
    assert_eq!(
        limit.code, 0,
        "the flood needs file descriptors: {}",
        limit.stderr
    );
    let cluster = Cluster::up_with(3, 1, &[]);
    let (access, controller) = (Access::for_admin(&cluster), cluster.process("controller-1"));
    let cap = MemoryCap::new(controller.pid, MEMORY_MIB_MAX);
    let api: SocketAddr = access.endpoints[0].parse().expect("an address");
    let [kubernetes, peers] = [api.port() - 1000, api.port() + 1].map(|port| SocketAddr::new(api.ip(), port));
    let metrics = flag(&controller, "--metrics-address")
        .parse()
        .expect("an address");
    let targets = [
        (api, Stage::FinishedTls),
        (api, Stage::SentClientHello),
        (api, Stage::Connected),
        (kubernetes, Stage::Connected),
        (peers, Stage::Connected),
        (metrics, Stage::Connected),
    ];
    let _flood = start_flood(&access, &targets);

    let admin =
        rpc::tls::client_config(&access.ca, Some((access.cert.as_str(), access.key.as_str()))).expect("TLS");
    for _ in 0..5 {
        assert_eq!(&get(metrics, None).expect("a health check"), b"HTTP/1.1 200");
        let response = get(kubernetes, Some(admin.clone()));
        assert_eq!(&response.expect("a request of kubectl"), b"HTTP/1.1 200");
    }
    // A join connects without a certificate, and only to the flooded controller.
    let joined = cluster.join("late", cluster.ctl_ok(&["token", "create"]).trim());
    assert_eq!(joined.code, 0, "{}", joined.stderr);
    cluster.ctl_ok(&["delete", "node/late"]);

    cluster.stop("node-1");
    let path = super::config_file(&cluster.process("node-1"), "node.json");
    let mut identity = super::read_json(&path);
    identity["endpoints"] = serde_json::json!([api.to_string()]);
    std::fs::write(path, identity.to_string()).expect("node.json");
    expect_new_session(&cluster, || cluster.bring_up());

    cluster.kill("controller-2");
    cluster.bring_up();
    // The restarted member must open a new connection to the flooded peer port.
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().expect("a runtime");
    wait_for("controller-2 to reach controller-1", MINUTE, || {
        let members = runtime.block_on(async {
            let mut api = ApiClient::new(access.channel(1).expect("a channel"));
            api.members(MembersRequest::default()).await
        });
        println!("the members according to controller-2: {members:?}");
        let members = members.ok()?.into_inner().members;
        let reachable = members.iter().filter(|member| member.role != "unreachable");
        (reachable.count() == 3).then_some(())
    });
    cluster.apply("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: during-the-flood}\n");
    assert!(
        cap.is_process_running(),
        "the controller exceeded {MEMORY_MIB_MAX} MiB"
    );
}
