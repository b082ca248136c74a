//! An HTTP/1.1 server in a pod's network namespace whose responses a test writes byte by byte, and a client of the same kind.

use std::fs::File;
use std::io;
use std::net::{SocketAddrV4, TcpListener};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use serde_json::Value;
use tests::{Access, Cluster, patient};
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader,
};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tokio_rustls::rustls::server::WebPkiClientVerifier;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A received request.
#[derive(Clone, Debug)]
pub(super) struct Received {
    /// The method and the target, such as `GET /a?b`.
    pub(super) line: String,
    /// The header lines in lower case.
    pub(super) headers: Vec<String>,
    pub(super) body: Vec<u8>,
}

/// Dropping it closes the listener and all connections.
pub(super) struct PodServer {
    shared: Arc<Shared>,
    _runtime: Runtime,
}

/// Returns the bytes to send. After the status 101, the server echoes its input.
type Responder = dyn Fn(&Received) -> Vec<u8> + Send + Sync;

struct Shared {
    respond: Box<Responder>,
    requests: Mutex<Vec<Received>>,
    connections: AtomicUsize,
}

impl PodServer {
    pub(super) fn start(
        cluster: &Cluster,
        pod: &Value,
        address: &str,
        tls: Option<ServerConfig>,
        respond: impl Fn(&Received) -> Vec<u8> + Send + Sync + 'static,
    ) -> Self {
        let pid = *cluster.container_pids(pod).first().expect("a running container");
        let network = File::open(format!("/proc/{pid}/ns/net")).expect("the pod's network");
        let address: SocketAddrV4 = address.parse().expect("an address");
        let binding = std::thread::spawn(move || {
            setns(&network, CloneFlags::CLONE_NEWNET).expect("the pod's network");
            TcpListener::bind(address).expect("a free port in the pod")
        });
        let listener = binding.join().expect("a listener");
        listener.set_nonblocking(true).expect("a socket");
        let shared = Arc::new(Shared {
            respond: Box::new(respond),
            requests: Mutex::default(),
            connections: AtomicUsize::new(0),
        });
        let runtime = new_runtime();
        runtime.spawn(accept(
            listener,
            tls.map(|tls| Arc::new(tls).into()),
            shared.clone(),
        ));
        Self {
            shared,
            _runtime: runtime,
        }
    }

    pub(super) fn requests(&self) -> Vec<Received> {
        self.shared.requests.lock().expect("no panic").clone()
    }

    /// Returns the latest request whose method and target begin with `line`.
    #[track_caller]
    pub(super) fn received(&self, line: &str) -> Received {
        let requests = self.requests();
        let found = requests.iter().rfind(|request| request.line.starts_with(line));
        found
            .unwrap_or_else(|| panic!("no {line} in {requests:?}"))
            .clone()
    }

    pub(super) fn connections(&self) -> usize {
        self.shared.connections.load(Ordering::SeqCst)
    }
}

impl Received {
    /// Returns the values of a header.
    pub(super) fn header(&self, name: &str) -> Vec<&str> {
        let values = self
            .headers
            .iter()
            .filter_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        values.collect()
    }
}

/// Formats a complete response. `headers` are lines that end with CRLF.
pub(super) fn response(status: u16, headers: &str, body: &str) -> Vec<u8> {
    format!(
        "HTTP/1.1 {status} -\r\n{headers}content-length: {}\r\n\r\n{body}",
        body.len()
    )
    .into_bytes()
}

/// Returns a TLS configuration with a self-signed certificate, and that certificate. With `client_ca`, clients need a certificate from it.
pub(super) fn tls_config(name: &str, client_ca: Option<&str>) -> (ServerConfig, String) {
    let pair = rcgen::generate_simple_self_signed([name.to_owned()]).expect("a certificate");
    let provider = Arc::new(rpc::tls::crypto_provider());
    let builder = ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
    let verifier = match client_ca.map(|pem| Arc::new(rpc::tls::roots(pem).expect("a CA"))) {
        Some(roots) => WebPkiClientVerifier::builder_with_provider(roots, provider)
            .build()
            .expect("a verifier"),
        None => WebPkiClientVerifier::no_client_auth(),
    };
    let key = PrivatePkcs8KeyDer::from(pair.signing_key.serialize_der());
    let builder = builder.expect("TLS versions").with_client_cert_verifier(verifier);
    let config = builder.with_single_cert(vec![pair.cert.der().clone()], key.into());
    (config.expect("a matching key"), pair.cert.pem())
}

async fn accept(listener: TcpListener, tls: Option<TlsAcceptor>, shared: Arc<Shared>) {
    let listener = tokio::net::TcpListener::from_std(listener).expect("a listener");
    while let Ok((stream, _)) = listener.accept().await {
        shared.connections.fetch_add(1, Ordering::SeqCst);
        let (tls, shared) = (tls.clone(), shared.clone());
        let serving = async move {
            stream.set_nodelay(true)?;
            match tls {
                Some(tls) => serve(tls.accept(stream).await?, &shared).await,
                None => serve(stream, &shared).await,
            }
        };
        tokio::spawn(async move {
            if let Err(cause) = serving.await {
                println!("a connection to a pod's server ended: {cause}");
            }
        });
    }
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, shared: &Shared) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let mut head = read_head(&mut stream).await?.into_iter();
        let Some(first) = head.next() else { return Ok(()) };
        let mut request = Received {
            line: first.trim_end_matches(" HTTP/1.1").to_owned(),
            headers: head.map(|line| line.to_ascii_lowercase()).collect(),
            body: Vec::new(),
        };
        request.body = read_body(&mut stream, &request).await?;
        shared.requests.lock().expect("no panic").push(request.clone());
        let response = (shared.respond)(&request);
        stream.write_all(&response).await?;
        stream.flush().await?;
        if response.starts_with(b"HTTP/1.1 101") {
            let (mut input, mut output) = tokio::io::split(stream);
            return tokio::io::copy(&mut input, &mut output).await.map(drop);
        }
    }
}

/// Reads lines up to an empty one.
async fn read_head(stream: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Vec<String>> {
    let mut lines = Vec::new();
    loop {
        match read_line(stream).await? {
            line if line.is_empty() => return Ok(lines),
            line => lines.push(line),
        }
    }
}

async fn read_line(stream: &mut (impl AsyncBufRead + Unpin)) -> io::Result<String> {
    let mut line = String::new();
    stream.read_line(&mut line).await?;
    Ok(line.trim_end().to_owned())
}

async fn read_body(stream: &mut (impl AsyncBufRead + Unpin), request: &Received) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    if let [length] = request.header("content-length")[..] {
        body.resize(length.parse().map_err(io::Error::other)?, 0);
        stream.read_exact(&mut body).await?;
    } else if request.header("transfer-encoding") == ["chunked"] {
        loop {
            let length = usize::from_str_radix(&read_line(stream).await?, 16).map_err(io::Error::other)?;
            let start = body.len();
            body.resize(start + length, 0);
            stream.read_exact(&mut body[start..]).await?;
            read_line(stream).await?;
            if length == 0 {
                break;
            }
        }
    }
    Ok(body)
}

/// An HTTP/1.1 connection to the Kubernetes API, as the administrator.
pub(super) struct RawClient {
    stream: BufReader<TlsStream<TcpStream>>,
    runtime: Runtime,
}

impl RawClient {
    /// Sends a GET with these header lines, and returns the response's head in lower case.
    pub(super) fn get(cluster: &Cluster, path: &str, headers: &str) -> (Self, Vec<String>) {
        let (runtime, access) = (new_runtime(), Access::for_admin(cluster));
        let stream = BufReader::new(run(&runtime, tests::rest::connect_tls(&access)));
        let mut client = Self { stream, runtime };
        client.write(format!("GET {path} HTTP/1.1\r\nhost: api\r\n{headers}\r\n").as_bytes());
        let head = run(&client.runtime, read_head(&mut client.stream));
        (
            client,
            head.iter().map(|line| line.to_ascii_lowercase()).collect(),
        )
    }

    pub(super) fn write(&mut self, bytes: &[u8]) {
        run(&self.runtime, self.stream.write_all(bytes));
        run(&self.runtime, self.stream.flush());
    }

    pub(super) fn read(&mut self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        run(&self.runtime, self.stream.read_exact(&mut bytes));
        bytes
    }
}

fn new_runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().expect("a runtime")
}

#[track_caller]
fn run<T, E: std::fmt::Debug>(runtime: &Runtime, work: impl Future<Output = Result<T, E>>) -> T {
    let result = runtime.block_on(async { tokio::time::timeout(patient(TIMEOUT), work).await });
    result.expect("a response in time").expect("an open connection")
}
