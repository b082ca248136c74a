//! Tests of the corked stream under the real h2 library.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use h2::client::ResponseFuture;
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response};
use tokio::sync::mpsc;
use tokio_util::io::InspectWriter;

use super::Corked;

/// Opens `count` pending calls on a connection that buffers `room` bytes. Also returns the number of the server's writes.
async fn calls(count: usize, room: usize) -> (Vec<(SendResponse<Bytes>, ResponseFuture)>, Arc<AtomicUsize>) {
    let (near, far) = tokio::io::duplex(room);
    let writes = Arc::new(AtomicUsize::new(0));
    let counted = writes.clone();
    let far = InspectWriter::new(far, move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
    });
    let (sender, mut accepted) = mpsc::channel(count);
    tokio::spawn(async move {
        let mut server = h2::server::handshake(Corked::new(far)).await.unwrap();
        while let Some(Ok((_, answer))) = server.accept().await {
            sender.try_send(answer).unwrap();
        }
    });
    let (mut client, connection) = h2::client::handshake(near).await.unwrap();
    tokio::spawn(connection);
    let mut calls = Vec::new();
    for _ in 0..count {
        let (asked, _) = client
            .send_request(Request::get("http://x").body(()).unwrap(), true)
            .unwrap();
        calls.push((accepted.recv().await.unwrap(), asked));
    }
    (calls, writes)
}

#[tokio::test]
async fn answers_that_are_ready_together_are_one_write() {
    let (mut calls, writes) = calls(5, 1 << 20).await;
    writes.store(0, Ordering::Relaxed);
    for (answer, _) in &mut calls {
        let mut body = answer.send_response(Response::new(()), false).unwrap();
        body.send_data(vec![7; 2_000].into(), false).unwrap();
        body.send_trailers(HeaderMap::new()).unwrap();
    }
    for (_answer, asked) in calls {
        let mut body = asked.await.unwrap().into_body();
        assert_eq!(body.data().await.unwrap().unwrap(), vec![7; 2_000]);
        assert!(body.trailers().await.unwrap().is_some());
    }
    assert_eq!(writes.load(Ordering::Relaxed), 1);
}

/// If a version of h2 made its final flush after a DATA frame, the last event of a watch would never arrive.
#[tokio::test(start_paused = true)]
async fn data_that_nothing_follows_arrives_whatever_its_size_and_the_room() {
    for room in [100, 5_000, 1 << 20] {
        let (mut answer, asked) = calls(1, room).await.0.remove(0);
        let mut sending = answer.send_response(Response::new(()), false).unwrap();
        let mut body = asked.await.unwrap().into_body();
        for size in [1, 255, 256, 257, 1_024, 16_384, 16_385, 32_768, 40_000, 300_000] {
            let sent: Bytes = (0..size).map(|at| (at % 251) as u8).collect();
            sending.send_data(sent.clone(), false).unwrap();
            let mut got = Vec::new();
            while got.len() < size {
                let part = tokio::time::timeout(Duration::from_secs(1), body.data()).await;
                let part = part.expect("nothing is held back").unwrap().unwrap();
                body.flow_control().release_capacity(part.len()).unwrap();
                got.extend(part);
            }
            assert!(got == sent, "{size} bytes through {room}");
        }
    }
}
