//! Pulls from mock registries that behave as real ones do, including their failures.

use std::sync::Mutex;

use serde_json::{Value, json};

use super::super::mock_registry::{Content, Reply, Server, TestNode, build_tar};
use super::*;

#[tokio::test]
async fn only_missing_content_is_downloaded() {
    let base = build_tar(&[("base", b"1")]);
    let mut content = Content::default();
    let first = content.image(&[base.clone(), build_tar(&[("a", b"1")])]);
    let index = content.index(std::slice::from_ref(&first));
    let first_digest = content.tag("latest", &index);
    let content = Arc::new(Mutex::new(content));
    let held = Arc::clone(&content);
    let server = Server::start(Box::new(move |request| held.lock().unwrap().reply(request))).await;
    let node = TestNode::new();
    let image = node.pull(&server).await.unwrap();
    assert_eq!(image.digest, first_digest, "the tag resolves to the index");
    assert_eq!(
        server.received().len(),
        6,
        "HEAD, index, manifest, configuration, two layers"
    );

    assert_eq!(node.pull(&server).await.unwrap().layers, image.layers);
    assert_eq!(server.received(), ["HEAD /v2/x/manifests/latest"]);

    let top = build_tar(&[("a", b"2")]);
    let (second, moved) = {
        let mut content = content.lock().unwrap();
        let second = content.image(&[base, top.clone()]);
        (content.tag("latest", &second), Digest::sha256(&top))
    };
    let image = node.pull(&server).await.unwrap();
    assert_eq!((&image.digest, image.layers.len()), (&second, 2));
    let request = server.received();
    assert_eq!(request.len(), 4, "{request:?}");
    assert_eq!(request[1], format!("GET /v2/x/manifests/{second}"));
    assert_eq!(request[3], format!("GET /v2/x/blobs/{moved}"));
}

#[tokio::test]
async fn image_stored_by_an_earlier_release_is_reused() {
    let mut content = Content::default();
    let layers = [build_tar(&[("a", b"1")]), build_tar(&[("b", b"1")])];
    let image = content.image(&layers);
    let index = content.index(std::slice::from_ref(&image));
    let digest = content.tag("latest", &index);
    let known = content.clone();
    let server = Server::start(Box::new(move |request| content.reply(request))).await;
    let node = TestNode::new();
    let pulled = node.pull(&server).await.unwrap();
    node.store.sync_layers().unwrap();
    // Recreate the format of earlier releases: the platform manifest's digest, and layers named by diff ID.
    let path = node.dir.path().join("images");
    let diff_ids = layers.map(|layer| Digest::sha256(&layer));
    for (layer, diff_id) in pulled.layers.iter().rev().zip(&diff_ids) {
        fs::rename(layer, path.join("layers").join(diff_id.hex())).unwrap();
    }
    let mut index: Value = serde_json::from_slice(&fs::read(path.join("images.json")).unwrap()).unwrap();
    let record = &mut index[format!("{}/x:latest", server.host)];
    (record["digest"], record["layers"]) = (image["digest"].clone(), json!(diff_ids));
    assert_eq!(record.as_object().unwrap().len(), 5, "{record}");
    fs::write(path.join("images.json"), index.to_string()).unwrap();

    let store = Arc::new(Store::open(&path).unwrap());
    let found = store.resolve(&format!("{}/x", server.host)).unwrap().unwrap();
    assert!(found.layers.iter().all(|layer| layer.is_dir()));
    server.received();
    let node = TestNode { store, ..node };
    let again = node.pull(&server).await.unwrap();
    assert_eq!((&again.layers, again.digest), (&found.layers, digest));
    let blobs = server
        .received()
        .iter()
        .filter(|request| request.contains("/blobs/"))
        .count();
    let images = node.store.list().unwrap().len();
    assert_eq!((blobs, images), (0, 1), "{} parts", known.0.len());
}

#[tokio::test]
async fn image_for_this_platform_is_pulled() {
    let mut content = Content::default();
    let mut image = |name: &str, platform: Value| {
        let mut entry = content.image(&[build_tar(&[(name, b"1")])]);
        entry["platform"] = platform;
        entry
    };
    let newer = image(
        "v3",
        json!({"os": "linux", "architecture": base::ARCHITECTURE, "variant": "v3"}),
    );
    let attestation = image("attestation", json!({"os": "unknown", "architecture": "unknown"}));
    let own = image("own", Value::Null);
    let nested = content.index(&[newer.clone(), own.clone()]);
    let index = content.index(&[attestation.clone(), newer.clone(), nested]);
    content.tag("latest", &index);
    let none = content.index(&[attestation, newer]);
    let held = Mutex::new((content, none));
    let server = Server::start(Box::new(move |request| {
        let (content, none) = &mut *held.lock().unwrap();
        let reply = content.reply(request);
        if request.line.ends_with(own["digest"].as_str().unwrap()) {
            content.tag("latest", none); // for the next pull
        }
        reply
    }))
    .await;
    let node = TestNode::new();
    let image = node.pull(&server).await.unwrap();
    assert!(image.layers[0].join("own").is_file());
    let error = node.pull_error(&server).await;
    let expected = format!(
        "no image for linux/{0}, only for linux/{0}/v3",
        base::ARCHITECTURE
    );
    assert!(error.ends_with(&expected), "{error}");
}

#[tokio::test]
async fn interrupted_download_is_resumed() {
    for heeds_range in [true, false] {
        let layer = build_tar(&[("file", &vec![7; 300_000])]);
        let mut content = Content::default();
        let image = content.image(std::slice::from_ref(&layer));
        content.tag("latest", &image);
        let blob = format!("GET /v2/x/blobs/{}", Digest::sha256(&layer));
        let (line, size) = (blob.clone(), layer.len());
        let server = Server::start(Box::new(move |request| {
            let mut reply = content.reply(request);
            let from = request.header("range").strip_prefix("bytes=");
            let from: Option<usize> = from.map(|range| range.trim_end_matches('-').parse().unwrap());
            if request.line != line {
                return reply;
            }
            match from {
                None => reply.disconnect_after = Some(100_000),
                Some(from) if heeds_range => {
                    reply.status = 206;
                    reply.body.drain(..from);
                    if from < 200_000 {
                        reply.disconnect_after = Some(100_000);
                    }
                    return reply.with_header("content-range", format!("bytes {from}-{}/{size}", size - 1));
                }
                Some(_) => {}
            }
            reply
        }))
        .await;
        let node = TestNode::new();
        let image = node.pull(&server).await.unwrap();
        assert_eq!(fs::read(image.layers[0].join("file")).unwrap(), vec![7; 300_000]);
        let request: Vec<String> = server
            .received()
            .into_iter()
            .filter(|request| request.starts_with(&blob))
            .collect();
        let ranges = [" bytes=100000-", " bytes=200000-"].map(|range| format!("{blob}{range}"));
        let expected = if heeds_range { &ranges[..] } else { &ranges[..1] };
        assert_eq!(request[1..], *expected);
        assert_eq!(
            fs::read_dir(node.dir.path().join("images/partial"))
                .unwrap()
                .count(),
            0
        );
    }
}

#[tokio::test]
async fn credentials_reach_only_the_registry_and_its_token_service() {
    let mut content = Content::default();
    let image = content.image(&[build_tar(&[("a", b"1")])]);
    content.tag("latest", &image);
    let blobs = content.clone();
    let storage = Server::start(Box::new(move |request| {
        assert_eq!(request.header("authorization"), "");
        blobs.reply(request)
    }))
    .await;
    let tokens = Server::start(Box::new(|request| {
        let good = request.line == "POST /token" && request.body.contains("grant_type=refresh_token");
        match good && request.body.contains("refresh_token=secret%2B") {
            true => Reply::new(200, r#"{"access_token": "let-me-in"}"#),
            false => Reply::new(401, r#"{"details": "who is that"}"#),
        }
    }))
    .await;
    let (realm, elsewhere) = (tokens.host.clone(), storage.host.clone());
    let server = Server::start(Box::new(move |request| {
        if request.header("authorization") != "Bearer let-me-in" {
            let challenge =
                format!(r#"Bearer realm="http://{realm}/token",service="here",scope="repository:x:pull""#);
            return Reply::new(401, "{}").with_header("www-authenticate", challenge);
        }
        match request
            .line
            .strip_prefix("GET ")
            .filter(|path| path.contains("/blobs/"))
        {
            Some(path) => Reply::new(307, "").with_header("location", format!("http://{elsewhere}{path}")),
            None => content.reply(request),
        }
    }))
    .await;
    let node = TestNode::new();
    node.write_logins(json!({&server.host: {"auth": "MDA6", "identitytoken": "secret+"}}));
    node.pull(&server).await.unwrap();
    assert_eq!(tokens.received().len(), 1, "one token for all of the pull");

    let node = TestNode::new();
    node.write_logins(json!({&server.host: {"identitytoken": "old"}}));
    let error = node.pull_error(&server).await;
    assert!(
        error.contains("not authorized") && error.contains("who is that"),
        "{error}"
    );
}

#[tokio::test]
async fn pod_credentials_are_tried_before_node_credentials() {
    let mut content = Content::default();
    let image = content.image(&[build_tar(&[("a", b"1")])]);
    content.tag("latest", &image);
    let server = Server::start(Box::new(move |request| match request.header("authorization") {
        "Basic Z29vZDp3b3Jk" => content.reply(request), // good:word
        _ => Reply::new(401, "{}").with_header("www-authenticate", r#"Basic realm="here""#),
    }))
    .await;
    let login = |name: &str| json!({&server.host: {"username": name, "password": "word"}});
    let of = |names: &[&str]| {
        let mut credentials = Credentials::default();
        for name in names {
            credentials
                .add_dockercfg(login(name).to_string().as_bytes())
                .unwrap();
        }
        credentials
    };
    let node = TestNode::new();
    node.pull_with(&server, &of(&["bad", "good"])).await.unwrap();
    let error = node.pull_with(&server, &of(&["bad"])).await;
    assert!(error.is_err(), "a cached image still requires valid credentials");
    node.write_logins(login("good"));
    node.pull_with(&server, &of(&["bad"])).await.unwrap();
}

#[tokio::test]
async fn error_names_the_failing_token_service() {
    for (status, body, expected) in [
        (
            500,
            "out of order",
            "returned 500 Internal Server Error: out of order",
        ),
        (200, "{}", "it contains no token"),
        (200, "<html>", "invalid response from"),
    ] {
        let tokens = Server::start(Box::new(move |_| Reply::new(status, body))).await;
        let realm = tokens.host.clone();
        let server = Server::start(Box::new(move |_| {
            Reply::new(401, "").with_header("www-authenticate", format!("Bearer realm=\"http://{realm}/t\""))
        }))
        .await;
        let error = TestNode::new().pull_error(&server).await;
        assert!(
            error.contains(expected) && error.contains(&tokens.host),
            "{error}"
        );
    }
}

#[tokio::test]
async fn retry_after_is_honoured() {
    let mut content = Content::default();
    let image = content.image(&[build_tar(&[("a", b"1")])]);
    content.tag("latest", &image);
    let waits = Mutex::new(vec!["3600", "0"]);
    let server = Server::start(Box::new(move |request| match waits.lock().unwrap().pop() {
        Some(wait) => Reply::new(429, "slow down").with_header("retry-after", wait),
        None => content.reply(request),
    }))
    .await;
    let node = TestNode::new();
    let error = node.pull_error(&server).await;
    assert!(error.contains("retry in 3600 s"), "{error}");
    assert_eq!(server.received().len(), 2);
    let error = node.pull_error(&server).await;
    assert!(error.contains("rate limit"), "{error}");
    assert_eq!(server.received(), Vec::<String>::new());
    // The rate limit for anonymous pulls does not apply to an authenticated pull.
    node.write_logins(json!({&server.host: {"username": "me", "password": "word"}}));
    node.pull(&server).await.unwrap();
}

#[tokio::test]
async fn endless_response_is_aborted() {
    let endless = |status| Reply {
        endless: true,
        ..Reply::new(status, "")
    };
    let server = Server::start(Box::new(move |_| endless(200))).await;
    let error = TestNode::new().pull_error(&server).await;
    assert!(error.contains("exceeds the limit of 4194304 bytes"), "{error}");

    let server = Server::start(Box::new(move |_| endless(500))).await;
    let error = TestNode::new().pull_error(&server).await;
    assert!(error.contains("500 Internal Server Error"), "{error}");

    let tokens = Server::start(Box::new(move |_| endless(200))).await;
    let realm = tokens.host.clone();
    let server = Server::start(Box::new(move |_| {
        Reply::new(401, "").with_header("www-authenticate", format!("Bearer realm=\"http://{realm}/t\""))
    }))
    .await;
    let error = TestNode::new().pull_error(&server).await;
    assert!(error.contains("exceeds the limit of 1048576 bytes"), "{error}");

    let mut content = Content::default();
    let image = content.image(&[build_tar(&[("a", b"1")])]);
    content.tag("latest", &image);
    let server = Server::start(Box::new(move |request| match request.line.contains("/blobs/") {
        true => endless(200),
        false => content.reply(request),
    }))
    .await;
    let error = TestNode::new().pull_error(&server).await;
    assert!(error.contains("differs from the size in its manifest"), "{error}");
}

#[tokio::test]
async fn stalled_response_times_out() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let host = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            use tokio::io::{AsyncReadExt, AsyncWriteExt};
            if stream.read(&mut [0; 4096]).await.unwrap() > 0 {
                let begin = b"HTTP/1.1 200 OK\r\ncontent-length: 1000\r\n\r\n{";
                stream.write_all(begin).await.unwrap();
            }
            open.push(stream);
        }
    });
    let node = TestNode::new();
    let http = HttpClient::new(
        node.registries.tls_config(&host).unwrap(),
        Routing::RequireProxy,
        Duration::from_millis(100),
    );
    let endpoint = Endpoint::origin(&Reference::parse(&format!("{host}/x")).unwrap());
    let mut registry = RegistryClient::new(http, "http", &endpoint, Login::Anonymous);
    registry.backoff = base::Backoff::from_millis(0, 0);
    let error = registry.fetch_manifest("latest").await.unwrap_err();
    assert!(
        matches!(error, RegistryError::Http(HttpError::Timeout { .. })),
        "{error:?}"
    );
    let blob = json!({"digest": format!("sha256:{}", "0f".repeat(32)), "size": 1000});
    let mut file = tokio::fs::File::from_std(tempfile::tempfile().unwrap());
    let blob = serde_json::from_value(blob).unwrap();
    let error = registry.download_blob(&blob, 1000, &mut file).await.unwrap_err();
    assert!(
        matches!(error, RegistryError::Http(HttpError::Timeout { .. })),
        "{error:?}"
    );
}
