//! Messages to bytes and back.
//!
//! prost's own functions are generic over the buffer: each crate that called them compiled them anew for every message below, a quarter of all
//! that it took to compile. These are compiled once, where their message is.

pub use prost::DecodeError;

/// A message of the schema, as it travels and as it is stored.
pub trait Message: Default {
    /// Bytes that it takes.
    fn encoded_len(&self) -> usize;
    /// Its bytes.
    fn encode_to_vec(&self) -> Vec<u8>;
    /// Its bytes behind those that are there.
    fn encode_onto(&self, bytes: &mut Vec<u8>);
    /// Its bytes behind their number, as in a stream of messages.
    fn encode_length_delimited_to_vec(&self) -> Vec<u8>;
    /// Reads it.
    fn decode(bytes: &[u8]) -> Result<Self, DecodeError>;
}

/// Makes messages of prost's.
#[macro_export]
macro_rules! messages {
    ($($message:ty,)*) => {
        $(impl $crate::Message for $message {
            fn encoded_len(&self) -> usize {
                ::prost::Message::encoded_len(self)
            }
            fn encode_to_vec(&self) -> Vec<u8> {
                ::prost::Message::encode_to_vec(self)
            }
            fn encode_onto(&self, bytes: &mut Vec<u8>) {
                ::prost::Message::encode_raw(self, bytes)
            }
            fn encode_length_delimited_to_vec(&self) -> Vec<u8> {
                ::prost::Message::encode_length_delimited_to_vec(self)
            }
            fn decode(bytes: &[u8]) -> Result<Self, $crate::DecodeError> {
                ::prost::Message::decode(bytes)
            }
        })*
    };
}

// The status of a kind that has none.
messages! { (), }

// Made by the build script: every message of the schema.
include!(concat!(env!("OUT_DIR"), "/messages.rs"));
