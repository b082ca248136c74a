//! Requests with unknown fields, as a client with a newer schema sends them.

use http::uri::PathAndQuery;
use identity::ca::Subject;
use tonic::client::Grpc;
use tonic::{Code, Request};

use crate::tests::raw_codec::RawCodec;
use crate::tests::service::TestMember;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_field_is_rejected_in_unary_and_streaming_calls() {
    let one = TestMember::new().await;
    let admin = Subject::Admin {
        name: "admin".to_owned(),
    };
    let mut client = Grpc::new(one.channel(Some(admin)).await);
    let path = PathAndQuery::from_static;
    let newer = vec![0x9a, 0x06, 1, b'x']; // field 99
    client.ready().await.unwrap();
    let refused = client
        .unary(
            Request::new(newer.clone()),
            path("/bulkhead.rpc.v1.Api/Members"),
            RawCodec,
        )
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().contains("#99"), "{}", refused.message());
    client.ready().await.unwrap();
    let understood = client
        .unary(
            Request::new(Vec::new()),
            path("/bulkhead.rpc.v1.Api/Members"),
            RawCodec,
        )
        .await;
    assert!(understood.is_ok(), "{understood:?}");
    client.ready().await.unwrap();
    let many = tokio_stream::iter([newer]);
    let refused = client
        .streaming(Request::new(many), path("/bulkhead.rpc.v1.Api/Exec"), RawCodec)
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().contains("#99"), "{}", refused.message());
}
