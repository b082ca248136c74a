//! Tests gRPC probes against a local health server.

use std::convert::Infallible;
use std::task::{Context, Poll};

use testkit::TIMEOUT;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Response;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};
use tonic::server::{NamedService, UnaryService};
use tonic::transport::Server;

use super::*;

const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

/// A health server. The service `slow` never responds, `ill` is not serving, and `other` is unknown.
#[derive(Clone)]
struct Health;

impl NamedService for Health {
    const NAME: &'static str = "grpc.health.v1.Health";
}

impl UnaryService<HealthCheckRequest> for Health {
    type Response = HealthCheckResponse;
    type Future = BoxFuture<Response<HealthCheckResponse>, Status>;

    fn call(&mut self, request: Request<HealthCheckRequest>) -> Self::Future {
        Box::pin(async move {
            match request.get_ref().service.as_str() {
                "slow" => std::future::pending().await,
                "ill" => Ok(Response::new(HealthCheckResponse { status: 2 })),
                "other" => Err(Status::not_found("unknown service")),
                _ => Ok(Response::new(HealthCheckResponse { status: SERVING })),
            }
        })
    }
}

impl Service<http::Request<Body>> for Health {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(async move {
            let codec: ProstCodec<HealthCheckResponse, HealthCheckRequest> = ProstCodec::default();
            Ok(tonic::server::Grpc::new(codec).unary(Health, request).await)
        })
    }
}

#[tokio::test]
async fn only_serving_status_succeeds() {
    let listener = TcpListener::bind((LOOPBACK, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let server = Server::builder().add_service(Health);
    let server = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let server = AbortOnDropHandle::new(server);
    let ask = |service: &str, timeout| {
        let action = GrpcAction {
            port: port.into(),
            service: service.to_owned(),
        };
        async move { check(&action, LOOPBACK, timeout).await }
    };
    assert_eq!(ask("", TIMEOUT).await, ProbeOutcome::Success);
    for (service, timeout, reason) in [
        ("ill", TIMEOUT, "responded with NOT_SERVING"),
        ("other", TIMEOUT, "NotFound: unknown service"),
        ("slow", Duration::from_millis(200), "no answer within"),
    ] {
        let answer = ask(service, timeout).await;
        assert!(
            matches!(&answer, ProbeOutcome::Failed(said) if said.contains(reason)),
            "{answer:?}"
        );
    }
    drop(server);
}

#[tokio::test]
async fn closed_port_fails() {
    let listener = TcpListener::bind((LOOPBACK, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    drop(listener);
    let action = GrpcAction {
        port: port.into(),
        ..GrpcAction::default()
    };
    let answer = check(&action, LOOPBACK, TIMEOUT).await;
    assert!(
        matches!(&answer, ProbeOutcome::Failed(said) if said.contains("refused")),
        "{answer:?}"
    );
}
