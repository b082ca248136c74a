//! Serves the `healthCheckNodePort` of Services, at which an external load balancer learns whether this node has a ready endpoint.
//!
//! The responses are those of kube-proxy (pkg/proxy/healthcheck/service_health.go). Every request gets the same one, so the agent parses
//! nothing that a client sends.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use rpc::v1::ServiceView;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::subset::{ViewSubset, Views};

/// Maximum number of connections to one port. A new connection closes the oldest, so idle clients cannot block a health check.
const CONNECTIONS_MAX: usize = 16;
/// The time limit of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The part of a request that is read before the response.
const REQUEST_BYTES_MAX: u64 = 8 << 10;
/// The delay after a failure to listen or to accept.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The servers of all health check ports. Dropping it closes them.
#[derive(Debug)]
pub(super) struct HealthChecks {
    node: String,
    services: ViewSubset,
    servers: BTreeMap<u16, (watch::Sender<Arc<str>>, AbortOnDropHandle<()>)>,
}

impl HealthChecks {
    pub(super) fn new(node: &str) -> Self {
        Self {
            node: node.to_owned(),
            services: ViewSubset::default(),
            servers: BTreeMap::new(),
        }
    }

    pub(super) fn update(&mut self, views: &Views) {
        if !self.services.update(views, &|view| {
            view.health_check_node_port != 0 && !view.other_proxy
        }) {
            return;
        }
        let mut old = std::mem::take(&mut self.servers);
        for view in self.services.selected.values() {
            let Ok(port) = u16::try_from(view.health_check_node_port) else {
                continue;
            };
            let server = old.remove(&port).unwrap_or_else(|| {
                let (sender, receiver) = watch::channel(Arc::default());
                (
                    sender,
                    AbortOnDropHandle::new(tokio::spawn(serve(port, receiver))),
                )
            });
            server.0.send_replace(response(view, &self.node).into());
            self.servers.insert(port, server);
        }
    }
}

fn response(view: &ServiceView, node: &str) -> String {
    let local = view
        .endpoints
        .iter()
        .filter(|endpoint| endpoint.node == node && !endpoint.near_only);
    let count = if view.draining { 0 } else { local.count() };
    let status = if count > 0 {
        "200 OK"
    } else {
        "503 Service Unavailable"
    };
    let body = serde_json::json!({
        "service": { "namespace": view.namespace, "name": view.name },
        "localEndpoints": count,
        "serviceProxyHealthy": true,
    })
    .to_string();
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nX-Content-Type-Options: nosniff\r\n\
         X-Load-Balancing-Endpoint-Weight: {count}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}

async fn serve(port: u16, response: watch::Receiver<Arc<str>>) {
    let mut is_logged = false;
    loop {
        let Err(error) = accept_connections(port, &response).await;
        if !std::mem::replace(&mut is_logged, true) {
            tracing::warn!(%error, port, "cannot serve a healthCheckNodePort; retrying");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn accept_connections(
    port: u16,
    response: &watch::Receiver<Arc<str>>,
) -> io::Result<std::convert::Infallible> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
    let mut connections: VecDeque<AbortOnDropHandle<()>> = VecDeque::new();
    loop {
        let (stream, _) = listener.accept().await?;
        connections.retain(|connection| !connection.is_finished());
        if connections.len() == CONNECTIONS_MAX {
            connections.pop_front();
        }
        let responding = tokio::time::timeout(CONNECTION_TIMEOUT, respond(stream, response.clone()));
        connections.push_back(AbortOnDropHandle::new(tokio::spawn(async move {
            if let Err(error) = responding.await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                tracing::debug!(%error, port, "a health check failed");
            }
        })));
    }
}

/// Reads up to the empty line that ends the request's head, because closing a socket with unread data would reset the connection.
async fn respond(mut stream: TcpStream, response: watch::Receiver<Arc<str>>) -> io::Result<()> {
    let mut head = BufReader::new((&mut stream).take(REQUEST_BYTES_MAX));
    let mut line = Vec::new();
    while head.read_until(b'\n', &mut line).await? > "\r\n".len() {
        line.clear();
    }
    let response = response.borrow().clone();
    stream.write_all(response.as_bytes()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn idle_connections_and_endless_requests_do_not_block_a_health_check() {
        let port = TcpListener::bind("127.0.0.1:0")
            .await
            .unwrap()
            .local_addr()
            .unwrap()
            .port();
        let (_sender, receiver) = watch::channel(Arc::from("response"));
        let _server = AbortOnDropHandle::new(tokio::spawn(serve(port, receiver)));
        tokio::task::yield_now().await;
        let connect = async || TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
        let mut idle = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            idle.push(connect().await);
        }
        let endless = vec![b'x'; REQUEST_BYTES_MAX as usize];
        for request in [&b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"[..], &endless] {
            let (mut client, mut received) = (connect().await, String::new());
            client.write_all(request).await.unwrap();
            client.read_to_string(&mut received).await.unwrap();
            assert_eq!(received, "response");
        }
        assert_eq!(idle[0].read(&mut [0]).await.unwrap(), 0);
    }
}
