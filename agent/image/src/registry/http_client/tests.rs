//! Tests of URL handling and proxy support.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::Registries;

#[test]
fn untrusted_certificate_is_not_mistaken_for_plain_http() {
    let is_plain = |source| {
        is_plain_http_server(&HttpError::Tls {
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

#[tokio::test]
async fn requests_use_the_configured_proxy() {
    const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
    let temp = tempfile::tempdir().unwrap();
    let own = rcgen::generate_simple_self_signed(["registry.test".to_owned()]).unwrap();
    std::fs::create_dir(temp.path().join("registry.test")).unwrap();
    std::fs::write(temp.path().join("registry.test/ca.crt"), own.cert.pem()).unwrap();
    let provider = Arc::new(crate::registry::tls_verifier::crypto_provider());
    let server = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![own.cert.der().clone()],
            rustls_pki_types::PrivatePkcs8KeyDer::from(own.signing_key.serialize_der()).into(),
        )
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = format!("http://me:word@{}", listener.local_addr().unwrap());
    let proxied = tokio::spawn(async move {
        let (mut plain, _) = listener.accept().await.unwrap();
        let first = read_request_head(&mut plain).await;
        plain.write_all(RESPONSE).await.unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        let second = read_request_head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(server));
        let mut stream = acceptor.accept(stream).await.unwrap();
        let third = read_request_head(&mut stream).await;
        stream.write_all(RESPONSE).await.unwrap();
        [first, second, third]
    });

    let dir = temp.path().to_owned();
    let tls = Registries { dir }.tls_config("registry.test").unwrap();
    let mut http = HttpClient::new(tls, testkit::TIMEOUT);
    http.proxies = Matcher::builder().all(proxy).build();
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
