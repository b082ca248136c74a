//! Tests against a scripted server on loopback. The scenarios use a real one.

mod settings;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, mpsc};

use outbound::tls::crypto_provider;

use super::*;

/// The response of a server that never responds.
const STALL: String = String::new();

/// Serves one response per connection. Returns the client, and the head of each request.
fn serve(responses: Vec<String>) -> (Client, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = client(
        &format!("http://{}/bucket/prefix/", listener.local_addr().unwrap()),
        b"",
    );
    let (sender, requests) = mpsc::channel();
    std::thread::spawn(move || {
        let mut stalled = Vec::new();
        for response in responses {
            let (mut stream, _) = listener.accept().unwrap();
            sender.send(read_head(&mut stream).unwrap()).unwrap();
            stream.write_all(response.as_bytes()).unwrap();
            if response == STALL {
                stalled.push(stream);
            }
        }
    });
    (client.unwrap(), requests)
}

fn client(url: &str, ca_bundle: &[u8]) -> Result<Client, Error> {
    let config = Config {
        url,
        region: "",
        ca_bundle,
        authentication: Authentication::Keys {
            id: "id",
            secret: "secret",
            session_token: "token",
        },
        ..Config::default()
    };
    Ok(Client {
        backoff: Backoff::from_millis(0, 0),
        ..Client::new(&config)?
    })
}

/// Reads a request, and returns its head.
fn read_head(stream: &mut impl Read) -> std::io::Result<String> {
    let mut reader = BufReader::new(stream);
    let head = reader
        .by_ref()
        .lines()
        .take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
    let head = head.collect::<Result<Vec<_>, _>>()?;
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
    reader.read_exact(&mut vec![0; length.map_or(0, |length| length.parse().unwrap())])?;
    Ok(head.join("\n"))
}

fn response(status: u16, body: &str) -> String {
    let headers = format!(
        "connection: close\r\nlocation: /elsewhere\r\ncontent-length: {}",
        body.len()
    );
    format!("HTTP/1.1 {status} Status\r\n{headers}\r\n\r\n{body}")
}

fn failure(status: u16, code: &str) -> String {
    response(
        status,
        &format!("<Error><Code>{code}</Code><Message>private</Message></Error>"),
    )
}

#[test]
fn server_errors_and_truncated_responses_are_retried_a_bounded_number_of_times() {
    let truncated = response(200, "content").replace("\r\n\r\ncontent", "\r\n\r\nco");
    let mut responses = vec![failure(503, "SlowDown"), truncated, response(200, "content")];
    responses.extend(vec![failure(500, "InternalError"); ATTEMPTS_MAX as usize]);
    let (client, requests) = serve(responses);
    assert_eq!(client.get("a b", 7).unwrap().unwrap(), b"content");
    assert!(
        requests
            .recv()
            .unwrap()
            .starts_with("GET /bucket/prefix/a%20b?X-Amz-")
    );
    let error = client.delete("key").unwrap_err();
    assert!(
        error.is_transient() && error.to_string().contains("500 InternalError"),
        "{error}"
    );
}

#[test]
fn stalled_server_times_out() {
    // The additional response keeps the server, and with it the connections, open.
    let (mut client, _requests) = serve(vec![STALL; ATTEMPTS_MAX as usize + 1]);
    client.stall_timeout = Duration::from_millis(100);
    let error = client.get("key", 1).unwrap_err();
    assert!(
        error.is_transient() && error.to_string().contains("timeout"),
        "{error}"
    );
}

#[test]
fn refusals_name_the_next_step_and_are_neither_retried_nor_followed() {
    for (response, advice) in [
        (failure(403, "SignatureDoesNotMatch"), "AWS_SECRET_ACCESS_KEY"),
        (failure(404, "NoSuchBucket"), "create the bucket"),
        (failure(307, "TemporaryRedirect"), "own endpoint"),
        (response(404, "private"), "check the URL"),
        (response(200, "private and too large"), "that of an S3 server"),
    ] {
        let (client, _requests) = serve(vec![response]);
        let error = client.get("key", 10).unwrap_err().to_string();
        assert!(
            error.contains(advice) && !error.contains("private") && !error.contains("X-Amz"),
            "{error}"
        );
    }
    let (client, _requests) = serve(vec![failure(404, "NoSuchKey"), response(200, "whole")]);
    assert_eq!(client.get("key", 10).unwrap(), None);
    assert!(
        client
            .get_range("key", 2..9)
            .unwrap_err()
            .to_string()
            .contains("Range")
    );
}

#[test]
fn listing_follows_continuation_tokens() {
    let page = |content: &str| {
        let namespace = "http://s3.amazonaws.com/doc/2006-03-01/";
        response(
            200,
            &format!("<ListBucketResult xmlns=\"{namespace}\">{content}</ListBucketResult>"),
        )
    };
    let (client, requests) = serve(vec![
        page(
            "<NextContinuationToken>next</NextContinuationToken><Contents><Key>prefix/a/one</Key><Size>1</Size></Contents>",
        ),
        page("<CommonPrefixes><Prefix>prefix/a/two/</Prefix></CommonPrefixes>"),
    ]);
    let listing = client.list_directory("a").unwrap();
    assert_eq!(listing.objects, [("one".to_owned(), 1)]);
    assert!(listing.directories.iter().eq(["two"]));
    assert!(
        requests
            .iter()
            .nth(1)
            .unwrap()
            .contains("continuation-token=next")
    );
}

/// Serves one TLS connection. Returns the result of an upload by a client that trusts `ca_bundle`.
fn put_with_tls(
    certificate: &rcgen::Certificate,
    key: &rcgen::KeyPair,
    ca_bundle: &str,
) -> Result<(), Error> {
    let key = rustls::pki_types::PrivatePkcs8KeyDer::from(key.serialize_der());
    let config = rustls::ServerConfig::builder_with_provider(crypto_provider());
    let config = config
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let config = Arc::new(
        config
            .with_single_cert(vec![certificate.der().clone()], key.into())
            .unwrap(),
    );
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}/bucket", listener.local_addr().unwrap());
    let client = client(&url, ca_bundle.as_bytes())?;
    std::thread::spawn(move || {
        let connection = rustls::ServerConnection::new(config).unwrap();
        let mut stream = rustls::StreamOwned::new(connection, listener.accept().unwrap().0);
        // A client that rejects the certificate aborts the handshake.
        if stream.conn.complete_io(&mut stream.sock).is_ok() {
            read_head(&mut stream).unwrap();
            stream
                .write_all(response(200, &"ok".repeat(200_000)).as_bytes())
                .unwrap();
        }
    });
    client.put("key", &vec![0; 300_000])
}

#[test]
fn only_the_given_ca_verifies_the_server() {
    let [own, other] = [(); 2].map(|()| {
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().unwrap()).unwrap()
    });
    let key = rcgen::KeyPair::generate().unwrap();
    let params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    let certificate = params.signed_by(&key, &own).unwrap();
    put_with_tls(&certificate, &key, &own.pem()).unwrap();
    for bundle in [&other.pem(), "no PEM"] {
        assert!(matches!(
            put_with_tls(&certificate, &key, bundle),
            Err(Error::Certificate { .. })
        ));
    }
}

#[test]
fn self_signed_ca_certificate_is_accepted_for_its_own_name_until_it_expires() {
    let put = |name: &str, year| {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let certificate = params.self_signed(&key).unwrap();
        put_with_tls(&certificate, &key, &certificate.pem())
    };
    put("127.0.0.1", 3000).unwrap();
    assert!(matches!(put("127.0.0.1", 2000), Err(Error::Certificate { .. })));
    assert!(matches!(put("other.test", 3000), Err(Error::Certificate { .. })));
}

#[test]
fn requests_have_the_session_token_and_the_region_that_the_server_reports() {
    let in_header =
        failure(301, "PermanentRedirect").replace("location: /elsewhere", "x-amz-bucket-region: eu-1");
    for refusal in [in_header, response(400, "<Error><Region>eu-1</Region></Error>")] {
        let (client, requests) = serve(vec![refusal, response(204, "")]);
        client.delete("key").unwrap();
        let request = requests.iter().nth(1).unwrap();
        assert!(
            request.contains("%2Feu-1%2F") && request.contains("X-Amz-Security-Token=token"),
            "{request}"
        );
    }
    let endpoint = |region| {
        Some(
            relocate("https://s3.amazonaws.com/b", region, BucketLookup::Auto)?
                .base_url()
                .to_string(),
        )
    };
    assert_eq!(
        endpoint("eu-west-1").unwrap(),
        "https://s3.eu-west-1.amazonaws.com/b/"
    );
    assert_eq!(endpoint("other.test/"), None);
}

#[test]
fn denied_object_is_missing_only_if_a_listing_lacks_it() {
    let get = |listing: &str| {
        let (client, _requests) = serve(vec![failure(403, "AccessDenied"), response(200, listing)]);
        client.get("key", 1)
    };
    // These listings also lack Amazon's XML namespace.
    assert_eq!(
        get("<ListBucketResult xmlns='other'></ListBucketResult>").unwrap(),
        None
    );
    let listed = get("<ListBucketResult><Contents><Key>prefix/key</Key></Contents></ListBucketResult>");
    assert!(
        matches!(listed, Err(Error::Refused { status: 403, .. })),
        "{listed:?}"
    );
}

#[test]
fn url_must_name_a_bucket_and_nothing_else() {
    for url in [
        "host/bucket",
        "ftp://host/b",
        "http://host",
        "http://u:p@host/b",
        "http://host/b/../c",
        "http://host/b?x",
    ] {
        assert!(matches!(client(url, b""), Err(Error::Url { .. })), "{url}");
    }
}

#[test]
fn upload_has_a_signed_checksum_and_is_repeated_after_damage_in_transit() {
    let (client, requests) = serve(vec![failure(400, "BadDigest"), response(200, "")]);
    client.put("key", b"abc").unwrap();
    let request = requests.iter().nth(1).unwrap();
    // RFC 1321, A.5 has the digest of "abc".
    assert!(
        request.contains("content-md5: kAFQmDzST7DWlj99KOF/cg==")
            && request.contains("SignedHeaders=content-md5"),
        "{request}"
    );
}
