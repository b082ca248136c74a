//! The `proxy` subresource of a node. Its agent serves the kubelet's metrics over the session, so the node needs no open port.

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use model::Kind;
use nodes::node_calls::Call;
use nodes::session::node_key;
use proto::Feature;
use rpc::v1::carry_up::Frame;
use rpc::v1::proxy_output::Output;
use rpc::v1::{CarryUp, ProxyHead, ProxyOutput, ProxyStart, Scrape, open};
use state::rbac::RbacUser;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::Service;
use crate::handlers::delete::not_found_status;
use crate::handlers::pod_calls::unexpected_frame;

impl Service {
    /// Returns the response's head and body. `port` is the port in the request's target, if any.
    pub(super) async fn scrape_node(
        &self,
        who: &RbacUser,
        (name, port): (&str, Option<u16>),
        start: &ProxyStart,
    ) -> Result<BoxStream<'static, Result<ProxyOutput, Status>>, Status> {
        let state = self.state().await?;
        if !state.supports(Feature::KubeletMetrics) {
            return Err(Status::failed_precondition(
                "the metrics of nodes need a newer version on every controller: finish the upgrade first",
            ));
        }
        let node = state
            .node(name)
            .ok_or_else(|| not_found_status(Kind::Node, &node_key(name)))?;
        let kubelet_port = node.status.as_ref().map_or(0, |status| status.kubelet_port);
        if let Some(port) = port.filter(|port| u32::from(*port) != kubelet_port) {
            return Err(Status::invalid_argument(format!(
                "cannot proxy to port {port} of a node: only the kubelet's metrics are served, so omit the port"
            )));
        }
        drop(state);
        if start.method != "GET" {
            let head = ProxyHead {
                status: http::StatusCode::METHOD_NOT_ALLOWED.as_u16().into(),
                headers: Vec::new(),
            };
            let output = Some(Output::Head(head));
            return Ok(stream::iter([Ok(ProxyOutput { output })]).boxed());
        }
        let scrape = open::Call::Scrape(Scrape {
            node: name.to_owned(),
            path: start.path.clone(),
        });
        let Call { up, down } = self.calls.open(who, name, scrape, "").await?;
        drop(down); // the call has no further input
        let outputs = ReceiverStream::new(up).map(|frame| match frame? {
            CarryUp {
                frame: Some(Frame::Scrape(output)),
            } => Ok(output),
            other => Err(unexpected_frame(&other)),
        });
        Ok(outputs.boxed())
    }
}
