//! Concurrent layers, and the store's recovery from a crash during a pull.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use testkit::TIMEOUT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Barrier;

use crate::mock_registry::{Reply, Server, TestNode, build_tar, content_with_layers};
use crate::{Digest, Store};

async fn serve(layers: &[Vec<u8>]) -> Server {
    let content = content_with_layers(layers);
    Server::start(Box::new(move |request| content.reply(request))).await
}

/// A layer with only a directory.
fn directory_layer(path: &str, mode: u32) -> Vec<u8> {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Directory);
    header.set_mode(mode);
    header.set_size(0);
    let mut builder = tar::Builder::new(Vec::new());
    builder.append_data(&mut header, path, &[][..]).unwrap();
    builder.into_inner().unwrap()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o7777
}

/// Forwards connections to a registry, but holds the requests for these layers until all of them have arrived.
async fn start_barrier_proxy(registry: String, layers: &[Vec<u8>]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let host = listener.local_addr().unwrap().to_string();
    let digests: Vec<String> = layers
        .iter()
        .map(|layer| Digest::sha256(layer).to_string())
        .collect();
    let barrier = Arc::new(Barrier::new(layers.len()));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_server, mut to_server) = TcpStream::connect(&registry).await.unwrap().into_split();
            let (digests, barrier) = (digests.clone(), Arc::clone(&barrier));
            tokio::spawn(async move { tokio::io::copy(&mut from_server, &mut to_client).await });
            tokio::spawn(async move {
                let mut buffer = [0; 4096];
                while let Ok(count @ 1..) = from_client.read(&mut buffer).await {
                    let request = String::from_utf8_lossy(&buffer[..count]);
                    if digests.iter().any(|digest| request.contains(digest)) {
                        barrier.wait().await;
                    }
                    to_server.write_all(&buffer[..count]).await.unwrap();
                }
            });
        }
    });
    host
}

#[tokio::test]
async fn layers_are_downloaded_concurrently_and_still_inherit_from_those_below() {
    let layers = [
        directory_layer("tmp", 0o1777),
        build_tar(&[("a", b"1")]),
        build_tar(&[("tmp/b", b"1")]),
    ];
    let mut server = serve(&layers).await;
    server.host = start_barrier_proxy(server.host.clone(), &layers).await;
    let node = TestNode::new();
    let image = tokio::time::timeout(TIMEOUT, node.pull(&server)).await;
    let image = image.expect("all three layers are requested at once").unwrap();
    assert_eq!(mode(&image.layers[0].join("tmp")), 0o1777);
    assert!(image.layers[1].join("a").is_file());
}

#[tokio::test]
async fn a_repeated_layer_is_mounted_once_at_its_topmost_position() {
    let (empty, old, new) = (
        build_tar(&[]),
        build_tar(&[("word", b"old")]),
        build_tar(&[("word", b"new")]),
    );
    let layers = [
        directory_layer("bin", 0o755),
        empty.clone(),
        old.clone(),
        empty,
        new,
        old,
    ];
    let node = TestNode::new();
    let image = node.pull(&serve(&layers).await).await.unwrap();
    let words = image
        .layers
        .iter()
        .map(|layer| fs::read_to_string(layer.join("word")).unwrap_or_default());
    assert_eq!(words.collect::<Vec<_>>(), ["old", "new", "", ""]);
}

#[tokio::test]
async fn pulls_of_the_same_layers_in_opposite_order_do_not_deadlock() {
    // Each layer lacks its directory's entry, so it waits for all layers below.
    let mut layers: Vec<Vec<u8>> = (0..8)
        .map(|number| build_tar(&[(&format!("d/{number}"), b"1")]))
        .collect();
    let forward = serve(&layers).await;
    layers.reverse();
    let backward = serve(&layers).await;
    let node = TestNode::new();
    let both = async { tokio::try_join!(node.pull(&forward), node.pull(&backward)) };
    let (one, other) = tokio::time::timeout(TIMEOUT, both).await.unwrap().unwrap();
    assert!(one.layers[0].join("d/7").is_file() && other.layers[0].join("d/0").is_file());
}

#[tokio::test]
async fn a_failed_layer_is_reported_and_releases_the_layers_that_wait_for_it() {
    let layers = [directory_layer("tmp", 0o1777), build_tar(&[("tmp/b", b"1")])];
    let (content, lowest) = (
        content_with_layers(&layers),
        Digest::sha256(&layers[0]).to_string(),
    );
    let other = directory_layer("tmp", 0o700);
    let broken = Server::start(Box::new(move |request| match request.line.ends_with(&lowest) {
        true => Reply::new(200, other.clone()),
        false => content.reply(request),
    }))
    .await;
    let node = TestNode::new();
    let error = node.pull_error(&broken).await;
    assert!(error.contains("has the digest"), "{error}");
    let image = tokio::time::timeout(TIMEOUT, node.pull(&serve(&layers).await)).await;
    assert_eq!(mode(&image.unwrap().unwrap().layers[0].join("tmp")), 0o1777);
}

#[tokio::test]
async fn a_layer_that_was_not_synced_is_not_used_after_a_restart() {
    let (base, top) = (build_tar(&[("base", b"1")]), build_tar(&[("top", b"1")]));
    let (synced, unsynced) = (
        serve(std::slice::from_ref(&base)).await,
        serve(&[base, top]).await,
    );
    let node = TestNode::new();
    node.pull(&synced).await.unwrap();
    node.store.sync_layers().unwrap();
    // The agent crashes before the sync of the second pull.
    std::mem::forget(node.store.unsynced.syncing.lock().unwrap());
    let image = node.pull(&unsynced).await.unwrap();
    fs::write(image.layers[0].join("top"), "").unwrap();
    let images = node.dir.path().join("images");
    fs::create_dir_all(images.join("quarantine/earlier-boot/layer")).unwrap();

    let store = Arc::new(Store::open(&images).unwrap());
    let names: Vec<String> = store
        .list()
        .unwrap()
        .into_iter()
        .map(|image| image.reference)
        .collect();
    assert_eq!(names, [format!("{}/x:latest", synced.host)]);
    assert!(!images.join("quarantine/earlier-boot").exists());
    assert_eq!(
        fs::read_dir(images.join("quarantine")).unwrap().count(),
        1,
        "containers may still use it"
    );
    let node = TestNode { store, ..node };
    let image = node.pull(&unsynced).await.unwrap();
    assert_eq!(fs::read(image.layers[0].join("top")).unwrap(), b"1");
}

#[tokio::test]
async fn a_damaged_index_is_set_aside_without_deleting_layers() {
    let server = serve(&[build_tar(&[("file", b"1")])]).await;
    let node = TestNode::new();
    let image = node.pull(&server).await.unwrap();
    node.store.sync_layers().unwrap();
    // The open descriptor stands in for a container's mount of the layer.
    let mounted = fs::File::open(&image.layers[0]).unwrap();
    let images = node.dir.path().join("images");
    fs::write(images.join("images.json"), "{\"trunc").unwrap();
    for _ in 0..2 {
        assert_eq!(Store::open(&images).unwrap().list().unwrap(), []);
        rustix::fs::statat(&mounted, "file", rustix::fs::AtFlags::empty()).unwrap();
    }
}

#[tokio::test]
async fn the_root_of_a_layer_from_an_earlier_release_becomes_accessible() {
    let node = TestNode::new();
    let image = node
        .pull(&serve(&[directory_layer("./", 0o700)]).await)
        .await
        .unwrap();
    assert_eq!(mode(&image.layers[0]), 0o755);
    node.store.sync_layers().unwrap();
    fs::set_permissions(&image.layers[0], fs::Permissions::from_mode(0o700)).unwrap();
    Store::open(&node.dir.path().join("images")).unwrap();
    assert_eq!(mode(&image.layers[0]), 0o755);
}
