//! The gRPC services for clients, agents and members, generated for tonic from `../schema/{api,agent,raft,peer}.proto`. The crate also
//! provides TLS channels and the text format of join tokens.

pub mod apply_mode;
pub mod backup_limits;
mod codec;
pub mod external_name;
pub mod key_pair;
pub mod load;
mod secret;
pub mod tls;
pub mod token;
pub mod traffic;
pub mod unverified_tls;

/// The services and their messages. API objects are defined in `proto`.
#[allow(
    missing_docs,
    unused_qualifications,
    unreachable_pub,
    clippy::all,
    clippy::unwrap_used
)]
pub mod v1 {
    pub use ::proto::node::v1::*;

    include!(concat!(env!("OUT_DIR"), "/bulkhead.rpc.v1.rs"));
}

/// The service schema as an encoded `google.protobuf.FileDescriptorSet`, used for authorization and strict request parsing.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The request header in which a client of the API declares its schema level. Older controllers would reject a new field, but ignore a header.
pub const SCHEMA_LEVEL_HEADER: &str = "bulkhead-schema-level";
