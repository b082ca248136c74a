//! Proxies HTTP requests to pods, Services and aggregated APIs.

use futures_util::stream::BoxStream;
use rpc::v1::{ListAggregatedApisResponse, ProxyInput, ProxyOutput};
use tonic::{Status, Streaming};

use crate::api::Service;
use crate::api::audited_call::Requester;

impl Service {
    pub(crate) async fn do_proxy(
        &self,
        _requester: Requester,
        _input: Streaming<ProxyInput>,
    ) -> Result<BoxStream<'static, Result<ProxyOutput, Status>>, Status> {
        Err(Status::unimplemented("this controller does not proxy requests"))
    }

    pub(crate) async fn do_list_aggregated_apis(&self) -> ListAggregatedApisResponse {
        ListAggregatedApisResponse::default()
    }
}
