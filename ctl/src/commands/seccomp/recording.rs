//! Collects the system calls that the nodes have recorded for a workload's pods in audit mode.

use std::collections::BTreeMap;
use std::time::Duration;

use model::object;
use model::pod_spec::seccomp::LearnedProfile;
use proto::v1::{Object, Pod};
use rpc::v1::{DiagnoseRequest, Diagnosis, PodRef};
use tonic::{Code, Status, Streaming};

use crate::cluster::Cluster;
use crate::error::{self, CtlError};
use crate::pods;

/// The most pods that are read, oldest first. Each costs a connection from its node, and replicas make the same calls.
const PODS_MAX: usize = 16;

/// Identifies one container's list in a profile.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ListId {
    pub(super) config_map: String,
    pub(super) container: String,
}

/// The number of calls by list and system call.
pub(super) type AuditedCalls = BTreeMap<ListId, BTreeMap<String, u64>>;

/// The calls of a workload's pods so far, and the streams that deliver the rest.
pub(super) struct Recording {
    calls: AuditedCalls,
    streams: Vec<(Pod, Streaming<Diagnosis>)>,
}

impl Recording {
    /// Reads the calls so far. With `follow`, the nodes also keep each pod's final calls for [`Recording::finish`].
    pub(super) async fn open(cluster: &Cluster, workload: &Object, follow: bool) -> Result<Self, CtlError> {
        let mut pods = match object::of::<Pod>(workload) {
            Some(pod) => vec![pod.clone()],
            None => pods::workload_pods(cluster, workload).await?,
        };
        pods.retain(|pod| {
            pod.status
                .as_ref()
                .is_some_and(|status| status.start_time.is_some())
        });
        pods.sort_by_key(pods::creation_time);
        let mut recording = Self {
            calls: AuditedCalls::new(),
            streams: Vec::new(),
        };
        for pod in pods.into_iter().take(PODS_MAX) {
            match open_stream(cluster, &pod, follow).await {
                Ok((diagnosis, stream)) => {
                    add_calls(&mut recording.calls, &pod, diagnosis);
                    recording.streams.push((pod, stream));
                }
                // The pod was deleted meanwhile.
                Err(status) if status.code() == Code::NotFound => {}
                Err(status)
                    if status.code() == Code::Unimplemented || error::is_older_controller(&status) =>
                {
                    let message = "learned seccomp profiles need newer controllers and agents: complete the upgrade first";
                    return Err(CtlError::rejected(message));
                }
                Err(status) => return Err(cluster.convert_status(status)),
            }
        }
        Ok(recording)
    }

    pub(super) fn calls(&self) -> &AuditedCalls {
        &self.calls
    }

    /// Like `calls`, but fails if no container is being audited.
    pub(super) fn require_calls(&self, subject: &str) -> Result<&AuditedCalls, CtlError> {
        match self.calls.is_empty() {
            true => Err(CtlError::rejected(format!(
                "no container of {subject} has run in audit mode: `ctl seccomp learn` starts it, and `ctl why {subject}` explains pods \
                 that do not start"
            ))),
            false => Ok(&self.calls),
        }
    }

    /// Waits until the pods are removed, and returns all their calls.
    pub(super) async fn finish(self, cluster: &Cluster, seconds: u64) -> Result<AuditedCalls, CtlError> {
        let mut calls = AuditedCalls::new();
        for (pod, mut stream) in self.streams {
            let name = pod_name(&pod);
            let last = tokio::time::timeout(Duration::from_secs(seconds), stream.message()).await;
            let last = last.map_err(|_| CtlError::TimedOut {
                what: format!("pod/{name} to be replaced"),
                seconds,
            })?;
            let last = last.map_err(|status| cluster.convert_status(status))?;
            let last = last.filter(|diagnosis| diagnosis.is_final).ok_or_else(|| {
                CtlError::rejected(format!("the shutdown of pod/{name} was not recorded, because its agent stopped: run the command again"))
            })?;
            add_calls(&mut calls, &pod, last);
        }
        Ok(calls)
    }
}

fn pod_name(pod: &Pod) -> &str {
    pod.metadata.as_ref().map_or("", |meta| &meta.name)
}

async fn open_stream(
    cluster: &Cluster,
    pod: &Pod,
    follow: bool,
) -> Result<(Diagnosis, Streaming<Diagnosis>), Status> {
    let request = DiagnoseRequest {
        pod: Some(PodRef {
            namespace: cluster.namespace.clone(),
            name: pod_name(pod).to_owned(),
            container: String::new(),
        }),
        with_output: false,
        follow,
    };
    let mut stream = cluster
        .call(request, async |mut api, request| api.diagnose(request).await)
        .await?;
    let first = stream.message().await?;
    Ok((
        first.ok_or_else(|| Status::unavailable("the node closed the call without a response"))?,
        stream,
    ))
}

fn add_calls(calls: &mut AuditedCalls, pod: &Pod, diagnosis: Diagnosis) {
    let Some(spec) = &pod.spec else { return };
    for audited in diagnosis.audited {
        let mut containers = spec.containers.iter().chain(&spec.init_containers);
        let container = containers.find(|container| container.name == audited.container);
        let Some(profile) = container.and_then(|container| LearnedProfile::for_container(spec, container))
        else {
            continue;
        };
        let list = ListId {
            config_map: profile.config_map.to_owned(),
            container: audited.container,
        };
        let counts = calls.entry(list).or_default();
        for (syscall, count) in audited.counts {
            let total = counts.entry(syscall).or_default();
            *total = total.saturating_add(count);
        }
    }
}
