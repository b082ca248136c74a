//! Requests with unknown fields, as a client with a newer schema sends them.

use bytes::{Buf, BufMut};
use http::uri::PathAndQuery;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Code, Request, Status};

use crate::api::tests::service::TestMember;
use crate::security::ca::Subject;

/// A codec that passes messages as raw bytes.
#[derive(Clone, Copy)]
pub(crate) struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        let mut bytes = vec![0; buffer.remaining()];
        buffer.copy_to_slice(&mut bytes);
        Ok(Some(bytes))
    }
}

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
