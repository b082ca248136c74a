//! Tests HTTP probes against a local server.

use std::sync::Mutex;

use proto::v1::HttpHeader;
use rustls::SignatureScheme;
use rustls::sign::{CertifiedKey, Signer, SigningKey, SingleCertAndKey};
use rustls::{ServerConfig, SignatureAlgorithm};
use testkit::{TIMEOUT, patient};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

/// A server that responds according to the request's path, and records the requests.
struct Server {
    port: u16,
    requests: Arc<Mutex<Vec<String>>>,
    _task: AbortOnDropHandle<()>,
}

impl Server {
    async fn new(answer: impl Fn(&str) -> String + Send + Sync + 'static) -> Self {
        Self::with(answer, None).await
    }

    async fn with(
        answer: impl Fn(&str) -> String + Send + Sync + 'static,
        tls: Option<ServerConfig>,
    ) -> Self {
        let listener = TcpListener::bind((LOOPBACK, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let asked = Arc::new(Mutex::new(Vec::new()));
        let kept = Arc::clone(&asked);
        let acceptor = tls.map(|tls| tokio_rustls::TlsAcceptor::from(Arc::new(tls)));
        let task = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                match &acceptor {
                    None => serve(stream, &answer, &kept).await,
                    Some(acceptor) => serve(acceptor.accept(stream).await.unwrap(), &answer, &kept).await,
                }
            }
        });
        Self {
            port,
            requests: asked,
            _task: AbortOnDropHandle::new(task),
        }
    }

    async fn probe(&self, action: &HttpGetAction, timeout: Duration) -> ProbeOutcome {
        get(action, self.port, LOOPBACK, timeout).await
    }

    fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }
}

async fn serve(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    answer: &impl Fn(&str) -> String,
    asked: &Mutex<Vec<String>>,
) {
    let mut request = String::new();
    while !request.ends_with("\r\n\r\n") {
        let mut bytes = [0; 4096];
        let count = stream.read(&mut bytes).await.unwrap();
        request.push_str(std::str::from_utf8(&bytes[..count]).unwrap());
    }
    let path = request.split(' ').nth(1).unwrap().to_owned();
    asked.lock().unwrap().push(request);
    let answer = answer(&path);
    // The client may close the connection before it has read everything.
    drop(stream.write_all(answer.as_bytes()).await);
    if answer.contains("X-Hang") {
        std::future::pending::<()>().await;
    }
}

fn health() -> HttpGetAction {
    HttpGetAction {
        path: "/health".into(),
        scheme: "HTTP".into(),
        ..HttpGetAction::default()
    }
}

fn redirect_to(location: &str) -> String {
    format!("HTTP/1.1 302 Found\r\nLocation: {location}\r\nContent-Length: 0\r\n\r\n")
}

fn is_failure(answer: &ProbeOutcome, words: &str) -> bool {
    matches!(answer, ProbeOutcome::Failed(reason) if reason.contains(words))
}

#[tokio::test]
async fn final_status_from_200_to_399_succeeds() {
    for (answer, expected) in [
        ("HTTP/1.1 200 OK\r\n\r\n", Some(true)),
        ("HTTP/1.0 204\r\nContent-Length: 0\r\n\r\n", Some(true)),
        ("HTTP/1.1 302 Found\r\n\r\n", Some(true)), // no Location
        ("HTTP/1.1 304 Not Modified\r\nLocation: /x\r\n\r\n", Some(true)),
        (
            "HTTP/1.1 103 Early Hints\r\nLink: </x>\r\n\r\nHTTP/1.1 200 OK\r\n\r\n",
            Some(true),
        ),
        (
            "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 500 No\r\n\r\n",
            Some(false),
        ),
        ("HTTP/1.1 101 Switching Protocols\r\n\r\n", Some(false)),
        ("HTTP/1.1 404 Not Found\r\n\r\n", Some(false)),
        ("HTTP/1.1 500\r\n\r\n", Some(false)),
        ("SSH-2.0-x\r\n", Some(false)),
        ("", Some(false)),
        // A truncated response gives no result.
        ("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf", None),
    ] {
        let server = Server::new(move |_| answer.to_owned()).await;
        let actual = match server.probe(&health(), TIMEOUT).await {
            ProbeOutcome::Success | ProbeOutcome::Warning(_) => Some(true),
            ProbeOutcome::Failed(_) => Some(false),
            ProbeOutcome::Unknown(_) => None,
        };
        assert_eq!(actual, expected, "{answer:?}");
    }
}

#[tokio::test]
async fn redirects_are_followed_only_on_the_same_host() {
    let server = Server::new(|path| match path {
        "/health" => redirect_to("login?from=/health"),
        "/login?from=/health" => "HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n".to_owned(),
        "/good" => redirect_to("/fine"),
        "/fine" => "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n".to_owned(),
        "/away" => redirect_to("http://localhost:1/x"),
        "/ftp" => redirect_to("ftp://127.0.0.1/"),
        _ => redirect_to("/again"),
    })
    .await;
    let ask = async |path: &str| {
        let path = path.to_owned();
        server.probe(&HttpGetAction { path, ..health() }, TIMEOUT).await
    };
    assert!(is_failure(&ask("/health").await, "statuscode: 503"));
    assert_eq!(ask("/good").await, ProbeOutcome::Success);
    assert!(
        matches!(ask("/away").await, ProbeOutcome::Warning(_)),
        "a redirect to another host is not followed"
    );
    assert!(is_failure(&ask("/ftp").await, "unsupported"));
    let before = server.requests().len();
    assert!(is_failure(&ask("/circle").await, "stopped after 10 redirects"));
    assert_eq!(server.requests().len() - before, REQUESTS_MAX);
}

#[tokio::test]
async fn headers_match_kubernetes() {
    let server = Server::new(|path| match path {
        "/health" => redirect_to("/next"),
        _ => "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n".to_owned(),
    })
    .await;
    let with = |headers: &[(&str, &str)]| HttpGetAction {
        http_headers: headers
            .iter()
            .map(|(name, value)| HttpHeader {
                name: (*name).into(),
                value: (*value).into(),
            })
            .collect(),
        ..health()
    };
    assert_eq!(server.probe(&health(), TIMEOUT).await, ProbeOutcome::Success);
    let own = with(&[
        ("host", "shop.example"),
        ("x-probe", "yes"),
        ("User-Agent", "me"),
        ("Accept", ""),
    ]);
    assert_eq!(server.probe(&own, TIMEOUT).await, ProbeOutcome::Success);
    let asked = server.requests();
    let host = format!("\r\nHost: 127.0.0.1:{}\r\n", server.port);
    for (number, words) in [
        (0, "GET /health HTTP/1.1\r\n"),
        (0, &host),
        (0, "\r\nUser-Agent: kube-probe/"),
        (0, "\r\nAccept: */*\r\n"),
        (0, "\r\nConnection: close\r\n"),
        (1, "\r\nReferer: http://127.0.0.1:"),
        (2, "\r\nHost: shop.example\r\n"),
        (3, "\r\nHost: shop.example\r\n"),
        (3, "\r\nX-Probe: yes\r\n"),
        (3, "\r\nUser-Agent: me\r\n"),
    ] {
        assert!(asked[number].contains(words), "{words:?} in {}", asked[number]);
    }
    assert!(!asked[2].contains("Accept"), "{}", asked[2]);
    let broken = server.probe(&with(&[("a b", "c")]), TIMEOUT).await;
    assert!(is_failure(&broken, "invalid header field name"), "{broken:?}");
}

#[tokio::test]
async fn timeout_covers_the_whole_probe_and_long_bodies_are_cut() {
    let server = Server::new(|_| {
        format!(
            "HTTP/1.1 200 OK\r\nX-Hang: 1\r\n\r\n{}",
            "x".repeat(BODY_BYTES_MAX)
        )
    })
    .await;
    assert_eq!(server.probe(&health(), TIMEOUT).await, ProbeOutcome::Success);
    // The response head must arrive within this time.
    let short = patient(Duration::from_millis(200));
    let server = Server::new(|_| "HTTP/1.1 200 OK\r\nX-Hang: 1\r\n\r\nhalf".to_owned()).await;
    let answer = server.probe(&health(), short).await;
    assert!(matches!(answer, ProbeOutcome::Unknown(_)), "{answer:?}");
    let server = Server::new(|_| "HTTP/1.1 200 OK\r\nX-Hang: 1\r\n".to_owned()).await;
    assert!(is_failure(
        &server.probe(&health(), short).await,
        "no answer within"
    ));
}

/// Produces invalid signatures, to simulate a server whose key is too short for rustls.
#[derive(Clone, Debug)]
struct InvalidSigner(SignatureScheme);

impl SigningKey for InvalidSigner {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered
            .contains(&self.0)
            .then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::RSA
    }
}

impl Signer for InvalidSigner {
    fn sign(&self, _message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        Ok(vec![7; 64])
    }

    fn scheme(&self) -> SignatureScheme {
        self.0
    }
}

#[tokio::test]
async fn certificates_are_not_verified() {
    for (version, scheme) in [
        (&rustls::version::TLS12, SignatureScheme::RSA_PKCS1_SHA256),
        (&rustls::version::TLS13, SignatureScheme::RSA_PSS_SHA256),
    ] {
        let provider = Arc::new(rpc::tls::crypto_provider());
        let key = CertifiedKey::new(
            vec![b"no certificate".to_vec().into()],
            Arc::new(InvalidSigner(scheme)),
        );
        let tls = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
        // The server closes the connection without a TLS close_notify.
        let server = Server::with(|_| "HTTP/1.1 200 OK\r\n\r\nfine".to_owned(), Some(tls)).await;
        for host in ["", "localhost"] {
            let action = HttpGetAction {
                scheme: "HTTPS".into(),
                host: host.into(),
                ..health()
            };
            let answer = server.probe(&action, TIMEOUT).await;
            assert_eq!(answer, ProbeOutcome::Success, "{version:?} {host}");
        }
    }
}
