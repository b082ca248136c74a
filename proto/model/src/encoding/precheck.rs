//! A fast check that decoding a message loses no data. Nearly every request passes it. Only the others are examined by [`crate::encoding::unknown_fields`]
//! and [`crate::encoding::oneof`], which report the fault and its path.

mod decoded_size;

pub(crate) use decoded_size::check_object;
pub use decoded_size::{OBJECT_DECODED_BYTES_MAX, TooManyItems};

use std::collections::HashMap;

use prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};

use crate::encoding::wire::{Fields, Value};
use crate::schema;
use decoded_size::StructSizes;

/// Maximum nesting that is examined. prost accepts twice as much.
const DEPTH_MAX: usize = 50;

/// The fields of all messages of a schema, by number.
#[derive(Debug)]
pub struct WireSchema {
    index_by_name: HashMap<String, usize>,
    messages: Vec<Vec<Option<Field>>>,
    /// The indexes of the messages `Object` and `Json`.
    object: Option<usize>,
    json: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
struct Field {
    value_type: FieldType,
    /// The bit that detects a second occurrence of the field or its `oneof`; zero for a list. Fields can share a bit, which only sends a
    /// message to the slow check.
    duplicate_bit: u128,
    /// The memory that each occurrence adds to the decoded message.
    heap_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
enum FieldType {
    Number,
    Text,
    Bytes,
    /// An index into `messages`.
    Message(usize),
}

impl WireSchema {
    /// Indexes Bulkhead's messages and the timestamp type.
    pub fn from_pool(pool: &DescriptorPool) -> Self {
        let is_used = |message: &MessageDescriptor| {
            message.package_name().starts_with("bulkhead.") || message.name() == "Timestamp"
        };
        let all: Vec<MessageDescriptor> = pool.all_messages().filter(is_used).collect();
        let names = all.iter().map(|message| message.full_name().to_owned());
        let places: HashMap<String, usize> = names.zip(0..).collect();
        let mut sizes = StructSizes::default();
        let shape = |message: &MessageDescriptor| {
            let last = message.fields().map(|field| field.number()).max().unwrap_or(0);
            let numbered = (0..=last)
                .map(|number| Field::from_descriptor(&message.get_field(number)?, &places, &mut sizes));
            numbered.collect()
        };
        let messages = all.iter().map(shape).collect();
        Self {
            object: places.get(schema::OBJECT).copied(),
            json: places.get(schema::JSON).copied(),
            index_by_name: places,
            messages,
        }
    }

    /// Returns true if the bytes are a valid message of this type with only known fields and no duplicates. False is inconclusive.
    pub fn decodes_losslessly(&self, message: &str, bytes: &[u8]) -> bool {
        let index = self.index_by_name.get(message);
        index.is_some_and(|index| self.is_lossless(*index, bytes, DEPTH_MAX))
    }

    fn is_lossless(&self, index: usize, bytes: &[u8], depth: usize) -> bool {
        let (mut fields, mut seen) = (Fields(bytes), 0);
        while !fields.0.is_empty() {
            let Some((number, value)) = fields.next() else {
                return false;
            };
            let Some(Some(field)) = self.messages[index].get(number as usize) else {
                return false;
            };
            let fits = match (field.value_type, value) {
                (FieldType::Number, Value::Number(_)) | (FieldType::Bytes, Value::Bytes(_)) => true,
                (FieldType::Number, Value::Bytes(list)) => field.duplicate_bit == 0 && is_packed(list),
                (FieldType::Text, Value::Bytes(text)) => str::from_utf8(text).is_ok(),
                (FieldType::Message(below), Value::Bytes(bytes)) => {
                    depth > 0 && self.is_lossless(below, bytes, depth - 1)
                }
                _ => false,
            };
            if !fits || seen & field.duplicate_bit != 0 {
                return false;
            }
            seen |= field.duplicate_bit;
        }
        true
    }
}

impl Field {
    fn from_descriptor(
        field: &FieldDescriptor,
        places: &HashMap<String, usize>,
        sizes: &mut StructSizes,
    ) -> Option<Self> {
        let holds = match field.kind() {
            Kind::Bool | Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64 => FieldType::Number,
            Kind::String => FieldType::Text,
            Kind::Bytes => FieldType::Bytes,
            Kind::Message(message) => FieldType::Message(*places.get(message.full_name())?),
            _ => return None,
        };
        let first = field.containing_oneof().and_then(|oneof| oneof.fields().next());
        let number = first.as_ref().unwrap_or(field).number();
        let once = u128::from(!field.is_list() && !field.is_map()) << (number % u128::BITS);
        Some(Self {
            value_type: holds,
            duplicate_bit: once,
            heap_bytes: sizes.heap_bytes(field),
        })
    }
}

/// Returns whether bytes are a packed list of varints that each fit 64 bits.
fn is_packed(list: &[u8]) -> bool {
    let mut numbers = list.split_inclusive(|byte| *byte < 0x80);
    numbers.all(|number| {
        matches!(
            (number.len(), number.last().copied()),
            (..10, Some(..0x80)) | (10, Some(1))
        )
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost_reflect::DynamicMessage;
    use proto::Message;

    use super::*;
    use crate::encoding::{oneof, unknown_fields};
    use crate::{read, schema};

    const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: a, labels: {a: b, c: d}, creationTimestamp: '2020-01-01T00:00:00Z'}
spec:
  volumes: [{name: v, emptyDir: {}}, {name: w, secret: {secretName: s}}]
  containers: [{name: a, image: a, readinessProbe: {tcpSocket: {port: 80}}}]
";

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]
        #[test]
        fn fast_check_never_passes_a_lossy_message(
            mutations in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 0..3),
        ) {
            static SHAPES: std::sync::OnceLock<WireSchema> = std::sync::OnceLock::new();
            let message = schema::message_descriptor("bulkhead.v1.Object").unwrap();
            let shapes = SHAPES.get_or_init(|| WireSchema::from_pool(message.parent_pool()));
            let mut bytes = read::manifests("a.yaml", POD.as_bytes()).unwrap()[0].object.encode_to_vec();
            prop_assert!(shapes.decodes_losslessly(message.full_name(), &bytes));
            for (index, byte) in mutations {
                *index.get_mut(&mut bytes) = byte;
            }
            if shapes.decodes_losslessly(message.full_name(), &bytes) {
                let decoded = DynamicMessage::decode(message.clone(), &*bytes).unwrap();
                prop_assert!(unknown_fields::fields_in_decoded(&decoded).is_empty());
                prop_assert_eq!(oneof::find_conflict(&message, &bytes), None);
            }
        }
    }
}
