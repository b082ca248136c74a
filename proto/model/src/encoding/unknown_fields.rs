//! Finds unknown fields in encoded messages. prost would drop them silently, but the API rejects them.

use prost_reflect::{DynamicMessage, Value};

use crate::schema;

/// Maximum number of reported paths. Further ones are not counted, since one is enough to reject the message.
const PATHS_MAX: usize = 100;

/// A message could not be inspected.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// The schema has no such message.
    #[error("the schema has no message {name}")]
    Type {
        /// Its full name.
        name: String,
    },
    /// The bytes are not a valid message of this type.
    #[error("not a valid message")]
    Decode {
        /// The decoder's error.
        #[from]
        source: proto::DecodeError,
    },
}

/// Returns the paths of the unknown fields in an encoded message whose type has the full name `type_name`, such as
/// `bulkhead.v1.Object`. An unknown field appears as its number: `pod.spec.containers[0].#99`.
pub fn fields(message: &[u8], type_name: &str) -> Result<Vec<String>, InspectError> {
    let descriptor = schema::message_descriptor(type_name).ok_or_else(|| InspectError::Type {
        name: type_name.to_owned(),
    })?;
    Ok(fields_in_decoded(&DynamicMessage::decode(descriptor, message)?))
}

/// Like [`fields`], for a message that the caller has decoded with its own descriptors, such as those of the RPCs.
pub fn fields_in_decoded(message: &DynamicMessage) -> Vec<String> {
    let mut paths = Vec::new();
    walk(message, "", &mut paths);
    paths
}

// Recursion is bounded by prost's own limit of 100 levels while decoding.
fn walk(message: &DynamicMessage, path: &str, paths: &mut Vec<String>) {
    let join = |name: &str| {
        if path.is_empty() {
            name.to_owned()
        } else {
            format!("{path}.{name}")
        }
    };
    for field in message.unknown_fields() {
        if paths.len() < PATHS_MAX {
            paths.push(join(&format!("#{}", field.number())));
        }
    }
    for (field, value) in message.fields() {
        match value {
            Value::Message(inner) => walk(inner, &join(field.name()), paths),
            Value::List(items) => {
                for (index, item) in items.iter().enumerate() {
                    if let Value::Message(inner) = item {
                        walk(inner, &join(&format!("{}[{index}]", field.name())), paths);
                    }
                }
            }
            Value::Map(entries) => {
                for (key, item) in entries {
                    if let Value::Message(inner) = item {
                        let key = key.as_str().unwrap_or("?");
                        walk(inner, &join(&format!("{}[{key}]", field.name())), paths);
                    }
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::Message;
    use proto::v1::{Container, Pod, PodSpec};

    use super::*;
    use crate::object;

    #[test]
    fn a_field_of_a_newer_schema_is_found_at_any_depth() {
        let mut container = Container {
            name: "web".to_owned(),
            ..Default::default()
        }
        .encode_to_vec();
        container.extend([0x9a, 0x06, 1, b'x']); // field 99, length-delimited
        let clean = object::from(Pod {
            spec: Some(PodSpec::default()),
            ..Default::default()
        });
        assert!(
            fields(&clean.encode_to_vec(), "bulkhead.v1.Object")
                .unwrap()
                .is_empty()
        );

        let wrap = |tag: u8, inner: Vec<u8>| {
            let mut bytes = vec![tag << 3 | 2, u8::try_from(inner.len()).unwrap()];
            bytes.extend(inner);
            bytes
        };
        let object = wrap(3, wrap(4, wrap(2, container)));
        assert_eq!(
            fields(&object, "bulkhead.v1.Object").unwrap(),
            ["pod.spec.containers[0].#99"]
        );
    }
}
