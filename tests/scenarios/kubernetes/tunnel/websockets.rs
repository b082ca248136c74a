//! The first WebSocket protocols for logs and exec, which browsers use.

use tests::Cluster;
use tests::rest::KubeClient;

use super::server::RawClient;
use super::{CORE, Check, start_pod};

pub(super) const CHECKS: &[Check] = &[(
    "logs_and_exec_use_the_first_protocols",
    logs_and_exec_use_the_first_protocols,
)];

const CLOSE_FRAME: u8 = 0x88;

/// Returns the messages up to the close frame. All are shorter than 126 bytes.
fn messages(cluster: &Cluster, path: &str, protocol: &str) -> Vec<String> {
    let headers = format!(
        "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
         sec-websocket-protocol: {protocol}\r\n"
    );
    let (mut socket, head) = RawClient::get(cluster, &format!("{CORE}/pods/talker/{path}"), &headers);
    assert!(
        head.contains(&format!("sec-websocket-protocol: {protocol}")),
        "{head:?}"
    );
    let frames = std::iter::from_fn(|| {
        let header = socket.read(2);
        (header[0] != CLOSE_FRAME).then(|| String::from_utf8(socket.read(header[1].into())).expect("UTF-8"))
    });
    frames.collect()
}

fn logs_and_exec_use_the_first_protocols(cluster: &Cluster, api: &KubeClient) {
    start_pod(cluster, api, "talker", "talker");
    let log = |protocol| messages(cluster, "log?follow=1&limitBytes=8", protocol).concat();
    assert_eq!(log("binary.k8s.io"), "started\n");
    assert_eq!(log("base64.binary.k8s.io"), "c3RhcnRlZAo=");
    let exec = |command: &str| {
        messages(
            cluster,
            &format!("exec?stdout=1&command=sh&command=-c&command={command}"),
            "channel.k8s.io",
        )
    };
    assert_eq!(exec("echo+hi"), ["\x01hi\n"]);
    assert_eq!(
        exec("exit+3"),
        ["\x03command terminated with non-zero exit code: 3"]
    );
}
