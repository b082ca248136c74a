//! Requests with unknown fields, as a client with a newer schema sends them.

use bytes::{Buf, BufMut};
use http::uri::PathAndQuery;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Code, Request, Status};

use super::service_test::One;
use crate::security::ca::Subject;

/// A codec that passes messages as raw bytes.
#[derive(Clone, Copy)]
pub(crate) struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        let mut bytes = vec![0; buffer.remaining()];
        buffer.copy_to_slice(&mut bytes);
        Ok(Some(bytes))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_field_of_a_newer_schema_is_refused_in_one_message_and_in_many() {
    let one = One::new().await;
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
            Raw,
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
            Raw,
        )
        .await;
    assert!(understood.is_ok(), "{understood:?}");
    client.ready().await.unwrap();
    let many = tokio_stream::iter([newer]);
    let refused = client
        .streaming(Request::new(many), path("/bulkhead.rpc.v1.Api/Exec"), Raw)
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().contains("#99"), "{}", refused.message());
}
