use std::path::Path;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::task::JoinHandle;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);

fn start(socket: &Path) -> JoinHandle<()> {
    tokio::spawn(serve(bind(socket).unwrap(), |call: Call| async move {
        match call.method.as_str() {
            "/a/Echo" => Ok(Reply::message(&call.decode::<String>()?)),
            "/a/Hang" => std::future::pending().await,
            _ => Err(call.unimplemented()),
        }
    }))
}

async fn call(client: &Client, method: &'static str, text: &str, timeout: Duration) -> Result<String, Code> {
    client
        .call(method, text.to_owned(), timeout)
        .await
        .map_err(|status| status.code())
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [
        &(payload.len() as u32).to_be_bytes()[1..],
        &[kind, flags],
        &stream.to_be_bytes(),
        payload,
    ]
    .concat()
}

/// Sends the frames of a request's header and a message. The message looks like an `:authority` field, and must come back unchanged.
async fn assert_echoes(connection: &mut UnixStream, stream: u32, header: &[u8]) {
    let message = b"\0\0\0\0\x05\x0a\x03\x41\x01%";
    connection
        .write_all(&[header, &frame(0, 1, stream, message)].concat())
        .await
        .unwrap();
    loop {
        let mut head = [0; 9];
        connection.read_exact(&mut head).await.unwrap();
        let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
        connection.read_exact(&mut payload).await.unwrap();
        match head[3] {
            0 => return assert_eq!(payload, message),
            3 | 7 => panic!("the server reset {header:?}"),
            _ => {}
        }
    }
}

#[tokio::test]
async fn socket_path_is_accepted_as_authority() {
    let temp = tempfile::tempdir().unwrap();
    let socket = temp.path().join("s");
    start(&socket);
    let long = [b"\x41\x7f\xad\x01", "%2F".repeat(100).as_bytes()].concat();
    let fields: [&[u8]; 5] = [
        // `%2Frun%2Fkubelet.sock` with Huffman coding, as grpc-go sends it.
        b"\x41\x90\x54\x58\x6c\xb6\xa5\x45\x87\xad\xb1\x96\x82\xa5\x74\x1c\x9d\x7f",
        b"\x41\x15%2Frun%2Fkubelet.sock",
        b"\x41\x11/run/kubelet.sock",
        b"\x40\x0a:authority\x04%2Fs",
        &long,
    ];
    for authority in fields {
        let mut connection = UnixStream::connect(&socket).await.unwrap();
        connection
            .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            .await
            .unwrap();
        connection.write_all(&frame(4, 0, 0, &[])).await.unwrap();
        let block = [
            b"\x83\x86",
            authority,
            b"\x44\x07/a/Echo\x0f\x10\x10application/grpc\x00\x02te\x08trailers",
        ]
        .concat();
        assert_echoes(&mut connection, 1, &frame(1, 4, 1, &block)).await;
        // The next request refers to the dynamic table.
        assert_echoes(&mut connection, 3, &frame(1, 4, 3, b"\x83\x86\xbf\xbe")).await;
        // A HEADERS frame with padding and a priority, and a CONTINUATION frame, split at every byte.
        for (split, stream) in (1..block.len()).zip((5..).step_by(2)) {
            let first = [b"\x02\0\0\0\0\x41", &block[..split], b"\0\0"].concat();
            let frames = [
                frame(1, 0x28, stream, &first),
                frame(9, 4, stream, &block[split..]),
            ];
            assert_echoes(&mut connection, stream, &frames.concat()).await;
        }
    }
}

#[tokio::test]
async fn client_classifies_failures_and_reconnects_to_a_long_path() {
    let temp = tempfile::Builder::new()
        .prefix(&"d".repeat(150))
        .tempdir()
        .unwrap();
    let socket = temp.path().join("s");
    let client = Client::new(&socket);
    assert_eq!(
        call(&client, "/a/Echo", "", TIMEOUT).await,
        Err(Code::Unavailable)
    );
    let server = start(&socket);
    assert_eq!(
        call(&client, "/a/Other", "", TIMEOUT).await,
        Err(Code::Unimplemented)
    );
    assert_eq!(
        call(&client, "/a/Hang", "", Duration::from_millis(20)).await,
        Err(Code::DeadlineExceeded)
    );
    let large = "x".repeat(server::REQUEST_BYTES_MAX);
    assert_eq!(
        call(&client, "/a/Echo", &large, TIMEOUT).await,
        Err(Code::ResourceExhausted)
    );
    let crash = async {
        call(&client, "/a/Echo", "", TIMEOUT).await.unwrap();
        server.abort();
    };
    assert_eq!(
        tokio::join!(call(&client, "/a/Hang", "", TIMEOUT), crash).0,
        Err(Code::Unavailable)
    );
    start(&socket);
    assert_eq!(call(&client, "/a/Echo", "hi", TIMEOUT).await.unwrap(), "hi");

    let link = temp.path().join("link");
    std::os::unix::fs::symlink(&socket, &link).unwrap();
    assert_eq!(
        call(&Client::new(&link), "/a/Echo", "", TIMEOUT).await,
        Err(Code::Unavailable)
    );
}

#[test]
fn only_paths_in_the_kubelet_directory_are_translated() {
    let directory = KubeletDir::new("/n1".into());
    assert_eq!(directory.to_host("/var/lib/kubelet/").as_os_str(), "/n1");
    assert_eq!(
        directory.to_host("/var/lib/kubelet2").as_os_str(),
        "/var/lib/kubelet2"
    );
    assert_eq!(
        directory.to_plugin("/n1/pods").as_os_str(),
        "/var/lib/kubelet/pods"
    );
}

#[test]
fn directory_of_a_kubelet_is_avoided_unless_the_agent_has_volumes_there() {
    for (files, expected) in [
        (&["standard/device-plugins/kubelet.sock"][..], "standard"),
        (&["standard/cpu_manager_state"], "private"),
        (
            &["standard/device-plugins/kubelet_internal_checkpoint"],
            "private",
        ),
        (
            &["standard/cpu_manager_state", "standard/bulkhead-csi/a"],
            "standard",
        ),
        (&["private/plugins"], "private"),
    ] {
        let temp = tempfile::tempdir().unwrap();
        let path = |name: &str| temp.path().join(name);
        for file in files {
            std::fs::create_dir_all(path(file).parent().unwrap()).unwrap();
            std::fs::write(path(file), "").unwrap();
        }
        let chosen = KubeletDir::choose(&path("standard"), path("private"));
        assert_eq!(chosen.path(), path(expected), "{files:?}");
    }
}

#[test]
fn files_of_a_kubelet_that_plugins_do_not_use_keep_their_paths() {
    let private = tempfile::tempdir().unwrap();
    let directory = KubeletDir::choose(&private.path().join("standard"), private.path().to_owned());
    for name in ["", "pods", "plugins/a"] {
        assert_eq!(
            directory.to_host(format!("/var/lib/kubelet/{name}")),
            private.path().join(name)
        );
    }
    assert_eq!(
        directory.to_host("/var/lib/kubelet/pki").as_os_str(),
        "/var/lib/kubelet/pki"
    );
}

#[test]
fn only_plugins_get_the_private_directory_beside_a_kubelet() {
    let (private, pods) = (tempfile::tempdir().unwrap(), "/var/lib/kubelet/pods");
    let beside = KubeletDir::choose(&private.path().join("standard"), private.path().to_owned());
    let explicit = KubeletDir::new(private.path().to_owned());
    for (directory, other, is_translated) in [
        (&beside, "/var/lib/kubelet", false),
        (&beside, "/var/lib/kubelet/plugins", false),
        (&beside, "/var/lib/kubelet/plugins_registry/", true),
        (&beside, "/var/lib/kubelet/device-plugins", true),
        (&explicit, "/etc", true),
    ] {
        let path = directory.for_pod([pods, other].into_iter()).to_host(pods);
        assert_eq!(path.starts_with(private.path()), is_translated, "{other}");
    }
}
