//! The `Diagnose` call, and the queries that add its findings to `Why` and `Inspect`. The evidence stays on the pod's node.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use model::Kind;
use nodes::node_calls::Call;
use proto::Feature;
use proto::v1::Pod;
use rpc::v1::carry_up::Frame as Up;
use rpc::v1::{CarryUp, DiagnoseRequest, Diagnosis, IsolationFinding, open};
use state::rbac::{self, Access, RbacUser};
use state::{State, schema_level};
use tonic::Status;

use super::pod_calls::{PodLocation, locate_pod, unexpected_frame};
use crate::Service;

/// The time that a node has to add findings to another call. A slow node must not delay the rest of the response for long.
const FINDINGS_TIMEOUT: Duration = Duration::from_secs(3);

/// An authorized query for the findings about one pod.
pub(super) struct FindingsQuery {
    pod_name: String,
    location: PodLocation,
    with_output: bool,
}

impl FindingsQuery {
    /// Returns `None` if the user may not read the pod, or if the pod's node cannot provide findings.
    pub(super) fn new(state: &State, who: &RbacUser, pod: &Pod) -> Option<Self> {
        let meta = pod.metadata.as_ref()?;
        let location = locate_pod(pod, "").ok()?;
        let level = schema_level::agent_level(state.node(&location.node)?).min(state.level());
        if !Feature::IsolationDiagnosis.is_in(level) || !state.is_node_alive(&location.node) {
            return None;
        }
        let read = Access::for_object("get", Kind::Pod, &meta.namespace, &meta.name);
        rbac::authorize(state, who, &read)?;
        Some(Self {
            pod_name: meta.name.clone(),
            location,
            with_output: rbac::authorize(state, who, &read.subresource("log")).is_some(),
        })
    }

    pub(super) fn pod_name(&self) -> &str {
        &self.pod_name
    }
}

impl Service {
    pub(crate) async fn do_diagnose(
        &self,
        who: &RbacUser,
        request: DiagnoseRequest,
    ) -> Result<BoxStream<'static, Result<Diagnosis, Status>>, Status> {
        let location = self.locate_pod(request.pod.as_ref()).await?;
        let call = open::Call::Diagnose(request);
        let Call { down, up } = self.calls.open(who, &location.node, call, &location.uid).await?;
        drop(down); // the call has no further input
        let diagnoses = stream::unfold(Some(up), |up| async move {
            let mut up = up?;
            match up.recv().await? {
                Ok(CarryUp {
                    frame: Some(Up::Diagnosis(diagnosis)),
                }) => Some((Ok(diagnosis), Some(up))),
                Ok(other) => Some((Err(unexpected_frame(&other)), None)),
                Err(status) => Some((Err(status), None)),
            }
        });
        Ok(diagnoses.boxed())
    }

    /// Returns a pod's findings. They only supplement a response, so a node that does not respond contributes none.
    pub(super) async fn query_findings(
        &self,
        who: &RbacUser,
        query: &FindingsQuery,
    ) -> Vec<IsolationFinding> {
        let call = open::Call::Diagnose(DiagnoseRequest {
            with_output: query.with_output,
            ..DiagnoseRequest::default()
        });
        let PodLocation { node, uid, .. } = &query.location;
        let status = match tokio::time::timeout(FINDINGS_TIMEOUT, self.query_node(who, node, call, uid)).await
        {
            Ok(Ok(Up::Diagnosis(diagnosis))) => return diagnosis.findings,
            Ok(Ok(other)) => unexpected_frame(&CarryUp { frame: Some(other) }),
            Ok(Err(status)) => status,
            Err(_) => Status::deadline_exceeded("the node did not respond in time"),
        };
        tracing::debug!(node, pod = query.pod_name, %status, "failed to query a pod's isolation findings");
        Vec::new()
    }
}
