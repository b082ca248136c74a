//! Estimates the memory of a decoded message from its encoded form. An empty container takes two bytes on the wire and more than a
//! kilobyte in memory, so the length of a message does not bound the cost of decoding it.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use super::{DEPTH_MAX, FieldType, WireSchema};
use crate::encoding::json_size::JsonSize;
use crate::encoding::wire::{Fields, Value};
use crate::schema;

/// Maximum decoded size of one object, without the content of its strings. It allows about 10,000 containers or 50,000 `ipBlock`s.
pub const OBJECT_DECODED_BYTES_MAX: usize = 16 << 20;
/// The size of a `String`, a `Vec` or a `BTreeMap`.
const HANDLE_BYTES: usize = 24;
/// The least cost of a nested message, a map entry or an unknown field.
const ENTRY_BYTES: usize = 64;
/// The cost of each key and value of embedded JSON. With these weights, any document within the limits of [`JsonSize`] fits an object.
const JSON_NODE_BYTES: usize = 48;
const JSON_PATH_DIVISOR: usize = 16;
/// The most memory that one encoded byte can take after decoding. Bytes that cannot be examined are charged at this rate.
const WORST_BYTES: usize = 1 << 10;

/// An object exceeds [`OBJECT_DECODED_BYTES_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the object has too many list items or values: it would take more than {} MiB of memory", OBJECT_DECODED_BYTES_MAX >> 20)]
pub struct TooManyItems;

/// Checks one encoded object of the message type with this full name.
pub(crate) fn check_object(message: &str, bytes: &[u8]) -> Result<(), TooManyItems> {
    static SHAPES: LazyLock<Option<WireSchema>> = LazyLock::new(|| {
        Some(WireSchema::from_pool(
            schema::message_descriptor(schema::OBJECT)?.parent_pool(),
        ))
    });
    // Most objects are too short to exceed the limit, and then the descriptors are never loaded.
    if bytes.len() <= OBJECT_DECODED_BYTES_MAX / WORST_BYTES {
        return Ok(());
    }
    let size = SHAPES
        .as_ref()
        .map_or(Ok(0), |shapes| shapes.decoded_size(message, bytes))?;
    match size > OBJECT_DECODED_BYTES_MAX {
        true => Err(TooManyItems),
        false => Ok(()),
    }
}

impl WireSchema {
    /// Estimates the memory of a decoded message without the content of its strings, and checks each object in it.
    pub fn decoded_size(&self, message: &str, bytes: &[u8]) -> Result<usize, TooManyItems> {
        match self.index_by_name.get(message) {
            Some(place) => self.measure(*place, bytes, DEPTH_MAX),
            None => Ok(bytes.len() * WORST_BYTES),
        }
    }

    fn measure(&self, place: usize, bytes: &[u8], depth: usize) -> Result<usize, TooManyItems> {
        let (mut fields, mut size) = (Fields(bytes), 0);
        while !fields.0.is_empty() {
            let unread = fields.0.len();
            // `Fields` stops at a protobuf group (a deprecated wire type), but the decoder skips the group and continues. So the unread
            // bytes are charged at the worst-case rate.
            let Some((number, value)) = fields.next().filter(|_| depth > 0) else {
                size += unread * WORST_BYTES;
                break;
            };
            let Some(Some(field)) = self.messages[place].get(number as usize) else {
                size += ENTRY_BYTES;
                continue;
            };
            size += match (field.value_type, value) {
                (FieldType::Message(inner), Value::Bytes(bytes)) => {
                    field.heap_bytes + self.measure(inner, bytes, depth - 1)?
                }
                (FieldType::Number, Value::Bytes(packed)) => field.heap_bytes * packed.len(),
                (FieldType::Text, Value::Bytes(text)) if Some(place) == self.json => json_bytes(text)?,
                _ => field.heap_bytes,
            };
        }
        match Some(place) == self.object && size > OBJECT_DECODED_BYTES_MAX {
            true => Err(TooManyItems),
            false => Ok(size),
        }
    }
}

fn json_bytes(text: &[u8]) -> Result<usize, TooManyItems> {
    let size = JsonSize::from_text(text);
    size.check().map_err(|_| TooManyItems)?;
    Ok(size.nodes * JSON_NODE_BYTES + size.path_bytes / JSON_PATH_DIVISOR)
}

/// The sizes of the structs that prost generates, by the full name of the message.
#[derive(Default)]
pub(super) struct StructSizes(HashMap<String, usize>);

impl StructSizes {
    /// Returns the memory that one occurrence of a field adds to the struct around it.
    pub(super) fn heap_bytes(&mut self, field: &FieldDescriptor) -> usize {
        let is_allocated =
            field.is_list() || field.is_map() || field.parent_message().full_name() == schema::OBJECT;
        match field.kind() {
            Kind::Message(message) if is_allocated => self.struct_size(&message).max(ENTRY_BYTES),
            Kind::Message(_) => ENTRY_BYTES,
            Kind::String | Kind::Bytes => HANDLE_BYTES,
            _ => size_of::<u64>(),
        }
    }

    fn struct_size(&mut self, message: &MessageDescriptor) -> usize {
        // Only the kinds inside an `Object` and recursive messages are boxed (proto/build.rs).
        if message.full_name() == schema::OBJECT {
            return HANDLE_BYTES;
        }
        if let Some(size) = self.0.get(message.full_name()) {
            return *size;
        }
        self.0.insert(message.full_name().to_owned(), HANDLE_BYTES);
        // The cases of a `oneof` share their memory.
        let mut slots: HashMap<u32, usize> = HashMap::new();
        for field in message.fields() {
            let size = match field.kind() {
                _ if field.is_list() || field.is_map() => HANDLE_BYTES,
                Kind::Message(inner) => self.struct_size(&inner),
                Kind::String | Kind::Bytes => HANDLE_BYTES,
                _ => size_of::<u64>(),
            };
            let first = field.containing_oneof().and_then(|oneof| oneof.fields().next());
            let slot = slots.entry(first.unwrap_or(field).number()).or_default();
            *slot = size.max(*slot);
        }
        let size = slots.values().sum();
        self.0.insert(message.full_name().to_owned(), size);
        size
    }
}

#[cfg(test)]
mod tests {
    use proto::Message;
    use proto::v1::{Container, EnvVar, Json, PodSpec, Volume};

    use super::*;
    use crate::encoding::json_size::NODES_MAX;

    #[test]
    fn estimates_are_close_to_the_real_struct_sizes() {
        for (name, real) in [
            ("Container", size_of::<Container>()),
            ("EnvVar", size_of::<EnvVar>()),
            ("Volume", size_of::<Volume>()),
            ("PodSpec", size_of::<PodSpec>()),
        ] {
            let message = schema::message_descriptor(&format!("bulkhead.v1.{name}")).unwrap();
            let estimate = StructSizes::default().struct_size(&message);
            assert!(
                (real * 3 / 4..real * 3 / 2).contains(&estimate),
                "{name}: {estimate}, really {real}"
            );
        }
    }

    #[test]
    fn many_empty_items_are_rejected_also_behind_a_group() {
        let containers = |count| [2 << 3 | 2, 0].repeat(count);
        let check = |bytes: &[u8]| check_object("bulkhead.v1.PodSpec", bytes);
        assert_eq!(check(&containers(9_000)), Ok(()));
        assert_eq!(check(&containers(30_000)), Err(TooManyItems));
        let empty_group = vec![15 << 3 | 3, 15 << 3 | 4];
        assert_eq!(
            check(&[empty_group, containers(30_000)].concat()),
            Err(TooManyItems)
        );
    }

    #[test]
    fn values_of_embedded_json_are_counted() {
        let check = |count: usize| {
            let text = format!("[{}0]", "0,".repeat(count));
            check_object(schema::JSON, &Json { text }.encode_to_vec())
        };
        assert_eq!(check(NODES_MAX - 2), Ok(()));
        assert_eq!(check(NODES_MAX), Err(TooManyItems));
    }
}
