//! The `Top` call: resource usage of pods or nodes.

use std::collections::HashMap;

use admission::refusal::{Reason, reject};
use authorization::access;
use model::{Kind, object};
use rpc::v1::{Measured, TopRequest, TopResponse};
use tonic::{Request, Status};

use super::delete::not_found_status;
use crate::audited_call::{CallInfo, Requester};
use crate::filter::Filter;
use crate::{Service, blocking};

impl Service {
    pub(crate) async fn handle_top(&self, request: Request<TopRequest>) -> Result<TopResponse, Status> {
        let requester = Requester::from_extensions(request.extensions())?;
        let request = request.into_inner();
        let fields = match request.name.as_str() {
            "" => String::new(),
            name => format!("metadata.name={name}"),
        };
        let needs = access::for_collection("list", &request.kind, &request.namespace, &fields)?;
        let authorized = self
            .authorize(CallInfo::reads("Top"), requester, |_| Ok(needs))
            .await?;
        authorized.finish(self.do_top(&request, &fields).await).await
    }

    async fn do_top(&self, request: &TopRequest, fields: &str) -> Result<TopResponse, Status> {
        let filter = Filter::parse(&request.kind, &request.namespace, &request.label_selector, fields)?;
        let kind = filter.kind;
        if !matches!(kind, Kind::Pod | Kind::Node) {
            let message = format!("only pods and nodes have resource metrics, not a {kind}");
            return Err(reject(Reason::Invalid, message));
        }
        let state = self.state().await?;
        let listed = blocking(move || {
            let objects = state.select(filter.scope(), None);
            objects
                .filter(|stored| filter.matches_stored(stored))
                .map(|stored| {
                    let object = stored.object();
                    let meta = object::meta(&object);
                    (meta.uid.clone(), meta.namespace.clone(), meta.name.clone())
                })
                .collect::<Vec<_>>()
        })
        .await?;
        if listed.is_empty() && !request.name.is_empty() {
            let key = object::make_key(kind, &request.namespace, &request.name);
            return Err(not_found_status(kind, &key));
        }
        let mut used: HashMap<String, _> = match kind {
            Kind::Node => {
                let nodes = self.calls.usage_of_nodes().await.nodes.into_iter();
                nodes.map(|(name, used)| (name, vec![used])).collect()
            }
            _ => {
                let uids: Vec<String> = listed.iter().map(|(uid, ..)| uid.clone()).collect();
                let pods = self.calls.usage_of_pods(&uids).await.pods.into_iter();
                pods.map(|pod| (pod.uid, pod.containers)).collect()
            }
        };
        let items = listed.into_iter().filter_map(|(uid, namespace, name)| {
            let containers = used.remove(if kind == Kind::Node { &name } else { &uid })?;
            Some(Measured {
                namespace,
                name,
                containers,
            })
        });
        Ok(TopResponse {
            items: items.collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use rpc::v1::api_server::Api;
    use tonic::Code;

    use super::*;
    use crate::handlers::evict::tests::member_with_ready_pod;
    use crate::tests::service::admin_request;

    #[tokio::test]
    async fn pod_without_metrics_is_empty_and_missing_pod_is_not_found() {
        let one = member_with_ready_pod().await;
        let ask = |name: &str| TopRequest {
            kind: "Pod".to_owned(),
            namespace: "default".to_owned(),
            name: name.to_owned(),
            ..TopRequest::default()
        };
        let there = one.service.top(admin_request(ask("web"))).await.unwrap();
        assert_eq!(there.into_inner().items, []);
        let gone = one.service.top(admin_request(ask("wbe"))).await;
        assert_eq!(gone.unwrap_err().code(), Code::NotFound);
    }
}
