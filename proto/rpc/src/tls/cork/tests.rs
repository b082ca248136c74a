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

use crate::tls::Corked;

/// Opens `count` pending calls on a connection that buffers `capacity` bytes. Also returns the number of the server's writes.
async fn pending_calls(
    count: usize,
    capacity: usize,
) -> (Vec<(SendResponse<Bytes>, ResponseFuture)>, Arc<AtomicUsize>) {
    let (near, far) = tokio::io::duplex(capacity);
    let writes = Arc::new(AtomicUsize::new(0));
    let counted = writes.clone();
    let far = InspectWriter::new(far, move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
    });
    let (sender, mut accepted) = mpsc::channel(count);
    tokio::spawn(async move {
        let mut server = h2::server::handshake(Corked::new(far)).await.unwrap();
        while let Some(Ok((_, responder))) = server.accept().await {
            sender.try_send(responder).unwrap();
        }
    });
    let (mut client, connection) = h2::client::handshake(near).await.unwrap();
    tokio::spawn(connection);
    let mut calls = Vec::new();
    for _ in 0..count {
        let (response, _) = client
            .send_request(Request::get("http://x").body(()).unwrap(), true)
            .unwrap();
        calls.push((accepted.recv().await.unwrap(), response));
    }
    (calls, writes)
}

#[tokio::test]
async fn concurrent_responses_are_coalesced_into_one_write() {
    let (mut calls, writes) = pending_calls(5, 1 << 20).await;
    writes.store(0, Ordering::Relaxed);
    for (responder, _) in &mut calls {
        let mut body = responder.send_response(Response::new(()), false).unwrap();
        body.send_data(vec![7; 2_000].into(), false).unwrap();
        body.send_trailers(HeaderMap::new()).unwrap();
    }
    for (_answer, response) in calls {
        let mut body = response.await.unwrap().into_body();
        assert_eq!(body.data().await.unwrap().unwrap(), vec![7; 2_000]);
        assert!(body.trailers().await.unwrap().is_some());
    }
    assert_eq!(writes.load(Ordering::Relaxed), 1);
}

/// If a version of h2 made its final flush after a DATA frame, the last event of a watch would never arrive.
#[tokio::test(start_paused = true)]
async fn final_data_frame_is_flushed_at_any_size() {
    for capacity in [100, 5_000, 1 << 20] {
        let (mut responder, response) = pending_calls(1, capacity).await.0.remove(0);
        let mut sending = responder.send_response(Response::new(()), false).unwrap();
        let mut body = response.await.unwrap().into_body();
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
            assert!(got == sent, "{size} bytes through {capacity}");
        }
    }
}
