//! Checks encoded requests before they are decoded: their decoded size, and fields that prost would silently drop.

use std::collections::HashMap;
use std::sync::LazyLock;

use bytes::{Buf, Bytes, BytesMut};
use model::encoding::precheck::WireSchema;
use prost_reflect::{DescriptorPool, DynamicMessage};
use tonic::Status;

/// Maximum size of a request: an apply that fills a Raft log entry, with its envelope.
pub(crate) const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// The flag and length before each message (gRPC over HTTP/2, Length-Prefixed-Message).
pub(crate) const PREFIX_BYTES: usize = 5;
/// Maximum decoded size of a request, without the content of its strings: an apply of 10,000 Deployments fits.
const DECODED_BYTES_MAX: usize = 96 << 20;
/// Maximum decoded size of one message of a client stream. Such messages are decoded on the serving thread and have hardly any lists.
const STREAMED_DECODED_BYTES_MAX: usize = 1 << 20;
/// Maximum decoded size of a request in which unknown fields are located. That takes about ten times the memory of decoding it.
const EXAMINED_BYTES_MAX: usize = 4 << 20;
/// Maximum number of unknown fields that an error names.
const REPORTED_FIELDS_MAX: usize = 10;

/// The request type of a call.
#[derive(Clone, Debug)]
pub(crate) struct MethodInfo {
    /// The name of the call.
    pub(crate) call: String,
    /// The full name of the request message.
    pub(crate) message: String,
    /// The client sends a stream.
    pub(crate) streams_request: bool,
    /// The server responds with a stream.
    pub(crate) streams_response: bool,
}

/// The part of the schema that nearly all requests need. The full descriptors take megabytes, and are kept only once a request needs them.
struct MethodTable {
    /// Indexed by path.
    inputs: HashMap<String, MethodInfo>,
    shapes: WireSchema,
}

static POOL: LazyLock<DescriptorPool> = LazyLock::new(pool);
static METHODS: LazyLock<MethodTable> = LazyLock::new(|| {
    let pool = pool();
    let inputs = pool.services().flat_map(|service| {
        let methods: Vec<_> = service.methods().collect();
        methods.into_iter().map(move |method| {
            let path = format!("/{}/{}", service.full_name(), method.name());
            let input = MethodInfo {
                call: method.name().to_owned(),
                message: method.input().full_name().to_owned(),
                streams_request: method.is_client_streaming(),
                streams_response: method.is_server_streaming(),
            };
            (path, input)
        })
    });
    MethodTable {
        inputs: inputs.collect(),
        shapes: WireSchema::from_pool(&pool),
    }
});

fn pool() -> DescriptorPool {
    DescriptorPool::decode(rpc::DESCRIPTORS).expect("the build compiled these descriptors")
}

/// Returns the request type of the call with this path.
pub(crate) fn method_info(path: &str) -> Option<&'static MethodInfo> {
    METHODS.inputs.get(path)
}

/// Estimates the memory of the decoded messages of a body, and rejects a body that exceeds a limit.
pub(crate) fn decoded_size(input: &MethodInfo, mut body: &[u8]) -> Result<usize, Status> {
    let mut size = 0;
    while let Some(end) = first_message_end(body)? {
        size += decoded_size_of_one(input, &body[PREFIX_BYTES..end])?;
        body = &body[end..];
    }
    let limit = match input.streams_request {
        true => STREAMED_DECODED_BYTES_MAX,
        false => DECODED_BYTES_MAX,
    };
    if size > limit {
        return Err(Status::invalid_argument(format!(
            "the request has too many list items: it would take more than {} MiB of memory; split it",
            limit >> 20
        )));
    }
    Ok(size)
}

fn decoded_size_of_one(input: &MethodInfo, message: &[u8]) -> Result<usize, Status> {
    let size = METHODS.shapes.decoded_size(&input.message, message);
    size.map_err(|cause| Status::invalid_argument(cause.to_string()))
}

/// Rejects a message that would lose data in decoding: unknown fields, or two cases of one `oneof`.
pub(crate) fn check(input: &MethodInfo, bytes: &[u8]) -> Result<(), Status> {
    if METHODS.shapes.decodes_losslessly(&input.message, bytes) {
        return Ok(());
    }
    if decoded_size_of_one(input, bytes)? > EXAMINED_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "the {} request has fields that are malformed, duplicated or unknown to this version of the controller; \
             send fewer objects at once to find out which",
            input.call
        )));
    }
    let descriptor = POOL.get_message_by_name(&input.message);
    let descriptor = &descriptor.expect("the message name comes from the same descriptor pool");
    let message = DynamicMessage::decode(descriptor.clone(), bytes)
        .map_err(|cause| Status::invalid_argument(format!("not a valid {}: {cause}", descriptor.name())))?;
    let mut unknown = model::encoding::unknown_fields::fields_in_decoded(&message);
    if unknown.is_empty() {
        return match model::encoding::oneof::find_conflict(descriptor, bytes) {
            None => Ok(()),
            Some(cases) => Err(Status::invalid_argument(format!("{cases} exclude each other"))),
        };
    }
    let more = unknown.len().saturating_sub(REPORTED_FIELDS_MAX);
    unknown.truncate(REPORTED_FIELDS_MAX);
    let mut text = unknown.join(", ");
    if more > 0 {
        text.push_str(&format!(" and {more} more"));
    }
    Err(Status::invalid_argument(format!(
        "{} has fields that this version of the controller does not know: {text}",
        descriptor.name()
    )))
}

/// Checks all messages of a body. The server itself rejects an incomplete or compressed message.
pub(crate) fn check_all(input: &MethodInfo, mut body: &[u8]) -> Result<(), Status> {
    while let Some(end) = first_message_end(body)? {
        if body[0] == 0 {
            check(input, &body[PREFIX_BYTES..end])?;
        }
        body = &body[end..];
    }
    Ok(())
}

/// Returns the end of the first message if it is complete.
fn first_message_end(body: &[u8]) -> Result<Option<usize>, Status> {
    let Some(([_, length @ ..], rest)) = body.split_first_chunk::<PREFIX_BYTES>() else {
        return Ok(None);
    };
    match u32::from_be_bytes(*length) as usize {
        length if length > MESSAGE_BYTES_MAX => Err(too_large(length)),
        length => Ok((length <= rest.len()).then_some(PREFIX_BYTES + length)),
    }
}

/// Splits a body into messages.
#[derive(Debug, Default)]
pub(crate) struct MessageSplitter {
    buffer: BytesMut,
}

impl MessageSplitter {
    /// Appends received bytes.
    pub(crate) fn push(&mut self, mut bytes: impl Buf) {
        while bytes.has_remaining() {
            let chunk = bytes.chunk();
            let length = chunk.len();
            self.buffer.extend_from_slice(chunk);
            bytes.advance(length);
        }
    }

    /// Checks and returns the next complete message, with its prefix.
    pub(crate) fn next(&mut self, input: &MethodInfo) -> Result<Option<Bytes>, Status> {
        let frame = self.next_unchecked()?;
        decoded_size(input, frame.as_deref().unwrap_or_default())?;
        check_all(input, frame.as_deref().unwrap_or_default())?;
        Ok(frame)
    }

    /// Returns the next complete message without checking it.
    pub(crate) fn next_unchecked(&mut self) -> Result<Option<Bytes>, Status> {
        Ok(first_message_end(&self.buffer)?.map(|end| self.buffer.split_to(end).freeze()))
    }

    /// Returns the bytes of an incomplete last message.
    pub(crate) fn into_remainder(self) -> Bytes {
        self.buffer.freeze()
    }
}

/// The error for a message above the size limit.
pub(crate) fn too_large(bytes: usize) -> Status {
    Status::invalid_argument(format!(
        "the message has {bytes} bytes, the limit is {MESSAGE_BYTES_MAX}; split it"
    ))
}

#[cfg(test)]
pub(crate) mod tests {
    mod integration;

    use proto::Message;
    use rpc::v1::{ExecInput, ScaleRequest, exec_input};
    use tonic::Code;

    use super::*;

    fn framed(message: &[u8]) -> Vec<u8> {
        let mut frame = vec![0];
        frame.extend((message.len() as u32).to_be_bytes());
        frame.extend(message);
        frame
    }

    #[test]
    fn unknown_field_is_rejected_with_its_number() {
        let method = method_info("/bulkhead.rpc.v1.Api/Scale").unwrap();
        let mut bytes = ScaleRequest::default().encode_to_vec();
        assert!(check(method, &bytes).is_ok());
        bytes.extend([0x9a, 0x06, 1, b'x']); // field 99
        let refused = check(method, &bytes).unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument);
        assert!(refused.message().contains("#99"), "{}", refused.message());
    }

    #[test]
    fn second_oneof_case_is_rejected_with_its_path() {
        let method = method_info("/bulkhead.rpc.v1.Api/Apply").unwrap();
        // One volume with both an emptyDir and a secret, wrapped in an apply request.
        let mut bytes = vec![2 << 3 | 2, 0, 5 << 3 | 2, 0];
        for number in [3, 4, 3, 1, 1] {
            let length = u8::try_from(bytes.len()).unwrap();
            bytes.splice(0..0, [number << 3 | 2, length]);
        }
        let refused = check(method, &bytes).unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument);
        let place = "items[0].object.pod.spec.volumes[0]: emptyDir and secret exclude each other";
        assert_eq!(refused.message(), place);
    }

    #[test]
    fn decoded_size_of_a_request_is_limited() {
        // Field 1 is the list of items or targets, and field 99 is unknown.
        let apply = method_info("/bulkhead.rpc.v1.Api/Apply").unwrap();
        let too_many = framed(&[1 << 3 | 2, 0].repeat(DECODED_BYTES_MAX / 64));
        let status = decoded_size(apply, &too_many).unwrap_err();
        assert!(status.message().contains("too many list items"), "{status}");
        let status = check(apply, &[0x98, 0x06, 0].repeat(EXAMINED_BYTES_MAX / 32)).unwrap_err();
        assert!(status.message().contains("send fewer objects"), "{status}");
        let mut frames = MessageSplitter::default();
        frames.push(&framed(&[0x98, 0x06, 0].repeat(STREAMED_DECODED_BYTES_MAX / 32))[..]);
        let status = frames
            .next(method_info("/bulkhead.rpc.v1.Api/Exec").unwrap())
            .unwrap_err();
        assert!(status.message().contains("too many list items"), "{status}");
    }

    #[test]
    fn messages_are_reassembled_from_any_chunk_size() {
        let method = method_info("/bulkhead.rpc.v1.Api/Exec").unwrap();
        assert!(method.streams_request);
        let message = |byte: u8| ExecInput {
            input: Some(exec_input::Input::Stdin(vec![byte; 300])),
        };
        let body = [
            framed(&message(1).encode_to_vec()),
            framed(&message(2).encode_to_vec()),
        ]
        .concat();
        for size in [1, 7, 305, body.len()] {
            let mut frames = MessageSplitter::default();
            let mut out = Vec::new();
            for chunk in body.chunks(size) {
                frames.push(chunk);
                while let Some(frame) = frames.next(method).unwrap() {
                    out.extend_from_slice(&frame);
                }
            }
            assert_eq!(out, body, "in pieces of {size}");
            assert!(frames.into_remainder().is_empty());
        }
    }

    #[test]
    fn oversized_message_is_rejected_by_its_length_prefix() {
        let method = method_info("/bulkhead.rpc.v1.Api/Exec").unwrap();
        let mut frames = MessageSplitter::default();
        frames.push(&[0, 0xff, 0xff, 0xff, 0xff][..]);
        assert_eq!(frames.next(method).unwrap_err().code(), Code::InvalidArgument);
    }
}
