//! The gRPC probe, as in Kubernetes (1.34, pkg/probe/grpc/grpc.go). It uses the gRPC health checking protocol (grpc/grpc,
//! doc/health-checking.md) without TLS.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use base::error_chain;
use http::uri::PathAndQuery;
use proto::v1::GrpcAction;
use tonic::client::Grpc;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use super::attempt::{ProbeOutcome, classify_connect_error, timeout_message};

const PROBE_USER_AGENT: &str = "kube-probe/1.36 bulkhead-probe";
const CHECK: &str = "/grpc.health.v1.Health/Check";
/// The status of a healthy server; an index into `STATUSES`.
const SERVING: i32 = 1;
const STATUSES: [&str; 4] = ["UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN"];

#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// Probes the container at `address`.
pub(super) async fn check(action: &GrpcAction, address: IpAddr, timeout: Duration) -> ProbeOutcome {
    let Ok(port) = u16::try_from(action.port) else {
        return ProbeOutcome::Unknown(format!("{} is not a valid port", action.port));
    };
    let server = SocketAddr::new(address, port);
    let result = tokio::time::timeout(timeout, call_health_check(server, &action.service)).await;
    let answer = result.unwrap_or_else(|_| ProbeOutcome::Failed(timeout_message(timeout)));
    answer.with_context(&format!("grpc {server}"))
}

async fn call_health_check(server: SocketAddr, service: &str) -> ProbeOutcome {
    let endpoint = Endpoint::from_shared(format!("http://{server}"));
    let endpoint = match endpoint.and_then(|endpoint| endpoint.user_agent(PROBE_USER_AGENT)) {
        Ok(endpoint) => endpoint,
        Err(error) => return ProbeOutcome::Unknown(error_chain(&error)),
    };
    let mut client = match endpoint.connect().await {
        Ok(channel) => Grpc::new(channel),
        Err(error) => {
            return match base::find_cause::<io::Error>(&error) {
                Some(cause) => classify_connect_error(cause),
                None => ProbeOutcome::Failed(error_chain(&error)),
            };
        }
    };
    if let Err(error) = client.ready().await {
        return ProbeOutcome::Failed(error_chain(&error));
    }
    let request = Request::new(HealthCheckRequest {
        service: service.to_owned(),
    });
    let codec: ProstCodec<HealthCheckRequest, HealthCheckResponse> = ProstCodec::default();
    match client
        .unary(request, PathAndQuery::from_static(CHECK), codec)
        .await
    {
        Ok(response) => evaluate_status(response.get_ref().status),
        Err(status) => ProbeOutcome::Failed(error_message(&status)),
    }
}

fn evaluate_status(status: i32) -> ProbeOutcome {
    if status == SERVING {
        return ProbeOutcome::Success;
    }
    let known = usize::try_from(status)
        .ok()
        .and_then(|status| STATUSES.get(status));
    let word = known.map_or_else(|| status.to_string(), |word| (*word).to_owned());
    ProbeOutcome::Failed(format!("service unhealthy (responded with {word})"))
}

fn error_message(status: &Status) -> String {
    match status.code() {
        Code::Unimplemented => {
            "the server does not implement the health protocol of gRPC (grpc.health.v1.Health)".to_owned()
        }
        code => format!("{code:?}: {}", status.message()),
    }
}

#[cfg(test)]
mod tests;
