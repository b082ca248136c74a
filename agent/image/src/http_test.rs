//! Tests of URL handling and proxy support.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::Registries;

#[test]
fn a_certificate_that_is_not_trusted_is_no_plain_registry() {
    let told = |source| {
        speaks_no_tls(&HttpError::Tls {
            host: String::new(),
            source,
        })
    };
    let corrupt = rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType);
    assert!(told(io::Error::other(corrupt)));
    assert!(told(io::ErrorKind::UnexpectedEof.into()));
    let unknown = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
    assert!(!told(io::Error::other(unknown)));
}

#[test]
fn only_this_machine_is_loopback() {
    for host in ["localhost", "127.0.0.1", "127.1.2.3", "[::1]"] {
        assert!(is_loopback(host), "{host}");
    }
    for host in ["localhost.example", "10.0.0.1", "example.com", "[2001:db8::1]"] {
        assert!(!is_loopback(host), "{host}");
    }
}

#[test]
fn a_location_may_be_relative() {
    let base = "https://a.example:444/v2/x/blobs/y?z".parse().unwrap();
    for (location, url) in [
        ("http://b.example/c?d=%2F&e=f", "http://b.example/c?d=%2F&e=f"),
        ("//b.example/c", "https://b.example/c"),
        ("/c", "https://a.example:444/c"),
        ("c?d", "https://a.example:444/v2/x/blobs/c?d"),
    ] {
        let location = HeaderValue::from_static(location);
        assert_eq!(resolve(&base, &location).unwrap(), url);
    }
    assert!(resolve(&base, &HeaderValue::from_static("file:///etc/passwd")).is_err());
}

#[test]
fn credentials_are_for_one_port_of_one_host() {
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
async fn head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(head).unwrap()
}

#[tokio::test]
async fn a_proxy_of_the_environment_is_gone_through() {
    const ANSWER: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
    let temp = tempfile::tempdir().unwrap();
    let own = rcgen::generate_simple_self_signed(["registry.test".to_owned()]).unwrap();
    std::fs::create_dir(temp.path().join("registry.test")).unwrap();
    std::fs::write(temp.path().join("registry.test/ca.crt"), own.cert.pem()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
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
        let first = head(&mut plain).await;
        plain.write_all(ANSWER).await.unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        let second = head(&mut stream).await;
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(server));
        let mut stream = acceptor.accept(stream).await.unwrap();
        let third = head(&mut stream).await;
        stream.write_all(ANSWER).await.unwrap();
        [first, second, third]
    });

    let dir = temp.path().to_owned();
    let tls = Registries { dir }.tls("registry.test").unwrap();
    let mut http = Http::new(tls, Duration::from_secs(20));
    http.proxies = Matcher::builder().all(proxy).build();
    for url in ["http://registry.test/a", "https://registry.test/b?c"] {
        let answer = http
            .send(Call::new(Method::GET, url.parse().unwrap()))
            .await
            .unwrap();
        assert_eq!(http.read(answer, 2).await.unwrap(), b"ok");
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
