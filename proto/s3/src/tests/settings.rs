//! The forms of URLs, the sources of credentials, proxies and client certificates.

use super::*;

/// Linux connects this address to loopback, but unlike 127.0.0.1 it does not bypass the proxy.
const PROXIED_HOST: &str = "0.0.0.0";

#[test]
fn lookup_selects_the_place_of_the_bucket() {
    for (url, lookup, expected) in [
        (
            "https://s3.test:9000/b/p",
            BucketLookup::Dns,
            "https://b.s3.test:9000/",
        ),
        ("https://s3.test/b", BucketLookup::Auto, "https://s3.test/b/"),
        (
            "https://oss.aliyuncs.com/b",
            BucketLookup::Auto,
            "https://b.oss.aliyuncs.com/",
        ),
        (
            "https://oss.aliyuncs.com/b",
            BucketLookup::Path,
            "https://oss.aliyuncs.com/b/",
        ),
    ] {
        assert_eq!(
            parse_url(url, "", lookup).unwrap().0.base_url().as_str(),
            expected
        );
    }
}

#[test]
fn prefix_is_percent_decoded_and_stays_in_the_bucket() {
    let parse = |prefix| Some(parse_url(&format!("http://s3.test/b/{prefix}"), "", BucketLookup::Auto)?.1);
    assert_eq!(parse("ü +@=/%23%25").unwrap(), "ü +@=/#%/");
    assert_eq!(parse("%2e%2e%2fother"), None);
}

#[test]
fn listing_with_a_foreign_key_is_not_taken_for_empty() {
    let listing = "<ListBucketResult><Contents><Key>prefix/a%20b/c</Key></Contents></ListBucketResult>";
    let (client, _requests) = serve(vec![response(200, listing)]);
    assert!(matches!(
        client.list_directory("a b"),
        Err(Error::Response { .. })
    ));
}

#[test]
fn only_a_missing_bucket_is_created() {
    let (mut client, requests) = serve(vec![
        failure(404, "NoSuchKey"),
        failure(404, "NoSuchBucket"),
        response(200, ""),
    ]);
    client.credentials = CredentialSource::new(Authentication::Anonymous);
    for _ in 0..2 {
        client.create_missing_bucket("config").unwrap();
    }
    let request = requests.iter().nth(2).unwrap();
    assert!(request.starts_with("PUT /bucket/ "), "{request}");
}

#[test]
fn keys_of_an_instance_role_are_cached_and_renewed() {
    let keys = |id| {
        format!(
            r#"{{"AccessKeyId": "{id}", "SecretAccessKey": "s", "Token": "t", "Expiration": "2030-01-01T00:00:00Z"}}"#
        )
    };
    let documents = [keys("first"), keys("second"), "\"private\"".to_owned()];
    let responses = documents
        .iter()
        .flat_map(|document| ["session", "role\n", document].map(|body| response(200, body)));
    let (mock, requests) = serve(responses.collect());
    let source = CredentialSource::new(Authentication::InstanceRole { endpoint: &mock.url });
    let start = Instant::now();
    let get = |seconds| source.get(start + Duration::from_secs(seconds));
    for (seconds, id) in [(0, "first"), (59, "first"), (60, "second")] {
        assert_eq!(get(seconds).unwrap().unwrap().key(), id);
    }
    assert!(!get(120).unwrap_err().to_string().contains("private"));
    let request = requests.iter().nth(2).unwrap();
    assert!(
        request.contains("/security-credentials/role ") && request.contains("metadata-token: session"),
        "{request}"
    );
}

/// Serves one TLS connection that needs the returned certificate and key. With `is_proxy`, it first accepts a CONNECT request.
fn serve_mutual_tls(is_proxy: bool) -> (std::net::SocketAddr, String) {
    let identity = rcgen::generate_simple_self_signed([PROXIED_HOST.to_owned()]).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(identity.cert.der().clone()).unwrap();
    let verifier =
        rustls::server::WebPkiClientVerifier::builder_with_provider(roots.into(), crypto_provider());
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
    let config = rustls::ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(vec![identity.cert.der().clone()], key.into())
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut socket = listener.accept().unwrap().0;
        if is_proxy {
            let head = read_head(&mut socket).unwrap();
            assert!(
                head.starts_with(&format!("CONNECT {PROXIED_HOST}:")) && head.contains("Basic dTpw"),
                "{head}"
            );
            socket.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
        }
        let mut stream =
            rustls::StreamOwned::new(rustls::ServerConnection::new(config.into()).unwrap(), socket);
        read_head(&mut stream).unwrap();
        stream.write_all(response(204, "").as_bytes()).unwrap();
    });
    (
        address,
        identity.cert.pem() + &identity.signing_key.serialize_pem(),
    )
}

fn delete_through(server: std::net::SocketAddr, pem: &str, proxy: String, exceptions: &str) {
    let client = Client::new(&Config {
        url: &format!("https://{PROXIED_HOST}:{}/bucket", server.port()),
        ca_bundle: pem.as_bytes(),
        client_certificate: pem.as_bytes(),
        proxy: ProxySettings {
            http: String::new(),
            https: proxy,
            exceptions: exceptions.to_owned(),
        },
        ..Config::default()
    });
    client.unwrap().delete("key").unwrap();
}

#[test]
fn client_certificate_is_presented_through_a_proxy() {
    let (proxy, pem) = serve_mutual_tls(true);
    delete_through(proxy, &pem, format!("http://u:p@{proxy}"), "");
}

#[test]
fn server_is_reached_directly_if_it_is_excepted_or_the_proxy_fails() {
    for (exceptions, attempts) in [(PROXIED_HOST, 0), ("other.test", 1)] {
        let (server, pem) = serve_mutual_tls(false);
        let (proxy, requests) = serve(vec![response(502, "")]);
        delete_through(server, &pem, proxy.url.replace("/bucket/prefix", ""), exceptions);
        assert_eq!(requests.try_iter().count(), attempts);
    }
}

#[test]
fn failed_proxy_is_named_and_hides_no_certificate_error() {
    let (server, _) = serve_mutual_tls(false);
    let other = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
    let (proxy, _requests) = serve(vec![response(502, "")]);
    let client = Client::new(&Config {
        url: &format!("https://{PROXIED_HOST}:{}/bucket", server.port()),
        ca_bundle: other.as_bytes(),
        proxy: ProxySettings {
            https: proxy.url.replace("/bucket/prefix", " "), // trailing spaces are ignored
            ..ProxySettings::default()
        },
        ..Config::default()
    });
    let mut client = client.unwrap();
    client.backoff = Backoff::from_millis(0, 0);
    assert!(matches!(client.delete("key"), Err(Error::Certificate { .. })));
    // Each server accepts only one connection.
    let error = client.delete("key").unwrap_err().to_string();
    assert!(error.contains("through the proxy 127.0.0.1:"), "{error}");
}

#[test]
fn keys_of_an_assumed_role_sign_requests_until_their_renewal() {
    let keys = "<AccessKeyId>assumed</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>";
    let (sts, sts_requests) = serve(vec![
        failure(400, "Throttling"),
        response(200, keys),
        failure(403, "AccessDenied"),
    ]);
    let (mut client, requests) = serve(vec![response(204, ""); 2]);
    let role = Role {
        arn: "arn:aws:iam::1:role/backup",
        endpoint: &sts.url,
        ..Role::default()
    };
    client.role = Some(RoleSession::new(role, &Config::default()).unwrap());
    for _ in 0..2 {
        client.delete("key").unwrap();
        assert!(requests.recv().unwrap().contains("Credential=assumed"));
    }
    assert!(sts_requests.recv().unwrap().contains("Credential=id/"));
    let later = Instant::now() + Duration::from_secs(1800);
    let error = client
        .role
        .unwrap()
        .keys(&client.credentials, later)
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("403 AccessDenied") && !error.contains("private"),
        "{error}"
    );
}

#[test]
fn metadata_service_and_plain_http_server_are_never_reached_through_a_proxy() {
    let keys =
        r#"{"AccessKeyId": "i", "SecretAccessKey": "s", "Token": "t", "Expiration": "2030-01-01T00:00:00Z"}"#;
    let (mock, _requests) = serve(
        ["session", "role", keys, ""]
            .map(|body| response(200, body))
            .into(),
    );
    let (proxy, proxied) = serve(vec![response(502, "")]);
    let url = &mock.url.replace("127.0.0.1", PROXIED_HOST);
    let client = Client::new(&Config {
        url,
        authentication: Authentication::InstanceRole { endpoint: url },
        proxy: ProxySettings {
            http: proxy.url.clone(),
            https: proxy.url,
            exceptions: String::new(),
        },
        ..Config::default()
    });
    client.unwrap().delete("key").unwrap();
    assert_eq!(proxied.try_iter().count(), 0);
}
