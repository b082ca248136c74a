//! Tests of URL handling and proxy support.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::tls::{Roots, Trust, client_config, crypto_provider};
use crate::url::is_loopback;

const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
/// Linux connects this address to loopback, but unlike 127.0.0.1 it does not bypass the proxy.
const PROXIED_HOST: &str = "0.0.0.0";

#[test]
fn untrusted_certificate_is_not_mistaken_for_plain_http() {
    let is_plain = |source| {
        HttpError::is_plain_http_server(&HttpError::Tls {
            route: String::new(),
            host: String::new(),
            source,
        })
    };
    let corrupt = rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType);
    assert!(is_plain(io::Error::other(corrupt)));
    assert!(is_plain(io::ErrorKind::UnexpectedEof.into()));
    let unknown = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
    assert!(!is_plain(io::Error::other(unknown)));
}

#[test]
fn only_localhost_and_loopback_addresses_are_loopback() {
    for host in ["localhost", "127.0.0.1", "127.1.2.3", "[::1]"] {
        assert!(is_loopback(host), "{host}");
    }
    for host in ["localhost.example", "10.0.0.1", "example.com", "[2001:db8::1]"] {
        assert!(!is_loopback(host), "{host}");
    }
}

#[test]
fn relative_location_is_resolved() {
    let base = "https://a.example:444/v2/x/blobs/y?z".parse().unwrap();
    for (location, url) in [
        ("http://b.example/c?d=%2F&e=f", "http://b.example/c?d=%2F&e=f"),
        ("//b.example/c", "https://b.example/c"),
        ("/c", "https://a.example:444/c"),
        ("c?d", "https://a.example:444/v2/x/blobs/c?d"),
    ] {
        let location = HeaderValue::from_static(location);
        assert_eq!(resolve_location(&base, &location).unwrap(), url);
    }
    assert!(resolve_location(&base, &HeaderValue::from_static("file:///etc/passwd")).is_err());
}

#[test]
fn origin_includes_scheme_host_and_port() {
    let url = |text: &str| text.parse::<Uri>().unwrap();
    let one = url("https://a.example/x");
    assert!(same_origin(&one, &url("https://A.example:443/y")));
    for other in [
        "http://a.example/x",
        "https://a.example:444/x",
        "https://b.a.example/x",
    ] {
        assert!(!same_origin(&one, &url(other)), "{other}");
    }
}

/// Reads the head of a request.
async fn read_request_head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(head).unwrap()
}

/// Returns a server with a self-signed certificate, and a client that trusts it.
fn tls_pair(name: &str) -> (tokio_rustls::TlsAcceptor, rustls::ClientConfig) {
    let own = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
    let server = rustls::ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![own.cert.der().clone()],
            rustls::pki_types::PrivatePkcs8KeyDer::from(own.signing_key.serialize_der()).into(),
        )
        .unwrap();
    let client = client_config(Trust::Roots(Roots::new(vec![own.cert.der().clone()])));
    (Arc::new(server).into(), client.with_no_client_auth())
}

fn client_with_proxy(tls: rustls::ClientConfig, routing: Routing, proxy: String) -> HttpClient {
    let mut http = HttpClient::new(tls, routing, CONNECT_TIMEOUT + testkit::TIMEOUT);
    http.proxies = ProxySettings {
        http: proxy.clone(),
        https: proxy,
        exceptions: String::new(),
    };
    http
}

#[tokio::test]
async fn requests_use_the_configured_proxy() {
    let (acceptor, tls) = tls_pair("registry.test");
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = format!("http://me:word@{}", listener.local_addr().unwrap());
    let proxied = tokio::spawn(async move {
        let (mut plain, _) = listener.accept().await.unwrap();
        let first = read_request_head(&mut plain).await;
        plain.write_all(RESPONSE).await.unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        let second = read_request_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        let mut stream = acceptor.accept(stream).await.unwrap();
        let third = read_request_head(&mut stream).await;
        stream.write_all(RESPONSE).await.unwrap();
        [first, second, third]
    });

    let http = client_with_proxy(tls, Routing::RequireProxy, proxy);
    for url in ["http://registry.test/a", "https://registry.test/b?c"] {
        let answer = http
            .send(HttpRequest::new(Method::GET, url.parse().unwrap()))
            .await
            .unwrap();
        assert_eq!(http.read_body(answer, 2).await.unwrap(), b"ok");
    }
    let [first, second, third] = proxied.await.unwrap();
    assert!(
        first.starts_with("GET http://registry.test/a HTTP/1.1"),
        "{first}"
    );
    assert!(
        second.starts_with("CONNECT registry.test:443 HTTP/1.1"),
        "{second}"
    );
    assert!(third.starts_with("GET /b?c HTTP/1.1"), "{third}");
    let login = "proxy-authorization: Basic bWU6d29yZA==";
    assert!(first.contains(login) && second.contains(login) && !third.contains(login));
}

/// Sends two requests to a reachable server. The proxy responds to the first CONNECT with `refusal`, and must receive no other.
async fn fetch_despite(refusal: &'static str, routing: Routing) -> Result<(), HttpError> {
    let (acceptor, tls) = tls_pair(PROXIED_HOST);
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{PROXIED_HOST}:{}", server.local_addr().unwrap().port());
    let http = client_with_proxy(
        tls,
        routing,
        format!("me:hunter2@{}", proxy.local_addr().unwrap()),
    );
    let refuse = async {
        let (mut stream, _) = proxy.accept().await.unwrap();
        read_request_head(&mut stream).await;
        stream.write_all(refusal.as_bytes()).await.unwrap();
        if refusal.is_empty() {
            tokio::time::pause();
            tokio::time::advance(CONNECT_TIMEOUT).await;
            tokio::time::resume();
        }
        tokio::spawn(async move {
            loop {
                let mut stream = acceptor.accept(server.accept().await.unwrap().0).await.unwrap();
                read_request_head(&mut stream).await;
                stream.write_all(RESPONSE).await.unwrap();
            }
        });
        proxy.accept().await
    };
    let fetch = async {
        let request = HttpRequest::new(Method::GET, url.parse().unwrap());
        for _ in 0..2 {
            assert_eq!(http.fetch(&request, 2).await?.body(), "ok");
        }
        Ok(())
    };
    tokio::select! {
        _ = refuse => panic!("the failed proxy was tried again"),
        result = fetch => result,
    }
}

#[tokio::test]
async fn failed_or_silent_proxy_is_bypassed_unless_it_is_required() {
    for (refusal, cause) in [
        ("HTTP/1.1 403 Forbidden\r\n\r\n", "returned 403"),
        ("HTTP/1.1 200 OK\r\n\r\nanother server", "TLS handshake"),
        ("", "cannot reach"),
    ] {
        fetch_despite(refusal, Routing::PreferProxy).await.unwrap();
        let error = fetch_despite(refusal, Routing::RequireProxy).await.unwrap_err();
        let text = format!("{error} {error:?}");
        assert!(error.to_string().contains("the proxy 127.0.0.1:"), "{text}");
        assert!(text.contains(cause) && !text.contains("hunter2"), "{text}");
    }
}
