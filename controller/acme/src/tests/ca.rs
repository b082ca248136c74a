//! A simulated CA on a loopback port. It validates a challenge against the items that the nodes have applied.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use proto::node::v1::item::Item;
use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer, KeyPair};
use rustls_pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};
use state::node_view::NodeView;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio_rustls::TlsAcceptor;

use super::cluster::{START, TestCluster};
use crate::Cluster;

pub(super) const DAY: i64 = 86_400;
pub(super) const LIFETIME: i64 = 90 * DAY;

/// A status, an additional header and a body.
pub(super) type Reply = (u16, Option<(&'static str, String)>, String);

pub(super) struct Ca {
    url: String,
    cluster: Arc<TestCluster>,
    signer: Issuer<'static, KeyPair>,
    books: Mutex<Books>,
    /// Notified when a request is left without a response.
    pub(super) stalled: Notify,
}

/// The CA's state and the faults that a test has set.
#[derive(Default)]
pub(super) struct Books {
    pub(super) orders: Vec<Order>,
    /// The paths of all requests.
    pub(super) requests: Vec<String>,
    /// The reply to all paths that start with the string.
    pub(super) fault: Option<(&'static str, Reply)>,
    /// A validation fails and gives its challenge this status. As with step-ca, the authorization and the order stay pending.
    pub(super) failed_challenge: Option<&'static str>,
    /// The CA executes the request with this number, and never responds.
    pub(super) stall_at: Option<usize>,
    /// The renewal window in RFC 3339 format. Without it, the directory offers no renewal information.
    pub(super) window: Option<[&'static str; 2]>,
}

pub(super) struct Order {
    pub(super) request: Value,
    pub(super) status: &'static str,
    chain: String,
}

impl Ca {
    /// Starts the CA, and creates the AcmeIssuer `ca` for it.
    pub(super) async fn start(cluster: &Arc<TestCluster>) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let ca = Arc::new(Self {
            url: format!("https://{}", listener.local_addr().unwrap()),
            cluster: cluster.clone(),
            signer: Issuer::new(CertificateParams::default(), KeyPair::generate().unwrap()),
            books: Mutex::default(),
            stalled: Notify::new(),
        });
        cluster.apply(&format!(
            "apiVersion: networking.bulkhead.io/v1\nkind: AcmeIssuer\nmetadata: {{name: ca}}\n\
             spec: {{directory: '{}/directory', agreeToTerms: true, caBundle: {}}}",
            ca.url,
            STANDARD.encode(own.cert.pem())
        ));
        let provider = Arc::new(rpc::tls::crypto_provider());
        let config =
            rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
        let config = config
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], key.into());
        tokio::spawn(ca.clone().serve(listener, Arc::new(config.unwrap()).into()));
        ca
    }

    pub(super) fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock().unwrap()
    }

    /// Returns the number of requests whose path starts with `prefix`.
    pub(super) fn count(&self, prefix: &str) -> usize {
        self.books()
            .requests
            .iter()
            .filter(|path| path.starts_with(prefix))
            .count()
    }

    async fn serve(self: Arc<Self>, listener: TcpListener, acceptor: TlsAcceptor) {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            stream.set_nodelay(true).unwrap();
            let (ca, handshake) = (self.clone(), acceptor.accept(stream));
            // A connection fails when its leader ends.
            tokio::spawn(async move {
                let service = hyper::service::service_fn(|request| ca.respond(request));
                let stream = TokioIo::new(handshake.await.ok()?);
                hyper::server::conn::http1::Builder::new()
                    .serve_connection(stream, service)
                    .await
                    .ok()
            });
        }
    }

    async fn respond(&self, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
        let path = request.uri().path().to_owned();
        let body = request
            .into_body()
            .collect()
            .await
            .map(|body| body.to_bytes())
            .unwrap_or_default();
        let jws: Value = serde_json::from_slice(&body).unwrap_or_default();
        let payload = serde_json::from_slice(&decode(&jws["payload"])).unwrap_or_default();
        let Some((status, header, body)) = self.execute(&path, payload) else {
            self.stalled.notify_one();
            return std::future::pending().await;
        };
        let mut response = Response::builder().status(status).header("replay-nonce", "nonce");
        if let Some((name, value)) = header {
            response = response.header(name, value);
        }
        Ok(response.body(Full::from(body)).unwrap())
    }

    /// Returns `None` for a request that must stall.
    fn execute(&self, path: &str, payload: Value) -> Option<Reply> {
        let mut books = self.books();
        books.requests.push(path.to_owned());
        let reply = match books.fault.clone().filter(|(prefix, _)| path.starts_with(prefix)) {
            Some((_, reply)) => reply,
            None => self.route(&mut books, path, payload),
        };
        (books.stall_at != Some(books.requests.len())).then_some(reply)
    }

    fn route(&self, books: &mut Books, path: &str, payload: Value) -> Reply {
        let url = &self.url;
        let (resource, id) = path[1..].split_once('/').unwrap_or((&path[1..], ""));
        let created = |location: String| (201, Some(("location", location)), "{}".to_owned());
        let body = match resource {
            "directory" => json!({
                "newNonce": format!("{url}/nonce"),
                "newAccount": format!("{url}/new-account"),
                "newOrder": format!("{url}/new-order"),
                "renewalInfo": books.window.map(|_| format!("{url}/renewal-info/")),
            }),
            "nonce" => Value::Null,
            "new-account" => return created(format!("{url}/account")),
            "new-order" => {
                let (request, chain) = (payload, String::new());
                books.orders.push(Order {
                    request,
                    status: "pending",
                    chain,
                });
                return created(format!("{url}/order/{}", books.orders.len() - 1));
            }
            "renewal-info" => {
                let [start, end] = books.window.unwrap();
                let info = json!({ "suggestedWindow": { "start": start, "end": end } });
                return (200, Some(("retry-after", "3600".to_owned())), info.to_string());
            }
            "challenge" if books.failed_challenge.is_some() => {
                let error = json!({ "detail": "no route" });
                let challenge = json!({ "type": "http-01", "url": url, "status": books.failed_challenge, "error": error });
                let host = &books.orders[0].request["identifiers"][0];
                let authorization =
                    json!({ "identifier": host, "status": "pending", "challenges": [challenge] });
                books.fault = Some(("/authorization/0", (200, None, authorization.to_string())));
                books.failed_challenge = None;
                challenge
            }
            "certificate" => {
                return (
                    200,
                    None,
                    books.orders[id.parse::<usize>().unwrap()].chain.clone(),
                );
            }
            _ => self.advance(
                &mut books.orders[id.parse::<usize>().unwrap()],
                resource,
                id,
                &payload,
            ),
        };
        (200, None, body.to_string())
    }

    /// Serves an order. It has one authorization, for its first host.
    fn advance(&self, order: &mut Order, resource: &str, id: &str, payload: &Value) -> Value {
        let (url, identifier) = (&self.url, order.request["identifiers"][0].clone());
        match resource {
            "authorization" => {
                let status = if order.status == "ready" {
                    "valid"
                } else {
                    order.status
                };
                let challenges = ["dns-01", "http-01", "tls-alpn-01"].map(|name| {
                    json!({ "type": name, "url": format!("{url}/challenge/{id}"), "status": status, "token": format!("token{id}") })
                });
                return json!({ "identifier": identifier, "status": status, "challenges": challenges });
            }
            "challenge" if self.is_answered(&format!("token{id}.")) => order.status = "ready",
            "challenge" => order.status = "invalid",
            "finalize" => (order.status, order.chain) = ("valid", self.issue(decode(&payload["csr"]))),
            _ => assert_eq!(resource, "order"),
        }
        json!({
            "status": order.status,
            "authorizations": [format!("{url}/authorization/{id}")],
            "finalize": format!("{url}/finalize/{id}"),
            "certificate": format!("{url}/certificate/{id}"),
        })
    }

    fn is_answered(&self, token: &str) -> bool {
        let (view, settled) = (
            NodeView::from_state(&self.cluster.state()),
            *self.cluster.settled.borrow(),
        );
        view.items().all().any(|item| match &item.item {
            Some(Item::Challenges(own)) => {
                item.version.parse::<u64>().unwrap() <= settled
                    && own.challenges[0].key_authorization.starts_with(token)
            }
            _ => false,
        })
    }

    fn issue(&self, request: Vec<u8>) -> String {
        let mut request = CertificateSigningRequestParams::from_der(&request.into()).unwrap();
        let seconds = |seconds: i64| Duration::from_secs(seconds.unsigned_abs());
        request.params.not_before = rcgen::date_time_ymd(2030, 1, 1) + seconds(self.cluster.now() - START);
        request.params.not_after = request.params.not_before + seconds(LIFETIME);
        // The leading bit is set, so that the DER integer starts with a zero byte, as in the example of RFC 9773, section 4.1.
        request.params.serial_number = Some(0x8765_4321_u64.into());
        request.params.use_authority_key_identifier_extension = true;
        request.signed_by(&self.signer).unwrap().pem()
    }
}

fn decode(text: &Value) -> Vec<u8> {
    URL_SAFE_NO_PAD.decode(text.as_str().unwrap_or_default()).unwrap()
}

/// Returns a reply with a problem document.
pub(super) fn problem(status: u16, name: &str, retry_after: Option<&str>) -> Reply {
    let document = json!({ "type": format!("urn:ietf:params:acme:error:{name}"), "detail": "first\nsecond" });
    (
        status,
        retry_after.map(|value| ("retry-after", value.to_owned())),
        document.to_string(),
    )
}
