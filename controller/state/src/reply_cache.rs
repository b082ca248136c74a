//! The cache of replies by request id, which makes retries idempotent.

use std::sync::Arc;

use imbl::Vector;
use model::{Kind, object};
use prost::encoding::encode_varint;
use proto::Message;
use proto::state::v1::command_reply::Reply;
use proto::state::v1::{Applied, CommandReply};
use proto::v1::Object;

use crate::key::DeterministicHashMap;

/// Most cached replies. A retry arrives within seconds, and no member proposes more commands in that time.
pub(crate) const REPLIES_MAX: usize = 4096;
/// Most cached bytes; the oldest replies are evicted first. The newest always stays, and its proposer bounds its size.
pub(crate) const REPLY_BYTES_MAX: usize = 16 << 20;
/// The protobuf tags of `CommandReply.applied` and `Applied.objects`: field number and length-delimited wire type.
const APPLIED_TAG: u8 = 1 << 3 | 2;
const OBJECTS_TAG: u8 = 2 << 3 | 2;

/// The most recent replies, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplyCache {
    order: Vector<Arc<str>>,
    by_id: DeterministicHashMap<Arc<str>, CachedReply>,
    bytes: usize,
}

/// A cached reply. Few are ever read.
#[derive(Clone, Debug)]
enum CachedReply {
    Encoded(Arc<[u8]>),
    /// The common case: one written object, which is shared with the state.
    Written {
        revision: u64,
        object: Arc<Object>,
        /// The size that the encoded reply would have.
        bytes: usize,
    },
}

impl CachedReply {
    fn new(reply: &CommandReply, extra_objects: &[Arc<Object>]) -> Self {
        match (&reply.reply, extra_objects) {
            // Share the object only if it is not a pod: the state does not store pods whole.
            (
                Some(Reply::Applied(
                    applied @ Applied {
                        revision,
                        objects,
                        deleted,
                    },
                )),
                [object],
            ) if objects.is_empty() && deleted.is_empty() && object::try_kind(object) != Some(Kind::Pod) => {
                Self::Written {
                    revision: *revision,
                    object: object.clone(),
                    bytes: field_len(applied.encoded_len() + field_len(object.encoded_len())),
                }
            }
            _ => Self::Encoded(encode_with_objects(reply, extra_objects)),
        }
    }

    /// Returns the encoded size. It must not depend on the variant, so that members of all versions evict the same replies.
    fn len(&self) -> usize {
        match self {
            Self::Encoded(bytes) => bytes.len(),
            Self::Written { bytes, .. } => *bytes,
        }
    }

    fn reply(&self) -> CommandReply {
        match self {
            Self::Encoded(bytes) => CommandReply::decode(bytes).expect("it was encoded by `new`"),
            Self::Written { revision, object, .. } => CommandReply {
                reply: Some(Reply::Applied(Applied {
                    revision: *revision,
                    objects: vec![Object::clone(object)],
                    deleted: Vec::new(),
                })),
            },
        }
    }
}

impl ReplyCache {
    pub(crate) fn get(&self, id: &str) -> Option<CommandReply> {
        self.by_id.get(id).map(CachedReply::reply)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, CommandReply)> {
        self.order
            .iter()
            .filter_map(|id| Some((id.as_ref(), self.get(id)?)))
    }

    /// Caches the reply to a new request. `extra_objects`: objects to append to the reply's own.
    pub(crate) fn push(&mut self, id: &str, reply: &CommandReply, extra_objects: &[Arc<Object>]) {
        if self.by_id.contains_key(id) {
            return;
        }
        let id: Arc<str> = id.into();
        let reply = CachedReply::new(reply, extra_objects);
        self.bytes += reply.len() + id.len();
        self.by_id.insert(id.clone(), reply);
        self.order.push_back(id);
        while self.order.len() > REPLIES_MAX || (self.bytes > REPLY_BYTES_MAX && self.order.len() > 1) {
            let Some(oldest) = self.order.pop_front() else {
                break;
            };
            if let Some(reply) = self.by_id.remove(&oldest) {
                self.bytes -= reply.len() + oldest.len();
            }
        }
    }
}

/// Returns the encoded size of a field with `length` bytes of content.
fn field_len(length: usize) -> usize {
    1 + prost::length_delimiter_len(length) + length
}

/// Encodes a reply with appended objects. The result has the same length and meaning as a regular encoding, because protobuf allows fields
/// in any order (protobuf.dev, "Encoding").
fn encode_with_objects(reply: &CommandReply, extra_objects: &[Arc<Object>]) -> Arc<[u8]> {
    let Some(Reply::Applied(applied)) = &reply.reply else {
        return reply.encode_to_vec().into();
    };
    let lengths: Vec<usize> = extra_objects.iter().map(|object| object.encoded_len()).collect();
    let length = applied.encoded_len() + lengths.iter().copied().map(field_len).sum::<usize>();
    let mut bytes = Vec::with_capacity(field_len(length));
    bytes.push(APPLIED_TAG);
    encode_varint(length as u64, &mut bytes);
    applied.encode_onto(&mut bytes);
    for (object, length) in extra_objects.iter().zip(lengths) {
        bytes.push(OBJECTS_TAG);
        encode_varint(length as u64, &mut bytes);
        object.encode_onto(&mut bytes);
    }
    bytes.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appended_objects_are_part_of_the_cached_reply() {
        let objects = ["a", &"b".repeat(200)].map(|name| object::with_key(Kind::Secret, "shop", name));
        let gone = [object::make_key(Kind::Pod, "shop", "c")];
        for (objects, deleted) in [
            (&objects[..], &gone[..]),
            (&objects[1..], &gone),
            (&objects[1..], &[]),
        ] {
            let reply = |objects: &[Object]| CommandReply {
                reply: Some(Reply::Applied(Applied {
                    revision: 7,
                    objects: objects.to_vec(),
                    deleted: deleted.to_vec(),
                })),
            };
            let mut replies = ReplyCache::default();
            let extra_objects: Vec<_> = objects.iter().cloned().map(Arc::new).collect();
            replies.push("r", &reply(&[]), &extra_objects);
            assert_eq!(replies.get("r"), Some(reply(objects)));
            // Members of all versions must evict the same replies.
            assert_eq!(replies.bytes, "r".len() + reply(objects).encoded_len());
        }
    }
}
