//! Messages in calls. tonic's own codec has every crate that serves or makes calls compile its messages anew (`proto::Message` says why).

use std::marker::PhantomData;

use bytes::{Buf, BufMut};
use proto::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// What each call's two buffers begin with, and grow by: most messages are smaller, and tonic's own 8 KiB were most of what a call took of
/// memory.
const BUFFER_BYTES: usize = 2 << 10;
/// So much of a stream is gathered before it is sent, where more is ready: tonic's own value.
const GATHER_BYTES: usize = 32 << 10;

/// Of calls that take one message and answer with another.
#[derive(Debug)]
pub(crate) struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> tonic::codec::Codec for Codec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = Codec<T, U>;
    type Decoder = Codec<T, U>;

    fn encoder(&mut self) -> Self::Encoder {
        Self::default()
    }

    fn decoder(&mut self) -> Self::Decoder {
        Self::default()
    }
}

impl<T: Message, U> Encoder for Codec<T, U> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&item.encode_to_vec());
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, GATHER_BYTES)
    }
}

impl<T, U: Message> Decoder for Codec<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let length = bytes.remaining();
        let read = match bytes.chunk() {
            whole if whole.len() == length => U::decode(whole),
            _ => U::decode(&bytes.copy_to_bytes(length)),
        };
        bytes.advance(bytes.remaining());
        // As gRPC has it for what cannot be read (grpc, doc/statuscodes.md).
        read.map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, GATHER_BYTES)
    }
}

// Made by the build script: every message of the calls.
include!(concat!(env!("OUT_DIR"), "/messages.rs"));
