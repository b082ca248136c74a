//! An HTTPS server that stands in for an admission webhook, a conversion webhook or an aggregated API.
//!
//! It runs on threads of the test. It listens on loopback, or inside a pod's network namespace so that a Service can select it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use nix::sched::{CloneFlags, setns};
use serde_json::{Value, json};
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tokio_rustls::rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::Cluster;

/// A running server. Dropping it closes the listener and all connections.
pub struct WebhookServer {
    port: u16,
    certificate: String,
    shared: Arc<Shared>,
    listener: TcpListener,
    accepting: Option<JoinHandle<()>>,
}

/// A request that the server received.
#[derive(Clone, Debug)]
pub struct Call {
    /// The HTTP method.
    pub method: String,
    /// The path, without the query.
    pub path: String,
    /// The query, without the question mark.
    pub query: String,
    /// The headers by lower-case name. Repeated values are joined with commas.
    pub headers: BTreeMap<String, String>,
    /// The body. Null if it is not JSON.
    pub body: Value,
}

/// The server's response to a call.
#[derive(Clone, Debug)]
pub enum Answer {
    /// Status 200 with this JSON.
    Json(Value),
    /// Any status and body.
    Raw(u16, Vec<u8>),
    /// No response. The connection stays open until the client closes it.
    Hang,
}

struct Shared {
    respond: Box<dyn Fn(&Call) -> Answer + Send + Sync>,
    calls: Mutex<Vec<Call>>,
    connections: Mutex<Vec<TcpStream>>,
    is_stopped: AtomicBool,
}

impl WebhookServer {
    /// Starts a server on a free loopback port. Call it after `Cluster::up`, which changes the thread's network namespace.
    pub fn on_loopback(respond: impl Fn(&Call) -> Answer + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        Self::start(listener, "127.0.0.1", respond)
    }

    /// Starts a server on `port` in the network namespace of a running pod. `dns_name` is the name in its certificate, such as
    /// `hook.default.svc`.
    pub fn in_pod(
        cluster: &Cluster,
        pod: &Value,
        port: u16,
        dns_name: &str,
        respond: impl Fn(&Call) -> Answer + Send + Sync + 'static,
    ) -> Self {
        let pid = *cluster.container_pids(pod).first().expect("a running container");
        let network = File::open(format!("/proc/{pid}/ns/net")).expect("the pod's network");
        let binding = thread::spawn(move || {
            setns(&network, CloneFlags::CLONE_NEWNET).expect("the pod's network");
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).expect("a free port in the pod")
        });
        Self::start(binding.join().expect("a listener"), dns_name, respond)
    }

    fn start(
        listener: TcpListener,
        name: &str,
        respond: impl Fn(&Call) -> Answer + Send + Sync + 'static,
    ) -> Self {
        let pair = rcgen::generate_simple_self_signed([name.to_owned()]).expect("a certificate");
        let key = PrivatePkcs8KeyDer::from(pair.signing_key.serialize_der());
        let config = ServerConfig::builder_with_provider(Arc::new(rpc::tls::crypto_provider()))
            .with_safe_default_protocol_versions()
            .expect("the default TLS versions")
            .with_no_client_auth()
            .with_single_cert(vec![pair.cert.der().clone()], key.into())
            .expect("a matching key");
        let shared = Arc::new(Shared {
            respond: Box::new(respond),
            calls: Mutex::default(),
            connections: Mutex::default(),
            is_stopped: AtomicBool::new(false),
        });
        let (server, incoming) = (shared.clone(), listener.try_clone().expect("a second handle"));
        Self {
            port: listener.local_addr().expect("a bound listener").port(),
            certificate: pair.cert.pem(),
            shared,
            listener,
            accepting: Some(thread::spawn(move || {
                accept(&server, &incoming, &Arc::new(config))
            })),
        }
    }

    /// Returns the server's port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the value for `caBundle`: the server's self-signed certificate in base64.
    pub fn ca_bundle(&self) -> String {
        base64(self.certificate.as_bytes())
    }

    /// Returns the `clientConfig` for a path of a server on loopback.
    pub fn url_config(&self, path: &str) -> Value {
        json!({ "url": format!("https://127.0.0.1:{}{path}", self.port), "caBundle": self.ca_bundle() })
    }

    /// Returns the `clientConfig` for a path behind port 443 of a Service.
    pub fn service_config(&self, namespace: &str, name: &str, path: &str) -> Value {
        json!({ "service": { "namespace": namespace, "name": name, "path": path }, "caBundle": self.ca_bundle() })
    }

    /// Returns the calls received so far, oldest first.
    pub fn calls(&self) -> Vec<Call> {
        self.shared.calls.lock().expect("no panic").clone()
    }

    /// Like [`Self::calls`], and forgets them.
    pub fn take_calls(&self) -> Vec<Call> {
        std::mem::take(&mut *self.shared.calls.lock().expect("no panic"))
    }
}

impl Drop for WebhookServer {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        // On Linux, shutting down a listening socket wakes the thread that is blocked in `accept`.
        let listener = self.listener.try_clone().map(std::os::fd::OwnedFd::from);
        let stopped = listener.and_then(|socket| TcpStream::from(socket).shutdown(std::net::Shutdown::Both));
        if let (Ok(()), Some(accepting)) = (&stopped, self.accepting.take())
            && accepting.join().is_err()
        {
            println!("the webhook server's listener panicked");
        }
        for connection in self.shared.connections.lock().expect("no panic").drain(..) {
            if let Err(cause) = connection.shutdown(std::net::Shutdown::Both) {
                println!("a connection of the webhook server was already closed: {cause}");
            }
        }
    }
}

impl Call {
    /// Returns the `request` of an AdmissionReview or a ConversionReview.
    pub fn request(&self) -> &Value {
        &self.body["request"]
    }

    /// Answers a review with this `response`, to which it adds the uid.
    pub fn respond(&self, mut response: Value) -> Answer {
        response["uid"] = self.request()["uid"].clone();
        Answer::Json(
            json!({ "apiVersion": self.body["apiVersion"], "kind": self.body["kind"], "response": response }),
        )
    }

    /// Admits the request unchanged.
    pub fn allow(&self) -> Answer {
        self.respond(json!({ "allowed": true }))
    }

    /// Denies the request with status 403.
    pub fn deny(&self, message: &str) -> Answer {
        self.respond(json!({ "allowed": false, "status": { "code": 403, "message": message } }))
    }

    /// Admits the request with a JSON patch.
    pub fn patch(&self, operations: &Value) -> Answer {
        let patch = base64(operations.to_string().as_bytes());
        self.respond(json!({ "allowed": true, "patchType": "JSONPatch", "patch": patch }))
    }
}

/// Encodes bytes in padded base64 (RFC 4648, section 4).
pub fn base64(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::with_capacity(bytes.len().div_ceil(3) * 4);
    for chunk in bytes.chunks(3) {
        let byte = |index: usize| usize::from(chunk.get(index).copied().unwrap_or(0));
        let group = byte(0) << 16 | byte(1) << 8 | byte(2);
        for index in 0..4 {
            text.push(match index <= chunk.len() {
                true => char::from(ALPHABET[group >> (18 - 6 * index) & 63]),
                false => '=',
            });
        }
    }
    text
}

fn accept(shared: &Arc<Shared>, listener: &TcpListener, config: &Arc<ServerConfig>) {
    while !shared.is_stopped.load(Ordering::SeqCst) {
        let Ok((stream, _)) = listener.accept() else {
            return;
        };
        let handle = stream.try_clone().expect("a second handle");
        shared.connections.lock().expect("no panic").push(handle);
        let (shared, config) = (shared.clone(), config.clone());
        thread::spawn(move || {
            if let Err(cause) = serve(&shared, stream, config)
                && cause.kind() != io::ErrorKind::UnexpectedEof
            {
                println!("a connection of the webhook server failed: {cause}");
            }
        });
    }
}

/// Serves HTTP/1.1 requests until the client closes the connection.
fn serve(shared: &Shared, stream: TcpStream, config: Arc<ServerConfig>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let tls = ServerConnection::new(config).map_err(io::Error::other)?;
    let mut connection = BufReader::new(StreamOwned::new(tls, stream));
    while let Some(call) = read_call(&mut connection)? {
        shared.calls.lock().expect("no panic").push(call.clone());
        let (code, body) = match (shared.respond)(&call) {
            Answer::Json(value) => (200, value.to_string().into_bytes()),
            Answer::Raw(code, body) => (code, body),
            Answer::Hang => return io::copy(&mut connection, &mut io::sink()).map(drop),
        };
        let length = body.len();
        let head = format!(
            "HTTP/1.1 {code} -\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n"
        );
        connection
            .get_mut()
            .write_all(&[head.as_bytes(), &body].concat())?;
        connection.get_mut().flush()?;
    }
    Ok(())
}

fn read_call(connection: &mut BufReader<impl Read>) -> io::Result<Option<Call>> {
    let mut lines = connection.by_ref().lines();
    let Some(first) = lines.next().transpose()? else {
        return Ok(None);
    };
    let mut headers = BTreeMap::<String, String>::new();
    while let Some(line) = lines.next().transpose()?.filter(|line| !line.is_empty()) {
        let (name, value) = line.split_once(':').unwrap_or((&line, ""));
        headers
            .entry(name.to_ascii_lowercase())
            .and_modify(|known| *known = format!("{known},{}", value.trim()))
            .or_insert_with(|| value.trim().to_owned());
    }
    let length = headers
        .get("content-length")
        .map_or(Ok(0), |length| length.parse());
    let mut body = vec![0; length.map_err(io::Error::other)?];
    connection.read_exact(&mut body)?;
    let mut words = first.split(' ');
    let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    Ok(Some(Call {
        method: method.to_owned(),
        path: path.to_owned(),
        query: query.to_owned(),
        headers,
        body: serde_json::from_slice(&body).unwrap_or_default(),
    }))
}
