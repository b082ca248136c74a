//! Serves the peer port, on which the other members connect to this member.

use std::future::Future;
use std::time::Duration;

use futures_util::TryStreamExt;
use identity::listen::{self, CONNECTION_AGE_MAX};
use identity::member_certificate::ServerTls;
use identity::revocations::RevocationList;
use rpc::tls::Corked;
use rpc::v1::raft_server::RaftServer;
use tokio::net::TcpListener;
use tonic::service::{InterceptorLayer, Routes};
use tonic::transport::Server;

use crate::generation;
use crate::network::MESSAGE_BYTES_MAX;
use crate::node::Node;
use crate::service::PeerService;
use crate::store::Dir;

/// Maximum number of connections from other members. Each member has one for each `Lane`, and more while it replaces them.
const CONNECTIONS_MAX: usize = 256;
/// Concurrent calls on one connection.
const STREAMS_MAX: u32 = 1024;
/// The HTTP/2 flow control window: large enough for snapshot chunks and large entries.
const WINDOW_BYTES: u32 = 4 << 20;
/// The HTTP/2 frame size: most entries fit in one frame and one write.
const FRAME_BYTES_MAX: u32 = 256 << 10;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

impl<D: Dir> Node<D> {
    /// Adds the Raft service to `more`.
    pub fn routes(&self, more: Routes) -> Routes {
        let service = RaftServer::new(PeerService { node: self.clone() })
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        more.add_service(service)
    }

    /// Resolves when another member reports that the cluster was recovered without this member.
    pub async fn superseded(&self) {
        self.inner.peers.superseded().await;
    }

    /// Serves the other members until `stop` resolves. `more` has the services that other parts of this process offer beside Raft. The TLS
    /// configuration must require certificates.
    pub async fn serve(
        &self,
        listener: TcpListener,
        tls: ServerTls,
        more: Routes,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<(), tonic::transport::Error> {
        let revoked = RevocationList::new(self.revocations());
        let incoming = listen::accept(listener, tls, CONNECTIONS_MAX, revoked);
        let own = self.id();
        Server::builder()
            .layer(InterceptorLayer::new(move |request| {
                generation::check(own, request)
            }))
            .max_connection_age(CONNECTION_AGE_MAX)
            .max_concurrent_streams(STREAMS_MAX)
            .max_frame_size(FRAME_BYTES_MAX)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(2 * WINDOW_BYTES)
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .add_routes(self.routes(more))
            .serve_with_incoming_shutdown(incoming.map_ok(Corked::new), stop)
            .await
    }
}
