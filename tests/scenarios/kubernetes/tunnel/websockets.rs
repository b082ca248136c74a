//! The first WebSocket protocols for logs and exec, which browsers use, and watches over a WebSocket.

use serde_json::{Value, json};
use tests::Cluster;
use tests::rest::KubeClient;

use super::server::RawClient;
use super::{CORE, Check, start_pod};

pub(super) const CHECKS: &[Check] = &[
    (
        "logs_and_exec_use_the_first_protocols",
        logs_and_exec_use_the_first_protocols,
    ),
    (
        "watch_sends_one_message_per_event",
        watch_sends_one_message_per_event,
    ),
];

const TEXT_FRAME: u8 = 0x81;
const BINARY_FRAME: u8 = 0x82;
const CLOSE_FRAME: u8 = 0x88;
const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

/// Returns the first byte and the payload of a frame below 64 KiB.
fn read_frame(socket: &mut RawClient) -> (u8, Vec<u8>) {
    let header = socket.read(2);
    let length = match header[1] {
        126 => u16::from_be_bytes(socket.read(2).try_into().expect("two bytes")),
        short => short.into(),
    };
    (header[0], socket.read(length.into()))
}

/// Returns the messages up to the close frame.
fn messages(cluster: &Cluster, path: &str, protocol: &str) -> Vec<String> {
    let headers = format!("{UPGRADE}sec-websocket-protocol: {protocol}\r\n");
    let (mut socket, head) = RawClient::get(cluster, &format!("{CORE}/pods/talker/{path}"), &headers);
    assert!(
        head.contains(&format!("sec-websocket-protocol: {protocol}")),
        "{head:?}"
    );
    let frames = std::iter::from_fn(|| {
        let (first, payload) = read_frame(&mut socket);
        (first != CLOSE_FRAME).then(|| String::from_utf8(payload).expect("UTF-8"))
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

fn watch_sends_one_message_per_event(cluster: &Cluster, api: &KubeClient) {
    let path = format!("{CORE}/configmaps?watch=true&fieldSelector=metadata.name=watched");
    let (mut text, head) = RawClient::get(cluster, &path, UPGRADE);
    assert!(head[0].contains(" 101 "), "{head:?}");
    let headers =
        format!("{UPGRADE}accept: application/vnd.kubernetes.protobuf\r\nsec-websocket-protocol: any\r\n");
    let (mut binary, head) = RawClient::get(cluster, &path, &headers);
    assert!(
        head.contains(&"sec-websocket-protocol: any".to_owned()),
        "{head:?}"
    );
    api.post(
        &format!("{CORE}/configmaps"),
        &json!({ "metadata": { "name": "watched" } }),
    )
    .ok();
    api.delete(&format!("{CORE}/configmaps/watched")).ok();
    for wanted in ["ADDED", "DELETED"] {
        let (first, payload) = read_frame(&mut text);
        let event: Value = serde_json::from_slice(&payload).expect("JSON");
        assert_eq!((first, event["type"].as_str()), (TEXT_FRAME, Some(wanted)));
        // The type follows the tag and the length of the first field.
        let (first, payload) = read_frame(&mut binary);
        assert!(
            first == BINARY_FRAME && payload[2..].starts_with(wanted.as_bytes()),
            "{payload:?}"
        );
    }
    text.write(&[CLOSE_FRAME, 0x80, 0, 0, 0, 0]);
    assert_eq!(read_frame(&mut text).0, CLOSE_FRAME);
    let (_, head) = RawClient::get(cluster, &path, &format!("{UPGRADE}impersonate-user: guest\r\n"));
    assert!(head[0].contains(" 403 "), "{head:?}");
}
