//! The calls that a pod's node serves: logs, isolation and usage history.

use std::time::Duration;

use client::cluster::Cluster;
use client::logs::LogStream;
use rpc::v1::{
    ContainerHistory, ContainerIsolation, ContainerSample, IsolationFinding, IsolationRow, LogsRequest,
    NetworkSample, PodRef, VolumeUsage,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{to_cores, to_seconds};
use crate::error::ApiError;
use crate::socket::Output;
use crate::utf8::Decoder;

/// The rate limit of a log. A browser buffers WebSocket messages without limit, so a faster log would exhaust the tab's memory.
const LOG_BYTES_PER_SECOND: f64 = 2e6;

#[derive(Deserialize)]
pub(crate) struct PodParams {
    namespace: String,
    name: String,
    #[serde(default)]
    container: String,
}

impl From<PodParams> for PodRef {
    fn from(pod: PodParams) -> Self {
        Self {
            namespace: pod.namespace,
            name: pod.name,
            container: pod.container,
        }
    }
}

#[derive(Deserialize)]
pub(super) struct LogParams {
    pod: PodParams,
    previous: bool,
    tail: i32,
}

pub(super) async fn follow_log(
    cluster: &Cluster,
    params: LogParams,
    output: &Output,
) -> Result<(), ApiError> {
    let request = LogsRequest {
        pod: Some(params.pod.into()),
        follow: !params.previous,
        previous: params.previous,
        tail_lines: params.tail,
        timestamps: true,
        ..LogsRequest::default()
    };
    let mut stream = LogStream::open(cluster, request).await?;
    // A browser repeats the request after it has reconnected.
    output.send(json!({ "text": "", "reset": true })).await;
    let mut decoder = Decoder::default();
    while let Some(data) = stream.read().await? {
        output.send(json!({ "text": decoder.decode(&data) })).await;
        tokio::time::sleep(Duration::from_secs_f64(data.len() as f64 / LOG_BYTES_PER_SECOND)).await;
    }
    Ok(())
}

pub(super) async fn inspect(cluster: &Cluster, pod: PodParams) -> Result<Value, ApiError> {
    let response = cluster
        .call(PodRef::from(pod), async |mut api, pod| api.inspect(pod).await)
        .await?;
    let row = |row: &IsolationRow| json!({ "layer": row.layer, "expected": row.expected, "observed": row.observed, "isolated": row.isolated });
    let container = |container: &ContainerIsolation| {
        let rows: Value = container.rows.iter().map(row).collect();
        json!({ "container": container.container, "pid": container.pid, "time": to_seconds(container.read_at), "rows": rows })
    };
    let containers: Value = response.containers.iter().map(container).collect();
    let findings: Value = response.findings.iter().map(describe_finding).collect();
    Ok(json!({ "containers": containers, "findings": findings }))
}

pub(super) fn describe_finding(finding: &IsolationFinding) -> Value {
    json!({
        "container": finding.container,
        "layer": finding.layer,
        "severity": finding.severity,
        "reason": finding.reason,
        "summary": finding.summary,
        "evidence": finding.evidence,
        "fix": finding.fix,
        "patch": finding.patch,
    })
}

pub(super) async fn usage_history(cluster: &Cluster, pod: PodParams) -> Result<Value, ApiError> {
    let history = cluster
        .call(PodRef::from(pod), async |mut api, pod| {
            api.usage_history(pod).await
        })
        .await?;
    let container = |container: &ContainerHistory| {
        let series = |value: fn(&ContainerSample) -> f64| -> Value {
            container
                .samples
                .iter()
                .map(|sample| json!([sample.time, value(sample)]))
                .collect()
        };
        json!({
            "name": container.name,
            "cpu": series(|sample| to_cores(sample.cpu)),
            "throttled": series(|sample| f64::from(sample.throttled_percent) / 100.0),
            "memory": series(|sample| sample.memory as f64),
        })
    };
    let traffic = |value: fn(&NetworkSample) -> u64| -> Value {
        history
            .network
            .iter()
            .map(|sample| json!([sample.time, value(sample)]))
            .collect()
    };
    let volume = |volume: &VolumeUsage| json!({ "name": volume.name, "claim": volume.claim, "used": volume.used_bytes, "capacity": volume.capacity_bytes });
    Ok(json!({
        "interval": history.interval_seconds,
        "containers": history.containers.iter().map(container).collect::<Value>(),
        "received": traffic(|sample| sample.received),
        "sent": traffic(|sample| sample.transmitted),
        "volumes": history.volumes.iter().map(volume).collect::<Value>(),
    }))
}
