//! The request metrics of Ingresses and Gateway routes.

use client::cluster::Cluster;
use rpc::v1::{RouteMetricsRequest, RouteSample, RouteSeries};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::ApiError;

#[derive(Deserialize)]
pub(super) struct RouteParams {
    kind: String,
    namespace: String,
    #[serde(default)]
    name: String,
}

pub(super) async fn route_metrics(cluster: &Cluster, params: RouteParams) -> Result<Value, ApiError> {
    let RouteParams {
        kind,
        namespace,
        name,
    } = params;
    let request = RouteMetricsRequest {
        kind,
        namespace,
        name,
    };
    let response = cluster
        .call(request, async |mut api, request| api.route_metrics(request).await)
        .await?;
    let series = |series: &RouteSeries| {
        let samples: Value = series.samples.iter().map(describe_sample).collect();
        json!({ "kind": series.kind, "namespace": series.namespace, "name": series.name, "service": series.service, "samples": samples })
    };
    Ok(json!({
        "interval": response.interval_seconds,
        "series": response.series.iter().map(series).collect::<Value>(),
        "missingNodes": response.missing_nodes,
    }))
}

fn describe_sample(sample: &RouteSample) -> Value {
    let requests = sample.statuses.iter().sum::<u64>() as f64;
    let share = |class: usize| {
        sample
            .statuses
            .get(class - 1)
            .map_or(0.0, |count| *count as f64 / requests.max(1.0))
    };
    let seconds = |micros: u64| micros as f64 / 1e6;
    json!({
        "time": sample.time,
        "rate": requests / f64::from(sample.seconds.max(1)),
        "clientErrors": share(4),
        "serverErrors": share(5),
        "p50": seconds(sample.p50_micros),
        "p95": seconds(sample.p95_micros),
        "p99": seconds(sample.p99_micros),
    })
}
