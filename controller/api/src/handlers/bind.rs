//! The `BindPod` call, by which another scheduler assigns a pod to a node. The state machine checks that the pod fits, as it does for the
//! built-in scheduler, so a binding cannot overcommit a node.

use admission::refusal::{Reason, from_state_machine, reject, rejection_status};
use authorization::access;
use host::new_uuid;
use model::{Kind, object, validate};
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::precondition::Expect;
use proto::state::v1::{Bind, Operation, Precondition, Put, Transaction};
use proto::v1::Object;
use rpc::v1::{BindPodRequest, BindPodResponse};
use tonic::{Request, Status};

use super::delete::not_found_status;
use crate::audited_call::{CallInfo, Requester};
use crate::{Author, Service};

impl Service {
    pub(crate) async fn handle_bind_pod(
        &self,
        request: Request<BindPodRequest>,
    ) -> Result<BindPodResponse, Status> {
        let requester = Requester::from_extensions(request.extensions())?;
        let request = request.into_inner();
        let pod = request.binding.as_ref().and_then(|binding| binding.pod.clone());
        let authorized = self
            .authorize(CallInfo::writes("BindPod"), requester, |_| {
                access::for_bind(pod.as_ref())
            })
            .await?;
        let by = authorized.author("bind");
        let response = match self.review_binding(authorized.origin(), &request).await {
            Ok(()) => self.do_bind_pod(request, &by).await,
            Err(denied) => Err(denied),
        };
        authorized.finish(response).await
    }

    async fn do_bind_pod(&self, request: BindPodRequest, by: &Author) -> Result<BindPodResponse, Status> {
        let binding = request.binding.unwrap_or_default();
        let (kind, key) = crate::parse_key(binding.pod.as_ref())?;
        if kind != Kind::Pod {
            return Err(reject(Reason::Invalid, "only pods can be bound to a node"));
        }
        let Some(live) = self.state().await?.get(&key) else {
            return Err(not_found_status(kind, &key));
        };
        let mut transaction = Transaction {
            dry_run: request.dry_run,
            ..Transaction::default()
        };
        let mut annotated = live.clone();
        object::meta_mut(&mut annotated)
            .annotations
            .extend(request.annotations);
        if annotated != live {
            check_annotations(&live, &annotated)?;
            let version = object::meta(&live).resource_version.clone();
            transaction.preconditions.push(Precondition {
                key: Some(key.clone()),
                expect: Some(Expect::ResourceVersion(version)),
            });
            let object = Some(annotated);
            transaction.operations.push(Operation {
                operation: Some(Op::Put(Box::new(Put { object }))),
            });
        }
        let pod = Some(key);
        transaction.operations.push(Operation {
            operation: Some(Op::Bind(Bind { pod, ..binding })),
        });
        match self
            .propose(by, new_uuid(), Body::Transaction(transaction))
            .await?
        {
            Ok(_) => Ok(BindPodResponse::default()),
            Err(refusal) => Err(rejection_status(vec![from_state_machine(0, &refusal)])),
        }
    }
}

fn check_annotations(live: &Object, annotated: &Object) -> Result<(), Status> {
    let mut errors = validate::new_errors(live, annotated);
    let [old, new] = [live, annotated].map(|pod| &object::meta(pod).annotations);
    errors.extend(model::status::annotation_errors(Kind::Pod, old, new));
    match errors.first() {
        None => Ok(()),
        Some(error) => Err(reject(
            Reason::Invalid,
            format!("{}: {}", error.path, error.message),
        )),
    }
}
