//! Sends the calls other than `Apply` to admission webhooks and policies. In a cluster that has none, each function returns at once.

use authorization::access;
use extensions::webhooks::subresource::SubresourceRequest;
use extensions::webhooks::{Dispatcher, Origin};
use model::admission::Operation;
use model::admission::object_type::ObjectType;
use model::{Kind, object};
use proto::state::v1::{Evict, Key, Transaction};
use proto::v1::{Object, ObjectMeta};
use rpc::v1::{BindPodRequest, CreateServiceAccountTokenRequest, ExecStart, PodRef, ScaleRequest};
use serde_json::{Value, json};
use state::State;
use tonic::Status;

use crate::{Service, parse_key};

impl Service {
    pub(crate) fn dispatcher(&self) -> Dispatcher {
        Dispatcher::new(self.tunnel.clone())
    }

    /// See [`Dispatcher::review_transaction`].
    pub(crate) async fn review_transaction(
        &self,
        state: &State,
        origin: Origin<'_>,
        transaction: &mut Transaction,
    ) -> Result<bool, Status> {
        if !state.has_dynamic_admission() {
            return Ok(false);
        }
        Box::pin(self.dispatcher().review_transaction(state, origin, transaction)).await
    }

    /// Puts the replica count that admission allows into the request.
    pub(crate) async fn review_scale(
        &self,
        origin: Origin<'_>,
        request: &mut ScaleRequest,
    ) -> Result<(), Status> {
        let Some(state) = self.state_for_review().await? else {
            return Ok(());
        };
        let (_, key) = parse_key(request.key.as_ref())?;
        // The call itself rejects a missing object and a negative count.
        if let Some(live) = state.get(&key).filter(|_| request.replicas >= 0) {
            let (dispatcher, origin) = (self.dispatcher(), origin.with_dry_run(request.dry_run));
            request.replicas =
                Box::pin(dispatcher.review_scale(&state, origin, &live, request.replicas)).await?;
        }
        Ok(())
    }

    pub(crate) async fn review_eviction(&self, origin: Origin<'_>, evict: &Evict) -> Result<(), Status> {
        let eviction = || {
            let mut options = json!({});
            if let Some(seconds) = evict.grace_period_seconds {
                options["gracePeriodSeconds"] = seconds.into();
            }
            if !evict.uid.is_empty() {
                options["preconditions"]["uid"] = evict.uid.as_str().into();
            }
            json!({ "apiVersion": "policy/v1", "kind": "Eviction", "deleteOptions": options })
        };
        self.review_subresource(
            origin,
            Operation::Create,
            evict.pod.as_ref(),
            "eviction",
            eviction,
        )
        .await
    }

    pub(crate) async fn review_binding(
        &self,
        origin: Origin<'_>,
        request: &BindPodRequest,
    ) -> Result<(), Status> {
        let Some(binding) = &request.binding else {
            return Ok(()); // the call rejects the request
        };
        let object = || {
            json!({
                "apiVersion": "v1", "kind": "Binding", "metadata": { "annotations": request.annotations },
                "target": { "kind": "Node", "name": binding.node },
            })
        };
        let origin = origin.with_dry_run(request.dry_run);
        self.review_subresource(origin, Operation::Create, binding.pod.as_ref(), "binding", object)
            .await
    }

    pub(crate) async fn review_token_request(
        &self,
        origin: Origin<'_>,
        request: &CreateServiceAccountTokenRequest,
    ) -> Result<(), Status> {
        let object = || {
            let mut spec = json!({ "audiences": request.audiences });
            if request.expiration_seconds > 0 {
                spec["expirationSeconds"] = request.expiration_seconds.into();
            }
            if !request.bound_pod.is_empty() {
                spec["boundObjectRef"] =
                    json!({ "apiVersion": "v1", "kind": "Pod", "name": request.bound_pod });
            }
            json!({ "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec })
        };
        let key = access::account_key(request);
        self.review_subresource(origin, Operation::Create, Some(&key), "token", object)
            .await
    }

    pub(crate) async fn review_exec(&self, origin: Origin<'_>, start: &ExecStart) -> Result<(), Status> {
        let pod = start.pod.clone().unwrap_or_default();
        let (subresource, kind) = match start.attach {
            true => ("attach", "PodAttachOptions"),
            false => ("exec", "PodExecOptions"),
        };
        let options = || {
            let mut options = json!({
                "apiVersion": "v1", "kind": kind, "container": pod.container,
                "stdin": start.stdin, "stdout": true, "stderr": !start.tty, "tty": start.tty,
            });
            if !start.attach {
                options["command"] = json!(start.command);
            }
            options
        };
        self.review_subresource(
            origin,
            Operation::Connect,
            Some(&pod_key(&pod)),
            subresource,
            options,
        )
        .await
    }

    /// Port 0 stands for a request that names no port.
    pub(crate) async fn review_port_forward(
        &self,
        origin: Origin<'_>,
        pod: Option<&PodRef>,
        port: u32,
    ) -> Result<(), Status> {
        let options = || {
            let ports: Vec<u32> = (port > 0).then_some(port).into_iter().collect();
            json!({ "apiVersion": "v1", "kind": "PodPortForwardOptions", "ports": ports })
        };
        let key = pod.map(pod_key);
        self.review_subresource(origin, Operation::Connect, key.as_ref(), "portforward", options)
            .await
    }

    /// Reviews a write of an Event. `preview` returns the Event that the write would store. The result is the Event to write instead, if a
    /// mutation changed it.
    pub(crate) async fn review_event(
        &self,
        origin: Origin<'_>,
        operation: Operation,
        meta: &ObjectMeta,
        preview: impl FnOnce() -> Result<Object, Status>,
    ) -> Result<Option<Object>, Status> {
        let state = self.node.local_state();
        if !state.has_dynamic_admission() {
            return Ok(None);
        }
        let request = ObjectType::BuiltIn(Kind::Event).attributes(operation, meta);
        if !state.may_review(&request) {
            return Ok(None);
        }
        let event = preview()?;
        let live = self.events.get(&meta.namespace, &meta.name);
        let live = live.as_deref().filter(|_| operation == Operation::Update);
        Box::pin(
            self.dispatcher()
                .review_event(&state, origin, request, (&event, live)),
        )
        .await
    }

    /// Reviews a request to a subresource. `object` builds its body or its options.
    pub(crate) async fn review_subresource(
        &self,
        origin: Origin<'_>,
        operation: Operation,
        key: Option<&Key>,
        subresource: &'static str,
        object: impl FnOnce() -> Value,
    ) -> Result<(), Status> {
        // The local state is enough, because the review reads no stored object.
        let state = self.node.local_state();
        if !state.has_dynamic_admission() {
            return Ok(());
        }
        let (_, key) = parse_key(key)?;
        let request = SubresourceRequest {
            operation,
            key: &key,
            subresource,
            object: object(),
        };
        Box::pin(self.dispatcher().review_subresource(&state, origin, request)).await
    }

    /// Returns the latest state if the cluster has any webhook or policy.
    async fn state_for_review(&self) -> Result<Option<State>, Status> {
        match self.node.local_state().has_dynamic_admission() {
            true => self.state().await.map(Some),
            false => Ok(None),
        }
    }
}

fn pod_key(pod: &PodRef) -> Key {
    object::make_key(Kind::Pod, &pod.namespace, &pod.name)
}
