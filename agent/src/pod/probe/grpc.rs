//! The gRPC probe, as in Kubernetes (1.34, pkg/probe/grpc/grpc.go). It uses the gRPC health checking protocol (grpc/grpc,
//! doc/health-checking.md) without TLS.

use std::error::Error;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use http::uri::PathAndQuery;
use proto::v1::GrpcAction;
use runtime::monitor::chain;
use tonic::client::Grpc;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use super::ask::{Answer, timed_out, unreached};

const AGENT: &str = "kube-probe/1.34 bulkhead-probe";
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
pub(super) async fn check(action: &GrpcAction, address: IpAddr, timeout: Duration) -> Answer {
    let Ok(port) = u16::try_from(action.port) else {
        return Answer::Unasked(format!("{} is not a valid port", action.port));
    };
    let server = SocketAddr::new(address, port);
    let asked = tokio::time::timeout(timeout, ask(server, &action.service)).await;
    let answer = asked.unwrap_or_else(|_| Answer::Failed(timed_out(timeout)));
    answer.about(&format!("grpc {server}"))
}

async fn ask(server: SocketAddr, service: &str) -> Answer {
    let endpoint = Endpoint::from_shared(format!("http://{server}"));
    let endpoint = match endpoint.and_then(|endpoint| endpoint.user_agent(AGENT)) {
        Ok(endpoint) => endpoint,
        Err(error) => return Answer::Unasked(chain(&error)),
    };
    let mut client = match endpoint.connect().await {
        Ok(channel) => Grpc::new(channel),
        Err(error) => {
            return match of_kernel(&error) {
                Some(cause) => unreached(cause),
                None => Answer::Failed(chain(&error)),
            };
        }
    };
    if let Err(error) = client.ready().await {
        return Answer::Failed(chain(&error));
    }
    let request = Request::new(HealthCheckRequest {
        service: service.to_owned(),
    });
    let codec: ProstCodec<HealthCheckRequest, HealthCheckResponse> = ProstCodec::default();
    match client
        .unary(request, PathAndQuery::from_static(CHECK), codec)
        .await
    {
        Ok(response) => verdict(response.get_ref().status),
        Err(status) => Answer::Failed(refused(&status)),
    }
}

fn verdict(status: i32) -> Answer {
    if status == SERVING {
        return Answer::Well;
    }
    let known = usize::try_from(status)
        .ok()
        .and_then(|status| STATUSES.get(status));
    let word = known.map_or_else(|| status.to_string(), |word| (*word).to_owned());
    Answer::Failed(format!("service unhealthy (responded with {word})"))
}

fn refused(status: &Status) -> String {
    match status.code() {
        Code::Unimplemented => {
            "the server does not implement the health protocol of gRPC (grpc.health.v1.Health)".to_owned()
        }
        code => format!("{code:?}: {}", status.message()),
    }
}

/// Returns the I/O error in the chain of causes, if there is one.
fn of_kernel<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a io::Error> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref() {
            return Some(error);
        }
        cause = error.source();
    }
    None
}

#[cfg(test)]
#[path = "grpc_test.rs"]
mod tests;
