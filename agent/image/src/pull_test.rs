//! Pulls from mock registries that behave as real ones do, including their failures.

use std::sync::Mutex;

use serde_json::{Value, json};

use super::super::mock_registry::{Content, Node, Reply, Server, tar_of};
use super::*;

#[tokio::test]
async fn only_what_is_missing_is_fetched() {
    let base = tar_of(&[("base", b"1")]);
    let mut content = Content::default();
    let first = content.image(&[base.clone(), tar_of(&[("a", b"1")])]);
    let index = content.index(std::slice::from_ref(&first));
    let first_digest = content.tag("latest", &index);
    let content = Arc::new(Mutex::new(content));
    let held = Arc::clone(&content);
    let server = Server::start(Box::new(move |asked| held.lock().unwrap().reply(asked))).await;
    let node = Node::new();
    let image = node.pull(&server).await.unwrap();
    assert_eq!(image.digest, first_digest, "the tag resolves to the index");
    assert_eq!(
        server.received().len(),
        6,
        "HEAD, index, manifest, configuration, two layers"
    );

    assert_eq!(node.pull(&server).await.unwrap().layers, image.layers);
    assert_eq!(server.received(), ["HEAD /v2/x/manifests/latest"]);

    let top = tar_of(&[("a", b"2")]);
    let (second, moved) = {
        let mut content = content.lock().unwrap();
        let second = content.image(&[base, top.clone()]);
        (content.tag("latest", &second), Digest::of(&top))
    };
    let image = node.pull(&server).await.unwrap();
    assert_eq!((&image.digest, image.layers.len()), (&second, 2));
    let asked = server.received();
    assert_eq!(asked.len(), 4, "{asked:?}");
    assert_eq!(asked[1], format!("GET /v2/x/manifests/{second}"));
    assert_eq!(asked[3], format!("GET /v2/x/blobs/{moved}"));
}

#[tokio::test]
async fn an_image_of_the_last_release_is_found_again() {
    let mut content = Content::default();
    let layers = [tar_of(&[("a", b"1")]), tar_of(&[("b", b"1")])];
    let image = content.image(&layers);
    let index = content.index(std::slice::from_ref(&image));
    let digest = content.tag("latest", &index);
    let known = content.clone();
    let server = Server::start(Box::new(move |asked| content.reply(asked))).await;
    let node = Node::new();
    let pulled = node.pull(&server).await.unwrap();
    node.store.sync_layers().unwrap();
    // Recreate the format of earlier releases: the platform manifest's digest, and layers named by diff ID.
    let path = node.dir.path().join("images");
    let diff_ids = layers.map(|layer| Digest::of(&layer));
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
    let node = Node { store, ..node };
    let again = node.pull(&server).await.unwrap();
    assert_eq!((&again.layers, again.digest), (&found.layers, digest));
    let blobs = server
        .received()
        .iter()
        .filter(|asked| asked.contains("/blobs/"))
        .count();
    let images = node.store.list().unwrap().len();
    assert_eq!((blobs, images), (0, 1), "{} parts", known.0.len());
}

#[tokio::test]
async fn the_image_of_this_machine_is_pulled() {
    let mut content = Content::default();
    let mut image = |name: &str, platform: Value| {
        let mut entry = content.image(&[tar_of(&[(name, b"1")])]);
        entry["platform"] = platform;
        entry
    };
    let newer = image(
        "v3",
        json!({"os": "linux", "architecture": "amd64", "variant": "v3"}),
    );
    let attestation = image("attestation", json!({"os": "unknown", "architecture": "unknown"}));
    let own = image("own", Value::Null);
    let nested = content.index(&[newer.clone(), own.clone()]);
    let index = content.index(&[attestation.clone(), newer.clone(), nested]);
    content.tag("latest", &index);
    let none = content.index(&[attestation, newer]);
    let held = Mutex::new((content, none));
    let server = Server::start(Box::new(move |asked| {
        let (content, none) = &mut *held.lock().unwrap();
        let reply = content.reply(asked);
        if asked.line.ends_with(own["digest"].as_str().unwrap()) {
            content.tag("latest", none); // for the next pull
        }
        reply
    }))
    .await;
    let node = Node::new();
    let image = node.pull(&server).await.unwrap();
    assert!(image.layers[0].join("own").is_file());
    let refused = node.refusal(&server).await;
    assert!(refused.contains("no image for linux/amd64"), "{refused}");
}

#[tokio::test]
async fn a_download_that_broke_goes_on_where_it_was() {
    for heeds_range in [true, false] {
        let layer = tar_of(&[("file", &vec![7; 300_000])]);
        let mut content = Content::default();
        let image = content.image(std::slice::from_ref(&layer));
        content.tag("latest", &image);
        let blob = format!("GET /v2/x/blobs/{}", Digest::of(&layer));
        let (line, size) = (blob.clone(), layer.len());
        let server = Server::start(Box::new(move |asked| {
            let mut reply = content.reply(asked);
            let from = asked.header("range").strip_prefix("bytes=");
            let from: Option<usize> = from.map(|range| range.trim_end_matches('-').parse().unwrap());
            if asked.line != line {
                return reply;
            }
            match from {
                None => reply.breaks_at = Some(100_000),
                Some(from) if heeds_range => {
                    reply.status = 206;
                    reply.body.drain(..from);
                    if from < 200_000 {
                        reply.breaks_at = Some(100_000);
                    }
                    return reply.with("content-range", format!("bytes {from}-{}/{size}", size - 1));
                }
                Some(_) => {}
            }
            reply
        }))
        .await;
        let node = Node::new();
        let image = node.pull(&server).await.unwrap();
        assert_eq!(fs::read(image.layers[0].join("file")).unwrap(), vec![7; 300_000]);
        let asked: Vec<String> = server
            .received()
            .into_iter()
            .filter(|asked| asked.starts_with(&blob))
            .collect();
        let ranges = [" bytes=100000-", " bytes=200000-"].map(|range| format!("{blob}{range}"));
        let expected = if heeds_range { &ranges[..] } else { &ranges[..1] };
        assert_eq!(asked[1..], *expected);
        assert_eq!(
            fs::read_dir(node.dir.path().join("images/partial"))
                .unwrap()
                .count(),
            0
        );
    }
}

#[tokio::test]
async fn credentials_reach_their_registry_and_its_token_service_alone() {
    let mut content = Content::default();
    let image = content.image(&[tar_of(&[("a", b"1")])]);
    content.tag("latest", &image);
    let blobs = content.clone();
    let storage = Server::start(Box::new(move |asked| {
        assert_eq!(asked.header("authorization"), "");
        blobs.reply(asked)
    }))
    .await;
    let tokens = Server::start(Box::new(|asked| {
        let good = asked.line == "POST /token" && asked.body.contains("grant_type=refresh_token");
        match good && asked.body.contains("refresh_token=secret%2B") {
            true => Reply::new(200, r#"{"access_token": "let-me-in"}"#),
            false => Reply::new(401, r#"{"details": "who is that"}"#),
        }
    }))
    .await;
    let (realm, elsewhere) = (tokens.host.clone(), storage.host.clone());
    let server = Server::start(Box::new(move |asked| {
        if asked.header("authorization") != "Bearer let-me-in" {
            let challenge =
                format!(r#"Bearer realm="http://{realm}/token",service="here",scope="repository:x:pull""#);
            return Reply::new(401, "{}").with("www-authenticate", challenge);
        }
        match asked
            .line
            .strip_prefix("GET ")
            .filter(|path| path.contains("/blobs/"))
        {
            Some(path) => Reply::new(307, "").with("location", format!("http://{elsewhere}{path}")),
            None => content.reply(asked),
        }
    }))
    .await;
    let node = Node::new();
    node.logins(json!({&server.host: {"auth": "MDA6", "identitytoken": "secret+"}}));
    node.pull(&server).await.unwrap();
    assert_eq!(tokens.received().len(), 1, "one token for all of the pull");

    let node = Node::new();
    node.logins(json!({&server.host: {"identitytoken": "old"}}));
    let refused = node.refusal(&server).await;
    assert!(
        refused.contains("not authorized") && refused.contains("who is that"),
        "{refused}"
    );
}

#[tokio::test]
async fn a_pods_credentials_go_before_the_nodes_and_each_is_tried() {
    let mut content = Content::default();
    let image = content.image(&[tar_of(&[("a", b"1")])]);
    content.tag("latest", &image);
    let server = Server::start(Box::new(move |asked| match asked.header("authorization") {
        "Basic Z29vZDp3b3Jk" => content.reply(asked), // good:word
        _ => Reply::new(401, "{}").with("www-authenticate", r#"Basic realm="here""#),
    }))
    .await;
    let login = |name: &str| json!({&server.host: {"username": name, "password": "word"}});
    let of = |names: &[&str]| {
        let mut credentials = Credentials::default();
        for name in names {
            credentials
                .add_places(login(name).to_string().as_bytes())
                .unwrap();
        }
        credentials
    };
    let node = Node::new();
    node.pull_by(&server, &of(&["bad", "good"])).await.unwrap();
    let refused = node.pull_by(&server, &of(&["bad"])).await;
    assert!(
        refused.is_err(),
        "a cached image still requires valid credentials"
    );
    node.logins(login("good"));
    node.pull_by(&server, &of(&["bad"])).await.unwrap();
}

#[tokio::test]
async fn a_token_service_that_fails_is_named() {
    for (status, body, told) in [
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
            Reply::new(401, "").with("www-authenticate", format!("Bearer realm=\"http://{realm}/t\""))
        }))
        .await;
        let refused = Node::new().refusal(&server).await;
        assert!(
            refused.contains(told) && refused.contains(&tokens.host),
            "{refused}"
        );
    }
}

#[tokio::test]
async fn a_registry_is_asked_again_when_it_said() {
    let mut content = Content::default();
    let image = content.image(&[tar_of(&[("a", b"1")])]);
    content.tag("latest", &image);
    let waits = Mutex::new(vec!["3600", "0"]);
    let server = Server::start(Box::new(move |asked| match waits.lock().unwrap().pop() {
        Some(wait) => Reply::new(429, "slow down").with("retry-after", wait),
        None => content.reply(asked),
    }))
    .await;
    let node = Node::new();
    let refused = node.refusal(&server).await;
    assert!(refused.contains("retry in 3600 s"), "{refused}");
    assert_eq!(server.received().len(), 2);
    let refused = node.refusal(&server).await;
    assert!(refused.contains("rate limit"), "{refused}");
    assert_eq!(server.received(), Vec::<String>::new());
    // The rate limit for anonymous pulls does not apply to an authenticated pull.
    node.logins(json!({&server.host: {"username": "me", "password": "word"}}));
    node.pull(&server).await.unwrap();
}

#[tokio::test]
async fn answers_without_an_end_are_given_up() {
    let endless = |status| Reply {
        endless: true,
        ..Reply::new(status, "")
    };
    let server = Server::start(Box::new(move |_| endless(200))).await;
    let refused = Node::new().refusal(&server).await;
    assert!(
        refused.contains("exceeds the limit of 4194304 bytes"),
        "{refused}"
    );

    let server = Server::start(Box::new(move |_| endless(500))).await;
    let refused = Node::new().refusal(&server).await;
    assert!(refused.contains("500 Internal Server Error"), "{refused}");

    let tokens = Server::start(Box::new(move |_| endless(200))).await;
    let realm = tokens.host.clone();
    let server = Server::start(Box::new(move |_| {
        Reply::new(401, "").with("www-authenticate", format!("Bearer realm=\"http://{realm}/t\""))
    }))
    .await;
    let refused = Node::new().refusal(&server).await;
    assert!(
        refused.contains("exceeds the limit of 1048576 bytes"),
        "{refused}"
    );

    let mut content = Content::default();
    let image = content.image(&[tar_of(&[("a", b"1")])]);
    content.tag("latest", &image);
    let server = Server::start(Box::new(move |asked| match asked.line.contains("/blobs/") {
        true => endless(200),
        false => content.reply(asked),
    }))
    .await;
    let refused = Node::new().refusal(&server).await;
    assert!(
        refused.contains("differs from the size in its manifest"),
        "{refused}"
    );
}

#[tokio::test]
async fn an_answer_that_does_not_go_on_is_given_up() {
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
    let node = Node::new();
    let http = Http::new(node.registries.tls(&host).unwrap(), Duration::from_millis(100));
    let endpoint = Endpoint::origin(&Reference::parse(&format!("{host}/x")).unwrap());
    let mut registry = Registry::new(http, "http", &endpoint, Login::Anonymous);
    registry.pause = Duration::ZERO;
    let refused = registry.manifest("latest").await.unwrap_err();
    assert!(
        matches!(refused, RegistryError::Http(HttpError::Slow { .. })),
        "{refused:?}"
    );
    let blob = json!({"digest": format!("sha256:{}", "0f".repeat(32)), "size": 1000});
    let mut file = tokio::fs::File::from_std(tempfile::tempfile().unwrap());
    let blob = serde_json::from_value(blob).unwrap();
    let refused = registry.blob(&blob, 1000, &mut file).await.unwrap_err();
    assert!(
        matches!(refused, RegistryError::Http(HttpError::Slow { .. })),
        "{refused:?}"
    );
}
