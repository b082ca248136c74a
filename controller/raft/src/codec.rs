//! The wire format of openraft's messages: a version byte, then postcard.

use postcard::ser_flavors::Size;
use rpc::v1::Envelope;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::Status;

/// Increases when a message's format changes. Members with different versions report an error.
const VERSION: u8 = 1;

pub(crate) fn encode<T: Serialize>(message: &T) -> Result<Vec<u8>, postcard::Error> {
    // The exact capacity avoids a reallocation, which would copy all entries.
    let mut bytes = Vec::with_capacity(1 + postcard::serialize_with_flavor(message, Size::default())?);
    bytes.push(VERSION);
    postcard::to_extend(message, bytes)
}

pub(crate) fn envelope<T: Serialize>(message: &T) -> Result<Envelope, Status> {
    match encode(message) {
        Ok(payload) => Ok(Envelope { payload }),
        Err(cause) => Err(Status::internal(format!("failed to encode a message: {cause}"))),
    }
}

pub(crate) fn decode<T: DeserializeOwned>(payload: &[u8]) -> Result<T, Status> {
    match payload.split_first() {
        Some((&VERSION, message)) => postcard::from_bytes(message)
            .map_err(|cause| Status::invalid_argument(format!("a member's message is damaged: {cause}"))),
        Some((version, _)) => Err(Status::failed_precondition(format!(
            "a member speaks version {version} of the protocol between members, this one speaks {VERSION}"
        ))),
        None => Err(Status::invalid_argument("a member's message is empty")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_mismatch_is_distinguished_from_corruption() {
        let bytes = encode(&(7u64, "x")).unwrap();
        assert_eq!(decode::<(u64, String)>(&bytes).unwrap(), (7, "x".to_owned()));
        let newer = [&[9], &bytes[1..]].concat();
        assert_eq!(
            decode::<(u64, String)>(&newer).unwrap_err().code(),
            tonic::Code::FailedPrecondition
        );
        for cut in 0..bytes.len() {
            assert_eq!(
                decode::<(u64, String)>(&bytes[..cut]).unwrap_err().code(),
                tonic::Code::InvalidArgument
            );
        }
    }
}
